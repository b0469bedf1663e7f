// Tables, and the reads and writes of their rows.

import { Invalid, OutcomeUnknown, Unusable } from "./errors.js";
import { bounds, keyBytes, query, rangeOfKey, spell, textOf, utf8 } from "./keys.js";
import { download, upload } from "./large.js";
import { Query } from "./query.js";
import { read, readLatest, readMany, settledTime } from "./reads.js";
import { Scan } from "./scan.js";
import { Binary, checkOptions, conditionOf, contentOf, headerValue } from "./values.js";
import { checkReadOptions, mergePatchOf, patchOf, rowOf, suffixOf, whole } from "./values.js";
import { Watch } from "./watch.js";

/** @import { Key, Range } from "./keys.js" */
/** @import { Download, Source, UploadOptions } from "./large.js" */
/** @import { QueryOptions } from "./query.js" */
/** @import { Latest } from "./reads.js" */
/** @import { CallOptions, Router } from "./router.js" */
/** @import { ScanOptions } from "./scan.js" */
/** @import { Content, RawJson, Row } from "./values.js" */
/** @import { WatchOptions } from "./watch.js" */

/**
 * @typedef {object} Conditions
 * @property {{readTime: number} | number} [unchanged] A row that was read, or a timestamp. If the
 *   row has changed since, the write throws `Stale`.
 * @property {string} [id] Your own transaction ID, such as a UUID. It makes the write idempotent,
 *   even across clients.
 */

/**
 * @typedef {object} Expiry
 * @property {string | number} [expires] The TTL: seconds, or a string such as `"30m"`, `"30m idle"`
 *   or `"never"`.
 */

/**
 * @typedef {object} AddOptions
 * @property {number | bigint} [min] A smaller result throws `ChangeRefused`.
 * @property {number | bigint} [max] A greater result throws `ChangeRefused`.
 * @property {string} [at] A JSON Pointer to the number inside an object, such as `/left`.
 */

/**
 * @typedef {object} Creation
 * @property {boolean} [create] Treat a missing row as `{}` instead of throwing `Refused`.
 */

/** @typedef {CallOptions & Conditions & Expiry} WriteOptions */
/** @typedef {CallOptions & {at?: number}} ReadOptions */

const RANGE = ["from", "to", "prefix"];

/** @param {string | number | bigint} name @returns {bigint | undefined} */
function idOf(name) {
  if (typeof name === "string" && /^[A-Za-z_$][\w$]{0,255}$/.test(name)) return undefined;
  const isNumber = typeof name !== "number" || Number.isSafeInteger(name);
  if (isNumber && /^(0|[1-9]\d*|0x[\da-f]+)$/i.test(String(name)) && BigInt(name) < 2n ** 64n) {
    return BigInt(name);
  }
  throw new Invalid(`invalid table "${name}"; use a name such as "stock", or an ID such as 0x20`);
}

/**
 * A table whose values have the type `T`. The client does not check that type.
 * @template [T=any]
 */
export class Table {
  #router;

  /** Use `db.table`. @param {Router} router @param {string | number | bigint} name */
  constructor(router, name) {
    this.#router = router;
    /** The ID, if the table was not given by name. @readonly */
    this.id = idOf(name);
    /** The name, or the ID in hexadecimal. @readonly */
    this.name = this.id === undefined ? String(name) : `0x${this.id.toString(16)}`;
    /** The table's path in the HTTP interface. @readonly */
    this.path = `/table/${spell(utf8(this.name))}`;
  }

  /**
   * Reads a row, optionally at the timestamp `at`. A missing row is not an error.
   * @param {Key} key @param {ReadOptions} [options] @returns {Promise<Row<T>>}
   */
  async get(key, options = {}) {
    checkReadOptions(options);
    const [router, bytes] = [this.#router, keyBytes(key)];
    return rowOf(bytes, await read(router, this, bytes, options.at, router.limit(options)));
  }

  /**
   * Returns the newest version in the row's replication group, waiting up to 3 s.
   * @param {Key} key @param {CallOptions} [options] @returns {Promise<Latest<T>>}
   */
  async latest(key, options = {}) {
    checkOptions(options, "signal", "timeout");
    return readLatest(this.#router, this, keyBytes(key), this.#router.limit(options));
  }

  /**
   * Reads several rows from one snapshot, and returns them in the order of the keys.
   * @param {Key[]} keys @param {ReadOptions} [options] @returns {Promise<Row<T>[]>}
   */
  async getMany(keys, options = {}) {
    checkReadOptions(options);
    /** @type {[Table, Uint8Array][]} */
    const rows = keys.map((key) => [this, keyBytes(key)]);
    return readMany(this.#router, rows, options.at, this.#router.limit(options));
  }

  /**
   * Creates or replaces a row.
   * @param {Key} key @param {T | RawJson} value @param {WriteOptions} [options]
   */
  async put(key, value, options = {}) {
    return this.#replace("PUT", key, contentOf(value), options);
  }

  /**
   * Creates a row, or throws `Collision` if it exists.
   * @param {Key} key @param {T | RawJson} value @param {Omit<WriteOptions, "unchanged">} [options]
   */
  async create(key, value, options = {}) {
    return this.#replace("POST", key, contentOf(value), options);
  }

  /**
   * Deletes a row. A missing row is not an error.
   * @param {Key} key @param {CallOptions & Conditions} [options]
   */
  async delete(key, options = {}) {
    return this.#replace("DELETE", key, undefined, options);
  }

  /**
   * Atomically adds to an integer, and returns the sum. A missing row counts as 0. Pass a bigint to
   * get a bigint, which is exact beyond 53 bits.
   * @template {number | bigint} N
   * @param {Key} key @param {N} by @param {WriteOptions & AddOptions & Creation} [options]
   * @returns {Promise<N extends bigint ? bigint : number>}
   */
  async add(key, by, options = {}) {
    const [min, max] = [whole("min", options.min), whole("max", options.max)];
    const create = options.create ? "" : undefined;
    const params = { add: whole("the amount", by ?? NaN), min, max, at: options.at, create };
    const { written, body } = await this.#write("PATCH", keyBytes(key), params, options);
    const text = textOf(body).trim();
    if (!/^-?\d+$/.test(text)) {
      // A retry may not return the sum. Any other error would imply that nothing was written.
      const why = `the addition committed at ${written.time}, but the response lacks the sum`;
      throw new OutcomeUnknown(written.id, why);
    }
    return /** @type {any} */ (typeof by === "bigint" ? BigInt(text) : Number(text));
  }

  /**
   * Replaces the fields that the patch names, and removes those that are null (RFC 7396).
   * @param {Key} key @param {object} patch @param {WriteOptions & Creation} [options]
   */
  async patch(key, patch, options = {}) {
    const body = new Binary(utf8(mergePatchOf(patch).text), "application/merge-patch+json");
    const create = options.create ? "" : undefined;
    return (await this.#write("PATCH", keyBytes(key), { create }, options, body)).written;
  }

  /**
   * Applies all steps of a JSON Patch (RFC 6902), or throws `ChangeRefused`.
   * @param {Key} key @param {object[] | RawJson} steps @param {WriteOptions} [options]
   */
  async jsonPatch(key, steps, options = {}) {
    const body = new Binary(utf8(patchOf(steps).text), "application/json-patch+json");
    return (await this.#write("PATCH", keyBytes(key), {}, options, body)).written;
  }

  /**
   * Appends bytes to a value that is not JSON.
   * @param {Key} key @param {Uint8Array | Binary} bytes @param {WriteOptions} [options]
   */
  async append(key, bytes, options = {}) {
    const body = suffixOf(bytes);
    return (await this.#write("PATCH", keyBytes(key), { append: "" }, options, body)).written;
  }

  /**
   * Writes a value of up to 16 GiB. The row keeps its old value until the new one is complete.
   * @param {Key} key @param {Source} source @param {UploadOptions} [options]
   */
  async upload(key, source, options = {}) {
    return upload(this.#router, this, keyBytes(key), source, options);
  }

  /**
   * Opens a value of any size, or returns undefined if there is none. If the row is overwritten,
   * the version must stay in the history until it has been read. `timeout` applies per 4 MiB.
   * @param {Key} key @param {ReadOptions} [options] @returns {Promise<Download | undefined>}
   */
  async download(key, options = {}) {
    checkReadOptions(options);
    return download(this.#router, this, keyBytes(key), options);
  }

  /**
   * Returns matching rows in index order. Waits if the index is being built.
   * @param {string} index @param {QueryOptions} [options] @returns {Query<T>}
   */
  query(index, options = {}) {
    checkReadOptions(options, "is", "from", "to", "reverse", "limit");
    return new Query(this.#router, this, index, options);
  }

  /** The rows of one snapshot. @param {ScanOptions} [options] @returns {Scan<T>} */
  scan(options = {}) {
    const selection = ["since", "pick", "reverse", "slices", "limit", "keysOnly", "params"];
    checkReadOptions(options, ...RANGE, ...selection);
    return new Scan(this.#router, this, options);
  }

  /**
   * The versions of a row, newest first. A deletion has `exists: false`.
   * @param {Key} key
   * @param {Pick<ScanOptions, "since" | "at" | "limit" | "params"> & CallOptions} [options]
   */
  history(key, options = {}) {
    return this.scan({ ...options, ...rangeOfKey(key), pick: "between" });
  }

  /** Counts rows. @param {Range & ReadOptions} [options] @returns {Promise<number>} */
  async count(options = {}) {
    checkReadOptions(options, ...RANGE);
    const { start, end } = bounds(options);
    const params = query({ count: "", key: start, end, until: whole("at", options.at) });
    const call = { method: "GET", path: `${this.path}?${params}` };
    const response = await this.#router.ask(call, undefined, this.#router.limit(options));
    if (response.status !== 200) throw response.error();
    const count = response.json()?.count;
    if (typeof count !== "number") throw new Unusable("a peer sent a response without a count");
    return count;
  }

  /** A timestamp that includes every acknowledged write. @param {CallOptions} [options] */
  async now(options = {}) {
    checkOptions(options, "signal", "timeout");
    return settledTime(this.#router, this, new Uint8Array(), this.#router.limit(options));
  }

  /** Streams every change exactly once. @param {WatchOptions} [options] @returns {Watch<T>} */
  watch(options = {}) {
    const following = ["since", "onBreak", "bufferBytes", "params"];
    checkOptions(options, ...RANGE, ...following, "signal", "timeout");
    return new Watch(this.#router, this, options);
  }

  /**
   * @param {string} method @param {Key} key @param {Content | undefined} content
   * @param {WriteOptions} options
   */
  async #replace(method, key, content, options) {
    const bytes = keyBytes(key);
    const isJson = content && !(content instanceof Binary);
    const body = isJson ? new Binary(utf8(content.text), "application/json") : content;
    const { written } = await this.#write(method, bytes, {}, options, body);
    this.#router.cache.wrote(this.name, bytes, content, written.time);
    return written;
  }

  /**
   * @param {string} method @param {Uint8Array} key @param {Parameters<typeof query>[0]} params
   * @param {WriteOptions} options @param {Binary} [body]
   */
  #write(method, key, params, options, body) {
    const own = ["min", "max", "at", "create"].filter((name) => name in params);
    const { expires } = checkOptions(options, "unchanged", "expires", "id", "signal", "timeout", ...own);
    const headers = {
      "content-type": body?.contentType,
      "condition-txclock": conditionOf(options),
      "expires-in": expires === undefined ? undefined : headerValue("expiry", expires),
    };
    const path = `${this.path}?${query({ key, ...params })}`;
    const [router, call] = [this.#router, { method, path, headers, body: body?.bytes }];
    return router.write(call, router.hashOf(this, key), router.limit(options), options.id);
  }
}
