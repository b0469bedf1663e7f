// Cases against a real server. Node and Chromium run this same file.

/** Compares by JSON, because a browser has no `node:assert`. */
function same(found, wanted) {
  const [a, b] = [found, wanted].map((it) => JSON.stringify(it));
  if (a !== b) throw new Error(`found ${a}, wanted ${b}`);
}

async function fails(name, work) {
  const error = await (async () => work())().then(() => undefined, (error) => error);
  if (error?.name !== name) throw new Error(`wanted ${name}, found ${error?.stack}`);
  return error;
}

const keys = async (scan) => (await scan.toArray()).map((row) => row.key);
const bytesOf = async (it) => new Uint8Array(await new Response(it.stream()).arrayBuffer());
const values = (rows) => rows.map((row) => row.value);

/** Each case gets the client's module, a client, and an empty table. */
export const cases = {
  async "a large value is streamed, and never looks empty"({ skein: { Large }, db, t }) {
    const film = new Uint8Array((17 << 20) + 5).map((_, at) => at % 251);
    const small = await t.put("film", 1);
    await t.upload("film", new Blob([film], { type: "text/plain" }), { unchanged: small.time });
    same((await fails("Refused", () => t.get("film"))).kind, "too-large");
    const reading = () => db.transact((tx) => tx.get(t, "film"));
    same((await fails("Refused", reading)).kind, "too-large");
    const rows = [...(await t.getMany(["film"])), ...(await t.scan().toArray())];
    for await (const change of t.watch({ since: small.time })) if (rows.push(change)) break;
    for (const { exists, value } of rows) {
      same([exists, value instanceof Large], [true, true]);
      same(value, { size: film.length, contentType: "text/plain" });
    }
    await fails("Invalid", () => t.put("copy", rows[0].value));
    await fails("Invalid", () => db.batch().put(t, "copy", [rows[0].value]));

    const download = await t.download("film");
    same([download.size, download.contentType], [film.length, "text/plain"]);
    await t.put("film", 2);
    await t.upload("copy", download);
    await t.delete("copy");
    const [, { time }] = await t.history("copy").toArray();
    const copy = await bytesOf(await t.download("copy", { at: time }));
    same([copy.length, copy.every((byte, at) => byte === film[at])], [film.length, true]);
  },

  async "uploads of small values have conditions"({ t }) {
    const bytes = (text) => new TextEncoder().encode(text);
    const json = { contentType: "application/json" };
    same(await t.download("a"), undefined);
    const first = await t.upload("a", [], { create: true });
    same((await bytesOf(await t.download("a"))).length, 0);
    await fails("Collision", () => t.upload("a", bytes("x"), { create: true }));
    await t.upload("a", ['{"n"', "", ": 1}"].map(bytes), { ...json, expires: "1h" });
    await fails("Stale", () => t.upload("a", bytes("x"), { unchanged: first.time }));
    same((await fails("Refused", () => t.upload("a", bytes("{"), json))).kind, "bad-request");
    await fails("Invalid", () => t.upload("a", "text"));
    const broken = new ReadableStream({ pull: (it) => it.error(new RangeError()) });
    await fails("RangeError", () => t.upload("a", broken));
    const row = await t.get("a");
    same([row.value, row.expires - row.time >= 3600e6], [{ n: 1 }, true]);
  },

  async "compressed responses are read completely"({ t }) {
    // The server keeps the length of the first response, and streams the second one.
    for (const text of ["ab".repeat(1000), "cd".repeat(100_000)]) {
      await t.put("a", text);
      const rows = [await t.get("a"), await t.get("a"), ...(await t.getMany(["a"]))];
      rows.push(...(await t.scan().toArray()));
      same(rows.map((row) => row.value === text), [true, true, true, true]);
      same((await bytesOf(await t.download("a"))).length, text.length + 2);
      await t.delete("a", { unchanged: rows[0] });
    }
  },

  async "rows support conditional writes and time-travel reads"({ db, t }) {
    const missing = await t.get("a");
    same([missing.exists, missing.value, missing.time], [false, undefined, 0]);
    const first = await t.put("a", { n: 1 }, { unchanged: missing });
    same((await fails("Stale", () => t.put("a", 2, { unchanged: missing }))).latest, first.time);
    await fails("Collision", () => t.create("a", 2));
    await t.put("a", 2, { unchanged: await t.get("a") });
    await t.delete("a");
    same((await t.get("a", { at: first.time })).value, { n: 1 });
    const history = await t.history("a").toArray();
    same([history[0].exists, values(history)], [false, [undefined, 2, { n: 1 }]]);
    await fails("Stale", () => t.put("a", 3, { unchanged: history[1] }));
    same((await fails("Refused", () => db.table("nothing").get("a"))).kind, "table-not-found");
  },

  async "keys and values survive exactly"({ skein: { Binary, RawJson }, db, t }) {
    const text = ' {"n": 12345678901234567890.10, "s": "],\\"value\\":{"}';
    const odd = Uint8Array.of(0xff, 0);
    await t.put("\ufeffø &+/", new RawJson(text));
    await db.batch().put(t, "..", new RawJson(text)).put(t, "null", null).commit();
    await t.put(odd, new Binary(odd, "image/png"));
    const names = ["..", "null", "\ufeffø &+/", odd];
    const single = await Promise.all(names.map((key) => t.get(key)));
    for (const rows of [single, await t.getMany(names), await t.scan().toArray()]) {
      same(rows.map((row) => [row.key, row.exists]), names.map((key) => [key, true]));
      same(rows.map((row) => row.text), [text, "null", text, undefined]);
      same(String(rows[0].value.n), "12345678901234567890.10");
      same(rows[3].value, new Binary(odd, "image/png"));
    }
    same((await db.getMany([[t, "none"]]))[0].exists, false);
  },

  async "bad arguments are refused before anything is sent"({ skein: { RawJson }, db, t }) {
    const smuggled = new RawJson('1},{"table":"1","key":"x","op":"delete"');
    for (const value of [undefined, NaN, { a: new Map() }, new Blob(["a"]), smuggled]) {
      await fails("Invalid", () => db.batch().put(t, "a", value).commit());
    }
    for (const key of [1, "\ud800", "k".repeat(20_000)]) await fails("Invalid", () => t.get(key));
    await fails("Invalid", () => t.put("a", 1, { unchanged: {} }));
    await fails("Invalid", () => db.batch().put(t, "a", 1, { unchanged: 1 }));
    await fails("Invalid", () => db.batch().delete(t, "a", { unchanged: 1 }));
    await fails("Invalid", () => db.batch().hold(t, "a", { unchanged: 1 }));
    await fails("Invalid", () => t.put("a", 1, { expire: "1m" }));
    await fails("Invalid", () => db.batch().put(t, "a", 1).commit({ unchaged: 1 }));
    await fails("Invalid", () => t.add("a", 0.5));
    await fails("Invalid", () => t.scan({ slices: 3 }));
    await fails("Invalid", () => db.table("a/b"));
    same(await t.count(), 0);
  },

  async "parts of values change, alone and in batches"({ db, t }) {
    same(await t.add("n", 5), 5);
    await fails("ChangeRefused", () => t.add("n", -6, { min: 0 }));
    same(String(await t.add("big", 2n ** 60n + 1n)), "1152921504606846977");
    await fails("Refused", () => t.patch("o", { a: 1 }));
    await db.batch().add(t, "p", 1, { at: "/a", create: true }).commit();
    await t.patch("o", { a: 1, b: 2 }, { create: true });
    await t.jsonPatch("o", [{ op: "remove", path: "/b" }]);
    same(await t.add("o", 2, { at: "/a" }), 3);
    await t.append("log", Uint8Array.of(1));
    const batch = db.batch().add(t, "n", 1, { max: 6 }).patch(t, "o", { c: 4 });
    await batch.append(t, "log", Uint8Array.of(2)).jsonPatch(t, "big", []).commit();
    await fails("ChangeRefused", () => batch.commit());
    const [n, o, log] = values(await t.getMany(["n", "o", "log"]));
    same([n, o, [...log.bytes]], [6, { a: 3, c: 4 }, [1, 2]]);
  },

  async "values expire"({ db, t }) {
    await t.put("a", 1, { expires: "30m" });
    await db.transact((tx) => tx.put(t, "b", 1, { expires: 1800 }));
    for (const row of [await t.get("a"), await db.transact((tx) => tx.get(t, "b"))]) {
      same(Math.floor((row.expires - row.time) / 1e6), 1800);
    }
    await t.put("b", 1, { expires: "60 idle" });
    const ttls = [];
    for await (const row of t.scan()) ttls.push([row.expires - row.time, row.idle ?? 0]);
    same(ttls, [[1800e6, 0], [90e6, 60]]);
  },

  async "a Date is a timestamp or an expiry time"({ db, t }) {
    const expires = new Date("2200-01-01T00:00:00.123Z");
    const { time } = await t.put("a", 1, { expires });
    await db.batch().put(t, "b", 1, { expires }).add(t, "c", 1, { expires }).commit();
    await db.transact((tx) => tx.put(t, "d", 1, { expires }));
    await t.upload("e", Uint8Array.of(1), { expires });
    const at = new Date(time / 1000 - 1);
    const rows = await t.scan({ since: at }).toArray();
    same(rows.map((row) => row.expires), Array(5).fill(1000 * expires));
    const earlier = [t.get("a", { at }), t.getMany(["a"], { at }), db.getMany([[t, "a"]], { at })];
    for (const row of (await Promise.all(earlier)).flat()) same(row.readTime, 1000 * at);
    same([await t.count({ at }), await keys(t.scan({ at }))], [0, []]);
    same(await t.download("a", { at }), undefined);
    for await (const { since } of t.watch({ since: at }).batches()) {
      same(since, 1000 * at);
      break;
    }
    const invalid = new Date(NaN);
    await fails("Invalid", () => t.get("a", { at: invalid }));
    await fails("Invalid", () => t.put("a", 1, { expires: invalid }));
    await fails("Invalid", () => t.put("a", { born: invalid }));
    await fails("Invalid", () => t.query("born", { is: invalid }));
  },

  async "a table can hold a lock"({ t }) {
    const lock = await t.lock("a", { ttl: "10m" });
    same((await t.get("a")).time, lock.token);
    await lock.release();
    same(await t.count(), 0);
  },

  async "a transaction keeps the TTL of its own earlier write"({ db, t }) {
    await t.put("b", 1, { expires: "10m" });
    await db.transact((tx) => {
      tx.put(t, "a", 1, { expires: "1h" });
      tx.put(t, "a", 2, { expires: "keep" });
      tx.delete(t, "b");
      tx.put(t, "b", 2, { expires: "1h if-new" });
    });
    same((await t.scan().toArray()).map((row) => row.expires - row.time), [3600e6, 3600e6]);
  },

  async "unknown options of reads and ambiguous patches are rejected"({ t }) {
    await t.put("a", { n: 1 });
    await fails("Invalid", () => t.patch("a", [{ op: "replace", path: "/n", value: 2 }]));
    await fails("Invalid", () => t.put("a", 1, 60));
    await fails("Invalid", async () => t.query("n", undefined));
    for (const read of ["get", "download", "history", "query"]) {
      await fails("Invalid", async () => t[read]("a", { until: 1 }));
      await fails("Invalid", async () => t[read]("a", new Date(0)));
    }
    for (const read of ["scan", "count", "watch"]) {
      await fails("Invalid", async () => t[read]({ prefx: "b" }));
    }
  },

  async "a stored null is not a deletion"({ t }) {
    await t.put("a", null);
    await t.delete("a");
    const exists = [];
    for await (const row of t.scan({ pick: "between" })) exists.push(row.exists);
    same(exists, [false, true]);
  },

  async "a write under an ID happens once"({ db, t }) {
    const [id, unused] = [crypto.randomUUID(), crypto.randomUUID()];
    same([await t.add("n", 1, { id }), await t.add("n", 1, { id })], [1, 1]);
    same(await db.outcome(id), (await t.get("n")).time);
    same(await db.outcome(unused), null);
    await fails("Aborted", () => t.put("n", 9, { id: unused }));
  },

  async "concurrent transactions lose no update"({ db, t }) {
    const count = async (tx) => {
      const rows = await Promise.all([tx.get(t, "a"), tx.get(t, "b")]);
      for (const row of rows) tx.put(t, row.key, (row.value ?? 0) + 1);
    };
    await Promise.all(Array.from({ length: 8 }, () => db.transact(count, { tries: 100 })));
    await fails("RangeError", () => db.transact((tx) => count(tx).then(() => Array(-1))));
    same(values(await t.getMany(["a", "b"])), [8, 8]);
    const ended = await db.transact((tx) => tx);
    await fails("Invalid", () => ended.put(t, "a", 0));
  },

  async "a read in a transaction's function is never silently outside"({ db, t }) {
    const [started, resume] = [Promise.withResolvers(), Promise.withResolvers()];
    const writing = db.transact(async (tx) => {
      tx.put(t, "a", (await tx.count(t)) + 1);
      const inside = await t.get("a", { timeout: 200 }).then((it) => it.value, (it) => it.name);
      started.resolve();
      await resume.promise;
      return inside;
    });
    await started.promise;
    const unrelated = t.get("b");
    resume.resolve();
    same(await writing, "document" in globalThis ? "Invalid" : 1);
    same((await unrelated).exists, false);
  },

  async "a scan is one snapshot in any number of slices"({ db, t }) {
    const all = Array.from({ length: 1000 }, (_, n) => String(n).padStart(3, "0"));
    await all.reduce((batch, key) => batch.put(t, key, "ø".repeat(200)), db.batch()).commit();
    const found = [];
    for await (const row of t.scan({ slices: 4 })) {
      same(row.value, "ø".repeat(200));
      if (found.push(row.key) === 1) await t.delete("999");
    }
    same(found.sort(), all);
    same(await keys(t.scan({ prefix: "01", from: "017" })), ["017", "018", "019"]);
    const lastTwo = t.scan({ to: "500", reverse: true, limit: 2, keysOnly: true });
    same(await keys(lastTwo), ["499", "498"]);
    same((await keys(t.scan({ slices: 8, limit: 5 }))).length, 5);
    same([await keys(t.scan({ from: "9", to: "1" })), await keys(t.scan({ to: "" }))], [[], []]);
    same(await t.count({ prefix: "9" }), 99);
  },

  async "a watch follows its range until it is cancelled"({ db, t }) {
    const [since, stop, found] = [await t.now(), new AbortController(), []];
    await db.batch().put(t, "a1", 1).put(t, "b", 2).commit();
    await fails("AbortError", async () => {
      for await (const change of t.watch({ since, prefix: "a", signal: stop.signal })) {
        found.push([change.key, change.exists]);
        if (change.exists) await t.delete("a1");
        else setTimeout(() => stop.abort());
      }
    });
    same(found, [["a1", true], ["a1", false]]);
  },

  async "abandoned watches release their connections"({ t }) {
    await t.put("a", 1);
    // A browser opens six connections to a server.
    for (let round = 0; round < 8; round++) for await (const _ of t.watch({ since: 0 })) break;
    same((await t.get("a", { timeout: 5000 })).value, 1);
  },
};
