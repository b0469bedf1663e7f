// Finds the workflow operations that have lost a race, by reachability in the graph of which
// promise waits for which.
//
// JavaScript has no cancellation, and QuickJS has no async context, so the graph is inferred:
// - `then` and the combinators are wrapped;
// - the engine's promise hook reports the promise of each async function that is called, and each
//   promise that is resolved with another;
// - `await` reads the `constructor` of its operand, with the call stack that its function was
//   called with.
//
// The graph cannot show what will settle a promise whose executor only stores `resolve`. If such a
// promise loses a race, any code that the workflow does not wait for may be that loser.

/**
 * `isPending` returns undefined for a value that is not a promise.
 * @type {{isPending: (value: unknown) => boolean | undefined}}
 */
const { isPending } = /** @type {any} */ (import.meta).prelude.native
const NativePromise = Promise
const { then, finally: andFinally } = Promise.prototype
const { resolve: resolved, withResolvers } = Promise
const CREATED = 0, ADOPTING = 1, FULFILLED = 3 // the events of `observe`

/**
 * @typedef {object} Node
 * @property {object} promise
 * @property {"operation" | "task" | "derived" | "race" | "all" | "executor"} kind A task is an
 *   async function. An executor is a promise that the workflow settles itself, from `new Promise`
 *   or `Promise.withResolvers`.
 * @property {Node[]} waiters
 * @property {Node} [creator] The code that wants this promise if nothing waits for it.
 * @property {boolean} [isCatch] Whether the promise only handles a rejection.
 * @property {Node} [awaiter] The task that has made this promise, if it is the wrapper of a value
 *   that the task awaits. That looks the same as the next call from the place that called the task.
 * @property {number} [lostIn] The revision in which the promise was found to be lost.
 * @property {number} [reachedIn] The revision in which a lost promise was found to lead here.
 */

/** @typedef {"wanted" | "doubtful" | "lost"} Status */

let isTracking = false
/** @type {WeakMap<object, Node>} */
let nodes = new WeakMap()
/** The workflow's function. @type {Node | undefined} */
let root
/** The executor that each `resolve` or `reject` function settles. @type {WeakMap<object, Node>} */
let settlers = new WeakMap()
/** The promises that unknown code will settle. @type {Set<Node>} */
let opaque = new Set()
/**
 * The code that is running, innermost last. A task has the call stack of its caller.
 * @type {{node: Node, callers?: string}[]}
 */
let running = []
/** The promise that is being resolved with another. @type {Node | undefined} */
let adopter
/** Whether a built-in function is running, whose promises and `constructor` reads mean nothing. */
let isInBuiltIn = false
let revision = 0 // grows when something waits for a lost promise
/** The number of races that the code of steps has started. */
export let racesInSteps = 0

/** The call stack, without the runtime's frames at its top. */
function callStack() {
  const settings = /** @type {any} */ (Error)
  const { stackTraceLimit, prepareStackTrace } = settings
  settings.stackTraceLimit = 1000
  settings.prepareStackTrace = undefined
  const stack = new Error().stack ?? ""
  settings.stackTraceLimit = stackTraceLimit
  settings.prepareStackTrace = prepareStackTrace
  let start = 0
  for (let own; (own = stack.indexOf("<skein", start)) >= 0; ) {
    const end = stack.indexOf("\n", start)
    if (end < own) break
    start = end + 1
  }
  return stack.slice(start)
}

/** Forgets the tasks that have returned, and returns the innermost code that has not. */
function innermost(stack = callStack()) {
  for (let top; (top = running.at(-1)); running.pop()) {
    const { node, callers } = top
    if (callers === undefined) return node
    if (isPending(node.promise) && stack !== callers && stack.endsWith(callers)) return node
  }
  return undefined
}

/** The task that has just been left, if any. @param {string} stack */
function suspended(stack) {
  const left = running.findLast(it => it.callers === undefined || it.callers === stack)
  return left?.callers !== undefined && isPending(left.node.promise) ? left.node : undefined
}

/** @param {object} promise @param {Node["kind"]} kind @param {Node} [creator] */
function nodeOf(promise, kind = "derived", creator = undefined) {
  let node = nodes.get(promise)
  if (!node) nodes.set(promise, (node = { promise, kind, waiters: [], creator }))
  return node
}

/** @param {object} promise @param {Node} waiter */
function link(promise, waiter) {
  const node = nodeOf(promise)
  if (node.reachedIn === revision) revision++
  node.waiters.push(waiter)
}

/** Calls a built-in function. @template T @param {() => T} f */
export function unobserved(f) {
  const outer = isInBuiltIn
  isInBuiltIn = true
  try {
    return f()
  } finally {
    isInBuiltIn = outer
  }
}

/** Runs a callback or an executor. @template T @param {Node} node @param {() => T} f */
function within(node, f) {
  const outer = running
  running = [{ node }]
  try {
    return f()
  } finally {
    running = outer
  }
}

/** A reaction that runs just before a task continues. @param {Node} node */
const resuming = node => () => (running = [{ node, callers: "" }])

/** The engine's promise hook. @param {number} event @param {object} promise */
export function observe(event, promise) {
  if (!isTracking) return
  if (event === CREATED) {
    if (isInBuiltIn) return
    const callers = callStack(), awaiter = suspended(callers)
    const node = Object.assign(nodeOf(promise, "task", innermost(callers)), { awaiter })
    running.push({ node, callers })
  } else if (event === FULFILLED) {
    const awaiter = nodes.get(promise)?.awaiter
    if (awaiter) queueMicrotask(resuming(awaiter))
  } else if (event === ADOPTING) {
    opaque.add((adopter = nodeOf(promise)))
    running = [{ node: adopter }]
  } else {
    adopter = undefined
    running = []
  }
}

/** @param {object} promise */
function awaited(promise) {
  const stack = callStack()
  let waiter = suspended(stack)
  // Other code than `await` may also read the constructor.
  if (!waiter && stack !== "") return
  waiter ??= nodeOf(unobserved(() => new NativePromise(() => {})), "task")
  waiter.awaiter = undefined
  innermost(stack)
  link(promise, waiter)
  const resume = resuming(waiter)
  unobserved(() => then.call(promise, resume, resume))
}

/**
 * @param {object} object @param {string} name
 * @param {(this: any, ...values: any[]) => unknown} value
 */
function define(object, name, value) {
  Object.defineProperty(object, name, { value, writable: true, configurable: true })
}

Object.defineProperty(Promise.prototype, "constructor", {
  get() {
    if (isTracking && !isInBuiltIn && isPending(this) !== undefined) awaited(this)
    return NativePromise
  },
  set(value) {
    define(this, "constructor", value)
  },
})

define(Promise.prototype, "then", function (onValue, onError) {
  if (!isTracking) return then.call(this, onValue, onError)
  /** @type {(callback: unknown) => ((value: unknown) => unknown) | undefined} */
  const scoped = callback => typeof callback === "function"
    ? value => within(node, () => callback(value))
    : undefined
  const derived = unobserved(() => then.call(this, scoped(onValue), scoped(onError)))
  const stack = callStack(), caller = innermost(stack)
  const node = Object.assign(nodeOf(derived, "derived", caller), { isCatch: typeof onValue !== "function" })
  link(this, node)
  if (adopter && caller === adopter) {
    link(derived, adopter)
    opaque.delete(adopter)
    // A task that returns a promise leads here without any code of the app.
    if (stack === "") adopter.awaiter = undefined
  } else {
    const settled = settlers.get(onValue) ?? caller
    if (settled?.kind === "executor") link(derived, settled)
    if (caller?.kind === "executor") opaque.delete(caller)
  }
  return derived
})

define(Promise.prototype, "finally", function (callback) {
  return unobserved(() => andFinally.call(this, callback))
})

/**
 * The engine compares constructors, so it must not see the proxy.
 * @param {Function} type @returns {Function}
 */
const unwrapped = type => (type === ObservedPromise ? NativePromise : type)

define(Promise, "resolve", function (value) {
  return unobserved(() => resolved.call(unwrapped(this), value))
})

for (const name of ["race", "any", "all", "allSettled"]) {
  const method = Reflect.get(Promise, name), kind = name.startsWith("all") ? "all" : "race"
  define(Promise, name, function (iterable) {
    if (!isTracking && kind === "race") racesInSteps++
    if (!isTracking || !iterable?.[Symbol.iterator]) return method.call(unwrapped(this), iterable)
    /** @type {object[]} */
    let inputs
    try {
      inputs = Array.from(iterable, it => unobserved(() => resolved.call(unwrapped(this), it)))
    } catch (error) {
      return NativePromise.reject(error)
    }
    const combined = unobserved(() => method.call(unwrapped(this), inputs))
    const node = nodeOf(combined, kind, innermost())
    for (const input of inputs) if (isPending(input)) link(input, node)
    return combined
  })
}

/**
 * Creates a promise that is a race between the code that can settle it.
 * @param {(executor: Function) => object} construct
 * @returns {{node: Node, resolvers: Function[]}}
 */
function executorPromise(construct) {
  /** @type {Function[]} */
  let settles = []
  const promise = unobserved(() => construct((/** @type {Function[]} */ ...given) => (settles = given)))
  const node = nodeOf(promise, "executor", innermost())
  opaque.add(node)
  let isDecided = false
  const resolvers = settles.map(settle => (/** @type {unknown} */ value) => {
    if (!isDecided && isTracking) release(innermost(), node)
    isDecided = true
    settle(value)
  })
  for (const settle of resolvers) settlers.set(settle, node)
  return { node, resolvers }
}

/**
 * Lets the winner of a race continue, with all that follows it.
 * @param {Node | undefined} winner @param {Node} race
 */
function release(winner, race) {
  const following = new Set(winner && winner !== race ? [winner] : [])
  for (const node of following) {
    if (node.creator === race) node.creator = race.creator
    node.waiters = node.waiters.filter(it => it !== race)
    for (const waiter of node.waiters) following.add(waiter)
  }
}

define(Promise, "withResolvers", function () {
  if (!isTracking) return withResolvers.call(unwrapped(this))
  const { node, resolvers } = executorPromise(executor => Reflect.construct(unwrapped(this), [executor]))
  return { promise: node.promise, resolve: resolvers[0], reject: resolvers[1] }
})

const ObservedPromise = new Proxy(NativePromise, {
  construct(target, [executor], type) {
    const construct = (/** @type {unknown} */ f) => Reflect.construct(target, [f], unwrapped(type))
    if (!isTracking || isInBuiltIn || typeof executor !== "function") return construct(executor)
    const { node, resolvers } = executorPromise(construct)
    try {
      const result = within(node, () => executor(...resolvers))
      // An async executor takes part in the race for its own promise.
      if (isPending(result) && nodeOf(result).creator === node) {
        link(result, node)
        opaque.delete(node)
      }
    } catch (error) {
      resolvers[1](error)
    }
    if (!isPending(node.promise)) node.kind = "derived"
    return node.promise
  },
})
globalThis.Promise = ObservedPromise

/** Calls a workflow's function, and observes it until `end`. @param {() => object} workflow */
export function begin(workflow) {
  idle()
  const promise = workflow()
  root = nodeOf(promise)
  return promise
}

export function end() {
  isTracking = false
  nodes = new WeakMap()
  settlers = new WeakMap()
  opaque = new Set()
  root = undefined
  running = []
}

/** Marks the point at which no code of the workflow is running. */
export function idle() {
  isTracking = true
  running = []
}

/** Ignores all promises until `idle`. A step's code must not count, because a replay skips it. */
export function suspend() {
  isTracking = false
}

/** Creates the promise of an operation, with the functions that settle it. */
export function operation() {
  const resolvers = unobserved(() => withResolvers.call(NativePromise))
  nodeOf(resolvers.promise, "operation", innermost())
  return resolvers
}

/**
 * Whether any code will continue when a promise is fulfilled.
 * @param {object} promise @returns {boolean}
 */
export function hasWaiters(promise) {
  return nodeOf(promise).waiters.some(it => !it.isCatch || hasWaiters(it.promise))
}

/**
 * Follows the waiters of a promise. It is wanted if the workflow's function waits for it, and
 * otherwise lost if a decided race does. `ends` are the promises that nothing waits for.
 * @param {Node} start @returns {{status?: Status, reached: Set<Node>, ends: Node[]}}
 */
function trace(start) {
  const reached = new Set([start]), ends = [], hasReturned = !isPending(root?.promise)
  let hasLost = false
  for (const node of reached) {
    if (node === root) return { status: "wanted", reached, ends }
    const open = []
    for (const waiter of node.awaiter ? [...node.waiters, node.awaiter] : node.waiters) {
      const { kind, promise } = waiter
      if (isPending(promise)) open.push(waiter)
      else hasLost ||= kind === "race" || kind === "executor" || (kind === "all" && hasReturned)
    }
    if (open.length === 0) ends.push(node)
    for (const waiter of open) reached.add(waiter)
  }
  return { status: hasLost ? "lost" : undefined, reached, ends }
}

/** Whether a race has been lost by a promise that unknown code was going to settle. */
function hasUnknownLoser() {
  for (const node of opaque) {
    if (!isPending(node.promise)) opaque.delete(node)
    else if (trace(node).status === "lost") return true
  }
  return false
}

/**
 * The status of a promise that nothing waits for, which is that of the code that has created it.
 * @param {Node} node @param {Set<Node>} seen @returns {Status}
 */
function inherited({ kind, creator }, seen) {
  // The function may have been about to settle the executor's promise.
  if (kind === "task" && creator?.kind === "executor" && !isPending(creator.promise)) return "doubtful"
  while (creator && !isPending(creator.promise)) creator = creator.creator
  return creator && !seen.has(creator) ? judge(creator, seen) : "wanted"
}

/** @param {Node} node @param {Set<Node>} seen @returns {Status} */
function judge(node, seen) {
  if (node.lostIn === revision) return "lost"
  let { status, reached, ends } = trace(node)
  if (status === undefined) {
    const statuses = ends.map(it => inherited(it, new Set([...seen, node])))
    const leadsToCode = node.kind !== "operation" || hasWaiters(node.promise)
    if (statuses.every(it => it === "lost")) status = "lost"
    else status = statuses.includes("wanted") && !(leadsToCode && hasUnknownLoser()) ? "wanted" : "doubtful"
  }
  if (status === "lost") {
    node.lostIn = revision
    for (const it of reached) it.reachedIn = revision
  }
  return status
}

/**
 * Whether an operation may start. It is doubtful if it may or may not belong to the loser of a
 * race. In any case, it becomes wanted when the workflow's function waits for it.
 * @param {object} promise
 */
export function statusOf(promise) {
  return judge(nodeOf(promise), new Set())
}
