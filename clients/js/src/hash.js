// The hashes that pick the cohort of a row and of a transaction ID. Both are MurmurHash3_x86_32
// (A. Appleby, public domain), as in crates/core/model.

const { imul } = Math;
const [C1, C2, ADD, F1, F2] = [0xcc9e2d51, 0x1b873593, 0xe6546b64, 0x85ebca6b, 0xc2b2ae35];

/** @param {number} word @param {number} bits */
const rotate = (word, bits) => (word << bits) | (word >>> (32 - bits));
/** @param {number} word */
const scramble = (word) => imul(rotate(imul(word, C1), 15), C2);
/** @param {number} h @param {number} word */
const mix = (h, word) => (imul(rotate(h ^ scramble(word), 13), 5) + ADD) | 0;

/** @param {number} h @param {number} length */
function finish(h, length) {
  h ^= length;
  h = imul(h ^ (h >>> 16), F1);
  h = imul(h ^ (h >>> 13), F2);
  return (h ^ (h >>> 16)) >>> 0;
}

/** Undoes a multiplication by an odd number modulo 2³². @param {number} h @param {number} odd */
function divide(h, odd) {
  let inverse = odd;
  for (let round = 0; round < 5; round++) inverse = imul(inverse, 2 - imul(odd, inverse));
  return imul(h, inverse);
}

/** The low byte of such an ID is the separator. @param {bigint} table */
const isPartitioned = (table) => table >> 28n === 0xffffffff2n;

/** A key through its first separator, if any. @param {bigint} table @param {Uint8Array} key */
export function partitionKey(table, key) {
  const end = isPartitioned(table) ? key.indexOf(Number(table & 0xffn)) + 1 : 0;
  return end > 0 ? key.subarray(0, end) : undefined;
}

/** @param {bigint} table @param {Uint8Array} key @returns {number} */
export function rowHash(table, key) {
  if (isPartitioned(table)) return rowHash(0n, partitionKey(table, key) ?? key);
  let h = mix(mix(mix(0, Number(table & 0xffffffffn)), Number(table >> 32n)), key.length);
  /** Bytes after the end count as zero. @param {number} at */
  const word = (at) => key[at] | (key[at + 1] << 8) | (key[at + 2] << 16) | (key[at + 3] << 24);
  let at = 0;
  for (; at + 4 <= key.length; at += 4) h = mix(h, word(at));
  return finish(h ^ scramble(word(at)), 12 + key.length);
}

/** The 32-bit words of an ID, without leading zero words. @param {string} id */
function words(id) {
  const digits = id.replaceAll("-", "").replace(/^0+(?=.)/, "");
  const padded = digits.padStart(Math.ceil(digits.length / 8) * 8, "0");
  return Array.from(padded.matchAll(/.{8}/g), ([word]) => parseInt(word, 16));
}

/** The hash that picks the cohort that keeps a transaction's outcome. @param {string} id */
export function anchorOf(id) {
  const all = words(id);
  return finish(all.reduce(mix, 0), 4 * all.length);
}

/** Changes the ID's last four bytes so that it hashes to `anchor`.
 * @param {string} id @param {number} anchor */
export function withAnchor(id, anchor) {
  const all = words(id);
  let h = divide(anchor ^ (anchor >>> 16), F2);
  h = divide(h ^ (h >>> 13) ^ (h >>> 26), F1);
  h ^= (h >>> 16) ^ (4 * all.length);
  const scrambled = all.slice(0, -1).reduce(mix, 0) ^ rotate(divide(h - ADD, 5), 19);
  const last = divide(rotate(divide(scrambled, C2), 17), C1) >>> 0;
  return id.slice(0, -8) + last.toString(16).padStart(8, "0");
}

/** @param {number} bytes */
export function randomHex(bytes) {
  const random = crypto.getRandomValues(new Uint8Array(bytes));
  return Array.from(random, (byte) => byte.toString(16).padStart(2, "0")).join("");
}

/**
 * Generates a transaction ID. Its timestamp prefix lets the cell detect expired outcomes. With a
 * row's hash as `anchor`, a write to that row involves only one cohort.
 * @param {number} [anchor]
 */
export function randomId(anchor) {
  const id = Date.now().toString(16).padStart(12, "0") + randomHex(14);
  return anchor === undefined ? id : withAnchor(id, anchor);
}
