// The common cases in Chromium, with the copy of the client that the console serves.

import assert from "node:assert/strict";
import { test } from "node:test";
import { chromium } from "playwright-core";
import { cases } from "./cases.js";
import { solo } from "./peers.js";

const executablePath = process.env.CHROMIUM;

test("the common cases in Chromium", { skip: !executablePath }, async (t) => {
  const peer = await solo(t);
  const browser = await chromium.launch({ executablePath });
  t.after(() => browser.close());
  const page = await browser.newPage();
  const path = `${import.meta.dirname}/cases.js`;
  await page.route("**/console/cases.js", (route) => route.fulfill({ path }));
  await page.goto(`http://${peer.admin}/console/`);

  for (const [index, name] of Object.keys(cases).entries()) {
    const run = async ([name, table]) => {
      const skein = await import("/console/client/index.js");
      const { cases } = await import("/console/cases.js");
      const db = await skein.connect(location.origin);
      await cases[name]({ skein, db, t: db.table(table) });
    };
    await t.test(name, () => page.evaluate(run, [name, index + 1]));
  }
  const elsewhere = async () => (await import("/console/client/index.js")).connect("localhost:1");
  await assert.rejects(page.evaluate(elsewhere), /does not support CORS/);
});
