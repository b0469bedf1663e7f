// The table list and the schema editor.

/** @import { Page, TableInfo, Visit } from "../types.js" */
/** @import { Stored } from "../text-page.js" */
import * as api from "../api.js";
import * as format from "../format.js";
import { textEditor } from "../text-page.js";
import * as ui from "../ui.js";
import { html } from "../vendor/lit.js";

/** @param {string} text */
const namesIn = (text) =>
  [...text.replace(/(\/\/|#).*/g, "").matchAll(/\btable\s+([\w$]+)/g)].map(([, name]) => name);

/** The server does not check conditional updates for removed tables, so confirm here.
 * @param {string} before @param {string} after */
async function confirm(before, after) {
  const gone = namesIn(before).filter((name) => !namesIn(after).includes(name));
  if (!gone.length) return true;
  const text = html`<p>
    The new schema omits <b>${gone.join(", ")}</b>. Requests that use these names will fail. The rows remain
    accessible by table ID, with the default retention, which may delete older history.
  </p>`;
  return ui.dialog("Remove tables from the schema?", text, { action: "Save", danger: true });
}

/** @param {TableInfo} table */
function line({ id, name, rows, diskBytes, oldest, settings = {}, indexes = {} }) {
  const others = Object.entries(settings).filter(([name]) => !/^(index|unique) /.test(name));
  /** @param {[string, string]} entry */
  function index([name, state]) {
    const unique = settings[`unique ${name}`];
    return html`<div>
      <span class="chip">${name}: ${unique ? `unique ${unique}` : settings[`index ${name}`]}</span>
      ${state === "ready" ? ui.badge("good", state) : html`${ui.badge("warn", "not ready")} The index ${state}`}
    </div>`;
  }
  return html`<tr>
    <td><a href=${ui.link("rows", { table: name ?? id })}>${name ?? "(no name)"}</a></td>
    <td class="mono">${format.ids(id)}</td>
    <td class="number">${format.count(rows)}</td>
    <td class="number">${rows && !diskBytes ? "only in the log" : format.bytes(diskBytes)}</td>
    <td>${oldest ? ui.when(oldest, format.moment(oldest)) : "the beginning"}</td>
    <td>${Object.entries(indexes).map(index)}</td>
    <td>${others.map(([name, value]) => html`<span class="chip">${name}: ${value}</span>`)}</td>
  </tr>`;
}

/** @param {Visit} visit @returns {Page<[Stored, TableInfo[]]>} */
export function open(visit) {
  const editor = textEditor(visit, {
    path: "admin/schema",
    name: "schema",
    example: "// For example:\ntable orders { id: 0x1000; retain: 30d; };",
    confirm,
  });
  const create = visit.act(async (event) => {
    const { name } = ui.fields(event);
    const form = /** @type {HTMLFormElement} */ (event.target);
    await api.request("PUT", `admin/tables/${encodeURIComponent(name)}`, {
      headers: { "If-None-Match": "*" },
    });
    form.reset();
    ui.toast(`Created the table ${name}`);
  });
  const form = html`<form class="actions" @submit=${create}>
    <input
      name="name"
      aria-label="New table name"
      placeholder="New table name"
      required
      autocomplete="off"
      aria-keyshortcuts="n"
    />
    <button>Create</button>
  </form>`;
  const columns = ["Name", "ID", ">Rows", ">On this peer's disk", "History since", "Indexes", "Settings"];
  return {
    load: () => Promise.all([editor.load(), api.tables()]),
    view: ([stored, tables]) => [
      ui.heading("Schema", "Tables, indexes and history retention."),
      ui.card(
        "Tables",
        tables.length
          ? ui.table("Tables", columns, tables.map(line))
          : ui.empty("No tables yet", "A table needs only a name."),
        form,
      ),
      editor.view(stored),
    ],
  };
}
