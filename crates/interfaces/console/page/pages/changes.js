// Edits of several rows, which are committed as one transaction.

/** @import { Edit, Page, Version, Visit } from "../types.js" */
import { difference } from "../diff.js";
import * as format from "../format.js";
import { SNIPPETS } from "../snippets.js";
import { rowId, stage, staged, unstage } from "../staged.js";
import * as store from "../store.js";
import { versionName } from "../timeline.js";
import * as ui from "../ui.js";
import { isLarge, readable } from "../values.js";
import { guard, html, nothing } from "../vendor/lit.js";

/** @param {Edit} edit */
const nameOf = ({ table, key }) => `${table} / ${format.keyText(key)}`;

/** @param {Visit} visit @returns {Page<Map<string, {newest: Version, time: number}>>} */
export function open(visit) {
  let language = "curl";
  /** The edits that conflicted in the last commit. @type {Edit[]} */
  let overtaken = [];

  const commit = visit.act(async () => {
    const edits = [...staged];
    overtaken = await store.commit(edits);
    if (overtaken.length) return;
    unstage(edits);
    ui.toast(`Committed ${format.plural(edits.length, "row")} in one transaction`);
  });

  const discardAll = visit.act(async () => {
    const text = html`<p>${format.plural(staged.length, "uncommitted edit")} will be lost.</p>`;
    if (await ui.dialog("Discard all edits?", text, { action: "Discard", danger: true })) unstage(staged);
  });

  /** @param {Edit} edit @param {{newest: Version, time: number} | undefined} theirs */
  function entry(edit, theirs) {
    const { table, key, before, after } = edit;
    const name = html`<a href=${ui.rowLink(table, key)} data-step
        >${table} / <span class="mono">${format.keyText(key)}</span></a
      >
      <span class="chip">${!after ? "delete" : before ? "update" : "create"}</span>`;
    const found = theirs?.newest.content;
    // A transaction cannot read a large value, so such an edit could never be committed.
    const keep =
      theirs && !isLarge(found)
        ? html`<button
            class="small"
            @click=${visit.act(async () => stage({ ...edit, base: theirs.time, before: found }))}
          >
            Keep my edit
          </button>`
        : nothing;
    const actions = html`${theirs && html`${ui.badge("warn", "Changed since you edited it")}${keep}`}
      <button
        class="small"
        aria-label="Discard ${nameOf(edit)}"
        @click=${visit.act(async () => unstage([edit]))}
      >
        Discard
      </button>`;
    const [title, old] = theirs
      ? [`Theirs: ${versionName(theirs.newest)}`, theirs.newest.content]
      : ["Before", before];
    return ui.card(
      name,
      guard([edit, theirs], () => difference([title, readable(old)], ["Yours", readable(after)])),
      actions,
    );
  }

  return {
    async load() {
      overtaken = overtaken.filter((edit) => staged.includes(edit));
      /** @param {Edit} edit */
      async function theirs(edit) {
        const { versions, time } = await store.present(edit.table, edit.key);
        return /** @type {const} */ ([rowId(edit), { newest: versions[0] ?? { key: edit.key, time }, time }]);
      }
      return new Map(await Promise.all(overtaken.map(theirs)));
    },
    view(theirs) {
      const about = "Edits are staged in this tab, and committed in one transaction.";
      if (!staged.length) {
        const hint = ui.empty(
          "No changes",
          html`Edit a row and choose <b>Add to Changes</b>.`,
          html`<a class="button" href="#/rows">Browse the rows</a>`,
        );
        return [ui.heading("Changes", about), html`<div class="card">${hint}</div>`];
      }
      const actions = html`<button @click=${discardAll}>Discard all</button>
        <button class="primary" aria-keyshortcuts="c" @click=${commit}>
          Commit ${format.plural(staged.length, "row")}
        </button>`;
      const choose = (/** @type {string} */ name) => {
        language = name;
        visit.draw();
      };
      const refusal = `Another user has changed ${overtaken.map(nameOf).join(", ")}. Keep or discard your edit, then commit again.`;
      return html`${ui.heading("Changes", about, actions)}
      ${overtaken.length ? ui.notice("bad", "Nothing was written", refusal) : nothing}
      ${staged.map((edit) => entry(edit, theirs.get(rowId(edit))))}
      ${ui.card(
        "Equivalent code",
        html`<div class="padded">
          ${guard([language, staged.length, ...staged], () => ui.code(SNIPPETS[language](staged)))}
        </div>`,
        ui.tabs(
          "Language",
          Object.keys(SNIPPETS).map((name) => [name, name]),
          language,
          choose,
        ),
      )}`;
    },
  };
}
