// `structuredClone` from the HTML Standard, without transfer. QuickJS has a serialiser, but it is
// accessible only through unsafe code.

const { checkOptions, library } = import.meta.prelude
const { ExactNumber } = library("json")

const ERRORS = [EvalError, RangeError, ReferenceError, SyntaxError, TypeError, URIError]
const WRAPPERS = [Boolean, Number, String, BigInt]

function reject(type) {
  throw new DOMException(`a value of type ${type} cannot be cloned`, "DataCloneError")
}

/** Creates a property. Unlike an assignment, this is safe for the name `__proto__`. */
function define(object, name, value, enumerable) {
  Object.defineProperty(object, name, { value, enumerable, writable: true, configurable: true })
}

/** Copies a value. `copies` maps the objects visited so far to their copies. */
function clone(value, copies) {
  if (typeof value === "function" || typeof value === "symbol") reject(typeof value)
  if (typeof value !== "object" || value === null || value instanceof ExactNumber) return value
  if (copies.has(value)) return copies.get(value)
  const remember = copy => (copies.set(value, copy), copy)
  const type = Object.prototype.toString.call(value).slice(8, -1)
  if (type === "Object" || type === "Array") {
    const copy = remember(type === "Array" ? new Array(value.length) : {})
    for (const name of Object.keys(value)) define(copy, name, clone(value[name], copies), true)
  } else if (value instanceof Map) {
    const copy = remember(new Map())
    for (const [key, item] of [...value]) copy.set(clone(key, copies), clone(item, copies))
  } else if (value instanceof Set) {
    const copy = remember(new Set())
    for (const item of [...value]) copy.add(clone(item, copies))
  } else if (value instanceof ArrayBuffer && !value.detached) {
    const options = value.resizable ? { maxByteLength: value.maxByteLength } : undefined
    new Uint8Array(remember(new ArrayBuffer(value.byteLength, options))).set(new Uint8Array(value))
  } else if (ArrayBuffer.isView(value)) {
    const length = value.length ?? value.byteLength
    remember(new globalThis[type](clone(value.buffer, copies), value.byteOffset, length))
  } else if (type === "Error") {
    const copy = remember(new (ERRORS.find(it => it.name === value.name) ?? Error)(value.message))
    define(copy, "stack", value.stack, false)
    if (Object.hasOwn(value, "cause")) define(copy, "cause", clone(value.cause, copies), false)
  } else if (type === "Date") remember(new Date(value))
  else if (type === "RegExp") remember(new RegExp(value))
  else if (WRAPPERS.some(it => value instanceof it)) remember(Object(value.valueOf()))
  else reject(type)
  return copies.get(value)
}

export function structuredClone(value, options) {
  checkOptions(options, "transfer")
  if ([...(options?.transfer ?? [])].length > 0) {
    throw new TypeError("the transfer option is not supported")
  }
  return clone(value, new Map())
}
