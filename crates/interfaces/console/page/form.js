// Forms in dialogs. A rejected form stays open with its input, and shows the error.

import * as ui from "./ui.js";
import { html, nothing, render } from "./vendor/lit.js";

/** A text field. Backticks in the hint mark code.
 * @param {string} label @param {string} name @param {string} hint
 * @param {{value?: string, required?: boolean, readonly?: boolean}} [options] */
export const input = (label, name, hint, { value = "", required, readonly } = {}) =>
  html`<div class="field">
    <label class="field">
      <span>${label}</span>
      <input
        name=${name}
        value=${value}
        ?required=${required}
        ?readonly=${readonly}
        aria-describedby="hint-${name}"
        autocomplete="off"
        spellcheck="false"
      />
    </label>
    <small id="hint-${name}" class="muted">${ui.prose(hint)}</small>
  </div>`;

/** @param {string} label @param {string} name @param {boolean} [checked] */
export const checkbox = (label, name, checked) =>
  html`<label class="check"><input type="checkbox" name=${name} ?checked=${checked} />${label}</label>`;

/** Shows a form. Resolves to the result of `submit`, or to undefined if the user cancels.
 * @template T @param {string} title @param {unknown} body @param {string} action
 * @param {(fields: Record<string, string>) => Promise<T>} submit
 * @returns {Promise<T | undefined>} */
export async function show(title, body, action, submit) {
  const element = document.body.appendChild(document.createElement("dialog"));
  element.ariaLabel = title;
  /** @type {Promise<T | undefined> | undefined} */
  let result;
  /** @param {Event} event */
  function send(event) {
    event.preventDefault();
    const fields = Object.entries(ui.fields(event)).map(([name, text]) => [name, text.trim()]);
    result ??= submit(Object.fromEntries(fields)).then(
      (value) => {
        element.close();
        return value;
      },
      (error) => {
        result = undefined;
        return void (element.open ? draw(error) : ui.toast(error));
      },
    );
    draw();
  }
  /** @param {Error} [error] */
  const draw = (error) =>
    render(
      html`<h2>${title}</h2>
        <form id="form" class="stack" @submit=${send}>${body}${ui.failure(error)}</form>
        <div class="actions">
          <button ?disabled=${Boolean(result)} @click=${() => element.close()}>Cancel</button>
          <button class="primary" form="form" aria-busy=${result ? "true" : nothing}>${action}</button>
        </div>`,
      element,
    );
  draw();
  element.showModal();
  await new Promise((resolve) => element.addEventListener("close", resolve));
  element.remove();
  return result;
}
