// Marks the tables and rows for which another cell of a replication group is the writer.

/** @import { GroupRange, GroupStatus, Key, Visit } from "./types.js" */
import * as api from "./api.js";
import { compareKeys } from "./format.js";
import * as ui from "./ui.js";
import { html } from "./vendor/lit.js";

/** @param {GroupRange} range */
export const keysOf = ({ key, end }) =>
  [key && `from ${JSON.stringify(key)}`, end && `before ${JSON.stringify(end)}`].filter(Boolean).join(", ");

/** Loads the writers in the background. The marks are advisory, because the server rejects the
 * writes in any case, so they are omitted if the user lacks `observe` or the request fails.
 * @param {Visit} visit */
export function otherWriters(visit) {
  /** @type {(GroupRange & {group: string})[]} */
  const ranges = [];
  /** @param {{name: string}} group */
  async function load({ name }) {
    /** @type {GroupStatus} */
    const status = await api.get(`admin/groups/${name}/status`);
    const others = status.ranges.filter(({ writer }) => writer !== "all" && writer !== status.cell);
    ranges.push(...others.map((range) => ({ ...range, group: name })));
    visit.draw();
  }
  api.attempt(api.get("admin/groups").then((groups) => Promise.all(groups.map(load))));

  /** @param {string} table @param {Key} [key] */
  const find = (table, key) =>
    ranges.filter(
      (it) =>
        it.table === table &&
        (key === undefined || (compareKeys(it.key, key) <= 0 && (!it.end || compareKeys(key, it.end) < 0))),
    );
  return {
    /** @param {string} table */
    chips: (table) =>
      [...new Set(find(table).map((it) => `${keysOf(it) && "partly "}written in ${it.writer}`))].map(
        (text) => html`<span class="chip">${text}</span>`,
      ),
    /** @param {string} table @param {Key} [key] */
    notices: (table, key) =>
      find(table, key).map((it) =>
        ui.notice(
          "info",
          `Read-only in this cell: ${it.writer} is the writer for ${keysOf(it) ? `the keys ${keysOf(it)}` : table}`,
          undefined,
          html`<a href=${ui.link("groups", { group: it.group })}>Replication group ${it.group}</a>`,
        ),
      ),
  };
}
