// A throw-away server on free loopback ports, with its data in a temporary directory. Node only.

import { execFile, spawn } from "node:child_process";
import { randomUUID } from "node:crypto";
import { mkdtempSync, readFileSync, rmSync, writeFileSync } from "node:fs";
import { createRequire } from "node:module";
import { tmpdir } from "node:os";
import { join, parse } from "node:path";
import { promisify } from "node:util";
import { Invalid, Unavailable } from "./errors.js";
import { checkOptions } from "./values.js";
import { now, sleep } from "./waiting.js";

/**
 * @typedef {object} DeployOptions
 * @property {string} [name] The app's name; by default, the file's name without its extension.
 * @property {Record<string, string>} [secrets] The app's secrets, by name.
 * @property {{fetch?: string[], history?: boolean}} [allow] Replaces the app's `allow` export, for
 *   example to reach a mock on a free port. Requires esbuild.
 */

/**
 * @typedef {object} TestServer
 * @property {string} url The URL of the data port.
 * @property {string} adminUrl The URL of the admin port.
 * @property {(...args: string[]) => Promise<string>} command Runs a `skein` command against this
 *   server, and returns its output.
 * @property {(file: string, options?: DeployOptions) => Promise<void>} deploy Deploys an app as
 *   `skein app deploy` does, and sets its secrets.
 * @property {() => Promise<void>} stop Stops the server and deletes its data.
 */

const START_MILLIS_MAX = 60_000;

/**
 * Runs the server until standard input closes, and then deletes the directory. Unlike an exit
 * handler, this also works when a test runner kills its worker process.
 */
const SUPERVISOR = `
folder=$1; shift
exec 3<&0
"$@" & server=$!
{ read -r line <&3; kill -KILL $server; } & watchdog=$!
wait $server 2>/dev/null
kill $watchdog 2>/dev/null
rm -rf "$folder"
`;

function findProgram() {
  if (process.env.SKEIN) return process.env.SKEIN;
  try {
    return createRequire(join(process.cwd(), "package.json")).resolve("skeindb-server/bin/skein");
  } catch {
    return "skein";
  }
}

/** @param {string} file @returns {{http: string, admin: string} | undefined} */
function readAddresses(file) {
  try {
    return JSON.parse(readFileSync(file, "utf8"));
  } catch {
    return undefined;
  }
}

/**
 * @param {TestServer["command"]} command @param {string} adminUrl @param {string} file
 * @param {DeployOptions} options
 */
async function deployApp(command, adminUrl, file, options = {}) {
  checkOptions(options, "name", "secrets", "allow");
  const { dir, base, name: stem } = parse(file);
  const { name = stem, secrets = {}, allow } = options;
  // The wrapper must be in the app's project, which provides esbuild and the root of source paths.
  const wrapper = allow && join(dir, `.skein-${randomUUID()}.js`);
  try {
    if (wrapper) {
      const [source, value] = [`./${base}`, allow].map((it) => JSON.stringify(it));
      writeFileSync(wrapper, `export * from ${source}; export const allow = ${value};`);
    }
    await command("app", "deploy", wrapper ?? file, "--name", name);
  } finally {
    if (wrapper) rmSync(wrapper, { force: true });
  }
  for (const [secret, body] of Object.entries(secrets)) {
    const url = `${adminUrl}/admin/apps/${name}/secrets?name=${encodeURIComponent(secret)}`;
    const response = await fetch(url, { method: "PUT", body });
    const text = await response.text();
    if (!response.ok) throw new Invalid(`cannot set the secret ${secret}: ${text}`);
  }
}

/** @returns {Promise<TestServer>} */
export async function startServer() {
  const [program, folder] = [findProgram(), mkdtempSync(join(tmpdir(), "skeindb-"))];
  const [data, readyFile] = [join(folder, "db"), join(folder, "ready.json")];
  // The settings of a real cell, such as its backup target, must not reach this server.
  const variables = Object.entries(process.env).filter(([name]) => !name.startsWith("SKEIN_"));
  const env = Object.fromEntries(variables);
  const args = [
    ...["-c", SUPERVISOR, "sh", folder, program, "serve", "--solo", "--init", data],
    ...["--http-addr", "127.0.0.1:0", "--admin-addr", "127.0.0.1:0", "--ready-file", readyFile],
    ...["--log-level", "error", "--sparse-log", "--disk-reserve", "0"],
  ];
  // In its own process group, the supervisor survives Ctrl-C and can clean up.
  const child = spawn("/bin/sh", args, { env, detached: true, stdio: ["pipe", "ignore", "pipe"] });
  let [log, running] = ["", true];
  child.stderr.on("data", (text) => (log = (log + text).slice(-4096)));
  child.on("error", (error) => (log += error.message));
  const closed = new Promise((resolve) => child.on("close", () => resolve((running = false))));
  const stop = async () => {
    child.stdin.destroy();
    await closed;
    rmSync(folder, { recursive: true, force: true });
  };

  for (const deadline = now() + START_MILLIS_MAX; running && now() < deadline; await sleep(10)) {
    const addresses = readAddresses(readyFile);
    if (!addresses) continue;
    const [url, adminUrl] = [`http://${addresses.http}`, `http://${addresses.admin}`];
    const options = { env: { ...env, SKEIN_URL: url, SKEIN_DIR: data } };
    /** @param {string[]} words */
    const command = async (...words) => (await promisify(execFile)(program, words, options)).stdout;
    return { url, adminUrl, command, deploy: deployApp.bind(null, command, adminUrl), stop };
  }
  await stop();
  throw new Unavailable(
    `the test server (${program}) did not start: ${log.trim() || "no output"}\n` +
      "To select the binary, set SKEIN, install skeindb-server, or add skein to PATH.",
  );
}
