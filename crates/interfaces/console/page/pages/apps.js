// The app list, and one app's handlers, dead letters and log.

/** @import { AppInfo, AppLine, AppStatus, DeadEvent, HandlerStatus } from "../types.js" */
/** @import { Page, Status, Visit } from "../types.js" */
import * as api from "../api.js";
import * as sections from "../app-sections.js";
import { flow, trouble } from "../flow.js";
import * as format from "../format.js";
import { section } from "../listing.js";
import * as ui from "../ui.js";
import { guard, html, nothing, repeat } from "../vendor/lit.js";

const LINES_MAX = 200;
const DEAD_SHOWN = 20;
/** Lines from different peers can arrive out of order, so log requests overlap by this many µs. */
const OVERLAP = 3e6;
/** How the server begins the log lines about failures. */
const FAILURE = /^(failed|an event became a dead letter): /;

/** @param {AppInfo} app @param {Status["problems"]} problems */
const appLine = ({ name, version, versions, builtIn, handlers, paused }, problems) =>
  html`<tr>
    <td>
      <a href=${ui.link("apps", { app: name })} data-step>${name}</a>
      ${paused ? ui.badge("warn", "paused") : problems.some((it) => it.name === "app-stalled" && it.subject.split(/[@,]/)[0] === name) ? ui.badge("bad", "stalled") : nothing}
    </td>
    <td class="number">${version}</td>
    <td>${ui.when(versions.at(-1)?.time)}</td>
    <td>${builtIn ? "built-in" : "external"}</td>
    <td class="wide wrap">${handlers}</td>
  </tr>`;

/** @returns {Page<[AppInfo[], Status]>} */
const allApps = () => ({
  every: 2,
  load: () => Promise.all([api.get("admin/apps"), api.status()]),
  view: ([apps, { problems }]) => [
    ui.heading("Apps", "Server-side code that runs in the cell."),
    html`<div class="card">
      ${
        apps.length
          ? ui.table(
              "Apps",
              ["App", ">Version", "Deployed", "Workers", "Handlers"],
              apps.map((it) => appLine(it, problems)),
            )
          : ui.empty(
              "No apps yet",
              "An app is a JavaScript or WebAssembly file that exports functions.",
              ui.code("skein app deploy shop.js"),
            )
      }
    </div>`,
  ],
});

/** @param {[string, HandlerStatus]} entry @param {string} app */
function handlerLine([name, it], app) {
  const state = trouble(it);
  const events = ui.link("apps", { app, show: "events", handler: name });
  const counts = [it.running, it.donePerSecond, it.failedPerSecond, it.dead].map(format.count);
  const times = [it.oldestSeconds, it.p50Millis / 1000, it.p99Millis / 1000];
  const emits = Object.entries(it.emitsPerSecond).map(([to, rate]) => `${to} ${format.count(rate)}/s`);
  return html`<tr>
    <th scope="row"><span class="mono">${name}</span> ${state && ui.badge(...state)}</th>
    <td>${it.on.join(", ") || html`<span class="muted">calls</span>`}</td>
    <td class="number">
      ${it.waiting ? html`<a href=${events}>${format.plural(it.waiting, "event")}</a>` : 0}
    </td>
    ${[...counts, ...times.map((it) => format.duration(it || undefined))].map((text) => html`<td class="number">${text}</td>`)}
    <td class="wrap">${emits.join(", ")}</td>
  </tr>`;
}

const HANDLER_COLUMNS = "Handler,On,>Waiting,>Running,>Done/s,>Failed/s,>Dead,>Oldest,>p50,>p99,Emits to";

/** @param {AppLine} line */
const lineId = ({ host, time }) => `${host} ${time}`;

/** @param {AppLine} line */
const logLine = ({ time, host, handler, text }) =>
  html`<li>
    <span class="muted">${ui.when(time, format.moment(time, "ms").slice(5))}</span>
    <span class="datum cut" title="${handler} on ${format.peer(host)}">${handler}</span>
    <span class="lines ${FAILURE.test(text) ? "level error" : ""}">${text}</span>
  </li>`;

/** @param {Visit} visit @param {string} name
 * @returns {Page<[AppInfo, AppStatus, DeadEvent[] | Error, AppLine[] | Error]>} */
function oneApp(visit, name) {
  const path = sections.pathOf(name);
  /** The newest first. @type {AppLine[]} */
  let lines = [];
  let isPaused = false;
  /** @type {AppStatus | undefined} */
  let before;
  /** The list can be long, so it is loaded again only when a count changes.
   * @type {{counts: string, events: DeadEvent[]} | undefined} */
  let dead;
  /** Permission errors are not retried. @type {Error | undefined} */
  let refusal;

  /** @template T @param {() => Promise<T>} load */
  async function withRight(load) {
    const result = refusal ?? (await api.attempt(load()));
    if (result instanceof Error && api.kindOf(result) === "forbidden") refusal = result;
    return result;
  }

  async function loadLines() {
    if (isPaused) return lines;
    /** @type {AppLine[]} */
    const found = await api.get(`${path}/log?after=${lines.length ? lines[0].time - OVERLAP : 0}`);
    const known = new Set(lines.map(lineId));
    const fresh = found.slice(-LINES_MAX).filter((line) => !known.has(lineId(line)));
    if (fresh.length) lines = [...fresh, ...lines].sort((a, b) => b.time - a.time).slice(0, LINES_MAX);
    return lines;
  }

  /** @param {AppStatus} status */
  async function loadDead({ handlers }) {
    const counts = `${Object.values(handlers).map((it) => it.dead)}`;
    if (dead?.counts === counts) return dead.events;
    /** @type {DeadEvent[]} */
    const events = await api.get(`${path}/dead`);
    dead = { counts, events: events.sort((a, b) => b.time - a.time) };
    return events;
  }

  /** @param {"Retry" | "Drop"} verb @param {DeadEvent} [event] defaults to all events */
  const clear = (verb, event) =>
    visit.act(async () => {
      const question = event ? `Drop this event for ${event.handler}?` : `Drop all dead letters of ${name}?`;
      const text = html`<p>A dropped event never runs. You cannot undo this.</p>`;
      if (verb === "Drop" && !(await ui.dialog(question, text, { action: verb, danger: true }))) return;
      const url = `${path}/dead${event ? `?${new URLSearchParams({ id: event.id })}` : ""}`;
      const response = await api
        .request(verb === "Drop" ? "DELETE" : "POST", url)
        .finally(() => (dead = undefined));
      const { events } = await response.json();
      ui.toast(`${format.plural(events, "event")} ${verb === "Drop" ? "dropped" : "queued again"}`);
    });

  /** @param {DeadEvent} event */
  const deadLine = (event) =>
    html`<tr>
      <td>${ui.when(event.time)}</td>
      <td class="mono">${event.handler}</td>
      <td class="mono cut">${event.key === null ? nothing : format.keyText(event.key)}</td>
      <td>${sections.runLink(name, event.run)}</td>
      <td class="wide wrap">
        ${sections.stepDetails(event.steps)}
        <pre>${event.error}</pre>
      </td>
      <td>
        <button class="small" @click=${clear("Retry", event)}>Retry</button>
        <button class="small" @click=${clear("Drop", event)}>Drop</button>
      </td>
    </tr>`;

  /** @param {DeadEvent[]} events */
  const deadList = (events) => [
    ui.table(
      "Dead letters",
      ["Failed", "Handler", "Key", "Run", "Steps and last error", "Actions"],
      repeat(events.slice(0, DEAD_SHOWN), (it) => it.id, deadLine),
    ),
    DEAD_SHOWN < events.length
      ? html`<footer class="muted">
          <p><code>skein app dead-letters ${name}</code> lists more of them.</p>
        </footer>`
      : nothing,
  ];

  /** @param {AppLine[]} lines */
  const lineList = (lines) =>
    lines.length
      ? html`<ul class="log of-app">
          ${guard([lines], () => repeat(lines, lineId, logLine))}
        </ul>`
      : ui.empty("No lines", "Handler logs and failures appear here.");

  return {
    title: `${name} · Apps`,
    every: 1,
    async load() {
      /** @type {[AppInfo, AppStatus, AppLine[] | Error]} */
      const [app, status, lines] = await Promise.all([
        api.get(path),
        api.get(`${path}/status`),
        withRight(loadLines),
      ]);
      // Keep idle arrows, so that the layout is stable.
      for (const [handler, old] of Object.entries(
        before?.version === status.version ? before.handlers : {},
      )) {
        const rates = status.handlers[handler]?.emitsPerSecond ?? {};
        for (const to of Object.keys(old.emitsPerSecond)) rates[to] ??= 0;
      }
      before = status;
      return [app, status, await withRight(() => loadDead(status)), lines];
    },
    view([app, status, events, lines]) {
      const handlers = Object.entries(status.handlers);
      const deadCount = handlers.reduce((sum, [, it]) => sum + it.dead, 0);
      const workers =
        status.workers || !app.builtIn
          ? `${format.plural(status.workers, "worker")}.`
          : "The next call or event starts a worker.";
      const clearAll = html`<button @click=${clear("Retry")}>Retry all</button>
        <button @click=${clear("Drop")}>Drop all</button>`;
      const pause = html`<label class="check"
        ><input type="checkbox" .checked=${isPaused} @change=${() => (isPaused = !isPaused)} />Pause</label
      >`;
      return [
        sections.header(
          name,
          "",
          html`Version ${app.version}, deployed ${ui.when(app.versions.at(-1)?.time)}. ${workers}`,
        ),
        app.paused
          ? ui.notice(
              "warn",
              "This app is paused",
              ui.prose(`Calls are rejected, and events wait until you run \`skein app resume ${name}\`.`),
            )
          : nothing,
        handlers
          .filter(([, it]) => !app.paused && trouble(it)?.[1] === "stalled")
          .map(([handler, it]) =>
            ui.notice(
              "warn",
              `${handler} is stalled`,
              `Its oldest event is ${format.duration(it.oldestSeconds)} overdue.`,
              html`<a href=${ui.link("apps", { app: name, show: "events", handler })}>See its events</a>`,
            ),
          ),
        ui.missing(status.missing),
        app.builtIn || status.workers
          ? nothing
          : ui.notice(
              "warn",
              "No worker is connected",
              ui.prose(`Events wait until an external worker polls \`/admin/work/${name}\`.`),
            ),
        ui.card(
          "Handlers",
          [
            flow(status),
            ui.table(
              "Handlers",
              HANDLER_COLUMNS.split(","),
              handlers.map((it) => handlerLine(it, name)),
            ),
          ],
          html`<span class="muted">Rates and latencies over the last 5 to 10 seconds</span>`,
        ),
        deadCount
          ? ui.card(
              format.plural(deadCount, "dead letter"),
              section(events, deadList),
              refusal ? nothing : clearAll,
            )
          : nothing,
        ui.card("Log, newest first", section(lines, lineList), refusal ? nothing : pause),
      ];
    },
  };
}

/** @param {Visit} visit */
export function open(visit) {
  const name = visit.params.get("app");
  const [run, show] = [visit.params.get("run"), visit.params.get("show")];
  if (!name) return allApps();
  if (run) return sections.run(visit, name, run);
  return show === "runs" || show === "events" || show === "code"
    ? sections[show](visit, name)
    : oneApp(visit, name);
}
