// Users, their tokens, and the access list.

/** @import { Page, Visit } from "../types.js" */
/** @import { Stored } from "../text-page.js" */
import * as api from "../api.js";
import * as form from "../form.js";
import * as format from "../format.js";
import { textEditor } from "../text-page.js";
import { newToken } from "../token.js";
import * as ui from "../ui.js";
import { html, nothing } from "../vendor/lit.js";

/** @typedef {{user: string, tokens: {id: string, created: number, ends: number | null}[]}} User */

const expiryField = () =>
  form.input("Token expires after (days)", "days", "If this is empty, the token does not expire.");

/** Registers a new token and returns it. With `may`, this also creates the user.
 * @param {Record<string, string>} fields */
async function addToken({ user, may, days }) {
  const ends = days ? Math.round(Date.now() + Number(days) * 86_400_000) * 1000 : undefined;
  if (days && !(0 < Number(days) && Number.isSafeInteger(ends))) {
    throw new api.Problem({
      title: "Invalid expiry",
      detail: "Enter a number of days, such as 90. Nothing changed.",
    });
  }
  const { id, sha256, text } = await newToken();
  const result = await api.attempt(
    api.post("admin/access/tokens", JSON.stringify({ user, may, id, sha256, ends })),
  );
  if (!(result instanceof Error)) return { user, text };
  if (!api.mayPass(result)) throw result;
  // This may be the only token of a cell that now requires one.
  throw new api.Problem({
    title: "The change was not confirmed",
    detail: `${result.message}\nIf it took effect, the token is \`${text}\`.`,
  });
}

/** @param {{user: string, text: string} | undefined} token */
const reveal = (token) =>
  token &&
  ui.dialog(`The token of ${token.user}`, [
    html`<p>Copy the token now. The cell stores only its hash, so it cannot be shown again.</p>`,
    ui.code(token.text),
  ]);

/** @param {boolean} isFirst whether this user turns authentication on */
async function addUser(isFirst) {
  const fields = [
    isFirst
      ? ui.notice("warn", "Every client will need a token", "This tab signs in as the new user.")
      : nothing,
    form.input("Name", "user", "An app runs as the user with the same name.", { required: true }),
    isFirst
      ? form.input("Permissions", "may", "The first user is an administrator.", {
          value: "all",
          readonly: true,
        })
      : [
          form.input(
            "Permissions",
            "may",
            "Permissions or roles, such as `read orders; write orders; call shop; observe`, or `all`.",
            { required: true },
          ),
          expiryField(),
        ],
  ];
  const token = await form.show("Add a user", fields, "Add the user", addToken);
  if (token && isFirst) {
    api.setToken(token.text);
    api.session.locked = false;
  }
  await reveal(token);
}

/** @param {string} user */
const issueToken = (user) =>
  form
    .show(`Create a token for ${user}`, expiryField(), "Create the token", ({ days }) =>
      addToken({ user, days }),
    )
    .then(reveal);

/** @param {string} before */
async function confirm(before) {
  if (before.trim()) return true;
  const text = html`<p>
    Once a user exists, every client needs a token, including this console. Users in this text have no token
    yet. To create a user with a token, use <b>Add a user</b> instead.
  </p>`;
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
    const issue = html`<button class="small" @click=${visit.act(() => issueToken(user))}>New token…</button>`;
    if (!tokens.length)
      return html`<tr>
        <td>${user}</td>
        <td colspan="3" class="muted">no token</td>
        <td class="number">${issue}</td>
      </tr>`;
    return tokens.map(
      ({ id, created, ends }, at) =>
        html`<tr>
          <td>${user}</td>
          <td class="mono">${id}</td>
          <td>${ui.when(created)}</td>
          <td>${ui.when(ends, format.moment(ends ?? 0))}</td>
          <td class="number">
            ${at ? nothing : issue}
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
          ? ui.table("Users", ["User", "Token", "Created", "Expires", ">Actions"], users.map(lines))
          : ui.empty(
              "This cell has no users",
              "Every client that can connect has full access. Add a user to require authentication.",
            ),
        html`<button
          aria-keyshortcuts="n"
          @click=${visit.act(() => addUser(!users.length && !/^[^#/\n]*\bissuer\s/m.test(stored.text)))}
        >
          Add a user…
        </button>`,
      ),
      editor.view(stored),
    ],
  };
}
