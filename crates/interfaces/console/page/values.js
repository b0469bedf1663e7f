// How the values of rows are shown.

/** @import { Content, Large, Version } from "./types.js" */
import * as format from "./format.js";
import * as json from "./json.js";
import { html } from "./vendor/lit.js";

/** Longer values are too slow to highlight. */
const COLOURED_MAX = 32 << 10;
const DUMP_BYTES_MAX = 4096;

/** @param {Content} content */
export const bytesOf = (content) =>
  "json" in content ? new TextEncoder().encode(content.json) : content.bytes;

/** @param {Content | Large | undefined} content @returns {content is Large} */
export const isLarge = (content) => content !== undefined && "size" in content;

/** @param {Content | Large} content */
export const typeOf = (content) => ("json" in content ? "application/json" : content.type);

/** @param {Version} version */
export const sizeOf = ({ content, clipped }) =>
  isLarge(content) ? content.size : (clipped ?? (content ? bytesOf(content).length : 0));

/** The value as text, if it is text.
 * @param {Content | Large} content
 * @param {boolean} [isPart] whether it may end inside a character */
export function textOf(content, isPart = false) {
  if (isLarge(content)) return undefined;
  if ("json" in content) return json.pretty(content.json);
  try {
    const text = new TextDecoder("utf-8", { fatal: true, ignoreBOM: true }).decode(content.bytes, {
      stream: isPart,
    });
    return /[\0-\x08\x0e-\x1f]/.test(text) ? undefined : text;
  } catch {
    return undefined;
  }
}

/** @param {Uint8Array} bytes */
function dump(bytes) {
  const lines = [];
  for (let at = 0; at < Math.min(bytes.length, DUMP_BYTES_MAX); at += 16) {
    const part = [...bytes.subarray(at, at + 16)];
    const hex = part.map((byte) => byte.toString(16).padStart(2, "0")).join(" ");
    lines.push(
      `${at.toString(16).padStart(4, "0")}  ${hex.padEnd(47)}  ${String.fromCharCode(...part).replace(/[^ -~]/g, ".")}`,
    );
  }
  if (DUMP_BYTES_MAX < bytes.length) lines.push(`… only the first ${format.bytes(DUMP_BYTES_MAX)} are shown`);
  return lines.join("\n");
}

/** The value as text, or else as a hex dump.
 * @param {Content | Large | undefined} content */
export const readable = (content) =>
  isLarge(content)
    ? `(A large value: ${content.type}, ${format.count(content.size)} bytes)`
    : content && (textOf(content, true) ?? dump(bytesOf(content)));

/** @param {Content} content */
export function coloured(content) {
  const text = readable(content) ?? "";
  if (!("json" in content) || COLOURED_MAX < text.length) return text;
  return text.split(/("[^"\\]*(?:\\.[^"\\]*)*"?:?|[\w.+-]+)/).map((part, at) => {
    if (at % 2 === 0) return part;
    return html`<span class=${part.endsWith('":') ? "name" : part[0] === '"' ? "string" : "literal"}
      >${part}</span
    >`;
  });
}

/** The fields of an untruncated object, as raw JSON.
 * @param {Version | undefined} version */
export function membersOf(version) {
  const content = version?.clipped ? undefined : version?.content;
  return content && "json" in content ? json.members(content.json) : undefined;
}

/** The beginning of a value, on one line.
 * @param {Version} version */
export function preview(version) {
  const { content, clipped } = version;
  if (!content) return "";
  const text = "json" in content ? json.compact(content.json) : textOf(content, true);
  const size = format.bytes(sizeOf(version));
  const about = "json" in content ? clipped && size : `${content.type}, ${size}`;
  return html`${about && html`<span class="chip">${about}</span>`}<span class="mono"
      >${text?.slice(0, 200)}</span
    >`;
}

/** Downloads data as opaque bytes, because it may contain a script.
 * @param {string} name @param {BlobPart} data */
export function download(name, data) {
  const href = URL.createObjectURL(new Blob([data], { type: "application/octet-stream" }));
  Object.assign(document.createElement("a"), { href, download: name }).click();
  setTimeout(() => URL.revokeObjectURL(href), 60_000);
}
