// Values come back as they went in, or are rejected.

import assert from "node:assert/strict";
import { readFileSync } from "node:fs";
import { test } from "node:test";
import { runInNewContext } from "node:vm";
import { Worker } from "node:worker_threads";
import { z } from "zod";
import { Binary, ExactNumber, RawJson, connect } from "../src/index.js";
import { contentOf, microsOf, valueOf } from "../src/values.js";
import { solo } from "./peers.js";

const folder = process.env.SKEIN_VECTORS ?? `${import.meta.dirname}/../../vectors`;
const load = (name) => JSON.parse(readFileSync(`${folder}/${name}.json`, "utf8"));
const vectors = load("values");
const read = (text) => valueOf(new RawJson(text));
const write = (value) => contentOf(value).text;
const rejects = (value, message = /./) =>
  assert.throws(() => write(value), { name: "Invalid", message });

test("a number keeps its value, alone and within a value", () => {
  const types = { ordinary: "number", integer: "bigint", decimal: "object" };
  for (const { text, kind } of vectors.numbers) {
    for (const number of [read(` ${text}\n`), read(`[${text}]`)[0], read(`{"a":\n${text}}`).a]) {
      assert.equal(typeof number, types[kind], text);
      assert.equal(Number(number), Number(text));
      assert.equal(write(number), kind === "ordinary" ? String(Number(text)) : text);
    }
  }
});

test("changing one field changes no other", () => {
  for (const text of vectors.documents) {
    assert.equal(write({ ...read(text), n: 2 }), text.replace('"n":1', '"n":2'));
  }
});

test("all representations of an instant have one text", () => {
  for (const { given, text } of [...load("times"), ...vectors.instants]) {
    const instant = Temporal.Instant.from(given);
    for (const form of [instant, instant.toZonedDateTimeISO("Europe/Paris"), { toJSON: () => given }]) {
      if (text === null) rejects(form);
      else assert.equal(write([form]), `["${text}"]`);
    }
  }
  assert.equal(write(runInNewContext("({ at: new Date(1) })")), '{"at":"1970-01-01T00:00:00.001000Z"}');
});

test("a value without a faithful form is rejected at any depth", () => {
  const circular = {};
  circular.self = circular;
  const strings = vectors.rejectedStrings.map((units) => String.fromCharCode(...units));
  for (const value of [
    ...[new Blob(["a"]), new Response("a"), new FormData(), new Error(), /a/, new Map(), new Set()],
    ...[[].values(), Promise.resolve(), new ArrayBuffer(1), new Float32Array(1), new WeakMap()],
    ...[new (class User {})(), Object.create({ inherited: 1 }), new Date(NaN), circular],
    ...[NaN, -Infinity, Symbol(), () => 1, [undefined], new Array(1)],
    ...[...strings, ...strings.map((name) => ({ [name]: 1 }))],
    ...[structuredClone(new ExactNumber("1e400")), Math, { [Symbol()]: 1 }],
  ]) {
    for (const outer of [value, { a: [value] }]) rejects(outer);
  }
  rejects({ a: [{ b: Buffer.from("a") }] }, /"a\.0\.b"/);
  rejects([new Binary(Uint8Array.of(1))], /Binary/);
  const accepted = { a: undefined, url: new URL("http://a"), raw: new RawJson("[1.10]") };
  assert.equal(write(accepted), '{"url":"http://a/","raw":[1.10]}');
});

test("random values survive a round trip", () => {
  for (let seed = 1; seed <= 2000; seed++) {
    let state = seed;
    const below = (bound) => (state = (state * 48_271) % 2_147_483_647) % bound;
    const several = (make) => Array.from({ length: below(4) }, make);
    const digits = () => Array.from({ length: 18 + below(9) }, () => 1 + below(9)).join("");
    const text = () => several(() => ['"', "\\ud800", "😀", "\0", ":1e999", digits()][below(6)]).join("");
    const random = (depth) =>
      [
        () => [null, true, false][below(3)],
        () => (1 + below(2 ** 30)) * (below(2) ? 2 : -10) ** (below(80) - 30),
        () => BigInt(`${below(2) ? "-" : ""}${digits()}`),
        () => new ExactNumber(`${digits()}.${digits()}`),
        text,
        () => several(() => random(depth - 1)),
        () => Object.fromEntries(several(() => [text(), random(depth - 1)])),
      ][below(depth > 0 ? 7 : 5)]();
    const value = random(3);
    assert.deepEqual(read(write(value)), value, `seed ${seed}`);
  }
});

test("with a server", async (t) => {
  const { http } = await solo(t);
  const db = await connect(http);
  const table = await db.createTable("t", { indexes: ["at"] });

  await t.test("index keys are encoded as values are", async () => {
    const at = Temporal.Instant.from("2026-01-01T12:00:00Z");
    const keys = { whole: at, half: at.add({ milliseconds: 500 }), id: 2n ** 60n + 1n, next: 2n ** 60n };
    for (const [key, at] of Object.entries(keys)) await table.put(key, { at });
    const found = async (terms) => (await table.query("at", terms).toArray()).map((it) => it.key);
    for (const [key, is] of Object.entries(keys)) assert.deepEqual(await found({ is }), [key]);
    assert.deepEqual(await found({ from: new Date(at.epochMilliseconds) }), ["whole", "half"]);
  });

  await t.test("merged writes have the effect of their sequence", async () => {
    const ops = ["create", "put", "delete"];
    const extend = (all) => all.flatMap((sequence) => ops.map((op) => [...sequence, op]));
    const pairs = extend(extend([[]]));
    for (const sequence of [...pairs, ...extend(pairs)]) {
      for (const [before, isRead] of [["old", true], ["old", false], [undefined, true], [undefined, false]]) {
        const key = `${sequence} ${before} ${isRead}`;
        if (before) await table.put(key, before);
        let [value, collides] = [before, false];
        const outcome = await db
          .transact(async (tx) => {
            if (isRead) await tx.get(table, key);
            for (const [at, op] of sequence.entries()) {
              collides ||= op === "create" && value !== undefined;
              value = op === "delete" ? undefined : at;
              tx[op](table, key, value);
            }
          })
          .catch((error) => error.name);
        const isUnsupported = outcome === "Invalid" && !isRead && /create.*delete/.test(key);
        if (!isUnsupported) assert.equal(outcome, collides ? "Collision" : undefined, key);
        assert.equal((await table.get(key)).value, outcome ? before : value, key);
      }
    }
  });

  await t.test("a worker thread that ends leaves its parent's lock and connections", async () => {
    await using lock = await table.lock("lock", { ttl: "60s" });
    const code = `import(${JSON.stringify(import.meta.resolve("../src/index.js"))}).then(async (skein) => {
      const { parentPort, workerData } = require("node:worker_threads");
      const db = await skein.connect(workerData.http);
      const attempt = db.table("t").lock("lock", { ttl: 1, timeout: 0 });
      parentPort.postMessage([await attempt.catch((it) => it.name), "release" in workerData.lock]);
      db.close();
    })`;
    const worker = new Worker(code, { eval: true, workerData: { http, lock } });
    const [message] = await Promise.all(["message", "exit"].map((it) => new Promise((end) => worker.once(it, end))));
    assert.deepEqual(message, ["LockTimeout", false]);
    await lock.renew();
  });
});

test("a timestamp in milliseconds is rejected", () => {
  const now = Date.now();
  assert.throws(() => microsOf("sent", now), { name: "Invalid", message: /milliseconds/ });
  for (const time of [new Date(now), 1000 * now]) assert.equal(microsOf("sent", time), 1000 * now);
  assert.equal(microsOf("since", 0), 0);
});

test("an unchanged number keeps its spelling", async (t) => {
  const db = await connect((await solo(t)).http);
  const table = db.table(1);
  const modelled = db.table(1, { model: z.object({ n: z.number(), p: z.number() }) });
  const numbers = '"p":19.90,"l":[1.0,-0.0,-0,1E3,0.0000001,9007199254740992,1e400]';
  const stored = `{"n":1,${numbers}}`;
  const increment = (target) => async (tx) => {
    const { value } = await tx.get(target, "k");
    tx.put(target, "k", { ...value, n: 2 });
  };
  for (const change of [
    increment(table),
    increment(modelled),
    (tx) => [tx.patch(table, "k", { a: null }), tx.add(table, "k", 1, { at: "/n" })],
    (tx) => [tx.patch(table, "k", new RawJson(stored)), tx.patch(table, "k", { n: 2 })],
    (tx) => [tx.put(table, "k", new RawJson(stored)), tx.patch(table, "k", { n: 2 })],
  ]) {
    await table.put("k", new RawJson(stored));
    await db.transact(change);
    assert.equal((await table.get("k")).text, `{"n":2,${numbers}}`, String(change));
  }
  for (const [text, value, expected] of [
    ["-0.0", -0, "-0.0"],
    ["[-0]", [-0], "[-0]"],
    ["[1.0,-0.0,2.0,3.0]", [1, 0, 2.5, new ExactNumber("3")], "[1.0,0,2.5,3]"],
    ["1.0", new RawJson("1"), "1"],
    ["9007199254740993.0", 2 ** 53, "9.007199254740992e+15"],
  ]) {
    await table.put("k", new RawJson(text));
    await table.put("k", value, { unchanged: await table.get("k") });
    assert.equal((await table.get("k")).text, expected);
  }
});

test("a plain put keeps the spelling of the numbers that were read", async (t) => {
  const db = await connect((await solo(t)).http);
  const table = db.table(1);
  const text = (n) => `{"n":${n},"p":19.90,"l":[1.0,-0.0]}`;
  const reads = [() => table.get("k"), async () => (await table.getMany(["k"]))[0]];
  for (const read of [...reads, () => table.scan().first()]) {
    for (const put of [
      (value) => db.table(1).put("k", value),
      (value) => db.batch().put(table, "k", value).commit(),
    ]) {
      await table.put("k", new RawJson(text(1)));
      await put({ ...(await read()).value, n: 2 });
      assert.equal((await table.get("k")).text, text(2));
      await table.put("k", new RawJson('{"p":19.9}'));
      await put((await read()).value);
      assert.equal((await table.get("k")).text, '{"p":19.9}');
    }
  }
});
