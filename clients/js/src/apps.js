// App calls. All attempts share a transaction ID, so the handler takes effect only once, and a
// retry waits for the run that an earlier attempt started.

import { Invalid, OutcomeUnknown, describe } from "./errors.js";
import { randomId } from "./hash.js";
import { keyBytes, spell } from "./keys.js";
import { contentIn } from "./reads.js";
import { checkId } from "./router.js";
import { bodyOf, checkOptions, contentOf, valueOf } from "./values.js";

/** @import { Key } from "./keys.js" */
/** @import { CallOptions, Router } from "./router.js" */

/**
 * Calls with the same `key`, a key of the app's table, run one at a time. Your own transaction
 * `id`, such as a UUID, makes the call idempotent even across clients.
 * @typedef {CallOptions & {key?: Key, id?: string}} AppCallOptions
 */

/** @param {string} what @param {Key} name */
function pathSegment(what, name) {
  const text = typeof name === "string" || name instanceof Uint8Array ? spell(keyBytes(name)) : "";
  // URL normalisation would remove these segments.
  if (!["", ".", ".."].includes(text)) return text;
  throw new Invalid(`the ${what} of a call must be a string other than "", "." and ".."`);
}

/**
 * @param {Router} router @param {string} app @param {string} handler @param {unknown} argument
 * @param {AppCallOptions} options
 */
export async function callApp(router, app, handler, argument, options) {
  const limit = router.limit(checkOptions(options, "key", "id", "signal", "timeout"));
  const id = options.id === undefined ? randomId() : checkId(options.id);
  const key = options.key === undefined ? "" : `/${pathSegment("key", options.key)}`;
  const path = `/${pathSegment("app", app)}@${pathSegment("handler", handler)}${key}`;
  const { bytes: body, contentType } = bodyOf(contentOf(argument));
  const headers = { "content-type": contentType, "transaction-id": id };
  const call = { method: "POST", path, headers, body };
  // The caller may have sent its own ID before.
  const progress = { ambiguous: options.id !== undefined };
  /** @param {unknown} error */
  const unknown = (error) =>
    new OutcomeUnknown(id, describe(error), `call ${id}`, "call again with { id: error.id }");

  const response = await router.ask(call, undefined, limit, progress).catch((error) => {
    throw progress.ambiguous ? unknown(error) : error;
  });
  if (response.status === 200) return valueOf(contentIn(response));
  if (response.status === 204) return undefined;
  // An error with a `Location` is the recorded result of the run.
  const isConclusive = response.verdict() === "settled" || response.header("location");
  throw progress.ambiguous && !isConclusive ? unknown(response.error()) : response.error();
}
