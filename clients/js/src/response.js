// HTTP responses, and their classification for retries.

import { Aborted, AppFailed, AppRefused, ChangeRefused, Collision, Duplicate } from "./errors.js";
import { HistoryGone, Refused, Stale, Unusable } from "./errors.js";
import { textOf } from "./keys.js";

/** @import { Refusal } from "./errors.js" */

const PROBLEM = "urn:skein:problem:";
const GROUP_REFUSALS = ["written-elsewhere", "in-group"];
const APP_FAILURES = ["app-failed", "run-failed"];
/** The cap on `Retry-After`. */
const PAUSE_MAX = 5000;

/** A complete response. */
export class HttpResponse {
  /**
   * @param {number} status
   * @param {(name: string) => string | undefined} header
   * @param {Uint8Array} body
   */
  constructor(status, header, body) {
    this.status = status;
    this.header = header;
    this.body = body;
  }

  get ok() {
    return this.status >= 200 && this.status < 300;
  }

  /** A header that contains a number. @param {string} name */
  number(name) {
    const text = this.header(name) ?? "";
    return /^\d+$/.test(text) ? Number(text) : undefined;
  }

  /** A required timestamp header. @param {string} name */
  time(name) {
    const time = this.number(name);
    if (time === undefined) throw new Unusable(`a peer sent a response without ${name}`);
    return time;
  }

  /** @returns {any} The parsed body, or undefined if it is not JSON. */
  json() {
    try {
      return JSON.parse(textOf(this.body));
    } catch {
      return undefined;
    }
  }

  /** @returns {Refusal} */
  refusal() {
    const problem = Object(this.json());
    const type = String(problem.type);
    return {
      status: this.status,
      kind: type.startsWith(PROBLEM) ? type.slice(PROBLEM.length) : "",
      detail: problem.detail ?? textOf(this.body.subarray(0, 300)).trim(),
      requestId: problem.requestId ?? this.header("x-request-id") ?? "",
      problem,
    };
  }

  /**
   * - `settled`: conclusive, also for earlier attempts under the same transaction ID.
   * - `final`: every peer would respond alike. It says nothing about earlier attempts.
   * - `not-done`: this attempt did nothing, and another may succeed.
   * - `ambiguous`: a write may have happened.
   * @returns {"settled" | "final" | "not-done" | "ambiguous"}
   */
  verdict() {
    const { status } = this;
    if (this.ok || status === 304) return "settled";
    const { kind } = this.refusal();
    // A handler chooses the status of its rejection, which may be 408 or 429.
    if (kind === "app-refused") return "settled";
    if (APP_FAILURES.includes(kind)) return "final";
    // These depend on one peer's catalog. Another peer may have accepted an earlier attempt.
    if (status === 409 && GROUP_REFUSALS.includes(kind)) return "final";
    if ([409, 412, 422].includes(status)) return "settled";
    // A write's recorded outcome, like a 409.
    if (status === 404 && kind === "row-not-found") return "settled";
    if (status === 415 && kind === "needs-json") return "settled";
    if (status === 408 || status === 429) return "not-done";
    if (status < 500 || status === 501) return "final";
    if (![503, 504, 507].includes(status)) return "ambiguous";
    // Without a problem document the response is from a proxy, which cannot know.
    if (kind === "" || kind === "outcome-unknown") return "ambiguous";
    return kind === "disk-full" ? "final" : "not-done";
  }

  /** The requested retry delay, in milliseconds. */
  pause() {
    return Math.min(1000 * (this.number("retry-after") ?? 0), PAUSE_MAX);
  }

  /** The error that the response reports. @param {string} [id] The transaction ID of a write. */
  error(id) {
    const refusal = this.refusal();
    const latest = this.number("value-txclock");
    if (refusal.kind === "stale" && latest !== undefined) return new Stale(refusal, latest);
    if (refusal.kind === "collision") return new Collision(refusal);
    if (refusal.kind === "duplicate") return new Duplicate(refusal);
    if (refusal.kind === "app-refused") return new AppRefused(refusal);
    if (APP_FAILURES.includes(refusal.kind)) return new AppFailed(refusal);
    if (refusal.kind === "change-refused") return new ChangeRefused(refusal);
    if (refusal.kind === "transaction-aborted" && id) return new Aborted(refusal, id);
    if (refusal.kind === "history-gone") return new HistoryGone(refusal);
    return new Refused(refusal);
  }
}

/** An attempt that got no response. */
export class Fault extends Error {
  /**
   * @param {string} why
   * @param {boolean} sent Whether the peer may have received the request.
   * @param {Error} [lasting] The error for the caller if all peers fail in this way.
   */
  constructor(why, sent, lasting) {
    super(why);
    this.sent = sent;
    this.lasting = lasting;
  }
}
