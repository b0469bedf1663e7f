// Erases a prefix or a table with its history, and follows the data off the disks.

/** @import { Erasure, Visit } from "./types.js" */
import * as api from "./api.js";
import * as form from "./form.js";
import { encode } from "./store.js";
import * as ui from "./ui.js";
import { html, nothing } from "./vendor/lit.js";

const POLL_MS = 500;

/** @param {string} table @param {string} prefix */
const subjectOf = (table, prefix) =>
  prefix ? `the rows of ${table} that begin with "${prefix}"` : `all rows of ${table}`;

/** Asks for a confirmation, and erases. An empty prefix selects the whole table.
 * @param {string} table @param {string} prefix @returns {Promise<Erasure | undefined>} */
function erase(table, prefix) {
  const fields = [
    html`<p>
      This erases <b>${subjectOf(table, prefix)}</b> for ever, also from the history, the other cells of a
      replication group and the backups. It cannot be undone.
    </p>`,
    form.input("Table name", "name", `Type \`${table}\` to confirm.`, { required: true }),
  ];
  return form.show(`Erase rows of ${table}?`, fields, "Erase", async ({ name }) => {
    if (name !== table) {
      throw new api.Problem({ title: "The name does not match", detail: "Nothing was erased." });
    }
    return api.post(`admin/erasures?tables=${encode(table)}&${prefix ? `prefix=${encode(prefix)}` : "all"}`);
  });
}

/** The erasures that the user starts on one page. @param {Visit} visit */
export function erasures(visit) {
  /** @typedef {{subject: string, erasure: Erasure, error?: Error}} Started */
  /** @type {Started[]} */
  const started = [];

  /** @param {Started} it */
  async function follow(it) {
    while (!it.erasure.done && !it.erasure.unconfirmed?.length && (!it.error || api.mayPass(it.error))) {
      await new Promise((resolve) => setTimeout(resolve, POLL_MS));
      if (visit.signal.aborted) return;
      const found = await api.attempt(api.get(`admin/erasures/${it.erasure.id}`));
      Object.assign(it, found instanceof Error ? { error: found } : { erasure: found, error: undefined });
      visit.draw();
    }
  }

  /** @param {Started} it */
  function notice({ subject, erasure: { done, waitingFor, notes, unconfirmed = [] }, error }) {
    const progress = error
      ? `The progress on the disks is unknown. ${error.message}`
      : waitingFor.length
        ? `Waiting for ${waitingFor.join("; ")}.`
        : "The data is leaving the disks.";
    const lines = done
      ? ["The data has left the disks."]
      : unconfirmed.length
        ? [`The data has left this cell, but may remain in ${unconfirmed.join(", ")}.`]
        : [progress, "The erasure continues if you leave this page. `skein erase --list` shows it."];
    const text = [...lines, ...notes].map((line) => html`<div>${ui.prose(line)}</div>`);
    const isIncomplete = error || notes.length || unconfirmed.length;
    return ui.notice(isIncomplete ? "warn" : done ? "good" : "info", `Erased ${subject}`, text);
  }

  return {
    /** Returns whether the rows were erased. @param {string} table @param {string} prefix */
    async start(table, prefix) {
      const erasure = await erase(table, prefix);
      if (!erasure) return false;
      const it = { subject: subjectOf(table, prefix), erasure };
      started.push(it);
      follow(it);
      return true;
    },
    notices: () => (started.length ? started.map(notice) : nothing),
  };
}
