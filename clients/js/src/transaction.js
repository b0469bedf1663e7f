// Optimistic transactions: read one snapshot, decide, and write if none of the rows has changed.
//
// An attempt's reads are all valid from their latest version to their earliest read timestamp. The
// commit is conditional on the end of that interval, and holds every row that was only read.
//
// A read-only attempt must see all writes acknowledged before it began, which it validates by
// rereading its rows. If they have changed, the next attempt reads at a timestamp that covers all
// cohorts, and needs no validation.

import { checkTable, commit } from "./batch.js";
import { knownFrom } from "./cache.js";
import { Collision, Contention, HistoryGone, Invalid, Stale } from "./errors.js";
import { keyBytes, rowName } from "./keys.js";
import { decodeRow, encodeValue } from "./model.js";
import { read, settledTime } from "./reads.js";
import { afterSeen, positive } from "./router.js";
import { checkOptions, expiryOf, rowOf } from "./values.js";
import { Backoff, now, sleep } from "./waiting.js";

/** @import { Op } from "./batch.js" */
/** @import { Key } from "./keys.js" */
/** @import { CallOptions, Limit, Router, TableName } from "./router.js" */
/** @import { AnyTable, Expiry, Table } from "./table.js" */
/** @import { RawJson, Row, Version } from "./values.js" */

/**
 * @typedef {object} RunOptions
 * @property {number} [tries] Maximum attempts; 16 by default. A read-only transaction may take one
 *   more, which succeeds.
 * @property {number} [maxAge] The maximum age in ms of cached rows in the first attempt. Writes
 *   remain correct, but a read-only transaction may return data this stale.
 */

/** @typedef {CallOptions & RunOptions} TransactOptions */

/** The concurrency of read validation. */
const LOOKS_AT_ONCE = 16;

/** One attempt at a transaction. */
export class Run {
  #router;
  #limit;
  #maxAge;
  #settled;
  /** Both ends are inclusive. @type {{from: number, to: number} | undefined} */
  #span;
  /** The first read, which fixes the snapshot. @type {Promise<unknown> | undefined} */
  #first;
  /** @type {Map<string, {table: TableName, key: Uint8Array, version: Version}>} */
  #reads = new Map();
  /** @type {Map<string, Op>} */
  #writes = new Map();
  /** The error for the first write that cannot be committed. @type {Error | undefined} */
  #failure;
  /** The history no longer has a row at the timestamp of the snapshot. */
  overtaken = false;
  /** The snapshot predates a lock that guards this attempt. */
  predatesLock = false;
  done = false;

  /** @param {Router} router @param {Limit} limit @param {number} maxAge @param {boolean} settled */
  constructor(router, limit, maxAge, settled) {
    this.#router = router;
    this.#limit = limit;
    this.#maxAge = maxAge;
    this.#settled = settled;
  }

  /** Whether the rows that were read and the locks were never valid together. */
  get torn() {
    return this.predatesLock || (this.#span !== undefined && this.#span.to < this.#span.from);
  }

  /** @param {TableName} table @param {Uint8Array} key @returns {Promise<Version>} */
  async get(table, key) {
    this.#checkOpen();
    const name = rowName(table.name, key);
    const own = this.#writes.get(name);
    if (own) return { content: await own.content, time: 0, readTime: this.#span?.to ?? 0 };
    // If the first read fails, its caller gets the error, and another read takes its place.
    while (this.#first) await this.#first.catch(() => {});
    const known = this.#reads.get(name);
    if (known) return known.version;
    if (!this.#span) {
      const first = this.#begin(table, key).then((version) => this.#note(table, key, version));
      return (this.#first = first.finally(() => (this.#first = undefined)));
    }
    const { from, to } = this.#span;
    const cached = this.#cached(table, key);
    if (cached && Math.max(from, knownFrom(cached)) <= Math.min(to, cached.readTime)) {
      return this.#note(table, key, cached);
    }
    try {
      return this.#note(table, key, await read(this.#router, table, key, to, this.#limit));
    } catch (error) {
      this.overtaken ||= error instanceof HistoryGone;
      throw error;
    }
  }

  /** @param {Op} write */
  write(write) {
    this.#checkOpen();
    const name = rowName(write.table.name, write.key);
    const before = this.#writes.get(name)?.op;
    if (before === "create" && write.op === "delete") {
      // Nothing is left to write, but the row must not have existed. If it did, the creation stays
      // and fails.
      const found = this.#reads.get(name);
      const why = "cannot create and then delete a row without reading it first";
      if (!found) this.#failure ??= new Invalid(why);
      else if (!found.version.content) this.#writes.delete(name);
      return;
    }
    if (write.op === "create" && before && before !== "delete") {
      const detail = `this transaction has already written row ${name}`;
      const refusal = { status: 409, kind: "collision", detail, requestId: "", problem: {} };
      this.#failure ??= new Collision(refusal);
      return;
    }
    const relative = /^\s*(?:keep|(.+)\sif-new)\s*$/.exec(String(write.expires));
    // These TTL modes refer to this transaction's earlier write, which is never sent.
    if (before && relative) {
      write.expires = before === "delete" ? relative[1] : this.#writes.get(name)?.expires;
    }
    if (before === "create") write.op = "create";
    if (before === "delete" && write.op === "create") write.op = "update";
    this.#writes.set(name, write);
  }

  /** @returns {Promise<"committed" | "conflict" | "unproven">} */
  async commit() {
    if (this.torn) return "conflict";
    if (this.#failure) throw this.#failure;
    if (this.#writes.size === 0) return (await this.#isCurrent()) ? "committed" : "unproven";
    const ops = [...this.#writes.values()];
    for (const [name, { table, key }] of this.#reads) {
      if (!this.#writes.has(name)) ops.push({ op: "hold", table, key });
    }
    // If all rows to create were read as missing, a collision comes from a concurrent write.
    const wereMissing = [...this.#writes].every(([name, { op }]) => {
      const found = this.#reads.get(name);
      return op !== "create" || (found && !found.version.content);
    });
    try {
      await commit(this.#router, ops, this.#span?.to, this.#limit);
      return "committed";
    } catch (error) {
      if (error instanceof Stale || (error instanceof Collision && wereMissing)) return "conflict";
      throw error;
    }
  }

  #checkOpen() {
    if (this.done) throw new Invalid("the transaction has ended; await all its work inside it");
  }

  /** @param {TableName} table @param {Uint8Array} key */
  #cached(table, key) {
    const cached = this.#maxAge > 0 ? this.#router.cache.get(table.name, key) : undefined;
    const oldest = this.#router.aboutNow() - 1000 * this.#maxAge;
    return cached && cached.readTime >= oldest ? cached : undefined;
  }

  /** @param {TableName} table @param {Uint8Array} key */
  async #begin(table, key) {
    const [router, limit] = [this.#router, this.#limit];
    const cached = this.#cached(table, key);
    if (cached) return cached;
    if (this.#settled) {
      return read(router, table, key, await settledTime(router, table, key, limit), limit);
    }
    // The client may have seen rows of another cohort whose clock is ahead of this one's.
    const { seen } = router;
    const version = await read(router, table, key, undefined, limit);
    const time = afterSeen(version.readTime, seen);
    return time === version.readTime ? version : read(router, table, key, time, limit);
  }

  /**
   * Records a read. If two reads of a row overlap, the first one counts.
   * @param {TableName} table @param {Uint8Array} key @param {Version} version
   */
  #note(table, key, version) {
    const name = rowName(table.name, key);
    const known = this.#reads.get(name);
    if (known) return known.version;
    this.#span = {
      from: Math.max(this.#span?.from ?? 0, knownFrom(version)),
      to: Math.min(this.#span?.to ?? Infinity, version.readTime),
    };
    this.#reads.set(name, { table, key, version });
    return version;
  }

  /** Validates the reads, since another cohort's clock may be ahead of the first row's. */
  async #isCurrent() {
    if (this.#settled || this.#maxAge > 0 || this.#reads.size < 2) return true;
    const left = [...this.#reads.values()];
    let current = true;
    const look = async () => {
      for (let row; current && (row = left.pop()); ) {
        const found = await read(this.#router, row.table, row.key, undefined, this.#limit);
        // A purged tombstone has no timestamp.
        const isGone = row.version.content && !found.content;
        if (found.time > row.version.time || isGone) current = false;
      }
    };
    await Promise.all(Array.from({ length: LOOKS_AT_ONCE }, look));
    return current;
  }
}

/** Gives locks access to the attempt. @type {(tx: Transaction) => Run} */
export let runOf;

/** The handle passed to the `db.transact` callback. */
export class Transaction {
  #run;

  static {
    runOf = (tx) => tx.#run;
  }

  /** Use `db.transact`. @param {Run} run */
  constructor(run) {
    this.#run = run;
  }

  /**
   * Reads a row. The transaction's own writes have timestamp 0.
   * @template T
   * @template {Key} K
   * @param {Table<T, K, any>} table @param {NoInfer<K>} key @returns {Promise<Row<T, K>>}
   */
  async get(table, key) {
    const bytes = keyBytes(key);
    return decodeRow(table, rowOf(bytes, await this.#run.get(checkTable(table), bytes)));
  }

  /**
   * Writes a row if the transaction commits.
   * @template T, Input
   * @template {Key} K
   * @param {Table<T, K, Input>} table @param {NoInfer<K>} key
   * @param {NoInfer<T | Input> | RawJson} value @param {Expiry} [options]
   */
  put(table, key, value, options = {}) {
    const expires = expiryOf(checkOptions(options, "expires").expires);
    const content = encodeValue(checkTable(table), value);
    this.#write("update", table, key, { content, expires });
  }

  /**
   * Writes a row that must have no value. Otherwise the transaction throws `Collision`.
   * @template T, Input
   * @template {Key} K
   * @param {Table<T, K, Input>} table @param {NoInfer<K>} key
   * @param {NoInfer<T | Input> | RawJson} value @param {Expiry} [options]
   */
  create(table, key, value, options = {}) {
    const expires = expiryOf(checkOptions(options, "expires").expires);
    const content = encodeValue(checkTable(table), value);
    this.#write("create", table, key, { content, expires });
  }

  /** Deletes a row if the transaction commits. @param {AnyTable} table @param {Key} key */
  delete(table, key) {
    this.#write("delete", table, key, {});
  }

  /** @param {string} op @param {AnyTable} table @param {Key} key @param {Partial<Op>} rest */
  #write(op, table, key, rest) {
    this.#run.write({ ...rest, op, table: checkTable(table), key: keyBytes(key) });
  }
}

/**
 * @template R
 * @param {Router} router @param {(tx: Transaction) => R | Promise<R>} body
 * @param {TransactOptions} options @returns {Promise<R>}
 */
export async function transact(router, body, options) {
  const limit = router.limit(checkOptions(options, "tries", "maxAge", "signal", "timeout"));
  const backoff = new Backoff(4, 250);
  let tries = positive("tries", options.tries ?? 16);
  let settled = false;
  for (let number = 1; ; number++) {
    router.pool.check(limit.signal);
    const run = new Run(router, limit, number === 1 ? (options.maxAge ?? 0) : 0, settled);
    let returned;
    try {
      returned = { value: await body(new Transaction(run)) };
    } catch (error) {
      // Ignore an error caused by an inconsistent snapshot.
      if (!run.torn && !(run.overtaken && number < tries)) throw error;
    } finally {
      run.done = true;
    }
    const outcome = returned && (await run.commit());
    if (returned && outcome === "committed") return returned.value;
    if (outcome === "unproven") {
      settled = true;
      tries = Math.max(tries, number + 1);
      continue;
    }
    const pause = backoff.next();
    if (number >= tries || now() + pause >= limit.deadline) throw new Contention(number);
    await sleep(pause, limit.signal);
  }
}
