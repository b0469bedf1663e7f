// A transaction's scans, counts and index queries: its snapshot, overlaid with its own writes.
//
// Each read holds only the part that it has returned, as FoundationDB's read conflict ranges do. It
// sees the writes that the transaction made before the read began.

import { valueAfter } from "./buffer.js";
import { Invalid } from "./errors.js";
import { compare, contains, keyAfter, keyBytes, query, spell } from "./keys.js";
import { decodeRow } from "./model.js";
import { PAGE_ROWS, readPage } from "./pages.js";
import { readCount } from "./reads.js";
import { rowOf, versionOf } from "./values.js";

/** @import { RangeOp } from "./batch.js" */
/** @import { Bounds } from "./keys.js" */
/** @import { TableName } from "./router.js" */
/** @import { Hold, Run } from "./run.js" */
/** @import { AnyRow } from "./values.js" */

/** @typedef {{reverse?: boolean, limit?: number, keysOnly?: boolean}} Extent */

/**
 * @param {Run} run @param {Hold} hold @param {string} params @param {number} rows
 */
function pageIn(run, hold, params, rows) {
  const limit = Math.min(rows, PAGE_ROWS);
  return run.readRange(hold, (until) =>
    readPage(run.router, hold.whole, params, { limit, until }, run.limit),
  );
}

/** @param {{rows: AnyRow[]}} page */
const versionsIn = ({ rows }) => JSON.stringify(rows.map(({ key, time }) => [key, time]));

/**
 * @param {Run} run @param {TableName} table @param {Bounds} keys @param {Extent} extent
 * @returns {AsyncGenerator<AnyRow, void>}
 */
export async function* scanIn(run, table, keys, { reverse, limit = Infinity, keysOnly }) {
  run.checkOpen();
  /** @type {Hold} */
  const hold = { whole: { op: "hold", table, keys } };
  /** @param {Uint8Array} a @param {Uint8Array} b */
  const order = (a, b) => (reverse ? compare(b, a) : compare(a, b));
  const own = run.buffer.within(hold.whole).sort((a, b) => order(a.last.key, b.last.key));
  const parts = run.buffer.remaining(hold.whole);
  const flags = { scan: "", reverse: reverse ? "" : undefined };
  const pages = (reverse ? parts.toReversed() : parts).map(({ start, end }) =>
    // An own partial update needs the stored value.
    query({ ...flags, key: start, end, keys: keysOnly && own.length === 0 ? "" : undefined }),
  );
  let [left, position] = [limit, 0];
  do {
    const params = pages.shift();
    const page = params === undefined ? undefined : await pageIn(run, hold, params, left);
    if (page?.next) pages.unshift(page.next);
    /** @type {Map<string, {key: Uint8Array, stored?: AnyRow, pending?: (typeof own)[0]}>} */
    const found = new Map();
    let last;
    for (const stored of page?.rows ?? []) {
      last = keyBytes(stored.key);
      found.set(spell(last), { key: last, stored });
    }
    for (; position < own.length; position++) {
      const { key } = own[position].last;
      // A key beyond this page may still have a stored row before it.
      if (pages.length > 0 && (!last || order(last, key) < 0)) break;
      found.set(spell(key), { ...found.get(spell(key)), key, pending: own[position] });
    }
    const entries = [...found.values()].sort((a, b) => order(a.key, b.key));
    for (const { key, stored, pending } of entries) {
      run.checkOpen();
      const part = reverse ? { ...keys, start: key } : { ...keys, end: keyAfter(key) };
      hold.part = { ...hold.whole, keys: part };
      const content = pending && (await valueAfter(pending, stored && versionOf(stored).content));
      const row = pending ? rowOf(key, { content, time: 0, readTime: run.time ?? 0 }) : stored;
      if (!row?.exists) continue;
      yield keysOnly ? { ...row, value: undefined, text: undefined } : await decodeRow(table, row);
      if (--left === 0) return;
    }
  } while (pages.length > 0);
  hold.part = hold.whole;
}

/**
 * @param {Run} run @param {RangeOp} whole @param {string} first The parameters of the first page.
 * @returns {AsyncGenerator<AnyRow, void>}
 */
export async function* queryIn(run, whole, first, limit = Infinity) {
  run.checkOpen();
  const [own, parts] = [run.buffer.within(whole), run.buffer.remaining(whole)];
  if (own.some(({ last }) => last.op !== "delete")) {
    throw new Invalid(
      `the index does not have this transaction's writes to ${whole.table.name}; ` +
        "query the table before you write to it",
    );
  }
  const deleted = new Set(own.map(({ last }) => spell(last.key)));
  /** @type {Hold} */
  const hold = { whole, pages: [] };
  let left = limit;
  for (let /** @type {string | undefined} */ params = first; params; ) {
    const page = await pageIn(run, hold, params, left);
    const keysOnly = `${params}&keys=`;
    const [size, versions] = [{ limit: Math.min(left, PAGE_ROWS) }, versionsIn(page)];
    const current = keysOnly.replace(/&until=[^&]*/, "");
    const readNow = () => readPage(run.router, whole, current, size, run.limit);
    hold.pages?.push(async () => versionsIn(await readNow()) === versions);
    /** Only the server can name a position inside a page. @param {number} taken */
    const through = async (taken) => {
      const given = { limit: taken, until: page.readTime };
      const { rows, end } = await readPage(run.router, whole, keysOnly, given, run.limit);
      return { ...whole, through: rows.length === taken ? end : page.end };
    };
    for (const [index, row] of page.rows.entries()) {
      run.checkOpen();
      hold.part = { ...whole, through: page.end };
      hold.narrow = index + 1 < page.rows.length ? () => through(index + 1) : undefined;
      const key = keyBytes(row.key);
      if (deleted.has(spell(key)) || !parts.some((part) => contains(part, key))) continue;
      yield await decodeRow(whole.table, row);
      if (--left === 0) return;
    }
    params = page.next;
  }
  hold.part = whole;
}

/** @param {Run} run @param {TableName} table @param {Bounds} keys */
export async function countIn(run, table, keys) {
  run.checkOpen();
  const whole = { op: "hold", table, keys };
  const [own, parts] = [run.buffer.within(whole), run.buffer.remaining(whole)];
  const hold = { whole, part: whole };
  let total = 0;
  for (const part of parts) {
    const read = (/** @type {number=} */ at) => readCount(run.router, table, part, at, run.limit);
    total += (await run.readRange(hold, read)).count;
  }
  const counted = own.filter(({ last }) => parts.some((part) => contains(part, last.key)));
  const versions = await run.stored(counted.map(({ last }) => [table, last.key]));
  const stored = new Map(counted.map((pending, index) => [pending, versions[index].content]));
  for (const pending of own) {
    const before = stored.get(pending);
    total += Number(Boolean(await valueAfter(pending, before))) - Number(Boolean(before));
  }
  return total;
}
