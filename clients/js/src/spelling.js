// Keeps the source text of numbers that a double would respell, such as `19.90`, `1.0` and `-0.0`.
// Other languages read the last two as floats, and their JavaScript spellings as integers.

import { ExactNumber, isContainer, parse } from "./json.js";
import { RawJson, jsonOf } from "./values.js";

/** @import { Content } from "./values.js" */

/** A number's text, or the spellings within an array or object.
 * @typedef {ExactNumber | {members: Map<string, Spellings>}} Spellings */

const RESPELLED = /(?:^|[\s:,[])-?(?:0\.0{6}\d+|\d+\.\d*0|[\d.]+e[+-]?\d+|(?<=-)0)(?:$|[\s,}\]])/i;

/** Whether JSON text may have such a number. @param {string} text */
export const hasSpelling = (text) => RESPELLED.test(text);

/** @param {string} _ @param {unknown} value @param {{source?: string}} [context] */
function reviveSpelled(_, value, context) {
  if (typeof value !== "number" || !context?.source) return value;
  const isUsual = String(value) === context.source && Math.abs(value) <= Number.MAX_SAFE_INTEGER;
  return isUsual ? value : new ExactNumber(context.source);
}

/** Parses JSON so that each number is written back as it was. @param {RawJson} json */
export const parseSpelled = (json) => JSON.parse(json.text, reviveSpelled);

/**
 * A missing part counts as unchanged, because a model may have stripped it, and will put it back.
 * @param {any} value @param {any} stored @returns {Spellings | undefined}
 */
function unchangedIn(value, stored) {
  if (stored instanceof ExactNumber) {
    const read = parse(stored.text);
    return typeof read === "number" && Object.is(value ?? read, read) ? stored : undefined;
  }
  if (!isContainer(stored) || !isContainer(value ?? {})) return undefined;
  const members = new Map();
  for (const name of Object.keys(stored)) {
    const found = unchangedIn(value?.[name], stored[name]);
    if (found) members.set(name, found);
  }
  return members.size > 0 ? { members } : undefined;
}

/** @param {any} value @param {Spellings} spellings @returns {unknown} */
function respelled(value, spellings) {
  if (spellings instanceof ExactNumber) {
    // A model may have changed the number.
    const isNumber = typeof value === "number" || value instanceof ExactNumber;
    return isNumber && Number(value) === Number(spellings) ? spellings : value;
  }
  if (!isContainer(value)) return value;
  for (const [name, it] of spellings.members) {
    if (Object.hasOwn(value, name)) value[name] = respelled(value[name], it);
  }
  return value;
}

/**
 * Gives the numbers that a program has not changed or moved their stored spelling.
 * @param {Content | Promise<Content>} encoded
 * @param {unknown} value The value that was encoded.
 * @param {string | undefined} storedText The JSON that it replaces.
 * @returns {Content | Promise<Content>}
 */
export function keepSpelling(encoded, value, storedText) {
  if (storedText === undefined || !hasSpelling(storedText)) return encoded;
  const spellings = unchangedIn(value, parseSpelled(new RawJson(storedText)));
  if (!spellings) return encoded;
  /** @param {Content} content */
  const respell = (content) =>
    content instanceof RawJson
      ? new RawJson(jsonOf("the value", respelled(parseSpelled(content), spellings)))
      : content;
  if (!(encoded instanceof Promise)) return respell(encoded);
  const result = encoded.then(respell);
  // A transaction reports the error at its commit, which may never happen.
  result.catch(() => {});
  return result;
}
