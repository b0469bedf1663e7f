// A paginated view of a table's current, live or historical rows.

/** @import { Page, TableInfo, Version, Visit } from "../types.js" */
import * as api from "../api.js";
import * as format from "../format.js";
import { rowId, staged } from "../staged.js";
import * as store from "../store.js";
import * as ui from "../ui.js";
import { membersOf, preview } from "../values.js";
import { guard, html, keyed, nothing, repeat } from "../vendor/lit.js";

/** @typedef {Awaited<ReturnType<typeof store.scan>>} Scanned */

const PAGE_ROWS = 100;
const CLIP_BYTES = 2048;
const COLUMNS_MAX = 12;
const SLIDER_STEPS = 100;
/** The slider's default range. */
const REACH_SECONDS = 365 * 86400;
const LIVE_PAUSE_MS = 400;
/** How long live mode marks a row after its write. */
const FRESH_MICROS = 3e6;

/** @param {string | undefined} text the JSON of one field */
function cell(text) {
  if (text?.[0] === '"') return html`<td class="cut">${JSON.parse(text).slice(0, 200)}</td>`;
  return html`<td class="cut ${/^[-\d]/.test(text ?? "") ? "number" : "mono"}">${text?.slice(0, 200)}</td>`;
}

/** Rows as a table. If most of them are objects, their fields become columns.
 * @param {string} table @param {Version[]} rows @param {Record<string, string>} at
 * @param {number} newAfter rows written after this time are marked */
function grid(table, rows, at, newAfter) {
  const objects = rows.map(membersOf);
  const names = [...new Set(objects.flatMap((members) => [...(members?.keys() ?? [])]))];
  const columns = objects.filter(Boolean).length * 2 > rows.length ? names.slice(0, COLUMNS_MAX) : [];
  const edited = new Set(staged.map(rowId));
  /** @param {Version} row @param {number} index */
  function line(row, index) {
    const members = columns.length ? objects[index] : undefined;
    return html`<tr>
      <th scope="row" class="cut">
        <a class="mono" data-step href=${ui.rowLink(table, row.key, at)}>${format.keyText(row.key)}</a>
        ${edited.has(rowId({ table, key: row.key })) ? html`<span class="chip">edited</span>` : nothing}
      </th>
      ${members ? columns.map((name) => cell(members.get(name))) : html`<td class="cut wide" colspan=${columns.length || 1}>${preview(row)}</td>`}
      <td class="number muted">
        ${keyed(row.time, html`<span class=${newAfter < row.time ? "fresh" : ""}>${ui.when(row.time)}</span>`)}
      </td>
    </tr>`;
  }
  /** @param {string} name */
  const isNumber = (name) => /^[-\d]/.test(objects.find((members) => members?.has(name))?.get(name) ?? "");
  // The space keeps a name that begins with `>` whole.
  const titles = columns.map((name) => (isNumber(name) ? ">" : " ") + name.slice(0, 60));
  // An index lists a row once for each element of an array.
  const isRepeated = (/** @type {Version} */ row, /** @type {number} */ index) =>
    rows.findIndex(({ key }) => `${key}` === `${row.key}`) < index;
  const lines = repeat(rows, (row, index) => (isRepeated(row, index) ? index : store.encode(row.key)), line);
  return ui.table(`Rows of ${table}`, ["Key", ...(titles.length ? titles : ["Value"]), ">Written"], lines);
}

/** @param {Visit} visit @returns {Page<{table: string, page: Scanned | Error | undefined}>} */
export function open(visit) {
  /** @param {string} name */
  const param = (name) => visit.params.get(name) ?? "";
  /** @type {TableInfo[]} */
  let tables = [];
  /** Where the earlier pages begin. @type {string[]} */
  let earlier = [];
  /** The cell's timestamps for the last current read and the start of live mode. */
  let [now, liveSince] = [0, Infinity];
  /** The open stream, and what it watches. @type {{range: string, abort: AbortController} | undefined} */
  let stream;
  let isReloadDue = false;

  api.tables().then(
    (all) => {
      tables = all;
      if (param("table")) visit.draw();
      else visit.refresh();
    },
    () => {}, // The scan fails too, and reports the error.
  );

  /** @returns {Record<string, string | undefined>} */
  function range() {
    /** @param {string} name */
    const encoded = (name) => store.encode(param(name)) || undefined;
    const page = param("page").replace(/[^\w%.~-]/g, "") || undefined;
    if (param("by")) return { by: encoded("by"), is: encoded("is"), next: page };
    return { prefix: encoded("prefix"), key: page ?? encoded("from"), end: encoded("end") };
  }

  function reloadSoon() {
    if (isReloadDue) return;
    isReloadDue = true;
    setTimeout(() => {
      isReloadDue = false;
      visit.refresh();
    }, LIVE_PAUSE_MS);
  }

  /** Keeps one stream open for the rows on the screen, unless the tab is hidden.
   * @param {Scanned | Error | undefined} page */
  function follow(page) {
    const isLive = param("live") && !document.hidden && !visit.signal.aborted;
    if (isLive && page instanceof Error && api.mayPass(page)) setTimeout(reloadSoon, 1000);
    // A write to any row may change the result of an index query.
    const watched =
      isLive && page && !(page instanceof Error)
        ? param("by")
          ? {}
          : { ...range(), end: page.next ?? range().end }
        : undefined;
    if (stream?.range === JSON.stringify(watched)) return;
    stream?.abort.abort();
    stream = undefined;
    if (!watched) return;
    const opened = (stream = { range: JSON.stringify(watched), abort: new AbortController() });
    api
      .attempt(
        store.watch(
          param("table"),
          watched,
          AbortSignal.any([opened.abort.signal, visit.signal]),
          reloadSoon,
        ),
      )
      .then(() => {
        if (stream !== opened) return;
        stream = undefined;
        setTimeout(reloadSoon, 500);
      });
  }
  document.addEventListener(
    "visibilitychange",
    () => param("live") && (document.hidden ? follow(undefined) : visit.refresh()),
    visit,
  );

  /** @param {Record<string, string | number | undefined>} params */
  function show(params) {
    visit.set(params);
    visit.draw();
    visit.refresh();
  }

  /** @param {string} label @param {string} name @param {string} [key] */
  const bound = (label, name, key) =>
    html`<label class="field grow">
      <span>${label}</span>
      <input
        type="search"
        class="mono"
        autocomplete="off"
        spellcheck="false"
        aria-label=${label}
        aria-keyshortcuts=${key ?? nothing}
        value=${param(name)}
        @input=${ui.typed((text) => {
          earlier = [];
          show({ [name]: text, page: "" });
        })}
      />
    </label>`;

  /** @param {TableInfo | undefined} info */
  function filters(info) {
    const names = [...new Set([...Object.keys(info?.indexes ?? {}), param("by")])].filter(Boolean);
    /** @type {[string, string][]} */
    const options = names.map((name) => [name, `Index ${name}`]);
    /** @param {string} by */
    function choose(by) {
      earlier = [];
      show({ by, is: "", page: "" });
    }
    const fields = param("by")
      ? bound("Value is", "is", "/")
      : [bound("Key prefix", "prefix", "/"), bound("From key", "from"), bound("Before key", "end")];
    return [
      names.length ? ui.select("Find by", [["", "Key"], ...options], param("by"), choose) : nothing,
      keyed(param("by"), fields),
    ];
  }

  /** The slider is logarithmic: its steps are seconds near the present, and hours far from it.
   * @param {TableInfo | undefined} info */
  function timeControls(info) {
    const at = Number(param("at")) || undefined;
    const reach = Math.log1p(info?.oldest ? Math.max(1, (now - info.oldest) / 1e6 - 1) : REACH_SECONDS);
    const position = at ? SLIDER_STEPS * (1 - Math.log1p(Math.max(0, now - at) / 1e6) / reach) : SLIDER_STEPS;
    /** @param {string} value */
    function slide(value) {
      const age = Math.round(Math.expm1(reach * (1 - Number(value) / SLIDER_STEPS)) * 1e6);
      show({ at: age ? now - age : undefined, live: "" });
    }
    const text = at ? format.moment(at) : "now";
    return html`<label class="field grow slider">
        <span>Time: <b>${at ? format.ago(at) : "now"}</b></span>
        <input
          type="range"
          max=${SLIDER_STEPS}
          aria-label="Time"
          aria-valuetext=${text}
          aria-keyshortcuts="t"
          .value=${`${Math.round(position)}`}
          @input=${ui.typed(slide)}
        />
      </label>
      ${ui.timeField("Exact time", at, (time) => show({ at: time, live: "" }))}`;
  }

  /** @param {string} table @param {Scanned} page */
  function rows(table, page) {
    const isFiltered = ["prefix", "from", "end", "page"].some(param);
    const why = param("by")
      ? 'The index has no such value. 7 is a number, and "7" a string.'
      : isFiltered
        ? "No keys are in this range. Keys are case-sensitive."
        : param("at")
          ? "The table was empty at that time."
          : html`Add one here, or load a file with <code>skein import</code>.`;
    const at = param("at") ? { at: param("at") } : /** @type {Record<string, string>} */ ({});
    const next = () => {
      earlier.push(param("page"));
      show({ page: page.next });
    };
    const newAfter = Math.max(liveSince, page.time - FRESH_MICROS);
    // Redraw the row ages every ten seconds.
    const list = guard([page, Math.floor(Date.now() / 10_000)], () => grid(table, page.rows, at, newAfter));
    return html`${page.rows.length ? list : ui.empty("No rows", why)}
      <footer>
        <span class="muted"
          >${format.plural(page.rows.length, "row")} as of
          ${ui.when(page.time, format.moment(page.time))}</span
        >
        <div class="actions push">
          <button
            class="small"
            aria-keyshortcuts="["
            ?disabled=${!param("page")}
            @click=${() => show({ page: earlier.pop() })}
          >
            Previous page
          </button>
          <button class="small" aria-keyshortcuts="]" ?disabled=${page.next === undefined} @click=${next}>
            Next page
          </button>
        </div>
      </footer>`;
  }

  return {
    async load() {
      if (!param("table")) {
        const known = tables.length ? tables : await api.tableNames();
        if (!known.length) return { table: "", page: undefined };
        visit.set({ table: known[0].name ?? known[0].id });
      }
      const [table, until] = [param("table"), Number(param("at")) || undefined];
      const page = await api.attempt(
        store.scan(table, { ...range(), until, limit: PAGE_ROWS, clip: CLIP_BYTES }),
      );
      if (!(page instanceof Error) && (!until || !now)) now = page.now;
      liveSince = param("live") ? Math.min(liveSince, now) : Infinity;
      follow(page);
      return { table, page };
    },
    view({ table, page }) {
      if (!page) {
        const create = html`<a class="button primary" href="#/schema">Create a table</a>`;
        return [
          ui.heading("Rows", nothing),
          html`<div class="card">
            ${ui.empty("No tables yet", "This cell has no tables that you can access.", create)}
          </div>`,
        ];
      }
      const info = tables.find(({ name, id }) => table === name || table === id);
      const names = [...new Set([...tables.map(({ name, id }) => name ?? id), table])];
      // The count dates from when the page was opened.
      const size =
        info?.rows && PAGE_ROWS < info.rows && !param("at") && !param("by")
          ? `About ${format.count(info.rows)} rows`
          : "Rows";
      const about = `${size}, ordered by ${param("by") ? `the index ${param("by")}` : "key"}.`;
      const past = html`<a href=${ui.link("backups", { table, at: param("at") })}
          >Rewind the table to this time…</a
        >
        <button @click=${() => show({ at: "" })}>Back to now</button>`;
      return html`${ui.heading(
          html`<span class="muted">Rows /</span> ${table}`,
          about,
          html`<button
              aria-pressed=${Boolean(param("live"))}
              aria-keyshortcuts="l"
              @click=${() => show({ live: param("live") ? "" : 1, at: "" })}
            >
              ${ui.icon("load")}Live
            </button>
            ${ui.refreshButton(visit.refresh)}
            <a class="button primary" aria-keyshortcuts="n" href=${ui.link("row", { table })}>New row</a>`,
        )}
        <nav class="tables" aria-label="Tables">
          ${names.map((name) => html`<a href=${ui.link("rows", { table: name })} aria-current=${name === table ? "true" : nothing}>${name}</a>`)}
        </nav>
        <div class="toolbar">${filters(info)}${timeControls(info)}</div>
        ${param("at") ? ui.notice("info", `Showing rows as of ${format.moment(Number(param("at")))}`, undefined, past) : nothing}
        ${page instanceof Error ? ui.failure(page) : html`<div class="card rows">${rows(table, page)}</div>`}`;
    },
  };
}
