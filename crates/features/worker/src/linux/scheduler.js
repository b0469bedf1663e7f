// Cooperative scheduling of a workflow's operations; see "Concurrent operations" in
// docs/WORKERS.md. Each decision depends only on the code and on recorded responses, so a replay
// makes the same decisions.

/** @type {typeof import("./races.js")} */
const { hasWaiters, statusOf } = /** @type {any} */ (import.meta).prelude.library("races")

/** The maximum number of calls, and of steps, that a workflow waits for at once. */
const OVERLAP_MAX = 16
/** The maximum number of sleeps that are skipped after a workflow has returned. */
const SKIPS_MAX = 1000

/**
 * @typedef {object} Operation
 * @property {"step" | "sleep" | "call" | "finish"} kind
 * @property {Promise<unknown>} promise
 * @property {(fields: string) => any} ask Sends the request, followed by more fields.
 * @property {(response: object) => void} settle
 * @property {(error: Error) => Error} locate Gives an error the stack of the operation's creation.
 * @property {string} [duration] The duration of a sleep.
 * @property {number} [instance] The number of earlier steps with the same name.
 * @property {number} [position] The host's number for a call or step that has started.
 */

/** A sleep, or a step that waits for a retry. @typedef {Operation & {due: number}} Timer */

export class Scheduler {
  #send
  /** The operations that can start, oldest first. @type {Operation[]} */
  #queue = []
  /** @type {Operation[]} */
  #newSleeps = []
  /** Sorted by due time. @type {Timer[]} */
  #timers = []
  /** @type {Operation[]} */
  #calls = []
  /** The steps that cannot proceed until something else has happened. @type {Set<Operation>} */
  #busy = new Set()
  /** Puts the step whose function is running back into the queue. */
  #requeue = () => {}
  #clock = 0
  #isConcurrent = false
  /** Whether operations have overlapped in a history from before cell version 0.10. */
  #wasSequential = false
  #hasReturned = false
  #skips = 0

  /**
   * `send` sends the fields of a request to the host, and returns its response.
   * @param {(fields: string) => any} send
   */
  constructor(send) {
    this.#send = send
  }

  /** @param {Operation} operation */
  add(operation) {
    if (this.#isConcurrent && operation.kind === "sleep") this.#newSleeps.push(operation)
    else this.#queue.push(operation)
  }

  /** Advances one operation. Returns false if none is wanted. @param {boolean} hasReturned */
  advance(hasReturned) {
    this.#hasReturned = hasReturned
    if (!this.#isConcurrent) {
      if (this.#queue.length === 0) return false
      const isAlone = this.#queue.length === 1 && this.#isWanted(this.#queue[0])
      if (isAlone || !this.#beginConcurrency()) return this.#runAlone(remove(this.#queue, this.#queue[0]))
    }
    const calls = this.#calls.filter(this.#isWanted)
    const isFull = { step: this.#busy.size >= OVERLAP_MAX, call: calls.length >= OVERLAP_MAX, sleep: false, finish: false }
    const next = this.#queue.find(it => !isFull[it.kind] && !this.#busy.has(it) && this.#isWanted(it))
    if (this.#newSleeps.length > 0) {
      const isAlone = this.#newSleeps.length === 1 && this.#isWanted(this.#newSleeps[0]) &&
        !next && calls.length === 0 && !this.#timers.some(this.#isWanted)
      if (isAlone) return this.#runAlone(remove(this.#newSleeps, this.#newSleeps[0]))
      this.#startTimers(this.#newSleeps.splice(0))
    }
    const timer = this.#timers.find(this.#isWanted)
    if (timer && timer.due <= this.#clock) this.#fire(timer)
    else if (next || timer || calls.length > 0 || this.#busy.size > 0) this.#run(next, timer, calls)
    else return false
    return true
  }

  /** Lets other operations run while the current step waits for a response. */
  pause() {
    this.#send('"pause":true')
    this.#requeue()
  }

  /** The error for a workflow that has not returned, although no operation is wanted. */
  deadlock() {
    const held = [...this.#queue, ...this.#calls, ...this.#timers].findLast(it => statusOf(it.promise) === "doubtful")
    return held?.locate(new TypeError(
      `this ${held.kind} was stopped, because it may belong to the loser of a race, which is a promise ` +
        "that the workflow settles itself. Pass the promise of an async function to the race instead",
    )) ?? new TypeError("the workflow awaits a promise that can never settle")
  }

  /**
   * Checks the operations that `advance` has left after the workflow's return. Code that waits for
   * one of them may be the loser of a race that was not found, so it must not take effect. It may
   * also lack an `await`, so it must not be dropped silently. To find out whether a sleep leads to
   * an effect, this ends the sleep early, and returns true to be called again.
   */
  checkLeftovers() {
    const leftovers = [...this.#queue, ...this.#calls, ...this.#timers, ...this.#newSleeps]
      .filter(it => statusOf(it.promise) !== "lost" && (it.kind !== "sleep" || hasWaiters(it.promise)))
    if (leftovers.length === 0) return false
    const next = leftovers.find(it => it.kind !== "sleep") ?? leftovers[0]
    if (next.kind !== "sleep" || ++this.#skips > SKIPS_MAX) {
      throw next.locate(new TypeError(
        `the workflow returned without awaiting the code that needs this ${next.kind}, so that ` +
          "code was stopped. Await it, or pass it to Promise.race if it may lose",
      ))
    }
    remove(this.#newSleeps.includes(next) ? this.#newSleeps : this.#timers, next).settle({})
    return true
  }

  /** @param {Operation} operation */
  #isWanted = ({ kind, promise }) => {
    if (statusOf(promise) !== "wanted") return false
    if (!this.#hasReturned) return true
    return hasWaiters(promise) ? this.#wasSequential : kind !== "sleep"
  }

  /** @param {Operation} operation */
  #runAlone(operation) {
    this.#busy.clear()
    operation.settle(this.#ask(operation, ""))
    return true
  }

  /** @param {Operation} operation @param {string} fields */
  #ask({ ask, instance }, fields) {
    return ask(this.#isConcurrent && instance !== undefined ? `,"instance":${instance}${fields}` : fields)
  }

  /** Returns false if the history was recorded with one operation at a time. */
  #beginConcurrency() {
    if (!this.#startTimers(this.#queue.filter(it => it.kind === "sleep"))) {
      this.#wasSequential = true
      return false
    }
    this.#queue = this.#queue.filter(it => it.kind !== "sleep")
    return (this.#isConcurrent = true)
  }

  /** @param {Operation[]} sleeps */
  #startTimers(sleeps) {
    /** @type {{due?: number[]}} */
    const { due } = this.#send(`"timers":${JSON.stringify(sleeps.map(it => it.duration))}`)
    due?.forEach((time, at) => this.#schedule(sleeps[at], time))
    return due !== undefined
  }

  /** @param {Operation} operation @param {number} due */
  #schedule(operation, due) {
    const at = this.#timers.findLastIndex(it => it.due <= due) + 1
    this.#timers.splice(at, 0, Object.assign(operation, { due }))
  }

  /** @param {Timer} timer */
  #fire(timer) {
    remove(this.#timers, timer)
    if (timer.kind === "sleep") timer.settle({})
    else this.#queue.push(timer)
  }

  /**
   * Starts `next`, if there is one, unless the timer or one of the calls ends first.
   * @param {Operation | undefined} next @param {Timer | undefined} timer
   * @param {Operation[]} calls
   */
  #run(next, timer, calls) {
    const isAlone = !timer && calls.length === 0 && next?.position === undefined &&
      !this.#queue.some(it => it !== next && this.#isWanted(it))
    if (next && (isAlone || next.kind === "finish")) return void this.#runAlone(remove(this.#queue, next))
    const busy = !next && this.#busy.size > 0 ? true : undefined
    const wait = { until: timer?.due, calls: calls.map(it => it.position), resume: next?.position, busy }
    const fields = `"wait":${JSON.stringify(wait)}`
    const response = next ? this.#ask(next, `,${fields}`) : this.#send(fields)
    if (next && response.busy) return void this.#busy.add(next)
    const busySteps = this.#busy
    this.#busy = new Set()
    if (response.now !== undefined) this.#clock = response.now
    else if (response.call !== undefined) {
      const call = remove(this.#calls, calls.filter(it => it.position === response.call)[0])
      call.settle(response.failed ? call.ask("") : response)
    } else if (next) {
      const place = this.#queue.indexOf(next)
      this.#requeue = () => {
        this.#queue.splice(place, 0, next)
        this.#busy = busySteps.add(next)
      }
      remove(this.#queue, next).position = response.pending ?? response.resume ?? next.position
      if (response.pending !== undefined) this.#calls.push(next)
      else if (response.resume !== undefined) this.#schedule(next, response.at)
      else next.settle(response)
    }
  }
}

/** @template T @param {T[]} list @param {T} operation */
function remove(list, operation) {
  list.splice(list.indexOf(operation), 1)
  return operation
}
