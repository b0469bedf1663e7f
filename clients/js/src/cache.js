// An LRU row cache. Each entry is valid from its version's timestamp to its read timestamp.

import { rowName } from "./keys.js";
import { Binary, RawJson } from "./values.js";

/** @import { Content, Version } from "./values.js" */

/** Approximate size of an entry in addition to key and value. */
const ENTRY_BYTES = 256;

/**
 * The start of a row's validity interval. If the row has no version, a tombstone may have been
 * purged, so only the read timestamp is certain.
 * @param {Version} version
 */
export const knownFrom = (version) => version.time || version.readTime;

export class Cache {
  #bytesMax;
  #bytes = 0;
  /** In the order of their last use. @type {Map<string, {version: Version, bytes: number}>} */
  #rows = new Map();

  /** @param {number} bytesMax */
  constructor(bytesMax) {
    this.#bytesMax = bytesMax;
  }

  /** @param {string} table @param {Uint8Array} key */
  get(table, key) {
    if (this.#rows.size === 0) return undefined;
    const name = rowName(table, key);
    const entry = this.#rows.get(name);
    if (entry && this.#rows.delete(name)) this.#rows.set(name, entry);
    return entry?.version;
  }

  /** @param {string} table @param {Uint8Array} key @param {Version} version */
  put(table, key, version) {
    const { content, time, readTime } = version;
    const characters = content instanceof RawJson ? content.text.length : 0;
    const size = content instanceof Binary ? content.bytes.length : 2 * characters;
    const bytes = ENTRY_BYTES + 3 * key.length + size;
    // An older version can stay, because it remains valid for its own span.
    if (bytes > this.#bytesMax) return;
    const name = rowName(table, key);
    const old = this.#rows.get(name);
    if (old && (time - old.version.time || readTime - old.version.readTime) <= 0) return;
    this.#rows.delete(name);
    this.#rows.set(name, { version, bytes });
    this.#bytes += bytes - (old?.bytes ?? 0);
    for (const [oldest, entry] of this.#rows) {
      if (this.#bytes <= this.#bytesMax) break;
      this.#rows.delete(oldest);
      this.#bytes -= entry.bytes;
    }
  }

  /** Drops all rows of a table. @param {string} table */
  forget(table) {
    for (const [name, { bytes }] of this.#rows) {
      if (name.startsWith(`${table}/`) && this.#rows.delete(name)) this.#bytes -= bytes;
    }
  }

  /**
   * Caches a write, unless it is binary: the server may normalise the media type.
   * @param {string} table @param {Uint8Array} key @param {Content | undefined} content
   * @param {number} time
   */
  wrote(table, key, content, time) {
    if (!(content instanceof Binary)) this.put(table, key, { content, time, readTime: time });
  }
}
