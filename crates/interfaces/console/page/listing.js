// The admin API's paginated lists, in which a page may be empty even if more pages follow.

/** @import { Visit } from "./types.js" */
import * as api from "./api.js";
import * as format from "./format.js";
import * as ui from "./ui.js";
import { html, nothing } from "./vendor/lit.js";

/** `missing` has the error of each cell that did not respond.
 * @template T
 * @typedef {{items: T[], next: string | null, missing?: Record<string, string>}} Listing */

const [ITEMS_WANTED, REQUESTS_MAX] = [100, 5];

/** Joins pages until the list ends or `isEnough` returns true.
 * @template T @param {(from: string | null) => Promise<Listing<T>>} read
 * @param {string | null} [next]
 * @param {(items: number, requests: number) => boolean} [isEnough] */
export async function collect(read, next = null, isEnough = () => false) {
  /** @type {Required<Listing<T>>} */
  const all = { items: [], next, missing: {} };
  for (let requests = 1; ; requests++) {
    const page = await read(all.next);
    all.items.push(...page.items);
    all.next = page.next;
    Object.assign(all.missing, page.missing);
    if (all.next === null || isEnough(all.items.length, requests)) return all;
  }
}

/** A section that can fail on its own, for example because it needs more permissions than its page.
 * @template T @param {T | Error} data @param {(data: T) => unknown} view */
export function section(data, view) {
  if (!(data instanceof Error)) return view(data);
  if (api.kindOf(data) === "forbidden") return ui.empty("Not shown", ui.prose(data.message));
  return html`<div class="padded">${ui.failure(data)}</div>`;
}

/** A list with page buttons. It reports that there are no items only if it has seen the whole list.
 * @template T @param {Visit} visit @param {string} noun
 * @param {(from: string | null) => Promise<Listing<T>>} read @param {() => unknown} [reload] */
export function pager(visit, noun, read, reload = visit.refresh) {
  /** Where each page after the first begins. @type {string[]} */
  let starts = [];
  /** @param {string[]} to */
  const turn = (to) => () => {
    starts = to;
    reload();
  };
  return {
    reset: turn([]),
    async load() {
      const path = starts;
      const page = await collect(
        read,
        path.at(-1),
        (items, requests) => ITEMS_WANTED <= items || REQUESTS_MAX <= requests,
      );
      return { ...page, path };
    },
    /** @param {Required<Listing<T>> & {path: string[]}} page
     * @param {(items: T[]) => unknown} table
     * @param {string} about the explanation for an empty list */
    view({ items, next, missing, path }, table, about) {
      const warnings = Object.entries(missing).map(
        ([cell, why]) =>
          html`<div class="padded">
            ${ui.notice("warn", `This list excludes ${cell}, which did not respond`, format.sentence(why))}
          </div>`,
      );
      const isPaged = next !== null || path.length;
      const footer = html`<footer>
        <span class="muted"
          >${format.plural(items.length, noun)} on this page${next === null ? "" : "; more may follow"}</span
        >
        <div class="actions push">
          <button class="small" ?disabled=${!path.length} @click=${turn(path.slice(0, -1))}>
            Previous page
          </button>
          <button class="small" ?disabled=${next === null} @click=${turn([...path, next ?? ""])}>
            Next page
          </button>
        </div>
      </footer>`;
      const none = isPaged || warnings.length ? nothing : ui.empty(`No ${noun}s`, about);
      return [warnings, items.length ? table(items) : none, isPaged ? footer : nothing];
    },
  };
}
