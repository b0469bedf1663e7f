// Creation and removal of tables and indexes, and discovery of the admin port.

import assert from "node:assert/strict";
import { test } from "node:test";
import { connect } from "../src/index.js";
import { losingOnce, solo } from "./peers.js";
import { stage } from "./stage.js";

test("schema changes", async (t) => {
  const peer = await solo(t);
  const token = await peer.command("user", "add", "root", "--grant", "all");
  const db = await connect(peer.http, { token, timeout: 60_000 });

  await t.test("an existing table must have the given settings", async () => {
    const settings = { indexes: { city: "/a/city" }, unique: ["email"], ttl: 3600, retain: "7d" };
    const ensure = (other) => db.createTable("users", { ...settings, ...other, existOk: true });
    const [users] = await Promise.all([ensure(), ensure({ ttl: "1h", retain: "1w" })]);
    await assert.rejects(db.createTable("users", settings), { kind: "table-exists" });
    for (const [setting, other] of Object.entries({
      expire: { ttl: "1h idle" },
      retain: { retain: "forever" },
      "index city": { indexes: ["city"] },
      "index email": { indexes: ["email"], unique: [] },
    })) {
      await assert.rejects(ensure(other), { name: "SchemaMismatch", setting });
    }
    await users.put("ann", { email: "a", a: { city: "Oslo" } });
    const [row] = await users.query("city", { is: "Oslo" }).toArray();
    assert.equal(row.expires - row.time, 3600e6);
    await assert.rejects(users.put("bob", { email: "a" }), { name: "Duplicate", index: "email" });
    assert.deepEqual([await db.dropTable("users"), await db.dropTable("users")], [true, false]);
  });

  await t.test("invalid settings create nothing", async () => {
    for (const bad of [{ unique: "a" }, { unique: new Set("a") }, { indexes: [1] }, { tll: 1 }]) {
      await assert.rejects(db.createTable("bad", bad), { name: "Invalid" });
    }
    for (const ttl of ["soon", 1.5, -1]) {
      await assert.rejects(db.createTable("bad", { ttl }), { kind: "invalid-schema" });
    }
    await assert.rejects(db.table("bad").createIndex("a", "/a"), { kind: "table-not-found" });
  });

  await t.test("a new index is ready, or reports the duplicates that block it", async () => {
    const table = await db.createTable("items");
    await db.batch().put(table, "a", { n: 1 }).put(table, "b", { n: 1 }).commit();
    const blocked = { name: "IndexNotReady", index: "n", blocked: true, message: /"a" and "b"/ };
    await assert.rejects(table.createIndex("n", "/n", { unique: true }), blocked);
    assert.deepEqual([await table.dropIndex("n"), await table.dropIndex("n")], [true, false]);
    await table.createIndex("n", "/n");
    await table.createIndex("n", "/n");
    await assert.rejects(table.createIndex("n", "/m"), { name: "SchemaMismatch" });
    assert.equal((await table.query("n", { is: 1 }).toArray()).length, 2);
  });

  await t.test("retries after a lost response are harmless", async () => {
    const through = (fetch) => connect(peer.http, { token, fetch });
    const losing = losingOnce("PUT");
    await (await through(losing)).createTable("lost");
    assert.ok(losing.lost);
    const again = (await through(losingOnce("PUT"))).createTable("lost");
    await assert.rejects(again, { kind: "table-exists" });

    const recreate = async () => (await db.createTable("lost")).put("a", 1);
    assert.ok(await (await through(losingOnce("DELETE", recreate))).dropTable("lost"));
    assert.equal((await db.table("lost").get("a")).value, 1);

    const stop = new AbortController();
    const cancelled = await through(losingOnce("PUT", () => stop.abort()));
    const creation = cancelled.createTable("unknown", { signal: stop.signal });
    await assert.rejects(creation, { name: "OutcomeUnknown" });
  });

  await t.test("adminUrl replaces discovery, and must belong to the same cell", async (t) => {
    const proxy = await stage(t, () => ({ status: 404 }));
    const options = { token, adminUrl: peer.admin };
    await (await connect(proxy.address, { ...options, routing: false })).createTable("proxied");
    const other = await connect(proxy.address, options);
    await assert.rejects(other.dropTable("proxied"), { name: "WrongCell" });
    assert.deepEqual([proxy.asked, await db.table("proxied").count()], [[], 0]);
    await assert.rejects(connect("https://localhost:1", { adminUrl: "http://localhost:2" }), {
      name: "Invalid",
    });
  });
});

test("an unrelated server on the admin port never receives the token", async (t) => {
  const ports = (text) => () => ({ status: 204, headers: { "skein-ports": text } });
  const unrelated = await stage(t, ports("role=admin, other=1, advertised=1, instance=2"));
  const [, port] = unrelated.address.split(":");
  const peer = await stage(t, ports(`role=data, other=${port}, advertised=${port}, instance=1`));
  for (const options of [{}, { fetch }]) {
    const db = await connect(peer.address, { ...options, token: "secret" });
    await assert.rejects(db.createTable("a"), { name: "Unavailable", message: /set adminUrl/ });
  }
  assert.deepEqual(unrelated.tokens, [undefined, undefined]);
});

test("createIndex waits for the build, up to its timeout", async (t) => {
  const states = ["is 10 % built", "is being checked for duplicates", "ready"];
  const peer = await stage(t, ({ method }) => {
    if (method === "OPTIONS") return { status: 405 };
    const [settings, indexes] = [{ "index n": "/n" }, { n: states.shift() ?? "is 1 % built" }];
    return { status: 200, body: JSON.stringify({ id: "0x1", name: "a", settings, indexes }) };
  });
  const table = (await connect(peer.address)).table("a");
  await table.createIndex("n", "/n");
  assert.deepEqual(states, []);
  const late = table.createIndex("n", "/n", { timeout: 2000 });
  await assert.rejects(late, { name: "IndexNotReady", blocked: false });
});
