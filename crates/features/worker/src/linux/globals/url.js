// `URL` and `URLSearchParams` from the WHATWG URL Standard. The `url` crate parses URLs.

const { native } = import.meta.prelude

const COMPONENTS =
  "href protocol username password host hostname port pathname search hash".split(" ")

const string = value => `${value}`.toWellFormed()

function decode(text) {
  return text.replaceAll("+", " ").replace(/(?:%[0-9a-f]{2})+/gi, escapes =>
    native.compute(["decode", Uint8Array.fromHex(escapes.replaceAll("%", "")).toBase64()]))
}

function encode(text) {
  return encodeURIComponent(text).replace(/%20|[!'()~]/g, it => (it === "%20" ? "+" : escape(it)))
}

function parseQuery(query) {
  return query.replace(/^\?/, "").split("&").filter(Boolean).map(pair => {
    const at = pair.indexOf("=")
    return at < 0 ? [decode(pair), ""] : [decode(pair.slice(0, at)), decode(pair.slice(at + 1))]
  })
}

/** A predicate for the pairs with a name and, optionally, a value. */
function matching(name, value) {
  name = string(name)
  return pair => pair[0] === name && (value === undefined || pair[1] === string(value))
}

function toPair(items) {
  const pair = typeof items === "string" ? [] : [...items]
  if (pair.length !== 2) throw new TypeError("a query parameter must have a name and a value")
  return pair.map(string)
}

let attach // loads a URL's query into its `searchParams`, and subscribes to their changes

export class URLSearchParams {
  #pairs
  #changed

  static {
    attach = (parameters, query, changed) => {
      parameters.#pairs = parseQuery(query)
      parameters.#changed = changed
    }
  }

  constructor(init = "") {
    if (Object(init) !== init) this.#pairs = parseQuery(string(init))
    else this.#pairs = Array.from(init[Symbol.iterator] ? init : Object.entries(init), toPair)
  }

  get [Symbol.toStringTag]() { return "URLSearchParams" }
  get size() { return this.#pairs.length }
  get(name) { return this.#pairs.find(matching(name))?.[1] ?? null }
  getAll(name) { return this.#pairs.filter(matching(name)).map(it => it[1]) }
  has(name, value) { return this.#pairs.some(matching(name, value)) }

  append(...items) {
    this.#pairs.push(toPair(items.slice(0, 2)))
    this.#changed?.()
  }

  set(...items) {
    const pair = toPair(items.slice(0, 2)), matches = matching(pair[0])
    const first = this.#pairs.findIndex(matches)
    this.#pairs = this.#pairs.filter(it => !matches(it))
    this.#pairs.splice(first < 0 ? this.size : first, 0, pair)
    this.#changed?.()
  }

  delete(name, value) {
    const matches = matching(name, value)
    this.#pairs = this.#pairs.filter(it => !matches(it))
    this.#changed?.()
  }

  sort() {
    this.#pairs.sort(([a], [b]) => (a > b) - (a < b))
    this.#changed?.()
  }

  *entries() { for (let at = 0; at < this.#pairs.length; at++) yield [...this.#pairs[at]] }
  keys() { return this.entries().map(it => it[0]) }
  values() { return this.entries().map(it => it[1]) }
  [Symbol.iterator]() { return this.entries() }
  forEach(f, self) { for (const [name, value] of this) f.call(self, value, name, this) }
  toString() { return this.#pairs.map(it => it.map(encode).join("=")).join("&") }
}

/** The components of a URL, or undefined if it is invalid. */
function parse(url, base) {
  return native.compute(["url", ...(base === undefined ? [url] : [base, url]).map(string)])
}

export class URL {
  #components
  #parameters

  static {
    COMPONENTS.forEach((name, at) => Object.defineProperty(this.prototype, name, {
      configurable: true,
      enumerable: true,
      get() { return this.#components[at] },
      set(value) {
        if (name === "href") this.#components = new URL(value).#components
        else this.#set(name, string(value))
        if (this.#parameters && (name === "href" || name === "search")) this.#attach()
      },
    }))
  }

  constructor(url, base) {
    this.#components = parse(url, base)
    if (this.#components) return
    // The message omits the URL, which may contain a password.
    throw new TypeError("Invalid URL")
  }

  static canParse(url, base) { return parse(url, base) !== undefined }
  static parse(url, base) { return URL.canParse(url, base) ? new URL(url, base) : null }

  #set(name, value) {
    this.#components = native.compute(["url", this.href, name, value])
  }

  #attach() {
    attach(this.#parameters, this.search, () => this.#set("search", `${this.#parameters}`))
  }

  get searchParams() {
    if (!this.#parameters) {
      this.#parameters = new URLSearchParams()
      this.#attach()
    }
    return this.#parameters
  }

  get origin() {
    if (/^blob:https?:/i.test(this.href)) return URL.parse(this.pathname)?.origin ?? "null"
    return /^(https?|wss?|ftp):/.test(this.protocol) ? `${this.protocol}//${this.host}` : "null"
  }

  get [Symbol.toStringTag]() { return "URL" }
  toString() { return this.href }
  toJSON() { return this.href }
}
