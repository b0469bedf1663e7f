// Chunked uploads and downloads, which resume on another peer after a failure.

import { Invalid, Unusable } from "./errors.js";
import { randomId } from "./hash.js";
import { spell } from "./keys.js";
import { checkOptions, conditionOf, expiryOf, headerValue, microsOf } from "./values.js";
import { Backoff, sleep } from "./waiting.js";

/** @import { HttpResponse } from "./response.js" */
/** @import { Router, TableName } from "./router.js" */
/** @import { ReadOptions, WriteOptions } from "./table.js" */

/**
 * @typedef {Uint8Array | Blob | ReadableStream<Uint8Array> | AsyncIterable<Uint8Array>
 *   | Iterable<Uint8Array>} Source
 */

/**
 * The default `contentType` is the type of a `Blob`, or else `application/octet-stream`. With
 * `create`, a row that has a value throws `Collision`. `timeout` applies to each 4 MiB.
 * @typedef {Omit<WriteOptions, "id"> & {contentType?: string, create?: boolean}} UploadOptions
 */

/** The maximum bytes per request. */
const CHUNK_BYTES = 4 << 20;

/** Not all browsers can iterate over a stream. @param {ReadableStream} stream */
async function* piecesOf(stream) {
  const reader = stream.getReader();
  try {
    for (let step; !(step = await reader.read()).done; ) yield step.value;
  } finally {
    reader.cancel().catch(() => {});
  }
}

/** Splits a source into chunks. @param {any} source */
async function* chunksOf(source) {
  if (source instanceof Blob) source = source.stream();
  if (source instanceof ReadableStream) source = piecesOf(source);
  let [chunk, size] = [new Uint8Array(CHUNK_BYTES), 0];
  for await (let piece of source instanceof Uint8Array ? [source] : source) {
    if (!(piece instanceof Uint8Array)) throw new Invalid("the source must yield Uint8Arrays");
    while (piece.length > 0) {
      const part = piece.subarray(0, CHUNK_BYTES - size);
      chunk.set(part, size);
      [piece, size] = [piece.subarray(part.length), size + part.length];
      if (size < CHUNK_BYTES) break;
      yield chunk;
      // An abandoned attempt may still be sending the old buffer.
      [chunk, size] = [new Uint8Array(CHUNK_BYTES), 0];
    }
  }
  if (size > 0) yield chunk.subarray(0, size);
}

/**
 * @param {Router} router @param {TableName} table @param {Uint8Array} key @param {Source} source
 * @param {UploadOptions} options
 */
export async function upload(router, table, key, source, options) {
  checkOptions(options, "contentType", "create", "unchanged", "expires", "signal", "timeout");
  const isIterable = Symbol.asyncIterator in Object(source) || Symbol.iterator in Object(source);
  if (!isIterable && !(source instanceof Blob || source instanceof ReadableStream)) {
    throw new Invalid("upload takes a Uint8Array, a Blob, a stream or an iterable of bytes");
  }
  const { contentType = source instanceof Blob ? source.type : "", expires } = options;
  const [path, hash] = [`${table.path}?key=${spell(key)}`, router.hashOf(table, key)];
  const id = randomId(hash);
  const headers = {
    "content-type": headerValue("content type", contentType || "application/octet-stream"),
    "condition-txclock": conditionOf(options),
    "expires-in": expiryOf(expires),
    "transaction-id": id,
    "upload-complete": "?0",
  };
  const first = { method: options.create ? "POST" : "PUT", path, headers };
  const begun = await router.ask(first, hash, router.limit(options));
  if (begun.number("upload-offset") === undefined) throw begun.error();

  let offset = 0;
  /** @param {Uint8Array} [body] Omit to commit the upload. */
  const patch = (body) => ({
    method: "PATCH",
    path: `${path}&upload=${id}`,
    headers: {
      "content-type": "application/partial-upload",
      "upload-offset": offset,
      "upload-complete": body ? "?0" : "?1",
    },
    body,
  });
  for await (const chunk of chunksOf(source)) {
    const [start, end, limit] = [offset, offset + chunk.length, router.limit(options)];
    for (const backoff = new Backoff(); offset < end; ) {
      const response = await router.ask(patch(chunk.subarray(offset - start)), hash, limit);
      const stored = response.number("upload-offset");
      if (stored === undefined) {
        if (response.refusal().kind !== "upload-offset") throw response.error();
        // An earlier attempt of this request is still storing parts.
        await sleep(backoff.next(), limit.signal);
      } else if (stored < start || stored > end) {
        throw new Unusable(`the upload has ${stored} bytes, but ${start} were stored before`);
      }
      offset = stored ?? offset;
    }
  }
  router.pool.check(options.signal);
  return (await router.write(patch(), hash, router.limit(options), id)).written;
}

/** @typedef {(at: ReadOptions["at"], from?: number) => Promise<HttpResponse>} Ask */

/**
 * Gets the size from the first range, since HEAD omits it if `fetch` requests compression.
 * @param {Router} router @param {TableName} table @param {Uint8Array} key
 * @param {ReadOptions} options
 */
export async function download(router, table, key, options) {
  /** @type {Ask} */
  const ask = (at, from) => {
    const range = from === undefined ? undefined : `bytes=${from}-${from + CHUNK_BYTES - 1}`;
    const headers = { "read-txclock": microsOf("at", at), range };
    const call = { method: "GET", path: `${table.path}?key=${spell(key)}`, headers };
    return router.ask(call, router.hashOf(table, key), router.limit(options));
  };
  let response = await ask(options.at, 0);
  // An empty value has no range.
  if (response.status === 416) response = await ask(options.at);
  if (response.status === 200 || response.status === 206) return new Download(ask, response);
  if (response.refusal().kind === "row-not-found") return undefined;
  throw response.error();
}

/** One version of a value. Each `for await` loop yields its bytes from the start. */
export class Download {
  #ask;
  /** @type {HttpResponse | undefined} */
  #first;
  #isPast = false;

  /** Use `table.download`. @param {Ask} ask @param {HttpResponse} first */
  constructor(ask, first) {
    this.#ask = ask;
    this.#first = first;
    const size = first.header("content-range")?.match(/\/(\d+)$/)?.[1];
    if (first.status === 206 && !size) throw new Unusable("a peer sent a range without a size");
    /** The size in bytes. @readonly */
    this.size = size ? Number(size) : first.body.length;
    /** @readonly */
    this.contentType = first.header("content-type") ?? "";
    /** The timestamp of the version. @readonly */
    this.time = first.time("value-txclock");
    /** The row is known to have this version up to this timestamp. */
    this.readTime = first.time("read-txclock");
  }

  /** @returns {AsyncGenerator<Uint8Array, void>} */
  async *[Symbol.asyncIterator]() {
    for (let offset = 0; offset < this.size; ) {
      // Prefer a current read, which needs no history and usually finds this version.
      const at = this.#isPast ? this.readTime : undefined;
      let response = this.#first ?? (await this.#ask(at, offset));
      this.#first = undefined;
      const isSame = () => response.number("value-txclock") === this.time;
      if (isSame()) {
        this.readTime = response.number("read-txclock") ?? this.readTime;
      } else if (!this.#isPast) {
        this.#isPast = true;
        response = await this.#ask(this.readTime, offset);
      }
      const { status, body } = response;
      if (status !== 200 && status !== 206) throw response.error();
      const wanted = Math.min(status === 206 ? CHUNK_BYTES : Infinity, this.size - offset);
      if (!isSame() || body.length !== wanted) {
        throw new Unusable("a peer's response does not match the requested range");
      }
      offset += body.length;
      yield body;
    }
  }

  /** The bytes for `pipeTo` or a `Response`. @returns {ReadableStream<Uint8Array>} */
  stream() {
    const pieces = this[Symbol.asyncIterator]();
    return new ReadableStream({
      async pull(controller) {
        const step = await pieces.next();
        if (step.done) controller.close();
        else controller.enqueue(step.value);
      },
    });
  }
}
