// The packed tarball: its form, its types, and the examples that use it.

import assert from "node:assert/strict";
import { spawn, spawnSync } from "node:child_process";
import {
  cpSync,
  existsSync,
  mkdirSync,
  readFileSync,
  readdirSync,
  symlinkSync,
  writeFileSync,
} from "node:fs";
import { basename, dirname } from "node:path";
import { createInterface } from "node:readline";
import { test } from "node:test";
import { solo } from "./peers.js";

const root = `${import.meta.dirname}/..`;
const examples = `${root}/../../examples`;
const read = (path) => readFileSync(path, "utf8");
const filter = (path) => basename(path) !== "node_modules";

function readmeCode(language) {
  const blocks = [...read(`${root}/README.md`).matchAll(/^```(\w+)\n(.*?)^```/gms)];
  return blocks.map(([, name, code]) => (name === language ? code : "")).join("");
}

test("the packed tarball", async (t) => {
  const peer = await solo(t);
  const { folder } = peer;
  const [TMPDIR, PATH] = [`${folder}/tmp`, `${root}/node_modules/.bin:${process.env.PATH}`];
  const env = { ...process.env, TMPDIR, PATH, NO_COLOR: "1" };
  mkdirSync(TMPDIR);
  const run = (program, args, cwd = folder) => {
    const result = spawnSync(program, args, { cwd, env, encoding: "utf8", timeout: 300_000 });
    assert.equal(result.status, 0, `${program}: ${result.error ?? result.stdout + result.stderr}`);
    return result.stdout;
  };
  const name = run("npm", ["pack", "--silent", "--pack-destination", folder], root).trim();
  run("publint", ["run", "--strict", name]);
  run("attw", ["--profile", "esm-only", "--no-definitely-typed", name]);

  writeFileSync(`${folder}/package.json`, '{"type": "module"}');
  run("npm", ["install", "--offline", "--silent", `./${name}`]);
  assert.deepEqual(readdirSync(`${folder}/node_modules`), [".package-lock.json", "skeindb"]);

  // The examples use this package's locked development dependencies.
  const { dependencies, devDependencies } = JSON.parse(
    read(`${examples}/shop-typescript/package.json`),
  );
  const { skeindb, zod, ...others } = { ...dependencies, ...devDependencies };
  assert.equal(basename(skeindb), name);
  const link = (module, version) => {
    const [source, target] = [root, folder].map((it) => `${it}/node_modules/${module}`);
    assert.equal(JSON.parse(read(`${source}/package.json`)).version, version, module);
    mkdirSync(dirname(target), { recursive: true });
    if (!existsSync(target)) symlinkSync(source, target);
  };
  link("zod", zod);

  await t.test("has sound types, and runs the README", async () => {
    const code = readmeCode("js");
    writeFileSync(`${folder}/readme.ts`, code.replace("localhost:7070", peer.http));
    cpSync(`${root}/test/types.ts`, `${folder}/types.ts`);
    const options = ["--strict", "--module", "nodenext", "--target", "es2023"];
    run("tsc", [...options, "--skipDefaultLibCheck", "readme.ts", "types.ts"]);
    writeFileSync(`${folder}/greeter.js`, "export const greet = (name) => `Hello, ${name}`");
    await peer.command("app", "deploy", `${folder}/greeter.js`);
    const shown = Array.from(code.matchAll(/\/\/ → (.*\n)/g), ([, line]) => line).join("");
    assert.equal(run(process.execPath, ["readme.js"]), shown);
  });

  await t.test("runs the shop, and its tests in Vitest", async (t) => {
    for (const [module, version] of Object.entries(others)) link(module, version);
    const cwd = `${folder}/shop`;
    cpSync(`${examples}/shop-typescript`, cwd, { recursive: true, filter });
    assert.ok((read(`${cwd}/shop.ts`) + read(`${cwd}/main.ts`)).split("\n").length < 100);
    writeFileSync(`${cwd}/readme.test.ts`, readmeCode("ts"));
    assert.match(run("npm", ["test"], cwd), /Test Files +2 passed/);
    assert.deepEqual(readdirSync(TMPDIR).filter((it) => it.startsWith("skeindb-")), []);

    const settings = { SKEIN_URL: (await solo(t)).http, PORT: "0" };
    const stdio = ["ignore", "pipe", "inherit"];
    const shop = spawn(process.execPath, ["main.ts"], { cwd, env: settings, stdio });
    t.after(() => shop.kill());
    const { value: line } = await createInterface(shop.stdout)[Symbol.asyncIterator]().next();
    assert.equal((await fetch(`${line.split(" ").pop()}/orders`)).status, 401);
  });

  await t.test("has app types that need neither Node nor the DOM", () => {
    cpSync(`${root}/test/app-types.ts`, `${folder}/app-types.ts`);
    const options = ["--strict", "--noEmit", "--module", "nodenext", "--skipDefaultLibCheck"];
    run("tsc", [...options, "--lib", "es2023", "--types", "skeindb/app/globals", "app-types.ts"]);
  });

  await t.test("runs the tests of the checkout app and of the guide to apps", () => {
    const cwd = `${folder}/checkout`;
    cpSync(`${examples}/apps/checkout`, cwd, { recursive: true, filter });
    const { dependencies, devDependencies } = JSON.parse(read(`${cwd}/package.json`));
    const { skeindb, ...modules } = { ...dependencies, ...devDependencies };
    assert.equal(basename(skeindb), name);
    for (const [module, version] of Object.entries(modules)) link(module, version);
    const guide = read(`${root}/../../docs/apps/javascript.md`);
    for (const [, file, code] of guide.matchAll(/^```ts\n\/\/ (\S+)\n(.*?)^```/gms)) {
      writeFileSync(`${cwd}/${file}`, code);
    }
    assert.match(run("npm", ["test"], cwd), /Test Files +2 passed/);
    assert.deepEqual(readdirSync(cwd).filter((it) => it.startsWith(".skein-")), []);
  });
});
