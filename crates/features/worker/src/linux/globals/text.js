// `TextEncoder` and `TextDecoder` from the WHATWG Encoding Standard, for UTF-8 only.

const { native, checkOptions } = import.meta.prelude

/** Returns a byte view of an ArrayBuffer, a typed array or a DataView. */
export function view(what, data) {
  if (ArrayBuffer.isView(data)) return new Uint8Array(data.buffer, data.byteOffset, data.byteLength)
  if (data instanceof ArrayBuffer) return new Uint8Array(data)
  throw new TypeError(`${what} must be an ArrayBuffer or a typed array, not ${typeof data}`)
}

export class TextEncoder {
  get [Symbol.toStringTag]() { return "TextEncoder" }
  get encoding() { return "utf-8" }

  encode(text = "") {
    return Uint8Array.fromBase64(native.encodeText(`${text}`.toWellFormed()))
  }

  encodeInto(text, target) {
    if (!(target instanceof Uint8Array)) throw new TypeError("the destination must be a Uint8Array")
    const bytes = this.encode(`${text}`.slice(0, target.length))
    let written = Math.min(bytes.length, target.length)
    while ((bytes[written] & 0xc0) === 0x80) written-- // Do not split a character.
    const prefix = bytes.subarray(0, written)
    target.set(prefix)
    return { read: native.decodeText(prefix.toBase64()).length, written }
  }
}

export class TextDecoder {
  #fatal
  #ignoreBOM

  constructor(label = "utf-8", options) {
    if (!/^\s*(utf-?8|unicode-1-1-utf-8)\s*$/i.test(label)) {
      throw new RangeError(`TextDecoder supports only UTF-8, not ${label}`)
    }
    checkOptions(options, "fatal", "ignoreBOM")
    this.#fatal = Boolean(options?.fatal)
    this.#ignoreBOM = Boolean(options?.ignoreBOM)
  }

  get [Symbol.toStringTag]() { return "TextDecoder" }
  get encoding() { return "utf-8" }
  get fatal() { return this.#fatal }
  get ignoreBOM() { return this.#ignoreBOM }

  decode(data = new Uint8Array(), options) {
    checkOptions(options, "stream")
    if (options?.stream) throw new TypeError("the stream option is not supported; join the chunks")
    const base64 = view("the input", data).toBase64()
    const text = this.#fatal ? native.decodeText(base64) : native.compute(["decode", base64])
    if (text === undefined) throw new TypeError("the input is not valid UTF-8")
    return text[0] === "\ufeff" && !this.#ignoreBOM ? text.slice(1) : text
  }
}
