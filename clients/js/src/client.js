// The client and its settings.

import { Batch, checkTable } from "./batch.js";
import { Invalid } from "./errors.js";
import { anchorOf } from "./hash.js";
import { keyBytes } from "./keys.js";
import { Pool } from "./pool.js";
import { readMany } from "./reads.js";
import { Router, checkId } from "./router.js";
import { Table } from "./table.js";
import { parseAddress } from "./topology.js";
import { transact } from "./transaction.js";
import { environment, fetchTransport, inBrowser, inNode, nodeTransport } from "./transport.js";
import { checkOptions, checkReadOptions } from "./values.js";

/** @import { Key } from "./keys.js" */
/** @import { CallOptions } from "./router.js" */
/** @import { ReadOptions } from "./table.js" */
/** @import { TransactOptions, Transaction } from "./transaction.js" */
/** @import { Row } from "./values.js" */

/**
 * @typedef {object} ConnectOptions
 * @property {string | (() => string | undefined)} [token] A user's token, or a function that
 *   returns the current one. The default is the variable `SKEIN_TOKEN`.
 * @property {string} [ca] In Node: the CA of the peers' certificates, as the name or the text of a
 *   PEM file. The default is the variable `SKEIN_CA`, or else the CAs that Node trusts.
 * @property {boolean} [routing] Whether the client finds all peers and sends each request to its
 *   leader. Turn it off behind a load balancer. It is always off in a browser.
 * @property {string} [cell] The ID of the cell, as in `"0xCE11"`. The default is the cell of the
 *   first peer that responds. Requires `routing`.
 * @property {number} [timeout] Milliseconds for all attempts of a call; 20,000 by default.
 * @property {number} [attemptTimeout] Milliseconds until another peer is tried; 7,000 by default.
 * @property {number} [requestsMax] Maximum concurrent requests; 64 by default. Others wait.
 * @property {number} [cacheBytes] The row cache size; 0 by default.
 * @property {typeof fetch} [fetch] A custom `fetch`, which must not retry.
 * @property {AbortSignal} [signal] Cancels `connect` itself.
 */

/** @param {string | URL | (string | URL)[]} contacts @param {string} protocol */
function addressesOf(contacts, protocol) {
  const addresses = [contacts ?? []].flat().map((contact) => {
    const address = parseAddress(String(contact), protocol);
    if (!address) throw new Invalid(`"${contact}" is not an address such as localhost:7070`);
    if (inBrowser && new URL(address).origin !== location.origin) {
      throw new Invalid(`Skein does not support CORS, so this page cannot connect to ${address}`);
    }
    return address;
  });
  if (new Set(addresses.map((address) => new URL(address).protocol)).size !== 1) {
    throw new Invalid("connect needs one or more addresses, either all with https:// or none");
  }
  return addresses;
}

/**
 * Connects to a cell. One reachable peer is enough.
 * @param {string | URL | (string | URL)[]} contacts Such as `localhost:7070` or `https://db1:7070`.
 * @param {ConnectOptions} [options]
 */
export async function connect(contacts, options = {}) {
  const { token = environment("SKEIN_TOKEN"), ca, cell, fetch, signal } = options;
  const { timeout = 20_000, attemptTimeout = 7000, requestsMax = 64, cacheBytes = 0 } = options;
  const addresses = addressesOf(contacts, inBrowser ? location.protocol : "http:");
  const routing = !inBrowser && (options.routing ?? true);
  const [tls, native] = [addresses[0].startsWith("https:"), inNode && !fetch];
  if (ca !== undefined && !(tls && native)) {
    throw new Invalid("ca works only with https:// addresses, in Node, and without your own fetch");
  }
  if (cell !== undefined && !(routing && /^(0x[\da-f]+|\d+)$/i.test(cell))) {
    throw new Invalid('cell must be an ID such as "0xCE11", and works only with routing');
  }
  const transport = native
    ? nodeTransport(tls, ca ?? environment("SKEIN_CA"))
    : fetchTransport(fetch ?? ((url, init) => globalThis.fetch(url, init)));
  const pool = new Pool(transport, token, routing, cell === undefined ? undefined : BigInt(cell));
  const router = new Router(pool, addresses, { timeout, attemptTimeout, requestsMax, cacheBytes });
  if (routing) await router.discover(router.limit({ signal }));
  return new Client(router);
}

/** A client of one cell. Share it: it holds the connections, the topology and the cache. */
export class Client {
  #router;

  /** Use `connect`. @param {Router} router */
  constructor(router) {
    this.#router = router;
  }

  /** The highest timestamp that this client has read or written. */
  get seen() {
    return this.#router.seen;
  }

  /**
   * The table with this name in the schema, or with this ID. Every ID is a valid table.
   * @template [T=any]
   * @param {string | number | bigint} name @returns {Table<T>}
   */
  table(name) {
    return new Table(this.#router, name);
  }

  /** An empty batch. */
  batch() {
    return new Batch(this.#router);
  }

  /**
   * Reads rows of any tables from one snapshot.
   * @param {[Table, Key][]} rows @param {ReadOptions} [options] @returns {Promise<Row[]>}
   */
  async getMany(rows, options = {}) {
    checkReadOptions(options);
    /** @type {Parameters<typeof readMany>[1]} */
    const named = rows.map(([table, key]) => [checkTable(table), keyBytes(key)]);
    return readMany(this.#router, named, options.at, this.#router.limit(options));
  }

  /**
   * Runs `body`, and commits if no row that it read has changed. On conflict, `body` is retried, so
   * it should have no side effects. Errors from `body` and `OutcomeUnknown` are not retried.
   * @template R
   * @param {(tx: Transaction) => R | Promise<R>} body @param {TransactOptions} [options]
   * @returns {Promise<R>}
   */
  transact(body, options = {}) {
    return transact(this.#router, body, options);
  }

  /**
   * Returns a transaction's commit timestamp, or null if it will never commit. This call aborts an
   * undecided transaction.
   * @param {string} id @param {CallOptions} [options] @returns {Promise<number | null>}
   */
  async outcome(id, options = {}) {
    checkOptions(options, "signal", "timeout");
    const call = { method: "GET", path: "/tx-status", headers: { "transaction-id": checkId(id) } };
    const response = await this.#router.ask(call, anchorOf(id), this.#router.limit(options));
    if (response.status === 200) return response.time("value-txclock");
    if (response.refusal().kind === "transaction-aborted") return null;
    throw response.error();
  }

  /** Cancels all calls and closes all connections. An idle client never keeps a process alive. */
  close() {
    this.#router.pool.close();
  }
}
