// The client against two cells of a replication group.

import assert from "node:assert/strict";
import { writeFileSync } from "node:fs";
import { test } from "node:test";
import { z } from "zod";
import { connect } from "../src/index.js";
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
