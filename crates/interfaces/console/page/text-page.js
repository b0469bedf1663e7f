// The versioned text editor of the Schema and Access pages. Saves are conditional.

/** @import { Visit } from "./types.js" */
import * as api from "./api.js";
import { difference } from "./diff.js";
import { drafts } from "./drafts.js";
import "./editor.js";
import * as ui from "./ui.js";
import { html, keyed, nothing } from "./vendor/lit.js";

/** @typedef {{text: string, tag: string}} Stored */

/** Parses syntax errors from `detail`. Each ends with its source line and a caret.
 * @param {string} detail */
const faultsIn = (detail) =>
  [...detail.matchAll(/(\S[^]*?)\s+(?:but found )?at line (\d+)\n.*\n(\s*)\^/g)].map(
    ([, message, line, indent]) => ({
      message: message.replaceAll("\n", " "),
      line: Number(line),
      column: indent.length,
    }),
  );

/** @param {Visit} visit
 * @param {{path: string, name: string, example: string, confirm(before: string, after: string): Promise<boolean>}} options
 * `confirm` may ask the user before a risky change. */
export function textEditor(visit, { path, name, example, confirm }) {
  /** @type {ReturnType<typeof faultsIn>} */
  let faults = [];
  /** @type {Error | undefined} */
  let refusal;

  /** @returns {Promise<Stored>} */
  async function load() {
    const response = await api.request("GET", path);
    // The ETag is weak if the response is compressed.
    return { text: await response.text(), tag: response.headers.get("ETag")?.replace("W/", "") ?? "" };
  }

  /** Returns the draft, which tracks the server's text until it is edited.
   * @param {Stored} stored */
  function draftOf({ text, tag }) {
    let draft = drafts.get(path);
    if (!draft || (draft.base !== tag && [draft.original, text].includes(draft.text))) {
      drafts.set(path, (draft = { text, original: text, base: tag }));
    }
    return draft;
  }

  /** @param {Stored} stored */
  function view(stored) {
    const draft = draftOf(stored);
    const isChanged = draft.text !== draft.original;
    const isOvertaken = draft.base !== stored.tag;
    /** @param {Stored} over the version that the draft replaces */
    const save = (over) =>
      visit.act(async () => {
        if (draft.text === over.text || !(await confirm(over.text, draft.text))) return;
        const response = await api.attempt(api.request("PUT", path, { body: draft.text, ifMatch: over.tag }));
        refusal = response instanceof Error && api.kindOf(response) !== "stale" ? response : undefined;
        faults = faultsIn(refusal?.message ?? "");
        if (!(response instanceof Error)) ui.toast(`The ${name} was saved`);
      });
    const saveDraft = save({ text: draft.original, tag: draft.base });
    function discard() {
      drafts.delete(path);
      [faults, refusal] = [[], undefined];
      visit.draw();
    }
    /** @param {CustomEvent<string>} event */
    function edit(event) {
      draft.text = event.detail;
      visit.draw();
    }
    const editor = html`<skein-editor
      label="The ${name}"
      placeholder=${example}
      .text=${draft.text}
      .faults=${faults}
      @edit=${edit}
      @save=${saveDraft}
    ></skein-editor>`;
    const actions = html`<span class="muted"
        >${isChanged ? "Not saved" : `Version ${stored.tag.replace(/\D/g, "")}`}</span
      >
      <button ?disabled=${!isChanged} @click=${discard}>Discard</button>
      <button class="primary" ?disabled=${!isChanged || isOvertaken} @click=${saveDraft}>Save</button>`;
    const errors = html`<ul>
      ${faults.map(({ line, message }) => html`<li><b>Line ${line}:</b> ${message}</li>`)}
    </ul>`;
    const overtaken = ui.notice(
      "warn",
      `Another user has changed the ${name}`,
      "Your edit has not been saved. Copy anything that you want to keep from the current version.",
      html`<button @click=${save(stored)}>Replace it with mine</button>`,
    );
    return html`${isOvertaken ? overtaken : nothing} ${ui.card("Text", keyed(draft, editor), actions)}
    ${faults.length ? ui.notice("bad", `The ${name} has errors and was not saved`, errors) : ui.failure(refusal)}
    ${isChanged ? ui.card("Your changes", difference(["Current", stored.text], ["Yours", draft.text])) : nothing}`;
  }

  return { load, view };
}
