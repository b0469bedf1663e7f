// Keeps the reads of a transaction's function from bypassing the transaction.
//
// With `AsyncLocalStorage`, such a read joins the transaction. A browser cannot tell it from an
// unrelated read, so there every read waits for the functions that are running. An unrelated read
// then goes ahead, whereas one that the function awaits times out with an explanation.

import { Invalid } from "./errors.js";
import { now, sleep } from "./waiting.js";

/** @import { AsyncLocalStorage } from "node:async_hooks" */
/** @import { Limit, TableName } from "./router.js" */
/** @import { Run } from "./run.js" */

/** One call of a function. @typedef {{run: Run, uses: Map<string, string>}} Scope */

const hooks = globalThis.process?.getBuiltinModule?.("node:async_hooks");

/** The running functions of one client's transactions. */
export class Scopes {
  /** @type {AsyncLocalStorage<Scope> | undefined} */
  #storage = hooks && new hooks.AsyncLocalStorage();
  /** Each has a promise for its end. @type {Map<Scope, Promise<unknown>>} */
  #running = new Map();

  /** @template R @param {Run} run @param {() => R | Promise<R>} body @returns {Promise<R>} */
  async inside(run, body) {
    const [scope, { promise, resolve }] = [{ run, uses: new Map() }, Promise.withResolvers()];
    this.#running.set(scope, promise);
    try {
      return await (this.#storage ? this.#storage.run(scope, body) : body());
    } finally {
      this.#running.delete(scope);
      resolve(undefined);
    }
  }

  /**
   * The attempt that a read must use, if any. The result of a read `at` cannot change.
   * @param {TableName[]} tables @param {unknown} at @param {Limit} limit
   */
  async joined(tables, at, limit) {
    const scope = at === undefined ? await this.#enclosing(limit) : undefined;
    for (const table of tables) use(scope, table, "read");
    return scope?.run;
  }

  /** Whether the caller may be inside a function. */
  get mayEnclose() {
    return this.#storage ? this.#current() !== undefined : this.#running.size > 0;
  }

  /** Rejects a read that cannot be held. @param {string} what @param {Limit} limit */
  async forbid(what, limit, advice = "call it before or after the transaction") {
    if (await this.#enclosing(limit)) {
      throw new Invalid(`${what} cannot be part of a transaction; ${advice}`);
    }
  }

  /** @param {TableName} table */
  noteWrite(table) {
    use(this.#current(), table, "write");
  }

  /** Work that a function has started may outlive it. */
  #current() {
    const scope = this.#running.size > 0 ? this.#storage?.getStore() : undefined;
    return scope && this.#running.has(scope) ? scope : undefined;
  }

  /** @param {Limit} limit */
  async #enclosing({ deadline, signal }) {
    if (this.#storage || this.#running.size === 0) return this.#current();
    const ends = Promise.all(this.#running.values());
    if (await sleep(deadline - now(), signal, (wake) => ends.then(wake))) return undefined;
    signal?.throwIfAborted();
    throw new Invalid(
      "the call has waited for a transaction's function until its timeout; inside the function, " +
        "read with tx.get, tx.scan or another method of the transaction",
    );
  }
}

/** @param {Scope | undefined} scope @param {TableName} table @param {string} how */
function use(scope, { name }, how) {
  // Such a write would conflict with the read in every attempt, and be repeated each time.
  if (scope && (scope.uses.get(name) ?? how) !== how) {
    throw new Invalid(
      `a read of ${name} joins the transaction, but a write through the table or a batch does ` +
        "not; write with tx.put, tx.add or another method of the transaction",
    );
  }
  scope?.uses.set(name, how);
}
