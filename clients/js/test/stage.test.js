// The client against peers that fail, send invalid responses or disconnect.

import assert from "node:assert/strict";
import { test } from "node:test";
import { setTimeout as sleep } from "node:timers/promises";
import { anchorOf, rowHash } from "../src/hash.js";
import { connect } from "../src/index.js";
import { stage, written } from "./stage.js";

const never = () => new Promise(() => {});
const lines = (...rows) =>
  rows.map(([key, time]) => `${JSON.stringify({ key, time, value: time })}\n`).join("");
const row = (time, readTime, status = 200) => ({
  status,
  headers: { "value-txclock": time, "read-txclock": readTime, "server-txclock": readTime },
  body: status === 200 ? "[1]" : "",
});

/** Makes the peers one cell, in which each leads one cohort. */
function unite(peers) {
  const hosts = peers.map((_, index) => `0x${index}`);
  const flock = {
    cell: "0xC",
    peers: peers.map(({ address }, index) => ({ host: hosts[index], httpAddr: address })),
    cohorts: hosts.map((leader) => ({ leader, hosts })),
    tables: { t: "0x0000000000001000" },
  };
  for (const peer of peers) peer.flock = flock;
}

test("the author of a row is percent-decoded", async (t) => {
  const reply = row(1, 2);
  reply.headers["value-by"] = "acme:jos%C3%A9 100%25";
  const peer = await stage(t, () => reply);
  const { author } = await (await connect(peer.address)).table("t").get("a");
  assert.equal(author, "acme:josé 100%");
});

test("a write goes to its leader, under an ID of the same cohort", async (t) => {
  const peers = [await stage(t, () => written), await stage(t, () => written)];
  unite(peers);
  const table = (await connect(peers[0].address)).table("t");
  for (const key of "abcdefghijkl") {
    const hash = rowHash(0x1000n, Buffer.from(key));
    assert.equal(anchorOf((await table.put(key, 1)).id), hash);
    assert.equal(peers[hash & 1].asked.at(-1).query.get("key"), key);
  }
  assert.ok(peers.every((peer) => peer.asked.length > 0));
});

test("an address that now belongs to another cell gets no rows", async (t) => {
  const peer = await stage(t, () => written);
  const table = (await connect(peer.address)).table("t");
  await table.put("a", 1);
  peer.hangUp();
  peer.flock = { ...peer.flock, cell: "0xD" };
  await sleep(100);
  await assert.rejects(table.put("b", 1), { name: "WrongCell" });
  await assert.rejects(table.scan({ at: 1 }).toArray(), { name: "WrongCell" });
  await assert.rejects(connect(peer.address, { cell: "0xC" }), { name: "WrongCell" });
  assert.equal(peer.asked.length, 1);
});

test("a write that reached no peer is not done", async () => {
  // A fetch that the timeout interrupts has an unknown outcome, so the error is replayed at once.
  const refusal = await fetch("http://127.0.0.1:2").catch((error) => error);
  for (const sender of [undefined, () => Promise.reject(refusal)]) {
    const db = await connect("127.0.0.1:2", { routing: false, timeout: 300, fetch: sender });
    await assert.rejects(db.table("t").put("a", 1), { name: "Unavailable" });
  }
});

test("the client fails over from an unresponsive peer", async (t) => {
  const peers = [await stage(t, never), await stage(t, () => written)];
  const db = await connect(peers.map((it) => it.address), { routing: false, attemptTimeout: 500 });
  const { id } = await db.table("t").put("a", 1);
  assert.deepEqual(peers.map((peer) => peer.asked[0].headers["transaction-id"]), [id, id]);
});

test("a cancelled write is unknown only if it was sent", async (t) => {
  const stop = new AbortController();
  const peer = await stage(t, () => (stop.abort(), never()));
  const table = (await connect(peer.address, { requestsMax: 1 })).table("t");
  const calls = [table.put("a", 1, stop), table.put("b", 1, stop), table.get("c", stop)];
  const names = await Promise.all(calls.map((call) => call.catch((error) => error.name)));
  assert.deepEqual(names, ["OutcomeUnknown", "AbortError", "AbortError"]);
  assert.equal(peer.asked.length, 1);
});

test("closing the client ends its watches", async (t) => {
  const peer = await stage(t, () => (db.close(), never()));
  const db = await connect(peer.address);
  await assert.rejects(db.table("t").watch({ since: 1 }).batches().next(), /closed/);
});

test("a scan resumes after its last whole row", async (t) => {
  const answers = [
    { body: `${lines(["a", 9], ["b", 8])}{"key":"b","ti`, broken: true },
    { body: lines(["b", 8], ["b", 5]), broken: true },
    { body: `${lines(["b", 5], ["c", 1])}{"key":"d"` },
    { body: lines(["c", 1], ["d", 2]) },
  ];
  const peer = await stage(t, () => ({ status: 200, ...answers.shift() }));
  const scan = (await connect(peer.address)).table("t").scan({ at: 9, pick: "between" });
  const found = (await scan.toArray()).map(({ key, time }) => key + time);
  assert.deepEqual(found, ["a9", "b8", "b5", "c1", "d2"]);
  const asked = peer.asked.map(({ query }) => ["key", "time", "until"].map((it) => query.get(it)));
  assert.deepEqual(asked.map(String), [",,9", "b,8,9", "b,5,9", "c,1,9"]);
});

test("a scan that ends without its blank line is resumed", async (t) => {
  const headers = { "content-type": "application/x-ndjson; end=blank-line" };
  const bodies = [lines(["a", 1]), `${lines(["a", 1], ["b", 1])}\n`];
  const peer = await stage(t, () => ({ status: 200, headers, body: bodies.shift() }));
  const rows = await (await connect(peer.address)).table("t").scan({ at: 9 }).toArray();
  assert.deepEqual(rows.map(({ key }) => key), ["a", "b"]);
  assert.equal(peer.asked[0].headers.accept, headers["content-type"]);
});

test("a page that ends without its blank line is rejected", async (t) => {
  const headers = { "content-type": "application/x-ndjson; end=blank-line", "read-txclock": 9 };
  const bodies = [lines(["a", 1]), `${lines(["a", 1])}\n`];
  const peer = await stage(t, () => ({ status: 200, headers, body: bodies.shift() }));
  const query = (await connect(peer.address)).table("t").query("n", { is: 1 });
  await assert.rejects(query.toArray(), { name: "Unusable" });
  assert.equal((await query.toArray()).length, 1);
});

test("a reverse scan resumes below its last row, and follows links to its limit", async (t) => {
  const answers = [
    { body: lines(["d", 1]), broken: true },
    { body: lines(["c", 1]), headers: { link: '<t?reverse&end=c&limit=3>; rel="next"' } },
    { body: lines(["b", 1], ["a", 1]) },
  ];
  const peer = await stage(t, () => ({ status: 200, ...answers.shift() }));
  const scan = (await connect(peer.address)).table("t").scan({ at: 9, reverse: true, limit: 3 });
  assert.deepEqual((await scan.toArray()).map(({ key }) => key), ["d", "c", "b"]);
  assert.deepEqual(peer.asked.map(({ query }) => query.get("end")), [null, "d", "c"]);
});

test("a slice that makes no progress fails the scan", async (t) => {
  const peer = await stage(t, ({ query }) => {
    return { status: 200, body: lines(["a", 1]), broken: query.get("slice") === "1" };
  });
  const scan = (await connect(peer.address)).table("t").scan({ at: 9, slices: 2, timeout: 500 });
  await assert.rejects(scan.toArray(), { name: "Unavailable" });
});

test("a change names a time to resume from, and a watch bounds its memory", async (t) => {
  const body = `${lines(["a", 6], ["b", 6])}{"closed":7}\n${lines(["c", 8], ["d", 8], ["e", 8])}`;
  const peer = await stage(t, () => ({ status: 200, body }));
  const watch = (await connect(peer.address)).table("t").watch({ since: 5, bufferBytes: 70 });
  const closed = [];
  const follow = async () => {
    for await (const change of watch) closed.push(change.closed);
  };
  await assert.rejects(follow, { name: "WatchCut", since: 7 });
  assert.deepEqual(closed, [5, 7]);
});

test("the cache serves reads within a row's validity interval, and revalidates others", async (t) => {
  const answers = [row(3, 9), row(3, 20, 304), row(2, 21, 304), row(2, 21)];
  const peer = await stage(t, () => answers.shift());
  const db = await connect(peer.address, { cacheBytes: 1000 });
  const table = db.table("t");
  (await table.get("a")).value.push("the caller's own copy");
  assert.deepEqual((await table.get("a", { at: 5 })).value, [1]);
  assert.deepEqual((await table.get("a")).value, [1]);
  assert.equal((await db.transact((tx) => tx.get(table, "a"), { maxAge: 60_000 })).readTime, 20);
  assert.equal((await table.get("a")).time, 2);
  const conditions = peer.asked.map(({ headers }) => headers["condition-txclock"]);
  assert.deepEqual(conditions, [undefined, "3", "3", undefined]);
});

test("the cache drops the least recently used row", async (t) => {
  const peer = await stage(t, () => row(3, 9));
  const table = (await connect(peer.address, { cacheBytes: 600 })).table("t");
  for (const key of "abacab") await table.get(key, { at: 9 });
  assert.equal(peer.asked.map(({ query }) => query.get("key")).join(""), "abcb");
});

test("a timeout in the last attempt does not hide an earlier failure", async (t) => {
  const replies = [{ status: 503, problem: "unavailable" }];
  const db = await connect((await stage(t, () => replies.pop() ?? never())).address);
  await assert.rejects(db.table("t").get("a", { timeout: 2000 }), /timed out; first: .*on stage/);
});
