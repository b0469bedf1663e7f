// Indexes, and large values while responses are lost and peers are killed.

import assert from "node:assert/strict";
import { randomBytes } from "node:crypto";
import { Readable } from "node:stream";
import { buffer } from "node:stream/consumers";
import { test } from "node:test";
import { HttpResponse } from "../src/response.js";
import { connect } from "../src/index.js";
import { cell, solo } from "./peers.js";

const MIB = 1 << 20;
const FILM = randomBytes(17 * MIB + 5);

test("a query follows the pages of one snapshot", async (t) => {
  const peer = await solo(t);
  await peer.command("table", "create", "orders", "--index", "tags", "--unique", "n");
  const db = await connect(peer.http, { fetch });
  const orders = db.table("orders");
  const tags = [7, "7", ["a&b +", true], ["a&b +"]];
  const batch = db.batch();
  for (let n = 0; n < 520; n++) batch.put(orders, `k${n}`, { n, tags: tags[n] });
  const { time } = await batch.commit();

  const found = async (...args) => (await orders.query(...args).toArray()).map((it) => it.value.n);
  const equal = [7, 7n, "7", "a&b +", ["a&b +", true], "x"].map((is) => found("tags", { is }));
  assert.deepEqual(await Promise.all(equal), [[0], [0], [1], [2, 3], [2], []]);
  assert.deepEqual(await found("n", { from: 0, to: 4, reverse: true, limit: 3 }), [3, 2, 1]);
  let count = 0;
  for await (const _ of orders.query("n")) if (++count === 1) await orders.delete("k519");
  assert.deepEqual([count, (await found("n", { at: time })).length], [520, 520]);

  await assert.rejects(found("nothing"), { name: "Refused", kind: "index-not-found" });
  await assert.rejects(orders.put("other", { n: 1 }), { name: "Duplicate", index: "n" });
  for (const is of [undefined, null, NaN, []]) {
    await assert.rejects(found("n", { is }), { name: "Invalid" });
  }
});

test("a query is retried only while its index is being built", () => {
  for (const [status, kind, verdict] of [
    [409, "duplicate", "settled"],
    [409, "upload-offset", "settled"],
    [404, "index-not-found", "final"],
    [404, "upload-not-found", "final"],
    [416, "bad-range", "final"],
    [503, "index-building", "not-done"],
  ]) {
    const body = Buffer.from(JSON.stringify({ type: `urn:skein:problem:${kind}` }));
    assert.equal(new HttpResponse(status, () => undefined, body).verdict(), verdict, kind);
  }
});

test("an upload survives lost responses and a request that is cut", async (t) => {
  const peer = await solo(t);
  const lost = new Set();
  const losing = async (url, init) => {
    const isCut = init.headers["upload-offset"] === `${8 * MIB}`;
    const response = await fetch(url, isCut ? { ...init, body: init.body.subarray(0, MIB) } : init);
    const kind = isCut ? "cut" : response.status;
    if (init.method === "GET" || !response.ok || lost.has(kind)) return response;
    lost.add(kind);
    throw new Error("the response is lost");
  };
  const table = (await connect(peer.http, { fetch: losing })).table(1);
  const { time } = await table.upload("film", Readable.from([FILM]));
  assert.deepEqual([...lost], [201, 204, "cut", 200]);
  assert.deepEqual((await table.history("film").toArray()).map((it) => it.time), [time]);
  assert.ok(FILM.equals(await buffer(await table.download("film"))));
});

test("uploads and downloads continue while each peer in turn is killed", async (t) => {
  const peers = await cell(t);
  const table = (await connect(peers[0].http, { timeout: 90_000 })).table(1);
  async function* pieces() {
    for (const [index, peer] of peers.entries()) {
      // The peer dies while the next request is in progress.
      const killed = new Promise((done) => setTimeout(done, 30)).then(() => peer.kill());
      yield FILM.subarray(4 * index * MIB, 4 * (index + 1) * MIB);
      await killed;
      await peer.start();
    }
    yield FILM.subarray(12 * MIB);
  }
  await table.upload("film", pieces());

  const read = [];
  for await (const piece of await table.download("film")) {
    await peers[read.length - 1]?.start();
    await peers[read.length]?.kill();
    read.push(piece);
  }
  assert.ok(FILM.equals(Buffer.concat(read)));
});
