// Backup status and schedule, rewind and restore.

/** @import { BackupTarget, Page, TableInfo, Visit } from "../types.js" */
import * as api from "../api.js";
import * as format from "../format.js";
import * as ui from "../ui.js";
import { html, nothing } from "../vendor/lit.js";

/** @typedef {{everySeconds: number, keep: string, paused: boolean}} Schedule */

/** @param {BackupTarget} target @param {Schedule} schedule */
function targetLine(target, schedule) {
  const troubles = [target.late, target.verifyTrouble].flatMap((it) => it ?? []);
  const calm = schedule.paused
    ? ui.badge("warn", "paused")
    : target.running
      ? ui.badge("info", "backing up")
      : ui.badge("good", "working");
  return html`<tr>
      <td class="mono wrap">${target.target}</td>
      <td>${troubles.length ? ui.badge("bad", "failing") : calm}</td>
      <td>${target.host ? ui.peerLink(target.host) : nothing}</td>
      <td>${ui.when(target.restorable, format.moment(target.restorable ?? 0))}</td>
      <td>${ui.when(target.backedUp)}</td>
      <td>${ui.when(target.verified)}</td>
    </tr>
    ${troubles.map(
      (text) =>
        html`<tr>
          <td colspan="6" class="wrap">${ui.notice("bad", ui.prose(format.sentence(text)))}</td>
        </tr>`,
    )}`;
}

/** What a rewind would write. @param {string} path */
async function preview(path) {
  const plan = { rows: 0, created: 0, deleted: 0, triggers: "" };
  for (let next = ""; next !== null;) {
    const part = await api.post(`${path}&from=${next}&dry-run`);
    plan.rows += part.rows;
    plan.created += part.created;
    plan.deleted += part.deleted;
    [plan.triggers, next] = [part.triggers.join(", "), part.next];
  }
  return plan;
}

/** @param {Visit} visit @returns {Page<[BackupTarget[], Schedule]>} */
export function open(visit) {
  /** @type {TableInfo[] | undefined} */
  let tables;
  let table = visit.params.get("table") ?? "";
  let prefix = visit.params.get("prefix") ?? "";
  // Any earlier default could precede the table, and a rewind to that time would empty it.
  let time = Number(visit.params.get("at")) || Math.floor(Date.now() / 1000) * 1e6;
  /** The last rewind, kept for undo.
   * @type {{table: string, prefix: string, rows: number, before: number} | undefined} */
  let last;

  /** @param {string} table @param {string} prefix @param {number} to */
  const rewind = (table, prefix, to) =>
    visit.act(async () => {
      const path = `admin/tables/${encodeURIComponent(table)}/rewind?to=${to}&prefix=${encodeURIComponent(prefix)}`;
      const { rows, created, deleted, triggers } = await preview(path);
      let skip = "";
      /** @param {Event & {target: HTMLInputElement}} event */
      const choose = (event) => (skip = event.target.checked ? "&skip-triggers" : "");
      const choice = html`<p>These triggers fire for each row: ${triggers}.</p>
        <label class="check"><input type="checkbox" @change=${choose} />Skip the triggers</label>`;
      const text = html`<p>
          Every row of <b>${table}</b>${prefix && html` whose key begins with <code>${prefix}</code>`} is
          reset to its value at <b>${format.moment(to)}</b>: ${created} created, ${rows - created - deleted}
          changed, ${deleted} deleted. The change is atomic, and other requests may wait for it. History is
          retained, so you can undo this.
        </p>
        ${triggers ? choice : nothing}`;
      if (!(await ui.dialog(`Rewind ${table}?`, text, { action: "Rewind", danger: true }))) return;
      for (let next = ""; next !== null;) {
        const step = await api.post(`${path}&from=${next}${skip}`);
        next = step.next;
        if (next === null) last = { table, prefix, rows: step.rows, before: step.before };
        else if (step.staged)
          ui.toast(`Rewinding: ${format.plural(step.staged, "row")} prepared. Keep this tab open.`);
      }
    });

  const saveSchedule = visit.act(async (event) => {
    const { minutes, keep, paused } = ui.fields(event);
    const body = JSON.stringify({
      everySeconds: Math.round(Number(minutes) * 60),
      keep,
      paused: Boolean(paused),
    });
    await api.request("PUT", "admin/backup-schedule", { body });
    ui.toast("Schedule saved");
  });

  /** @param {Schedule} schedule */
  const scheduleForm = ({ everySeconds, keep, paused }) =>
    html`<form class="padded toolbar" @submit=${saveSchedule}>
      <label class="field"
        ><span>Incremental backup interval (minutes)</span
        ><input name="minutes" type="number" min="0" step="any" required value=${everySeconds / 60}
      /></label>
      <label class="field"
        ><span>Keep (days, weeks, months)</span><input name="keep" class="mono" required value=${keep}
      /></label>
      <label class="check"><input name="paused" type="checkbox" ?checked=${paused} />Paused</label>
      <button class="push">Save the schedule</button>
    </form>`;

  function outcome() {
    if (!last) return nothing;
    const undo = last.rows
      ? html`<button @click=${rewind(last.table, last.prefix, last.before)}>Undo</button>`
      : undefined;
    const title = `${format.plural(last.rows, "row")} of ${last.table} rewound`;
    return ui.notice("good", title, undefined, undo);
  }

  /** @param {BackupTarget[]} targets */
  function wayBack(targets) {
    if (!tables?.length) return ui.empty("No tables yet", "There is nothing to recover.");
    /** @param {() => unknown} change */
    const redraw = (change) => [change(), visit.draw()];
    /** @param {Event & {target: HTMLInputElement}} event */
    const setPrefix = (event) => redraw(() => (prefix = event.target.value));
    const names = tables.map(({ name, id }) => /** @type {[string, string]} */ ([name ?? id, name ?? id]));
    const oldest = tables.find(({ name, id }) => (name ?? id) === table)?.oldest ?? 0;
    const words = [
      targets[0]?.target ?? "TARGET",
      "--table",
      table,
      ...(prefix ? ["--prefix", prefix] : []),
      "--as",
      `${table}_old`,
      "--at",
      format.iso(time),
    ];
    return html`<div class="padded toolbar">
        ${ui.select("Table", names, table, (name) => redraw(() => (table = name)))}
        <label class="field">
          <span>Key prefix</span>
          <input
            class="mono"
            autocomplete="off"
            spellcheck="false"
            placeholder="all rows"
            value=${prefix}
            @input=${setPrefix}
          />
        </label>
        ${ui.timeField("Point in time", time, (chosen) => redraw(() => (time = chosen ?? time)))}
      </div>
      <div class="ways">
        <div class="padded stack">
          <h3>Rewind using the table's history</h3>
          <p class="muted">
            This needs no backup. ${oldest ? `The history goes back to ${format.moment(oldest)}.` : nothing}
          </p>
          <div class="actions">
            <a class="button" href=${ui.link("rows", { table, prefix, at: `${time}` })}
              >View rows at that time</a
            >
            <button ?disabled=${time < oldest} @click=${rewind(table, prefix, time)}>Rewind…</button>
          </div>
          ${outcome()}
        </div>
        <div class="padded stack">
          <h3>Restore from a backup, under a new name</h3>
          <p class="muted">
            Run this on a machine that can read the target. <code>skein backup list</code> shows the recovery
            points.
          </p>
          ${ui.code(`skein restore ${words.map(format.quoted).join(" ")}`)}
        </div>
      </div>`;
  }

  return {
    every: 5,
    async load() {
      tables ??= await api.tables();
      table ||= tables[0]?.name ?? tables[0]?.id ?? "";
      return Promise.all([api.get("admin/backups"), api.get("admin/backup-schedule")]);
    },
    view: ([targets, schedule]) => [
      ui.heading("Backups", "Backup status and point-in-time recovery."),
      ui.card(
        "Targets",
        targets.length
          ? ui.table(
              "Targets",
              ["Target", "State", "Peer", "Restorable up to", "Last backup", "Verified"],
              targets.map((it) => targetLine(it, schedule)),
            )
          : ui.empty(
              "No backups are configured",
              "Start a peer with a target: a directory on another disk, or S3-compatible storage.",
              ui.code("skein serve --backup-to s3://BUCKET/skein DIRECTORY"),
            ),
      ),
      targets.length ? ui.card("Schedule", scheduleForm(schedule)) : nothing,
      ui.card("Recover a table", wayBack(targets)),
    ],
  };
}
