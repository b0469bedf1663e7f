// Index queries. All pages come from one snapshot, and any peer can serve them.

import { Invalid, Unusable, describe } from "./errors.js";
import { parse } from "./json.js";
import { query, textOf } from "./keys.js";
import { decodeRow } from "./model.js";
import { positive } from "./router.js";
import { jsonOf, microsOf, parseRow, whole } from "./values.js";

/** @import { ExactNumber } from "./json.js" */
/** @import { Router, TableName } from "./router.js" */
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
 * @property {boolean} [reverse] The highest value comes first.
 * @property {number} [limit] Maximum row count.
 */

/** In a query, `timeout` applies to each page. @typedef {Terms & ReadOptions} QueryOptions */

const PAGE_ROWS = 500;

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
  #table;
  #options;
  #params;

  /**
   * Use `table.query`.
   * @param {Router} router @param {TableName} table @param {string} index
   * @param {QueryOptions} options
   */
  constructor(router, table, index, options) {
    const { is, from, to, reverse, at, limit = PAGE_ROWS } = options;
    // An `is` that is undefined or empty by mistake must not select all rows.
    const equal = "is" in options ? [is].flat().map((it) => query({ is: term(it) })) : [];
    if (Array.isArray(is) && is.length === 0) throw new Invalid("`is` must not be empty");
    const others = query({
      by: index,
      from: from === undefined ? undefined : term(from),
      to: to === undefined ? undefined : term(to),
      reverse: reverse ? "" : undefined,
      until: microsOf("at", at),
      limit: Math.min(positive("limit", whole("limit", limit)), PAGE_ROWS),
    });
    this.#router = router;
    this.#table = table;
    this.#options = { ...options };
    this.#params = [others, ...equal].join("&");
  }

  /** All rows. */
  async toArray() {
    const rows = [];
    for await (const row of this) rows.push(row);
    return rows;
  }

  /** @returns {AsyncGenerator<R, void>} */
  async *[Symbol.asyncIterator]() {
    const [router, options] = [this.#router, this.#options];
    const headers = { accept: "application/x-ndjson" };
    let left = options.limit ?? Infinity;
    for (let /** @type {string | undefined} */ page = this.#params; page; ) {
      const call = { method: "GET", path: `${this.#table.path}?${page}`, headers };
      const response = await router.ask(call, undefined, router.limit(options));
      if (response.status !== 200) throw response.error();
      const readTime = response.time("read-txclock");
      for (const line of textOf(response.body).split("\n").filter(Boolean)) {
        options.signal?.throwIfAborted();
        yield /** @type {R} */ (await decodeRow(this.#table, rowIn(line, readTime)));
        if (--left === 0) return;
      }
      page = response.header("link")?.match(/\?([^>]*)>; *rel="next"/)?.[1];
    }
  }
}

/** @param {string} line @param {number} readTime */
function rowIn(line, readTime) {
  try {
    return parseRow(line, parse(line), readTime);
  } catch (error) {
    throw new Unusable(`a peer sent an invalid row: ${describe(error)}`);
  }
}
