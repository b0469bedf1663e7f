// What a model would lose in a read-modify-write: the fields that it strips, the stored form of
// those that it converts, and the digits of the numbers that it takes as doubles.
//
// Such fields stay with their object under a symbol, which object spread copies and JSON omits.

import { ExactNumber, RETAINED, isContainer } from "./json.js";
import { jsonOf } from "./values.js";

/**
 * The stored form of a part of a model's output.
 * @typedef {object} Origin
 * @property {string | undefined} text The part's JSON, as long as it is unchanged.
 * @property {unknown} [stored] What the model has converted to this part.
 * @property {Origin[]} [elements] For an array that has converted elements.
 */

/**
 * @typedef {object} Notes
 * @property {string} table
 * @property {[string, unknown][]} stripped
 * @property {[string, Origin][]} converted
 */

/**
 * A stored part to put back. Unless it `replaces` a converted part, it only fills a gap.
 * @typedef {{path: string[], stored: unknown, replaces: boolean}} Retained
 */

/**
 * For a row whose value is an array, under the array and its elements, which array spread keeps.
 * @type {WeakMap<object, {table: string, origin: Origin}>}
 */
const rootOrigins = new WeakMap();

/** @param {unknown} value */
const isExact = (value) => typeof value === "bigint" || value instanceof ExactNumber;

/** Whether the members of a model's input and output correspond. @param {any} a @param {any} b */
function canDescend(a, b) {
  if (!isContainer(a) || !isContainer(b) || typeof b.toJSON === "function") return false;
  return Array.isArray(a) ? Array.isArray(b) && a.length === b.length : !Array.isArray(b);
}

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
 * The origin of a part, if it was converted. A plain object has its own notes instead.
 * @param {any} stored @param {any} read @returns {Origin | undefined}
 */
function originOf(stored, read) {
  if (stored === read) return undefined;
  if (!canDescend(stored, read)) {
    const text = tryJson(read);
    return text === undefined || text === tryJson(stored) ? undefined : { text, stored };
  }
  if (!Array.isArray(stored)) return undefined;
  const origins = stored.map((it, at) => originOf(it, read[at]));
  if (!origins.some(Boolean)) return undefined;
  const elements = origins.map((it, at) => it ?? { text: tryJson(read[at]) });
  return { text: tryJson(read), elements };
}

/** @param {any} input @param {any} output @param {string} [table] @returns {any} */
function retainWithin(input, output, table) {
  if (isExact(input) && output === Number(input)) return new ExactNumber(String(input));
  if (input === output || !canDescend(input, output)) return output;
  const result = mapMembers(output, (member, name) => retainWithin(input[name], member, table));
  if (Array.isArray(input) || table === undefined) return result;
  /** @type {Notes} */
  const notes = { table, stripped: [], converted: [] };
  for (const [name, stored] of Object.entries(input)) {
    const read = Object.hasOwn(result, name) ? result[name] : undefined;
    const origin = read !== undefined && originOf(stored, read);
    if (origin) notes.converted.push([name, origin]);
    else if (read === undefined) notes.stripped.push([name, stored]);
  }
  if (notes.stripped.length + notes.converted.length === 0) return result;
  return { ...result, [RETAINED]: notes };
}

/**
 * Completes a model's output with the long numbers of its input and, if `table` is given, with the
 * fields that the model has stripped or converted.
 * @param {any} input @param {any} output @param {string} [table] @returns {unknown}
 */
export function retain(input, output, table) {
  const result = retainWithin(input, output, table);
  const origin = table !== undefined && Array.isArray(result) && originOf(input, result);
  if (!origin) return result;
  for (const it of [result, ...result]) {
    if (Object(it) === it) rootOrigins.set(it, { table, origin });
  }
  return result;
}

/**
 * Pairs an array's elements with their origins: first the unchanged ones, then those that have
 * moved. Any other element is taken for a changed form of the one that was in its place.
 * @param {unknown[]} array @param {Origin[]} origins @returns {(Origin | undefined)[]}
 */
function matchElements(array, origins) {
  const texts = array.map(tryJson);
  const isInPlace = (/** @type {number} */ at) => texts[at] === origins[at]?.text;
  const moved = origins.filter((_, at) => !isInPlace(at)).reverse();
  const byText = Map.groupBy(moved, (it) => it.text);
  return texts.map((text, at) => (!isInPlace(at) && byText.get(text)?.pop()) || origins[at]);
}

/**
 * The stored forms of the converted parts that are unchanged.
 * @param {unknown} value @param {Origin | undefined} origin @param {string[]} path
 * @returns {Retained[]}
 */
function unchangedParts(value, origin, path) {
  if (origin?.elements && Array.isArray(value)) {
    const origins = matchElements(value, origin.elements);
    return value.flatMap((it, at) => unchangedParts(it, origins[at], [...path, String(at)]));
  }
  if (origin?.stored === undefined || tryJson(value) !== origin.text) return [];
  return [{ path, stored: origin.stored, replaces: true }];
}

/** @param {any} value @param {string} table @param {string[]} path @returns {Retained[]} */
function findWithin(value, table, path) {
  if (!isContainer(value) || typeof value.toJSON === "function") return [];
  const found = Object.keys(value).flatMap((it) => findWithin(value[it], table, [...path, it]));
  if (value[RETAINED]?.table !== table) return found;
  /** @type {Notes} */
  const { stripped, converted } = value[RETAINED];
  return found.concat(
    converted.flatMap(([name, origin]) => unchangedParts(value[name], origin, [...path, name])),
    stripped.map(([name, stored]) => ({ path: [...path, name], stored, replaces: false })),
  );
}

/**
 * Finds the retained parts of a value that was read from `table`. They never move to another.
 * @param {any} value @param {string} table @returns {Retained[]}
 */
export function findRetained(value, table) {
  const holders = Array.isArray(value) ? [value, ...value] : [];
  const root = holders.map((it) => rootOrigins.get(it)).find((it) => it?.table === table);
  return findWithin(value, table, []).concat(unchangedParts(value, root?.origin, []));
}

/** Puts retained parts back into parsed JSON. @param {unknown} value @param {Retained[]} parts */
export function restore(value, parts) {
  const root = [value];
  for (const { path, stored, replaces } of parts) {
    const [names, name] = [["0", ...path].slice(0, -1), path.at(-1) ?? "0"];
    const parent = names.reduce((/** @type {any} */ it, step) => it?.[step], root);
    if (!isContainer(parent) || (Object.hasOwn(parent, name) && !replaces)) continue;
    Object.defineProperty(parent, name, { value: stored, enumerable: true, configurable: true });
  }
  return root[0];
}
