// Keys are bytes. String keys are encoded as UTF-8.

import { Invalid } from "./errors.js";

/** @typedef {string | Uint8Array} Key */

/**
 * @typedef {object} Range
 * @property {Key} [from] The first key.
 * @property {Key} [to] The range ends before this key.
 * @property {Key} [prefix] Only keys with this prefix.
 */

/** The end is exclusive. @typedef {{start: Uint8Array, end: Uint8Array | undefined}} Bounds */

/** The names of the options in a `Range`. */
export const RANGE = ["from", "to", "prefix"];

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

/** A key as a field of a batch. @param {string} name @param {Uint8Array} bytes */
export function keyMember(name, bytes) {
  const key = keyOf(bytes);
  return typeof key === "string" ? { [name]: key } : { [`${name}Base64`]: bytes.toBase64() };
}

/** The fields that name a row in a batch. @param {string} table @param {Uint8Array} bytes */
export const rowMembers = (table, bytes) => ({ table, ...keyMember("key", bytes) });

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

/** The lowest key above this one, if there is one. @param {Uint8Array} key */
export const keyAfter = (key) =>
  key.length < KEY_BYTES_MAX ? Uint8Array.of(...key, 0) : afterPrefix(key);

/** The range with just this key. @param {Key} key @returns {Range} */
export function rangeOfKey(key) {
  const from = keyBytes(key);
  return { from, to: keyAfter(from) };
}

/** @param {Range} range @returns {Bounds} */
export function bounds({ from = "", to, prefix = "" }) {
  const [first, end] = [keyBytes(prefix), to === undefined ? undefined : keyBytes(to)];
  return intersection({ start: keyBytes(from), end }, { start: first, end: afterPrefix(first) });
}

/** @param {Bounds} a @param {Bounds} b @returns {Bounds} */
export function intersection(a, b) {
  const start = compare(a.start, b.start) < 0 ? b.start : a.start;
  const end = b.end && (!a.end || compare(b.end, a.end) < 0) ? b.end : a.end;
  return { start, end: end && compare(end, start) < 0 ? start : end };
}

/** @param {Bounds} keys @param {Uint8Array} key */
export const contains = ({ start, end }, key) =>
  compare(start, key) <= 0 && (!end || compare(key, end) < 0);

/** @param {Bounds} keys */
export const isEmpty = (keys) => !contains(keys, keys.start);

/** The parts of `keys` outside `other`. @param {Bounds} keys @param {Bounds} other */
export function without(keys, { start, end }) {
  const parts = [intersection(keys, { start: keys.start, end: start })];
  if (end) parts.push(intersection(keys, { start: end, end: undefined }));
  return parts.filter((part) => !isEmpty(part));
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
