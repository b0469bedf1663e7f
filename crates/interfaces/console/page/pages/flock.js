// Gossip queries over node attributes.

/** @import { Page, QueryAnswer, Visit } from "../types.js" */
import * as api from "../api.js";
import * as format from "../format.js";
import * as ui from "../ui.js";
import { html, nothing } from "../vendor/lit.js";

const EXAMPLES = [
  ["bottom 3 disk.free", "The peers with the least free space"],
  ["sum disk.free", "The total free space of all peers"],
  ["trends 5 build", "The releases in use"],
  ["count where not exists drain", "The number of peers that are not draining"],
  ["top 3 disk.free where zone = north", "Filter by a custom attribute"],
];

/** @param {QueryAnswer} response @param {string} query */
function result({ columns, rows, seconds, coverage }, query) {
  const isNumber = columns.map((_, at) => rows.some((row) => typeof row[at] === "number"));
  /** @param {unknown} value @param {number} at */
  function cell(value, at) {
    if (typeof value !== "number") return html`<td class="mono">${format.ids(String(value ?? "–"))}</td>`;
    const size = columns[at].includes("disk.free")
      ? html`<span class="muted">${format.bytes(value)}</span>`
      : nothing;
    return html`<td class="number">${size} ${value.toLocaleString("en", { maximumFractionDigits: 20 })}</td>`;
  }
  const names = columns.map((name, at) => (isNumber[at] ? `>${name}` : name));
  const body = rows.length
    ? ui.table(
        "Result",
        names,
        rows.map(
          (row) =>
            html`<tr>
              ${row.map(cell)}
            </tr>`,
        ),
      )
    : ui.empty("No peer matches", "No peer has this attribute and meets the condition.");
  return ui.card(
    "Result",
    html`${body}
      <div class="padded">${ui.code(`skein gossip query ${format.quoted(query)}`)}</div>`,
    html`<span class="muted">${format.duration(seconds)}</span
      >${ui.badge(coverage.complete ? "good" : "warn", format.ids(coverage.text))}`,
  );
}

/** @param {Visit} visit @returns {Page<{query: string, response: QueryAnswer | Error}>} */
export function open(visit) {
  /** @param {(event: Event) => string} query */
  const ask = (query) => visit.act(async (event) => visit.set({ query: query(event) }));
  return {
    async load() {
      const query = visit.params.get("query") ?? EXAMPLES[0][0];
      return { query, response: await api.attempt(api.post("admin/query", query)) };
    },
    view({ query, response }) {
      const examples = EXAMPLES.map(
        ([text, meaning]) =>
          html`<tr>
            <td><button class="link mono" data-step @click=${ask(() => text)}>${text}</button></td>
            <td class="wide muted">${meaning}</td>
          </tr>`,
      );
      const publish = `curl -X PUT -d '"north"' ${api.base.href}admin/facts/zone`;
      return html`${ui.heading("Gossip", "Query the node attributes of all peers.")}
        <form class="toolbar" @submit=${ask((event) => ui.fields(event).query)}>
          <label class="field grow">
            <span>Query</span>
            <input
              name="query"
              class="mono"
              required
              autocomplete="off"
              spellcheck="false"
              aria-label="Query"
              aria-keyshortcuts="/"
              .value=${query}
            />
          </label>
          <button class="primary">Run</button>
        </form>
        ${response instanceof Error ? ui.failure(response) : result(response, query)}
        ${ui.card(
          "Examples",
          html`${ui.table("Examples", ["Query", "Meaning"], examples)}
            <div class="padded stack">
              <p class="muted">A program on a peer's machine can publish custom attributes:</p>
              ${ui.code(publish)}
            </div>`,
        )}`;
    },
  };
}
