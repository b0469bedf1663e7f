// The reads that tables, transactions, scans and watches share.

import { knownFrom } from "./cache.js";
import { Unusable, describe } from "./errors.js";
import { parse } from "./json.js";
import { isEmpty, query, rowMembers, spell, textOf, utf8 } from "./keys.js";
import { decodeRow } from "./model.js";
import { afterSeen } from "./router.js";
import { Binary, RawJson, parseRow, partsOf, rowOf, versionOf } from "./values.js";

/** @import { Bounds } from "./keys.js" */
/** @import { HttpResponse } from "./response.js" */
/** @import { Limit, Router, TableName } from "./router.js" */
/** @import { AnyRow, Version } from "./values.js" */

/** @param {HttpResponse} response */
export function contentIn(response) {
  const type = response.header("content-type") ?? "application/json";
  if (type === "application/json") return new RawJson(textOf(response.body));
  return new Binary(response.body, type);
}

/**
 * Reads a row, optionally at a timestamp.
 * @param {Router} router @param {TableName} table @param {Uint8Array} key
 * @param {number | undefined} at @param {Limit} limit
 * @returns {Promise<Version>}
 */
export async function read(router, table, key, at, limit) {
  let known = router.cache.get(table.name, key);
  if (known && at !== undefined && knownFrom(known) <= at && at <= known.readTime) {
    return { ...known, readTime: at };
  }
  if (!known?.content || known.time > (at ?? Infinity)) known = undefined;
  for (;;) {
    const headers = { "read-txclock": at, "condition-txclock": known?.time };
    const call = { method: "GET", path: `${table.path}?key=${spell(key)}`, headers };
    const response = await router.ask(call, router.hashOf(table, key), limit);
    let content;
    if (response.status === 200) {
      content = contentIn(response);
    } else if (response.status === 304 && known) {
      content = known.content;
      if (response.number("value-txclock") !== known.time) {
        // The cached version is newer than the peer's.
        known = undefined;
        continue;
      }
    } else if (response.status !== 404 || response.refusal().kind !== "row-not-found") {
      throw response.error();
    }
    const [time, readTime] = [response.time("value-txclock"), response.time("read-txclock")];
    const [author, expiresIn] = [response.header("value-by"), response.number("expires-in")];
    /** @type {Version} */
    const version = { content, time, readTime, ...(author && { author: decodeURIComponent(author) }) };
    if (expiresIn !== undefined) version.expires = readTime + 1e6 * expiresIn;
    router.cache.put(table.name, key, version);
    return version;
  }
}

/**
 * The newest version of a row among the cells of its group that have responded.
 * @template [T=any]
 * @typedef {LatestInfo & ({exists: true, value: T} | {exists: false, value: undefined})} Latest
 */

/**
 * @typedef {object} LatestInfo
 * @property {string | undefined} origin `TIMESTAMP@SITE` of the write or deletion, if one is known.
 * @property {string[]} missing The cells that have not responded. They may have a newer version.
 */

/**
 * @param {Router} router @param {TableName} table @param {Uint8Array} key @param {Limit} limit
 * @returns {Promise<Latest>}
 */
export async function readLatest(router, table, key, limit) {
  await router.scopes.forbid("latest", limit);
  const path = `/flock/latest/${spell(utf8(table.name))}?key=${spell(key)}`;
  const response = await router.ask({ method: "GET", path }, router.hashOf(table, key), limit);
  const exists = response.status === 200;
  if (!exists && (response.status !== 404 || response.refusal().kind !== "row-not-found")) {
    throw response.error();
  }
  const content = exists ? contentIn(response) : undefined;
  const { value } = await decodeRow(table, rowOf(key, { content, time: 0, readTime: 0 }));
  const missing = response.header("copies")?.match(/\w+(?==unreachable)/g) ?? [];
  return { exists, value, origin: response.header("origin-txclock"), missing };
}

/**
 * Reads several rows from one snapshot, which is that of the enclosing transaction, if any.
 * @param {Router} router @param {[TableName, Uint8Array][]} rows
 * @param {number | undefined} at @param {Limit} limit
 * @returns {Promise<AnyRow[]>}
 */
export async function readMany(router, rows, at, limit) {
  const run = await router.scopes.joined(rows.map(([table]) => table), at, limit);
  return run ? run.getRows(rows) : decodeEach(rows, await readRows(router, rows, at, limit));
}

/** @param {[TableName, Uint8Array][]} names @param {AnyRow[]} rows */
const decodeEach = (names, rows) =>
  Promise.all(rows.map((row, index) => decodeRow(names[index][0], row)));

/** @param {[TableName, Uint8Array][]} names @param {Version[]} versions */
export const decodeRows = (names, versions) =>
  decodeEach(names, versions.map((version, index) => rowOf(names[index][1], version)));

/** @param {Parameters<typeof readRows>} read */
export const readVersions = async (...read) => (await readRows(...read)).map(versionOf);

/**
 * @param {Router} router @param {[TableName, Uint8Array][]} rows
 * @param {number | undefined} at @param {Limit} limit
 * @returns {Promise<AnyRow[]>}
 */
async function readRows(router, rows, at, limit) {
  if (rows.length === 0) return [];
  const body = utf8(JSON.stringify(rows.map(([table, key]) => rowMembers(table.name, key))));
  const headers = { "content-type": "application/json", "read-txclock": at };
  const call = { method: "POST", path: "/batch-read", headers, body };
  const response = await router.ask(call, router.hashOf(...rows[0]), limit);
  if (response.status !== 200) throw response.error();
  const readTime = response.time("read-txclock");
  try {
    const parts = partsOf(textOf(response.body));
    if (parts.length !== rows.length) throw new Error("wrong number of rows");
    return parts.map((part, index) => {
      const found = parse(part);
      if (found !== null) return parseRow(part, found, readTime);
      return rowOf(rows[index][1], { content: undefined, time: 0, readTime });
    });
  } catch (error) {
    throw new Unusable(`a peer sent an invalid list of rows: ${describe(error)}`);
  }
}

/**
 * @param {Router} router @param {TableName} table @param {Bounds} keys
 * @param {number | undefined} at @param {Limit} limit
 */
export async function readCount(router, table, keys, at, limit) {
  const path = `${table.path}?${query({ count: "", key: keys.start, end: keys.end, until: at })}`;
  const response = await router.ask({ method: "GET", path }, router.partitionOf(table, keys), limit);
  if (response.status !== 200) throw response.error();
  const count = response.json()?.count;
  if (typeof count !== "number") throw new Unusable("a peer sent a response without a count");
  return { count, readTime: response.time("read-txclock") };
}

/**
 * A timestamp that covers every acknowledged write to a range, and everything that this client has
 * seen. For an empty range, it covers the whole cell.
 * @param {Router} router @param {TableName} table
 * @param {Bounds} keys The user must be allowed to read the start key.
 * @param {Limit} limit @param {number} [since]
 */
export async function settledTime(router, table, keys, limit, since) {
  const { seen } = router;
  const hash = isEmpty(keys) ? undefined : router.partitionOf(table, keys);
  // Without a topology, only the server knows whether a range is within a partition.
  const mayBePartition = router.idOf(table) === undefined && keys.end && !since;
  // Otherwise the range is empty, because the first row of a large table can take long to find.
  const key = keys.start.length > 0 ? keys.start : "x";
  const isOwnRange = key !== "x" && (hash !== undefined || mayBePartition);
  const path = `${table.path}?${query({ limit: 0, since, key, end: isOwnRange ? keys.end : key })}`;
  const response = await router.ask({ method: "GET", path }, hash, limit);
  if (response.status !== 200) throw response.error();
  return afterSeen(response.time("read-txclock"), seen);
}
