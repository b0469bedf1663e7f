// The client against one real server.

import assert from "node:assert/strict";
import { readFileSync } from "node:fs";
import { test } from "node:test";
import * as skein from "../src/index.js";
import { cases } from "./cases.js";
import { command, solo } from "./peers.js";

test("the common cases in Node", async (t) => {
  const peer = await solo(t);
  let table = 0;
  for (const options of [{}, { fetch, cacheBytes: 1 << 20 }]) {
    const db = await skein.connect(peer.http, options);
    for (const [name, run] of Object.entries(cases)) {
      await t.test(name, () => run({ skein, db, t: db.table(++table) }));
    }
    db.close();
  }
});

test("rows name their authors, and a revoked token leaves an outcome unknown", async (t) => {
  const peer = await solo(t);
  await peer.command("table", "create", "stock");
  const token = await peer.command("user", "add", "root", "--grant", "all");
  const ann = await peer.command("user", "add", "ann", "--grant", "read stock; write stock");
  await assert.rejects(skein.connect(peer.http), { name: "Refused", status: 401 });
  const stock = (await skein.connect(peer.http, { token })).table("stock");

  for (const routing of [true, false]) {
    const own = routing ? ann : await peer.command("user", "token", "ann");
    const losing = async (url, init) => {
      const response = await fetch(url, init);
      if (init.method !== "PUT" || !response.ok) return response;
      await peer.command("user", "revoke", "ann");
      throw new Error("the response is lost");
    };
    const db = await skein.connect(peer.http, { token: own, fetch: losing, routing });
    await assert.rejects(db.table("stock").put("a", routing), { name: "OutcomeUnknown" });
    await assert.rejects(db.table("stock").put("b", 1), { name: "Refused", status: 401 });
    for (const row of [await stock.get("a"), ...(await stock.scan().toArray())]) {
      assert.deepEqual([row.value, row.author], [routing, "ann"]);
    }
  }
});

test("TLS trusts the given CA, and no other", async (t) => {
  const { folder } = await solo(t);
  await command(["cert", "ca", folder]);
  await command(["cert", "peer", "--ca", folder, "--name", "127.0.0.1", "1"]);
  const [ca, own] = [`${folder}/ca.pem`, `${folder}/peer-0000000000000001`];
  const files = ["--http-tls-cert", `${own}.pem`, "--http-tls-key", `${own}.key`];
  const url = `https://${(await solo(t, ...files)).http}`;
  for (const given of [ca, readFileSync(ca, "utf8")]) {
    const db = await skein.connect(url, { ca: given });
    await (await db.createTable("stock", { existOk: true })).put("a", 1);
  }
  await assert.rejects(skein.connect(url, { timeout: 1000 }), /certificate/);
  await assert.rejects(skein.connect(url, { ca: `${folder}/none` }), { name: "Invalid" });
});
