// Filtering and export. The server has no filters, so both read a range page by page, from one
// snapshot.

/** @import { Version } from "./types.js" */
import { Problem } from "./api.js";
import { compile } from "./filter.js";
import * as format from "./format.js";
import * as store from "./store.js";
import { isLarge, typeOf } from "./values.js";

/** @typedef {{table: string, params: store.Params, filter: string, signal: AbortSignal}} Query */

const REQUEST_ROWS = 1000;
/** The number of requests after which a search pauses. */
const REQUESTS_MAX = 10;
export const FILTERED_BYTES_MAX = 64 << 10;
const EXPORT_BYTES_MAX = 256 << 20;

/** The predicate returns undefined for JSON that was not read in full.
 * @param {string} filter @returns {(row: Version) => boolean | undefined} */
function predicate(filter) {
  try {
    const matches = compile(filter);
    return ({ content, clipped }) => {
      if (!content || typeOf(content) !== "application/json") return false;
      return "json" in content && !clipped ? matches(content.json) : undefined;
    };
  } catch (error) {
    throw new Problem({ title: "Invalid filter", detail: /** @type {Error} */ (error).message });
  }
}

/** Finds up to `limit` matching rows. If the result has `next`, later rows were not searched.
 * @param {Query} query @param {number} limit */
export async function search({ table, params, filter, signal }, limit) {
  const matches = predicate(filter);
  const found = { rows: /** @type {Version[]} */ ([]), searched: 0, skipped: 0 };
  let page = await store.scan(table, { ...params, limit: REQUEST_ROWS, clip: FILTERED_BYTES_MAX });
  for (let requests = 1; ; requests++) {
    for (const [at, row] of page.rows.entries()) {
      const isMatch = matches(row);
      if (isMatch && found.rows.length === limit) {
        // A position in an index is opaque, so ask the server for the position of this row.
        const { next } = at
          ? await store.scan(table, { ...params, limit: at, clip: 0, until: page.time })
          : { next: `${params[store.cursorName(params)]}` };
        return { ...page, ...found, next };
      }
      found.searched += 1;
      if (isMatch) found.rows.push(row);
      else if (isMatch === undefined) found.skipped += 1;
    }
    if (!page.more || requests === REQUESTS_MAX) return { ...page, ...found };
    signal.throwIfAborted();
    params = { ...params, [store.cursorName(params)]: page.next };
    page = await page.more();
  }
}

/** Collects all matching rows as JSON Lines for `skein import`, or throws.
 * @param {Query} query @param {(rows: number) => void} progress receives the number of rows read */
export async function exportRows({ table, params, filter, signal }, progress) {
  const matches = filter ? predicate(filter) : () => true;
  /** @param {string} detail */
  const failure = (detail) => new Problem({ title: "Nothing was exported", detail });
  /** An index lists a row once for each element of an array. */
  const seen = new Set();
  let [file, rows, read] = [new Blob(), 0, 0];
  /** @type {store.Scanned | undefined} */
  let page = await store.scan(table, { ...params, limit: REQUEST_ROWS });
  for (; page; page = await page.more?.()) {
    if (signal.aborted) throw failure("You left the page before the export had finished.");
    const lines = [];
    for (const [at, row] of page.rows.entries()) {
      if (matches(row) === false || seen.has(store.encode(row.key))) continue;
      if (isLarge(row.content)) {
        throw failure(
          `The value of ${format.keyText(row.key)} exceeds 16 MiB. Choose a range without it, or use \`skein backup\`.`,
        );
      }
      if (params.by) seen.add(store.encode(row.key));
      lines.push(`${page.lines[at]}\n`);
    }
    [file, rows] = [new Blob([file, lines.join("")]), rows + lines.length];
    if (EXPORT_BYTES_MAX < file.size) {
      throw failure(
        `The rows exceed ${format.bytes(EXPORT_BYTES_MAX)}. Choose a smaller range, or use \`skein export\`.`,
      );
    }
    progress((read += page.rows.length));
  }
  return { file, rows };
}
