// Finds the workflow operations that have lost a race, by reachability in the graph of which
// promise waits for which. An operation is lost if every path from it ends in a decided race.
//
// JavaScript has no cancellation, and QuickJS has no async context, so the graph is inferred:
// - `then` and the combinators are wrapped;
// - the engine's promise hook reports the promise of each async function that is called, and each
//   promise that is resolved with another;
// - `await` reads the `constructor` of its operand, which suspends the innermost async function.

/**
 * `isPending` returns undefined for a value that is not a promise.
 * @type {{isPending: (value: unknown) => boolean | undefined}}
 */
const { isPending } = /** @type {any} */ (import.meta).prelude.native
const NativePromise = Promise
const { then, finally: andFinally } = Promise.prototype
const CREATED = 0, ADOPTING = 1 // the events of `observe`

/**
 * @typedef {object} Node
 * @property {object} promise
 * @property {"task" | "derived" | "race" | "all" | "executor"} kind A task is an operation or an
 *   async function, and is wanted for its effects. An executor is a `new Promise`.
 * @property {Node[]} waiters
 * @property {Node} [creator] The async function that wants this promise if nothing waits for it.
 * @property {number} [lostIn] The revision in which the promise was found to be lost.
 */

let isTracking = false
/** @type {WeakMap<object, Node>} */
let nodes = new WeakMap()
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
  link(this, nodeOf(derived))
  const caller = innermost()
  if (adopter) link(derived, nodeOf(adopter))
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

for (const name of ["resolve", "withResolvers"]) {
  const method = Reflect.get(Promise, name)
  define(Promise, name, function (value) {
    return unobserved(() => method.call(unwrapped(this), value))
  })
}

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

// `new Promise` is a race between the promises whose `then` its executor calls.
const ObservedPromise = new Proxy(NativePromise, {
  construct(target, values, type) {
    const construct = () => Reflect.construct(target, values, unwrapped(type))
    if (!isTracking || !nextKind) return construct()
    const promise = unobserved(construct, "executor")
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
  const resolvers = NativePromise.withResolvers()
  nodeOf(resolvers.promise, "task")
  return resolvers
}

/** Whether any code will continue when a promise settles. @param {object} promise */
export function hasWaiters(promise) {
  return nodeOf(promise).waiters.length > 0
}

/**
 * Follows the waiters of an operation, and returns the races that it takes part in, each with the
 * argument that leads there. `isWanted` tells whether any path avoids all decided races.
 * @param {object} promise @param {boolean} isThroughAll
 */
function trace(promise, isThroughAll) {
  /** @type {Map<Node, Node>} */
  const races = new Map()
  const visited = new Set([nodeOf(promise)]), reached = []
  let isWanted = false
  for (const node of visited) {
    let isAwaited = false
    const chain = new Set([node])
    for (const member of chain) {
      for (const waiter of member.waiters) {
        const isRace = waiter.kind === "race" || waiter.kind === "executor"
        const isOpen = isPending(waiter.promise)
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
 * @param {object} promise
 */
export function isLost(promise) {
  if (nodeOf(promise).lostIn === revision) return true
  const { races, reached, isWanted } = trace(promise, true)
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
