// Evaluates and combines partial updates as the server does, for a transaction's own reads.

import { ChangeRefused, Invalid, Refused } from "./errors.js";
import { ExactNumber, isPlainObject } from "./json.js";
import { keyOf } from "./keys.js";
import { parseSpelled } from "./spelling.js";
import { RawJson, jsonOf } from "./values.js";

/** @import { Op } from "./batch.js" */
/** @import { Stored } from "./values.js" */

const [INT64_MIN, INT64_MAX] = [-(2n ** 63n), 2n ** 63n - 1n];

/** @param {bigint} number */
const isInt64 = (number) => INT64_MIN <= number && number <= INT64_MAX;

/**
 * The arguments for an error that the server would return for a row.
 * @param {number} status @param {string} kind @param {Op} op @param {string} why
 */
export function refusalOf(status, kind, { table, key }, why) {
  const detail = `row "${keyOf(key)}" of table ${table.name} ${why}`;
  return { status, kind, detail, requestId: "", problem: {} };
}

/** @param {Op} change @param {string} why */
const refused = (change, why) =>
  new ChangeRefused(refusalOf(409, "change-refused", change, `cannot be changed: ${why}`));

/** @param {Op} change */
const patchIn = (change) => parseSpelled(/** @type {RawJson} */ (change.content));

/** @param {unknown} value */
const rawOf = (value) => new RawJson(jsonOf("the value", value));

/** Applies a merge patch (RFC 7396). @param {any} value @param {any} patch @returns {unknown} */
function merged(value, patch) {
  if (!isPlainObject(patch)) return patch;
  const fields = new Map(isPlainObject(value) ? Object.entries(value) : []);
  for (const [name, it] of Object.entries(patch)) {
    if (it === null) fields.delete(name);
    else fields.set(name, merged(fields.get(name), it));
  }
  return Object.fromEntries(fields);
}

/** The exact value of a parsed number, if it is an integer. @param {unknown} value */
function integerOf(value) {
  if (!["number", "bigint"].includes(typeof value) && !(value instanceof ExactNumber)) return;
  const [, whole, fraction = "", exponent = 0] =
    /^(-?\d+)(?:\.(\d+))?(?:e([+-]?\d{1,3}))?$/i.exec(String(value)) ?? [];
  if (whole === undefined) return;
  const shift = Number(exponent) - fraction.length;
  const [digits, scale] = [BigInt(whole + fraction), 10n ** BigInt(Math.abs(shift))];
  if (shift >= 0) return digits * scale;
  return digits % scale === 0n ? digits / scale : undefined;
}

/**
 * Adds to the number at the end of `path`. Only the last field may be missing.
 * @param {Op} change @param {any} value @param {string[]} path @returns {unknown}
 */
function added(change, value, [name, ...rest]) {
  const { by = 0, min = INT64_MIN, max = INT64_MAX, at } = change.sum ?? {};
  if (name === undefined) {
    const number = integerOf(value);
    if (number === undefined || !isInt64(number)) throw refused(change, "not a 64-bit integer");
    const sum = number + BigInt(by);
    if (sum < min || sum > max) throw refused(change, `the sum ${sum} is out of bounds`);
    return sum;
  }
  if (Array.isArray(value) && Object.keys(value).includes(name)) {
    return value.with(Number(name), added(change, value[Number(name)], rest));
  }
  const exists = isPlainObject(value) && Object.hasOwn(value, name);
  if (!exists && !(isPlainObject(value) && rest.length === 0)) {
    throw refused(change, `it has no field ${at}`);
  }
  return { ...value, [name]: added(change, exists ? value[name] : 0, rest) };
}

/**
 * The value after an `add` or a merge patch. Throws the error that the server would return.
 * @param {Stored} stored @param {Op} change
 */
export function applied(stored, change) {
  if (change.op === "patch") {
    throw new Invalid(
      "only the server applies a JSON Patch, so a transaction cannot read its result or mix it " +
        "with other writes of the row; use get and put, or a merge patch",
    );
  }
  const at = change.sum?.at ?? "";
  if (!/^(\/([^~/]|~[01])*)*$/.test(at)) throw new Invalid('at needs a pointer such as "/left"');
  const needsObject = change.op === "merge" || at !== "";
  if (!stored && needsObject && !change.create) {
    throw new Refused(refusalOf(404, "row-not-found", change, "does not exist; pass create: true"));
  }
  if (stored && !(stored instanceof RawJson)) throw refused(change, "its value is not JSON");
  const value = stored ? parseSpelled(stored) : needsObject ? {} : 0;
  if (change.op === "merge") return rawOf(merged(value, patchIn(change)));
  const path = at.split("/").map((it) => it.replaceAll("~1", "/").replaceAll("~0", "~"));
  return rawOf(added(change, value, path.slice(1)));
}

/**
 * One merge patch for two. No merge patch can replace a field with a given object.
 * @param {any} first @param {any} second @returns {object | undefined}
 */
function composed(first, second) {
  if (!isPlainObject(first)) return undefined;
  const both = new Map(Object.entries(first));
  for (const [name, it] of Object.entries(second)) {
    both.set(name, isPlainObject(it) && both.has(name) ? composed(both.get(name), it) : it);
    if (both.get(name) === undefined) return undefined;
  }
  return Object.fromEntries(both);
}

/**
 * One update with the effect and the preconditions of two, if there is one.
 * @param {Op} first @param {Op} second @returns {Op | undefined}
 */
export function combined(first, second) {
  if (first.op !== second.op) return undefined;
  if (!first.sum || !second.sum) {
    const [a, b] = [patchIn(first), patchIn(second)];
    const both = first.op === "merge" ? composed(a, b) : [a, b].every(Array.isArray) && a.concat(b);
    return both ? { ...first, content: rawOf(both) } : undefined;
  }
  const [a, b] = [first.sum, second.sum];
  if ((a.at ?? "") !== (b.at ?? "")) return undefined;
  // The first sum is within its bounds exactly if the final sum is within the shifted bounds.
  /** @param {"min" | "max"} name */
  const bounds = (name) =>
    [a[name] === undefined ? undefined : BigInt(a[name]) + BigInt(b.by), b[name]]
      .flatMap((it) => (it === undefined ? [] : BigInt(it)))
      .sort((x, y) => Number(x - y));
  const [by, min, max] = [BigInt(a.by) + BigInt(b.by), bounds("min").at(-1), bounds("max").at(0)];
  const isPossible = [by, min ?? 0n, max ?? 0n].every(isInt64);
  if (!isPossible || (min ?? INT64_MIN) > (max ?? INT64_MAX)) return undefined;
  return { ...first, sum: { at: a.at, by, min, max } };
}
