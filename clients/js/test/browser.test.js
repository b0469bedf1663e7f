// The common cases in Chromium, from a page on another origin.

import assert from "node:assert/strict";
import { basename } from "node:path";
import { test } from "node:test";
import { chromium } from "playwright-core";
import { cases } from "./cases.js";
import { solo } from "./peers.js";
import { stage } from "./stage.js";

const executablePath = process.env.CHROMIUM;

test("the common cases in Chromium", { skip: !executablePath }, async (t) => {
  const site = await stage(t, () => ({ status: 200, body: "A page" }));
  const peer = await solo(t, "--allow-origin", `http://${site.address}`);
  const browser = await chromium.launch({ executablePath });
  t.after(() => browser.close());
  const page = await browser.newPage();
  const path = `${import.meta.dirname}/cases.js`;
  await page.route("**/cases.js", (route) => route.fulfill({ path }));
  await page.route("**/client/*", (route) =>
    route.fulfill({ path: `${import.meta.dirname}/../src/${basename(route.request().url())}` }),
  );
  await page.goto(`http://${site.address}/`);

  for (const [index, name] of Object.keys(cases).entries()) {
    const run = async ([address, name, table]) => {
      const skein = await import("/client/index.js");
      const { cases } = await import("/cases.js");
      const db = await skein.connect(address);
      await cases[name]({ skein, db, t: db.table(table) });
    };
    await t.test(name, () => page.evaluate(run, [peer.http, name, index + 1]));
  }
});
