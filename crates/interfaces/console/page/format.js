// Formats numbers, timestamps (µs since 1970), IDs and keys for display.

/** @import { Key } from "./types.js" */

const NONE = "–";
const threeDigits = new Intl.NumberFormat("en", {
  maximumSignificantDigits: 3,
  maximumFractionDigits: 2,
  roundingPriority: "lessPrecision",
});
const whole = new Intl.NumberFormat("en", { maximumFractionDigits: 0 });

/** @param {number | null | undefined} n */
export const count = (n) => (n == null ? NONE : (n < 100 ? threeDigits : whole).format(n));

/** @param {number} n @param {string} noun */
export const plural = (n, noun) => `${count(n)} ${noun}${n === 1 ? "" : "s"}`;

/** @param {number | null | undefined} n */
export function bytes(n) {
  if (n == null) return NONE;
  const power = n < 1 ? 0 : Math.min(5, Math.floor(Math.log2(n) / 10));
  return `${count(n / 1024 ** power)} ${["B", "KiB", "MiB", "GiB", "TiB", "PiB"][power]}`;
}

/** @type {[number, string][]} */
const SPANS = [
  [86400, "d"],
  [3600, "h"],
  [60, "min"],
  [1, "s"],
  [1e-3, "ms"],
  [1e-6, "µs"],
];

/** @param {number | null | undefined} seconds */
export function duration(seconds) {
  if (seconds == null) return NONE;
  const [size, unit] = SPANS.find(([size]) => size <= seconds) ?? [1, "s"];
  return `${count(seconds / size)} ${unit}`;
}

/** A value in one of the units of `/admin/series`.
 * @param {number | null | undefined} n @param {string} unit */
export function measure(n, unit) {
  if (n == null) return NONE;
  if (unit === "s") return duration(n);
  return unit.startsWith("B") ? bytes(n) + unit.slice(1) : count(n) + unit;
}

/** The browser's local time, as `2026-12-24 09:12:44.120`.
 * @param {number} time @param {"s" | "ms"} [to] */
export function moment(time, to = "s") {
  const local = new Date(time / 1000 - new Date(time / 1000).getTimezoneOffset() * 60_000);
  return local
    .toISOString()
    .slice(0, to === "s" ? 19 : 23)
    .replace("T", " ");
}

/** The exact time in UTC, as the command line takes it.
 * @param {number} time */
export const iso = (time) =>
  new Date(Math.floor(time / 1000)).toISOString().replace("Z", `${String(time % 1000).padStart(3, "0")}Z`);

/** @param {number} time */
export function ago(time) {
  const seconds = Date.now() / 1000 - time / 1e6;
  if (seconds < -60) return moment(time);
  if (seconds < 2) return "just now";
  const [size, unit] = SPANS.find(([size]) => size <= seconds) ?? [1, "s"];
  return `${Math.floor(seconds / size)} ${unit} ago`;
}

/** Strips leading zeros from IDs. Commands also accept this form.
 * @param {string} text */
export const ids = (text) => text.replace(/\b0x0+(?=[0-9A-F]+\b)/g, "0x");

/** @type {import("./types.js").Peer[]} */
let peers = [];

/** @param {import("./types.js").Status} status */
export function rememberNames(status) {
  peers = status.peers;
  return status;
}

/** A peer's name, or its ID if it has none. Duplicate names include the ID.
 * @param {string} host */
export function peer(host) {
  const name = peers.find((it) => it.host === host)?.name;
  if (!name) return ids(host);
  return peers.some((it) => it.name === name && it.host !== host) ? `${name} (${ids(host)})` : name;
}

/** Replaces host IDs with names, except in commands.
 * @param {string} text */
export const named = (text) => ids(text.replace(/(?<!\S|skein .*|table |cell )0x[0-9A-F]{16}(?!=)/g, peer));

/** @param {string} text */
export function sentence(text) {
  return text.charAt(0).toUpperCase() + text.slice(1) + (/[.?!]$/.test(text.trim()) ? "" : ".");
}

/** @param {Uint8Array} data */
export const toBase64 = (data) => btoa(Array.from(data, (byte) => String.fromCharCode(byte)).join(""));

/** @param {string} text */
export function fromBase64(text) {
  const chars = atob(text);
  const data = new Uint8Array(chars.length);
  for (let at = 0; at < data.length; at++) data[at] = chars.charCodeAt(at);
  return data;
}

/** @param {Key} key */
export const keyBytes = (key) => (typeof key === "string" ? new TextEncoder().encode(key) : key);

/** Orders keys by their bytes, as the server does.
 * @param {Key} a @param {Key} b */
export function compareKeys(a, b) {
  const [x, y] = [keyBytes(a), keyBytes(b)];
  const at = x.findIndex((byte, at) => byte !== y[at]);
  return at < 0 ? x.length - y.length : x[at] - (y[at] ?? -1);
}

/** Decodes a percent-encoded key, which need not be UTF-8.
 * @param {string} text @returns {Key} */
export function unescapeKey(text) {
  try {
    return decodeURIComponent(text);
  } catch {
    return Uint8Array.from(text.match(/%..|./gs) ?? [], (it) =>
      it[1] ? parseInt(it.slice(1), 16) : it.charCodeAt(0),
    );
  }
}

/** Escapes the non-printing characters in a key.
 * @param {Key} key */
export function keyText(key) {
  /** @param {string} char */
  const escaped = (char) => {
    const code = char.codePointAt(0) ?? 0;
    return code < 256 ? `\\x${code.toString(16).padStart(2, "0")}` : `\\u{${code.toString(16)}}`;
  };
  if (typeof key === "string") return key.replace(/[\p{Cc}\p{Cf}]/gu, escaped) || "(empty key)";
  return String.fromCharCode(...key).replace(/[^ -~]/g, escaped);
}

/** Quotes a shell argument.
 * @param {string} text */
export const quoted = (text) => (/^[\w./:,=@-]+$/.test(text) ? text : `'${text.replaceAll("'", "'\\''")}'`);
