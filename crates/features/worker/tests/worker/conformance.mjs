// Edge cases of the web APIs, each with the result or the name of the exception in Node.js 26.
// To check the expectations, run `node conformance.mjs`.

const { subtle } = crypto
const utf8 = text => new TextEncoder().encode(text)
const decode = (data, options) => new TextDecoder("UTF8", options).decode(data)
const bytes = text => Uint8Array.from(text.match(/../g), it => parseInt(it, 16))
const hex = data => [...new Uint8Array(data)].map(it => it.toString(16).padStart(2, 0)).join("")
const after = (value, change) => (change(value), value)
const key = (algorithm, ...usages) => subtle.importKey("raw", utf8("k"), algorithm, false, usages)
const HMAC = { name: "HMAC", hash: "SHA-1" }
const PBKDF2 = { name: "PBKDF2", hash: "SHA-384", salt: utf8("s"), iterations: 3 }

async function verify(text, length) {
  const secret = await key(HMAC, "sign", "verify")
  const signature = await subtle.sign(HMAC, secret, utf8("a"))
  return subtle.verify(HMAC, secret, signature.slice(0, length), utf8(text))
}

const CASES = [
  [() => hex(utf8("a\0é€😀\ud800\udbffx\udc00")), "6100c3a9e282acf09f9880efbfbdefbfbd78efbfbd"],
  [() => [utf8().length, hex(utf8(null))], [0, "6e756c6c"]],
  [() => [1, 2, 4, 5, 9].map(n => Object.values(new TextEncoder().encodeInto("a😀é", new Uint8Array(n)))),
    [[1, 1], [1, 1], [1, 1], [3, 5], [4, 7]]],
  [() => ["c080", "eda080", "f09f98", "f4908080", "e28241", "00"].map(it => escape(decode(bytes(it)))),
    ["%uFFFD%uFFFD", "%uFFFD%uFFFD%uFFFD", "%uFFFD", "%uFFFD%uFFFD%uFFFD%uFFFD", "%uFFFDA", "%00"]],
  [() => [{}, { ignoreBOM: true }].map(it => decode(bytes("efbbbfefbbbf"), it).length), [1, 2]],
  [() => decode(bytes("ff"), { fatal: true }), "TypeError"],
  [() => [decode(), decode(new DataView(utf8("abcd").buffer, 1, 2)), decode(utf8("ab").buffer)],
    ["", "bc", "ab"]],
  [() => decode("text"), "TypeError"],
  [() => new URL(" HTTP://u:p@ss@EXAMPLE.com:80\\a/%2e%2E/b c?é='#`\n"),
    "http://u:p%40ss@example.com/b%20c?%C3%A9=%27#%60"],
  [() => ["münchen", "MU\u0308NCHEN", "xn--mnchen-3ya"].map(it => new URL(`https://${it}.example/`).href),
    Array(3).fill("https://xn--mnchen-3ya.example/")],
  [() => Object.assign(new URL("https://a"), { host: "bücher.example" }).host, "xn--bcher-kva.example"],
  [() => ["http://0x7f.1", "http://[0:0::1]:81", "blob:https://a/x", "a://b"].map(it => new URL(it).origin),
    ["http://127.0.0.1", "http://[::1]:81", "https://a", "null"]],
  [() => ["", "//c", "?", "../../d", "\\\\e", "\ud800"].map(it => new URL(it, "ws://a/b?q#f")),
    ["ws://a/b?q", "ws://c/", "ws://a/b?", "ws://a/d", "ws://e/", "ws://a/%EF%BF%BD"]],
  [() => ["/a", "http://a:65536", "http://a b", "http://xn--bcher-kva.de"].map(it => URL.canParse(it)),
    [false, false, false, true]],
  [() => new URL("https://a", "invalid"), "TypeError"],
  [() => Object.assign(new URL("http://a"), { port: "443x", protocol: "https", pathname: "?", hash: 1 }),
    "https://a/%3F#1"],
  [() => Object.assign(new URL("http://a"), { host: "b:1", port: "x", username: "@", password: ":" }),
    "http://%40:%3A@b:1/"],
  [() => Object.assign(new URL("http://a:1?q"), { hostname: "b", search: "", protocol: "other" }),
    "http://b:1/"],
  [() => Object.assign(new URL("http://a"), { href: "invalid" }), "TypeError"],
  [() => after(new URL("http://a?b=~ c#d"), it => it.searchParams.append("e", "&")),
    "http://a/?b=%7E+c&e=%26#d"],
  [() => after(new URL("http://a?b"), it => it.searchParams.delete("b")), "http://a/"],
  [() => after(new URL("http://a?b"), it => { const p = it.searchParams; it.search = "c"; p.set("d", 1) }),
    "http://a/?c=&d=1"],
  [() => [...new URLSearchParams("??a=b=c&&=&d&%zz=%+%2B%C3%A9")],
    [["?a", "b=c"], ["", ""], ["d", ""], ["%zz", "% +é"]]],
  [() => escape(new URLSearchParams("a=%EF%BB%BF%FF%E2%82").get("a")), "%uFEFF%uFFFD%uFFFD"],
  [() => `${new URLSearchParams({ "!'()~*-._ ": "\ud800+", u: undefined })}`,
    "%21%27%28%29%7E*-._+=%EF%BF%BD%2B&u=undefined"],
  [() => `${after(new URLSearchParams("b=2&a=1&b=1&a=0&B"), it => it.sort())}`,
    "B=&a=1&a=0&b=2&b=1"],
  [() => `${after(new URLSearchParams("b=1&a&b=2&a&c"), it => { it.set("a", 3); it.delete("b", 2) })}`,
    "b=1&a=3&c="],
  [() => [new URLSearchParams([[1, 2], [1, 3]])].flatMap(p => [p.getAll(1), p.has(1, 4), p.get(2), p.size]),
    [["2", "3"], false, null, 2]],
  [() => new URLSearchParams(["ab"]), "TypeError"],
  [() => [structuredClone(after({}, it => (it.a = new Map([[it, it]]))))].map(it => it.a.get(it) === it),
    [true]],
  [() => [[{}]].map(it => structuredClone(it)[0] === it[0]), [false]],
  [() => Object.keys(structuredClone(after([1, , 2], it => (it.x = 1)))), ["0", "2", "x"]],
  [() => Object.keys(structuredClone(JSON.parse('{"__proto__": {}}'))), ["__proto__"]],
  [() => structuredClone([/a/gi, Object(1n), new RangeError("x"), new Date(NaN)]).map(String),
    ["/a/gi", "1", "RangeError: x", "Invalid Date"]],
  [() => [...structuredClone(new Set([new Date(0)])), structuredClone(new Error("", { cause: 1 })).cause],
    ["1970-01-01T00:00:00.000Z", 1]],
  [() => [structuredClone(bytes("010203").subarray(1))].flatMap(it => [hex(it), hex(it.buffer)]),
    ["0203", "010203"]],
  [() => structuredClone(new (class { a = 1; get b() { return 2 } })()).b ?? null, null],
  [() => structuredClone({ f() {} }), "DataCloneError"],
  [() => structuredClone(new WeakMap()), "DataCloneError"],
  [() => structuredClone(Promise.resolve()), "DataCloneError"],
  [() => crypto.getRandomValues(new Float32Array(1)), "TypeMismatchError"],
  [() => crypto.getRandomValues(new Uint16Array(32769)), "QuotaExceededError"],
  [() => crypto.getRandomValues(new BigInt64Array(0)).length, 0],
  [() => hex(after(new Uint8Array(4), it => crypto.getRandomValues(it.subarray(2)))).slice(0, 4),
    "0000"],
  [() => subtle.digest({ name: "sha-1" }, utf8("xabc").subarray(1)).then(hex),
    "a9993e364706816aba3e25717850c26c9cd0d89d"],
  [() => subtle.digest("MD5", utf8("")), "NotSupportedError"],
  [() => subtle.digest("SHA-256", "text"), "TypeError"],
  [() => key(HMAC, "sign").then(it => [it.type, it.algorithm.hash, it.algorithm.length, it.usages]),
    ["secret", {"name":"SHA-1"}, 8, ["sign"]]],
  [() => key(HMAC, "sign").then(it => subtle.sign("hmac", it, utf8("a"))).then(hex),
    "40e7d441cadb17b07f050341aa23a6820ed81c8b"],
  [() => key(HMAC, "verify").then(it => subtle.sign("HMAC", it, utf8("a"))), "InvalidAccessError"],
  [() => Promise.all([verify("a", 20), verify("b", 20), verify("a", 19), verify("a", 0)]),
    [true, false, false, false]],
  [() => key(HMAC, "encrypt"), "SyntaxError"],
  [() => key("HMAC", "sign"), "TypeError"],
  [() => subtle.importKey("raw", utf8(""), HMAC, false, ["sign"]), "DataError"],
  [() => key("PBKDF2", "deriveBits").then(it => subtle.deriveBits(PBKDF2, it, 64)).then(hex),
    "f27cbcae5df9da36"],
  [() => key("PBKDF2", "deriveBits").then(it => subtle.deriveBits(PBKDF2, it, 7)),
    "OperationError"],
  [() => key(HMAC, "sign").then(it => subtle.deriveBits(PBKDF2, it, 8)), "InvalidAccessError"],
]

async function differences() {
  const found = []
  for (const [f, expected] of CASES) {
    const actual = JSON.stringify(await Promise.resolve().then(f).catch(error => error.name))
    if (actual !== JSON.stringify(expected)) found.push(`${f} returned ${actual}`)
  }
  return found
}

export const check = async (_, flow) => flow.step("check", differences)

if (globalThis.process) console.log(await differences())
