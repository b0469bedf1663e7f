// Pauses, cancellation and queues. Durations are milliseconds.

/** A longer timer would fire at once. */
export const TIMER_MAX = 2 ** 31 - 1;

export const now = () => performance.now();

/** @type {WeakMap<AbortSignal, Set<() => void>>} */
const listeners = new WeakMap();

/**
 * Calls `listener` on abort, and returns an unsubscribe function. Each signal gets one native
 * listener, because Node warns about more than ten.
 * @param {AbortSignal | undefined} signal @param {() => void} listener @returns {() => void}
 */
export function onAbort(signal, listener) {
  if (signal?.aborted) listener();
  if (!signal || signal.aborted) return () => {};
  const all = listeners.get(signal) ?? new Set();
  if (!listeners.has(signal)) {
    listeners.set(signal, all);
    signal.addEventListener("abort", () => all.forEach((each) => each()), { once: true });
  }
  all.add(listener);
  return () => void all.delete(listener);
}

/**
 * Sleeps. Resolves to true if woken early by the callback passed to `begin`.
 * @param {number} millis @param {AbortSignal} [signal] @param {(wake: () => void) => void} [begin]
 * @returns {Promise<boolean>}
 */
export function sleep(millis, signal, begin) {
  return new Promise((resolve) => {
    let forget = () => {};
    const end = (woken = false) => {
      clearTimeout(timer);
      forget();
      resolve(woken);
    };
    const timer = setTimeout(end, Math.min(Math.max(millis, 0), TIMER_MAX));
    forget = onAbort(signal, end);
    begin?.(() => end(true));
  });
}

/** Capped exponential backoff, with up to 50% jitter. */
export class Backoff {
  #pause;
  #max;

  constructor(first = 20, max = 500) {
    this.#pause = first;
    this.#max = max;
  }

  next() {
    const pause = (this.#pause * (1 + Math.random())) / 2;
    this.#pause = Math.min(2 * this.#pause, this.#max);
    return pause;
  }
}

/** A FIFO semaphore. */
export class Semaphore {
  #free;
  /** @type {Set<() => void>} */
  #waiting = new Set();

  /** @param {number} permits */
  constructor(permits) {
    this.#free = permits;
  }

  /** Whether a permit was taken in time. @param {number} millis @param {AbortSignal} [signal] */
  async acquire(millis, signal) {
    if (this.#free > 0) {
      this.#free--;
      return true;
    }
    let granted = false;
    let grant = () => {};
    await sleep(millis, signal, (wake) => {
      grant = () => {
        granted = true;
        wake();
      };
      this.#waiting.add(grant);
    });
    this.#waiting.delete(grant);
    return granted;
  }

  release() {
    const [first] = this.#waiting;
    if (!first) return void this.#free++;
    this.#waiting.delete(first);
    first();
  }
}
