// The Apps page, on one server.

import assert from "node:assert/strict";
import { after, afterEach, before, test } from "node:test";
import { ask, checkScreen, click, go, launch, open, press, sees, solo, until } from "./support.mjs";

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

const SAGA = `
export async function checkout(order, flow) {
  await flow.transaction("reserve", () => "<i>reserved</i>")
  await flow.transaction("pay", (db) => {
    if (!db.get("bank", order)) throw new Error("the bank is closed")
    return "paid"
  }, { delay: "1h", maxDelay: "1h" })
}`;

test("a stalled handler leads to its events and their steps, which can be retried and cancelled", async () => {
  await ask(server.url, "PUT", "admin/tables/bank");
  await ask(server.url, "PUT", "admin/apps/saga", SAGA);
  for (const key of ["one", "two", "three"])
    await ask(server.dataUrl, "POST", `saga@checkout/${key}`, key, { Prefer: "respond-async" });
  const events = async () => (await (await ask(server.url, "GET", "admin/apps/saga/events")).json()).items;
  await until("three failures", async () => (await events()).filter((it) => it.attempts).length === 3);
  const page = await open(browser, server.url, "/changes");
  // Instead of waiting for a minute, age the events in the response.
  await page.route(/saga\/status/, async (route) => {
    const json = await (await route.fetch()).json();
    json.handlers.checkout.oldestSeconds *= 1e6;
    json.handlers.checkout.failedPerSecond = 0;
    await route.fulfill({ json });
  });
  await go(page, "/apps?app=saga");
  await page.locator(".flow .bad", { hasText: "stalled" }).waitFor();
  await page.locator(".log .error", { hasText: "the bank is closed" }).first().waitFor();
  await page.getByRole("link", { name: "See its events" }).click();
  await page.unrouteAll({ behavior: "wait" });
  await sees(page, "1 failed attempt");
  await checkScreen(page);

  await click(page.getByRole("row", { name: "checkout two" }), "Cancel…");
  await click(page, "Cancel the event");
  await sees(page, "Cancelled the event");
  await page.getByRole("row", { name: "checkout three" }).getByRole("link").click();
  await click(page, "Cancel the run…");
  await click(page, "Cancel the run");
  await sees(page, "checkout: cancelled");
  await page.goBack();
  await page.getByRole("row", { name: "checkout one" }).getByRole("link").click();
  await sees(page, "checkout: running");
  await checkScreen(page);
  await ask(server.dataUrl, "PUT", "bank/one", "open");
  await click(page, "Retry now");
  await sees(page, "checkout: succeeded");
  assert.deepEqual(await page.locator(".steps pre").allInnerTexts(), ['"<i>reserved</i>"', '"paid"']);

  // The server may return empty pages before the end of a list.
  await page.route(/runs\?since/, (route) => route.fulfill({ json: { items: [], next: "%00" } }), {
    times: 6,
  });
  await page.getByRole("link", { name: "Runs" }).click();
  await sees(page, "0 runs on this page; more may follow");
  await click(page, "Next page");
  await sees(page, "3 runs on this page");
  assert.deepEqual(await page.locator("tbody .badge").allInnerTexts(), ["succeeded", "failed", "cancelled"]);
  assert.deepEqual(page.complaints, []);
});

test("an app shows its code, and can be rolled back", async () => {
  for (const word of ["first", "second"])
    await ask(server.url, "PUT", "admin/apps/echo", `export function say() { return "${word}" }`);
  const page = await open(browser, server.url, "/apps?app=echo&show=code");
  await sees(page, 'return "second"');
  await click(page, "Roll back…");
  await click(page, "Roll back");
  await sees(page, 'return "first"');
});
