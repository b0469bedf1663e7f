// Ranges in transactions, and partitions.

import assert from "node:assert/strict";
import { test } from "node:test";
import { setTimeout } from "node:timers/promises";
import { RawJson, connect } from "../src/index.js";
import { cell, solo } from "./peers.js";

const keysOf = async (rows) => (await rows.toArray()).map(({ key }) => key);

async function twoOf(rows) {
  const found = [];
  for await (const row of rows) if (found.push(row) === 2) return found;
}

const READS = {
  scan: [(tx, t) => tx.scan(t, { prefix: "r/" }).toArray(), "0246"],
  count: [(tx, t) => tx.count(t, { prefix: "r/", to: "r/4" }), "02"],
  first: [(tx, t) => tx.scan(t, { prefix: "r/" }).first(), "0"],
  limit: [(tx, t) => tx.scan(t, { prefix: "r/", reverse: true, limit: 2 }).toArray(), "46"],
  abandoned: [(tx, t) => twoOf(tx.scan(t, { from: "r/" })), "02"],
  getMany: [(tx, t) => tx.getMany(t, ["r/1", "r/2"]), "2"],
  query: [(tx, t) => tx.query(t, "n", { from: 2, to: 5, prefix: "r/" }).toArray(), "24"],
  "empty query": [(tx, t) => tx.query(t, "n", { is: 4 }).first(), "4"],
  "first match": [(tx, t) => tx.query(t, "n", { from: 0, reverse: true }).first(), "6"],
  "abandoned query": [(tx, t) => twoOf(tx.query(t, "n", { prefix: "r/" })), "02"],
  "table.get": [(_, t) => t.get("r/2"), "2"],
  "table.getMany": [(_, t) => t.getMany(["r/4"]), "4"],
  "table.scan": [(_, t) => keysOf(t.scan({ from: "r/3", to: "r/5", keysOnly: true })), "4"],
  "table.count": [(_, t) => t.count({ from: "r/5", to: "s" }), "6"],
  "table.query": [(_, t) => t.query("n", { is: 2 }).first(), "2"],
};

const isRefusal = (state) => typeof state === "string";
const plus = (row, field, by) => ({ ...row, [field]: (row?.[field] ?? 0) + by });

/** Each operation, in a transaction and on a value of the model. */
const OPERATIONS = {
  get: [async (tx, t, key) => (await tx.get(t, key)).value, (row) => row],
  put: [(tx, t, key, n) => tx.put(t, key, { n }), (_, n) => ({ n })],
  create: [(tx, t, key, n) => tx.create(t, key, { n }), (row, n) => (row ? "collision" : { n })],
  delete: [(tx, t, key) => tx.delete(t, key), () => undefined],
  clear: [(tx, t, key) => tx.deleteRange(t, { prefix: key.slice(0, -1) }), () => undefined],
  add: [(tx, t, key) => tx.add(t, key, 1, { at: "/n", create: true }), (row) => plus(row, "n", 1)],
  other: [(tx, t, key) => tx.add(t, key, 1, { at: "/m", create: true }), (row) => plus(row, "m", 1)],
  take: [
    (tx, t, key) => tx.add(t, key, -2, { at: "/n", min: 0 }),
    (row) => (row?.n >= 2 ? plus(row, "n", -2) : "missing or too low"),
  ],
  patch: [(tx, t, key, p) => tx.patch(t, key, { p }), (row, p) => (row ? { ...row, p } : "missing")],
  upsert: [(tx, t, key, u) => tx.patch(t, key, { u }, { create: true }), (row, u) => ({ ...row, u })],
};

test("ranges on one server", async (t) => {
  const peer = await solo(t);
  const [db, other] = [await connect(peer.http), await connect(peer.http)];
  const rooms = await db.createTable("rooms", { partition: "/", indexes: ["n"] });
  const theirs = other.table("rooms");
  const reset = () => {
    const batch = other.batch().deleteRange(theirs, { prefix: "" });
    for (const n of [1, 3, 5]) batch.put(theirs, `r/${n}`, { n });
    return batch.commit();
  };
  t.beforeEach(reset);

  /** Whether another client's writes, right after a read, make the transaction run again. */
  async function conflicts(read, write) {
    let runs = 0;
    await db.transact(async (tx) => {
      await read(tx, rooms);
      if (++runs === 1) await write();
      tx.put(rooms, "result/", 0);
    });
    await reset();
    return runs > 1;
  }

  for (const [name, [read, expected]] of Object.entries(READS)) {
    await t.test(`${name} conflicts with exactly the inserts that it would show`, async () => {
      let found = "";
      for (const n of [0, 2, 4, 6]) {
        if (await conflicts(read, () => theirs.put(`r/${n}`, { n }))) found += n;
      }
      assert.equal(found, expected);
    });
  }

  await t.test("deletions conflict, and blind updates do not", async () => {
    const update = (key) => async (tx) => {
      await tx.get(rooms, key);
      tx.add(rooms, "r/1", 1, { at: "/n" });
      tx.add(rooms, "r/1", 1, { at: "/n", max: 99 });
      tx.patch(rooms, "r/3", { seen: true });
    };
    const write = () => other.batch().put(theirs, "r/1", { n: 7 }).put(theirs, "r/3", {}).commit();
    assert.ok(await conflicts(READS.first[0], () => theirs.delete("r/1")));
    assert.ok(!(await conflicts(update("r/5"), write)));
    assert.ok(await conflicts(update("r/1"), write));
  });

  await t.test("more holds than a batch takes are widened", async () => {
    const terms = Array.from({ length: 130 }, (_, n) => 100 + n);
    const both = (tx, n) => [
      tx.count(rooms, { prefix: `r/${n}` }),
      tx.query(rooms, "n", { is: n }).first(),
    ];
    const read = (tx) => Promise.all(terms.flatMap((n) => both(tx, n)));
    assert.ok(await conflicts(read, () => theirs.put("x/", { n: 229 })));
  });

  for (const before of [undefined, { n: 3 }]) {
    await t.test(`all pairs on ${JSON.stringify(before)} keep their preconditions`, async () => {
      const names = Object.keys(OPERATIONS);
      const pairs = names.flatMap((a) => names.map((b) => [a, b]));
      const check = async (sequence) => {
        const key = `${sequence}/k`;
        if (before) await rooms.put(key, before);
        const states = [before];
        for (const [at, name] of sequence.entries()) {
          states.push(isRefusal(states[at]) ? states[at] : OPERATIONS[name][1](states[at], at + 1));
        }
        const error = await db
          .transact(async (tx) => {
            for (const [at, name] of sequence.entries()) {
              const read = await OPERATIONS[name][0](tx, rooms, key, at + 1);
              if (name === "get" && !isRefusal(states[at])) assert.deepEqual(read, states[at], key);
            }
          })
          .catch((error) => error);
        if (before && sequence[0] === "create") assert.equal(error?.name, "Collision", key);
        else if (isRefusal(states.at(-1))) assert.ok([404, 409].includes(error?.status), key);
        else assert.equal(error, undefined, key);
        assert.deepEqual((await rooms.get(key)).value, error ? before : states.at(-1), key);
      };
      const afterReads = pairs.map((pair) => ["get", ...pair]);
      const afterUndoing = names.map((name) => ["create", "delete", name]);
      const triples = [...afterReads, ...afterUndoing, ["create", "clear", "create"]];
      await Promise.all([...pairs, ...triples].map(check));
    });
  }

  await t.test("an own update has the result of the server", async () => {
    for (const [text, options] of [
      ['{"a":[1,{"b~/":2.0}],"id":12345678901234567890.5}', { at: "/a/1/b~0~1" }],
      ['{"a":[1]}', { at: "/a/1" }],
      ['{"a":{}}', { at: "/a/__proto__" }],
      ['{"a":{}}', { at: "/b/c" }],
      ["true", {}],
      ["1.5", {}],
      ["1.234567e18", {}],
      ["9223372036854775807", {}],
    ]) {
      await rooms.put("stored", new RawJson(text));
      const own = db.transact((tx) => {
        tx.put(rooms, "own", new RawJson(text));
        tx.add(rooms, "own", 1, options);
        return tx.get(rooms, "own");
      });
      const stored = rooms.add("stored", 1, options).then(() => rooms.get("stored"));
      const outcomes = [own, stored].map((row) => row.then((it) => it.text, (error) => error.kind));
      assert.equal(await outcomes[0], await outcomes[1]);
    }
  });

  await t.test("range reads see the earlier writes, across pages", async () => {
    const model = new Map(Array.from({ length: 1100 }, (_, n) => [`p/${1000 + n}`, n]));
    await model.entries().reduce((batch, row) => batch.put(rooms, ...row), db.batch()).commit();
    await db.transact(async (tx) => {
      tx.deleteRange(rooms, { from: "p/1010", to: "p/1020" });
      for (let n = 1010; n < 1020; n++) model.delete(`p/${n}`);
      for (const key of ["p/", "p/1015", "p/1519", "p/1519x", "p/1600", "p/2099", "p/9"]) {
        tx.add(rooms, key, 7);
        model.set(key, (model.get(key) ?? 0) + 7);
      }
      tx.delete(rooms, "p/1000");
      model.delete("p/1000");
      const sorted = [...model].sort(([a], [b]) => (a < b ? -1 : 1));
      for (const [reverse, limit] of [[false], [true], [false, 12], [true, 3]]) {
        const rows = await tx.scan(rooms, { prefix: "p/", reverse, limit }).toArray();
        const wanted = (reverse ? sorted.toReversed() : sorted).slice(0, limit);
        assert.deepEqual(rows.map(({ key, value }) => [key, value]), wanted);
      }
      assert.equal(await tx.count(rooms, { prefix: "p/" }), model.size);
    });
    const stored = await rooms.scan({ prefix: "p/" }).toArray();
    assert.deepEqual(new Map(stored.map(({ key, value }) => [key, value])), model);
  });

  await t.test("a query omits own deletions, and rejects own values", async () => {
    await db.transact(async (tx) => {
      tx.delete(rooms, "r/1");
      tx.deleteRange(rooms, { from: "r/5" });
      tx.put(rooms, "a/1", { n: 1 });
      assert.equal((await tx.query(rooms, "n", { prefix: "r/" }).first()).key, "r/3");
      await assert.rejects(tx.query(rooms, "n", { is: 1 }).first(), /before you write/);
    });
    assert.deepEqual(await keysOf(rooms.scan()), ["a/1", "r/3"]);
  });

  await t.test("a refusal without a conflict is an error", async () => {
    const refused = (write) => async (tx) => {
      await Promise.all([tx.count(rooms), tx.get(rooms, "r/2"), tx.query(rooms, "n").toArray()]);
      write(tx);
    };
    for (const [name, write] of [
      ["Collision", (tx) => tx.create(rooms, "r/1", {})],
      ["ChangeRefused", (tx) => tx.add(rooms, "r/1", 1, { at: "/n", max: 1 })],
    ]) {
      await assert.rejects(db.transact(refused(write), { tries: 1 }), { name });
    }
  });

  await t.test("a read-only transaction runs again only if a later range has changed", async () => {
    const counts = [];
    for (const key of ["s/", "r/"]) {
      await db.transact(async (tx) => {
        await tx.get(rooms, "a/");
        counts.push(await tx.count(rooms, { prefix: "r/" }));
        await theirs.put(key, 1);
      });
    }
    assert.deepEqual(counts, [3, 3, 4]);
  });

  await t.test("a range is deleted at one timestamp", async () => {
    await assert.rejects(rooms.deleteRange({ prefix: undefined }), { name: "Invalid" });
    const { time } = await rooms.deleteRange({ prefix: "r/", to: Uint8Array.of(114, 47, 51, 255) });
    assert.deepEqual([await rooms.count({ at: time - 1 }), await rooms.count({ at: time })], [3, 1]);
  });

  await t.test("only the function's own reads join, or else are rejected", async () => {
    const earlier = rooms.scan();
    const [written, ended] = [Promise.withResolvers(), Promise.withResolvers()];
    await earlier.first();
    const read = ({ promise }) => promise.then(async () => (await rooms.get("r/1")).value);
    const unrelated = read(written);
    const { later } = await db.transact(async (tx) => {
      tx.put(rooms, "r/1", "own");
      written.resolve();
      assert.deepEqual([await read(written), await unrelated], ["own", { n: 1 }]);
      assert.deepEqual((await rooms.get("r/1", { at: earlier.time })).value, { n: 1 });
      for (const call of [
        () => rooms.history("r/1").first(),
        () => rooms.download("r/1"),
        () => earlier.first(),
        () => rooms.watch().batches().next(),
        () => rooms.latest("r/1"),
        () => db.transact(() => {}),
        () => rooms.put("r/1", 0),
      ]) {
        await assert.rejects(call, { name: "Invalid" });
      }
      return { later: read(ended) };
    });
    await rooms.put("r/1", "later");
    ended.resolve();
    assert.equal(await later, "later");
  });

  await t.test("younger transactions wait for one that keeps losing", async () => {
    const rivals = Array.from({ length: 3 }, () => {
      const [start, ready] = [Promise.withResolvers(), Promise.withResolvers()];
      const quick = (tx) => ready.resolve(tx.add(rooms, "r/a", 1));
      return { start, ready, end: start.promise.then(() => db.transact(quick)) };
    });
    let runs = 0;
    await db.transact(async (tx) => {
      const { start, ready, end } = rivals[runs++];
      await tx.count(rooms);
      start.resolve();
      await (runs < 3 ? end : ready.promise.then(() => theirs.get("r/a")));
      tx.put(rooms, "r/b", runs);
    }, { timeout: 120_000 });
    await rivals[2].end;
    const [a, b] = await rooms.getMany(["r/a", "r/b"]);
    assert.ok(b.value === 3 && b.time < a.time);
  });

  await t.test("a slow transaction commits although another client keeps writing", async () => {
    const writes = [];
    await db.transact(async (tx) => {
      await tx.count(rooms);
      // The write conflicts, unless the server makes it wait.
      writes.push(theirs.add("r/c", 1));
      await Promise.race([writes.at(-1), setTimeout(500)]);
      tx.put(rooms, "r/d", writes.length);
    }, { timeout: 120_000 });
    await Promise.all(writes);
    const [c, d] = await rooms.getMany(["r/c", "r/d"]);
    assert.deepEqual([c.value, d.value], [writes.length, writes.length]);
  });
});

test("concurrent bookings of one slot in a cell have one winner", async (t) => {
  const db = await connect((await cell(t))[0].http);
  for (const partition of [undefined, "/"]) {
    const slots = await db.createTable(`slots${partition?.length}`, { partition, unique: ["slot"] });
    for (const slot of [1, 2]) {
      const book = (guest) =>
        db.transact(async (tx) => {
          const rows =
            slot === 1 ? tx.scan(slots, { prefix: "r/" }) : tx.query(slots, "slot", { is: 2 });
          if (await rows.first()) return 0;
          tx.create(slots, slot === 1 ? "r/1" : `${guest}/2`, { slot });
          tx.add(slots, "total/", 1);
          return 1;
        });
      assert.deepEqual((await Promise.all([..."abcdef"].map(book))).filter(Boolean), [1]);
    }
    assert.deepEqual([await slots.count(), (await slots.get("total/")).value], [3, 2]);
  }
});
