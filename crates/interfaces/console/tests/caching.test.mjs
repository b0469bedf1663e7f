// How Chromium's HTTP cache handles responses from the data port.

import assert from "node:assert/strict";
import { after, before, test } from "node:test";
import { ask, launch, solo, until } from "./support.mjs";

let browser, server, page;
before(async () => {
  [browser, server] = await Promise.all([launch(), solo()]);
  page = await browser.newPage();
  await page.goto(`${server.dataUrl}health/live`);
});
after(() => Promise.all([browser?.close(), server?.stop()]));

/** Fetches in the browser. `sent` is the number of bytes that came over the network. */
const get = (path, headers = {}) =>
  page.evaluate(
    async ([path, headers]) => {
      // The browser also fetches other resources, such as the icon, and reports each one later.
      const timing = new Promise((resolve) =>
        new PerformanceObserver((list, observer) => {
          const [entry] = list.getEntriesByName(new URL(path, location).href);
          if (!entry) return;
          observer.disconnect();
          resolve(entry);
        }).observe({ type: "resource" }),
      );
      const response = await fetch(path, { headers });
      const body = await response.json();
      const { transferSize: sent } = await timing;
      return { body, sent, time: response.headers.get("read-txclock") };
    },
    [path, headers],
  );

// Long enough to be compressed, and to tell a 304 from a 200 by its size.
const pad = Array.from({ length: 1000 }, (_, n) => Math.sin(n)).join();
const put = (key, price) => server.put(key, JSON.stringify({ price, pad }));

test("a current read is revalidated, and never returns historical data", async () => {
  await put("tea", 1);
  const { time, sent } = await get("/stock/tea");
  const again = await get("/stock/tea");
  assert.ok(again.body.price === 1 && 0 < again.sent && again.sent < sent / 4, `${again.sent} of ${sent}`);
  await put("tea", 2);
  for (const [headers, price] of [
    [{}, 2],
    [{ "Read-TxClock": time }, 1],
    [{}, 2],
  ]) {
    assert.equal((await get("/stock/tea", headers)).body.price, price);
  }
});

test("scans, counts, queries and missing rows follow every write", async () => {
  await ask(server.url, "PUT", "admin/tables/stock", JSON.stringify({ index: { price: "/price" } }));
  await until("the index", async () => (await fetch(`${server.dataUrl}stock?by=price&is=7`)).ok);
  for (const count of [0, 1, 2]) {
    assert.equal((await get("/stock?prefix=new")).body.length, count);
    assert.equal((await get("/stock?prefix=new&count")).body.count, count);
    assert.equal((await get("/stock?by=price&is=7")).body.length, count);
    assert.equal((await get("/stock/new1")).body.price, count === 2 ? 7 : undefined);
    await put(`new${count}`, 7);
  }
});
