// UI components. Templates escape all content, and none accepts raw HTML.

/** @import { Key, Peer, Status } from "./types.js" */
import * as format from "./format.js";
import { html, nothing, render } from "./vendor/lit.js";

const ICONS = {
  good: "M8 1.8a6.2 6.2 0 1 0 0 12.4A6.2 6.2 0 0 0 8 1.8M5.3 8.2l1.9 1.9 3.5-3.9",
  warn: "M8 2 1.6 13.4h12.8zM8 6.5v3M8 11.4v.1",
  bad: "M8 1.8a6.2 6.2 0 1 0 0 12.4A6.2 6.2 0 0 0 8 1.8M5.9 5.9l4.2 4.2M10.1 5.9l-4.2 4.2",
  info: "M8 1.8a6.2 6.2 0 1 0 0 12.4A6.2 6.2 0 0 0 8 1.8M8 7.5V11M8 5.1v.1",
  overview: "M2.5 2.5H7V7H2.5zM9.5 2.5H14V7H9.5zM2.5 9.5H7V14H2.5zM9.5 9.5H14V14H9.5z",
  rows: "M2 3h12v10H2zM2 6.5h12M2 9.8h12M6 6.5V13",
  changes: "M8 2.5v7M4.5 6h7M4.5 13h7",
  schema: "M6 2.5C3 2.5 5.5 8 2.5 8c3 0 .5 5.5 3.5 5.5M10 2.5c3 0 .5 5.5 3.5 5.5-3 0-.5 5.5-3.5 5.5",
  apps: "M9 1.8 3.2 9h4.3L7 14.2 12.8 7H8.5z",
  access: "M3.5 7.2h9v6.3h-9zM5.5 7.2V5a2.5 2.5 0 0 1 5 0v2.2",
  atlas: "M2 4l4-1.5 4 1.5 4-1.5V12l-4 1.5L6 12l-4 1.5zM6 2.5V12M10 4v9.5",
  peers: "M2.5 2.5h11V7h-11zM2.5 9h11v4.5h-11zM5 4.750h.1M5 11.250h.1",
  groups: "M2.5 5h11L11 2.5M13.5 11h-11L5 13.5",
  backups: "M2 3h12v3H2zM3 6v7.5h10V6M6.5 8.8h3",
  load: "M1.5 8.5h3l2-5.5 3 10 2-4.5h3",
  charts: "M2.5 2.5v11h11M5 10l2.5-3.5 2.5 2L13.5 4",
  jobs: "M8 1.8a6.2 6.2 0 1 0 0 12.4A6.2 6.2 0 0 0 8 1.8M8 4.5V8l2.4 1.6",
  log: "M2.5 4h11M2.5 8h11M2.5 12h7",
  flock: "m5.5 5.5 2.5-2.2 2.5 2.2M1.5 12 4 9.8 6.5 12M9.5 12 12 9.8l2.5 2.2",
  refresh: "M13.2 8A5.2 5.2 0 1 1 11.5 4.1L13.2 5.7M13.2 2.5v3.2H10",
  copy: "M5.5 5.5h8v8h-8zM10.5 3.5v-1h-8v8h1",
  close: "m4 4 8 8M12 4l-8 8",
};

/** @typedef {keyof typeof ICONS} Icon */
/** @typedef {"good" | "warn" | "bad" | "info"} Tone */

/** @param {Icon} name */
export const icon = (name) =>
  html`<svg class="icon" viewBox="0 0 16 16" aria-hidden="true"><path d=${ICONS[name]} /></svg>`;

/** A status label with an icon and a colour.
 * @param {Tone} tone @param {unknown} text */
export const badge = (tone, text) => html`<span class="badge ${tone}">${icon(tone)}${text}</span>`;

/** @param {Peer} peer */
export function health(peer) {
  if (peer.health === "healthy" && peer.unresponsive) return badge("warn", "unresponsive");
  if (peer.health === "healthy") return peer.draining ? badge("info", "draining") : badge("good", "healthy");
  return badge(["down", "missing"].includes(peer.health) ? "bad" : "warn", peer.health);
}

/** Renders a server message, with backticks marking code.
 * @param {string} text */
export const prose = (text) =>
  text.split("`").map((part, at) => (at % 2 ? html`<code>${part}</code>` : part));

/** @param {number | null | undefined} time @param {string} [text] */
export function when(time, text) {
  if (!time) return "never";
  const exact = format.iso(time);
  return html`<time datetime=${exact} title=${exact}>${text ?? format.ago(time)}</time>`;
}

/** The address of a page.
 * @param {string} page @param {Record<string, string>} [params] */
export const link = (page, params = {}) => `#/${page}?${new URLSearchParams(params)}`.replace(/\?$/, "");

/** @param {string} table @param {Key} key @param {Record<string, string>} [more] */
export const rowLink = (table, key, more) =>
  link("row", { table, ...(typeof key === "string" ? { key } : { key64: format.toBase64(key) }), ...more });

/** @param {string} host */
export const peerLink = (host) =>
  html`<a class="mono" href=${link("peers", { host })}>${format.peer(host)}</a>`;

/** The peers as the options of a `select`.
 * @param {Status} status @returns {[string, string][]} */
export const peerOptions = ({ peers }) => peers.map(({ host }) => [host, format.peer(host)]);

/** A page header.
 * @param {unknown} title @param {unknown} about @param {unknown} [actions] */
export const heading = (title, about, actions) =>
  html`<header class="heading">
    <div>
      <h1 tabindex="-1">${title}</h1>
      <p class="muted">${about}</p>
    </div>
    <div class="actions">${actions}</div>
  </header>`;

/** @param {unknown} title @param {unknown} body @param {unknown} [actions] */
export const card = (title, body, actions) =>
  html`<section class="card">
    <header>
      <h2>${title}</h2>
      <div class="actions">${actions}</div>
    </header>
    ${body}
  </section>`;

/** @param {unknown} title @param {unknown} text @param {unknown} [actions] */
export const empty = (title, text, actions) =>
  html`<div class="empty">
    <strong>${title}</strong>
    <p class="muted">${text}</p>
    ${actions}
  </div>`;

/** @param {Tone} tone @param {unknown} title @param {unknown} [text] @param {unknown} [actions] */
export const notice = (tone, title, text, actions) =>
  html`<div class="notice ${tone}" role=${tone === "bad" ? "alert" : "status"}>
    ${icon(tone)}
    <div><strong>${title}</strong>${text ? html`<div>${text}</div>` : nothing}</div>
    ${actions ? html`<div class="actions">${actions}</div>` : nothing}
  </div>`;

/** The title and message of an API, client or browser error.
 * @param {any} error @returns {[string, string]} */
function explain(error) {
  if (error.name === "OutcomeUnknown") {
    return [
      "The outcome is unknown",
      `The write may have committed. Check the row before you retry. ${error.message}`,
    ];
  }
  return [error.problem?.title ?? "The request failed", error.problem?.detail ?? error.message];
}

/** @param {Error | undefined} error @param {unknown} [actions] */
export function failure(error, actions) {
  if (!error) return nothing;
  const [title, text] = explain(error);
  return notice("bad", title, html`<span class="lines">${prose(text)}</span>`, actions);
}

/** Warns that some peers' data is missing.
 * @param {string[] | undefined} hosts */
export const missing = (hosts) =>
  hosts?.length
    ? notice("warn", `This data excludes ${format.named(hosts.join(", "))}, which did not respond.`)
    : nothing;

/** A scrollable table. Column names starting with `>` are numeric.
 * @param {string} label @param {string[]} columns @param {unknown} rows */
export const table = (label, columns, rows) =>
  html`<div class="scroll" role="region" aria-label=${label} tabindex="0">
    <table>
      <thead>
        <tr>
          ${columns.map((name) => html`<th class=${name[0] === ">" ? "number" : ""}>${name.replace(/^>/, "")}</th>`)}
        </tr>
      </thead>
      <tbody>
        ${rows}
      </tbody>
    </table>
  </div>`;

/** @param {string} label @param {[string, string][]} options values and their names
 * @param {string} chosen @param {(value: string) => unknown} choose */
export const tabs = (label, options, chosen, choose) =>
  html`<div class="tabs" role="group" aria-label=${label}>
    ${options.map(
      ([value, name]) =>
        html`<button type="button" aria-pressed=${value === chosen} @click=${() => choose(value)}>
          ${name}
        </button>`,
    )}
  </div>`;

/** @param {string} label @param {[string, string][]} options values and their names
 * @param {string} chosen @param {(value: string) => unknown} choose */
export const select = (label, options, chosen, choose) =>
  html`<label class="field">
    <span>${label}</span>
    <select @change=${typed(choose)}>
      ${options.map(([value, name]) => html`<option value=${value} .selected=${value === chosen}>${name}</option>`)}
    </select>
  </label>`;

/** Links to the sibling views of a page.
 * @param {string} label @param {[title: unknown, href: string, isCurrent: boolean][]} links */
export const sections = (label, links) =>
  html`<nav class="sections" aria-label=${label}>
    ${links.map(([title, href, isCurrent]) => html`<a href=${href} aria-current=${isCurrent ? "true" : nothing}>${title}</a>`)}
  </nav>`;

/** A field for a local time. `choose` gets undefined if the user clears it.
 * @param {string} label @param {number | undefined} time @param {(time: number | undefined) => unknown} choose */
export function timeField(label, time, choose) {
  /** @param {string} text */
  function change(text) {
    // While the user types a year, it is 2, then 20, then 202.
    if (!text || 0 < Date.parse(text)) choose(Date.parse(text) * 1000 || undefined);
  }
  return html`<label class="field">
    <span>${label}</span>
    <input
      type="datetime-local"
      step="1"
      max="2200-01-01T00:00"
      .value=${time ? format.moment(time) : ""}
      @change=${typed(change)}
    />
  </label>`;
}

/** An event handler that passes the input's value to `take`.
 * @param {(value: string) => unknown} take @returns {(event: Event) => unknown} */
export const typed = (take) => (event) => take(/** @type {HTMLInputElement} */ (event.target).value);

/** The fields of a submitted form.
 * @param {Event} event */
export const fields = (event) =>
  /** @type {Record<string, string>} */ (
    Object.fromEntries(new FormData(/** @type {HTMLFormElement} */ (event.target)))
  );

/** @param {() => unknown} refresh */
export const refreshButton = (refresh) =>
  html`<button class="square" aria-label="Refresh" title="Refresh" @click=${refresh}>
    ${icon("refresh")}
  </button>`;

/** A copyable code block.
 * @param {string} text */
export function code(text) {
  /** @param {Event} event */
  async function copy(event) {
    const pre = /** @type {Element} */ (/** @type {Element} */ (event.currentTarget).previousElementSibling);
    try {
      await navigator.clipboard.writeText(text);
      toast("Copied");
    } catch {
      // The clipboard API requires localhost or TLS.
      getSelection()?.selectAllChildren(pre);
      toast("Selected. Press Ctrl+C to copy it.");
    }
  }
  // A line must not break at the hyphens of a flag.
  const parts = text
    .split(/(?<= )(--?[a-z][a-z-]{0,20})/)
    .map((part, at) => (at % 2 ? html`<span>${part}</span>` : part));
  return html`<div class="code">
    <pre>${parts}</pre>
    <button type="button" class="quiet square" aria-label="Copy" title="Copy" @click=${copy}>
      ${icon("copy")}
    </button>
  </div>`;
}

/** Shows a notification. Errors stay until they are closed or the next action starts.
 * @param {string | Error} what @param {number} [seconds] */
export function toast(what, seconds = 5) {
  const element = document.createElement("div");
  const close = html`<button class="quiet square" aria-label="Close" @click=${() => element.remove()}>
    ${icon("close")}
  </button>`;
  render(typeof what === "string" ? notice("good", what, undefined, close) : failure(what, close), element);
  document.getElementById("toasts")?.replaceChildren(element);
  if (typeof what === "string") setTimeout(() => element.remove(), seconds * 1000);
}

export const clearToast = () => document.getElementById("toasts")?.replaceChildren();

/** Shows a dialog. Resolves to true if the user chooses `action`.
 * @param {string} title @param {unknown} body @param {{action?: string, danger?: boolean}} [options]
 * @returns {Promise<boolean>} */
export function dialog(title, body, { action, danger } = {}) {
  const element = document.body.appendChild(document.createElement("dialog"));
  element.ariaLabel = title;
  render(
    html`<h2>${title}</h2>
      <div class="stack">${body}</div>
      <div class="actions">
        <button class="way-out" @click=${() => element.close()}>
          ${action && !action.startsWith("Cancel") ? "Cancel" : "Close"}
        </button>
        ${action && html`<button class=${danger ? "danger" : "primary"} @click=${() => element.close("yes")}>${action}</button>`}
      </div>`,
    element,
  );
  element.showModal();
  /** @type {HTMLElement} */ (element.querySelector(".way-out")).focus({ preventScroll: true });
  return new Promise((resolve) =>
    element.addEventListener("close", () => {
      element.remove();
      resolve(element.returnValue === "yes");
    }),
  );
}
