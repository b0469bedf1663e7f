// A peer's recent log lines, and the audit log.

/** @import { LogLine, Page, Status, Visit } from "../types.js" */
import * as api from "../api.js";
import * as format from "../format.js";
import * as ui from "../ui.js";
import { guard, html, repeat } from "../vendor/lit.js";

/** @typedef {{time: number, user: string, change: string}} Change */

const LINES_MAX = 1000;
const LEVELS = ["info", "warn", "error"];

/** @param {LogLine} line */
const logLine = ({ time, level, target, message, fields }) =>
  html`<li>
    <span class="muted">${ui.when(time, format.moment(time, "ms").slice(5))}</span>
    <span class="level ${level}">${level}</span>
    <span title=${target}>
      ${format.ids(message)}
      ${Object.entries(fields).map(([name, value]) => html`<span class="muted">${name}=</span><span class="datum">${format.ids(String(value))}</span> `)}
    </span>
  </li>`;

/** @param {Change} entry */
const changeLine = ({ time, user, change }) =>
  html`<tr>
    <td>${ui.when(time, format.moment(time))}</td>
    <td>${user}</td>
    <td class="wide"><pre>${format.ids(change)}</pre></td>
  </tr>`;

/** @param {Visit} visit
 * @returns {Page<{status: Status, host: string, lines: LogLine[] | Error, changes?: Change[] | Error}>} */
export function open(visit) {
  /** @param {string} name */
  const param = (name) => visit.params.get(name) ?? "";
  /** The lines received so far. @type {{host: string, lines: LogLine[]}} */
  let known = { host: "", lines: [] };
  let isPaused = false;

  /** @param {string} host */
  async function linesOf(host) {
    const earlier = known.host === host ? known.lines : [];
    if (isPaused && earlier.length) return earlier;
    const { lines } = await api.get(
      `admin/log?${new URLSearchParams({ host, after: `${earlier[0]?.time ?? 0}` })}`,
    );
    known = { host, lines: lines.length ? [...lines.reverse(), ...earlier].slice(0, LINES_MAX) : earlier };
    return known.lines;
  }

  /** @param {string} name @param {() => unknown} then @returns {(value: string) => void} */
  const choose = (name, then) => (value) => {
    visit.set({ [name]: value });
    then();
  };

  /** @param {unknown[]} parts */
  const matches = (parts) => format.ids(parts.join(" ")).toLowerCase().includes(param("find").toLowerCase());

  /** @param {LogLine[]} lines */
  function lineList(lines) {
    const shown = lines.filter(
      ({ level, target, message, fields }) =>
        LEVELS.indexOf(param("level")) <= LEVELS.indexOf(level) &&
        matches([target, message, ...Object.entries(fields).map((it) => it.join("="))]),
    );
    if (!shown.length)
      return ui.empty(
        "No lines",
        lines.length ? "No lines match the filter." : "This peer has logged nothing.",
      );
    return html`<ul class="log">
      ${repeat(shown, (line) => line.time, logLine)}
    </ul>`;
  }

  /** @param {Change[]} changes */
  function changeList(changes) {
    const shown = changes.filter(({ user, change }) => matches([user, change])).reverse();
    if (!shown.length)
      return ui.empty("No changes", "Changes to the atlas, schema, access list and membership appear here.");
    return ui.table("Audit log", ["Time", "User", "Change"], shown.map(changeLine));
  }

  return {
    every: 2,
    async load() {
      const status = await api.status();
      const host = param("host") || status.host;
      if (param("show"))
        return { status, host, lines: [], changes: await api.attempt(api.get("admin/audit")) };
      return { status, host, lines: await api.attempt(linesOf(host)) };
    },
    view({ status, host, lines, changes }) {
      const shown = changes ?? lines;
      const ofLines = html`${ui.select("Peer", ui.peerOptions(status), host, choose("host", visit.refresh))}
        ${ui.select(
          "Level",
          [
            ["", "All"],
            ["warn", "Warnings and errors"],
            ["error", "Errors"],
          ],
          param("level"),
          choose("level", visit.draw),
        )}
        <label class="check"
          ><input type="checkbox" .checked=${isPaused} @change=${() => (isPaused = !isPaused)} />Pause</label
        >`;
      const list = () =>
        changes ? changeList(/** @type {Change[]} */ (shown)) : lineList(/** @type {LogLine[]} */ (shown));
      return html`${ui.heading(
          "Log",
          changes
            ? "The last 1,000 administrative changes, newest first."
            : "A peer's last 1,000 log lines, newest first.",
          ui.tabs(
            "Kind",
            [
              ["", "Lines"],
              ["changes", "Audit log"],
            ],
            param("show"),
            choose("show", visit.refresh),
          ),
        )}
        <div class="toolbar">
          <label class="field grow">
            <span>Filter</span>
            <input
              type="search"
              aria-label="Filter"
              aria-keyshortcuts="/"
              value=${param("find")}
              @input=${ui.typed(choose("find", visit.draw))}
            />
          </label>
          ${changes ? "" : ofLines}
        </div>
        ${shown instanceof Error ? ui.failure(shown) : html`<div class="card">${guard([shown, param("find"), param("level")], list)}</div>`}`;
    },
  };
}
