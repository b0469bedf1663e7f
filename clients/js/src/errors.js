// Errors. After `OutcomeUnknown` a write may have happened. After any other, it has not.

/** The base of all errors of this client. */
export class SkeinError extends Error {
  name = "SkeinError";
}

/** A setting or an argument is invalid. Nothing was sent. */
export class Invalid extends SkeinError {
  name = "Invalid";
}

/** No peer served the request in time. Nothing was written. */
export class Unavailable extends SkeinError {
  name = "Unavailable";
}

/** The write may have happened, or may still happen. `db.outcome(error.id)` settles it. */
export class OutcomeUnknown extends SkeinError {
  name = "OutcomeUnknown";

  /** @param {string} id @param {string} why */
  constructor(id, why) {
    super(`the outcome of transaction ${id} is unknown: ${why}; db.outcome(error.id) settles it`);
    /** The transaction's ID. */
    this.id = id;
  }
}

/** Conflicting writes interrupted every run of a transaction. Nothing was written. */
export class Contention extends SkeinError {
  name = "Contention";

  /** @param {number} tries */
  constructor(tries) {
    super(`conflicting writes interrupted the transaction ${tries} times`);
    /** The number of runs. */
    this.tries = tries;
  }
}

/** All peers that answered belong to another cell. They received no rows. */
export class WrongCell extends SkeinError {
  name = "WrongCell";
}

/** A peer sent an invalid answer to a read. */
export class Unusable extends SkeinError {
  name = "Unusable";
}

/** A value that should be JSON is not. */
export class Decode extends SkeinError {
  name = "Decode";
}

/** The changes between two closed times do not fit in the buffer of a watch. */
export class WatchCut extends SkeinError {
  name = "WatchCut";

  /** @param {number} since @param {number} bytes */
  constructor(since, bytes) {
    super(
      `the changes after ${since} exceed ${bytes} bytes; raise bufferBytes, ` +
        "or scan the table and watch from the scan's time",
    );
    /** The time from which another watch can continue. */
    this.since = since;
  }
}

/**
 * @typedef {object} Refusal
 * @property {number} status
 * @property {string} kind
 * @property {string} detail
 * @property {string} requestId
 * @property {Record<string, any>} problem
 */

/** An error that the cell reported. Nothing was written. */
export class ProblemError extends SkeinError {
  /** @param {Refusal} refusal */
  constructor({ status, kind, detail, requestId, problem }) {
    super(`${status}${kind && " "}${kind}: ${detail}`);
    /** The HTTP status. */
    this.status = status;
    /** The last part of the problem's type, such as `forbidden`; empty if a proxy answered. */
    this.kind = kind;
    /** For people: what is wrong, and what to do. */
    this.detail = detail;
    /** The ID of the request in the peer's log. */
    this.requestId = requestId;
    /** The whole problem document. */
    this.problem = problem;
  }
}

/** The cell refuses the request, and would refuse it again. */
export class Refused extends ProblemError {
  name = "Refused";
}

/** A row to create already has a value. */
export class Collision extends ProblemError {
  name = "Collision";
}

/** The value does not allow the change: a bound, a missing member, a failed test, another type. */
export class ChangeRefused extends ProblemError {
  name = "ChangeRefused";
}

/** The time is older than the table's history. */
export class HistoryGone extends ProblemError {
  name = "HistoryGone";

  /** The oldest time that can be read, if the cell named it. @type {number | undefined} */
  oldest = Number(this.problem.oldest) || undefined;
}

/** A row has changed since it was read. Read it again. */
export class Stale extends ProblemError {
  name = "Stale";

  /** @param {Refusal} refusal @param {number} latest */
  constructor(refusal, latest) {
    super(refusal);
    /** The latest version among the rows of the write. */
    this.latest = latest;
  }
}

/** The transaction was aborted for good. Send it again under another ID. */
export class Aborted extends ProblemError {
  name = "Aborted";

  /** @param {Refusal} refusal @param {string} id */
  constructor(refusal, id) {
    super(refusal);
    /** The transaction's ID. */
    this.id = id;
  }
}

/** @param {unknown} error @returns {string} */
export function describe(error) {
  if (!(error instanceof Error)) return String(error);
  const own = error.message || /** @type {{code?: string}} */ (error).code || error.name;
  return error.cause ? `${own}: ${describe(error.cause)}` : own;
}
