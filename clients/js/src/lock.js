// Leases with fencing tokens (Kleppmann, "How to do distributed locking", 2016). The protocol is
// that of docs/recipes/lock.md, which all clients share.

/// <reference lib="esnext.disposable" preserve="true" />

import { Collision, Invalid, LockLost, LockTimeout, OutcomeUnknown, Stale } from "./errors.js";
import { randomHex } from "./hash.js";
import { keyOf, spell, utf8 } from "./keys.js";
import { runOf } from "./transaction.js";
import { RawJson, checkOptions, secondsOf } from "./values.js";
import { Backoff, now, sleep } from "./waiting.js";

/** @import { CallOptions, Limit, Router } from "./router.js" */
/** @import { AnyTable } from "./table.js" */
/** @import { Transaction } from "./transaction.js" */

/**
 * @typedef {object} LockOptions
 * @property {string | number} ttl The lock expires this long after its acquisition or last renewal:
 *   seconds, or a string such as `"30s"`.
 * @property {number} [timeout] Milliseconds to wait for another holder; by default the client's
 *   timeout. With 0, there is a single attempt.
 * @property {AbortSignal} [signal] Cancels the acquisition.
 */

/** @typedef {{method: "POST" | "PUT" | "DELETE", sent: number}} LockWrite */

/** A lock that expires unless it is renewed. `await using` releases it at the end of the scope. */
export class Lock {
  #router;
  #table;
  #key;
  #ttlSeconds;
  /** The row's value, which identifies this holder across renewals. */
  #holder = new RawJson(`"${randomHex(16)}"`);
  #token = 0;
  #version = 0;
  #validUntil = 0;
  #released = false;
  /** A write with an unknown outcome. @type {LockWrite & {id: string} | undefined} */
  #pending;
  /** Serialises writes, because each needs the version that the previous one returned. */
  #queue = Promise.resolve();

  /**
   * @private
   * @param {Router} router @param {AnyTable} table @param {Uint8Array} key
   * @param {number} ttlSeconds
   */
  constructor(router, table, key, ttlSeconds) {
    this.#router = router;
    this.#table = table;
    this.#key = key;
    this.#ttlSeconds = ttlSeconds;
  }

  /**
   * Use `table.lock`.
   * @param {Router} router @param {AnyTable} table @param {Uint8Array} key
   * @param {Partial<LockOptions>} options
   */
  static async acquire(router, table, key, options = {}) {
    checkOptions(options, "ttl", "timeout", "signal");
    const [{ timeout = router.timeout, signal }, ttl] = [options, secondsOf(String(options.ttl))];
    if (!ttl) throw new Invalid('a lock needs a ttl: whole seconds, or a string such as "30s"');
    if (typeof timeout !== "number" || !(timeout >= 0)) {
      throw new Invalid(`timeout must be a number of milliseconds, but got ${String(timeout)}`);
    }
    if (table.model) throw new Invalid("locks need a table without a model");
    const [lock, deadline] = [new Lock(router, table, key, ttl), now() + timeout];
    await lock.#checkDurable(signal);
    for (const backoff = new Backoff(); !(await lock.#tryAcquire(signal)); ) {
      if (now() >= deadline) throw new LockTimeout(`${lock.#name} was not acquired in time`);
      await sleep(Math.min(backoff.next(), deadline - now()), signal);
    }
    return lock;
  }

  /** The fencing token, which is greater for each new holder. Renewals do not change it. */
  get token() {
    return this.#token;
  }

  /** Milliseconds until the lock may expire, by the local clock and without a safety margin. */
  get remaining() {
    return Math.max(0, this.#validUntil - now());
  }

  /** Restarts the TTL, or throws `LockLost`. @param {CallOptions} [options] */
  renew(options = {}) {
    return this.#update("PUT", options);
  }

  /**
   * Releases the lock, or throws `LockLost`. Releasing it again has no effect.
   * @param {CallOptions} [options]
   */
  release(options = {}) {
    return this.#update("DELETE", options);
  }

  /**
   * Makes a transaction conditional on this lock. If the lock is lost before the commit, the
   * transaction throws `LockLost` and writes nothing.
   * @param {Transaction} tx
   */
  async guard(tx) {
    const row = await tx.get(this.#table, this.#key);
    if (row.text === this.#holder.text) return;
    if (row.readTime >= this.#token) throw this.#lost();
    // A snapshot from before the acquisition proves nothing, so the transaction is retried.
    runOf(tx).predatesLock = true;
    throw new Error(`the snapshot predates ${this.#name}`);
  }

  [Symbol.asyncDispose]() {
    return this.release();
  }

  get #name() {
    return `lock "${keyOf(this.#key)}" in table ${this.#table.name}`;
  }

  #lost() {
    this.#validUntil = 0;
    return new LockLost(`${this.#name} is no longer held; stop the work that it protects`);
  }

  /**
   * Detects an in-memory table, which rejects every read at a timestamp.
   * @param {AbortSignal | undefined} signal
   */
  async #checkDurable(signal) {
    const [router, table, key] = [this.#router, this.#table, this.#key];
    const headers = { "read-txclock": 1 };
    const call = { method: "GET", path: `${table.path}?key=${spell(key)}`, headers };
    const response = await router.ask(call, router.hashOf(table, key), router.limit({ signal }));
    if (response.status === 200) return;
    const { kind } = response.refusal();
    if (kind === "memory-table") {
      throw new Invalid("locks need a table on disk, because an in-memory table can lose its rows");
    }
    if (kind !== "row-not-found" && kind !== "history-gone") throw response.error();
  }

  /** @param {AbortSignal | undefined} signal */
  async #tryAcquire(signal) {
    const router = this.#router;
    try {
      await this.#write("POST", router.limit({ signal }));
      // Retries may have taken so long that the lock has already expired.
      return this.remaining > 0;
    } catch (error) {
      if (error instanceof Collision) return false;
      if (!(error instanceof OutcomeUnknown)) throw error;
      // Clean up even after a cancellation, or an orphaned lock would block others for its TTL.
      await this.release({ timeout: router.attemptTimeout }).catch((failure) => {
        if (!(failure instanceof LockLost)) throw error;
      });
      signal?.throwIfAborted();
      return false;
    }
  }

  /** @param {"PUT" | "DELETE"} method @param {CallOptions} options */
  async #update(method, options) {
    const limit = this.#router.limit(checkOptions(options, "signal", "timeout"));
    const done = this.#queue.then(async () => {
      if (this.#pending) {
        const time = await this.#router.outcome(this.#pending.id, limit);
        if (time !== null) this.#committed(this.#pending, time);
        this.#pending = undefined;
      }
      if (this.#version && !this.#released) await this.#write(method, limit);
      else if (method === "PUT") throw this.#lost();
    });
    this.#queue = done.catch(() => {});
    return done;
  }

  /** @param {LockWrite["method"]} method @param {Limit} limit */
  async #write(method, limit) {
    const [router, write] = [this.#router, { method, sent: now() }];
    const body = method === "DELETE" ? undefined : utf8(this.#holder.text);
    const headers = {
      "content-type": body && "application/json",
      "expires-in": body && this.#ttlSeconds,
      "if-match": method === "POST" ? undefined : `"${this.#version}"`,
    };
    const call = { method, path: `${this.#table.path}?key=${spell(this.#key)}`, headers, body };
    if (method === "DELETE") this.#validUntil = 0;
    try {
      const { written } = await router.write(call, router.hashOf(this.#table, this.#key), limit);
      this.#committed(write, written.time);
    } catch (error) {
      if (error instanceof OutcomeUnknown) this.#pending = { ...write, id: error.id };
      throw error instanceof Stale ? this.#lost() : error;
    }
  }

  /** @param {LockWrite} write @param {number} time */
  #committed({ method, sent }, time) {
    if (method === "POST") this.#token = time;
    this.#version = time;
    this.#released = method === "DELETE";
    if (!this.#released) this.#validUntil = sent + 1000 * this.#ttlSeconds;
    const content = this.#released ? undefined : this.#holder;
    this.#router.cache.wrote(this.#table.name, this.#key, content, time);
  }
}
