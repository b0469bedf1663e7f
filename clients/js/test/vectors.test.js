// The vectors that all clients share. clients/vectors/README.md has their format.

import assert from "node:assert/strict";
import { readFileSync } from "node:fs";
import { describe, test } from "node:test";
import { z } from "zod";
import { anchorOf, rowHash, withAnchor } from "../src/hash.js";
import { connect } from "../src/index.js";
import { stage, written } from "./stage.js";

const folder = process.env.SKEIN_VECTORS ?? `${import.meta.dirname}/../../vectors`;
const load = (name) => JSON.parse(readFileSync(`${folder}/${name}.json`, "utf8"));

test("rows and transaction IDs have the shared hashes", () => {
  const { rows, anchors, anchored } = load("hash");
  for (const { table, hex, hash } of rows) {
    assert.equal(rowHash(BigInt(table), Buffer.from(hex, "hex")), hash);
  }
  for (const { id, anchor } of anchors) assert.equal(anchorOf(id), anchor);
  for (const { id, anchor, result } of anchored) assert.equal(withAnchor(id, anchor), result);
});

test("keys have the shared spelling", async (t) => {
  const peer = await stage(t, () => written);
  const db = await connect(peer.address);
  for (const { hex, query, member } of load("keys")) {
    for (const key of [Buffer.from(hex, "hex"), member.key].filter((it) => it !== undefined)) {
      await db.table("t").delete(key);
      assert.equal(peer.asked.at(-1).url, `/table/t?key=${query}`);
      await db.batch().delete(db.table("t"), key).commit();
      const sent = JSON.parse(peer.asked.at(-1).body);
      assert.deepEqual(sent, [{ table: "t", ...member, op: "delete" }]);
    }
  }
});

test("instants have the shared text", async (t) => {
  const peer = await stage(t, () => written);
  const db = await connect(peer.address);
  for (const { given, text } of load("times")) {
    await db.table("t", { model: z.coerce.date() }).put("a", given);
    assert.equal(JSON.parse(peer.asked.at(-1).body), text);
    await db.table("t").patch("a", { at: [new Date(given)] });
    assert.deepEqual(JSON.parse(peer.asked.at(-1).body), { at: [`${text.slice(0, -4)}000Z`] });
    await assert.rejects(db.table("t").put(new Date(given), 1), { name: "Invalid" });
  }
});

/** Makes the call of a case, and notes what it returns. */
async function perform(db, { op, value, at, unchanged, by, id, steps, tries, since }, result) {
  const table = db.table("t");
  const calls = {
    get: () => table.get("a", { at }).then((row) => ({ ...row, value: row.value ?? null })),
    put: () => table.put("a", value, { unchanged }),
    create: () => table.create("a", value),
    add: async () => ({ value: await table.add("a", by) }),
    batch: () => db.batch().put(table, "a", value).commit({ id }),
    outcome: async () => ({ time: await db.outcome(id) }),
    transact: () =>
      db.transact(async (tx) => {
        result.runs = (result.runs ?? 0) + 1;
        const values = [];
        for (const [step, ...rest] of steps) {
          const row = await tx[step](table, ...rest);
          if (row) values.push(row.value ?? null);
        }
        return { values };
      }, { tries }),
    async watch() {
      result.changes = [];
      for await (const { key, time, value } of table.watch({ since })) {
        result.changes.push([key, time, value ?? null]);
      }
    },
  };
  Object.assign(result, await calls[op]());
}

function matches(wanted, asked, labels) {
  const has = (members, get) => Object.entries(members ?? {}).every(([k, v]) => get(k) === v);
  const ops = new Map(asked.path === "/batch-write" ? JSON.parse(asked.body).map(pair) : []);
  const fits =
    wanted?.method === asked.method &&
    wanted.path === asked.path &&
    has(wanted.query, (name) => asked.query.get(name)) &&
    has(wanted.headers, (name) => asked.headers[name] ?? null) &&
    has(wanted.ops, (key) => ops.get(key)) &&
    Object.keys(wanted.ops ?? {}).length === ops.size;
  if (!fits || !wanted.id) return fits;
  const id = asked.headers["transaction-id"];
  if (id && !labels.has(id) && ![...labels.values()].includes(wanted.id)) labels.set(id, wanted.id);
  return labels.get(id) === wanted.id;
}

const pair = ({ key, op }) => [key, op];

async function play(t, { call, exchanges, optional = [], deadlineMillis, result: wanted }, fetch) {
  const [left, labels, unexpected] = [[...exchanges], new Map(), []];
  const peer = await stage(t, (asked) => {
    if (matches(left[0]?.request, asked, labels)) return left.shift().answer;
    const other = optional.find(({ request }) => matches(request, asked, labels));
    if (!other) unexpected.push(asked);
    return other?.answer ?? { status: 400, problem: "unexpected" };
  });
  const db = await connect(peer.address, { timeout: deadlineMillis, fetch });
  const result = {};
  await perform(db, call, result).catch((error) => {
    Object.assign(result, error, { error: error.name, id: labels.get(error.id), why: error.stack });
  });
  db.close();
  assert.deepEqual(unexpected, []);
  assert.equal(result.error, wanted.error, result.why);
  assert.deepEqual(left, []);
  for (const [name, value] of Object.entries(wanted)) assert.deepEqual(result[name], value, name);
}

for (const [way, sender] of [["node:http", undefined], ["fetch", fetch]]) {
  for (const file of ["problems", "retries", "transactions", "watch"]) {
    describe(`${file} over ${way}`, () => {
      for (const each of load(file)) test(each.name, (t) => play(t, each, sender));
    });
  }
}
