// App calls.

import assert from "node:assert/strict";
import { writeFileSync } from "node:fs";
import { test } from "node:test";
import { Binary, connect } from "../src/index.js";
import { losingOnce, solo } from "./peers.js";
import { stage } from "./stage.js";

const APP = `
export const table = "counts"
export function add(n, db) {
  db.put("counts", "n", (db.get("counts", "n") ?? 0) + n)
  return db.get("counts", "n")
}
export function claim(name, db) { db.put("counts", db.key, { name }) }
export function echo(value) { return value }
export function reject(status) { throw refuse(status, "not today") }
export function crash() { throw new Error("a bug") }
export async function partial(_, flow) {
  await flow.transaction((db) => db.put("counts", "step", 1))
  throw refuse(409, "too late")
}`;

test("app calls", async (t) => {
  const peer = await solo(t);
  const db = await connect(peer.http);
  const counts = await db.createTable("counts", { unique: ["name"] });
  writeFileSync(`${peer.folder}/app.js`, APP);
  await peer.command("app", "deploy", `${peer.folder}/app.js`);

  await t.test("arguments, keys and replies arrive unchanged", async () => {
    for (const value of [{ a: [1] }, "text", false, new Binary(Uint8Array.of(255), "image/png")]) {
      assert.deepEqual(await db.call("app", "echo", value), value);
    }
    assert.equal(await db.call("app", "claim", "ann", { key: "a/ø?" }), undefined);
    assert.deepEqual((await counts.get("a/ø?")).value, { name: "ann" });
    await assert.rejects(db.call("app", "echo", 1, { key: ".." }), { name: "Invalid" });
  });

  await t.test("rejections and failures have their own errors", async () => {
    for (const status of [403, 409, 429]) {
      const refused = { name: "AppRefused", status, detail: "not today" };
      await assert.rejects(db.call("app", "reject", status), refused);
    }
    await counts.put("b", { name: "bob" });
    await assert.rejects(db.call("app", "claim", "bob", { key: "c" }), { index: "name" });
    await assert.rejects(db.call("app", "crash"), { name: "AppFailed", message: /a bug/ });
    await assert.rejects(db.call("app", "partial"), { name: "AppFailed", kind: "run-failed" });
    await assert.rejects(db.call("app", "none"), { name: "Refused", kind: "app-not-found" });
  });

  await t.test("a call whose response is lost takes effect once", async () => {
    const losing = losingOnce("POST");
    assert.equal(await (await connect(peer.http, { fetch: losing })).call("app", "add", 1), 1);
    assert.ok(losing.lost);
    const stop = new AbortController();
    const cancelled = await connect(peer.http, { fetch: losingOnce("POST", () => stop.abort()) });
    const error = await cancelled.call("app", "add", 1, { signal: stop.signal }).catch((it) => it);
    assert.equal(error.name, "OutcomeUnknown");
    assert.equal(await db.call("app", "add", 1, { id: error.id }), 2);
    assert.equal((await counts.get("n")).value, 2);
  });
});

test("only a recorded result settles an earlier attempt", async (t) => {
  const replies = [];
  const db = await connect((await stage(t, () => replies.shift())).address);
  for (const [name, reply] of [
    ["OutcomeUnknown", { status: 403, problem: "forbidden" }],
    ["OutcomeUnknown", { status: 500, problem: "app-failed" }],
    ["AppRefused", { status: 403, problem: "app-refused" }],
    ["AppFailed", { status: 500, problem: "run-failed", headers: { location: "/app@?run=1" } }],
  ]) {
    replies.push({ status: 504, problem: "outcome-unknown" }, reply, reply);
    await assert.rejects(db.call("app", "add"), { name });
    await assert.rejects(db.call("app", "add", 1, { id: "17" }), { name });
  }
});
