// Index queries.

import { Invalid } from "./errors.js";
import { bounds, query } from "./keys.js";
import { decodeRow } from "./model.js";
import { PAGE_ROWS, readPage } from "./pages.js";
import { queryIn } from "./range-reads.js";
import { positive } from "./router.js";
import { jsonOf, microsOf, whole } from "./values.js";

/** @import { ExactNumber } from "./json.js" */
/** @import { Key } from "./keys.js" */
/** @import { Router, TableName } from "./router.js" */
/** @import { Run } from "./run.js" */
/** @import { ReadOptions } from "./table.js" */
/** @import { ExistingRow, Instant } from "./values.js" */

/**
 * An instant matches the ISO 8601 string as which it is stored.
 * @typedef {string | number | bigint | boolean | ExactNumber | Instant} Term
 */

/**
 * @typedef {object} Terms
 * @property {Term | Term[]} [is] The value to match. An array field must contain all those given.
 * @property {Term} [from] Inclusive lower bound.
 * @property {Term} [to] Exclusive upper bound.
 * @property {Key} [prefix] Only rows whose keys have this prefix.
 * @property {boolean} [reverse] The highest value comes first.
 * @property {number} [limit] Maximum row count.
 */

/** In a query, `timeout` applies to each page. @typedef {Terms & ReadOptions} QueryOptions */

/** @param {unknown} value */
function term(value) {
  const json = jsonOf("the index key", value);
  if (!/^\s*[[{n]/.test(json)) return json;
  throw new Invalid(`an index key must be a string, number, boolean or instant, not ${json}`);
}

/**
 * The rows that an index finds, for `for await`. Each loop reads one snapshot.
 * @template [R=ExistingRow] The type of the rows.
 */
export class Query {
  #router;
  #run;
  #range;
  #options;
  #params;

  /**
   * Use `table.query` or `tx.query`.
   * @param {Router} router @param {TableName} table @param {string} index
   * @param {QueryOptions} options @param {Run} [run]
   */
  constructor(router, table, index, options, run) {
    const { is, prefix, reverse, at, limit = 1 } = options;
    positive("limit", whole("limit", limit));
    // An `is` that is undefined or empty by mistake must not select all rows.
    const equal = "is" in options ? [is].flat().map(term) : [];
    if (Array.isArray(is) && is.length === 0) throw new Invalid("`is` must not be empty");
    const [from, to] = [options.from, options.to].map((it) => (it === undefined ? it : term(it)));
    const keys = bounds({ prefix });
    const others = query({
      by: index,
      from,
      to,
      prefix: keys.start.length > 0 ? keys.start : undefined,
      reverse: reverse ? "" : undefined,
      until: microsOf("at", at),
    });
    const fields = {
      by: JSON.stringify(index),
      ...(equal.length > 0 && { is: `[${equal}]` }),
      ...(from && { from }),
      ...(to && { to }),
    };
    this.#router = router;
    this.#run = run;
    this.#range = { op: "hold", table, keys, index: fields };
    this.#options = { ...options };
    this.#params = [others, ...equal.map((it) => query({ is: it }))].join("&");
  }

  /** All rows. */
  toArray() {
    return Array.fromAsync(this.#rows(this.#options.limit));
  }

  /** The first row, if there is one. */
  async first() {
    return (await Array.fromAsync(this.#rows(1))).at(0);
  }

  [Symbol.asyncIterator]() {
    return this.#rows(this.#options.limit);
  }

  /** @returns {AsyncGenerator<R, void>} */
  async *#rows(left = Infinity) {
    const [router, range, options] = [this.#router, this.#range, this.#options];
    const run =
      this.#run ?? (await router.scopes.joined([range.table], options.at, router.limit(options)));
    if (run) return yield* /** @type {any} */ (queryIn(run, range, this.#params, left));
    for (let /** @type {string | undefined} */ params = this.#params; params; ) {
      const given = { limit: Math.min(left, PAGE_ROWS) };
      const page = await readPage(router, range, params, given, router.limit(options));
      for (const row of page.rows) {
        options.signal?.throwIfAborted();
        yield /** @type {R} */ (await decodeRow(range.table, row));
        if (--left === 0) return;
      }
      params = page.next;
    }
  }
}
