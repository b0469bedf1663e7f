// The JavaScript client for Skein, over the public HTTP interface (docs/http/).
//
// Read in this order: client, table, router (routing and retries), pool (connections), batch,
// transaction, cache, scan, watch, query, large.

export { Batch } from "./batch.js";
export { Client, connect } from "./client.js";
export {
  Aborted, ChangeRefused, Collision, Contention, Decode, HistoryGone, Invalid, OutcomeUnknown,
  Refused, SkeinError, Stale, Unavailable, Unusable, WatchCut, WrongCell,
} from "./errors.js";
export { Download } from "./large.js";
export { Query } from "./query.js";
export { Scan } from "./scan.js";
export { Table } from "./table.js";
export { Transaction } from "./transaction.js";
export { Binary, Large, RawJson } from "./values.js";
export { Watch } from "./watch.js";

/** @typedef {import("./keys.js").Key} Key */
/** @typedef {import("./client.js").ConnectOptions} ConnectOptions */
/** @typedef {import("./router.js").CallOptions} CallOptions */
/** @typedef {import("./router.js").Written} Written */
/** @typedef {import("./table.js").WriteOptions} WriteOptions */
/** @typedef {import("./scan.js").ScanOptions} ScanOptions */
/** @typedef {import("./query.js").QueryOptions} QueryOptions */
/** @typedef {import("./large.js").UploadOptions} UploadOptions */
/** @typedef {import("./watch.js").WatchOptions} WatchOptions */
/** @typedef {import("./transaction.js").TransactOptions} TransactOptions */
/**
 * @template [T=any]
 * @typedef {import("./values.js").Row<T>} Row
 */
/**
 * @template [T=any]
 * @typedef {import("./watch.js").Change<T>} Change
 */
