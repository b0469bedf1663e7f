// The versions of a row as a list.

/** @import { Version } from "./types.js" */
import * as format from "./format.js";
import { membersOf, sizeOf } from "./values.js";
import { html, nothing } from "./vendor/lit.js";

/** What a version did to the row, in a few words.
 * @param {Version} version @param {Version | undefined} older */
function summary(version, older) {
  if (!version.content) return "deleted";
  const [after, before] = [membersOf(version), membersOf(older)];
  if (after && before) {
    const names = [...new Set([...after.keys(), ...before.keys()])].filter(
      (name) => after.get(name) !== before.get(name),
    );
    return names.length ? `changed ${names.join(", ")}` : "no fields changed";
  }
  if (!after && !version.clipped && "json" in version.content) return version.content.json.slice(0, 80);
  return format.bytes(sizeOf(version));
}

/** @param {Version} version */
export const versionName = ({ time, author }) => format.moment(time, "ms") + (author ? ` by ${author}` : "");

/** @param {Version[]} versions newest first @param {Version | undefined} chosen
 * @param {(version: Version) => void} choose */
export const timeline = (versions, chosen, choose) =>
  html`<ol class="timeline">
    ${versions.map(
      (version, at) =>
        html`<li>
          <button
            data-step="choose"
            aria-current=${version === chosen ? "true" : nothing}
            tabindex=${version === chosen ? 0 : -1}
            @click=${() => choose(version)}
            @keydown=${arrows}
          >
            <span title=${format.iso(version.time)}
              >${format.moment(version.time, "ms")}
              ${at ? nothing : html`<span class="chip">current</span>`}</span
            >
            <span class="muted cut"
              >${version.author && html`<b>${version.author}</b> · `}${summary(version, versions[at + 1])}</span
            >
          </button>
        </li>`,
    )}
  </ol>`;

/** The list is a single tab stop, navigated with the arrow keys.
 * @param {KeyboardEvent} event */
function arrows(event) {
  const item = /** @type {Element} */ (event.currentTarget).parentElement;
  const next = { ArrowDown: item?.nextElementSibling, ArrowUp: item?.previousElementSibling }[
    event.key
  ]?.querySelector("button");
  if (!next) return;
  event.preventDefault();
  next.focus();
  next.click();
}
