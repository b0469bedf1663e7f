// The edits that wait on the page Changes. They survive a reload of the tab.

/** @import { Edit, Key } from "./types.js" */
import { fromBase64, keyBytes, toBase64 } from "./format.js";

/** @type {Edit[]} */
export const staged = JSON.parse(sessionStorage.getItem("staged") ?? "[]", (_, value) =>
  value?.base64 === undefined ? value : fromBase64(value.base64),
);

/** A text that stands for one row.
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
    throw new Error(
      "The browser has no room for more changes. Commit the others first, or save this one by itself.",
    );
  }
  staged.splice(0, staged.length, ...edits);
}

/** Adds an edit, in place of an earlier one of the same row.
 * @param {Edit} edit */
export function stage(edit) {
  const at = staged.findIndex((it) => rowId(it) === rowId(edit));
  replaceAll(at < 0 ? [...staged, edit] : staged.with(at, edit));
}

/** @param {Edit[]} edits */
export const unstage = (edits) => replaceAll(staged.filter((it) => !edits.includes(it)));
