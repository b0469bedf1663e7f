// Users, their tokens, and the access list.

/** @import { Page, Visit } from "../types.js" */
/** @import { Stored } from "../text-page.js" */
import * as api from "../api.js";
import * as format from "../format.js";
import { textEditor } from "../text-page.js";
import * as ui from "../ui.js";
import { html } from "../vendor/lit.js";

/** @typedef {{user: string, tokens: {id: string, created: number, ends: number | null}[]}} User */

const ADD_USER = "skein user add ann --grant all";

/** @param {string} before */
async function confirm(before) {
  if (before.trim()) return true;
  const text = html`<p>
      Once a user exists, every client needs a token, including this console. Users added here have no token
      yet. This command adds a user and prints its token:
    </p>
    ${ui.code(ADD_USER)}`;
  return ui.dialog("Require authentication?", text, { action: "Save", danger: true });
}

/** @param {Visit} visit @returns {Page<[Stored, User[]]>} */
export function open(visit) {
  const example =
    "// For example:\nrole clerk { read orders; write orders; };\nuser ann { clerk; observe; };";
  const editor = textEditor(visit, { path: "admin/access", name: "access list", example, confirm });

  /** @param {string} user @param {string} id */
  const revoke = (user, id) =>
    visit.act(async () => {
      const text = html`<p>
        Every request with the token <code>${id}</code> of <b>${user}</b> will be rejected. You cannot undo
        this.
      </p>`;
      if (!(await ui.dialog("Revoke this token?", text, { action: "Revoke", danger: true }))) return;
      await api.request("DELETE", `admin/access/tokens?${new URLSearchParams({ id })}`);
      ui.toast(`Revoked the token ${id}`);
    });

  /** @param {User} entry */
  function lines({ user, tokens }) {
    if (!tokens.length)
      return html`<tr>
        <td>${user}</td>
        <td colspan="4" class="muted">no token</td>
      </tr>`;
    return tokens.map(
      ({ id, created, ends }) =>
        html`<tr>
          <td>${user}</td>
          <td class="mono">${id}</td>
          <td>${ui.when(created)}</td>
          <td>${ui.when(ends, format.moment(ends ?? 0))}</td>
          <td class="number">
            <button class="small" aria-label="Revoke ${id}" @click=${revoke(user, id)}>Revoke</button>
          </td>
        </tr>`,
    );
  }

  return {
    load: () => Promise.all([editor.load(), api.get("admin/access/tokens")]),
    view: ([stored, users]) => [
      ui.heading("Access", "Users, permissions and tokens."),
      ui.card(
        "Users",
        users.length
          ? [
              ui.table("Users", ["User", "Token", "Created", "Expires", ">Action"], users.map(lines)),
              html`<footer class="muted">
                <span><code>skein user token NAME</code> creates a token.</span>
              </footer>`,
            ]
          : ui.empty(
              "This cell has no users",
              "Every client that can connect has full access. Add a user to require authentication.",
              ui.code(ADD_USER),
            ),
      ),
      editor.view(stored),
    ],
  };
}
