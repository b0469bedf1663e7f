// Values, rows and their wire formats.

import { dateText } from "./dates.js";
import { Decode, Invalid, describe } from "./errors.js";
import { parse, stringify } from "./json.js";
import { keyOf, utf8 } from "./keys.js";

/** @import { Key } from "./keys.js" */

/**
 * A `Date`, a `Temporal.Instant` or a `Temporal.ZonedDateTime`.
 * @typedef {Date | {readonly epochNanoseconds: bigint}} Instant
 */

/** Microseconds since 1970, or an instant. @typedef {number | Instant} Timestamp */

/**
 * The state of a row at a timestamp. Testing `exists` narrows the type of `value`.
 * @template [T=any]
 * @template {Key} [K=string]
 * @typedef {ExistingRow<T, K> | (RowInfo<K> & {exists: false, value: undefined})} Row
 */

/**
 * A row that has a value: parsed JSON, or a `Binary` for any other media type. In a list of rows, a
 * value above 16 MiB is a `Large`.
 * @template [T=any]
 * @template {Key} [K=string]
 * @typedef {RowInfo<K> & {exists: true, value: T}} ExistingRow
 */

/** @typedef {Row<any, any>} AnyRow */

/**
 * @template {Key} K
 * @typedef {object} RowInfo
 * @property {K | (K extends string ? never : string)} key A string if it is UTF-8, else bytes.
 * @property {string | undefined} text The JSON as it is stored, with all digits of its numbers.
 * @property {number} time When the value was written or deleted, in µs since 1970; else 0.
 * @property {number} readTime The row is known to be in this state up to this timestamp.
 * @property {string} [author] The user that wrote this version, if the cell has users.
 * @property {number} [expires] The expiry timestamp, in µs since 1970. After `get`, it is rounded
 *   up by less than a second.
 * @property {number} [idle] In a list of rows: the sliding TTL in seconds.
 * @property {number} [clipped] The full size of a value that the parameter `clip` has shortened.
 */

/** @typedef {RawJson | Binary} Content */
/** What a read can find in a row. @typedef {Content | Large | undefined} Stored */

/**
 * A row before its value is parsed. Each caller gets its own parsed copy, which it may change.
 * @typedef {object} Version
 * @property {Stored} content
 * @property {number} time
 * @property {number} readTime
 * @property {string} [author]
 * @property {number} [expires]
 */

/** JSON text that is stored as it is, with its whitespace and the spelling of its numbers. */
export class RawJson {
  /** @param {string} text */
  constructor(text) {
    /** @readonly */
    this.text = text;
  }
}

/** A value whose media type is not JSON. */
export class Binary {
  /** @param {Uint8Array} bytes @param {string} [contentType] */
  constructor(bytes, contentType = "application/octet-stream") {
    /** @readonly */
    this.bytes = bytes;
    /** @readonly */
    this.contentType = contentType;
  }
}

/** A placeholder for a value above 16 MiB in a list of rows. `download` reads its bytes. */
export class Large {
  /** @param {number} size @param {string} contentType */
  constructor(size, contentType) {
    /** @readonly */
    this.size = size;
    /** @readonly */
    this.contentType = contentType;
  }
}

/** Encodes the types that only this client knows. @param {unknown} part */
function encodeSpecial(part) {
  if (part instanceof Date) return `"${dateText(part)}"`;
  if (part instanceof Blob) throw new Error("it has a Blob; pass that to upload");
  if (!(part instanceof RawJson)) return undefined;
  // Validate the text, or it could inject an operation into a batch.
  const text = String(part.text);
  JSON.parse(text);
  if (!text.isWellFormed()) throw new Error("it has an unpaired surrogate");
  return text;
}

/** The JSON text of a value. @param {string} what @param {unknown} value */
export function jsonOf(what, value) {
  try {
    return stringify(value, encodeSpecial);
  } catch (error) {
    throw new Invalid(`${what} is not JSON: ${describe(error)}`);
  }
}

/** Checks and copies a value that is to be written. @param {unknown} value @returns {Content} */
export function contentOf(value) {
  if (value instanceof Large) throw new Invalid("cannot write a Large; use download and upload");
  if (value instanceof Uint8Array) return new Binary(new Uint8Array(value));
  if (value instanceof Binary) {
    if (!(value.bytes instanceof Uint8Array)) throw new Invalid("a Binary needs a Uint8Array");
    return new Binary(new Uint8Array(value.bytes), headerValue("content type", value.contentType));
  }
  return new RawJson(jsonOf("the value", value));
}

/** Like `contentOf`, for JSON only. @param {unknown} patch */
export function patchOf(patch) {
  const content = contentOf(patch);
  if (content instanceof Binary) throw new Invalid("a patch must be JSON; append adds bytes");
  return content;
}

/** Like `patchOf`, for objects only: anything else would replace the row. @param {unknown} patch */
export function mergePatchOf(patch) {
  const content = patchOf(patch);
  if (content.text.trimStart().startsWith("{")) return content;
  throw new Invalid("patch takes an object; jsonPatch takes a list of operations");
}

/** Like `contentOf`, for bytes only. @param {unknown} bytes */
export function suffixOf(bytes) {
  const content = contentOf(bytes);
  if (content instanceof RawJson) throw new Invalid("append takes a Uint8Array or a Binary");
  return content;
}

/** @param {string} what @param {string | number} value */
export function headerValue(what, value) {
  if (/^[ -~]+$/.test(String(value))) return String(value);
  throw new Invalid(`the ${what} must consist of printable ASCII characters`);
}

/**
 * @template {number | bigint | undefined} N
 * @param {string} what @param {N} number @returns {N}
 */
export function whole(what, number) {
  if (number === undefined || typeof number === "bigint") return number;
  if (Number.isSafeInteger(number)) return number;
  throw new Invalid(`${what} must be an integer, but got ${String(number)}`);
}

/**
 * The timestamp for a conditional write. This is the row's read timestamp, because a purged
 * tombstone has no version.
 * @param {{unchanged?: {readTime: number} | number}} options
 */
export function conditionOf({ unchanged }) {
  if (unchanged === undefined) return undefined;
  const time = typeof unchanged === "number" ? unchanged : unchanged?.readTime;
  if (Number.isSafeInteger(time)) return time;
  throw new Invalid("unchanged must be a row that was read, or a timestamp");
}

/** Converts a timestamp to microseconds. @param {string} what @param {Timestamp} [time] */
export function microsOf(what, time) {
  // As microseconds, these would be the first months of 1970.
  if (typeof time === "number" && time >= 1e12 && time < 1e13) {
    throw new Invalid(`${what} needs a Date or microseconds; ${time} looks like milliseconds`);
  }
  if (typeof time !== "object") return whole(what, time);
  const nanos = Object(time).epochNanoseconds;
  let micros = time instanceof Date ? 1000 * time.getTime() : NaN;
  // Timestamps are whole microseconds, so rounding down selects the same versions.
  if (typeof nanos === "bigint") micros = Number(nanos / 1000n);
  if (micros >= 0 && Number.isSafeInteger(micros)) return micros;
  throw new Invalid(`${what} must be a valid instant between 1970 and 2255, but got ${time}`);
}

/** The value of `Expires-In`. @param {string | number | Instant} [expires] */
export function expiryOf(expires) {
  if (typeof expires === "object") return `until ${microsOf("expires", expires)}`;
  return expires === undefined ? undefined : headerValue("expiry", expires);
}

/** @type {Record<string, number>} */
const UNIT_SECONDS = { "": 1, s: 1, m: 60, h: 3600, d: 86_400, w: 604_800 };

/** Parses a duration such as `90` or `30m`, or returns undefined. @param {string} text */
export function secondsOf(text) {
  const match = /^(\d+)([smhdw]?)$/.exec(text);
  return match ? Number(match[1]) * UNIT_SECONDS[match[2]] : undefined;
}

/** The body of a request. @param {Content} content */
export const bodyOf = (content) =>
  content instanceof Binary ? content : new Binary(utf8(content.text), "application/json");

/** @param {Uint8Array} key @param {Version} version @returns {AnyRow} */
export function rowOf(key, { content, ...rest }) {
  const text = content instanceof RawJson ? content.text : undefined;
  const value = content && valueOf(content);
  return { key: keyOf(key), exists: content !== undefined, ...rest, value, text };
}

/** The inverse of `rowOf`. @param {AnyRow} row @returns {Version} */
export function versionOf({ key: _key, exists: _exists, value, text, ...rest }) {
  return { ...rest, content: text === undefined ? value : new RawJson(text) };
}

/** Parses or copies stored content. @param {Content | Large} content @returns {any} */
export function valueOf(content) {
  if (content instanceof Large) return content;
  if (content instanceof Binary) return new Binary(content.bytes.slice(), content.contentType);
  try {
    return parse(content.text);
  } catch (error) {
    throw new Decode(`the value is not JSON: ${describe(error)}`);
  }
}

/** Splits a valid JSON array or object into raw elements or fields. @param {string} json */
export function partsOf(json) {
  const parts = [];
  let [depth, start] = [0, 0];
  for (let at = 0; at < json.length; at++) {
    const letter = json[at];
    if (letter === '"') {
      for (at++; at < json.length && json[at] !== '"'; at++) if (json[at] === "\\") at++;
    } else if (letter === "{" || letter === "[") {
      if (depth++ === 0) start = at + 1;
    } else if (letter === "," ? depth === 1 : (letter === "}" || letter === "]") && --depth === 0) {
      parts.push(json.slice(start, at));
      start = at + 1;
    }
  }
  return parts;
}

/**
 * Reads a row of a scan, a watch or a batch.
 * @param {string} line
 * @param {any} found The parsed line.
 * @param {number} [readTime] The timestamp of the snapshot. Without it the line is one of several
 *   versions, which may be deletions.
 * @param {boolean} [keysOnly]
 * @returns {AnyRow}
 */
export function parseRow(line, found, readTime, keysOnly = false) {
  const { time, clipped } = found;
  const key =
    typeof found.keyBase64 === "string" ? Uint8Array.fromBase64(found.keyBase64) : found.key;
  const hasKey = typeof key === "string" || key instanceof Uint8Array;
  if (!hasKey || typeof time !== "number" || (found.value === undefined && !keysOnly)) {
    throw new Error("a row lacks its key, timestamp or value");
  }
  const exists = found.value !== null || found.exists === true || readTime !== undefined;
  /** @type {AnyRow} */
  const row = { key, exists, value: undefined, text: undefined, time, readTime: readTime ?? time };
  if (found.large) {
    row.value = new Large(clipped, found.value.contentType);
  } else if (found.encoded) {
    row.value = new Binary(Uint8Array.fromBase64(found.value.base64), found.value.contentType);
  } else if (exists && !keysOnly) {
    row.value = found.value;
    row.text = partsOf(line).find((part) => part.startsWith('"value":'))?.slice('"value":'.length);
  }
  for (const name of /** @type {const} */ (["author", "clipped", "expires", "idle"])) {
    if (found[name] !== undefined) row[name] = found[name];
  }
  return row;
}

/**
 * Rejects a value such as a number or a Date, which would pass for an empty set of options.
 * @template {object} O
 * @param {O} options @returns {O}
 */
export function asOptions(options) {
  const type = Object.prototype.toString.call(options).slice("[object ".length, -1);
  if (type === "Object" || type === "AbortController") return options;
  throw new Invalid(`the options must be an object such as { name: value }, but got ${type}`);
}

/**
 * Rejects unknown options. An ignored one could lose updates, or select the wrong rows.
 * @template {object} O
 * @param {O} options @param {string[]} names @returns {O}
 */
export function checkOptions(options, ...names) {
  const given = Object.entries(asOptions(options)).filter(([, value]) => value !== undefined);
  const name = given.map(([it]) => it).find((it) => !names.includes(it));
  if (name === undefined) return options;
  const hint =
    name === "unchanged"
      ? "a batch has one condition for all rows, so pass unchanged to commit"
      : `valid options: ${names.join(", ") || "none"}`;
  throw new Invalid(`unknown option ${name}; ${hint}`);
}

/**
 * As `checkOptions`, for a read at one timestamp.
 * @template {object} O
 * @param {O} options @param {string[]} names @returns {O}
 */
export const checkReadOptions = (options, ...names) =>
  checkOptions(options, ...names, "at", "signal", "timeout");
