// Errors. Only after `OutcomeUnknown` or a failed app run can a write have committed.

/** @import { Key } from "./keys.js" */
/** @import { Issue } from "./model.js" */

/** The base of all errors of this client. */
export class SkeinError extends Error {
  name = "SkeinError";
}

/** A setting or an argument is invalid. Nothing was sent. */
export class Invalid extends SkeinError {
  name = "Invalid";

  /** @param {string} message @param {readonly Issue[]} [issues] */
  constructor(message, issues) {
    super(message);
    /** The validator's findings, if the table's model rejected a value. */
    this.issues = issues;
  }
}

/** No peer served the request in time. Nothing was written. */
export class Unavailable extends SkeinError {
  name = "Unavailable";
}

/** The write may have committed, or may yet commit. The message says how to find out. */
export class OutcomeUnknown extends SkeinError {
  name = "OutcomeUnknown";

  /** @param {string} id @param {string} why */
  constructor(id, why, subject = `transaction ${id}`, advice = "check db.outcome(error.id)") {
    super(`the outcome of ${subject} is unknown: ${why}; ${advice}`);
    /** The ID of the transaction or app call. Empty for a schema change. */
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

/** A stored value is invalid JSON, or does not match the table's model. */
export class Decode extends SkeinError {
  name = "Decode";

  /** @param {string} message @param {Key} [key] @param {readonly Issue[]} [issues] */
  constructor(message, key, issues) {
    super(message);
    /** The key of the row that the model rejected. */
    this.key = key;
    /** The validator's findings. */
    this.issues = issues;
  }
}

/** The table or index exists with a different definition. Nothing was changed. */
export class SchemaMismatch extends SkeinError {
  name = "SchemaMismatch";

  /** @param {string} message @param {string} setting */
  constructor(message, setting) {
    super(message);
    /** The setting's name in the schema, such as `expire` or `unique email`. */
    this.setting = setting;
  }
}

/** The index was created, but cannot be queried yet. */
export class IndexNotReady extends SkeinError {
  name = "IndexNotReady";

  /** @param {string} index @param {string} state @param {boolean} blocked */
  constructor(index, state, blocked) {
    super(`index ${index} ${state}; the build continues unless you call dropIndex`);
    /** The name of the index. */
    this.index = index;
    /** Whether rows, such as duplicates, must be corrected. Otherwise the timeout expired. */
    this.blocked = blocked;
  }
}

/** The lock was not acquired within the timeout. */
export class LockTimeout extends SkeinError {
  name = "LockTimeout";
}

/** The lock has expired or was released, and may have another holder. */
export class LockLost extends SkeinError {
  name = "LockLost";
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

/** Another row has the same value in a unique index. */
export class Duplicate extends ProblemError {
  name = "Duplicate";

  /** The name of the index. @type {string} */
  index = this.problem.index;
}

/** The handler called `refuse(status, detail)`, or violated a unique index. */
export class AppRefused extends ProblemError {
  name = "AppRefused";

  /** The name of the violated index, if any. @type {string | undefined} */
  index = this.problem.index;
}

/** A handler failed. If `kind` is `run-failed`, the run's earlier writes remain committed. */
export class AppFailed extends ProblemError {
  name = "AppFailed";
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
