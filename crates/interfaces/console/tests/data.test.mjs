// Large values, indexes and compressed responses, on one server.

import assert from "node:assert/strict";
import { execSync } from "node:child_process";
import { createHash, randomBytes } from "node:crypto";
import { readFileSync, writeFileSync } from "node:fs";
import { dirname } from "node:path";
import { after, afterEach, before, test } from "node:test";
import { ask, checkScreen, go, launch, open, press, sees, skein, solo, type, until } from "./support.mjs";

const FILM = randomBytes(17 << 20);
const VIDEO = { "Content-Type": "video/mp4" };

let browser, server;
before(async () => ([browser, server] = await Promise.all([launch(), solo()])));
after(() => Promise.all([browser?.close(), server?.stop()]));
afterEach(async () => {
  const complaints = browser.contexts().flatMap((it) => it.pages().flatMap((page) => page.complaints));
  await Promise.all(browser.contexts().map((it) => it.close()));
  assert.deepEqual(
    complaints.filter((it) => !/status of (40[13]|416|503)/.test(it)),
    [],
  );
});

const hash = (bytes) => createHash("sha256").update(bytes).digest("hex");
const button = (page, name) => page.getByRole("button", { name, exact: true });
const setTable = (name, settings) => ask(server.url, "PUT", `admin/tables/${name}`, JSON.stringify(settings));

async function assertFilm(key) {
  const response = await ask(server.url, "GET", `table/stock?key=${key}`);
  const found = [response.headers.get("Content-Type"), hash(Buffer.from(await response.arrayBuffer()))];
  assert.deepEqual(found, ["video/mp4", hash(FILM)]);
}

test("a large value shows its size and type, has no editor, and is streamed into a file", async () => {
  await server.put("film", FILM, VIDEO);
  const page = await open(browser, server.url, "/rows?table=stock");
  await sees(page, "video/mp4, 17 MiB");
  await go(page, "/row?table=stock&key=film&edit=1");
  await sees(page, "video/mp4 · 17 MiB");
  assert.equal(await page.locator("skein-editor").or(button(page, "Edit")).count(), 0);
  await checkScreen(page);

  // A test cannot operate the browser's own dialog, so it hands the page a private file.
  await page.evaluate(async () => {
    window.file = await (await navigator.storage.getDirectory()).getFileHandle("film", { create: true });
    window.showSaveFilePicker = async () => window.file;
  });
  await press(page, "Download");
  await sees(page, "Downloaded film");
  const saved = await page.evaluate(async () => [
    ...new Uint8Array(await crypto.subtle.digest("SHA-256", await (await file.getFile()).arrayBuffer())),
  ]);
  assert.equal(Buffer.from(saved).toString("hex"), hash(FILM));

  await page.evaluate(() => (window.showSaveFilePicker = undefined));
  await press(page, "Download");
  const cwd = dirname(server.dir);
  execSync(`${await page.locator("dialog pre").innerText()} -s`, { cwd });
  assert.equal(hash(readFileSync(`${cwd}/value`)), hash(FILM));
});

test("a large file is uploaded, and restored from the history with all its bytes", async () => {
  const path = `${dirname(server.dir)}/clip.mp4`;
  writeFileSync(path, FILM);
  const page = await open(browser, server.url, "/row?table=stock&key=clip");
  await page.locator("input[type=file]").setInputFiles(path);
  await sees(page, "Saved clip.mp4");
  await assertFilm("clip");

  await server.put("clip", "1");
  await page.reload();
  await press(page, "Difference");
  await sees(page, "A large value: video/mp4");
  await page.locator(".timeline button", { hasText: "17 MiB" }).click();
  await press(page, "Restore this version");
  await sees(page, "Restored the version");
  await assertFilm("clip");
});

test("a waiting edit does not replace a value that has become large", async () => {
  await server.put("grown", "1");
  const page = await open(browser, server.url, "/row?table=stock&key=grown&edit=1");
  await type(page, "2");
  await press(page, "Add to Changes");
  await sees(page, "an uncommitted edit");
  await server.put("grown", FILM, VIDEO);
  await go(page, "/changes");
  await press(page, "Commit 1 row");
  await sees(page, "A large value: video/mp4");
  assert.equal(await button(page, "Keep my edit").count(), 0);
  await assertFilm("grown");
});

test("rows are found by an index, page by page", async () => {
  await setTable("orders", { index: { tags: "/tags" } });
  const rows = Array.from({ length: 120 }, (_, n) => ({
    table: "orders",
    key: `k${`${n}`.padStart(3, "0")}`,
    op: "update",
    value: { tags: n < 110 ? "open" : ["a & b", "c"] },
  }));
  await ask(server.url, "POST", "batch-write", JSON.stringify(rows));
  await until("the index", async () => (await fetch(`${server.url}table/orders?by=tags&count`)).ok);
  const page = await open(browser, server.url, "/rows?table=orders");
  await page.getByLabel("Find by").selectOption("tags");
  await until("both elements", async () => (await page.getByRole("link", { name: "k119" }).count()) === 2);
  await page.getByLabel("Value is").fill("open");
  await sees(page, "k099");
  await button(page, "Next page").click();
  await sees(page, "10 rows as of");
  await page.getByLabel("Value is").fill("a & b");
  await sees(page, "k110");
  await button(page, "Live").click();
  await ask(server.url, "PUT", "table/orders?key=new", '{"tags":"a & b"}', {
    "Content-Type": "application/json",
  });
  await sees(page, "11 rows as of");
  await checkScreen(page);
});

test("the schema shows the states of indexes, and an edit of its compressed text keeps them", async () => {
  await setTable("users", {});
  for (const key of "ab") await ask(server.url, "PUT", `table/users?key=${key}`, Buffer.from('{"mail":1}'));
  await setTable("users", { index: { city: "/address/city" }, unique: { mail: "/mail" }, compress: "zstd" });
  const schema = async () => (await ask(server.url, "GET", "admin/schema")).text();
  await ask(server.url, "PUT", "admin/schema", `${await schema()}\n// ${"long ".repeat(300)}\n`);
  const table = async () => (await ask(server.url, "GET", "admin/tables/users")).json();
  await until("the index", async () => (await table()).indexes.city === "ready");
  const [{ settings }, text] = [await table(), await schema()];
  assert.match((await ask(server.url, "GET", "admin/schema")).headers.get("ETag"), /^W\//);

  const page = await open(browser, server.url, "/schema");
  const line = await page.getByRole("row", { name: "users" }).innerText();
  assert.match(line, /city: \/address\/city\s+ready\s+mail: unique \/mail\s+not ready[^]*compress: zstd/);
  await checkScreen(page);
  await page.locator(".cm-content").click();
  await page.keyboard.press("Control+End");
  await page.keyboard.insertText("// edited");
  await press(page, "Save");
  await sees(page, "The schema was saved");
  assert.deepEqual([(await table()).settings, await schema()], [settings, `${text}// edited`]);
});

// The last test, because the server has users from here on.
test("a user who may only get rows sees the size of a large value", async () => {
  await server.put("only", FILM, VIDEO);
  const env = { SKEIN_ADMIN_URL: server.url, SKEIN_DIR: server.dir };
  await skein(["user", "add", "root", "--grant", "all"], env);
  const token = await skein(["user", "add", "ann", "--grant", "get stock"], env);
  const page = await open(browser, server.url, "/row?table=stock&key=only");
  await page.evaluate((token) => sessionStorage.setItem("token", token), token);
  await page.reload();
  await sees(page, "video/mp4 · 17 MiB");
  await sees(page, "History unavailable");
});
