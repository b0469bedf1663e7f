// The peer list, and one peer's drives, attributes and actions.

/** @import { Drive, Page, Peer, Status, Visit } from "../types.js" */
import * as api from "../api.js";
import * as format from "../format.js";
import * as ui from "../ui.js";
import { html, nothing } from "../vendor/lit.js";

const DRIVES_EVERY_MS = 5000;

/** @param {Drive} drive */
const driveLine = ({ path, primary, state, usedBytes, freeBytes, replicas, trouble }) =>
  html`<tr>
    <td class="wrap">
      <span class="mono">${path}</span> ${primary ? html`<span class="chip">data directory</span>` : nothing}
    </td>
    <td>
      ${ui.badge(state === "ready" ? "good" : state.startsWith("drain") ? "info" : "bad", state)} ${trouble}
    </td>
    <td class="number">${replicas}</td>
    <td class="number">${format.bytes(usedBytes)}</td>
    <td class="number">${format.bytes(freeBytes)}</td>
  </tr>`;

/** @param {Status} status @param {Peer} peer */
function properties({ cohorts, catalog }, { host, peerAddr, facts = {} }) {
  /** @param {typeof cohorts} some */
  const numbers = (some) => some.map((cohort) => cohort.index).join(", ") || "none";
  const role =
    catalog.leader === host
      ? "leader"
      : catalog.members.some((it) => it.host === host)
        ? "member"
        : "not a member";
  const entries = [
    ["Host ID", format.ids(host)],
    ["Peer address", peerAddr ?? "none"],
    ["Stores cohorts", numbers(cohorts.filter((cohort) => cohort.origin.includes(host)))],
    ["Leads cohorts", numbers(cohorts.filter((cohort) => cohort.leader === host))],
    ["Catalog", role],
    ...Object.entries(facts).map(([name, value]) => [
      html`<code>${name}</code>`,
      typeof value === "string" ? value : JSON.stringify(value),
    ]),
  ];
  return html`<dl class="properties padded">
    ${entries.map(
      ([name, value]) =>
        html`<div>
          <dt>${name}</dt>
          <dd>${value}</dd>
        </div>`,
    )}
  </dl>`;
}

/** @param {Visit} visit @returns {Page<Status>} */
export function open(visit) {
  /** Drives by host. They are loaded separately, because a failed peer would delay the status.
   * @type {Map<string, Drive[] | Error>} */
  const drives = new Map();
  let drivesDueAt = 0;
  /** @type {Error | undefined} */
  let refusal;

  /** @param {Status} status */
  const chosenIn = ({ peers }) =>
    peers.find((it) => it.host === visit.params.get("host")) ?? peers.find((it) => it.isMe) ?? peers[0];

  /** @param {string} host */
  function choose(host) {
    visit.set({ host });
    [refusal, drivesDueAt] = [undefined, 0];
    visit.draw();
    visit.refresh();
  }

  /** @param {"drain" | "rejoin" | "forget"} what @param {string} host */
  const command = (what, host) =>
    visit.act(async () => {
      const name = format.peer(host);
      const warning = html`<p>
        Do this only if the peer's data directory is lost or will never be used again. The cell will
        permanently reject that directory. The host can rejoin with an empty one.
      </p>`;
      if (
        what === "forget" &&
        !(await ui.dialog(`Forget ${name}?`, warning, { action: "Forget", danger: true }))
      )
        return;
      const response = await api.attempt(api.post(`admin/${what}?host=${host}`));
      refusal = response instanceof Error ? response : undefined;
      const forgotten = response.forgotten ? "was forgotten" : "has no directory to forget";
      if (!refusal)
        ui.toast(
          `${name} ${{ drain: "is transferring leadership", rejoin: "can lead cohorts again", forget: forgotten }[what]}`,
        );
    });

  /** @param {Status} status @param {Peer} peer */
  function details(status, peer) {
    const { host } = peer;
    const list = drives.get(host);
    const actions = html`<a href=${ui.link("charts", { host })}>Charts</a
      ><a href=${ui.link("log", { host })}>Log</a>
      <button @click=${command(peer.draining ? "rejoin" : "drain", host)}>
        ${peer.draining ? "Rejoin" : "Drain"}
      </button>
      <button @click=${command("forget", host)}>Forget…</button>`;
    const body = html`${refusal && html`<div class="padded">${ui.failure(refusal)}</div>`}
      ${properties(status, peer)}
      ${
        list instanceof Error
          ? html`<div class="padded">
              ${ui.notice("warn", "Cannot list the drives", ui.prose(format.ids(list.message)))}
            </div>`
          : list && ui.table("Drives", ["Drive", "State", ">Replicas", ">Used", ">Free"], list.map(driveLine))
      }
      <footer class="muted">
        Drain a peer before you restart it. A drained peer gives up leadership until it rejoins.
      </footer>`;
    return ui.card(html`Peer <span class="mono">${format.peer(host)}</span>`, body, actions);
  }

  return {
    every: 1,
    async load() {
      const status = await api.status();
      const { host } = chosenIn(status);
      if (drivesDueAt <= performance.now()) {
        drivesDueAt = performance.now() + DRIVES_EVERY_MS;
        api.attempt(api.get(`admin/drives?host=${host}`)).then((response) => {
          drives.set(host, response);
          visit.draw();
        });
      }
      return status;
    },
    view(status) {
      const chosen = chosenIn(status);
      const lines = status.peers.map(
        (peer) =>
          html`<tr class=${peer === chosen ? "chosen" : ""}>
            <td>
              <button
                class="link mono"
                data-step="choose"
                aria-current=${peer === chosen ? "true" : nothing}
                @click=${() => choose(peer.host)}
              >
                ${format.peer(peer.host)}
              </button>
              ${peer.isMe ? html`<span class="chip">serves this page</span>` : nothing}
            </td>
            <td>${ui.health(peer)}</td>
            <td class="mono">${peer.httpAddr ?? "–"}</td>
            <td>${peer.build ?? "–"}</td>
            <td class="number">${peer.cohorts}</td>
            <td class="number">${peer.leads}</td>
            <td class="number">${format.bytes(peer.diskFreeBytes)}</td>
          </tr>`,
      );
      const columns = ["Peer", "Health", "Address", "Build", ">Cohorts", ">Leads", ">Free space"];
      return [
        ui.heading(
          "Peers",
          html`The server processes of this cell. A new one joins with <code>skein serve --hail</code>.`,
        ),
        html`<div class="card">${ui.table("Peers", columns, lines)}</div>`,
        details(status, chosen),
      ];
    },
  };
}
