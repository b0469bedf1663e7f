// Tokens, permissions, and attacks through other sites or stored values.

import assert from "node:assert/strict";
import { once } from "node:events";
import { createServer, get } from "node:http";
import { after, before, test } from "node:test";
import { ask, checkScreen, go, launch, open, press, sees, skein, solo, type } from "./support.mjs";

const HTML = "<img src=x onerror=alert(1)><script>alert(2)</script>";

let browser, server;
before(async () => ([browser, server] = await Promise.all([launch(), solo()])));
after(() => Promise.all([browser?.close(), server?.stop()]));

test("an open server returns 421 for an unknown host name", async () => {
  const [response] = await once(
    get(`${server.url}console/`, { headers: { Host: "evil.example" } }),
    "response",
  );
  assert.equal(response.resume().statusCode, 421);
});

test("the console does not appear in a frame", async (t) => {
  // A server for this machine only would reject the frame's request before the policy applies.
  const server = await solo(["--open"]);
  t.after(() => server.stop());
  const site = createServer((_, response) =>
    response.setHeader("Content-Type", "text/html").end(`<iframe src="${server.url}console/"></iframe>`),
  );
  await once(site.listen(0, "127.0.0.1"), "listening");
  t.after(() => site.close().closeAllConnections());
  const page = await browser.newPage();
  const refusal = page.waitForEvent("console", (message) => message.text().includes("frame-ancestors"));
  await page.goto(`http://127.0.0.1:${site.address().port}/`);
  await refusal;
  assert.equal(await page.frames()[1].locator("#app").count(), 0);
  await page.close();
});

test("keys, values and names of users are text, and a stored page does not open", async () => {
  await server.put(HTML, JSON.stringify({ [HTML]: 1 }));
  await server.put(HTML, JSON.stringify({ [HTML]: HTML }));
  await server.put("page", HTML, { "Content-Type": "text/html" });
  const page = await open(browser, server.url, "/changes");
  // Only a login service can give a user such a name, so the test puts it into the responses.
  await page.route(/pick=between|admin\/audit/, async (route) => {
    const response = await route.fetch();
    const body = (await response.text())
      .replaceAll(',"value":', `,"author":"${HTML}","value":`)
      .replaceAll('"open"', `"${HTML}"`);
    await route.fulfill({ response, body });
  });
  const row = `/row?${new URLSearchParams({ table: "stock", key: HTML })}`;
  for (const hash of [
    "/rows?table=stock",
    row,
    `${row}&diff=1`,
    "/row?table=stock&key=page",
    "/log?show=changes",
  ]) {
    await go(page, hash);
    await sees(page, hash.startsWith("/row?") ? `by ${HTML}` : HTML);
    assert.equal(await page.locator("main img, main script").count(), 0, hash);
  }
  assert.deepEqual(page.complaints, []);
  assert.equal((await page.goto(`${server.url}table/stock?key=page`)).status(), 403);
  await page.context().close();
});

test("a locked cell asks for a token, and names the permission that a change lacks", async () => {
  await server.put("apples", "1");
  await server.put("apples", "2");
  const user = (...words) => skein(["user", ...words, "--url", server.url], { SKEIN_DIR: server.dir });
  const [root, reader] = [
    await user("add", "root", "--grant", "all"),
    await user("add", "reader", "--grant", "read *; history *"),
  ];
  const page = await open(browser, server.url, "/row?table=stock&key=apples");
  await sees(page, "Sign in to Skein");
  for (const [token, text] of [
    ["wrong", "The token was rejected"],
    [reader, "Versions"],
  ]) {
    await checkScreen(page);
    await page.getByLabel("Token").fill(token);
    await page.keyboard.press("Enter");
    await sees(page, text);
    assert.equal(await page.getByText("Send the header").count(), 0);
  }

  async function isRefused(change) {
    const [response] = await Promise.all([
      page.waitForResponse(
        (it) => !["GET", "HEAD"].includes(it.request().method()) && !it.url().includes("batch-read"),
      ),
      change(),
    ]);
    assert.equal(response.status(), 403);
    await sees(page, /reader .*\bwrite\b/);
    await press(page, "Close");
  }
  await page.keyboard.press("j");
  await isRefused(() => page.keyboard.press("r"));
  await press(page, "Delete…");
  await isRefused(() => page.locator("dialog").getByRole("button", { name: "Delete" }).click());
  await page.keyboard.press("e");
  await type(page, "3");
  await isRefused(() => page.keyboard.press("Control+Enter"));
  await press(page, "Add to Changes");
  await go(page, "/changes");
  await isRefused(() => page.keyboard.press("c"));
  for (const [name, right] of [
    ["atlas", "observe"],
    ["schema", "observe"],
    ["access", "access"],
  ]) {
    await go(page, `/${name}`);
    await sees(page, new RegExp(`reader .*\\b${right}\\b`));
  }
  assert.equal(
    await (
      await ask(server.url, "GET", "table/stock?key=apples", undefined, { Authorization: `Bearer ${root}` })
    ).text(),
    "2",
  );

  await go(page, "/overview");
  await page.getByRole("link", { name: "Browse the rows" }).click();
  await sees(page, "apples");
  await user("revoke", "reader");
  await page.keyboard.press(".");
  await sees(page, "Your token has expired");

  const address = await skein(["console", "--print", "--url", server.url], { SKEIN_TOKEN: root });
  const signedIn = await open(browser, server.url, address.match(/#(token=\S+)/)[1]);
  await sees(signedIn, /Healthy(?! peers)/);
  assert.equal(signedIn.url(), `${server.url}console/#/overview`, "the token leaves the address");
  await go(signedIn, "/access");
  await sees(signedIn, "no token");
  await checkScreen(signedIn);
  assert.deepEqual(signedIn.complaints, []);
  await press(signedIn, "Sign out");
  await sees(signedIn, "Sign in to Skein");
});
