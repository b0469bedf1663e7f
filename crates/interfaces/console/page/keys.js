// Keyboard shortcuts and their help dialog. Pages assign shortcuts with `aria-keyshortcuts`, and
// mark list items with `data-step`.

import { MENU } from "./routes.js";
import * as ui from "./ui.js";
import { html } from "./vendor/lit.js";

/** @param {string} selector */
const all = (selector) => /** @type {HTMLElement[]} */ ([...document.querySelectorAll(selector)]);

const areKeysOn = () => localStorage.getItem("keys") !== "off";

/** @param {string} theme */
function setTheme(theme) {
  localStorage.setItem("theme", theme);
  document.documentElement.dataset.theme = theme;
}
document.documentElement.dataset.theme = localStorage.getItem("theme") ?? "system";

/** Focuses the next or previous item, and selects it if it has `data-step="choose"`.
 * @param {number} by */
function step(by) {
  const entries = all("[data-step]");
  const current = entries.find((it) => it === document.activeElement) ?? entries.find((it) => it.ariaCurrent);
  const next = entries[current ? entries.indexOf(current) + by : 0];
  next?.focus();
  if (next?.dataset.step === "choose") next.click();
}

/** @param {() => void} refresh */
export function listenToKeys(refresh) {
  /** @type {Record<string, () => void>} */
  const everywhere = { "?": showSettings, ".": refresh, j: () => step(1), k: () => step(-1) };
  let last = "";
  addEventListener("keydown", (event) => {
    const target = /** @type {HTMLElement} */ (event.composedPath()[0]);
    const isTyping =
      target.isContentEditable || target.matches?.("select, input:not([type=checkbox], [type=range])");
    const hasModifier = event.ctrlKey || event.metaKey || event.altKey;
    if (isTyping || hasModifier || !areKeysOn() || all("dialog").length) return;
    const follows = last === "g";
    last = follows ? "" : event.key;
    const control = all("[aria-keyshortcuts]").find((it) => it.ariaKeyShortcuts === event.key);
    if (follows) {
      const entry = MENU.find(({ key }) => key === event.key);
      if (entry) location.hash = ui.link(entry.name);
    } else if (control) {
      // A key that is held down must not repeat a change.
      if (event.repeat) return;
      control.focus();
      control.click();
    } else if (everywhere[event.key]) {
      everywhere[event.key]();
    } else {
      return;
    }
    event.preventDefault();
  });
}

export function showSettings() {
  /** @param {string} title @param {(string | null)[][]} keys */
  const list = (title, keys) =>
    html`<h3>${title}</h3>
      <dl class="keys">
        ${keys.map(
          ([key, what]) =>
            html`<div>
              <dt>${what}</dt>
              <dd>${key?.split(" ").map((it) => html`<kbd>${it}</kbd>`)}</dd>
            </div>`,
        )}
      </dl>`;
  const here = all("[aria-keyshortcuts]").map((it) => [it.ariaKeyShortcuts, it.ariaLabel ?? it.textContent]);
  const general = [
    ["j k", "Next or previous list item"],
    [".", "Refresh"],
    ["?", "This list"],
    ["Ctrl Enter", "Save in an editor"],
  ];
  const toggle = () => localStorage.setItem("keys", areKeysOn() ? "off" : "on");
  const themes = /** @type {[string, string][]} */ ([
    ["system", "System default"],
    ["light", "Light"],
    ["dark", "Dark"],
  ]);
  ui.dialog(
    "Shortcuts and settings",
    html`${list("On this page", [...here, ...general])}
      ${list(
        "Go to",
        MENU.map(({ key, title }) => [`g ${key}`, title]),
      )}
      <div class="toolbar">
        ${ui.select("Theme", themes, document.documentElement.dataset.theme ?? "", setTheme)}
        <label class="check"
          ><input type="checkbox" .checked=${areKeysOn()} @change=${toggle} />Use single keys as
          shortcuts</label
        >
      </div>
      <a href="vendor/LICENSES.txt">Third-party licences</a>`,
  );
}
