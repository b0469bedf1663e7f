// Cell or peer metrics for the last hour or day.

/** @import { Page, Series, Status, Visit } from "../types.js" */
import * as api from "../api.js";
import { chart } from "../chart.js";
import * as ui from "../ui.js";
import { html } from "../vendor/lit.js";

/** Groups of charts, each chart with the labels of its series.
 * @type {Record<string, Record<string, Record<string, string>>>} */
const CHARTS = {
  Requests: {
    "Row requests": { requests: "all", forwards: "forwarded" },
    Rows: { reads: "read", writes: "written" },
    Latency: { "latency.p50": "median", "latency.p99": "p99" },
    "Scans and batches": { scans: "scans", batches: "batches" },
    Errors: { errors: "" },
    Clients: { connections: "connections", inflight: "requests", watchers: "watches" },
  },
  Resources: {
    "Disk sync": { "sync.p99": "p99" },
    "Disk writes": { "disk.written": "" },
    "Disk use": { "disk.rows": "rows", "disk.log": "log" },
    "Free space": { "disk.free": "" },
    Memory: { "memory.resident": "resident", "memory.cache": "cache", "memory.requests": "requests" },
    "Peer traffic": { "network.sent": "sent", "network.received": "received" },
  },
  Replication: {
    "Replication lag (entries)": { lag: "" },
    "Leaders, copies and alerts": { leads: "leaders", copies: "copies", alerts: "alerts" },
    "Backup age": { "backup.lag": "" },
  },
};

/** @param {Visit} visit @returns {Page<[Series, Status]>} */
export function open(visit) {
  const host = () => visit.params.get("host") ?? "all";
  const span = () => visit.params.get("span") ?? "1h";
  /** @param {string} name @returns {(value: string) => void} */
  const choose = (name) => (value) => {
    visit.set({ [name]: value });
    visit.refresh();
  };
  return {
    every: 10,
    load: () =>
      Promise.all([
        api.get(`admin/series?${new URLSearchParams({ host: host(), span: span() })}`),
        api.status(),
      ]),
    view: ([series, status]) => [
      ui.heading("Charts", "Metrics are kept in memory, and reset when a peer restarts.", [
        ui.select("Peer", [["all", "Whole cell"], ...ui.peerOptions(status)], host(), choose("host")),
        ui.tabs(
          "Time range",
          [
            ["1h", "1 hour"],
            ["24h", "24 hours"],
          ],
          span(),
          choose("span"),
        ),
      ]),
      ui.missing(series.missing),
      Object.entries(CHARTS).map(
        ([group, charts]) =>
          html`<h2>${group}</h2>
            <div class="charts">
              ${Object.entries(charts).map(([title, labels]) => chart(title, series, labels))}
            </div>`,
      ),
    ],
  };
}
