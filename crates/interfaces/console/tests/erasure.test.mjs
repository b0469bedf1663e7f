// Erasing a prefix or a table.

import assert from "node:assert/strict";
import { test } from "node:test";
import { ask, checkScreen, click, launch, open, sees, solo } from "./support.mjs";

test("a prefix and then the table are erased with their history, after typing its name", async (t) => {
  const [server, browser] = await Promise.all([solo(), launch()]);
  t.after(() => Promise.all([browser.close(), server.stop()]));
  for (const key of ["a&c/1", "a&c/1", "bolt/1"]) await server.put(key, "1");
  const versions = async () =>
    (await (await ask(server.url, "GET", "table/stock?pick=between")).json()).map((it) => it.key);
  const page = await open(browser, server.url, "/rows?table=stock&prefix=a%26c/");
  const dialog = page.locator("dialog");
  async function confirm(name) {
    await dialog.getByLabel("Table name").fill(name);
    await click(dialog, "Erase");
  }

  await click(page, "Erase…");
  await confirm("yes");
  await dialog.getByText("The name does not match").waitFor();
  await checkScreen(page);
  assert.deepEqual(await versions(), ["a&c/1", "a&c/1", "bolt/1"]);

  // A single server finishes too quickly to show an obstacle.
  await page.route("**/admin/erasures/*", (route) => {
    const id = route.request().url().split("/").pop();
    return route.fulfill({ json: { id, done: false, waitingFor: ["peer 2"], notes: [] } });
  });
  await confirm("stock");
  await sees(page, 'Erased the rows of stock that begin with "a&c/"');
  await sees(page, "Waiting for peer 2.");
  assert.deepEqual(await versions(), ["bolt/1"]);
  await page.unrouteAll();
  await sees(page, "The data has left the disks.", 120_000);

  await page.getByLabel("Key prefix").fill("");
  await page.getByLabel("From key").fill("b");
  assert.ok(await page.getByRole("button", { name: "Erase…" }).isDisabled());
  await page.getByLabel("From key").fill("");
  await click(page, "Erase…");
  await confirm("stock");
  await sees(page, "Erased all rows of stock");
  assert.deepEqual(await versions(), []);
  assert.deepEqual(page.complaints, []);
});
