// One row: its value and history, with diff and restore.

/** @import { Content, Key, Page, Version, Visit } from "../types.js" */
import * as api from "../api.js";
import { difference } from "../diff.js";
import * as format from "../format.js";
import * as large from "../large.js";
import { mediaViewer, previewType } from "../media.js";
import { rowEditor } from "../row-editor.js";
import { stage } from "../staged.js";
import * as store from "../store.js";
import { timeline, versionName } from "../timeline.js";
import * as ui from "../ui.js";
import { bytesOf, coloured, download, isLarge, readable, sizeOf, textOf, typeOf } from "../values.js";
import { guard, html, nothing } from "../vendor/lit.js";
import { otherWriters } from "../writers.js";

/** `time` is the read timestamp. `noHistory` is the error from reading the history.
 * @typedef {{versions: Version[], time: number, hasMore?: boolean, expiresIn?: number, noHistory?: Error}} Row */

const VERSIONS_AT_ONCE = 100;
const LIST_CLIP = 2048;
/** Values above `WHOLE_MAX` bytes are truncated to `PART` bytes. */
const [WHOLE_MAX, PART] = [1 << 20, 64 << 10];

/** @param {string} table @param {unknown} name */
const title = (table, name) =>
  html`<span class="muted"><a href=${ui.link("rows", { table })}>${table}</a> /</span> ${name}`;

/** @param {Row} row @param {Version} version @returns {large.Span} */
const spanOf = ({ versions, time }, version) => [
  version.time,
  (versions[versions.indexOf(version) - 1]?.time ?? time + 1) - 1,
];

/** Asks for the key of a new row.
 * @param {string} table @returns {Page<null>} */
function askForKey(table) {
  /** @param {Event} event */
  function submit(event) {
    event.preventDefault();
    location.replace(ui.rowLink(table, ui.fields(event).key, { edit: "1" }));
  }
  return {
    load: async () => null,
    view: () =>
      html`${ui.heading(title(table, "New row"), "If the key exists, the next step shows its value.")}
        <form class="card padded toolbar" @submit=${submit}>
          <label class="field grow"
            ><span>Key</span><input name="key" class="mono" required data-focus autocomplete="off"
          /></label>
          <button class="primary">Continue</button>
        </form>`,
  };
}

/** @param {Visit} visit @returns {Page<Row> | Page<null>} */
export function open(visit) {
  const table = visit.params.get("table") ?? "";
  const key64 = visit.params.get("key64");
  const key = key64 === null ? visit.params.get("key") : format.fromBase64(key64);
  return key === null ? askForKey(table) : showRow(visit, table, key);
}

/** @param {Visit} visit @param {string} table @param {Key} key @returns {Page<Row>} */
function showRow(visit, table, key) {
  const editor = rowEditor(visit, table, key);
  const media = mediaViewer(visit);
  const writers = otherWriters(visit);
  let limit = VERSIONS_AT_ONCE;
  /** Longer copies of the truncated versions in the list, by timestamp.
   * @type {Map<number, Version | Error | undefined>} */
  const longer = new Map();

  /** @param {Version[]} versions @param {string} param */
  const find = (versions, param) => versions.find(({ time }) => time <= Number(visit.params.get(param)));

  /** The displayed part of a version, or undefined while loading.
   * @param {Version} version */
  function shown(version) {
    if (!version.clipped) return version;
    if (!longer.has(version.time)) {
      longer.set(version.time, undefined);
      api
        .attempt(store.exact(table, version, WHOLE_MAX < version.clipped ? PART : undefined))
        .then((found) => {
          longer.set(version.time, found);
          visit.draw();
        });
    }
    return longer.get(version.time);
  }

  /** @param {Row} row @param {Version | undefined} version */
  async function whole(row, version) {
    const { content } =
      version?.content && !row.noHistory ? await store.exact(table, version) : (version ?? {});
    if (isLarge(content)) throw new Error("A large value cannot be loaded into the page.");
    return content;
  }

  /** @param {Row} row */
  const expiresOf = ({ versions }) => (versions[0]?.content ? "keep" : undefined);

  /** @param {Row} row */
  async function edit(row) {
    visit.set({ at: "", from: "", edit: "" });
    await editor.begin({
      base: row.time,
      before: await whole(row, row.versions[0]),
      expires: expiresOf(row),
    });
  }

  /** Writes the row unless it has changed since the page read it.
   * @param {Row} row @param {Content | File | large.Span | undefined} after
   * A span names a large value in the history.
   * @param {string} done */
  async function write(row, after, done) {
    const edit = { table, key, base: row.time, expires: expiresOf(row) };
    const isStreamed = after instanceof File || Array.isArray(after);
    if (!(await (isStreamed ? large.save(edit, after) : store.save({ ...edit, after })))) {
      throw new api.Problem({
        title: "The row has changed since it was loaded",
        detail: "Nothing was written. The page now shows the new version.",
      });
    }
    visit.set({ at: "", from: "" });
    ui.toast(done);
  }

  /** @param {Row} row */
  async function remove(row) {
    const before = row.versions[0].content;
    let isLater = false;
    const later = html`<label class="check"
      ><input type="checkbox" @change=${() => (isLater = !isLater)} />Stage the deletion in Changes
      instead</label
    >`;
    const body = html`<p>
        ${row.noHistory ? "You may not be able to restore this row." : "You can restore this row within the table's retention period."}
      </p>
      ${isLarge(before) ? nothing : later}`;
    if (!(await ui.dialog(`Delete ${format.keyText(key)}?`, body, { action: "Delete", danger: true })))
      return;
    if (isLater && !isLarge(before)) stage({ table, key, base: row.time, before });
    else await write(row, undefined, `Deleted ${format.keyText(key)}`);
  }

  /** @param {Row} row @param {Event} event */
  async function upload(row, event) {
    const input = /** @type {HTMLInputElement} */ (event.target);
    const [file] = input.files ?? [];
    input.value = "";
    if (!file) return;
    await write(
      row,
      store.VALUE_BYTES_MAX < file.size
        ? file
        : { bytes: new Uint8Array(await file.arrayBuffer()), type: file.type || "application/octet-stream" },
      `Saved ${file.name} as the value`,
    );
  }

  /** @param {Version} version */
  function value(version) {
    const part = shown(version) ?? version;
    if (part instanceof Error) return html`<div class="padded">${ui.failure(part)}</div>`;
    const { content } = part;
    if (!content)
      return ui.empty(
        "Deleted",
        `The row was deleted at ${format.moment(version.time)}. Select an earlier version to restore it.`,
      );
    if (isLarge(content))
      return ui.empty(
        "Large value",
        "This value is too large to view or edit here. You can download or replace it.",
      );
    return html`<div class="value scroll" role="region" aria-label="Value" tabindex="0">
      <pre>${guard([content], () => coloured(content))}</pre>
    </div>`;
  }

  /** @param {Version[]} versions @param {Version} chosen */
  function comparison(versions, chosen) {
    const other = find(versions, "from") ?? versions[versions.indexOf(chosen) + 1];
    const [older, newer] = other && chosen.time < other.time ? [chosen, other] : [other, chosen];
    const parts = [older && shown(older), shown(newer)];
    const error = parts.find((part) => part instanceof Error);
    if (error) return html`<div class="padded">${ui.failure(error)}</div>`;
    const [before, after] = /** @type {(Version | undefined)[]} */ (parts);
    if (!after || (older && !before)) return html`<p class="padded muted">Loading…</p>`;
    const options = versions.map(
      (it) =>
        /** @type {[string, string]} */ ([
          `${it.time}`,
          it === chosen ? "(selected version)" : versionName(it),
        ]),
    );
    const isCut = before?.clipped || after.clipped;
    const hasLarge = isLarge(before?.content) || isLarge(after.content);
    return html`<div class="padded toolbar">
        ${ui.select("Compare with", [["", "Previous version"], ...options], `${find(versions, "from")?.time ?? ""}`, (from) => change({ from }))}
        ${isCut ? ui.badge("warn", `Only the first ${format.bytes(PART)} are compared`) : nothing}
      </div>
      ${hasLarge ? html`<p class="padded muted">The bytes of large values are not compared.</p>` : nothing}
      ${guard([before, after], () => difference([older ? versionName(older) : "Nothing", readable(before?.content)], [versionName(newer), readable(after.content)]))}`;
  }

  /** @param {Record<string, string | number>} params */
  function change(params) {
    visit.set(params);
    visit.draw();
  }

  /** @param {Row} row @param {Version} chosen */
  function viewer(row, chosen) {
    const isDiff = visit.params.has("diff");
    const { content } = chosen;
    const bytes = async () =>
      isLarge(content)
        ? large.read(table, key, spanOf(row, chosen), visit.signal)
        : /** @type {BlobPart} */ (bytesOf(/** @type {Content} */ (await whole(row, chosen))));
    const save = visit.act(async () =>
      isLarge(content)
        ? large.download(table, key, spanOf(row, chosen))
        : download(format.keyText(key) + (content && "json" in content ? ".json" : ""), await bytes()),
    );
    const restore = visit.act(async () =>
      write(
        row,
        isLarge(content) ? spanOf(row, chosen) : await whole(row, chosen),
        `Restored the version from ${format.moment(chosen.time)}`,
      ),
    );
    const isPast = chosen !== row.versions[0];
    const isPart = !previewType(chosen) && WHOLE_MAX < (chosen.clipped ?? 0);
    return html`<section class="card" aria-label="Selected version">
      <header>
        <div class="tabs" role="group" aria-label="View">
          <button aria-pressed=${!isDiff} aria-keyshortcuts="v" @click=${() => change({ diff: "" })}>
            Value
          </button>
          <button aria-pressed=${isDiff} aria-keyshortcuts="d" @click=${() => change({ diff: 1 })}>
            Difference
          </button>
        </div>
        <div class="actions">
          ${isPast ? ui.badge("info", "Earlier version") : nothing}
          ${isPast && content ? html`<button class="primary" aria-keyshortcuts="r" @click=${restore}>Restore this version</button>` : nothing}
        </div>
      </header>
      ${isDiff ? comparison(row.versions, chosen) : previewType(chosen) ? media(chosen, bytes, () => value(chosen)) : value(chosen)}
      ${
        content &&
        html`<footer>
          <span class="muted">${typeOf(content)} · ${format.bytes(sizeOf(chosen))}</span>
          ${isPart ? ui.badge("info", `Only the first ${format.bytes(PART)} are shown`) : nothing}
          <button class="small push" @click=${save}>Download</button>
        </footer>`
      }
    </section>`;
  }

  /** @param {Row} row @param {Version | undefined} chosen */
  function versionList({ versions, hasMore, noHistory }, chosen) {
    if (noHistory) return ui.card("Versions", ui.empty("History unavailable", ui.prose(noHistory.message)));
    if (!versions.length) return ui.card("Versions", ui.empty("None", "Each write adds a version."));
    const more = visit.act(async () => (limit *= 2));
    const list = guard([versions, chosen], () =>
      timeline(versions, chosen, ({ time }) => change({ at: time })),
    );
    const footer = hasMore
      ? html`<footer><button class="small" @click=${more}>Show older versions</button></footer>`
      : nothing;
    return ui.card(
      "Versions",
      [list, footer],
      html`<span class="muted">${hasMore ? "the newest " : ""}${versions.length}</span>`,
    );
  }

  /** @param {Version | undefined} newest */
  const isEditable = (newest) =>
    !newest?.content ||
    (sizeOf(newest) <= WHOLE_MAX && ("json" in newest.content || textOf(newest.content, true) !== undefined));

  return {
    title: format.keyText(key),
    async load() {
      /** @type {Row} */
      let row;
      try {
        row = await store.history(table, key, limit, LIST_CLIP);
      } catch (error) {
        if (!["forbidden", "memory-table"].includes(api.kindOf(error) ?? "")) throw error;
        row = { ...(await store.present(table, key)), noHistory: /** @type {Error} */ (error) };
      }
      for (const [time, found] of longer) if (found instanceof Error) longer.delete(time);
      if (editor.isOpen()) await editor.load();
      else if (visit.params.has("edit") && isEditable(row.versions[0])) await edit(row);
      return row;
    },
    view(row) {
      const [newest] = row.versions;
      const chosen = find(row.versions, "at") ?? newest;
      const isAbsent = newest && visit.params.has("at") && !find(row.versions, "at");
      const expiry = row.expiresIn ? `, expires in ${format.duration(row.expiresIn)}` : "";
      const about = newest
        ? html`${newest.content ? "Written" : "Deleted"}
          ${ui.when(newest.time)}${newest.author && ` by ${newest.author}`}${expiry}`
        : "This row has no value.";
      const actions = html`${ui.refreshButton(visit.refresh)}
        ${newest?.content ? html`<button @click=${visit.act(() => remove(row))}>Delete…</button>` : nothing}
        <label class="button"
          >Upload…<input type="file" class="unseen" @change=${visit.act((event) => upload(row, event))}
        /></label>
        ${isEditable(newest) ? html`<button class=${chosen === newest ? "primary" : ""} aria-keyshortcuts="e" @click=${visit.act(() => edit(row))}>${newest?.content ? "Edit" : "Create"}</button>` : nothing}`;
      const waits =
        editor.waiting().length > 0 &&
        ui.notice(
          "info",
          "This row has an uncommitted edit",
          undefined,
          html`<a href="#/changes">See the changes</a>`,
        );
      const none = html`<div class="card">
        ${ui.empty("No value", "The row was never written, or its deletion is older than the table's history.")}
      </div>`;
      const known = newest && shown(newest);
      const main = editor.isOpen()
        ? editor.view(known && !(known instanceof Error) ? known : newest, row.time)
        : chosen
          ? viewer(row, chosen)
          : none;
      return html`${ui.heading(title(table, html`<span class="mono">${format.keyText(key)}</span>`), about, editor.isOpen() ? nothing : actions)}
        ${writers.notices(table, key)} ${waits || nothing}
        ${isAbsent ? ui.notice("warn", "The requested version is not in the list, so the newest version is shown") : nothing}
        <div class="split">
          <div class="stack">${main}</div>
          <div ?inert=${editor.isOpen()}>${versionList(row, chosen)}</div>
        </div>`;
    },
  };
}
