// Individual request attempts: timeouts, authentication, cell ID checks and failure tracking.

import { HttpResponse, Fault } from "./response.js";
import { Invalid, WrongCell, describe } from "./errors.js";
import { randomHex } from "./hash.js";
import { concat, textOf, utf8 } from "./keys.js";
import { Topology } from "./topology.js";
import { headerValue } from "./values.js";
import { TIMER_MAX, now, onAbort } from "./waiting.js";

/** @import { Call, Greet, Head, Transport } from "./transport.js" */

/** How long to avoid a failed address. The delay doubles with each failure. */
const REST_MIN = 100;
const REST_MAX = 10_000;
/** Longest path and query that a server accepts. */
const PATH_BYTES_MAX = 65_534;
/** Longest line of a scan or watch: the largest value in base64, and its key. */
const LINE_BYTES_MAX = 32 << 20;
/** A stream that proves its end with a blank line, since a proxy can hide a broken connection. */
export const TERMINATED_LINES = "application/x-ndjson; end=blank-line";
/** Longer values are read only by `download`. */
const VALUE_BYTES_MAX = 16 << 20;
const TOO_LARGE = JSON.stringify({
  type: "urn:skein:problem:too-large",
  detail: `The value exceeds ${VALUE_BYTES_MAX} bytes. Read it with \`download\`.`,
});

/** Reads a whole response. A large value becomes a 413 error. @param {Head} head */
async function complete({ status, header, read }) {
  const chunks = [];
  const bytesMax = status === 200 && header("value-txclock") ? VALUE_BYTES_MAX : Infinity;
  // A compressed response may have no length, so the bytes are counted, too.
  const announced = Number(header("content-length")) || 0;
  for (let chunk, bytes = 0; (chunk = await read()); chunks.push(chunk)) {
    bytes += chunk.length;
    if (Math.max(bytes, announced) > bytesMax) {
      return new HttpResponse(413, header, utf8(TOO_LARGE));
    }
  }
  return new HttpResponse(status, header, concat(chunks));
}

/** @param {Call} call */
const isRead = ({ method }) => method === "GET" || method === "HEAD";

export class Pool {
  #transport;
  #token;
  #greets;
  #name = randomHex(4);
  #number = 0;
  #closed = false;
  /** The latest timestamp in a response about replicated rows; zero before the first one. */
  #latestReplicated = 0;
  /** @type {Map<string, {failures: number, until: number}>} */
  #resting = new Map();
  /** @type {Set<AbortController>} */
  #attempts = new Set();

  /**
   * @param {Transport} transport
   * @param {string | (() => string | undefined) | undefined} token
   * @param {boolean} greets Whether peers are asked for their cell.
   * @param {bigint | undefined} cell
   */
  constructor(transport, token, greets, cell) {
    this.#transport = transport;
    this.#token = token;
    this.#greets = greets;
    this.cell = cell;
  }

  /** Whether the address has failed recently. @param {string} address */
  rests(address) {
    return now() < (this.#resting.get(address)?.until ?? 0);
  }

  close() {
    this.#closed = true;
    for (const attempt of this.#attempts) attempt.abort("the client is closed");
    this.#transport.close();
  }

  /** Throws if cancelled or closed. @param {AbortSignal} [signal] */
  check(signal) {
    signal?.throwIfAborted();
    if (this.#closed) throw new Invalid("the client is closed; connect again");
  }

  /** Parses a `/flock` response. @param {string} address @param {HttpResponse} response */
  topologyIn(address, response) {
    if (response.status !== 200) {
      const error = response.error();
      throw new Fault(error.message, false, response.verdict() === "final" ? error : undefined);
    }
    const topology = Topology.parse(response.json(), new URL(address).protocol);
    if (!topology) throw new Fault("the response is not from a Skein peer", false);
    this.#checkCell(address, topology.cell);
    return topology;
  }

  /** Accepts only the first cell that responds. @param {string} address @param {bigint} id */
  #checkCell(address, id) {
    this.cell ??= id;
    if (this.cell === id) return;
    const [found, wanted] = [id, this.cell].map((cell) => `0x${cell.toString(16)}`);
    const why = `belongs to cell ${found}, but this client expects cell ${wanted}`;
    throw new Fault(`it ${why}`, false, new WrongCell(`${address} ${why}`));
  }

  /**
   * The headers that keep a client of replicated rows in its cell, and its writes in order. A proxy
   * may send each request to a different cell.
   * @param {Call} call
   */
  #affinity(call) {
    if (!this.#latestReplicated) return {};
    const after = isRead(call) ? undefined : String(this.#latestReplicated);
    return { cell: `0x${this.cell?.toString(16)}`, "after-txclock": after };
  }

  /**
   * Records the timestamps of a response about replicated rows, or rejects it if it is from another
   * cell. A write that has committed there is passed on.
   * @param {string} address @param {Call} call @param {Head} head
   */
  #checkAffinity(address, call, { header }) {
    const id = header("cell");
    if (!id || !/^0x[\da-f]+$/i.test(id)) return;
    this.#latestReplicated ||= 1;
    this.cell ??= BigInt(id);
    if (this.cell !== BigInt(id) && !isRead(call) && header("origin-txclock")) return;
    this.#checkCell(address, BigInt(id));
    const times = ["value", "read"].map((name) => Number(header(`${name}-txclock`)) || 0);
    this.#latestReplicated = Math.max(this.#latestReplicated, ...times);
  }

  /**
   * Sends a request and reads the whole response. Throws a `Fault` if there is none.
   * @param {string} address @param {Call} call @param {number} millis @param {AbortSignal} [signal]
   */
  async fetch(address, call, millis, signal) {
    const attempt = this.#begin(address, call, signal);
    try {
      return await attempt.within(millis, async () => complete(await attempt.send()));
    } finally {
      attempt.end();
    }
  }

  /**
   * Sends a request and yields the lines of the response as they arrive. Returns its `Link`.
   * Throws a `Fault` if another attempt may help.
   * @param {string} address @param {Call} call
   * @param {number} millis The idle timeout.
   * @param {AbortSignal} [signal]
   * @param {(id: string | undefined) => void} [onTable] Gets the `Table-ID` of the response.
   * @returns {AsyncGenerator<string[], string | undefined>}
   */
  async *lines(address, call, millis, signal, onTable) {
    const attempt = this.#begin(address, call, signal);
    try {
      const head = await attempt.within(millis, attempt.send);
      if (head.status !== 200) {
        const response = await attempt.within(millis, () => complete(head));
        if (["settled", "final"].includes(response.verdict())) throw response.error();
        throw new Fault(`${address}: ${response.error().message}`, true);
      }
      onTable?.(head.header("table-id") ?? undefined);
      /** The beginning of the next line. @type {Uint8Array[]} */
      let rest = [];
      let bytes = 0;
      let awaitsEnd = head.header("content-type") === TERMINATED_LINES;
      for (let chunk; (chunk = await attempt.within(millis, head.read)); ) {
        const end = chunk.lastIndexOf(10);
        if (end >= 0) {
          const lines = textOf(concat([...rest, chunk.subarray(0, end)])).split("\n");
          if (awaitsEnd && lines.at(-1) === "") {
            lines.pop();
            awaitsEnd = false;
          }
          yield lines;
          [rest, bytes] = [[], 0];
        }
        rest.push(chunk.subarray(end + 1));
        bytes += chunk.length - end - 1;
        if (bytes > LINE_BYTES_MAX) throw new Fault(`${address} sent an oversized row`, true);
      }
      if (bytes > 0) throw new Fault(`${address} ended its response within a row`, true);
      if (awaitsEnd) throw new Fault(`${address} ended its response before the last row`, true);
      return head.header("link");
    } finally {
      attempt.end();
    }
  }

  /** @param {string} address @param {Call} call @param {AbortSignal} [signal] */
  #begin(address, call, signal) {
    this.check(signal);
    if (call.path.length > PATH_BYTES_MAX) {
      const size = `${call.path.length} bytes; the limit is ${PATH_BYTES_MAX}`;
      throw new Invalid(`the percent-encoded keys have ${size}`);
    }
    const token = (typeof this.#token === "function" ? this.#token() : this.#token)?.trim();
    const common = {
      authorization: token && !call.anonymous ? `Bearer ${headerValue("token", token)}` : undefined,
      "x-request-id": `${this.#name}-${++this.#number}`,
    };
    const controller = new AbortController();
    const forget = onAbort(signal, () => controller.abort("the caller cancelled the request"));
    this.#attempts.add(controller);

    /** @type {Greet} */
    const greet = async (send) => {
      if (!this.#greets) return;
      try {
        const hello = await send({ method: "GET", path: "/flock", headers: common });
        this.topologyIn(address, await complete(hello));
      } catch (error) {
        throw new Fault(describe(error), false, error instanceof Fault ? error.lasting : undefined);
      }
    };

    let isWhole = false;
    return {
      /** @returns {Promise<Head>} */
      send: async () => {
        const whole = { ...call, headers: { ...common, ...this.#affinity(call), ...call.headers } };
        const head = await this.#transport.send(address, whole, controller.signal, greet);
        this.#checkAffinity(address, call, head);
        this.#resting.delete(address);
        const read = async () => {
          const chunk = await head.read();
          isWhole = !chunk;
          return chunk;
        };
        return { ...head, read };
      },
      /** @template T @param {number} millis @param {() => Promise<T>} step */
      within: async (millis, step) => {
        const giveUp = () => controller.abort("the request timed out");
        const timer = setTimeout(giveUp, Math.min(millis, TIMER_MAX));
        try {
          return await step();
        } catch (error) {
          if (!signal?.aborted) this.#failed(address);
          const why = describe(controller.signal.aborted ? controller.signal.reason : error);
          const { sent = true, lasting } = error instanceof Fault ? error : {};
          throw new Fault(`${address}: ${why}`, sent, lasting);
        } finally {
          clearTimeout(timer);
        }
      },
      end: () => {
        forget();
        this.#attempts.delete(controller);
        if (!isWhole) controller.abort("the response is no longer needed");
      },
    };
  }

  /** @param {string} address */
  #failed(address) {
    this.#transport.forget(address);
    const failures = this.#resting.get(address)?.failures ?? 0;
    const until = now() + Math.min(REST_MIN * 2 ** failures, REST_MAX);
    this.#resting.set(address, { failures: failures + 1, until });
  }
}
