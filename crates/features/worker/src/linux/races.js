// Finds the workflow operations that have lost a race, by reachability in the graph of which
// promise waits for which. An operation is lost if every path from it ends in a decided race.
//
// JavaScript has no cancellation, and QuickJS has no async context, so the graph is inferred:
// - `then` and the combinators are wrapped;
// - the engine's promise hook reports the promise of each async function that is called, and each
//   promise that is resolved with another;
// - `await` reads the `constructor` of its operand, which suspends the innermost async function.
//
// A race that is built in another way, for example with a flag, is not found. The scheduler rejects
// a workflow that returns while the loser of such a race is pending.

/**
 * `isPending` returns undefined for a value that is not a promise.
 * @type {{isPending: (value: unknown) => boolean | undefined}}
 */
const { isPending } = /** @type {any} */ (import.meta).prelude.native
const NativePromise = Promise
const { then, finally: andFinally } = Promise.prototype
const { resolve: resolved, withResolvers } = Promise
const CREATED = 0, ADOPTING = 1 // the events of `observe`

/**
 * @typedef {object} Node
 * @property {object} promise
 * @property {"task" | "derived" | "race" | "all" | "executor"} kind A task is an operation or an
 *   async function, and is wanted for its effects. An executor is a promise that the workflow
 *   settles itself, from `new Promise` or `Promise.withResolvers`.
 * @property {Node[]} waiters
 * @property {boolean} [isCatch] Whether the promise only handles a rejection.
 * @property {Node} [creator] The async function that wants this promise if nothing waits for it.
 * @property {number} [lostIn] The revision in which the promise was found to be lost.
 */

let isTracking = false
/** @type {WeakMap<object, Node>} */
let nodes = new WeakMap()
/** The executor that each `resolve` or `reject` function settles. @type {WeakMap<object, Node>} */
let settlers = new WeakMap()
/** The async functions and executors on the call stack, innermost last. @type {Node[]} */
let running = []
/** The promise that is being resolved with another. @type {object | undefined} */
let adopter
/** The next promise's kind; none in a built-in function. @type {Node["kind"] | undefined} */
let nextKind = "task"
let revision = 0 // grows when something waits for a lost promise

/** @param {object} promise @param {Node["kind"]} kind */
function nodeOf(promise, kind = "derived") {
  let node = nodes.get(promise)
  if (!node) {
    node = { promise, kind, waiters: [], creator: kind === "derived" ? undefined : innermost() }
    nodes.set(promise, node)
  }
  return node
}

function innermost() {
  while (running.length > 0 && !isPending(running.at(-1)?.promise)) running.pop()
  return running.at(-1)
}

/**
 * Notes that a function is no longer on the call stack, because its promise is being used.
 * @param {object} promise
 */
function returned(promise) {
  const at = running.findLastIndex(it => it.promise === promise)
  if (at >= 0) running.length = at
}

/** @param {object} promise @param {Node} waiter */
function link(promise, waiter) {
  const node = nodeOf(promise)
  if (node.lostIn === revision) revision++
  node.waiters.push(waiter)
}

/**
 * Calls a built-in function, whose own promises and `constructor` reads mean nothing.
 * @template T @param {() => T} f @param {Node["kind"]} [kind]
 */
function unobserved(f, kind) {
  const outer = nextKind
  nextKind = kind
  try {
    return f()
  } finally {
    nextKind = outer
  }
}

/** The engine's promise hook. @param {number} event @param {object} promise */
export function observe(event, promise) {
  if (!isTracking) return
  if (event !== CREATED) adopter = event === ADOPTING ? promise : undefined
  else if (nextKind) {
    const node = nodeOf(promise, nextKind), { creator } = node
    nextKind = "task"
    running.push(node)
    // This may be the wrapper for `await 1`, after which the creator continues in the next job.
    if (creator?.kind === "task") queueMicrotask(() => (running = [creator]))
  }
}

/** @param {object} promise */
function awaited(promise) {
  returned(promise)
  const waiter = innermost()
  running.pop()
  link(promise, waiter ?? nodeOf(unobserved(() => new NativePromise(() => {})), "task"))
  // This reaction runs just before the function continues.
  const resume = () => (running = waiter ? [waiter] : [])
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
    if (isTracking && nextKind && isPending(this) !== undefined) awaited(this)
    return NativePromise
  },
  set(value) {
    define(this, "constructor", value)
  },
})

define(Promise.prototype, "then", function (onValue, onError) {
  const derived = unobserved(() => then.call(this, onValue, onError))
  if (!isTracking) return derived
  returned(this)
  link(this, Object.assign(nodeOf(derived), { isCatch: typeof onValue !== "function" }))
  const caller = innermost(), settled = adopter ? nodeOf(adopter) : settlers.get(onValue)
  if (settled) link(derived, settled)
  else if (caller?.kind === "executor") link(derived, caller)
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

define(Promise, "withResolvers", function () {
  const resolvers = unobserved(() => withResolvers.call(unwrapped(this)))
  if (!isTracking) return resolvers
  const race = nodeOf(resolvers.promise, "executor")
  settlers.set(resolvers.resolve, race).set(resolvers.reject, race)
  return resolvers
})

for (const name of ["race", "any", "all", "allSettled"]) {
  const method = Reflect.get(Promise, name), kind = name.startsWith("all") ? "all" : "race"
  define(Promise, name, function (iterable) {
    if (!isTracking || !iterable?.[Symbol.iterator]) return method.call(unwrapped(this), iterable)
    /** @type {object[]} */
    let inputs
    try {
      inputs = [...iterable]
    } catch (error) {
      return NativePromise.reject(error)
    }
    const combined = unobserved(() => method.call(unwrapped(this), inputs))
    for (const input of inputs) if (isPending(input)) link(input, nodeOf(combined, kind))
    return combined
  })
}

/**
 * Runs an executor. If it is an async function, it takes part in the race for its own promise.
 * @param {Function} executor @param {((value: unknown) => void)[]} resolvers
 */
function execute(executor, resolvers) {
  const race = /** @type {Node} */ (innermost())
  /** @type {Node | undefined} */
  let body
  let isDecided = false
  const observed = resolvers.map(settle => (/** @type {unknown} */ value) => {
    // The winner continues.
    if (!isDecided && body && innermost() === body) body.waiters = []
    isDecided = true
    settle(value)
  })
  for (const settle of observed) settlers.set(settle, race)
  const result = executor(...observed)
  if (isDecided || !isPending(result)) return
  body = nodeOf(result)
  link(result, race)
}

// `new Promise` is a race between the promises whose `then` its executor calls.
const ObservedPromise = new Proxy(NativePromise, {
  construct(target, [executor], type) {
    const construct = (/** @type {unknown} */ f) => Reflect.construct(target, [f], unwrapped(type))
    if (!isTracking || !nextKind || typeof executor !== "function") return construct(executor)
    const observed = (/** @type {any[]} */ ...resolvers) => execute(executor, resolvers)
    const promise = unobserved(() => construct(observed), "executor")
    returned(promise)
    if (!isPending(promise)) nodeOf(promise).kind = "derived"
    return promise
  },
})
globalThis.Promise = ObservedPromise

/** Starts or stops observing a workflow. @param {boolean} isOn */
export function track(isOn) {
  isTracking = isOn
  nodes = new WeakMap()
  settlers = new WeakMap()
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
  nodeOf(resolvers.promise, "task")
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
 * Follows the waiters of an operation, and returns the races that it takes part in, each with the
 * argument that leads there. `isWanted` tells whether any path avoids all decided races.
 * @param {object} promise @param {boolean} isThroughAll
 * @param {boolean} hasReturned Whether a rejected `Promise.all` counts as a decided race.
 */
function trace(promise, isThroughAll, hasReturned = false) {
  /** @type {Map<Node, Node>} */
  const races = new Map()
  const visited = new Set([nodeOf(promise)]), reached = []
  let isWanted = false
  for (const node of visited) {
    let isAwaited = false
    const chain = new Set([node])
    for (const member of chain) {
      for (const waiter of member.waiters) {
        const isOpen = isPending(waiter.promise)
        const isRace = waiter.kind === "race" || waiter.kind === "executor" ||
          (waiter.kind === "all" && hasReturned && !isOpen)
        if (isRace) races.set(waiter, member)
        if (waiter.kind === "derived") chain.add(waiter)
        else if (isOpen || isRace) {
          isAwaited = true
          if (isOpen && (isThroughAll || waiter.kind !== "all")) visited.add(waiter)
        }
      }
    }
    for (const member of chain) reached.push(member)
    if (isAwaited) continue
    if (node.creator && isPending(node.creator.promise)) visited.add(node.creator)
    else isWanted = true
  }
  return { races, reached, isWanted }
}

/**
 * Whether only decided races wait for an operation. Awaiting it again revives it.
 * @param {object} promise @param {boolean} hasReturned Whether the workflow has returned.
 */
export function isLost(promise, hasReturned) {
  if (nodeOf(promise).lostIn === revision) return true
  const { races, reached, isWanted } = trace(promise, true, hasReturned)
  if (isWanted || races.size === 0) return false
  for (const node of reached) node.lostIn = revision
  return true
}

/**
 * The first of `timers` that can win an undecided race against an operation.
 * @template {{promise: object}} T @param {object} promise @param {IteratorObject<T>} timers
 */
export function deadlineOf(promise, timers) {
  const races = [...trace(promise, true).races].filter(([race]) => isPending(race.promise))
  if (races.length === 0) return undefined
  return timers.find(timer => {
    const rivals = trace(timer.promise, false).races
    return races.some(([race, argument]) => rivals.has(race) && rivals.get(race) !== argument)
  })
}
