// The client against a cell of three while its peers are killed. BANK_SECONDS sets the duration.

import assert from "node:assert/strict";
import { randomInt } from "node:crypto";
import { test } from "node:test";
import { setTimeout as sleep } from "node:timers/promises";
import { Contention, OutcomeUnknown, Unavailable, connect } from "../src/index.js";
import { cell } from "./peers.js";

const SECONDS = Number(process.env.BANK_SECONDS ?? 20);
const ACCOUNTS = Array.from({ length: 100 }, (_, n) => `account ${n}`);
const sum = (rows) => rows.reduce((total, row) => total + row.value, 0);

/** Runs `step` in several loops for as long as `main` takes. */
async function during(main, ...steps) {
  let running = true;
  const loops = steps.map(async (step) => {
    while (running) await step();
  });
  const ends = await Promise.allSettled([main().finally(() => (running = false)), ...loops]);
  for (const end of ends) if (end.status === "rejected") throw end.reason;
}

test("a bank keeps its sum, and each transfer happens once", async (t) => {
  const peers = await cell(t);
  const db = await connect(peers[0].http, { timeout: 60_000 });
  const [bank, counters] = [db.table(1), db.table(2)];
  await ACCOUNTS.reduce((batch, key) => batch.put(bank, key, 100), db.batch()).commit();

  const balances = new Map(ACCOUNTS.map((key) => [key, 100]));
  const tally = { transfers: 0, additions: 0, unknown: 0, audits: 0, kills: 0 };
  const happened = async (write) => {
    try {
      await write;
      return true;
    } catch (error) {
      if (error instanceof Unavailable || error instanceof Contention) return false;
      if (!(error instanceof OutcomeUnknown)) throw error;
      tally.unknown++;
      return (await db.outcome(error.id)) !== null;
    }
  };
  // Short timeouts end during elections, which leaves outcomes unknown.
  const timeout = () => [10, 300, 10_000][randomInt(3)];
  const transfer = async () => {
    const first = randomInt(100);
    const [from, to] = [ACCOUNTS[first], ACCOUNTS[(first + randomInt(1, 100)) % 100]];
    const move = async (tx) => {
      const [payer, payee] = await Promise.all([tx.get(bank, from), tx.get(bank, to)]);
      tx.put(bank, from, payer.value - 1);
      tx.put(bank, to, payee.value + 1);
    };
    if (!(await happened(db.transact(move, { timeout: timeout() })))) return sleep(5);
    balances.set(from, balances.get(from) - 1).set(to, balances.get(to) + 1);
    tally.transfers++;
  };
  const add = async () => {
    if (await happened(counters.add("n", 1, { timeout: timeout() }))) tally.additions++;
    await sleep(5);
  };
  const audit = async () => {
    assert.equal(sum(await bank.scan({ slices: 4 }).toArray()), 10_000);
    const readAll = (tx) => Promise.all(ACCOUNTS.map((key) => tx.get(bank, key)));
    assert.equal(sum(await db.transact(readAll)), 10_000);
    tally.audits++;
    await sleep(200);
  };
  const kill = async () => {
    for (const end = Date.now() + 1000 * SECONDS; Date.now() < end; ) {
      await sleep(2000);
      const peer = peers[tally.kills++ % 3];
      await peer.kill();
      await sleep(1000);
      await peer.start();
    }
  };
  await during(kill, add, audit, ...Array(8).fill(transfer));

  t.diagnostic(JSON.stringify(tally));
  const rows = await bank.scan().toArray();
  assert.deepEqual(new Map(rows.map((row) => [row.key, row.value])), balances);
  assert.equal((await counters.get("n")).value, tally.additions);
  assert.ok(Object.values(tally).every((count) => count > 0), JSON.stringify(tally));
});

test("a watch has no gaps or duplicates through restarts and a resharding", async (t) => {
  const peers = await cell(t);
  const db = await connect(peers[0].http, { timeout: 60_000 });
  t.after(() => db.close());
  const table = db.table(1);
  const [written, seen, breaks] = [[], [], []];
  const watch = table.watch({ since: await table.now(), onBreak: (why) => breaks.push(why) });
  const follow = async () => {
    for await (const { key, time, value } of watch) {
      if (key === "end") return;
      seen.push(`${key} ${time} ${value}`);
    }
  };
  const write = async () => {
    const [key, value] = [`k${randomInt(20)}`, randomInt(1e9)];
    const { time } = await table.put(key, value);
    written.push(`${key} ${time} ${value}`);
    await sleep(10);
  };
  const disturb = async () => {
    for (const [index, peer] of peers.entries()) {
      await sleep(1000);
      await peer.kill(index === 1 ? "SIGTERM" : "SIGKILL");
      await peer.start();
    }
    await peers[0].command("atlas", "apply", "--spread", "1,2,3", "--cohorts", "4", "--yes");
    await sleep(500);
  };
  const finish = async () => {
    await during(disturb, write, write);
    // Historical changes arrive in key order, so the end marker must be in a later batch.
    for (let round = 0; round < 600 && seen.length < written.length; round++) await sleep(50);
    await table.put("end", 0);
  };
  await Promise.all([follow(), finish()]);

  t.diagnostic(`${seen.length} changes, ${breaks.length} breaks`);
  assert.deepEqual(seen.sort(), written.sort());
  assert.ok(breaks.length > 0 && written.length > 0);
});
