// Watches: the changes of a table, without end. Rows are held back until a `closed` line covers
// them. After a break the watch drops the others and continues from that line, through any peer.

import { Fault } from "./answer.js";
import { WatchCut, describe } from "./errors.js";
import { bounds, query } from "./keys.js";
import { settledTime } from "./reads.js";
import { parseRow, whole } from "./values.js";
import { Backoff, sleep } from "./waiting.js";

/** @import { Range } from "./keys.js" */
/** @import { CallOptions, Router, TableName } from "./router.js" */
/** @import { Row } from "./values.js" */

/**
 * @typedef {object} Following
 * @property {number} [since] Only changes after this time. With 0 the watch begins with all rows.
 *   The default is the moment at which the loop begins.
 * @property {(why: string) => void} [onBreak] Called each time the watch has to reconnect.
 * @property {number} [bufferBytes] Most text of changes that wait for their closed time; 256 MiB by
 *   default. Beyond it the watch throws `WatchCut`.
 * @property {Record<string, string | number>} [params] Further parameters of the HTTP interface.
 */

/**
 * A watch reconnects for ever. `timeout` applies only to finding the time at which it begins.
 * @typedef {Range & Following & CallOptions} WatchOptions
 */

/**
 * A new version of a row. A deletion has `exists: false`. A later watch from `closed` misses
 * nothing that follows this change.
 * @template [T=any]
 * @typedef {Row<T> & {closed: number}} Change
 */

/** A peer sends a line every second, unless a cohort has no leader. */
const SILENCE = 15_000;

/** @param {string} line @returns {Row | number} A change or a closed time. */
function parseLine(line) {
  try {
    const found = JSON.parse(line);
    if (found.cut) throw new Error(`${found.cut}: ${found.detail}`);
    return typeof found.closed === "number" ? found.closed : parseRow(line, found);
  } catch (error) {
    throw new Fault(`the watch was interrupted: ${describe(error)}`, true);
  }
}

/**
 * The changes of a table, for `for await`. Leaving the loop or aborting the signal ends the watch.
 * @template [T=any]
 */
export class Watch {
  #router;
  #table;
  #options;
  #range;

  /**
   * Use `table.watch`.
   * @param {Router} router @param {TableName} table @param {WatchOptions} options
   */
  constructor(router, table, options) {
    this.#router = router;
    this.#table = table;
    this.#options = { ...options, since: whole("since", options.since) };
    this.#range = bounds(options);
  }

  /** @returns {AsyncGenerator<Change<T>, void>} */
  async *[Symbol.asyncIterator]() {
    for await (const { since, closed, rows } of this.batches()) {
      for (const [index, row] of rows.entries()) {
        this.#options.signal?.throwIfAborted();
        yield { ...row, closed: index === rows.length - 1 ? closed : since };
      }
    }
  }

  /**
   * All changes after `since` up to `closed`, group by group. A group never divides a transaction.
   * Empty groups arrive about once a second.
   * @returns {AsyncGenerator<{since: number, closed: number, rows: Row<T>[]}, void>}
   */
  async *batches() {
    const [router, table, options] = [this.#router, this.#table, this.#options];
    const { signal, params, onBreak, bufferBytes = 256 << 20 } = options;
    const { start, end } = this.#range;
    let since = options.since ?? (await settledTime(router, table, start, router.limit(options)));
    let [refusals, backoff] = [0, new Backoff(50, 1000)];
    /** Keeps the watch from continuing on another table. @type {string | undefined} */
    let tableId;
    const bind = (/** @type {string | undefined} */ id) => void (tableId ??= id);
    for (let tried = 0; ; tried++) {
      const order = router.order(undefined);
      // The order changes between attempts, so a fixed rotation could miss a peer for ever.
      const address = order[tried && Math.floor(Math.random() * order.length)];
      const path = `${table.path}?${query({ ...params, watch: "", key: start, end, since, tableId })}`;
      try {
        /** @type {Row[]} */
        let rows = [];
        let bytes = 0;
        const answer = router.pool.lines(address, { method: "GET", path }, SILENCE, signal, bind);
        for await (const lines of answer) {
          for (const line of lines) {
            const found = parseLine(line);
            if (typeof found === "number") {
              yield { since, closed: found, rows };
              [since, rows, bytes] = [found, [], 0];
              [refusals, backoff] = [0, new Backoff(50, 1000)];
            } else {
              rows.push(found);
              bytes += line.length;
              if (bytes > bufferBytes) throw new WatchCut(since, bufferBytes);
            }
          }
        }
        throw new Fault(`${address} ended the watch`, true);
      } catch (fault) {
        router.pool.check(signal);
        if (!(fault instanceof Fault)) throw fault;
        if (fault.lasting && ++refusals > order.length) throw fault.lasting;
        router.suspect();
        onBreak?.(fault.message);
      }
      await sleep(backoff.next(), signal);
    }
  }
}
