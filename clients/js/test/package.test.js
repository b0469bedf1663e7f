// The packed tarball: its form, its types, and the examples of the README.

import assert from "node:assert/strict";
import { execFileSync } from "node:child_process";
import { readFileSync, readdirSync, writeFileSync } from "node:fs";
import { test } from "node:test";
import { solo } from "./peers.js";

const root = `${import.meta.dirname}/..`;
const tool = (name) => `${root}/node_modules/.bin/${name}`;

const TYPED = `
import { connect, type Row } from "skeindb";
const db = await connect("localhost:7070");
const stock = db.table<number>("stock");
const row: Row<number> = await stock.get("a");
const sums: [number, bigint] = [await stock.add("a", 1), await stock.add("a", 1n)];
const left: number | undefined = await db.transact(async (tx) => (await tx.get(stock, "a")).value);
// @ts-expect-error
await stock.put("a", "text");
// @ts-expect-error
db.batch().put(stock, "a", "text");
// @ts-expect-error
for await (const change of stock.watch()) change.value?.length;
const found: Row<number>[] = await stock.query("size", { is: [1, "a"] }).toArray();
// @ts-expect-error
stock.query("size", { is: null });
// @ts-expect-error
await stock.upload("a", "text");
`;

test("the tarball installs alone, has sound types, and runs the README", async (t) => {
  const peer = await solo(t);
  const { folder } = peer;
  const run = (program, args, cwd = folder) =>
    execFileSync(program, args, { cwd, encoding: "utf8", timeout: 120_000 });
  const name = run("npm", ["pack", "--silent", "--pack-destination", folder], root).trim();
  run(tool("publint"), ["run", "--strict", name]);
  run(tool("attw"), ["--profile", "esm-only", "--no-definitely-typed", name]);

  writeFileSync(`${folder}/package.json`, '{"type": "module"}');
  run("npm", ["install", "--offline", "--silent", `./${name}`]);
  assert.deepEqual(readdirSync(`${folder}/node_modules`), [".package-lock.json", "skeindb"]);

  const blocks = readFileSync(`${root}/README.md`, "utf8").matchAll(/^```js\n(.*?)^```/gms);
  const code = Array.from(blocks, ([, block]) => block).join("");
  writeFileSync(`${folder}/readme.js`, code.replace("localhost:7070", peer.http));
  writeFileSync(`${folder}/typed.ts`, TYPED);
  const strict = ["--noEmit", "--strict", "--allowJs", "--checkJs", "--module", "nodenext"];
  run(tool("tsc"), [...strict, "--skipDefaultLibCheck", "readme.js", "typed.ts"]);

  await peer.command("table", "create", "stock");
  await peer.command("table", "create", "orders", "--index", "status", "--index", "total");
  const shown = Array.from(code.matchAll(/\/\/ → (.*\n)/g), ([, line]) => line).join("");
  assert.equal(run(process.execPath, ["readme.js"]), shown);
});
