// The client against two cells of a replication group.

import assert from "node:assert/strict";
import { writeFileSync } from "node:fs";
import { test } from "node:test";
import { z } from "zod";
import { WrongCell, connect } from "../src/index.js";
import { solo } from "./peers.js";

test("latest returns the newest version, and names the missing cells", async (t) => {
  const [ams, osl] = [await solo(t, "--cell", "0xA1"), await solo(t, "--cell", "0xB2")];
  const cells = {
    ams: { cell: "0xA1", at: [`http://${ams.http}`] },
    osl: { cell: "0xB2", at: [`http://${osl.http}`] },
  };
  const file = `${ams.folder}/shop.json`;
  writeFileSync(file, JSON.stringify({ cells, tables: [{ table: "carts", writer: "all" }] }));
  for (const peer of [ams, osl]) {
    await peer.command("table", "create", "carts", "--id", "1");
    await peer.command("group", "apply", file);
  }
  const there = (await connect(ams.http)).table("carts");
  const model = z.array(z.coerce.string());
  const here = (await connect(osl.http)).table("carts", { model });
  const latest = async (tries = 20) => {
    const found = await here.latest("a b");
    return found.missing.length && tries ? latest(tries - 1) : found;
  };
  await there.put("a b", [1]);
  assert.deepEqual((await latest()).value, ["1"]);
  await there.delete("a b");
  assert.equal((await latest()).exists, false);
  await ams.kill();
  assert.deepEqual((await here.latest("a b")).missing, ["ams"]);
});

test("behind a proxy, a client stays in its cell and orders its writes", async () => {
  let cell = "0xa1";
  /** @type {Headers[]} */
  const sent = [];
  /** @param {unknown} _ @param {RequestInit} [init] */
  const fetch = async (_, init) => {
    sent.push(new Headers(init?.headers));
    const times = { "value-txclock": "5", "read-txclock": "7", "origin-txclock": "5@0x1" };
    return new Response("1", { headers: { cell, "content-type": "application/json", ...times } });
  };
  const orders = (await connect("localhost:7070", { fetch, routing: false })).table("orders");
  await orders.get("a");
  await orders.put("a", 2);
  assert.deepEqual([sent.at(-1)?.get("cell"), sent.at(-1)?.get("after-txclock")], ["0xa1", "7"]);
  cell = "0xb2";
  await assert.rejects(orders.get("a"), WrongCell);
});
