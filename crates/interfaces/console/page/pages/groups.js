// Replication groups: links and their lag, writers and switchover, conflicts and divergent writes.

/** @import { Conflict, DivergentWrite, GroupLink, GroupRange, GroupStatus } from "../types.js" */
/** @import { GroupWrite, Page, Visit } from "../types.js" */
import * as api from "../api.js";
import * as form from "../form.js";
import * as format from "../format.js";
import { collect, pager, section } from "../listing.js";
import * as ui from "../ui.js";
import { html, nothing } from "../vendor/lit.js";
import { keysOf } from "../writers.js";

const VALUE_SHOWN = 300;

/** Links to a row that is given as `TABLE/KEY`, with percent-encoding.
 * @param {string} row @param {Record<string, string>} [more] @param {unknown} [label] */
function rowLink(row, more, label) {
  const [, name, escaped] = row.match(/^([^/]*)\/(.*)$/s) ?? [];
  const [table, key] = [decodeURIComponent(name), format.unescapeKey(escaped)];
  return html`<a href=${ui.rowLink(table, key, more)}>${label ?? `${table} / ${format.keyText(key)}`}</a>`;
}

/** @param {GroupWrite} write */
const origin = ({ cell, time }) => html`<b>${cell}</b>, ${ui.when(time, format.moment(time, "ms"))}`;

/** @param {GroupLink} link @param {GroupStatus} status */
function linkLine(link, { name, findings }) {
  const state = link.waits
    ? ui.badge("bad", "stalled")
    : link.consistent && link.completeUntil !== null
      ? ui.badge("good", "replicating")
      : ui.badge("info", "full sync");
  const check = findings.checks.find((it) => it.with === link.from);
  const notes = [
    link.waits,
    link.lapsed && `history is no longer retained for ${link.from}, so it will need a full sync`,
    ...link.merges.map(({ range, rows, deletions, needsConsent }) =>
      needsConsent
        ? `the full sync of ${range} would delete ${format.plural(deletions, "row")}; \`skein group repair ${name} --yes-delete\` allows this`
        : `the full sync of ${range} has read ${format.plural(rows, "row")}`,
    ),
  ].flatMap((it) => it || []);
  const result = check?.differing
    ? ui.badge("bad", format.plural(check.differing, "difference"))
    : check && ui.badge("good", "equal");
  return html`<tr>
      <th scope="row">${link.from}</th>
      <td>${state}</td>
      <td class="number">${format.duration(link.lagSeconds)}</td>
      <td class="number">${format.count(link.rowsPerSecond)}</td>
      <td>${link.completeUntil ? ui.when(link.completeUntil, format.moment(link.completeUntil)) : "–"}</td>
      <td>${result} ${ui.when(check?.ended)}</td>
    </tr>
    ${notes.map(
      (text) =>
        html`<tr>
          <td colspan="6" class="wrap muted">${link.from}: ${ui.prose(text)}</td>
        </tr>`,
    )}`;
}

/** @param {Visit} visit @returns {Page<{names: string[], status?: GroupStatus}>} */
export function open(visit) {
  const path = () => `admin/groups/${encodeURIComponent(visit.params.get("group") ?? "")}`;
  /** @param {any} page */
  const listing = (page) => ({ ...page, items: page.entries });

  /** A list waits for every cell, so it loads in the background, and only when `version` changes.
   * @template T @param {string} noun @param {string} segment @param {string} about
   * @param {string[]} columns @param {(item: T, status: GroupStatus) => unknown} line */
  function list(noun, segment, about, columns, line) {
    const read = (/** @type {string | null} */ from) =>
      api.get(`${path()}/${segment}${from ? `?from=${encodeURIComponent(from)}` : ""}`).then(listing);
    const pages = pager(visit, noun, read, reload);
    /** @type {Awaited<ReturnType<typeof pages.load>> | Error | undefined} */
    let page;
    let [loads, known] = [0, ""];
    async function reload() {
      const load = ++loads;
      const found = await api.attempt(pages.load());
      if (load === loads) page = found;
      visit.draw();
    }
    return {
      reload,
      /** @param {string} version */
      update(version) {
        if (version !== known && api.kindOf(page) !== "forbidden") reload();
        known = version;
      },
      /** @param {string} title @param {GroupStatus} status @param {string} [count] */
      view(title, status, count) {
        const table = (/** @type {T[]} */ items) =>
          ui.table(
            title,
            columns,
            items.map((it) => line(it, status)),
          );
        const body = page
          ? section(page, (it) => pages.view(it, table, about))
          : html`<p class="padded muted">Loading…</p>`;
        return ui.card(title, body, html`<span class="muted">${count}</span>${ui.refreshButton(reload)}`);
      },
    };
  }

  const conflicts = list(
    "conflict",
    "conflicts",
    "If two cells write a row concurrently, the conflict is listed for 7 days.",
    ["Row", "Winning write", "Losing write", "Losing value"],
    (/** @type {Conflict} */ { row, winner, loser }, { cell }) =>
      html`<tr>
        <td class="mono wrap">${rowLink(row)}</td>
        <td>${origin(winner)}</td>
        <td>${origin(loser)}</td>
        <td>
          ${loser.cell === cell ? rowLink(row, { at: `${loser.time}` }, "View") : html`<span class="muted">in the row's history in ${loser.cell}</span>`}
        </td>
      </tr>`,
  );

  const divergent = list(
    "divergent write",
    "strays",
    "After a failover, the old writer's unreplicated writes are listed for 90 days.",
    ["Row", "Written", "Value", ">Actions"],
    (/** @type {DivergentWrite} */ { row, written, value, contentType }) =>
      html`<tr>
        <td class="mono wrap">${rowLink(row)}</td>
        <td>${origin(written)}</td>
        <td class="wide wrap mono">
          ${value?.slice(0, VALUE_SHOWN) ?? `(${contentType ?? "deleted"})`}${value?.[VALUE_SHOWN] && "…"}
        </td>
        <td>
          <button class="small" @click=${resolve(row, "Reapply")}>Reapply…</button>
          <button class="small" @click=${resolve(row, "Drop")}>Drop…</button>
        </td>
      </tr>`,
  );

  /** @param {string} row @param {"Reapply" | "Drop"} action @returns {(event: Event) => unknown} */
  const resolve = (row, action) =>
    visit.act(async () => {
      const take = action === "Reapply";
      const text = take
        ? "The row's latest divergent write overwrites its current value."
        : "The row keeps its current value, and its divergent writes are discarded. You cannot undo this.";
      if (
        !(await ui.dialog(`${action} the write to ${row}?`, html`<p>${text}</p>`, { action, danger: true }))
      )
        return;
      const { items, missing } = await collect((from) =>
        api.post(`${path()}/strays`, JSON.stringify({ take, row, from })).then(listing),
      ).finally(divergent.reload);
      const faults = [
        ...items.flatMap((it) => it.refused ?? []),
        ...Object.entries(missing).map(([cell, why]) => `${cell} did not respond: ${why}`),
      ];
      if (faults.length)
        throw new api.Problem({ title: `${row} is not resolved`, detail: faults.join("\n") });
      ui.toast(
        items.length
          ? `${take ? "Reapplied" : "Dropped"} the write to ${row}`
          : `${row} was already resolved`,
      );
    });

  /** @param {GroupStatus} status @param {string[]} tables those that this cell writes */
  const switchOver = ({ cell, links }, tables) =>
    visit.act(async () => {
      let [to, table] = [(links.find((it) => !it.waits) ?? links[0]).from, ""];
      const stalled = links.filter((it) => it.waits).map((it) => it.from);
      /** @param {string} name @returns {[string, string]} */
      const option = (name) => [name, name];
      const body = [
        html`<p>
          <b>${cell}</b> stops accepting writes, and the new writer starts once it has caught up. No writes
          are lost. App events and workflows do not move, so let them finish first.
        </p>`,
        ui.select(
          "New writer",
          links.map((it) => option(it.from)),
          to,
          (name) => (to = name),
        ),
        ui.select(
          "Tables",
          [["", `All that ${cell} writes`], ...tables.map(option)],
          table,
          (name) => (table = name),
        ),
        stalled.length
          ? ui.notice(
              "warn",
              `Replication from ${stalled.join(", ")} is stalled`,
              "If the new writer cannot catch up, no cell accepts writes.",
            )
          : nothing,
      ];
      await form.show("Switch over to another cell", body, "Switch over", async () => {
        /** @type {{range: string, writer: string}[]} */
        const moved = await api.post(
          `${path()}/hand-over?${new URLSearchParams({ to, ...(table && { table }) })}`,
        );
        ui.toast(`${to} is now the writer for ${moved.map((it) => it.range).join(", ")}`);
      });
    });

  /** @param {GroupStatus} status */
  function writers(status) {
    const { name, cell, ranges, links } = status;
    /** @param {GroupRange} range */
    function line(range) {
      const { table, writer, changing, filling, cleaning } = range;
      const states = [
        changing && "changing writer",
        filling && "initial copy",
        cleaning && "replacing divergent writes",
      ].filter(Boolean);
      return html`<tr>
        <td><a href=${ui.link("rows", { table })}>${table}</a></td>
        <td>${keysOf(range) || "all"}</td>
        <td>${writer === "all" ? "all cells" : writer}</td>
        <td>
          ${states.length ? states.map((it) => ui.badge("warn", it)) : [cell, "all"].includes(writer) ? "read and write" : "read-only"}
        </td>
      </tr>`;
    }
    const own = [...new Set(ranges.filter((it) => it.writer === cell).map((it) => it.table))];
    const lost = links.filter((it) => it.waits).map((it) => it.from);
    const failover = html`<footer>
      <p class="muted">
        If the writer is lost, fail over to this cell. Unreplicated writes become divergent writes.
      </p>
      ${ui.code(`skein group failover ${name} --to ${cell} --lost ${lost} --url ${format.quoted(api.base.origin)}`)}
    </footer>`;
    return ui.card(
      "Tables",
      [
        ui.table("Tables", ["Table", "Keys", "Writer", "In this cell"], ranges.map(line)),
        ranges.some((it) => lost.includes(it.writer)) ? failover : nothing,
      ],
      own.length
        ? html`<button @click=${switchOver(status, own)}>Switch over…</button>`
        : html`<span class="muted">A switchover starts in the writer's console</span>`,
    );
  }

  return {
    every: 2,
    async load() {
      const names = /** @type {{name: string}[]} */ (await api.get("admin/groups")).map((it) => it.name);
      if (!names.length) return { names };
      if (!visit.params.get("group")) visit.set({ group: names[0] });
      /** @type {GroupStatus} */
      const status = await api.get(`${path()}/status`);
      const reachable = status.links.map((it) => !it.waits);
      conflicts.update(`${status.findings.conflictsToday} ${reachable}`);
      divergent.update(`${status.findings.openStrays} ${reachable}`);
      return { names, status };
    },
    view({ names, status }) {
      if (!status) {
        const text = "Describe the cells and their tables in a file, and apply it to each cell.";
        return [
          ui.heading("Replication", "Tables that are replicated between cells."),
          html`<div class="card">
            ${ui.empty("This cell is in no replication group", text, ui.code("skein group apply shop.json"))}
          </div>`,
        ];
      }
      const { name, cell, links, findings } = status;
      const columns = ["From", "State", ">Lag", ">Rows/s", "Complete up to", "Last check"];
      return [
        ui.heading(
          html`<span class="muted">Replication /</span> ${name}`,
          html`This cell is <b>${cell}</b>, in a group of ${links.length + 1} cells.`,
        ),
        1 < names.length
          ? ui.sections(
              "Groups",
              names.map((group) => [group, ui.link("groups", { group }), group === name]),
            )
          : nothing,
        ui.card(
          "Incoming links",
          ui.table(
            "Incoming links",
            columns,
            links.map((it) => linkLine(it, status)),
          ),
        ),
        writers(status),
        divergent.view("Divergent writes", status),
        conflicts.view(
          "Conflicts",
          status,
          findings.conflictsToday ? `${format.count(findings.conflictsToday)} since 00:00 UTC` : "",
        ),
      ];
    },
  };
}
