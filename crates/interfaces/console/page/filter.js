// Row filters, such as `country = NO and runway.length >= 2000`. Values are compared as JSON text,
// so numbers keep their precision.

import { compareKeys } from "./format.js";
import * as json from "./json.js";

const STRING = String.raw`"(?:[^"\\]|\\.)*"`;
const NAME = String.raw`(?:${STRING}|[^\s".=!<>~()[\]/]+)`;
const CONDITION = new RegExp(
  String.raw`^(\.|${NAME}(?:\.${NAME})*)\s*(!=|<=|>=|[=<>~])\s*(${STRING}|[^\s"'=<>~[{][^\s"]*)(?:\s+and\s+|$)`,
  "i",
);
const NUMBER = /^(-?)(\d+)\.?(\d*)(?:e(.+))?$/i;
/** Unquoted operands that are unlikely to be meant as strings, such as `.5`, `+5`, `1;` and `1&&b=2`. */
const AMBIGUOUS = /^-?(\.\d+|\d+\.|\d+,[\d,.]*)$|^\+\d|^[^"]*(&&|\|\||=|[;)]$)/;

/** Normalises a JSON number to sign × 0.digits × 10^exponent.
 * @param {string} text */
function decimal(text) {
  const [, minus, whole, fraction, power = "0"] = text.match(NUMBER) ?? [];
  const digits = (whole + fraction).replace(/^0+/, "");
  return {
    sign: digits ? (minus ? -1 : 1) : 0,
    exponent: Number(power) + digits.length - fraction.length,
    digits: digits.replace(/0+$/, ""),
  };
}

/** Orders two JSON values. Returns NaN if they have no order, as with different types.
 * @param {string} a @param {string} b */
function compare(a, b) {
  if (a[0] === '"' && b[0] === '"') return compareKeys(JSON.parse(a), JSON.parse(b));
  if (!NUMBER.test(a) || !NUMBER.test(b)) return a === b ? 0 : NaN;
  const [x, y] = [decimal(a), decimal(b)];
  return x.sign - y.sign || x.sign * (x.exponent - y.exponent || compareKeys(x.digits, y.digits));
}

/** @param {string} text @returns {string} */
const unquoted = (text) => (text[0] === '"' ? JSON.parse(text) : text);

/** The text that `~` searches, with the escapes in all nested strings decoded.
 * @param {string} text */
const searchable = (text) =>
  text[0] === '"' ? unquoted(text) : text.replace(new RegExp(STRING, "g"), (it) => `"${unquoted(it)}"`);

/** @type {Record<string, (found: string, wanted: string) => boolean>} */
const OPERATORS = {
  "=": (a, b) => compare(a, b) === 0,
  "!=": (a, b) => compare(a, b) !== 0,
  "<": (a, b) => compare(a, b) < 0,
  "<=": (a, b) => compare(a, b) <= 0,
  ">": (a, b) => compare(a, b) > 0,
  ">=": (a, b) => compare(a, b) >= 0,
  "~": (a, b) => searchable(a).toLowerCase().includes(unquoted(b).toLowerCase()),
};

/** Compiles a filter to a predicate on JSON text. Throws a `SyntaxError` if the filter is invalid.
 * @param {string} filter @returns {(value: string) => boolean} */
export function compile(filter) {
  /** @type {((value: string) => boolean)[]} */
  const conditions = [];
  for (let rest = filter.trim(); rest;) {
    const [all, field, operator, operand] = rest.match(CONDITION) ?? [];
    const isAmbiguous = all && (field.startsWith("$.") || AMBIGUOUS.test(operand));
    if (!all || isAmbiguous || all.match(new RegExp(STRING, "g"))?.some(json.fault)) {
      throw new SyntaxError(
        `Cannot parse \`${rest}\`. Write conditions such as \`size >= 7 and address.city = "New York"\`. ` +
          "The operators are =, !=, <, <=, >, >= and ~ (contains).",
      );
    }
    const path = (field.match(new RegExp(NAME, "g")) ?? []).map(unquoted);
    const wanted = json.fault(operand) ? JSON.stringify(operand) : operand;
    conditions.push((value) => {
      const found = path.reduce((text, name) => json.children(text)?.get(name) ?? "", value.trim());
      return found !== "" && OPERATORS[operator](found, wanted);
    });
    rest = rest.slice(all.length);
  }
  return (value) => conditions.every((holds) => holds(value));
}
