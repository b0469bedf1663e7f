// Generates tokens in the format of docs/format/index.md. The server receives only a hash.

const DIGITS = "0123456789abcdefghjkmnpqrstvwxyz";

/** @param {Uint8Array} bytes */
const hex = (bytes) => Array.from(bytes, (byte) => byte.toString(16).padStart(2, "0")).join("");

/** @param {bigint | number} number @param {number} length */
const base32 = (number, length) =>
  number
    .toString(32)
    .padStart(length, "0")
    .replace(/./g, (digit) => DIGITS[parseInt(digit, 32)]);

/** @param {string} text ASCII */
function crc32c(text) {
  let crc = ~0;
  for (const char of text) {
    crc ^= char.charCodeAt(0);
    for (let bit = 0; bit < 8; bit++) crc = (crc >>> 1) ^ (crc & 1 ? 0x82f63b78 : 0);
  }
  return ~crc >>> 0;
}

export async function newToken() {
  if (!crypto.subtle)
    throw new Error("Tokens can be created only over TLS or on localhost. Nothing changed.");
  const random = crypto.getRandomValues(new Uint8Array(25));
  const digits = base32(BigInt(`0x${hex(random)}`), 40);
  return {
    id: digits.slice(0, 8),
    sha256: hex(new Uint8Array(await crypto.subtle.digest("SHA-256", random.slice(5)))),
    text: `skein_${digits}${base32(crc32c(`skein_${digits}`), 7)}`,
  };
}
