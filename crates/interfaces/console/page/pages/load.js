// Hot rows, large and busy partitions, and slow requests.

/** @import { Load, NamedRow, Page, Partitions, Series, SlowRequest, Visit } from "../types.js" */
import * as api from "../api.js";
import { chart } from "../chart.js";
import * as format from "../format.js";
import * as ui from "../ui.js";
import { html, nothing, repeat, svg } from "../vendor/lit.js";

const SHOWN = 10;
const PHASES = ["receive", "catalog", "replica", "forward", "find-leader", "moving", "transaction"];

/** @param {NamedRow} row @param {boolean} [isPartition] whether the key is a prefix */
function rowName({ table, key, keyBase64, keyHidden, keyClipped }, isPartition) {
  const known = keyBase64 === undefined ? key : format.fromBase64(keyBase64);
  if (!table || known === undefined) {
    return html`${table}
    ${keyHidden ? html`<span class="muted">(key hidden: no read permission)</span>` : nothing}`;
  }
  const name = html`<span class="muted">${table} /</span> <span class="mono">${format.keyText(known)}</span>`;
  if (keyClipped) return html`${name}…`;
  if (!isPartition) return html`<a href=${ui.rowLink(table, known)} data-step>${name}</a>`;
  return key === undefined
    ? name
    : html`<a href=${ui.link("rows", { table, prefix: key })} data-step>${name}</a>`;
}

/** @param {Partitions} partitions */
function partitionCards({ largest, countedAt, busiest }) {
  /** @param {NamedRow & {cohort: number}} partition @param {number[]} figures */
  const line = (partition, figures) =>
    html`<tr>
      <td class="cut">${rowName(partition, true)}</td>
      <td class="number">${partition.cohort}</td>
      ${figures.map((it) => html`<td class="number">${format.count(it)}</td>`)}
    </tr>`;
  const busy = busiest.map((it) => line(it, [it.reads, it.writes]));
  const large = largest.map((it) => line(it, [it.rows]));
  return [
    ui.card(
      "Busiest partitions",
      busy.length
        ? ui.table("Busiest partitions", ["Partition", ">Cohort", ">Reads/s", ">Writes/s"], busy)
        : ui.empty("No busy partitions", "No partition was read or written in the last completed window."),
    ),
    ui.card(
      "Largest partitions",
      large.length
        ? ui.table("Largest partitions", ["Partition", ">Cohort", ">Rows"], large)
        : countedAt
          ? ui.empty("No partitions", "The partitioned tables had no rows.")
          : ui.empty("Counting", "The first count of the rows is still running."),
      countedAt ? html`<span class="muted">Counted ${ui.when(countedAt)}</span>` : undefined,
    ),
  ];
}

/** @param {Load["hot"][number]} row */
const hotLine = (row) =>
  html`<tr>
    <td class="cut">${rowName(row)}</td>
    <td class="number">${row.cohort}</td>
    <td class="number">${format.count(row.reads)}</td>
    <td class="number">${format.count(row.writes)}</td>
    <td class="number">
      <progress max="1" value=${row.share} aria-label="Share"></progress
      ><span class="share">${(row.share * 100).toFixed(1)} %</span>
    </td>
  </tr>`;

/** @param {SlowRequest} request */
function slowEntry(request) {
  const { time, host, method, route, status, seconds, phases, why, requestId } = request;
  /** @param {string} phase */
  const colour = (phase) => `line-${Math.max(0, PHASES.indexOf(phase)) % 6}`;
  let end = 0;
  const bars = phases.map((phase) => {
    const width = (100 * phase.seconds) / seconds;
    end += width;
    return svg`<rect class=${colour(phase.name)} x=${end - width} width=${width} height="1" />`;
  });
  return html`<li>
    <div class="actions">
      <b>${format.duration(seconds)}</b>
      <span class="cut">${method} ${route === "row" ? nothing : route} ${rowName(request)}</span>
      ${400 <= status ? ui.badge(500 <= status ? "bad" : "warn", status) : nothing}
      <span class="muted push" title="Request ${requestId}">on ${format.peer(host)}, ${ui.when(time)}</span>
    </div>
    <svg class="phases" viewBox="0 0 100 1" preserveAspectRatio="none" aria-hidden="true">${bars}</svg>
    <div class="legend">
      ${phases.map((it) => html`<span class=${colour(it.name)}>${it.name} <b>${format.duration(it.seconds)}</b></span>`)}
    </div>
    <p class="muted">${ui.prose(format.ids(why))}</p>
  </li>`;
}

/** @param {Visit} visit @returns {Page<[Load, Series, Partitions | null]>} */
export function open(visit) {
  /** The lists that show all their entries. */
  const opened = new Set();

  /** @template T @param {string} name @param {T[]} entries @param {(entries: T[]) => unknown} view */
  function some(name, entries, view) {
    if (opened.has(name) || entries.length <= SHOWN) return [view(entries)];
    const showAll = () => {
      opened.add(name);
      visit.draw();
    };
    return [
      view(entries.slice(0, SHOWN)),
      html`<footer>
        <button class="small" @click=${showAll}>Show all ${entries.length} ${name}</button>
      </footer>`,
    ];
  }

  return {
    every: 3,
    load: () =>
      Promise.all([
        api.get("admin/stats?of=hot,cohorts,slow&host=all"),
        api.get("admin/series?of=cohort&host=all"),
        api.get("admin/partitions"),
      ]),
    view([load, series, partitions]) {
      /** @param {Series["series"][number]} line */
      const total = ({ values }) => values.reduce((/** @type {number} */ sum, it) => sum + (it ?? 0), 0);
      const busiest = series.series
        .filter(total)
        .sort((a, b) => total(b) - total(a))
        .slice(0, 6);
      const names = busiest
        .map(({ name }) => name)
        .sort((a, b) => a.localeCompare(b, "en", { numeric: true }));
      const labels = Object.fromEntries(names.map((name) => [name, name.replace(".", " ")]));
      const hot = load.hot.length
        ? some("rows", load.hot, (rows) =>
            ui.table("Hot rows", ["Row", ">Cohort", ">Reads/s", ">Writes/s", ">Share"], rows.map(hotLine)),
          )
        : ui.empty("No hot rows", "No row was read or written in the last completed window.");
      const slow = load.slow.length
        ? some(
            "requests",
            load.slow,
            (all) =>
              html`<ul class="slow">
                ${repeat(all, (it) => it.host + it.time, slowEntry)}
              </ul>`,
          )
        : ui.empty(
            "No slow requests",
            html`A request appears here if it takes longer than <code>--slow-request</code>.`,
          );
      return [
        ui.heading("Load", "Hot rows, partitions and slow requests across all peers."),
        ui.missing(load.missing),
        names.length ? chart("Rows read and written in the busiest cohorts", series, labels) : nothing,
        ui.card("Hot rows", hot, html`<span class="muted">Sampled in windows of 10 s</span>`),
        partitions ? partitionCards(partitions) : nothing,
        ui.card("Slow requests", slow),
      ];
    },
  };
}
