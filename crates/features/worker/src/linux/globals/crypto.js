// The functions of `skein:crypto`, and a subset of the Web Cryptography API built on them.
// Error messages never include data, which may be secret.

const { native, library, checkOptions, useRandomness } = import.meta.prelude
const { view } = library("text")

const HASHES = ["SHA-1", "SHA-256", "SHA-384", "SHA-512"]
const USAGES = { HMAC: ["sign", "verify"], PBKDF2: ["deriveKey", "deriveBits"] }
const OUTPUT_BYTES_MAX = 65536

function compute(...values) {
  const result = native.compute(values)
  if (result === undefined) throw new Error(`the cryptographic operation ${values[0]} failed`)
  return result
}

function unsupported(what, alternative) {
  throw new DOMException(`${what} is not supported; use ${alternative}`, "NotSupportedError")
}

/** The canonical name of an algorithm, which must be one of `supported`. */
function nameOf(algorithm, supported) {
  const name = algorithm?.name ?? algorithm
  if (typeof name !== "string") throw new TypeError(`expected one of ${supported.join(", ")}`)
  if (supported.includes(name.toUpperCase())) return name.toUpperCase()
  unsupported(`the algorithm ${name}`, supported.join(", "))
}

function base64(what, data) {
  if (typeof data === "string") return native.encodeText(data.toWellFormed())
  if (data instanceof Uint8Array) return data.toBase64()
  throw new TypeError(`${what} must be a string or a Uint8Array, not ${typeof data}`)
}

function count(what, number, max) {
  if (Number.isInteger(number) && number >= 1 && number <= max) return `${number}`
  throw new RangeError(`${what} must be an integer from 1 to ${max}`)
}

// ---- skein:crypto

export function digest(hash, data) {
  return compute("digest", nameOf(hash, HASHES), base64("the data", data))
}

export function hmac(hash, key, data) {
  return compute("hmac", nameOf(hash, HASHES), base64("the key", key), base64("the data", data))
}

export function pbkdf2(hash, password, salt, iterations, bytes) {
  return compute(
    "pbkdf2",
    nameOf(hash, HASHES),
    base64("the password", password),
    base64("the salt", salt),
    count("the number of iterations", iterations, 2 ** 31 - 1),
    count("the number of bytes", bytes, OUTPUT_BYTES_MAX),
  )
}

export function timingSafeEqual(a, b) {
  return compute("equal", base64("each argument", a), base64("each argument", b))
}

// ---- Web Crypto

const keyBytes = new WeakMap()

export class CryptoKey {
  constructor() {
    throw new TypeError("use crypto.subtle.importKey to create a CryptoKey")
  }

  get [Symbol.toStringTag]() { return "CryptoKey" }

  /** Prevents a step from returning a key, which would be recorded without its bytes. */
  toJSON() {
    throw new TypeError("a CryptoKey has no JSON form; import the key where it is used")
  }
}

function bytesOf(key, usage) {
  if (!keyBytes.has(key)) throw new TypeError("the key must come from crypto.subtle.importKey")
  if (key.usages.includes(usage)) return keyBytes.get(key)
  throw new DOMException(`the key's usages do not include ${usage}`, "InvalidAccessError")
}

function signature(usage, algorithm, key, data) {
  nameOf(algorithm, ["HMAC"])
  const bytes = bytesOf(key, usage)
  return hmac(key.algorithm.hash, bytes, view("the data", data))
}

const subtle = {
  async digest(algorithm, data) {
    return digest(algorithm, view("the data", data)).buffer
  },

  async importKey(format, data, parameters, extractable, usages) {
    if (format !== "raw") unsupported(`the key format ${format}`, "raw")
    const name = nameOf(parameters, Object.keys(USAGES))
    const algorithm = { name }, bytes = view("the key", data).slice()
    if (name === "HMAC") {
      algorithm.hash = Object.freeze({ name: nameOf(parameters.hash, HASHES) })
      algorithm.length = bytes.length * 8
      checkOptions(parameters, "name", "hash", "length")
      if (bytes.length === 0 || (parameters.length ?? algorithm.length) !== algorithm.length) {
        throw new DOMException("the key is empty or does not have the given length", "DataError")
      }
    } else if (extractable) {
      throw new DOMException("a PBKDF2 key cannot be extractable", "SyntaxError")
    }
    usages = Object.freeze([...new Set(usages)])
    if (usages.length === 0 || usages.some(it => !USAGES[name].includes(it))) {
      throw new DOMException(`the usages must be ${USAGES[name].join(" or ")}`, "SyntaxError")
    }
    const key = Object.freeze({
      __proto__: CryptoKey.prototype,
      type: "secret",
      extractable: Boolean(extractable),
      algorithm: Object.freeze(algorithm),
      usages,
    })
    keyBytes.set(key, bytes)
    return key
  },

  async sign(algorithm, key, data) {
    return signature("sign", algorithm, key, data).buffer
  },

  async verify(algorithm, key, given, data) {
    return timingSafeEqual(signature("verify", algorithm, key, data), view("the signature", given))
  },

  async deriveBits(parameters, key, bits) {
    nameOf(parameters, ["PBKDF2"])
    checkOptions(parameters, "name", "hash", "salt", "iterations")
    const { hash, salt, iterations } = parameters, password = bytesOf(key, "deriveBits")
    if (!bits || bits % 8 !== 0) {
      throw new DOMException("the length must be a positive multiple of 8", "OperationError")
    }
    return pbkdf2(hash, password, view("the salt", salt), iterations, bits / 8).buffer
  },
}

const available = Object.keys(subtle).join(", ")
for (const name of "encrypt decrypt generateKey deriveKey exportKey wrapKey unwrapKey".split(" ")) {
  subtle[name] = async () => unsupported(`crypto.subtle.${name}`, available)
}

function random(bytes) {
  useRandomness()
  return compute("random", `${bytes}`)
}

export const crypto = {
  [Symbol.toStringTag]: "Crypto",
  subtle,

  getRandomValues(array) {
    if (!ArrayBuffer.isView(array) || !/int/i.test(array[Symbol.toStringTag])) {
      throw new DOMException("getRandomValues requires an integer typed array", "TypeMismatchError")
    }
    if (array.byteLength > OUTPUT_BYTES_MAX) {
      throw new DOMException(`the array exceeds ${OUTPUT_BYTES_MAX} bytes`, "QuotaExceededError")
    }
    view("the array", array).set(random(array.byteLength))
    return array
  },

  /** A version 4 UUID (RFC 9562, section 5.4). */
  randomUUID() {
    const bytes = random(16)
    bytes[6] = (bytes[6] & 0x0f) | 0x40
    bytes[8] = (bytes[8] & 0x3f) | 0x80
    return bytes.toHex().replace(/(.{8})(.{4})(.{4})(.{4})/, "$1-$2-$3-$4-")
  },
}
