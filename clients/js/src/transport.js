// Two ways to send a request: `fetch` everywhere, and `node:http` in Node.
//
// An address may have been reused by another cell, so a handshake (`greet`) checks the cell ID.
// `fetch` hides its connections, so it checks each address once and after failures. `node:http`
// checks each connection, knows whether a request was sent, and supports a private CA.

import { Fault } from "./response.js";
import { Invalid, describe } from "./errors.js";
import { onAbort } from "./waiting.js";

/**
 * A request without its destination.
 * @typedef {object} Call
 * @property {string} method
 * @property {string} path With the query.
 * @property {Record<string, string | number | undefined>} [headers]
 * @property {Uint8Array} [body]
 * @property {boolean} [admin] Whether the request is for the admin port.
 * @property {boolean} [anonymous] Omits the token and the handshake, for an unverified address.
 */

/**
 * A response whose body is still to come.
 * @typedef {object} Head
 * @property {number} status
 * @property {(name: string) => string | undefined} header
 * @property {() => Promise<Uint8Array | undefined>} read The next chunk; undefined at the end.
 */

/** @typedef {(send: (call: Call) => Promise<Head>) => Promise<void>} Greet */

/**
 * @typedef {object} Transport
 * @property {(address: string, call: Call, signal: AbortSignal, greet: Greet) => Promise<Head>}
 *   send Throws a `Fault`.
 * @property {(address: string) => void} forget Discards the state of a failed address.
 * @property {() => void} close
 */

/** The connection timeout, in milliseconds. */
const CONNECT_TIMEOUT = 2000;
/** A `Link` contains keys, so headers can be longer than Node expects. */
const HEADER_BYTES_MAX = 128 << 10;

/** Whether this is a page or one of its workers. */
export const inBrowser = "document" in globalThis || "importScripts" in globalThis;

/** Whether this is Node itself. Other runtimes imitate its modules only in part. */
export const inNode =
  typeof globalThis.process?.getBuiltinModule === "function" &&
  (globalThis.navigator?.userAgent ?? "Node.js").startsWith("Node.js");

/** Reads an environment variable, if available. @param {string} name */
export function environment(name) {
  try {
    return globalThis.process?.env?.[name] || undefined;
  } catch {
    // Deno may deny access.
    return undefined;
  }
}

/** @param {Call} call */
function headersOf(call) {
  const given = Object.entries(call.headers ?? {}).filter(([, value]) => value !== undefined);
  return Object.fromEntries(given.map(([name, value]) => [name, String(value)]));
}

/** @param {typeof globalThis.fetch} fetch @returns {Transport} */
export function fetchTransport(fetch) {
  const greeted = new Set();

  /** @param {string} address @param {Call} call @param {AbortSignal} signal */
  async function exchange(address, call, signal) {
    if (signal.aborted) throw new Fault(describe(signal.reason), false);
    try {
      const response = await fetch(address + call.path, {
        method: call.method,
        headers: headersOf(call),
        body: /** @type {BodyInit | undefined} */ (call.body),
        redirect: "manual",
        signal,
        ...(inBrowser && { cache: "no-store" }),
      });
      const reader = response.body?.getReader();
      return {
        status: response.status,
        header: (/** @type {string} */ name) => response.headers.get(name) ?? undefined,
        read: async () => (await reader?.read())?.value,
      };
    } catch (error) {
      const code = Object(Object(error).cause).code;
      throw new Fault(describe(error), code !== "ECONNREFUSED" && code !== "ENOTFOUND");
    }
  }

  return {
    async send(address, call, signal, greet) {
      if (call.anonymous) return exchange(address, call, signal);
      if (!greeted.has(address)) await greet((hello) => exchange(address, hello, signal));
      greeted.add(address);
      return exchange(address, call, signal);
    },
    forget: (address) => void greeted.delete(address),
    close() {},
  };
}

/** @param {string} ca The name of a PEM file, or its text. */
function readCa(ca) {
  try {
    const { readFileSync } = process.getBuiltinModule("node:fs");
    const pem = ca.includes("-----BEGIN") ? ca : readFileSync(ca, "utf8");
    if (pem.includes("-----BEGIN CERTIFICATE")) return pem;
    throw new Error("it contains no certificate");
  } catch (error) {
    throw new Invalid(`the CA cannot be used: ${describe(error)}`);
  }
}

/** @param {boolean} tls @param {string | undefined} ca @returns {Transport} */
export function nodeTransport(tls, ca) {
  // An import would make bundlers for browsers look for these modules.
  const http = /** @type {typeof import("node:https")} */ (
    process.getBuiltinModule(tls ? "node:https" : "node:http")
  );
  const settings = { keepAlive: true, maxSockets: 1, ca: tls && ca ? readCa(ca) : undefined };

  /** @typedef {{agent: import("node:http").Agent, socket?: import("node:net").Socket}} Line */
  /** @type {Map<string, Line[]>} */
  const idle = new Map();

  /**
   * @param {Line} line @param {string} address @param {Call} call @param {AbortSignal} signal
   * @param {() => void} [done] Called after the whole response.
   * @returns {Promise<Head>}
   */
  function exchange(line, address, call, signal, done) {
    return new Promise((resolve, reject) => {
      const { origin, pathname } = new URL(address);
      const request = http.request(origin, {
        agent: line.agent,
        method: call.method,
        path: pathname.replace(/\/$/, "") + call.path,
        headers: { ...headersOf(call), ...(call.body && { "content-length": call.body.length }) },
        maxHeaderSize: HEADER_BYTES_MAX,
      });
      let sent = false;
      /** @type {ReturnType<typeof setTimeout> | undefined} */
      let timer;
      /** @param {unknown} why */
      const fail = (why) => {
        reject(new Fault(describe(why), sent));
        clearTimeout(timer);
        request.destroy();
        line.agent.destroy();
      };
      request.on("error", fail);
      const forget = onAbort(signal, () => fail(signal.reason));
      request.on("socket", (socket) => {
        if (request.destroyed) return;
        // The agent reconnects automatically, which bypasses the handshake.
        if (line.socket && line.socket !== socket) return fail("connection closed by peer");
        const send = () => {
          clearTimeout(timer);
          line.socket = socket;
          sent = true;
          request.end(call.body);
        };
        if (line.socket) return send();
        timer = setTimeout(fail, CONNECT_TIMEOUT, "the connection timed out");
        socket.once(tls ? "secureConnect" : "connect", send);
      });
      request.on("response", (response) => {
        const chunks = response[Symbol.asyncIterator]();
        resolve({
          status: response.statusCode ?? 0,
          header: (name) => response.headers[name]?.toString(),
          async read() {
            const { value } = await chunks.next();
            if (value) return value;
            if (!response.complete) throw new Error("the response was truncated");
            forget();
            done?.();
          },
        });
      });
    });
  }

  /** @param {string} address */
  function forget(address) {
    for (const line of idle.get(address) ?? []) line.agent.destroy();
    idle.delete(address);
  }

  return {
    async send(address, call, signal, greet) {
      if (call.anonymous) {
        // This connection has had no handshake, so it must not be reused.
        const agent = new http.Agent(settings);
        return exchange({ agent }, address, call, signal, () => agent.destroy());
      }
      for (;;) {
        const known = idle.get(address)?.pop();
        if (known && !known.socket?.writable) continue;
        const line = known ?? { agent: new http.Agent(settings) };
        const keep = () => {
          if (!idle.get(address)?.push(line)) idle.set(address, [line]);
        };
        try {
          if (!known) await greet((hello) => exchange(line, address, hello, signal));
          return await exchange(line, address, call, signal, keep);
        } catch (fault) {
          line.agent.destroy();
          if (!known || signal.aborted || !(fault instanceof Fault) || fault.sent) throw fault;
        }
      }
    },
    forget,
    close: () => [...idle.keys()].forEach(forget),
  };
}
