// The background jobs of the peers, with their progress and last error.

/** @import { Page, Status, Visit } from "../types.js" */
import * as api from "../api.js";
import * as format from "../format.js";
import * as ui from "../ui.js";
import { html } from "../vendor/lit.js";

/** @typedef {object} Job
 * @property {string} name
 * @property {string} host
 * @property {string} state
 * @property {number} steps
 * @property {string | null} progress
 * @property {{time: number, error: string} | null} lastError */

/** @param {string} state */
const stateOf = (state) =>
  state === "crashed" || state === "retrying" ? ui.badge(state === "crashed" ? "bad" : "warn", state) : state;

/** @param {Job} job */
const line = ({ name, host, state, steps, progress, lastError }) =>
  html`<tr>
    <td>${name}</td>
    <td>${ui.peerLink(host)}</td>
    <td>${stateOf(state)}</td>
    <td class="number">${format.count(steps)}</td>
    <td>${format.ids(progress ?? "")}</td>
    <td class="wide">
      ${lastError && html`${ui.when(lastError.time, format.ago(lastError.time))}: ${format.ids(lastError.error)}`}
    </td>
  </tr>`;

/** @param {Visit} visit
 * @returns {Page<[{jobs: Job[], missing: string[]}, Status]>} */
export function open(visit) {
  const host = () => visit.params.get("host") ?? "all";
  /** @param {string} chosen */
  const choose = (chosen) => {
    visit.set({ host: chosen });
    visit.refresh();
  };
  return {
    every: 5,
    load: () => Promise.all([api.get(`admin/jobs?${new URLSearchParams({ host: host() })}`), api.status()]),
    view: ([{ jobs, missing }, status]) => [
      ui.heading("Jobs", "The background work of each peer since its last start.", [
        ui.select("Peer", [["all", "Whole cell"], ...ui.peerOptions(status)], host(), choose),
      ]),
      ui.missing(missing),
      html`<div class="card">
        ${ui.table("Jobs", ["Job", "Peer", "State", ">Steps", "Progress", "Last error"], jobs.map(line))}
      </div>`,
    ],
  };
}
