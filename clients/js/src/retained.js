// What a model would lose in a read-modify-write: the fields that it strips, the stored form of
// those that it converts, and the digits of the numbers that it takes as doubles.
//
// Such fields stay with their object under a symbol, which object spread copies and JSON omits.

import { ExactNumber, isPlainObject } from "./json.js";
import { jsonOf } from "./values.js";

const UNKNOWN = Symbol("fields that the model does not know");

/** @typedef {{path: string[], fields: Record<string, unknown>, unchanged: string[]}} Unknown */

/** @param {unknown} value */
const isExact = (value) => typeof value === "bigint" || value instanceof ExactNumber;

/** @param {unknown} value */
const isContainer = (value) => Array.isArray(value) || isPlainObject(value);

/** @param {any} value @returns {boolean} */
const hasObject = (value) => (Array.isArray(value) ? value.some(hasObject) : isPlainObject(value));

/** A model's output need not have a JSON form. @param {unknown} value */
function tryJson(value) {
  try {
    return jsonOf("the field", value);
  } catch {
    return undefined;
  }
}

/**
 * Maps the fields or elements of a value. It is copied only if one of them changes.
 * @param {any} value @param {(member: any, name: string) => unknown} map
 */
function mapMembers(value, map) {
  if (!isContainer(value)) return value;
  let result = value;
  for (const name of Object.keys(value)) {
    const member = map(value[name], name);
    if (Object.is(member, value[name])) continue;
    if (result === value) result = Array.isArray(value) ? [...value] : { ...value };
    result[name] = member;
  }
  return result;
}

/**
 * Converts the long numbers at or below the given paths to doubles.
 * @param {unknown} value @param {string[][]} paths @returns {unknown}
 */
export function roundNumbers(value, paths) {
  if (paths.length === 0) return value;
  if (isExact(value)) return Number(value);
  return mapMembers(value, (member, name) => {
    const below = paths.filter(([first = name]) => first === name).map((path) => path.slice(1));
    return roundNumbers(member, below);
  });
}

/**
 * Completes a model's output with the long numbers of its input and, if `table` is given, with the
 * fields that the model has stripped or converted.
 * @param {any} input @param {any} output @param {string} [table] @returns {unknown}
 */
export function retain(input, output, table) {
  if (isExact(input) && output === Number(input)) return new ExactNumber(String(input));
  const isArray = Array.isArray(input);
  if (input === output || !isContainer(input) || !isContainer(output)) return output;
  if (isArray !== Array.isArray(output)) return output;
  if (isArray && input.length !== output.length) return output;
  const result = mapMembers(output, (member, name) => retain(input[name], member, table));
  if (isArray || table === undefined) return result;
  /** The JSON that each converted field has as long as it is unchanged. */
  const converted = new Map();
  const lost = Object.entries(input).filter(([name, stored]) => {
    if (!Object.hasOwn(output, name)) return true;
    const text = result[name] === stored || hasObject(stored) ? undefined : tryJson(result[name]);
    return text !== undefined && text !== tryJson(stored) && converted.set(name, text);
  });
  if (lost.length === 0) return result;
  return { ...result, [UNKNOWN]: { table, fields: Object.fromEntries(lost), converted } };
}

/**
 * Finds the stripped fields in a value that was read from `table`. They never move to another.
 * @param {any} value @param {string} table @param {string[]} path @returns {Unknown[]}
 */
export function findUnknown(value, table, path = []) {
  if (!isContainer(value) || typeof value.toJSON === "function") return [];
  const found = Object.keys(value).flatMap((it) => findUnknown(value[it], table, [...path, it]));
  if (value[UNKNOWN]?.table !== table) return found;
  /** @type {{fields: Unknown["fields"], converted: Map<string, string>}} */
  const { fields, converted } = value[UNKNOWN];
  const unchanged = [...converted.keys()].filter((it) => tryJson(value[it]) === converted.get(it));
  const kept = Object.entries(fields).filter(([it]) => !converted.has(it) || unchanged.includes(it));
  return [...found, { path, fields: Object.fromEntries(kept), unchanged }];
}

/** Puts stripped fields back into parsed JSON. @param {unknown} value @param {Unknown[]} unknown */
export function restoreUnknown(value, unknown) {
  for (const { path, fields, unchanged } of unknown) {
    const object = path.reduce((/** @type {any} */ it, name) => it?.[name], value);
    if (!isPlainObject(object)) continue;
    for (const [name, field] of Object.entries(fields)) {
      if (Object.hasOwn(object, name) && !unchanged.includes(name)) continue;
      Object.defineProperty(object, name, { value: field, enumerable: true });
    }
  }
  return value;
}
