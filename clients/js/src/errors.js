// Errors. Only after `OutcomeUnknown` can a write have committed.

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

/** The write may have committed, or may yet commit. Check with `db.outcome(error.id)`. */
export class OutcomeUnknown extends SkeinError {
  name = "OutcomeUnknown";

  /** @param {string} id @param {string} why */
  constructor(id, why) {
    super(`the outcome of transaction ${id} is unknown: ${why}; check db.outcome(error.id)`);
    /** The transaction's ID. */
    this.id = id;
  }
}

/** Every attempt at a transaction conflicted. Nothing was written. */
export class Contention extends SkeinError {
  name = "Contention";

  /** @param {number} tries */
  constructor(tries) {
    super(`conflicting writes interrupted the transaction ${tries} times`);
    /** The number of runs. */
    this.tries = tries;
  }
}

/** All peers that responded belong to another cell. They received no rows. */
export class WrongCell extends SkeinError {
  name = "WrongCell";
}

/** A peer sent an invalid response to a read. */
export class Unusable extends SkeinError {
  name = "Unusable";
}

/** A value that should be JSON is not. */
export class Decode extends SkeinError {
  name = "Decode";
}

/** The changes between two closed timestamps exceed the watch buffer. */
export class WatchCut extends SkeinError {
  name = "WatchCut";

  /** @param {number} since @param {number} bytes */
  constructor(since, bytes) {
    super(
      `the changes after ${since} exceed ${bytes} bytes; raise bufferBytes, ` +
        "or scan the table and watch from the scan's timestamp",
    );
    /** The timestamp to resume from. */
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
    /** The last part of the problem's type, such as `forbidden`; empty if a proxy responded. */
    this.kind = kind;
    /** A human-readable explanation. */
    this.detail = detail;
    /** The ID of the request in the peer's log. */
    this.requestId = requestId;
    /** The whole problem document. */
    this.problem = problem;
  }
}

/** The cell rejected the request. Retrying will not help. */
export class Refused extends ProblemError {
  name = "Refused";
}

/** The row being created already exists. */
export class Collision extends ProblemError {
  name = "Collision";
}

/** A change failed: bound exceeded, missing field, failed test or wrong type. */
export class ChangeRefused extends ProblemError {
  name = "ChangeRefused";
}

/** The timestamp is beyond the table's retention. */
export class HistoryGone extends ProblemError {
  name = "HistoryGone";

  /** The oldest readable timestamp, if reported. @type {number | undefined} */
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

/** The transaction was aborted. Retry it with a new ID. */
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
