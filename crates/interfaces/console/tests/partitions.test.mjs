// Partitioned tables, and the operations on a prefix.

import assert from "node:assert/strict";
import { test } from "node:test";
import { ask, checkScreen, click, go, launch, open, sees, solo, until } from "./support.mjs";

test("a partition is created, listed, queried, deleted and rewound", async (t) => {
  const [server, browser] = await Promise.all([solo(), launch()]);
  t.after(() => Promise.all([browser.close(), server.stop()]));
  const keys = async () =>
    (await (await ask(server.url, "GET", "table/tickets?keys")).json()).map((it) => it.key);
  const page = await open(browser, server.url, "/schema");
  await page.getByLabel("New table name").fill("tickets");
  await page.getByLabel("Partition separator").fill("/");
  await click(page, "Create");
  await sees(page, "Created the table tickets");
  assert.match(await page.getByRole("row", { name: "tickets" }).innerText(), /partition: "?\//);

  const rows = ["acme/1", "acme/2", "bolt/1"].map((key) => ({
    table: "tickets",
    key,
    op: "put",
    value: { n: 1 },
  }));
  await ask(server.url, "POST", "batch-write", JSON.stringify(rows));
  await ask(server.url, "PATCH", "admin/tables/tickets", '{"index":{"n":"/n"}}');
  await go(page, "/load");
  const largest = page.getByRole("region", { name: "Largest partitions" }).locator("tbody tr").first();
  assert.match(await largest.innerText(), /acme\/\s+0\s+2/);
  await checkScreen(page);

  await until("the index", async () => (await fetch(`${server.url}table/tickets?by=n`)).ok);
  await largest.getByRole("link").click();
  await sees(page, "partitioned at");
  await page.getByLabel("Find by").selectOption("n");
  await sees(page, "ordered by the index n");
  await sees(page, "2 rows as of");
  assert.ok(await page.getByRole("button", { name: "Delete by prefix…" }).isDisabled());
  await page.getByLabel("Find by").selectOption("");
  await click(page, "Delete by prefix…");
  await page.locator("dialog").getByText("2 rows").waitFor();
  await click(page.locator("dialog"), "Delete");
  await sees(page, "Deleted 2 rows");
  assert.deepEqual(await keys(), ["bolt/1"]);
  await checkScreen(page);

  // Neither the rewind nor its undo may touch another tenant.
  await ask(server.url, "PUT", "table/tickets?key=bolt/2", "1");
  await page.getByText("Rewind to before the deletion…").click();
  await click(page, "Rewind…");
  await click(page.locator("dialog"), "Rewind");
  await sees(page, "2 rows of tickets rewound");
  assert.deepEqual(await keys(), ["acme/1", "acme/2", "bolt/1", "bolt/2"]);
  await ask(server.url, "PUT", "table/tickets?key=bolt/3", "1");
  await page.getByLabel("Key prefix").fill("");
  await click(page, "Undo");
  await click(page.locator("dialog"), "Rewind");
  await until("the undo", async () => !(await keys()).includes("acme/1"));
  assert.deepEqual(await keys(), ["bolt/1", "bolt/2", "bolt/3"]);
  assert.deepEqual(page.complaints, []);
});
