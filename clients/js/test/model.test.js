// Tables with a Standard Schema validator.

import assert from "node:assert/strict";
import { test } from "node:test";
import { setImmediate } from "node:timers/promises";
import { z } from "zod";
import { RawJson, connect } from "../src/index.js";
import { solo } from "./peers.js";

const User = z.object({
  email: z.email().toLowerCase(),
  born: z.iso.datetime().transform((text) => new Date(text)),
});
const born = new Date("1990-01-02T03:04:05Z");
const ANN = { email: "ann@a.example", born };

test("models", async (t) => {
  const db = await connect((await solo(t)).http, { cacheBytes: 1 << 20 });
  const models = { synchronous: User, asynchronous: User.refine(() => setImmediate(true)) };

  for (const [name, model] of Object.entries(models)) {
    const [users, raw] = [await db.createTable(name, { model, indexes: ["born"] }), db.table(name)];

    await t.test(`every write stores the validator's output, or nothing (${name})`, async () => {
      const writes = ["put", "create"].flatMap((op) => [
        (value) => users[op]("a", value),
        (value) => db.batch().put(raw, "b", 1)[op](users, "a", value).commit(),
        (value) => db.transact((tx) => [tx.put(raw, "b", 1), tx[op](users, "a", value)]),
      ]);
      for (const write of writes) {
        const error = await write({ email: "ann", born }).catch((error) => error);
        assert.deepEqual([error.name, error.issues[0].path], ["Invalid", ["email"]]);
        assert.equal(await raw.count(), 0);
        const value = { email: "ANN@a.example", born, password: "not in the model" };
        const written = write(value);
        value.email = "changed too late";
        await written;
        const stored = { ...ANN, born: "1990-01-02T03:04:05.000000Z" };
        assert.equal((await raw.get("a")).text, JSON.stringify(stored));
        await db.batch().delete(users, "a").delete(users, "b").commit();
      }
      // An abandoned batch must not cause an unhandled rejection.
      db.batch().put(users, "a", {});
    });

    await t.test(`every read converts or rejects the value (${name})`, async () => {
      let { time } = await users.put("a", ANN);
      const first = async (rows) => {
        for await (const row of await rows) return row;
      };
      const reads = [
        () => users.get("a"),
        () => users.get("a", { at: time }),
        () => first(users.getMany(["a"])),
        () => first(db.getMany([[users, "a"]])),
        () => first(users.scan()),
        () => first(users.history("a")),
        () => first(users.query("born", { is: born })),
        () => first(users.watch({ since: time - 1 })),
        () => db.transact((tx) => tx.get(users, "a")),
      ];
      for (const read of reads) assert.deepEqual((await read()).value, ANN, String(read));
      ({ time } = await raw.put("a", { email: 7, born }));
      for (const read of reads) {
        await assert.rejects(read, { name: "Decode", key: "a", message: /email: / }, String(read));
      }
      assert.equal((await first(users.scan({ keysOnly: true }))).key, "a");
      await db.transact(async (tx) => {
        tx.put(users, "a", ANN);
        assert.deepEqual((await tx.get(users, "a")).value, ANN);
        tx.delete(users, "a");
      });
      assert.equal((await users.get("a")).exists, false);
      assert.equal((await first(users.history("a"))).exists, false);
    });
  }

  await t.test("a value that would read back differently is not written", async () => {
    for (const [model, value] of [
      [z.number().transform((euros) => 100 * euros), 1],
      [z.string().transform((text) => text.split(",")), "a,b"],
      [z.date(), born],
      [z.string(), Uint8Array.of(1)],
      [z.string(), new RawJson("1")],
    ]) {
      await assert.rejects(db.table(1, { model }).put("a", value), { name: "Invalid" });
    }
    assert.equal(await db.table(1).count(), 0);
    assert.throws(() => db.table(1, { model: Date }), { name: "Invalid" });
    assert.throws(() => db.table(1, User), { name: "Invalid" });
  });

  const times = ["000", "001", "999"].map((micros) => `2027-01-01T10:00:00.123${micros}Z`);

  await t.test("a Date keeps its microseconds in queries and when written back", async () => {
    const model = z.object({ at: z.array(z.coerce.date()) });
    const table = await db.createTable("times", { model, indexes: ["at"] });
    const raw = db.table("times");
    for (const time of times) await raw.put(time, { at: [time] });
    await raw.put("all", { at: times });
    const { at } = (await table.get("all")).value;
    await table.put("all", { at: at.toReversed() });
    assert.deepEqual((await raw.get("all")).value.at, times.toReversed());
    const keys = async (terms) => (await table.query("at", terms).toArray()).map((it) => it.key);
    assert.deepEqual(await keys({ is: new Date(times[0]) }), [times[0], "all"]);
    assert.deepEqual(await keys({ from: at[1], to: at[2] }), [times[1], "all"]);
    at[1].setUTCMilliseconds(0);
    await table.put("all", { at });
    assert.equal((await raw.get("all")).value.at[1], "2027-01-01T10:00:00.000000Z");
  });

  await t.test("an instant is stored exactly, or rejected", async () => {
    const moving = z.any().transform((it) => ({ at: new Date(it.at ?? it.old) }));
    const table = db.table(3, { model: moving });
    await table.put("a", { old: times[1] });
    for (const [value, message] of [
      [{ old: times[1], ambiguous: times[2] }, /precision/],
      [{ at: "2027-01-01T10:00:00.123456789Z" }, /precision/],
      [{ at: new Date("+010000-01-01") }, /year/],
    ]) {
      await assert.rejects(table.put("a", value), { name: "Invalid", message });
    }
    assert.deepEqual((await db.table(3).get("a")).value, { at: times[1] });
  });

  await t.test("a read-modify-write keeps unknown fields and long numbers", async () => {
    const lines = z.array(z.object({ n: z.number() }).readonly());
    const model = z.object({ id: z.number(), big: z.bigint(), price: z.coerce.number(), lines });
    const [table, other] = [db.table(4, { model }), db.table(5, { model })];
    const known = '"id":9007199254740993,"big":9007199254740995,"price":12345678901234567.89';
    await db.table(4).put("a", new RawJson(`{${known},"lines":[{"n":1,"a":1},{"n":2}],"totp":"x"}`));
    const { value } = await table.get("a");
    assert.deepEqual(Object.keys(value), ["id", "big", "price", "lines"]);
    const changed = { ...value, lines: [value.lines[1], { ...value.lines[0], n: 3 }] };
    await db.transact((tx) => [table, other].forEach((it) => tx.put(it, "a", changed)));
    const { text } = await table.get("a");
    assert.equal(text, `{${known},"lines":[{"n":2},{"n":3,"a":1}],"totp":"x"}`);
    assert.equal((await other.get("a")).text, `{${known},"lines":[{"n":2},{"n":3}]}`);
  });

  await t.test("a field that a model migrates is not kept", async () => {
    const model = z.any().transform((it) => ({ name: it.oldName ?? it.name }));
    await db.table(6).put("a", { oldName: "ann" });
    const table = db.table(6, { model });
    await table.put("a", { ...(await table.get("a")).value, name: "bob" });
    assert.equal((await table.get("a")).text, '{"name":"bob"}');
  });

  await t.test("a default is generated once, and RawJson keeps its digits", async () => {
    const table = db.table(2, { model: z.object({ id: z.number().default(Math.random) }) });
    await table.put("a", {});
    assert.deepEqual((await table.get("a")).value, (await table.get("a")).value);
    await table.put("a", new RawJson('{"id":12345678901234567890}'));
    assert.equal((await table.get("a")).text, '{"id":12345678901234567890}');
  });
});

test("a converted field keeps its stored form unless it is changed", async (t) => {
  const db = await connect((await solo(t)).http);
  const days = z.array(z.coerce.date());
  const model = z.object({ born: z.coerce.date(), id: z.coerce.bigint(), days, n: z.number() });
  const stored = { born: "1990-05-17", id: "7", days: ["2020-01-01T10:00:00+02:00"], n: 1 };
  const [raw, typed] = [db.table(1), db.table(1, { model })];
  await raw.put("a", stored);
  const { value } = await typed.get("a");
  await typed.put("a", { ...value, n: 2 });
  assert.deepEqual((await raw.get("a")).value, { ...stored, n: 2 });
  value.born.setUTCFullYear(1991);
  await typed.put("a", value);
  assert.deepEqual((await raw.get("a")).value, { ...stored, born: "1991-05-17T00:00:00.000000Z" });
});

test("a read-modify-write keeps whatever a model converts or strips", async (t) => {
  const db = await connect((await solo(t)).http);
  const [n, day, old] = [z.number(), z.coerce.date(), z.object({ k: z.literal("old") })];
  const [first, second, epoch] = ["2026-01-01", "2026-01-02", "1970-01-01T00:00:00.000000Z"];
  const append = (list) => [...list, new Date(0)];
  const rewrite = async (model, stored, change) => {
    const [raw, typed] = [db.table(1), db.table(1, { model })];
    await raw.put("a", stored);
    await typed.put("a", change((await typed.get("a")).value));
    return (await raw.get("a")).value;
  };
  const tags = z.array(z.enum(["a", "b"]).catch("a"));
  for (const [field, stored, change = (it) => it, expected = stored] of [
    [old.nullable().catch(null), { k: "new", v: 1 }],
    [old.nullable().catch(null), { k: "new" }, () => ({ k: "old" }), { k: "old" }],
    [old.optional().catch(undefined), { k: "new" }],
    [z.array(old).catch([]), [{ k: "new" }]],
    [z.object({}), { unknown: 1 }],
    [z.tuple([day, z.object({ a: n })]), [first, { a: 1, unknown: 2 }]],
    [z.array(day), [first, second], append, [first, second, epoch]],
    [z.array(day), [first, second], (it) => append(it).reverse(), [epoch, second, first]],
    [z.array(z.array(day)), [[first]], (it) => it.map(append), [[first, epoch]]],
    [tags, ["x", "y"], (it) => [...it.with(0, "b"), "b"], ["b", "y", "b"]],
    [tags, ["x", "a"], (it) => [...it, "a"], ["x", "a", "a"]],
  ]) {
    const model = z.object({ n, field });
    const update = (it) => ({ ...it, n: 2, field: change(it.field) });
    const written = await rewrite(model, { n: 1, field: stored }, update);
    assert.deepEqual(written, { n: 2, field: expected });
  }
  assert.deepEqual(await rewrite(z.array(day), [first], append), [first, epoch]);
  const migrating = z.preprocess((it) => ({ n: it.old ?? it.n }), z.object({ n }));
  const migrated = await rewrite(migrating, { x: 1, old: 1, y: 2 }, (it) => ({ ...it, n: 2 }));
  assert.deepEqual(migrated, { n: 2, x: 1, y: 2 });
});
