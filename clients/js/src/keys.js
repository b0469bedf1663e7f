// Keys are bytes. String keys are encoded as UTF-8.

import { Invalid } from "./errors.js";

/** @typedef {string | Uint8Array} Key */

/**
 * @typedef {object} Range
 * @property {Key} [from] The first key.
 * @property {Key} [to] The range ends before this key.
 * @property {Key} [prefix] Only keys with this prefix.
 */

const KEY_BYTES_MAX = 16 << 10;

const encoder = new TextEncoder();
// By default a decoder drops a byte order mark, which would change the key.
const strict = new TextDecoder("utf-8", { fatal: true, ignoreBOM: true });
const lenient = new TextDecoder("utf-8", { ignoreBOM: true });

const SPELLINGS = Array.from({ length: 256 }, (_, byte) => {
  const letter = String.fromCharCode(byte);
  return /[\w.~-]/.test(letter) ? letter : `%${byte.toString(16).toUpperCase().padStart(2, "0")}`;
});

/** @param {string} text @returns {Uint8Array} */
export const utf8 = (text) => encoder.encode(text);

/** @param {Uint8Array} bytes */
export const textOf = (bytes) => lenient.decode(bytes);

/** Checks a key, and returns a copy of its bytes. @param {Key} key @returns {Uint8Array} */
export function keyBytes(key) {
  if (typeof key !== "string" && !(key instanceof Uint8Array)) {
    throw new Invalid(`a key must be a string or a Uint8Array, but got ${typeof key}`);
  }
  if (typeof key === "string" && /\p{Surrogate}/u.test(key)) {
    throw new Invalid("the key contains an unpaired surrogate; use a Uint8Array");
  }
  const bytes = typeof key === "string" ? utf8(key) : new Uint8Array(key);
  if (bytes.length > KEY_BYTES_MAX) {
    throw new Invalid(`the key has ${bytes.length} bytes; the limit is ${KEY_BYTES_MAX}`);
  }
  return bytes;
}

/** A string if the bytes are UTF-8, else the bytes. @param {Uint8Array} bytes @returns {Key} */
export function keyOf(bytes) {
  try {
    return strict.decode(bytes);
  } catch {
    return bytes;
  }
}

/** Percent-encodes bytes for a URL. @param {Uint8Array} bytes */
export function spell(bytes) {
  let text = "";
  for (const byte of bytes) text += SPELLINGS[byte];
  return text;
}

/** The fields that name a row in a batch. @param {string} table @param {Uint8Array} bytes */
export function rowMembers(table, bytes) {
  const key = keyOf(bytes);
  return typeof key === "string" ? { table, key } : { table, keyBase64: bytes.toBase64() };
}

/** One string for each row, for use in maps. @param {string} table @param {Uint8Array} key */
export const rowName = (table, key) => `${table}/${spell(key)}`;

/** @param {Uint8Array} a @param {Uint8Array} b */
export function compare(a, b) {
  for (let at = 0; at < a.length && at < b.length; at++) {
    if (a[at] !== b[at]) return a[at] - b[at];
  }
  return a.length - b.length;
}

/** The exclusive upper bound of a prefix, if any. @param {Uint8Array} prefix */
function afterPrefix(prefix) {
  const end = prefix.slice(0, prefix.findLastIndex((byte) => byte !== 0xff) + 1);
  if (end.length === 0) return undefined;
  end[end.length - 1]++;
  return end;
}

/** The range with just this key. @param {Key} key @returns {Range} */
export function rangeOfKey(key) {
  const from = keyBytes(key);
  return { from, to: from.length < KEY_BYTES_MAX ? Uint8Array.of(...from, 0) : afterPrefix(from) };
}

/** @param {Range} range @returns {{start: Uint8Array, end: Uint8Array | undefined}} */
export function bounds({ from = "", to, prefix = "" }) {
  let start = keyBytes(from);
  let end = to === undefined ? undefined : keyBytes(to);
  const first = keyBytes(prefix);
  const after = afterPrefix(first);
  if (compare(start, first) < 0) start = first;
  if (after && (!end || compare(after, end) < 0)) end = after;
  return { start, end: end && compare(end, start) < 0 ? start : end };
}

/**
 * Builds a query string, omitting undefined parameters.
 * @param {Record<string, Key | number | bigint | undefined>} params
 */
export function query(params) {
  const parts = [];
  for (const [name, value] of Object.entries(params)) {
    if (value === undefined) continue;
    parts.push(`${name}=${spell(value instanceof Uint8Array ? value : utf8(String(value)))}`);
  }
  return parts.join("&");
}

/** @param {Uint8Array[]} chunks @returns {Uint8Array} */
export function concat(chunks) {
  const all = new Uint8Array(chunks.reduce((sum, chunk) => sum + chunk.length, 0));
  let at = 0;
  for (const chunk of chunks) {
    all.set(chunk, at);
    at += chunk.length;
  }
  return all;
}
