// Batches: several rows written atomically.

import { Invalid } from "./errors.js";
import { keyBytes, rowMembers, utf8 } from "./keys.js";
import { encodeValue } from "./model.js";
import { Binary, checkOptions, conditionOf, expiryOf } from "./values.js";
import { mergePatchOf, patchOf, suffixOf, whole } from "./values.js";

/** @import { Key } from "./keys.js" */
/** @import { CallOptions, Limit, Router, TableName } from "./router.js" */
/** @import { AddOptions, AnyTable, Conditions, Creation, Expiry, Table } from "./table.js" */
/** @import { Content, RawJson } from "./values.js" */

/**
 * @typedef {object} Op
 * @property {string} op
 * @property {TableName} table
 * @property {Uint8Array} key
 * @property {Content | Promise<Content>} [content] A promise if the table has a model.
 * @property {string} [expires]
 * @property {boolean} [create]
 * @property {AddOptions & {by: number | bigint}} [sum]
 */

const OPS_MAX = 10_000;
const BYTES_MAX = 32 << 20;

/** @param {Omit<Op, "content"> & {content?: Content}} operation */
function encode({ op, table, key, content, expires, create, sum }) {
  /** @type {Record<string, unknown>} */
  const members = { ...rowMembers(table.name, key), op, expiresIn: expires, create };
  // These fields are JSON text already.
  let raw = "";
  if (content instanceof Binary) {
    Object.assign(members, { base64: content.bytes.toBase64(), contentType: content.contentType });
  } else if (content?.text.trim() !== content?.text && (op === "create" || op === "update")) {
    // The JSON of the batch would lose the whitespace around the value.
    const base64 = utf8(content?.text ?? "").toBase64();
    Object.assign(members, { base64, contentType: "application/json" });
  } else if (content) {
    raw = `,"value":${content.text}`;
  } else if (sum) {
    members.at = sum.at;
    for (const name of /** @type {const} */ (["by", "min", "max"])) {
      if (sum[name] !== undefined) raw += `,"${name}":${whole(name, sum[name])}`;
    }
  }
  return `${JSON.stringify(members).slice(0, -1)}${raw}}`;
}

/**
 * @param {Router} router @param {Op[]} ops @param {number | undefined} condition
 * @param {Limit} limit @param {string} [id]
 */
export async function commit(router, ops, condition, limit, id) {
  if (ops.length === 0 || ops.length > OPS_MAX) {
    throw new Invalid(`a batch needs 1 to ${OPS_MAX} operations, but this one has ${ops.length}`);
  }
  const validated = [];
  for (const { content, ...op } of ops) {
    validated.push({ ...op, content: content instanceof Promise ? await content : content });
  }
  const body = utf8(`[${validated.map(encode).join(",")}]`);
  if (body.length > BYTES_MAX) {
    throw new Invalid(`the batch has ${body.length} bytes; the limit is ${BYTES_MAX}`);
  }
  const headers = { "content-type": "application/json", "condition-txclock": condition };
  const call = { method: "POST", path: "/batch-write", headers, body };
  const { written } = await router.write(call, router.hashOf(ops[0].table, ops[0].key), limit, id);
  for (const { op, table, key, content } of validated) {
    // After a change, only the cell knows the new value.
    const isKnown = op === "create" || op === "update" || op === "delete";
    if (isKnown) router.cache.wrote(table.name, key, content, written.time);
  }
  return written;
}

/** Atomic operations on distinct rows in any tables. The methods mirror those of `Table`. */
export class Batch {
  #router;
  /** @type {Op[]} */
  #ops = [];

  /** Use `db.batch`. @param {Router} router */
  constructor(router) {
    this.#router = router;
  }

  /**
   * @template T, Input
   * @template {Key} K
   * @param {Table<T, K, Input>} table @param {NoInfer<K>} key
   * @param {NoInfer<T | Input> | RawJson} value @param {Expiry} [options]
   */
  put(table, key, value, options = {}) {
    const expires = expiryOf(checkOptions(options, "expires").expires);
    const content = encodeValue(checkTable(table), value);
    return this.#push("update", table, key, { content, expires });
  }

  /**
   * @template T, Input
   * @template {Key} K
   * @param {Table<T, K, Input>} table @param {NoInfer<K>} key
   * @param {NoInfer<T | Input> | RawJson} value @param {Expiry} [options]
   */
  create(table, key, value, options = {}) {
    const expires = expiryOf(checkOptions(options, "expires").expires);
    const content = encodeValue(checkTable(table), value);
    return this.#push("create", table, key, { content, expires });
  }

  /** @param {AnyTable} table @param {Key} key */
  delete(table, key) {
    checkOptions(arguments[2] ?? {});
    return this.#push("delete", table, key, {});
  }

  /** Includes a row in `unchanged` without writing it. @param {AnyTable} table @param {Key} key */
  hold(table, key) {
    checkOptions(arguments[2] ?? {});
    return this.#push("hold", table, key, {});
  }

  /**
   * @param {AnyTable} table @param {Key} key @param {number | bigint} by
   * @param {AddOptions & Creation & Expiry} [options]
   */
  add(table, key, by, options = {}) {
    const { create, min, max, at } = checkOptions(options, "expires", "create", "min", "max", "at");
    const expires = expiryOf(options.expires);
    return this.#push("add", table, key, { sum: { by, min, max, at }, expires, create });
  }

  /**
   * @param {AnyTable} table @param {Key} key @param {object} patch
   * @param {Creation & Expiry} [options]
   */
  patch(table, key, patch, options = {}) {
    const { create } = checkOptions(options, "expires", "create");
    const expires = expiryOf(options.expires);
    return this.#push("merge", table, key, { content: mergePatchOf(patch), expires, create });
  }

  /**
   * @param {AnyTable} table @param {Key} key @param {object[] | RawJson} steps
   * @param {Expiry} [options]
   */
  jsonPatch(table, key, steps, options = {}) {
    const expires = expiryOf(checkOptions(options, "expires").expires);
    return this.#push("patch", table, key, { content: patchOf(steps), expires });
  }

  /**
   * @param {AnyTable} table @param {Key} key @param {Uint8Array | Binary} bytes
   * @param {Expiry} [options]
   */
  append(table, key, bytes, options = {}) {
    const expires = expiryOf(checkOptions(options, "expires").expires);
    return this.#push("append", table, key, { content: suffixOf(bytes), expires });
  }

  /**
   * Commits atomically. `unchanged` applies to all rows that are put, deleted or held.
   * @param {CallOptions & Conditions} [options]
   */
  async commit(options = {}) {
    const limit = this.#router.limit(checkOptions(options, "unchanged", "id", "signal", "timeout"));
    return commit(this.#router, [...this.#ops], conditionOf(options), limit, options.id);
  }

  /** @param {string} op @param {AnyTable} table @param {Key} key @param {Partial<Op>} rest */
  #push(op, table, key, rest) {
    this.#ops.push({ ...rest, op, table: checkTable(table), key: keyBytes(key) });
    return this;
  }
}

/** Rejects a table name passed instead of a `Table`. @param {TableName} table */
export function checkTable(table) {
  if (typeof table?.path === "string") return table;
  throw new Invalid(`${String(table)} is not a table; pass the result of db.table(name)`);
}
