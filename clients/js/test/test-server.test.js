// The throw-away server. package.test.js runs its fixtures in Vitest.

import assert from "node:assert/strict";
import { execFile } from "node:child_process";
import { mkdirSync, mkdtempSync, readdirSync, rmSync, symlinkSync, writeFileSync } from "node:fs";
import { tmpdir } from "node:os";
import { test } from "node:test";
import { setTimeout as sleep } from "node:timers/promises";
import { promisify } from "node:util";
import { SKEIN } from "./peers.js";

/** Runs `code` in a new process that has started a server, with the binary linked into `bin`. */
async function run(t, bin, code, variables) {
  const cwd = mkdtempSync(`${tmpdir()}/skeindb-`);
  t.after(() => rmSync(cwd, { recursive: true }));
  for (const folder of ["tmp", bin]) mkdirSync(`${cwd}/${folder}`, { recursive: true });
  symlinkSync(SKEIN, `${cwd}/${bin}/skein`);
  const env = { PATH: `${cwd}/bin:/usr/bin:/bin`, TMPDIR: `${cwd}/tmp`, ...variables };
  const script = `import { startServer } from "${import.meta.resolve("../src/test-server.js")}";
    const server = await startServer();
    console.log((await fetch(server.adminUrl + "/health/live")).status, server.url);
    ${code}`;
  const args = ["--input-type=module", "-e", script];
  const output = await promisify(execFile)(process.execPath, args, { cwd, env }).catch((it) => it);
  const [status, url] = output.stdout.trim().split(" ");
  return { status, url, stderr: output.stderr, files: () => readdirSync(env.TMPDIR) };
}

test("the packaged server ignores the environment's settings, and is removed", async (t) => {
  const [bin, variables] = ["node_modules/skeindb-server/bin", { SKEIN_CONFIG: "/missing.toml" }];
  const { status, stderr, files } = await run(t, bin, "await server.stop()", variables);
  assert.deepEqual([status, stderr, files()], ["200", "", []]);
});

test("a server from PATH is removed when its owner is killed", { timeout: 120_000 }, async (t) => {
  const { status, url, files } = await run(t, "bin", 'process.kill(process.pid, "SIGKILL")');
  assert.equal(status, "200");
  while (files().length > 0) await sleep(20);
  await assert.rejects(fetch(url));
});

test("a server occupies less than 10 MB", async (t) => {
  const code = `const { spawnSync } = await import("node:child_process");
    process.stderr.write(spawnSync("du", ["-sk", process.env.TMPDIR]).stdout);
    await server.stop();`;
  const { stderr } = await run(t, "bin", code);
  assert.ok(Number.parseInt(stderr, 10) * 1024 < 10e6, stderr);
});

test("a missing binary is reported", async (t) => {
  const { stderr, files } = await run(t, "bin", "", { SKEIN: "/missing/skein" });
  assert.match(stderr, /the test server \(\/missing\/skein\) did not start: .*(not found|No such)/);
  assert.deepEqual(files(), []);
});

test("the server reserves no disk space", async (t) => {
  const folder = mkdtempSync(`${tmpdir()}/skeindb-`);
  t.after(() => rmSync(folder, { recursive: true }));
  writeFileSync(`${folder}/echo`, '#!/bin/sh\necho "$@" >&2', { mode: 0o755 });
  const { stderr } = await run(t, "bin", "", { SKEIN: `${folder}/echo` });
  assert.match(stderr, /--disk-reserve 0\b/);
});
