// The edits staged on the Changes page. They survive a reload.

/** @import { Edit, Key } from "./types.js" */
import { fromBase64, keyBytes, toBase64 } from "./format.js";

/** @type {Edit[]} */
export const staged = JSON.parse(sessionStorage.getItem("staged") ?? "[]", (_, value) =>
  value?.base64 === undefined ? value : fromBase64(value.base64),
);

/** A unique string for a row.
 * @param {{table: string, key: Key}} row */
export const rowId = ({ table, key }) => `${table}/${toBase64(keyBytes(key))}`;

/** @param {Edit[]} edits */
function replaceAll(edits) {
  const text = JSON.stringify(edits, (_, value) =>
    value instanceof Uint8Array ? { base64: toBase64(value) } : value,
  );
  try {
    sessionStorage.setItem("staged", text);
  } catch {
    throw new Error("Browser storage is full. Commit the staged changes first, or save this edit directly.");
  }
  staged.splice(0, staged.length, ...edits);
}

/** Stages an edit, replacing any earlier edit of the row.
 * @param {Edit} edit */
export function stage(edit) {
  const at = staged.findIndex((it) => rowId(it) === rowId(edit));
  replaceAll(at < 0 ? [...staged, edit] : staged.with(at, edit));
}

/** @param {Edit[]} edits */
export const unstage = (edits) => replaceAll(staged.filter((it) => !edits.includes(it)));
