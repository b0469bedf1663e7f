// Locks: contention, expiry, cancellation and lost responses.

import assert from "node:assert/strict";
import { test } from "node:test";
import { connect } from "../src/index.js";
import { losingOnce, solo } from "./peers.js";

const [ttl, LOST] = ["10m", { name: "LockLost" }];

test("locks", async (t) => {
  const peer = await solo(t);
  const db = await connect(peer.http, { timeout: 60_000 });
  const [locks, data] = [db.table(1), db.table(2)];
  const through = async (fetch) => (await connect(peer.http, { fetch })).table(1);

  await t.test("holders take turns, with increasing tokens", async () => {
    const work = async () => {
      const lock = await locks.lock("turns", { ttl });
      const { value: tokens = [] } = await data.get("tokens");
      await Promise.all([lock.renew(), lock.renew()]);
      await data.put("tokens", [...tokens, lock.token]);
      await Promise.all([lock.release(), lock.release()]);
      await assert.rejects(lock.renew(), LOST);
      return lock.token;
    };
    const tokens = await Promise.all(Array.from({ length: 5 }, work));
    assert.deepEqual((await data.get("tokens")).value, [...new Set(tokens)].sort());
  });

  await t.test("a renewal restarts the TTL and keeps the token", async () => {
    const lock = await locks.lock("renewed", { ttl });
    await lock.renew();
    const [renewed, created] = await locks.history("renewed").toArray();
    assert.deepEqual([lock.token, renewed.expires - renewed.time], [created.time, 600e6]);
    assert.ok(lock.remaining > 500e3 && lock.remaining < 600e3);
  });

  await t.test("waiting ends at the timeout or on cancellation", async () => {
    await locks.create("held", "another client", { expires: ttl });
    for (const timeout of [0, 50]) {
      await assert.rejects(locks.lock("held", { ttl, timeout }), { name: "LockTimeout" });
    }
    const signal = AbortSignal.timeout(50);
    await assert.rejects(locks.lock("held", { ttl, signal }), { name: "TimeoutError" });
    for (const bad of [undefined, { ttl: 0 }, { ttl: "never" }, { ttl, timeout: NaN }]) {
      await assert.rejects(locks.lock("free", bad), { name: "Invalid" });
    }
  });

  await t.test("an expired holder cannot affect its successor", async () => {
    const old = await locks.lock("expired", { ttl: 1 });
    const successor = await locks.lock("expired", { ttl });
    assert.ok(successor.token > old.token);
    await assert.rejects(old.renew(), LOST);
    await assert.rejects(old.release(), LOST);
    await assert.rejects(db.transact((tx) => old.guard(tx)), LOST);
    await successor.release();
  });

  await t.test("a guarded transaction survives a renewal, but not a loss", async () => {
    const lock = await locks.lock("guard", { ttl });
    const write = (value, ...interruptions) =>
      db.transact(async (tx) => {
        await lock.guard(tx);
        await interruptions.pop()?.();
        tx.put(data, "guarded", value);
      });
    await write(1, () => lock.renew());
    await assert.rejects(write(2, () => locks.delete("guard")), LOST);
    await assert.rejects(lock.release(), LOST);
    assert.deepEqual([(await data.get("guarded")).value, lock.remaining], [1, 0]);
  });

  await t.test("a snapshot before the acquisition is a conflict, and not a loss", async () => {
    const held = {};
    const write = (key) => async (tx) => {
      await tx.get(data, key);
      held[key] ??= await locks.lock(key, { ttl });
      await held[key].guard(tx);
      tx.put(data, key, 1);
    };
    await db.transact(write("retried"));
    assert.ok((await data.get("retried")).exists && held.retried.remaining > 0);
    await assert.rejects(db.transact(write("once"), { tries: 1 }), { name: "Contention" });
  });

  await t.test("an in-memory table is rejected", async () => {
    await peer.command("table", "create", "cache", "--keep", "memory", "--size", "1MiB");
    const cache = db.table("cache");
    await assert.rejects(cache.lock("a", { ttl }), { name: "Invalid", message: /in-memory/ });
    assert.equal((await cache.get("a")).exists, false);
  });

  await t.test("a cancelled acquisition leaves the lock free", async () => {
    const stop = new AbortController();
    const table = await through(losingOnce("POST", () => stop.abort()));
    await assert.rejects(table.lock("gone", { ttl, signal: stop.signal }), { name: "AbortError" });
    assert.deepEqual((await locks.history("gone").toArray()).map((it) => it.exists), [false, true]);
  });

  await t.test("an acquisition that outlasts the TTL is not reported as held", async () => {
    const table = await through(losingOnce("POST", () => locks.lock("slow", { ttl })));
    await assert.rejects(table.lock("slow", { ttl: 1, timeout: 0 }), { name: "LockTimeout" });
  });

  await t.test("an unknown outcome is resolved before the next write", async () => {
    for (const [method, action] of [["PUT", "renew"], ["DELETE", "release"]]) {
      const stop = new AbortController();
      const table = await through(losingOnce(method, () => stop.abort()));
      const lock = await table.lock("unknown", { ttl });
      await assert.rejects(lock[action]({ signal: stop.signal }), { name: "OutcomeUnknown" });
      await lock.release();
      assert.equal((await locks.get("unknown")).exists, false);
    }
  });
});
