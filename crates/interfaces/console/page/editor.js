// `<skein-editor>`: CodeMirror in a shadow root, where it uses adopted style sheets. The content
// security policy would block its usual `<style>` elements.

import * as cm from "./vendor/codemirror.js";

const theme = cm.EditorView.theme({
  "&": { font: "var(--code)", color: "var(--text)", maxHeight: "60vh", borderRadius: "var(--corners, 0)" },
  "&.cm-focused": { outline: "2px solid var(--accent)", outlineOffset: "-2px" },
  ".cm-scroller": { font: "inherit" },
  ".cm-content": { padding: "12px 0", minHeight: "180px", caretColor: "var(--text)" },
  ".cm-gutters": { background: "none", border: "none", color: "var(--muted)", paddingLeft: "8px" },
  // CodeMirror draws errors with data: URLs, which the security policy blocks.
  ".cm-lintRange-error": { background: "var(--bad-soft)", textDecoration: "underline wavy var(--bad)" },
  ".cm-lint-marker-error": { content: "normal", color: "var(--bad)", lineHeight: "1" },
  ".cm-lint-marker-error::before": { content: '"●"' },
  ".cm-placeholder": { color: "var(--muted)" },
  ".cm-panels, .cm-tooltip": {
    background: "var(--sunken)",
    color: "var(--text)",
    borderColor: "var(--line)",
  },
  ".cm-button, .cm-textfield": { background: "var(--surface)", color: "var(--text)" },
});

const colours = cm.HighlightStyle.define([
  { tag: cm.tags.propertyName, color: "var(--name)" },
  { tag: cm.tags.string, color: "var(--string)" },
  { tag: [cm.tags.number, cm.tags.bool, cm.tags.null], color: "var(--literal)" },
]);

/** Sends `edit` with the text after each change, and `save` on Ctrl+Enter. */
class Editor extends HTMLElement {
  /** The initial text. */
  text = "";
  /** @type {import("@codemirror/view").EditorView | undefined} */
  #view;
  /** @type {{line: number, column: number, message: string}[]} */
  #faults = [];

  connectedCallback() {
    const root = this.shadowRoot ?? this.attachShadow({ mode: "open" });
    const json = [cm.json(), cm.syntaxHighlighting(colours), cm.linter(cm.jsonParseLinter())];
    const extensions = [
      theme,
      cm.lineNumbers(),
      cm.lintGutter(),
      cm.history(),
      cm.search(),
      cm.bracketMatching(),
      cm.placeholder(this.getAttribute("placeholder") ?? ""),
      cm.EditorView.lineWrapping,
      cm.EditorView.contentAttributes.of({ "aria-label": this.getAttribute("label") ?? "", tabindex: "0" }),
      cm.keymap.of([
        { key: "Mod-Enter", run: () => this.dispatchEvent(new Event("save")) },
        ...cm.defaultKeymap,
        ...cm.historyKeymap,
        ...cm.searchKeymap,
      ]),
      cm.EditorView.updateListener.of(({ docChanged, state }) => {
        if (docChanged) this.dispatchEvent(new CustomEvent("edit", { detail: state.doc.toString() }));
      }),
      this.hasAttribute("json") ? json : [],
    ];
    this.#view = new cm.EditorView({ doc: this.text, extensions, parent: root, root });
    if (this.hasAttribute("data-focus")) queueMicrotask(() => this.focus());
  }

  disconnectedCallback() {
    this.#view?.destroy();
  }

  focus() {
    this.#view?.focus();
  }

  /** Marks errors, and moves the cursor to the first one.
   * @param {{line: number, column: number, message: string}[]} faults */
  set faults(faults) {
    const view = this.#view;
    if (!view || faults === this.#faults) return;
    this.#faults = faults;
    const marks = faults.map(({ line, column, message }) => {
      const { from, to } = view.state.doc.line(Math.min(line, view.state.doc.lines));
      return { from: Math.min(from + column, to), to, message, severity: /** @type {const} */ ("error") };
    });
    view.dispatch(
      cm.setDiagnostics(view.state, marks),
      marks.length ? { selection: { anchor: marks[0].from } } : {},
    );
  }
}

customElements.define("skein-editor", Editor);
