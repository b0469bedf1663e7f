// `skein app deploy` and `skein app dev` with TypeScript and imports, which require esbuild.

import assert from "node:assert/strict";
import { execFile, spawn } from "node:child_process";
import { cpSync, mkdirSync, mkdtempSync, rmSync, symlinkSync, writeFileSync } from "node:fs";
import { tmpdir } from "node:os";
import { dirname } from "node:path";
import { test } from "node:test";
import { setTimeout as sleep } from "node:timers/promises";
import { promisify } from "node:util";
import { connect } from "../src/index.js";
import { startServer } from "../src/test-server.js";
import { SKEIN } from "./peers.js";

const APP = `
import type { Flow } from "skeindb/app";
import { word } from "./index.js";
export { crash } from "./crash.js";
export const say = async (_: unknown, flow: Flow) => flow.step("say", () => word);`;

const CRASH = `interface Order {
  customer: { name: string };
}
export function crash(order: Order): string {
  return order.customer.name;
}`;

test("bundling", async (t) => {
  const server = await startServer();
  t.after(server.stop);
  const db = await connect(server.url);
  const folder = mkdtempSync(`${tmpdir()}/skeindb-`);
  t.after(() => rmSync(folder, { recursive: true }));
  const place = (path) => {
    mkdirSync(dirname(`${folder}/${path}`), { recursive: true });
    return `${folder}/${path}`;
  };
  const write = (path, text) => writeFileSync(place(path), text);
  const esbuild = `${import.meta.dirname}/../node_modules/.bin/esbuild`;
  symlinkSync(esbuild, place("project/node_modules/.bin/esbuild"));
  symlinkSync(process.execPath, place("bin/node"));
  const options = { cwd: folder, env: { PATH: `${folder}/bin`, SKEIN_URL: server.url } };
  const deploy = async (file, cwd = folder) => {
    const args = ["app", "deploy", "--json", file];
    return JSON.parse((await promisify(execFile)(SKEIN, args, { ...options, cwd })).stdout).version;
  };
  write("project/package.json", "{}");
  write("project/src/app.ts", APP);
  write("project/src/crash.ts", CRASH);
  write("project/src/index.ts", 'export * from "./one.js"');
  write("project/src/one.ts", 'export const word = "one"');
  const version = await deploy("project/src/app.ts");

  await t.test("an async export remains a workflow", async () => {
    assert.equal(await db.call("app", "say"), "one");
  });

  await t.test("an error points into the TypeScript source", async () => {
    await assert.rejects(db.call("app", "crash", {}), /src\/crash\.ts:5:\d+: TypeError/);
  });

  await t.test("the same source in another directory creates no version", async () => {
    cpSync(`${folder}/project`, place("other/copy"), { recursive: true });
    assert.equal(await deploy("app.ts", `${folder}/other/copy/src`), version);
  });

  await t.test("only imports require esbuild, which may be in PATH", async () => {
    write("plain.js", 'import { digest } from "skein:crypto"; export const f = () => !!digest');
    write("outer.js", 'export * from "./plain.js"');
    await deploy("plain.js");
    await assert.rejects(deploy("outer.js"), /npm install --save-dev esbuild/);
    symlinkSync(esbuild, place("bin/esbuild"));
    await deploy("outer.js");
    assert.equal(await db.call("outer", "f"), true);
  });

  await t.test("dev follows imports, even through a failed build", async (t) => {
    const dev = spawn(SKEIN, ["app", "dev", "project/src/app.ts"], options);
    t.after(() => dev.kill());
    let output = "";
    for (const stream of [dev.stdout, dev.stderr]) stream.on("data", (text) => (output += text));
    const printed = async (text) => {
      for (const deadline = Date.now() + 120_000; !output.includes(text); await sleep(20)) {
        assert.ok(dev.exitCode === null && Date.now() < deadline, `no "${text}" in: ${output}`);
      }
    };
    await printed(`version ${version} `);
    write("project/src/two.ts", "export const word = ;");
    write("project/src/index.ts", 'export { word } from "./two.js"');
    await printed("src/two.ts:1:");
    assert.equal(await db.call("app", "say"), "one");
    for (const [index, word] of ["two", "three"].entries()) {
      write("project/src/two.ts", `export const word = "${word}"`);
      await printed(`version ${version + index + 1} `);
      assert.equal(await db.call("app", "say"), word);
    }
  });
});
