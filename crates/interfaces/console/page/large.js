// Values above 16 MiB, which are streamed instead of being held in memory.

/** @import { Edit, Key } from "./types.js" */
import * as api from "./api.js";
import * as format from "./format.js";
import * as store from "./store.js";
import * as ui from "./ui.js";
import { html } from "./vendor/lit.js";

/** @typedef {[number, number]} Span a version's first and last known timestamps */

/** Tries both timestamps: `first` may be beyond retention, and the value may expire by `last`.
 * @param {string} table @param {Key} key @param {Span} span */
async function open(table, key, [first, last]) {
  const rows = (await store.client()).db.table(table);
  const found = await rows.download(key, { at: first }).catch((error) => {
    if (api.kindOf(error) !== "history-gone") throw error;
    return rows.download(key, { at: last });
  });
  if (found) return found;
  throw new api.Problem({ title: "This version no longer exists", detail: "Refresh the page." });
}

/** Reads a whole version, for a preview. The browser may keep the blob on disk.
 * @param {string} table @param {Key} key @param {Span} span @param {AbortSignal} signal */
export async function read(table, key, span, signal) {
  const stream = (await open(table, key, span)).stream();
  return new Response(stream.pipeThrough(new TransformStream(), { signal })).blob();
}

/** Like `store.save`, but from a file or an earlier version.
 * @param {Edit} edit @param {File | Span} from */
export async function save({ table, key, base, expires }, from) {
  const source = from instanceof File ? from : await open(table, key, from);
  const contentType = source instanceof File ? source.type : source.contentType;
  const { db } = await store.client();
  ui.toast(`Writing ${format.bytes(source.size)}. Keep this tab open.`, 86_400);
  return store.unlessStale(db.table(table).upload(key, source, { contentType, unchanged: base, expires }));
}

/** Saves a version to a file, or shows a curl command if the browser cannot.
 * @param {string} table @param {Key} key @param {Span} span */
export async function download(table, key, span) {
  const name = format.keyText(key);
  /** @type {((options: object) => Promise<FileSystemFileHandle>) | undefined} */
  const pick = Object(window).showSaveFilePicker;
  if (!pick) {
    const at = (await open(table, key, span)).readTime;
    const url = format.quoted(new URL(store.path(table, { key: store.encode(key) }), api.base).href);
    const token = api.session.token ? ' -H "Authorization: Bearer $SKEIN_TOKEN"' : "";
    const command = `curl --fail ${url}${token} -H 'Read-TxClock: ${at}' -o value`;
    const text = html`<p>This browser cannot stream the value to a file. Use this command:</p>`;
    return void (await ui.dialog(`Download ${name}`, [text, ui.code(command)]));
  }
  const file = await pick({ suggestedName: name }).catch((error) => {
    if (error.name !== "AbortError") throw error;
  });
  if (!file) return;
  const source = await open(table, key, span);
  ui.toast(`Downloading ${format.bytes(source.size)}. Keep this tab open.`, 86_400);
  await source.stream().pipeTo(await file.createWritable());
  ui.toast(`Downloaded ${name}`);
}
