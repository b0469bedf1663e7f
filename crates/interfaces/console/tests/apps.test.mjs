// The Apps page, on a server with one app.

import assert from "node:assert/strict";
import { after, afterEach, before, test } from "node:test";
import { ask, checkScreen, go, launch, open, press, sees, solo } from "./support.mjs";

const SHOP = `
export const on = { pack: "shop@ordered", audit: "table stock" }
export function order(want, db) { db.log(want); db.emit("ordered", want) }
export function pack() {}
export function audit(change, db) { throw refuse(409, "<b>" + change.key + "</b> is wrong") }`;

let browser, server;
before(async () => {
  [browser, server] = await Promise.all([launch(), solo()]);
  await ask(server.url, "PUT", "admin/apps/shop", SHOP);
});
after(() => Promise.all([browser?.close(), server?.stop()]));
afterEach(() => Promise.all(browser.contexts().map((it) => it.close())));

test("an app shows its flow and its log, and its dead letters can be dropped and retried", async () => {
  const page = await open(browser, server.url, "/apps");
  await page.getByRole("link", { name: "shop" }).click();
  await sees(page, "No lines");
  await ask(server.dataUrl, "POST", "shop@order", '"<img src=x>"');
  await page.locator(".flow .rate").waitFor();
  await sees(page, /shop@pack [\d.]+\/s/);
  await sees(page, "<img src=x>");

  for (const key of ["apples", "pears"]) await server.put(key, "1");
  await sees(page, "2 dead letters");
  await sees(page, "<b>pears</b> is wrong");
  await checkScreen(page);
  await page.getByRole("row", { name: "pears" }).getByRole("button", { name: "Drop" }).click();
  await press(page, "Drop");
  await sees(page, "1 event dropped");
  await ask(server.url, "PUT", "admin/apps/shop", SHOP.replace(/throw.*/, 'db.log("saw " + change.key) }'));
  await press(page, "Retry all");
  await sees(page, "saw apples");
  await page.getByRole("region", { name: "Dead letters" }).waitFor({ state: "detached" });
  assert.equal(await page.getByText("saw pears").count(), 0);
  assert.deepEqual(page.complaints, []);
});

test("an app without code says that no worker is there", async () => {
  await ask(server.url, "PUT", "admin/apps/mail", '{"on":{"send":[]}}');
  const page = await open(browser, server.url, "/apps?app=mail");
  await sees(page, "No worker is connected");
  await go(page, "/apps");
  await sees(page, "external");
  await checkScreen(page);
});
