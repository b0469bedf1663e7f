// The table list, the forms for indexes and TTLs, and the schema editor.

/** @import { Page, TableInfo, Visit } from "../types.js" */
/** @import { Stored } from "../text-page.js" */
import * as api from "../api.js";
import * as form from "../form.js";
import * as format from "../format.js";
import { textEditor } from "../text-page.js";
import * as ui from "../ui.js";
import { html, nothing } from "../vendor/lit.js";
import { otherWriters } from "../writers.js";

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

/** Changes only the given settings. The API has no version condition for one table, so the settings
 * in `expected` are first compared with the server's.
 * @param {TableInfo} table @param {string[]} expected @param {object} change */
async function alter({ id, name, settings }, expected, change) {
  const path = `admin/tables/${encodeURIComponent(name ?? id)}`;
  /** @type {TableInfo} */
  const current = await api.get(path);
  if (current.id !== id || expected.some((it) => current.settings?.[it] !== settings?.[it])) {
    throw new api.Problem({
      title: `Another user has changed ${name}`,
      detail: "Nothing was saved. Review the table's new settings.",
    });
  }
  await api.request("PATCH", path, { body: JSON.stringify(change) });
}

/** @param {TableInfo} table */
function addIndex(table) {
  const fields = [
    form.input("Name", "name", "Queries refer to the index by this name.", { required: true }),
    form.input(
      "Field",
      "field",
      "A JSON Pointer such as `/address/city`. By default, the field with the index's name.",
    ),
    form.checkbox("Unique: reject writes that duplicate a value", "unique"),
  ];
  return form.show(
    `Add an index to ${table.name}`,
    fields,
    "Add the index",
    async ({ name, field, unique }) => {
      if (field && field[0] !== "/") {
        throw new api.Problem({
          title: "Invalid field",
          detail: "A JSON Pointer begins with a slash, as in `/address/city`.",
        });
      }
      if (Object.hasOwn(table.indexes ?? {}, name)) {
        throw new api.Problem({
          title: `The index ${name} already exists`,
          detail: "Choose another name, or drop that index first.",
        });
      }
      await alter(table, [`index ${name}`, `unique ${name}`], {
        [unique ? "unique" : "index"]: { [name]: field || `/${name}` },
      });
      ui.toast(`Added the index ${name}`);
    },
  );
}

/** @param {TableInfo} table @param {string} name @param {"index" | "unique"} kind */
async function dropIndex(table, name, kind) {
  const text = html`<p>
    Queries that use it will fail${kind === "unique" ? ", and duplicate values will be accepted" : ""}. No
    rows are deleted.
  </p>`;
  if (!(await ui.dialog(`Drop the index ${name} of ${table.name}?`, text, { action: "Drop", danger: true })))
    return;
  await alter(table, [`${kind} ${name}`], { [kind]: { [name]: null } });
  ui.toast(`Dropped the index ${name}`);
}

/** @param {TableInfo} table */
function setTtl(table) {
  const [value, idle] = table.settings?.expire?.split(" ") ?? [];
  const fields = [
    html`<p>
      The TTL applies to values that are written from now on. Existing values keep their expiry time.
    </p>`,
    form.input(
      "Default TTL",
      "ttl",
      "Such as `30m`, `12h` or `7d`. If this is empty, new values do not expire.",
      { value },
    ),
    form.checkbox("Sliding: each read restarts the TTL", "sliding", Boolean(idle)),
  ];
  return form.show(`Set the TTL of ${table.name}`, fields, "Save", async ({ ttl, sliding }) => {
    await alter(table, ["expire"], { expire: ttl ? ttl + (sliding ? " idle" : "") : null });
    ui.toast(`${ttl ? "Set" : "Removed"} the TTL of ${table.name}`);
  });
}

/** @param {Visit} visit @param {TableInfo} table @param {unknown} marks */
function line(visit, table, marks) {
  const { id, name, rows, diskBytes, oldest, settings = {}, indexes = {} } = table;
  const others = Object.entries(settings).filter(([name]) => !/^(index|unique) /.test(name));
  /** @param {[string, string]} entry */
  function index([name, state]) {
    const unique = settings[`unique ${name}`];
    const drop = visit.act(() => dropIndex(table, name, unique ? "unique" : "index"));
    return html`<div class="index">
      <span class="chip">${name}: ${unique ? `unique ${unique}` : settings[`index ${name}`]}</span>
      ${state === "ready" ? ui.badge("good", state) : ui.badge("warn", "not ready")}
      <button
        class="small quiet square"
        aria-label="Drop the index ${name}"
        title="Drop the index"
        @click=${drop}
      >
        ${ui.icon("close")}
      </button>
      ${state === "ready" ? nothing : html`<p class="muted">The index ${state}</p>`}
    </div>`;
  }
  return html`<tr>
    <td>
      <a href=${ui.link("rows", { table: name ?? id })}>${name ?? "(no name)"}</a>
      <div>${marks}</div>
    </td>
    <td class="mono">${format.ids(id)}</td>
    <td class="number">${format.count(rows)}</td>
    <td class="number">${rows && !diskBytes ? "only in the log" : format.bytes(diskBytes)}</td>
    <td>${oldest ? ui.when(oldest, format.moment(oldest)) : "the beginning"}</td>
    <td>${Object.entries(indexes).map(index)}</td>
    <td>${others.map(([name, value]) => html`<div><span class="chip">${name}: ${value}</span></div>`)}</td>
    <td class="number">
      ${name && html`<button class="small" @click=${visit.act(() => addIndex(table))}>Add index…</button> <button class="small" @click=${visit.act(() => setTtl(table))}>TTL…</button>`}
    </td>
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
    const { name, partition } = ui.fields(event);
    const element = /** @type {HTMLFormElement} */ (event.target);
    await api.request("PUT", `admin/tables/${encodeURIComponent(name)}`, {
      headers: { "If-None-Match": "*" },
      body: partition ? JSON.stringify({ partition }) : undefined,
    });
    element.reset();
    ui.toast(`Created the table ${name}`);
  });
  const writers = otherWriters(visit);
  const newTable = html`<form class="actions" @submit=${create}>
    <input
      name="name"
      aria-label="New table name"
      placeholder="New table name"
      required
      autocomplete="off"
      aria-keyshortcuts="n"
    />
    <input
      name="partition"
      aria-label="Partition separator"
      placeholder="Partition separator"
      title="Optional, such as /. Rows whose keys are equal up to this character stay in one cohort. It cannot be changed later."
      maxlength="1"
      size="16"
      autocomplete="off"
    />
    <button>Create</button>
  </form>`;
  const columns = [
    "Name",
    "ID",
    ">Rows",
    ">On this peer's disk",
    "History since",
    "Indexes",
    "Settings",
    ">Actions",
  ];
  return {
    async load() {
      const [stored, tables] = await Promise.all([editor.load(), api.tables()]);
      // Counting rows is slow, so refresh only while an index is being built.
      this.every = tables.some((it) => Object.values(it.indexes ?? {}).some((state) => state !== "ready"))
        ? 3
        : undefined;
      return [stored, tables];
    },
    view: ([stored, tables]) => [
      ui.heading("Schema", "Tables, indexes and history retention."),
      ui.card(
        "Tables",
        tables.length
          ? ui.table(
              "Tables",
              columns,
              tables.map((it) => line(visit, it, writers.chips(it.name ?? it.id))),
            )
          : ui.empty("No tables yet", "A table needs only a name."),
        newTable,
      ),
      editor.view(stored),
    ],
  };
}
