// The sign-in screen, shown while the server requires a token.

import * as api from "./api.js";
import { sentence } from "./format.js";
import * as ui from "./ui.js";
import { html } from "./vendor/lit.js";

/** @type {Error | undefined} */
let refusal;

/** The server's advice about headers is for programs, so only its reason is shown.
 * @param {Error} error */
function refused(error) {
  const reason = error.message.match(/The token was rejected: (.*?)\. Send the header/)?.[1];
  return reason ? ui.notice("bad", "The token was rejected", sentence(reason)) : ui.failure(error);
}

/** @param {() => void} proceed runs once the server has accepted a token */
export function signIn(proceed) {
  /** @param {Event} event */
  async function submit(event) {
    event.preventDefault();
    api.setToken(ui.fields(event).token.trim());
    // Every user may read the atlas.
    const response = await api.attempt(api.get("admin/atlas"));
    refusal = response instanceof Error ? response : undefined;
    api.session.locked = Boolean(refusal);
    api.session.onChange();
    if (!refusal) proceed();
  }
  const isClearText =
    !isSecureContext &&
    ui.notice(
      "warn",
      "This connection is not encrypted",
      "Others on the network can read a token that you enter here.",
    );
  const hasEnded = api.session.token && ui.notice("info", "Your token has expired or was revoked");
  return html`<main class="sign-in">
    <form class="card padded stack" @submit=${submit}>
      <img src="icon.svg" alt="" width="40" height="40" />
      ${ui.heading("Sign in to Skein", "This cell requires a token, which is stored only in this tab.")}
      ${refusal ? refused(refusal) : hasEnded || isClearText || ""}
      <label class="field">
        <span>Token</span>
        <input
          name="token"
          type="password"
          class="mono"
          required
          pattern="\\s*[!-~]+\\s*"
          data-focus
          autocomplete="off"
        />
      </label>
      <button class="primary">Sign in</button>
      <p class="muted">Or let the command line sign you in for one hour:</p>
      ${ui.code(`skein console --url ${api.base.href.replace(/\/$/, "")}`)}
    </form>
  </main>`;
}
