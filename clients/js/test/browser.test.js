// The common cases in Chromium, on the console's origin.

import assert from "node:assert/strict";
import { basename } from "node:path";
import { test } from "node:test";
import { chromium } from "playwright-core";
import { cases } from "./cases.js";
import { solo } from "./peers.js";
import { stage, written } from "./stage.js";

const executablePath = process.env.CHROMIUM;

test("the common cases in Chromium", { skip: !executablePath }, async (t) => {
  const peer = await solo(t);
  const browser = await chromium.launch({ executablePath });
  t.after(() => browser.close());
  const page = await browser.newPage();
  const path = `${import.meta.dirname}/cases.js`;
  await page.route("**/console/cases.js", (route) => route.fulfill({ path }));
  await page.route("**/console/client/*", (route) =>
    route.fulfill({ path: `${import.meta.dirname}/../src/${basename(route.request().url())}` }),
  );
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

  await t.test("a page can use a peer on another origin that allows it", async (t) => {
    const names = ["allow-origin", "allow-methods", "allow-headers", "expose-headers"];
    const cors = Object.fromEntries(names.map((name) => [`access-control-${name}`, "*"]));
    const other = await stage(t, () => ({ status: 200, headers: { ...written.headers, ...cors } }));
    const site = await stage(t, () => ({ status: 200, body: "A page" }));
    await page.goto(`http://${site.address}/`);
    const put = async (address) => {
      const db = await (await import("/console/client/index.js")).connect(address);
      return (await db.table(1).put("a", 1)).time;
    };
    assert.equal(await page.evaluate(put, other.address), 7);
  });
});
