// Concurrent operations in workflows, on a real server. A losing sleep lasts an hour, so a test
// that waits for one times out.

import assert from "node:assert/strict";
import { once } from "node:events";
import { writeFileSync } from "node:fs";
import { createServer } from "node:http";
import { test } from "node:test";
import { connect } from "../src/index.js";
import { solo } from "./peers.js";

const app = (host) => `
export const allow = { fetch: ["${host}"] }
const after = (flow, delay) => flow.sleep(delay).then(() => "timed out")
const pay = (flow, key) => flow.transaction("pay", (db) => (db.put("t", key, 1), "paid"))
const request = (flow, path, retry) => flow.step("request", async () => {
  if (!(await flow.fetch("http://${host}/" + path)).ok) throw new Error("down")
  return path
}, retry)

export async function prompt(_, flow) {
  return Promise.race([after(flow, "1h"), pay(flow, "prompt"), pay(flow, "loser")])
}
export async function deadline(path, flow) {
  const order = async () => (await request(flow, path, { delay: "1h" }), pay(flow, "loser"))
  return Promise.race([order(), after(flow, "500ms")])
}
export async function retries(_, flow) {
  const all = ["down/1", "up", "down/2"].map((it) => request(flow, it, { attempts: 3, delay: "1ms" }))
  return (await Promise.allSettled(all)).map((it) => it.value ?? it.reason.name)
}
export async function nap(delay, flow) {
  await flow.sleep(delay)
  return delay
}
export function reject() { refuse(409, "no") }
export async function calls(_, flow) {
  const first = await Promise.any([flow.call("nap", "1h"), flow.call("reject"), flow.call("nap", "1ms")])
  return [first, await Promise.race([flow.call("nap", "1h"), after(flow, "50ms")])]
}
export async function together(paths, flow) {
  return Promise.all(paths.map((it) => request(flow, it, { delay: "1ms" })))
}
export async function inOneStep(paths, flow) {
  const status = async (path) => (await flow.fetch("http://${host}/" + path)).status
  const all = await flow.step("all", () => Promise.all(paths.map(status)))
  return [all, await flow.step("race", () => Promise.race(["hang", "down"].map(status)))]
}
export async function fastest(_, flow) {
  const slow = request(flow, "hang").then(() => pay(flow, "loser"))
  const first = await Promise.race([slow, request(flow, "up")])
  return after(flow, "1ms").then(() => first)
}
export async function warn(_, flow) {
  const slow = request(flow, "meet/2/slow")
  await Promise.race([slow, after(flow, "50ms")])
  await flow.step("warn", () => flow.fetch("http://${host}/meet/2/warning"))
  return slow
}
export async function timers(_, flow) {
  const order = []
  await Promise.all(["30ms", "10ms", "20ms"].map((it) => flow.sleep(it).then(() => order.push(it))))
  return order
}`;

test("concurrent workflows", async (t) => {
  const requests = [];
  const meeting = [];
  const bank = createServer(({ url, headers }, response) => {
    requests.push({ url, key: headers["idempotency-key"] });
    if (url === "/once") {
      response.writeHead(requests.filter((it) => it.url === url).length === 1 ? 503 : 200).end();
    } else if (!url.startsWith("/meet/") && url !== "/hang") {
      response.writeHead(url === "/up" ? 200 : 503).end();
    }
    // The requests to /meet/N get their responses, the last one first, once N are open.
    if (url.startsWith("/meet/") && meeting.push(response) === Number(url.split("/")[2])) {
      for (const open of meeting.splice(0).reverse()) open.end();
    }
  });
  await once(bank.listen(0, "127.0.0.1"), "listening");
  t.after(() => bank.close().closeAllConnections());
  const peer = await solo(t);
  const db = await connect(peer.http, { timeout: 120_000 });
  const table = await db.createTable("t");
  writeFileSync(`${peer.folder}/app.js`, app(`127.0.0.1:${bank.address().port}`));
  await peer.command("app", "deploy", `${peer.folder}/app.js`);
  const call = (handler, input) => db.call("app", handler, input);

  await t.test("a step wins against a sleep, and a deadline stops retries and requests", async () => {
    assert.equal(await call("prompt"), "paid");
    for (const path of ["down", "hang"]) assert.equal(await call("deadline", path), "timed out");
    assert.deepEqual((await table.scan().toArray()).map((it) => it.key), ["prompt"]);
    assert.match(JSON.stringify(await peer.command("app", "log", "app")), /may have taken effect/);
  });

  await t.test("each step keeps its attempts and its idempotency key", async () => {
    assert.deepEqual(await call("retries"), ["StepFailed", "up", "StepFailed"]);
    for (const url of ["/down/1", "/down/2"]) {
      const keys = requests.filter((it) => it.url === url).map((it) => it.key);
      assert.deepEqual(keys, [keys[0], keys[0], keys[0]]);
    }
  });

  await t.test("the requests of steps are open together, each once and with its own key", async () => {
    const paths = ["meet/3", "once", "meet/3", "meet/3"];
    assert.deepEqual(await call("together", paths), paths);
    const keys = requests.filter((it) => it.url === "/meet/3").map((it) => it.key);
    assert.deepEqual([keys.length, new Set(keys).size], [3, 3]);
    assert.deepEqual(await call("inOneStep", ["meet/2", "meet/2"]), [[200, 200], 503]);
  });

  await t.test("the fastest step wins, and a loser's request survives until it is awaited", async () => {
    assert.equal(await call("fastest"), "up");
    assert.deepEqual(await table.scan({ prefix: "loser" }).toArray(), []);
    assert.equal(await call("warn"), "meet/2/slow");
    assert.equal(requests.filter((it) => it.url === "/meet/2/slow").length, 1);
  });

  await t.test("calls and sleeps end in their own time", async () => {
    assert.deepEqual(await call("calls"), ["1ms", "timed out"]);
    assert.deepEqual(await call("timers"), ["10ms", "20ms", "30ms"]);
  });
});
