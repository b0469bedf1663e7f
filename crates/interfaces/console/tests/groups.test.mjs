// The Replication page, on two cells with links that the tests can cut.

import assert from "node:assert/strict";
import { once } from "node:events";
import { connect, createServer } from "node:net";
import { pipeline } from "node:stream";
import { after, before, test } from "node:test";
import { ask, checkScreen, click, go, launch, open, sees, solo, until } from "./support.mjs";

const sockets = new Set();
let isCut = false;
function cut() {
  isCut = true;
  for (const socket of sockets) socket.destroy();
}

async function proxyFor({ dataUrl }) {
  const proxy = createServer((socket) => {
    if (isCut) return socket.destroy();
    sockets.add(socket);
    pipeline(socket, connect(new URL(dataUrl).port, "127.0.0.1"), socket, () => sockets.delete(socket));
  });
  await once(proxy.listen(0, "127.0.0.1").unref(), "listening");
  return `http://127.0.0.1:${proxy.address().port}`;
}

const status = async (cell) => (await ask(cell.url, "GET", "admin/groups/shop/status")).json();
const put = (cell, path, body) =>
  ask(cell.dataUrl, "PUT", path, body, { "Content-Type": "application/json" });

let browser, ams, osl;
before(async () => {
  [browser, ams, osl] = await Promise.all([launch(), solo(["--cell", "0xA1"]), solo(["--cell", "0xB2"])]);
  const group = {
    cells: {
      ams: { cell: "0xA1", at: [await proxyFor(ams)] },
      osl: { cell: "0xB2", at: [await proxyFor(osl)] },
    },
    tables: [
      { table: "orders", writer: "ams" },
      { table: "carts", writer: "all" },
      { table: "users", key: "no/", end: "no0", writer: "ams" },
    ],
  };
  for (const { url } of [ams, osl]) {
    for (const [at, { table }] of group.tables.entries())
      await ask(url, "PUT", `admin/tables/${table}`, `{"id":"0x7${at}"}`);
    await ask(url, "PUT", "admin/groups/shop", JSON.stringify(group));
  }
  for (const cell of [ams, osl])
    await until("the copy", async () => (await status(cell)).links[0].completeUntil);
});
after(() => Promise.all([cut(), browser?.close(), ams?.stop(), osl?.stop()]));

test("a switchover moves one table, which is then marked as written elsewhere", async () => {
  const page = await open(browser, ams.url, "/groups");
  await page.getByRole("row", { name: /osl replicating [\d.]+ [mµ]?s/ }).waitFor();
  await sees(page, "No conflicts");
  await click(page, "Switch over…");
  await page.locator("dialog").getByLabel("Tables").selectOption("users");
  await click(page, "Switch over");
  await sees(page, "osl is now the writer for users");
  assert.deepEqual(
    (await status(osl)).ranges.map((it) => it.writer),
    ["ams", "all", "osl"],
  );
  await go(page, "/rows?table=users");
  await sees(page, 'osl is the writer for the keys from "no/", before "no0"');
  assert.deepEqual(await page.locator(".sections .chip").allInnerTexts(), ["partly written in osl"]);
  await go(page, "/row?table=users&key=no/ann");
  await sees(page, "Read-only in this cell");
  assert.deepEqual(page.complaints, []);
  await page.close();
});

test("a partition shows as a stall, and leaves a conflict and divergent writes to resolve", async () => {
  cut();
  await put(osl, "carts/a%2F%FF", '"loser"');
  await put(ams, "carts/a%2F%FF", '"winner"');
  for (const key of ["keep%20me", "discard"]) await put(ams, `orders/${key}`, '"<b>late</b>"');
  const page = await open(browser, osl.url, "/groups");
  await sees(page, "skein group failover shop --to osl --lost ams");
  await page.getByText("This list excludes ams").nth(1).waitFor();
  assert.equal(await page.getByText("No conflicts").count(), 0);
  await ask(osl.url, "POST", "admin/groups/shop/take-over?at=osl&lost=ams");
  isCut = false;
  for (const [list, length] of [
    ["strays", 2],
    ["conflicts", 1],
  ]) {
    await until(
      list,
      async () =>
        (await (await ask(osl.url, "GET", `admin/groups/shop/${list}`)).json()).entries.length === length,
    );
  }
  await page.reload();
  await sees(page, "<b>late</b>");
  await page.getByRole("row", { name: /carts \/ a\/\\xff ams.* osl/ }).waitFor();
  await checkScreen(page);
  for (const [name, action] of [
    ["keep me", "Reapply"],
    ["discard", "Drop"],
  ]) {
    await click(page.getByRole("row", { name }), `${action}…`);
    await click(page, action);
    await sees(page, action === "Drop" ? "Dropped the write" : "Reapplied the write");
  }
  await sees(page, "No divergent writes");
  assert.deepEqual(
    (await (await ask(osl.dataUrl, "GET", "orders")).json()).map((it) => it.key),
    ["keep me"],
  );
  await page.getByRole("link", { name: "View", exact: true }).click();
  assert.equal(await page.locator(".value").innerText(), '"loser"');
  assert.deepEqual(page.complaints, []);
});
