// Cohort placement, and the form for changing it.

/** @import { Cohort, Page, Plan, Progress, Status, Visit } from "../types.js" */
import * as api from "../api.js";
import * as format from "../format.js";
import * as ui from "../ui.js";
import { html, nothing } from "../vendor/lit.js";

/** @param {Progress} progress */
const percent = ({ bytes, bytesTotal }) =>
  bytesTotal ? Math.min(100, Math.floor((100 * bytes) / bytesTotal)) : 0;

/** A host's role in a cohort.
 * @param {{origin: string[], target: string[], leader: string | null, replicas?: Cohort["replicas"]}} cohort
 * @param {string} host @param {boolean} isDown */
function place({ origin, target, leader, replicas }, host, isDown) {
  const [has, gets] = [origin.includes(host), target.includes(host)];
  const replica = replicas?.find((it) => it.host === host);
  /** @param {string} kind @param {string} text */
  const mark = (kind, text) => html`<span class="place ${kind}">${text}</span>`;
  if (!has && !gets) return html`<span class="muted" role="img" aria-label="nothing">·</span>`;
  if (isDown) return mark("down", "down");
  if (replica?.copy) return mark("arriving", `copy ${percent(replica.copy)} %`);
  if (!has) return mark("arriving", host === leader ? "new leader" : "new");
  if (!gets) return mark("leaving", "leaving");
  if (host === leader) return mark("leader", "leader");
  return mark("replica", 1000 < (replica?.lag ?? 0) ? `lag ${format.count(replica?.lag)}` : "replica");
}

/** @param {Status} status */
const hostsOf = (status) =>
  [
    ...new Set([
      ...status.peers.map((peer) => peer.host),
      ...status.cohorts.flatMap((cohort) => cohort.target),
    ]),
  ].sort();

/** @param {Status} status @param {string} host */
const isDown = (status, host) =>
  ["down", "missing"].includes(status.peers.find((peer) => peer.host === host)?.health ?? "missing");

/** @param {Cohort} cohort */
function state({ state, moving, leader }) {
  if (!moving) return leader ? html`<span class="muted">${state}</span>` : ui.badge("bad", "no leader");
  const speed = moving.bytesPerSecond ? `${format.bytes(moving.bytesPerSecond)}/s` : "";
  const left = moving.secondsLeft ? `${format.duration(moving.secondsLeft)} left` : "";
  const waits = moving.waitsFor ? `waiting for ${format.named(moving.waitsFor)}` : "";
  return html`<progress max="100" value=${percent(moving)} aria-label="Copied"></progress>
    ${[state, speed, left, waits].filter(Boolean).join(" · ")}`;
}

/** @param {Status} status */
function matrix(status) {
  if (!status.cohorts.length)
    return ui.empty("This cell has no atlas", "Apply a plan to start serving rows.");
  const hosts = hostsOf(status);
  const rows = status.cohorts.map(
    (cohort) =>
      html`<tr>
        <th scope="row">${cohort.index}</th>
        ${hosts.map((host) => html`<td class="placed">${place(cohort, host, isDown(status, host))}</td>`)}
        <td class="number">${format.count(cohort.rows)}</td>
        <td class="number">${format.bytes(cohort.bytes)}</td>
        <td class="wide wrap">${state(cohort)}</td>
      </tr>`,
  );
  return ui.table(
    "Cohorts",
    [status.resharding ? "Slice" : "Cohort", ...hosts.map(format.peer), ">Rows", ">Size", "State"],
    rows,
  );
}

/** @param {Status} status @param {Plan} plan */
function planned(status, plan) {
  const hosts = hostsOf(status);
  const rows = plan.atlas.map(({ hosts: target }, index) => {
    const origin = plan.atlas.length === status.cohorts.length ? status.cohorts[index].origin : [];
    const cohort = { origin, target, leader: plan.leaders[index] };
    return html`<tr>
      <th scope="row">${index}</th>
      ${hosts.map((host) => html`<td class="placed">${place(cohort, host, false)}</td>`)}
      <td class="wide muted">
        ${!origin.length ? "new cohort" : `${origin}` === `${target}` ? "stays" : "moves"}
      </td>
    </tr>`;
  });
  return ui.table("Planned cohorts", ["Cohort", ...hosts.map(format.peer), "Change"], rows);
}

/** @param {Visit} visit @returns {Page<Status>} */
export function open(visit) {
  /** The user's selection. Healthy peers are selected by default.
   * @type {{peers: Map<string, boolean>, replicas: string, cohorts: string}} */
  const wanted = { peers: new Map(), replicas: "", cohorts: "" };
  /** @type {(Plan & {command: string}) | Error | undefined} */
  let plan;
  let hasDetails = false;

  function outdate() {
    plan = undefined;
    visit.draw();
  }

  const makePlan = visit.act(async (event) => {
    const fields = ui.fields(event);
    const spread = Object.keys(fields)
      .filter((name) => name.startsWith("0x"))
      .map((host) => {
        const [capacity, zone] = [fields[`capacity ${host}`]?.trim(), fields[`zone ${host}`]?.trim()];
        return format.ids(host) + (capacity ? `=${capacity}` : "") + (zone ? `@${zone}` : "");
      });
    const [replicas, cohorts] = [wanted.replicas, wanted.cohorts].map((text) => Number(text) || undefined);
    const flags = [
      `--spread ${format.quoted(spread.join(","))}`,
      replicas && `--replicas ${replicas}`,
      cohorts && `--cohorts ${cohorts}`,
    ];
    const command = `skein atlas apply ${flags.filter(Boolean).join(" ")}`;
    const response = api.post("admin/atlas/plan", JSON.stringify({ spread, replicas, cohorts }));
    plan = await api.attempt(response.then((made) => ({ ...made, command })));
    visit.draw();
    document.querySelector(".page > :last-child")?.scrollIntoView({ block: "nearest" });
  });

  /** @param {Plan} made */
  const apply = (made) =>
    visit.act(async () => {
      await api
        .request("PUT", "admin/atlas", {
          body: JSON.stringify(made.atlas),
          ifMatch: `"${made.atlasVersion}"`,
        })
        .catch((error) => {
          if (api.kindOf(error) !== "stale") throw error;
          throw new api.Problem({
            title: "The atlas has changed since this plan was made",
            detail: "Nothing changed. Plan again.",
          });
        });
      plan = undefined;
      scrollTo(0, 0);
      ui.toast("Atlas applied");
    });

  const cancel = visit.act(async () =>
    ui.toast(format.sentence((await api.post("admin/atlas/cancel")).message)),
  );

  /** @param {Status} status */
  function form(status) {
    const peers = status.peers.map((peer) => {
      const isChosen = wanted.peers.get(peer.host) ?? (peer.health === "healthy" && !peer.draining);
      const name = format.peer(peer.host);
      const details = html`<input
          name="capacity ${peer.host}"
          aria-label="Capacity of ${name}"
          placeholder="2TB"
          size="6"
        />
        <input
          name="zone ${peer.host}"
          aria-label="Zone and rack of ${name}"
          placeholder="zone/rack"
          size="10"
        />`;
      return html`<div class="choice">
        <label class="check">
          <input
            type="checkbox"
            name=${peer.host}
            .checked=${isChosen}
            @change=${() => wanted.peers.set(peer.host, !isChosen)}
          />
          <span class="mono">${name}</span
          >${peer.health === "healthy" && !peer.draining && !peer.unresponsive ? nothing : ui.health(peer)}
        </label>
        ${hasDetails ? details : nothing}
      </div>`;
    });
    /** @param {string} label @param {"replicas" | "cohorts"} what @param {number[]} numbers */
    const number = (label, what, numbers) => {
      const options = numbers.map((n) => /** @type {[string, string]} */ ([`${n}`, `${n}`]));
      return ui.select(
        label,
        [["", "As needed"], ...options],
        wanted[what],
        (value) => (wanted[what] = value),
      );
    };
    return html`<form class="padded stack" @submit=${makePlan} @change=${outdate}>
      <fieldset class="actions">
        <legend>Spread over these peers</legend>
        ${peers}
      </fieldset>
      <div class="toolbar">
        ${number("Replicas per cohort", "replicas", [1, 3, 5, 7])}
        ${number("Cohorts", "cohorts", [1, 2, 4, 8, 16, 32, 64, 128, 256])}
        <label class="check"
          ><input type="checkbox" @change=${() => (hasDetails = !hasDetails)} />Capacities and zones</label
        >
        <button class="push ${plan ? "" : "primary"}" aria-keyshortcuts="p">Plan</button>
      </div>
    </form>`;
  }

  /** @param {Status} status */
  function proposal(status) {
    if (!plan || plan instanceof Error) return ui.failure(plan);
    const { atlas } = plan;
    const isSettled = status.cohorts.every((cohort) => cohort.state === "settled");
    if (
      isSettled &&
      `${atlas.map((it) => it.hosts.join(" "))}` === `${status.cohorts.map((it) => it.origin.join(" "))}`
    ) {
      return ui.notice(
        "good",
        "The atlas already matches this plan",
        plan.advice && ui.prose(format.sentence(plan.advice)),
      );
    }
    const body = html`${planned(status, plan)}
      <div class="padded stack">
        <pre class="plan">${format.named(plan.text)}</pre>
        ${plan.advice ? ui.notice("info", ui.prose(format.sentence(plan.advice))) : nothing}
        ${ui.code(plan.command)}
      </div>`;
    return ui.card(
      "Plan",
      body,
      html`<button @click=${outdate}>Discard</button
        ><button class="primary" @click=${apply(plan)}>Apply</button>`,
    );
  }

  /** @param {Status} status */
  function progress({ cohorts, resharding }) {
    const moving = cohorts.filter((cohort) => !["settled", "empty"].includes(cohort.state)).length;
    if (!moving && !resharding) return nothing;
    const title = resharding
      ? `From ${resharding.from.length} to ${format.plural(resharding.to.length, "cohort")}: ${resharding.moved} of ${resharding.slices} slices have moved`
      : `${moving} of ${format.plural(cohorts.length, "cohort")} being moved`;
    const button = resharding?.moved ? undefined : html`<button @click=${cancel}>Cancel the move</button>`;
    return ui.notice(
      "info",
      title,
      "Reads and writes are still served. The move continues if you close this page.",
      button,
    );
  }

  return {
    every: 1,
    load: api.status,
    view: (status) => [
      ui.heading(
        "Atlas",
        "The shard map. Rows are hashed into cohorts (shards), which are replicated on peers.",
      ),
      progress(status),
      ui.card("Cohorts", matrix(status), html`<span class="muted">Version ${status.atlasVersion}</span>`),
      ui.card("Move rows", form(status), html`<span class="muted">Planning is a dry run</span>`),
      proposal(status),
    ],
  };
}
