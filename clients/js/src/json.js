// Lossless JSON, through the source text access of `JSON.parse`, and an encoder with a list of
// accepted types. The client, the console and app handlers share this module, so it has no imports.
// clients/vectors/values.json has the rules.

/** A JSON number that a double cannot hold. Arithmetic rounds it; writing it back does not. */
export class ExactNumber extends Number {
  /** @param {string} text A JSON number, such as `"12345678901234567.89"`. */
  constructor(text) {
    super(text);
    if (typeof text !== "string" || !/^-?(?:0|[1-9]\d*)(?:\.\d+)?(?:e[+-]?\d+)?$/i.test(text)) {
      throw new TypeError(`an ExactNumber needs the text of a JSON number, not ${String(text)}`);
    }
    /** @readonly */
    this.text = text;
    Object.freeze(this);
  }

  /** @override */
  toString() {
    return this.text;
  }

  /** @returns {unknown} */
  toJSON() {
    return sourceAccess.rawJSON(this.text);
  }
}

/** TypeScript lacks these functions. @type {any} */
const sourceAccess = JSON;

/** App handlers replace `JSON.parse` with a function that calls this module. */
const standardParse = JSON.parse;

/** The key of a model's notes on an object that it has read. They are not part of the value. */
export const RETAINED = Symbol("what the model has stripped or converted");

/** A double holds 15 digits, unless the exponent has three. */
const LONG_CHARACTERS = 16;
const LONG_EXPONENT = /\d[eE][+-]?\d\d\d+(?:[\s,}\]]|$)/;

/** The significant digits of a number. @param {string} text */
const digitsOf = (text) => text.replace(/e.*|\./gi, "").replace(/^-?0*|0+$/g, "");

/** @param {string} text */
const isInteger = (text) => !/[.eE]/.test(text);

/** Whether writing a number's double back would keep its value. @param {string} text */
function fitsDouble(text) {
  if (isInteger(text)) return Number.isSafeInteger(Number(text));
  const written = String(Number(text));
  return written === text || digitsOf(written) === digitsOf(text);
}

/** @param {string} _ @param {unknown} value @param {{source?: string}} [context] */
function reviveNumber(_, value, context) {
  const text = typeof value === "number" && context?.source;
  if (!text || fitsDouble(text)) return value;
  return isInteger(text) ? BigInt(text) : new ExactNumber(text);
}

/** Whether a character code is a digit or a decimal point. @param {number} code */
const isDigit = (code) => (code >= 48 && code <= 57) || code === 46;

/**
 * Whether the text may have a number that does not fit a double. Only every 16th character is
 * examined, because a long number contains one of them.
 * @param {string} text @param {unknown} value The parsed text.
 */
function mayHaveLongNumber(text, value) {
  let [decimals, isCanonical] = [0, false];
  for (let at = LONG_CHARACTERS - 1; at < text.length; at += LONG_CHARACTERS) {
    if (!isDigit(text.charCodeAt(at))) continue;
    let [start, end] = [at, at + 1];
    while (start > 0 && isDigit(text.charCodeAt(start - 1))) start--;
    while (end < text.length && isDigit(text.charCodeAt(end))) end++;
    at = end;
    if (end - start < LONG_CHARACTERS || text[start - 1] === '"') continue;
    const digits = text.slice(start, end);
    if (digits.includes(".")) {
      // For many decimals, one comparison of the whole text is faster than one for each.
      if (++decimals === 8) isCanonical = JSON.stringify(value) === text;
      if (isCanonical) continue;
    }
    const exponent = /[eE]/.test(text.charAt(end)) && /^e[+-]?\d+/i.exec(text.slice(end, end + 9));
    if (!fitsDouble(exponent ? digits + exponent[0] : digits)) return true;
  }
  return LONG_EXPONENT.test(text);
}

/**
 * Parses JSON. An integer above 53 bits becomes a bigint, and a decimal that a double would change
 * becomes an `ExactNumber`.
 * @param {string} text @returns {any}
 */
export function parse(text) {
  const value = standardParse(text);
  // A reviver is several times slower, so it runs only if it may have something to do.
  return mayHaveLongNumber(text, value) ? standardParse(text, reviveNumber) : value;
}

/**
 * The text of an instant, which sorts by time.
 * @param {number} millis Since 1970. @param {string} [rest] The digits after the milliseconds.
 */
export function instantText(millis, rest = "") {
  const date = new Date(millis);
  const year = date.getUTCFullYear();
  if (!(year >= 1 && year <= 9999)) {
    throw new RangeError(`invalid Date: expected a year from 1 to 9999, but got ${year}`);
  }
  const text = date.toISOString().slice(0, -1);
  if (/[1-9]/.test(rest.slice(3))) {
    throw new RangeError(
      `the instant ${text}${rest}Z is finer than a microsecond; use .round("microsecond")`,
    );
  }
  return `${text}${rest.padEnd(3, "0").slice(0, 3)}Z`;
}

const INSTANT = /^((?:[+-]\d\d)?\d{4}-\d\d-\d\dT\d\d:\d\d:\d\d)(?:\.(\d+))?(Z|[+-]\d\d:\d\d)$/;

/**
 * The text of a `Date`, a `Temporal.Instant`, a `Temporal.ZonedDateTime`, or an object whose JSON
 * form is an instant, as in Luxon and Day.js. Otherwise undefined.
 * @param {any} value @returns {string | undefined}
 */
export function instantOf(value) {
  if (value instanceof Date) return instantText(value.getTime());
  if (typeof value?.toJSON !== "function") return undefined;
  const form = (typeof value.epochNanoseconds === "bigint" && value.toInstant?.()) || value;
  const text = form.toJSON();
  const [, seconds, fraction = "", offset] = (typeof text === "string" && INSTANT.exec(text)) || [];
  if (!seconds) return undefined;
  const millis = Number(fraction.padEnd(3, "0").slice(0, 3));
  return instantText(Date.parse(seconds + offset) + millis, fraction.slice(3));
}

/** Whether a value is an object literal, of this or another realm. @param {unknown} value */
export function isPlainObject(value) {
  if (Object.prototype.toString.call(value) !== "[object Object]") return false;
  const prototype = Object.getPrototypeOf(value);
  return prototype === null || (!Object.getPrototypeOf(prototype) && "isPrototypeOf" in prototype);
}

/** Whether a value is an array or a plain object. @param {unknown} value */
export const isContainer = (value) => Array.isArray(value) || isPlainObject(value);

/** Whether a double's usual text would be read as a bigint. @param {number} number */
const looksLikeBigint = (number) =>
  Math.abs(number) > Number.MAX_SAFE_INTEGER && Math.abs(number) < 1e21;

/** Whether `JSON.stringify` is exact, apart from surrogates. @param {any} value */
function isOrdinary(value, depth = 0) {
  const type = typeof value;
  if (type === "string" || type === "boolean" || value === null) return true;
  if (type === "number") return value <= 9007199254740991 && value >= -9007199254740991;
  if (type !== "object" || depth > 32) return false;
  const prototype = Object.getPrototypeOf(value);
  if (prototype === Array.prototype) {
    for (let at = 0; at < value.length; at++) if (!isOrdinary(value[at], depth + 1)) return false;
    return true;
  }
  if (prototype !== Object.prototype) return false;
  let hasField = false;
  for (const name in value) {
    const field = value[name];
    if (field === undefined) continue;
    if (!isOrdinary(field, depth + 1)) return false;
    hasField = true;
  }
  // Built-in objects such as `Math` have only a tag, which is a symbol too.
  return hasField || Object.getOwnPropertySymbols(value).length === 0;
}

/** @param {object} object */
const hasSymbolKey = (object) =>
  Object.getOwnPropertySymbols(object).some(
    (key) => key !== RETAINED && Object.prototype.propertyIsEnumerable.call(object, key),
  );

/** @param {any} value */
function nameOf(value) {
  if (value === undefined || typeof value === "number") return String(value);
  if (typeof value !== "object") return `a ${typeof value}`;
  const name = value[Symbol.toStringTag] ?? (value.constructor?.name || "class instance");
  return `${/^[AEIO]/.test(name) ? "an" : "a"} ${name}`;
}

/**
 * Encodes null, booleans, finite numbers, bigints, Unicode strings, arrays, plain objects, instants
 * and objects with a `toJSON` method. A field that is undefined is omitted.
 * @param {unknown} value
 * @param {(part: any) => string | undefined} [encodeSpecial] Returns the JSON text of the parts
 *   that the caller encodes itself. It is not called if the whole value is ordinary JSON.
 * @returns {string}
 * @throws {TypeError | RangeError} For any other value.
 */
export function stringify(value, encodeSpecial) {
  if (isOrdinary(value)) {
    const text = JSON.stringify(value);
    if (!text.includes("\\ud")) return text;
  }
  /** @type {(string | number)[]} */
  const path = [];
  const ancestors = new Set();

  /** @param {string} what @returns {never} */
  function reject(what, advice = "") {
    const place = path.length > 0 ? ` in the field "${path.join(".")}"` : "";
    throw new TypeError(`${what}${place} has no JSON form${advice}`);
  }

  /** @param {string} text */
  const quote = (text) =>
    text.isWellFormed() ? JSON.stringify(text) : reject("a string with an unpaired surrogate");

  /** @param {string | number} name @param {unknown} part */
  function encodeMember(name, part) {
    path.push(name);
    const text = encode(part);
    path.pop();
    return text;
  }

  /** @param {any} part @returns {string} */
  function encodeObject(part) {
    if (ArrayBuffer.isView(part)) reject(nameOf(part), "; store it as base64, or in its own row");
    if (Array.isArray(part)) return `[${Array.from(part, (it, at) => encodeMember(at, it))}]`;
    if (part instanceof ExactNumber) return part.text;
    if (sourceAccess.isRawJSON(part)) return part.rawJSON;
    if (typeof part.toJSON === "function") {
      return encode(instantOf(part) ?? part.toJSON() ?? reject(`${nameOf(part)} that is invalid`));
    }
    if (!isPlainObject(part)) reject(nameOf(part), "; convert it to a plain object or a string");
    const fields = Object.entries(part).filter(([, field]) => field !== undefined);
    if (fields.length === 0 && hasSymbolKey(part)) reject("an object with only symbols as keys");
    return `{${fields.map(([name, field]) => `${quote(name)}:${encodeMember(name, field)}`)}}`;
  }

  /** @param {any} part @returns {string} */
  function encode(part) {
    const special = encodeSpecial?.(part);
    if (special !== undefined) return special;
    if (typeof part === "string") return quote(part);
    if (part === null || typeof part === "boolean" || typeof part === "bigint") return String(part);
    if (Number.isFinite(part)) return looksLikeBigint(part) ? part.toExponential() : String(part);
    if (typeof part !== "object") reject(nameOf(part));
    if (ancestors.has(part)) reject("a circular reference");
    ancestors.add(part);
    const text = encodeObject(part);
    ancestors.delete(part);
    return text;
  }

  return encode(value);
}
