// Real servers, which the tests start, kill and start again.

import { execFile, spawn } from "node:child_process";
import { once } from "node:events";
import { mkdtempSync, readFileSync, rmSync } from "node:fs";
import { tmpdir } from "node:os";
import { setTimeout as sleep } from "node:timers/promises";
import { promisify } from "node:util";

export const SKEIN = process.env.SKEIN ?? `${import.meta.dirname}/../../../target/debug/skein`;

/** Runs a command of `skein`, and returns its output. */
export async function command(args, env = {}) {
  const options = { env: { ...process.env, ...env }, timeout: 120_000 };
  return (await promisify(execFile)(SKEIN, args, options)).stdout.trim();
}

class Peer {
  folder = mkdtempSync(`${tmpdir()}/skeindb-`);
  #flags;
  #child;
  #addresses = { http: "127.0.0.1:0", admin: "127.0.0.1:0", peer: "127.0.0.1:0" };

  constructor(t, flags) {
    this.#flags = flags;
    t.after(async () => {
      await this.kill();
      rmSync(this.folder, { recursive: true });
    });
  }

  /** Starts the server, on the same ports as before. */
  async start() {
    const file = `${this.folder}/ready.json`;
    rmSync(file, { force: true });
    const args = ["serve", "--init", `${this.folder}/db`, "--ready-file", file, ...this.#flags];
    for (const [port, address] of Object.entries(this.#addresses)) {
      if (port !== "peer" || !args.includes("--solo")) args.push(`--${port}-addr`, address);
    }
    args.push("--memory", "256MiB", "--log-segment", "4MiB", "--log-level", "error");
    this.#child = spawn(SKEIN, args, { stdio: ["ignore", "ignore", "inherit"] });
    for (let round = 0; ; round++) {
      await sleep(50);
      try {
        const { http, admin, peer } = JSON.parse(readFileSync(file, "utf8"));
        return Object.assign(this, (this.#addresses = { http, admin, peer }));
      } catch (error) {
        if (round > 1200 || this.#child.exitCode !== null) throw error;
      }
    }
  }

  async kill(signal = "SIGKILL") {
    if (this.#child.kill(signal)) await once(this.#child, "exit");
  }

  /** Runs a command of `skein` against this peer, with all permissions. */
  command(...args) {
    const env = { SKEIN_ADMIN_URL: `http://${this.admin}`, SKEIN_DIR: `${this.folder}/db` };
    return command(args, env);
  }
}

export const solo = (t, ...flags) => new Peer(t, ["--solo", ...flags]).start();

/** A cell of three peers with two cohorts. */
export async function cell(t) {
  const start = (host, ...flags) => new Peer(t, ["--cell", "7", "--host", host, ...flags]).start();
  const first = await start("1");
  const others = await Promise.all(["2", "3"].map((it) => start(it, "--hail", `1=${first.peer}`)));
  for (let round = 0; ; round++) {
    try {
      await first.command("atlas", "apply", "--spread", "1,2,3", "--cohorts", "2", "--yes");
      return [first, ...others];
    } catch (error) {
      // The first peer rejects the atlas until it has heard of the others.
      if (round > 100) throw error;
      await sleep(200);
    }
  }
}

/** A `fetch` that loses the first response to `method`, and calls `meanwhile` before it fails. */
export function losingOnce(method, meanwhile = () => {}) {
  const losing = async (url, init) => {
    const response = await fetch(url, init);
    if (init.method !== method || losing.lost) return response;
    losing.lost = true;
    await meanwhile();
    throw new Error("the response is lost");
  };
  return losing;
}
