// Routing and repeats of requests.
//
// The client tries the leader of the row's cohort, then the cohort's other hosts, then all other
// peers. Peers that failed recently come last. If all fail, it pauses and starts again.
//
// A write that may have happened is repeated under the same transaction ID. From then on only an
// answer that is conclusive for the ID counts. An overload says nothing about an earlier attempt.

import { Fault } from "./answer.js";
import { Cache } from "./cache.js";
import { Aborted, Invalid, OutcomeUnknown, Unavailable, describe } from "./errors.js";
import { randomId, rowHash } from "./hash.js";
import { Topology } from "./topology.js";
import { Backoff, Semaphore, now, sleep } from "./waiting.js";

/** @import { Answer } from "./answer.js" */
/** @import { Pool } from "./pool.js" */
/** @import { Call } from "./transport.js" */

/**
 * @typedef {object} CallOptions
 * @property {AbortSignal} [signal] Cancels the call, which then throws the signal's reason. A write
 *   that may have been sent throws `OutcomeUnknown` instead.
 * @property {number} [timeout] Milliseconds for all attempts together.
 */

/**
 * A successful write.
 * @typedef {object} Written
 * @property {number} time The time of the new versions.
 * @property {string} id The transaction's ID.
 */

/** @typedef {{deadline: number, signal: AbortSignal | undefined}} Limit */
/** @typedef {{name: string, id: bigint | undefined, path: string}} TableName */

/** How old the topology may be, and how old after a failure, in milliseconds. */
const REFRESH = 10_000;
const REFRESH_MIN = 200;
/** Most addresses that are remembered from earlier topologies. */
const SPARE_MAX = 64;
/** How far clocks may differ, in microseconds. */
const SKEW_MAX = 300_000_000;

/** @param {string} what @param {number} number */
export function positive(what, number) {
  if (typeof number === "number" && number > 0) return number;
  throw new Invalid(`${what} must be a number greater than zero, but is ${String(number)}`);
}

/** @param {string} id */
export function checkId(id) {
  if (typeof id === "string" && /^[\da-f]+(-[\da-f]+)*$/i.test(id)) return id;
  throw new Invalid("a transaction ID must be a string with a UUID or hexadecimal digits");
}

/**
 * The later of a time from one peer and the latest that the client has seen. A time that is further
 * ahead than clocks may differ is wrong, and no peer would read there.
 * @param {number} received @param {number} seen
 */
export function afterSeen(received, seen) {
  return seen - received < SKEW_MAX / 2 ? Math.max(received, seen) : received;
}

/** What all tables, scans and transactions of a client share. */
export class Router {
  topology = new Topology();
  /** The latest time of a row or a read in any answer. */
  seen = 0;
  #contacts;
  #permits;
  /** @type {string[]} */
  #spare = [];
  #turn = 0;
  #clock = { time: 0, at: 0 };
  /** When the topology was fetched. Infinite without routing, and during a refresh. */
  #refreshed = Infinity;
  #suspect = false;

  /**
   * @param {Pool} pool @param {string[]} contacts
   * @param {{timeout: number, attemptTimeout: number, requestsMax: number, cacheBytes: number}} set
   */
  constructor(pool, contacts, set) {
    this.pool = pool;
    this.#contacts = contacts;
    this.timeout = positive("timeout", set.timeout);
    this.attemptTimeout = positive("attemptTimeout", set.attemptTimeout);
    this.#permits = new Semaphore(positive("requestsMax", set.requestsMax));
    this.cache = new Cache(set.cacheBytes && positive("cacheBytes", set.cacheBytes));
  }

  /** @param {CallOptions} options @returns {Limit} */
  limit({ signal, timeout = this.timeout }) {
    return { deadline: now() + positive("timeout", timeout), signal };
  }

  /** An estimate of the cell's clock. */
  aboutNow() {
    return this.#clock.time + 1000 * (now() - this.#clock.at);
  }

  /** Needs the table's ID. @param {TableName} table @param {Uint8Array} key */
  hashOf(table, key) {
    const id = table.id ?? this.topology.tables.get(table.name);
    return id === undefined ? undefined : rowHash(id, key);
  }

  /** Reports that the topology seems to be out of date. */
  suspect() {
    this.#suspect = true;
  }

  /** Fetches the topology. @param {Limit} limit */
  async discover(limit) {
    const answer = await this.ask({ method: "GET", path: "/flock" }, undefined, limit);
    let found;
    try {
      found = this.pool.topologyIn(this.#contacts[0], answer);
    } catch (fault) {
      throw Object(fault).lasting ?? new Unavailable(`no topology: ${describe(fault)}`);
    }
    const gone = this.topology.peers.filter((address) => !found.peers.includes(address));
    this.#spare = [...new Set([...gone, ...this.#spare])].slice(0, SPARE_MAX);
    this.topology = found;
    this.#refreshed = now();
  }

  /** The addresses to try, best first. @param {number | undefined} hash */
  order(hash) {
    // Requests trigger the refresh, so an idle client has no timer and lets its process end.
    if (now() - this.#refreshed > (this.#suspect ? REFRESH_MIN : REFRESH)) {
      this.#refreshed = Infinity;
      this.#suspect = false;
      const limit = this.limit({ timeout: this.attemptTimeout });
      this.discover(limit).catch(() => (this.#refreshed = now()));
    }
    const known = [...this.topology.order(hash, this.#turn++), ...this.#contacts, ...this.#spare];
    const rests = (/** @type {string} */ address) => Number(this.pool.rests(address));
    return [...new Set(known)].sort((a, b) => rests(a) - rests(b));
  }

  /**
   * Repeats a request that writes nothing, until it has a final answer.
   * @param {Call} call @param {number | undefined} hash @param {Limit} limit
   */
  ask(call, hash, limit) {
    return this.#run(call, hash, limit, { ambiguous: false });
  }

  /**
   * Sends a write under the caller's ID, or else under a new one.
   * @param {Call} call @param {number | undefined} hash @param {Limit} limit
   * @param {string} [given]
   * @returns {Promise<{written: Written, body: Uint8Array}>}
   */
  async write(call, hash, limit, given) {
    for (const backoff = new Backoff(); ; ) {
      const id = given === undefined ? randomId(hash) : checkId(given);
      // The caller may have sent its own ID before.
      const answer = await this.#writeOnce(call, hash, limit, id, given !== undefined);
      if (answer.status >= 200 && answer.status < 300) {
        const time = answer.number("value-txclock");
        if (time === undefined) throw new OutcomeUnknown(id, "the answer has no Value-TxClock");
        return { written: { time, id }, body: answer.body };
      }
      const [error, pause] = [answer.error(id), backoff.next()];
      // An aborted ID can never be written. No other client knows this one, so a new one is safe.
      const again = error instanceof Aborted && given === undefined;
      if (!again || now() + pause >= limit.deadline) throw error;
      await sleep(pause, limit.signal);
    }
  }

  /**
   * @param {Call} call @param {number | undefined} hash @param {Limit} limit @param {string} id
   * @param {boolean} ambiguous
   */
  async #writeOnce(call, hash, limit, id, ambiguous) {
    const progress = { ambiguous };
    const named = { "transaction-id": id };
    try {
      const write = { ...call, headers: { ...call.headers, ...named } };
      const answer = await this.#run(write, hash, limit, progress);
      if (!progress.ambiguous || answer.verdict() === "settled") return answer;
      // The question aborts an undecided write, so after it the refusal is final.
      const question = { method: "GET", path: "/tx-status", headers: named };
      const status = await this.ask(question, hash, limit);
      if (status.status === 200) return status;
      if (status.refusal().kind === "transaction-aborted") return answer;
      throw answer.error();
    } catch (error) {
      throw progress.ambiguous ? new OutcomeUnknown(id, describe(error)) : error;
    }
  }

  /**
   * @param {Call} call @param {number | undefined} hash @param {Limit} limit
   * @param {{ambiguous: boolean}} progress Notes whether an attempt may have been executed.
   */
  async #run(call, hash, { deadline, signal }, progress) {
    if (!(await this.#permits.acquire(deadline - now(), signal))) {
      this.pool.check(signal);
      throw new Unavailable("the client has too many requests in progress; raise requestsMax");
    }
    try {
      let [tried, last] = [0, "the time was over before the first"];
      for (const backoff = new Backoff(); ; ) {
        let pause = backoff.next();
        const lasting = [];
        const order = this.order(hash);
        for (const address of order) {
          const millis = Math.min(deadline - now(), this.attemptTimeout);
          if (millis <= 0) break;
          tried++;
          try {
            const answer = await this.pool.fetch(address, call, millis, signal);
            this.#saw(answer);
            const verdict = answer.verdict();
            if (verdict === "settled" || verdict === "final") return answer;
            progress.ambiguous ||= verdict === "ambiguous";
            pause = Math.max(pause, answer.pause());
            last = `${address}: ${answer.error().message}`;
          } catch (fault) {
            if (!(fault instanceof Fault)) throw fault;
            progress.ambiguous ||= fault.sent;
            if (fault.lasting) lasting.push(fault.lasting);
            last = fault.message;
          }
          this.pool.check(signal);
          this.suspect();
        }
        if (lasting.length === order.length) throw lasting[0];
        if (now() + pause >= deadline) {
          throw new Unavailable(`no peer served the request in ${tried} attempts; last: ${last}`);
        }
        await sleep(pause, signal);
      }
    } finally {
      this.#permits.release();
    }
  }

  /** @param {Answer} answer */
  #saw(answer) {
    const time = (/** @type {string} */ name) => answer.number(`${name}-txclock`) ?? 0;
    this.seen = Math.max(this.seen, time("value"), time("read"));
    if (time("server") > this.#clock.time) this.#clock = { time: time("server"), at: now() };
  }
}
