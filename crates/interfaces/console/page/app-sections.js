// The sections of an app's page for its runs, waiting events, code and versions.

/** @import { AppInfo, DeadEvent, Page, Run, Step, Visit, WaitingEvent } from "./types.js" */
import * as api from "./api.js";
import * as format from "./format.js";
import { collect, pager, section } from "./listing.js";
import * as ui from "./ui.js";
import { textOf } from "./values.js";
import { html, nothing, repeat } from "./vendor/lit.js";

const SECTIONS = { "": "Handlers", runs: "Runs", events: "Waiting events", code: "Code" };
/** In seconds. @type {[string, string][]} */
const PERIODS = [
  ["60", "1 min"],
  ["3600", "1 h"],
  ["86400", "1 d"],
  ["777600", "9 d"],
];
/** @type {Record<string, ui.Tone>} */
const TONES = { running: "info", succeeded: "good", failed: "bad" };
const CODE_SHOWN = 256 << 10;
const NO_UNDO = html`<p>
  Finished steps are not undone, and <code>catch</code> blocks do not run. A request that is in progress may
  still be sent.
</p>`;

/** @param {string} app */
export const pathOf = (app) => `admin/apps/${encodeURIComponent(app)}`;

/** @param {string} app @param {keyof typeof SECTIONS} current @param {unknown} about
 * @param {unknown} [actions] */
export const header = (app, current, about, actions) => [
  ui.heading(html`<span class="muted"><a href="#/apps">Apps</a> /</span> ${app}`, about, actions),
  ui.sections(
    "Sections",
    Object.entries(SECTIONS).map(([show, title]) => [
      title,
      ui.link("apps", { app, ...(show && { show }) }),
      show === current,
    ]),
  ),
];

/** @param {string} app @param {string | null} run */
export const runLink = (app, run) =>
  run
    ? html`<a class="mono" data-step title=${run} href=${ui.link("apps", { app, run })}
        >${run.slice(0, 6)}…${run.slice(-6)}</a
      >`
    : "–";

/** Returns a function that requests one page. The server has already escaped `from`.
 * @param {string} method @param {string} path @param {Record<string, string>} params */
const pages = (method, path, params) => async (/** @type {string | null} */ from) => {
  const query = [`${new URLSearchParams(params)}`, from && `from=${from}`].filter(Boolean).join("&");
  return (await api.request(method, `${path}?${query}`)).json();
};

/** @param {Run} run */
const runState = ({ state }) => ui.badge(TONES[state] ?? "warn", state);

/** @param {WaitingEvent} event */
function eventState({ attempts, waitsFor, due, steps }) {
  if (attempts) return ui.badge("bad", format.plural(attempts, "failed attempt"));
  if (waitsFor) return ui.badge("info", "waiting for a call");
  return ui.badge("info", due <= Date.now() * 1000 ? "due" : steps.length ? "sleeping" : "scheduled");
}

/** @param {Step[]} steps */
const stepList = (steps) =>
  html`<ol class="steps">
    ${steps.map(
      ({ name, time, result, error }) =>
        html`<li class=${error ? "bad" : "good"}>
          ${ui.icon(error ? "bad" : "good")}
          <div>
            <b>${name}${error && " failed"}</b>
            <span class="muted">${ui.when(time, format.moment(time, "ms"))}</span>
            <pre>${error ?? result}</pre>
          </div>
        </li>`,
    )}
  </ol>`;

/** An event's finished steps, collapsed.
 * @param {Step[]} steps */
export const stepDetails = (steps) =>
  steps.length
    ? html`<details>
        <summary>${format.plural(steps.length, "step")}</summary>
        ${stepList(steps)}
      </details>`
    : nothing;

/** @param {Visit} visit @param {string} app @param {Record<string, string>} filter */
const retry = (visit, app, filter) =>
  visit.act(async () => {
    const { items } = await collect(pages("POST", `${pathOf(app)}/events`, filter));
    ui.toast(
      items.length ? `Retrying ${format.plural(items.length, "event")}` : "No event was waiting for a retry",
    );
  });

/** @param {Visit} visit @param {string} app @param {WaitingEvent} event */
function eventActions(visit, app, { id, handler, attempts, run }) {
  const cancel = visit.act(async () => {
    const text = [html`<p>The event is deleted${run && ", and its run fails"}.</p>`, NO_UNDO];
    if (
      !(await ui.dialog(`Cancel this event for ${handler}?`, text, {
        action: "Cancel the event",
        danger: true,
      }))
    )
      return;
    const { items } = await collect(pages("DELETE", `${pathOf(app)}/events`, { id, handler }));
    if (!items.length)
      throw new api.Problem({ title: "Nothing was cancelled", detail: "The event is no longer waiting." });
    ui.toast("Cancelled the event");
  });
  return html`${attempts ? html`<button class="small" @click=${retry(visit, app, { id, handler })}>Retry now</button>` : nothing}
    <button class="small" @click=${cancel}>Cancel…</button>`;
}

/** @param {Visit} visit @param {string} app */
export function events(visit, app) {
  const handler = visit.params.get("handler");
  /** @type {Record<string, string>} */
  const filter = handler ? { handler } : {};
  const list = pager(visit, "waiting event", pages("GET", `${pathOf(app)}/events`, filter));
  /** @param {WaitingEvent} event */
  const line = (event) =>
    html`<tr>
      <th scope="row" class="mono">${event.handler}</th>
      <td class="mono cut">${event.key ?? "–"}</td>
      <td>${eventState(event)}</td>
      <td>${event.due ? ui.when(event.due, format.moment(event.due)) : "now"}</td>
      <td>${runLink(app, event.run)}</td>
      <td class="wide wrap">
        ${stepDetails(event.steps)}
        <pre>${event.error}</pre>
      </td>
      <td class="number">${eventActions(visit, app, event)}</td>
    </tr>`;
  const columns = ["Handler", "Key", "State", "Due", "Run", "Steps and last error", ">Actions"];
  /** An event that makes progress can be listed twice.
   * @param {WaitingEvent[]} items */
  const table = (items) =>
    ui.table(
      "Waiting events",
      columns,
      repeat(
        new Map(items.map((it) => [`${it.handler} ${it.id}`, it])),
        ([id]) => id,
        ([, it]) => line(it),
      ),
    );
  return {
    title: `${app} · Waiting events`,
    every: 5,
    load: list.load,
    view: (/** @type {Awaited<ReturnType<typeof list.load>>} */ page) => [
      header(app, "events", "Queued, running and sleeping events.", ui.refreshButton(visit.refresh)),
      ui.card(
        handler ? `Events for ${handler}` : "Events for all handlers",
        list.view(page, table, "Dead letters are listed under Handlers."),
        page.items.some((it) => it.attempts)
          ? html`<button @click=${retry(visit, app, filter)}>Retry all failing events</button>`
          : nothing,
      ),
    ],
  };
}

/** Listing runs is expensive for the server, so the page does not refresh automatically.
 * @param {Visit} visit @param {string} app */
export function runs(visit, app) {
  const period = () => visit.params.get("last") ?? "3600";
  let since = "";
  const list = pager(visit, "run", (from) => {
    if (!from) since = `${Date.now() * 1000 - Number(period()) * 1e6}`;
    return pages("GET", `${pathOf(app)}/runs`, { since })(from);
  });
  /** @param {Run} run */
  const line = (run) =>
    html`<tr>
      <td>${runLink(app, run.id)}</td>
      <td class="mono">${run.handler}</td>
      <td>${runState(run)}</td>
      <td>${ui.when(run.time, format.moment(run.time))}</td>
      <td class="number">${format.count(run.events)}</td>
      <td class="wide cut">${run.error}</td>
    </tr>`;
  /** @param {Run[]} items */
  const table = (items) =>
    ui.table("Runs", ["Run", "Handler", "State", "Created", ">Events", "Error"], items.map(line));
  /** @param {string} last */
  function choose(last) {
    visit.set({ last });
    list.reset();
  }
  return {
    title: `${app} · Runs`,
    load: list.load,
    view: (/** @type {Awaited<ReturnType<typeof list.load>>} */ page) => [
      header(app, "runs", "Calls, and the events that they emit.", ui.refreshButton(visit.refresh)),
      ui.card(
        "Recent runs, oldest first",
        list.view(
          page,
          table,
          "No run was recorded in this period. Triggers, schedules and plain transactions have no runs.",
        ),
        ui.tabs("Period", PERIODS, period(), choose),
      ),
    ],
  };
}

/** @param {Visit} visit @param {string} app @param {string} id
 * @returns {Page<[Run, WaitingEvent[], DeadEvent[]]>} */
export function run(visit, app, id) {
  const path = `${pathOf(app)}/runs?${new URLSearchParams({ run: id })}`;
  const cancel = visit.act(async () => {
    if (!(await ui.dialog("Cancel this run?", NO_UNDO, { action: "Cancel the run", danger: true }))) return;
    await api.request("DELETE", path);
  });
  /** @param {string} handler @param {unknown} state @param {Step[]} steps @param {unknown} [last]
   * @param {unknown} [actions] */
  const card = (handler, state, steps, last, actions) =>
    ui.card(
      html`<span class="mono">${handler}</span> ${state}`,
      html`<div class="padded stack">
        ${steps.length ? stepList(steps) : html`<p class="muted">No finished steps.</p>`}${last}
      </div>`,
      actions,
    );
  /** @param {WaitingEvent} event */
  const next = ({ error, waitsFor, due }) => [
    error && html`<pre>${error}</pre>`,
    html`<p class="muted">
      ${waitsFor ? html`Waiting for the run <code>${waitsFor}</code>.` : due ? `Due at ${format.moment(due)}.` : "Due now."}
    </p>`,
  ];
  return {
    title: `${app} · Run`,
    every: 2,
    async load() {
      /** @type {Run} */
      const run = await api.get(path);
      const { items } = await collect(pages("GET", `${pathOf(app)}/events`, { run: id }));
      /** @type {DeadEvent[]} */
      const dead = run.state === "succeeded" ? [] : await api.get(`${pathOf(app)}/dead`);
      // The events of a cancelled run never start again, but are listed until they are due.
      const waiting = run.state === "cancelled" ? [] : items;
      if (run.state !== "running" && !waiting.length) this.every = undefined;
      return [run, waiting, dead.filter((it) => it.run === run.id)];
    },
    view: ([run, waiting, dead]) => [
      header(app, "runs", html`Run <code>${run.id}</code>`, ui.refreshButton(visit.refresh)),
      ui.notice(
        TONES[run.state] ?? "warn",
        `${run.handler}: ${run.state}`,
        html`Created ${ui.when(run.time)}, with ${format.plural(run.events, "event")}.
        ${run.state === "running" ? nothing : html`<pre>${run.error}</pre>`}`,
        run.state === "running" && html`<button @click=${cancel}>Cancel the run…</button>`,
      ),
      run.workflows.length === 100
        ? ui.notice("info", "Only the first 100 finished workflows are shown")
        : nothing,
      run.workflows.map((it) => card(it.handler, ui.badge("info", "finished"), it.steps)),
      waiting.map((it) =>
        card(`${app}@${it.handler}`, eventState(it), it.steps, next(it), eventActions(visit, app, it)),
      ),
      dead.map((it) =>
        card(
          `${app}@${it.handler}`,
          ui.badge("bad", "dead letter"),
          it.steps,
          html`<pre>${it.error}</pre>`,
          html`<a href=${ui.link("apps", { app })}>Retry or drop it</a>`,
        ),
      ),
    ],
  };
}

/** @param {Visit} visit @param {string} app @returns {Page<[AppInfo, string | Error]>} */
export function code(visit, app) {
  async function source() {
    const bytes = new Uint8Array(await (await api.request("GET", `${pathOf(app)}/code`)).arrayBuffer());
    const text = textOf({ bytes: bytes.subarray(0, CODE_SHOWN), type: "" }, true);
    if (text === undefined) return `(A binary module of ${format.bytes(bytes.length)})`;
    return CODE_SHOWN < bytes.length
      ? `${text}\n… only the first ${format.bytes(CODE_SHOWN)} are shown`
      : text;
  }
  /** @param {number} to */
  const rollBack = (to) =>
    visit.act(async () => {
      const text = html`<p>
        Its code is deployed as a new version. Workflows that have started keep their code.
      </p>`;
      if (
        !(await ui.dialog(`Roll ${app} back to version ${to}?`, text, { action: "Roll back", danger: true }))
      )
        return;
      /** @type {AppInfo} */
      const { warnings } = await api.post(`${pathOf(app)}/rollback?to=${to}`);
      const done = `Rolled back to version ${to}`;
      if (warnings?.length)
        await ui.dialog(
          done,
          warnings.map((it) => ui.notice("warn", ui.prose(format.sentence(it)))),
        );
      else ui.toast(done);
    });
  return {
    title: `${app} · Code`,
    async load() {
      /** @type {AppInfo} */
      const info = await api.get(pathOf(app));
      return [info, info.builtIn ? await api.attempt(source()) : JSON.stringify(info.manifest, null, 2)];
    },
    view([info, text]) {
      const versions = info.versions.toReversed().map(
        ({ version, time }) =>
          html`<tr>
            <td>${version}</td>
            <td>${ui.when(time)}</td>
            <td class="number">
              ${version === info.version ? ui.badge("good", "active") : html`<button class="small" @click=${rollBack(version)}>Roll back…</button>`}
            </td>
          </tr>`,
      );
      const secrets = Object.entries(info.secrets).map(
        ([name, isSet]) =>
          html`<tr>
            <td class="mono">${name}</td>
            <td class="number">${isSet ? ui.badge("good", "set") : ui.badge("bad", "missing")}</td>
          </tr>`,
      );
      const listing = section(
        text,
        (it) =>
          html`<div class="value scroll" role="region" aria-label="Code" tabindex="0"><pre>${it}</pre></div>`,
      );
      return html`${header(app, "code", "The deployed code and its earlier versions.", ui.refreshButton(visit.refresh))}
        <div class="split">
          ${ui.card(`${info.builtIn ? "Code" : "Manifest"} of version ${info.version}`, listing)}
          <div class="stack">
            ${ui.card("Versions", ui.table("Versions", ["No.", "Deployed", ">State"], versions))}
            ${secrets.length ? ui.card("Secrets", ui.table("Secrets", ["Name", ">Value"], secrets)) : nothing}
          </div>
        </div>`;
    },
  };
}
