// Instants are stored as UTC text with six fractional digits; see clients/vectors/times.json.
//
// A `Date` has only milliseconds. When a model converts text to a `Date`, the remaining digits are
// kept here, so that a read-modify-write does not alter an instant that another client stored.

import { Invalid } from "./errors.js";
import { instantText } from "./json.js";

/**
 * The possible digits after the milliseconds, which apply while the `Date` is unchanged.
 * @type {WeakMap<Date, {millis: number, candidates: string[]}>}
 */
const remainders = new WeakMap();

const ISO_8601 = /^\d{4}-\d\d-\d\d[T ]\d\d:\d\d:\d\d(?:\.\d{1,3}(\d*))?(?:Z|[+-]\d\d:?\d\d)?$/i;

/** The canonical text of an instant. @param {Date} date */
export function dateText(date) {
  const [millis, known] = [date.getTime(), remainders.get(date)];
  const [digits = "", ...others] = known?.millis === millis ? known.candidates : [];
  if (others.length > 0 || /[1-9]/.test(digits.slice(3))) {
    const text = date.toISOString();
    throw new Invalid(`the Date ${text} would lose precision; declare its field as a string`);
  }
  return instantText(millis, digits);
}

/**
 * Visits every nested value, together with the value at the same path in `other`.
 * @param {any} value @param {any} other @param {(value: unknown, other: unknown) => void} visit
 */
function walk(value, other, visit, seen = new Set()) {
  visit(value, other);
  if (typeof value !== "object" || !value || ArrayBuffer.isView(value) || seen.has(value)) return;
  seen.add(value);
  for (const name of Object.keys(value)) walk(value[name], other?.[name], visit, seen);
}

/** @param {unknown} text */
function parseInstant(text) {
  const match = typeof text === "string" && ISO_8601.exec(text);
  return match ? { millis: Date.parse(text), digits: (match[1] ?? "").padEnd(3, "0") } : undefined;
}

/**
 * Collects the instants in a model's input, before the model can modify it. The returned function
 * attaches their microseconds to the `Date`s in the model's output.
 * @param {unknown} input @returns {(output: unknown) => void}
 */
export function captureMicros(input) {
  /** @type {Map<number, Set<string>>} */
  const byMillis = new Map();
  let hasMicros = false;
  walk(input, undefined, (text) => {
    const found = parseInstant(text);
    if (!found) return;
    byMillis.set(found.millis, (byMillis.get(found.millis) ?? new Set()).add(found.digits));
    hasMicros ||= found.digits !== "000";
  });
  if (!hasMicros) return () => {};
  const original = structuredClone(input);
  return (output) =>
    walk(output, original, (date, text) => {
      if (!(date instanceof Date)) return;
      const [millis, source] = [date.getTime(), parseInstant(text)];
      // If the model has moved the field, only its value identifies the source.
      const digits = source?.millis === millis ? [source.digits] : byMillis.get(millis);
      if (digits) remainders.set(date, { millis, candidates: [...digits] });
    });
}
