// Routes URLs to pages, and refreshes the screen.

/** @import { Page, Visit } from "./types.js" */
import * as api from "./api.js";
import { listenToKeys } from "./keys.js";
import { entryOf } from "./routes.js";
import { refreshShell, shell } from "./shell.js";
import { signIn } from "./sign-in.js";
import * as ui from "./ui.js";
import { html, keyed, nothing, render } from "./vendor/lit.js";

const TICK_MS = 1000;
const app = /** @type {HTMLElement} */ (document.getElementById("app"));

/** The data and pending requests of one page visit. */
class Screen {
  abort = new AbortController();
  /** @type {Page<unknown> | undefined} */
  page;
  /** @type {unknown} */
  data;
  /** @type {Error | undefined} */
  error;
  /** Counts loads, so that a late response cannot replace a newer one. */
  loads = 0;
  /** When the last load ended. Infinity while one is in progress. */
  loadedAt = Infinity;
  busy = false;

  /** @param {string} name @param {URLSearchParams} params */
  constructor(name, params) {
    this.name = name;
    this.params = params;
  }

  async open() {
    /** @type {Visit} */
    const visit = {
      params: this.params,
      signal: this.abort.signal,
      draw,
      refresh: () => this.refresh(),
      set: (params) => this.set(params),
      act: (change) => (event) => this.act(change, event),
    };
    if (!entryOf(this.name)) return draw();
    try {
      this.page = (await import(`./pages/${this.name}.js`)).open(visit);
    } catch (error) {
      this.error = /** @type {Error} */ (error);
      return draw();
    }
    await this.refresh();
  }

  async refresh() {
    if (!this.page || this.abort.signal.aborted) return;
    const load = ++this.loads;
    this.loadedAt = Infinity;
    const result = await api.attempt(this.page.load());
    if (load !== this.loads) return;
    this.loadedAt = performance.now();
    this.error = result instanceof Error ? result : undefined;
    if (!this.error) this.data = result;
    draw();
  }

  get isDue() {
    const every = api.kindOf(this.error) === "forbidden" ? undefined : this.page?.every;
    return every !== undefined && every * 1000 - TICK_MS <= performance.now() - this.loadedAt;
  }

  /** @param {Record<string, string | number | undefined>} params */
  set(params) {
    for (const [name, value] of Object.entries(params)) {
      if (value) this.params.set(name, String(value));
      else this.params.delete(name);
    }
    if (this === screen) history.replaceState(null, "", ui.link(this.name, Object.fromEntries(this.params)));
  }

  /** @param {(event: Event) => Promise<unknown>} change @param {Event} event */
  async act(change, event) {
    event.preventDefault();
    if (this.busy) return;
    this.busy = true;
    ui.clearToast();
    const done = change(event).catch(ui.toast);
    draw();
    await done;
    await this.refresh();
    this.busy = false;
    draw();
    // The button that was pressed may be gone, and Tab would start again at the menu.
    if (this === screen && document.activeElement === document.body) focus(app.querySelector("h1"));
  }

  view() {
    const entry = entryOf(this.name);
    if (!entry) return ui.heading("Page not found", html`Go to the <a href="#/overview">overview</a>.`);
    if (this.data === undefined) {
      if (!this.error) return html`<p class="loading muted">Loading…</p>`;
      const retry = () => (this.page ? this.refresh() : location.reload());
      // This is the landing page, but many users have only table permissions.
      if (this.name === "overview" && api.kindOf(this.error) === "forbidden") {
        const why = html`Viewing the status requires the <code>observe</code> permission.`;
        const rows = html`<a class="button primary" href="#/rows">Browse the rows</a>`;
        return [ui.heading(entry.title, nothing), ui.notice("info", "You are signed in", why, rows)];
      }
      return [
        ui.heading(entry.title, nothing),
        ui.failure(this.error, html`<button @click=${retry}>Try again</button>`),
      ];
    }
    const old = html`<span class="muted">The data below may be stale.</span>`;
    try {
      return html`${ui.failure(this.error, old)} ${this.page?.view(this.data)}`;
    } catch (error) {
      // Keep the menu usable.
      const cause = `${error}. Check the address, or reload the page if the peer has been upgraded.`;
      return [ui.heading(entry.title, nothing), ui.notice("bad", "This page cannot be shown", cause)];
    }
  }
}

/** @type {Screen} */
let screen;

function draw() {
  const title = api.session.locked ? "Sign in" : (screen.page?.title ?? entryOf(screen.name)?.title);
  document.title = title ? `${title} · Skein` : "Skein";
  render(api.session.locked ? signIn(refreshAll) : shell(screen, keyed(screen, screen.view()), draw), app);
}

async function refreshAll() {
  await Promise.all([refreshShell(true).then(draw), screen.refresh()]);
}

async function navigate() {
  // `skein console` passes a token in the URL fragment, which is never sent or logged.
  if (location.hash.startsWith("#token=")) {
    api.setToken(new URLSearchParams(location.hash.slice(1)).get("token") ?? undefined);
    api.session.locked = false;
    history.replaceState(null, "", "#/overview");
  }
  const [, name, query] = location.hash.match(/^#?\/?([^?]*)\??(.*)$/s) ?? [];
  const previous = screen;
  previous?.abort.abort();
  document.querySelector("dialog")?.close();
  const opened = (screen = new Screen(name || "overview", new URLSearchParams(query)));
  draw();
  scrollTo(0, 0);
  await opened.open();
  // Move the focus for screen readers and keyboard navigation.
  if (opened === screen) focus(app.querySelector("[data-focus]") ?? (previous && app.querySelector("h1")));
}

/** @param {Element | null | undefined} element */
function focus(element) {
  if (element instanceof HTMLElement) element.focus({ preventScroll: true });
}

function tick() {
  if (document.hidden || api.session.locked) return;
  refreshShell(false).then(draw);
  if (screen.isDue) screen.refresh();
}

api.session.onChange = () => {
  draw();
  focus(app.querySelector("[data-focus]"));
};
addEventListener("hashchange", navigate);
document.addEventListener("visibilitychange", tick);
listenToKeys(refreshAll);
setInterval(tick, TICK_MS);
navigate();
tick();
