// Remembers the text of recently read rows that have a number such as `19.90`, so that a plain
// `put` can keep its spelling. A JavaScript number cannot carry it, and a value is often copied.

import { keyBytes, keyOf } from "./keys.js";
import { hasSpelling } from "./spelling.js";

/** @import { Key } from "./keys.js" */
/** @import { TableName } from "./router.js" */

/** The size of one generation. The last rows of this size are always remembered. */
const CHARACTERS_MAX = 4 << 20;
const ENTRY_CHARACTERS = 64;

/** @type {WeakMap<TableName, RecentTexts>} */
const ofTable = new WeakMap();

/** @param {TableName} table @param {Key} key A string, unless it is not UTF-8. */
const nameOf = ({ name }, key) => (typeof key === "string" ? `${name}/${key}` : `${name}:${key}`);

/** The texts of one client, in two generations. */
export class RecentTexts {
  /** @type {Map<string, string>[]} */
  #generations = [new Map(), new Map()];
  #characters = 0;

  /** Makes a table's reads and writes use these texts. @param {TableName} table */
  attach(table) {
    ofTable.set(table, this);
  }

  get #isEmpty() {
    return this.#generations[0].size + this.#generations[1].size === 0;
  }

  /** @param {TableName} table @param {Key} key @param {string} text */
  note(table, key, text) {
    if (!hasSpelling(text)) {
      if (!this.#isEmpty) for (const it of this.#generations) it.delete(nameOf(table, key));
      return;
    }
    if (this.#characters > CHARACTERS_MAX) {
      [this.#generations, this.#characters] = [[new Map(), this.#generations[0]], 0];
    }
    const name = nameOf(table, key);
    if (this.#generations[0].get(name) === text) return;
    this.#characters += ENTRY_CHARACTERS + name.length + text.length;
    // A slice would keep the whole response in memory.
    this.#generations[0].set(name, ` ${text}`.slice(1));
  }

  /** @param {TableName} table @param {Key} key */
  find(table, key) {
    if (this.#isEmpty) return undefined;
    const name = nameOf(table, keyOf(keyBytes(key)));
    return this.#generations[0].get(name) ?? this.#generations[1].get(name);
  }
}

/** @param {TableName} table @param {{key: Key, text?: string | undefined}} row */
export function noteRead(table, { key, text }) {
  if (text !== undefined) ofTable.get(table)?.note(table, key, text);
}

/** The text that a row was last read with. @param {TableName} table @param {Key} key */
export const textRead = (table, key) => ofTable.get(table)?.find(table, key);
