// All requests go through `send`, so any 401 opens the sign-in screen.

/** @import { Status, TableInfo } from "./types.js" */
import { rememberNames } from "./format.js";

/** The admin port's URL, including any proxy path prefix. */
export const base = new URL("..", location.href);

const READ_TIMEOUT_MS = 10_000;
const CHANGE_TIMEOUT_MS = 60_000;

export const session = {
  token: sessionStorage.getItem("token") ?? undefined,
  /** Whether the server has asked for a valid token. */
  locked: false,
  /** Whether `skein demo` forwards the requests. */
  demo: false,
  onChange() {},
};

/** @param {string | undefined} token */
export function setToken(token) {
  session.token = token;
  if (token) sessionStorage.setItem("token", token);
  else sessionStorage.removeItem("token");
}

/** An error response, or a request that got no response. */
export class Problem extends Error {
  /** @param {{type?: string, title: string, detail: string, status?: number, at?: number}} problem */
  constructor(problem) {
    super(problem.detail);
    this.problem = problem;
    this.status = problem.status;
    this.kind = problem.type?.split(":").pop();
  }
}

/** The last segment of the problem type of a console or client error.
 * @param {unknown} error */
export const kindOf = (error) => /** @type {{kind?: string} | undefined} */ (error)?.kind;

/** Whether the error may be transient.
 * @param {Error} error */
export const mayPass = (error) => !(error instanceof Problem) || 429 <= (error.status ?? 500);

/** Like `fetch`, but adds the token.
 * @param {RequestInfo | URL} url @param {RequestInit} [init] */
export async function send(url, init = {}) {
  const { token } = session;
  const headers = new Headers(init.headers);
  if (token) headers.set("Authorization", `Bearer ${token}`);
  const response = await fetch(url, { ...init, headers, cache: "no-store" });
  session.demo ||= response.headers.has("Skein-Demo");
  if (response.status === 401 && token === session.token && !session.locked) {
    session.locked = true;
    session.onChange();
  }
  return response;
}

/** Sends a request, and throws a `Problem` unless it succeeds.
 * @param {string} method
 * @param {string} path relative to `base`
 * @param {{body?: string, ifMatch?: string, headers?: Record<string, string>}} [options] */
export async function request(method, path, { body, ifMatch, headers = {} } = {}) {
  const reads = method === "GET" || method === "HEAD";
  // The timeout covers only the headers, because a large body can take a long time.
  const late = new AbortController();
  const timer = setTimeout(() => late.abort(), reads ? READ_TIMEOUT_MS : CHANGE_TIMEOUT_MS);
  if (ifMatch) headers = { ...headers, "If-Match": ifMatch };
  const response = await send(new URL(path, base), { method, body, headers, signal: late.signal }).catch(
    () => {
      const next = reads
        ? "Check that it is running, or open another peer's console."
        : "The change may have been applied. Check before you retry.";
      throw new Problem({
        title: "No response",
        detail: `The peer at ${base.host} is not responding. ${next}`,
      });
    },
  );
  clearTimeout(timer);
  if (response.ok) return response;
  const { status } = response;
  const problem = await response.json().catch(() => undefined);
  const detail = `Received HTTP status ${status}, possibly from a proxy in front of the peer.`;
  throw new Problem(problem?.detail ? problem : { title: "The request failed", detail, status });
}

/** @param {string} path @returns {Promise<any>} */
export const get = async (path) => (await request("GET", path)).json();

/** @param {string} path @param {string} [body] @returns {Promise<any>} */
export const post = async (path, body) => (await request("POST", path, { body })).json();

/** @type {Promise<Status> | undefined} */
let statusUnderWay;

/** The status of the cell. The shell and the page share one request. */
export function status() {
  return (statusUnderWay ??= get("admin/status")
    .then(rememberNames)
    .finally(() => (statusUnderWay = undefined)));
}

/** The named tables that the user can access.
 * @returns {Promise<TableInfo[]>} */
export const tableNames = async () =>
  Object.entries((await get("flock")).tables).map(([name, id]) => ({ name, id }));

/** Lists tables with their sizes (slow), or only their names if permission is denied.
 * @returns {Promise<TableInfo[]>} */
export async function tables() {
  try {
    return /** @type {TableInfo[]} */ (await get("admin/tables")).filter((table) => !table.dropped);
  } catch (error) {
    if (kindOf(error) !== "forbidden") throw error;
    return tableNames();
  }
}

/** Returns an error as a value, so that one part of a page can fail independently.
 * @template T @param {Promise<T>} promise @returns {Promise<T | Error>} */
export const attempt = (promise) => promise.catch((/** @type {Error} */ error) => error);
