// The page frame: menu, cell health and `skein demo` controls.

/** @import { Demo, Status } from "./types.js" */
import * as api from "./api.js";
import * as format from "./format.js";
import { showSettings } from "./keys.js";
import { entryOf, MENU } from "./routes.js";
import { staged } from "./staged.js";
import * as ui from "./ui.js";
import { html, nothing } from "./vendor/lit.js";

/** @type {Status | Error | undefined} */
let status;
/** @type {Demo | undefined} */
let demo;
/** The running demo action, and the last action's message. */
let [demoAction, demoMessage] = ["", ""];
let isLoading = false;
let isMenuOpen = false;

/** @param {boolean} asked true for a manual refresh, which also retries permission errors */
export async function refreshShell(asked) {
  if (!asked && (isLoading || api.kindOf(status) === "forbidden")) return;
  isLoading = true;
  status = await api.attempt(api.status());
  if (api.session.demo) demo = await api.get("demo").catch(() => demo);
  isLoading = false;
}

function verdict() {
  if (!status || api.kindOf(status) === "forbidden") return nothing;
  if (status instanceof Error) return ui.badge("bad", "No response");
  return status.well
    ? ui.badge("good", "Healthy")
    : ui.badge("warn", format.plural(status.problems.length || 1, "problem"));
}

function signOut() {
  sessionStorage.clear();
  location.reload();
}

/** @param {Demo} demo @param {() => void} draw */
function demoBar({ actions, load }, draw) {
  /** @param {string} action */
  async function run(action) {
    if (demoAction) return;
    demoAction = action;
    draw();
    const response = await api.attempt(api.post(`demo/${action}`));
    // Messages mention terminal keys, which are replaced with button labels.
    demoMessage = actions.reduce(
      (text, { key, label }) =>
        text.replace(new RegExp(`(?<=[Pp]ress (\\w or |“.*” or )?)${key}\\b`), `“${label}”`),
      response.message,
    );
    demoAction = "";
    draw();
  }
  return html`<section class="demo" aria-label="Demo">
    <div class="actions">
      <strong>Demo</strong>
      ${actions.map(
        ({ action, label }) =>
          html`<button class="small" aria-busy=${action === demoAction} @click=${() => run(action)}>
            ${label}
          </button>`,
      )}
      <span class="muted push"
        >${format.plural(load.done, "request")}, ${format.count(load.failed)} failed</span
      >
    </div>
    <pre role="status">${format.ids(demoMessage)}</pre>
  </section>`;
}

/** @param {{name: string, busy: boolean}} screen @param {unknown} content @param {() => void} draw */
export function shell(screen, content, draw) {
  /** @param {boolean} open */
  const setMenu = (open) => {
    isMenuOpen = open;
    draw();
  };
  const known = status instanceof Error ? undefined : status;
  const entries = MENU.map(
    (entry) =>
      html`${entry.group && html`<span class="group">${entry.group}</span>`}
        <a
          href="#/${entry.name}"
          aria-current=${entry === entryOf(screen.name) ? "page" : nothing}
          @click=${() => setMenu(false)}
        >
          ${ui.icon(entry.name)}${entry.title}
          ${entry.name === "changes" && staged.length ? html`<span class="counter">${staged.length}</span>` : nothing}
        </a>`,
  );
  return html`<header class="side ${isMenuOpen ? "open" : ""}">
      <button class="skip" @click=${() => document.querySelector("h1")?.focus()}>Skip to content</button>
      <div class="brand">
        <a href="#/overview"><img src="icon.svg" alt="" width="24" height="24" />Skein</a>
        <span role="status">${verdict()}</span>
        <button class="menu" aria-expanded=${isMenuOpen} @click=${() => setMenu(!isMenuOpen)}>Menu</button>
      </div>
      <nav aria-label="Pages">${entries}</nav>
      <div class="foot">
        ${
          known &&
          html`<dl>
            <dt>Cell</dt>
            <dd class="mono">${format.ids(known.cell)}</dd>
            <dt>Peer</dt>
            <dd class="mono">${format.peer(known.host)}</dd>
          </dl>`
        }
        <button class="quiet" @click=${showSettings}>
          Shortcuts and settings<kbd aria-hidden="true">?</kbd>
        </button>
        ${api.session.token && html`<button class="quiet" @click=${signOut}>Sign out</button>`}
      </div>
    </header>
    <main class=${screen.busy ? "busy" : ""}>
      ${demo && demoBar(demo, draw)}
      <div class="page">${content}</div>
    </main>`;
}
