// The cell's health summary, problems and suggested actions.

/** @import { Page, Peer, Series, Status } from "../types.js" */
import * as api from "../api.js";
import { chart } from "../chart.js";
import * as format from "../format.js";
import * as ui from "../ui.js";
import { html, nothing } from "../vendor/lit.js";

const SERIES = "admin/series?host=all&of=reads,writes,latency.p50,latency.p99,errors,sync.p99";
const SERIES_EVERY_MS = 5000;
const GROUP_ALERT =
  /^(link-stalled|group-stuck|divergent-writes|cells-differ|cell-(rolled-back|clock-ahead|lapsed))$/;

/** A link to the page on which a problem can be investigated.
 * @param {string} name @param {string} subject */
function pageFor(name, subject) {
  const [app] = subject.split(/[@,]/);
  if (name === "app-stalled") return html`<a href=${ui.link("apps", { app })}>Open the app ${app}</a>`;
  if (name.startsWith("backup-")) return html`<a href="#/backups">Open Backups</a>`;
  return GROUP_ALERT.test(name) ? html`<a href="#/groups">Open Replication</a>` : nothing;
}

/** @param {Status["problems"][number]} problem */
const problem = ({ name, subject, detail, meaning, action }) =>
  html`<li>
    <h3>${ui.badge("warn", name)} <span class="mono">${format.named(subject)}</span></h3>
    <div>
      <p>${ui.prose(format.sentence(meaning))}</p>
      <p><b>What to do:</b> ${ui.prose(action)}. ${pageFor(name, subject)}</p>
      <p class="muted detail">${ui.prose(format.sentence(format.named(detail)))}</p>
    </div>
  </li>`;

/** @param {Peer} peer */
const line = (peer) =>
  html`<tr>
    <td>${ui.peerLink(peer.host)}</td>
    <td>${ui.health(peer)}</td>
    <td class="mono">${peer.httpAddr ?? "–"}</td>
    <td class="number">${peer.cohorts}</td>
    <td class="number">${peer.leads}</td>
    <td class="number">${format.bytes(peer.diskFreeBytes)}</td>
  </tr>`;

/** @param {Status} status */
function figures({ peers, cohorts }) {
  const led = cohorts.filter((cohort) => cohort.leader);
  /** @param {"rows" | "bytes"} what */
  const sum = (what) =>
    cohorts.some((it) => it[what] === null) ? null : cohorts.reduce((sum, it) => sum + (it[what] ?? 0), 0);
  /** @param {string} name @param {string} value */
  const figure = (name, value) =>
    html`<div>
      <dt>${name}</dt>
      <dd>${value}</dd>
    </div>`;
  return html`<dl class="figures">
    ${figure("Healthy peers", `${peers.filter((peer) => peer.health === "healthy" && !peer.unresponsive).length} of ${peers.length}`)}
    ${figure("Cohorts with a leader", `${led.length} of ${cohorts.length}`)}
    ${figure("Rows, estimated", format.count(sum("rows")))}
    ${figure("Size before replication", format.bytes(sum("bytes")))}
  </dl>`;
}

/** @param {Series} series */
const charts = (series) =>
  html`<div class="charts four">
    ${chart("Rows", series, { reads: "read", writes: "written" })}
    ${chart("Latency", series, { "latency.p50": "median", "latency.p99": "p99" })}
    ${chart("Disk sync", series, { "sync.p99": "p99" })} ${chart("Errors", series, { errors: "" })}
  </div>`;

/** @param {import("../types.js").Visit} visit @returns {Page<Status>} */
export function open(visit) {
  /** @type {Series | Error | undefined} */
  let series;
  let seriesDueAt = 0;
  return {
    every: 1,
    load() {
      // Metrics wait for every peer, so they must not block the status.
      if (seriesDueAt <= performance.now()) {
        seriesDueAt = performance.now() + SERIES_EVERY_MS;
        api.attempt(api.get(SERIES)).then((response) => {
          series = response;
          visit.draw();
        });
      }
      return api.status();
    },
    view(status) {
      const isStopped = status.problems.some(({ name }) => ["no-majority", "not-serving"].includes(name));
      const tone = status.well ? "good" : isStopped ? "bad" : "warn";
      const isMoving = status.resharding || status.cohorts.some((cohort) => cohort.moving);
      const columns = ["Peer", "Health", "Address", ">Cohorts", ">Leads", ">Free space"];
      return html`<section class="card verdict ${tone}">
          <header>
            ${ui.icon(tone)}
            <h1 tabindex="-1">${format.ids(status.summary)}</h1>
          </header>
          ${
            status.problems.length
              ? html`<ul class="problems">
                  ${status.problems.map(problem)}
                </ul>`
              : nothing
          }
          ${figures(status)}
        </section>
        ${isMoving ? ui.notice("info", "Rows are moving", undefined, html`<a href="#/atlas">Watch them in the atlas</a>`) : nothing}
        ${ui.card("Peers", ui.table("Peers", columns, status.peers.map(line)))}
        ${series instanceof Error ? ui.failure(series) : series && charts(series)}`;
    },
  };
}
