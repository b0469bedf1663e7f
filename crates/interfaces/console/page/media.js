// Previews of images and video. A `blob:` URL has the console's origin and can be opened in a tab,
// so it only ever gets a media type from a list of formats that cannot contain scripts.

/** @import { Version, Visit } from "./types.js" */
import { attempt } from "./api.js";
import * as format from "./format.js";
import * as ui from "./ui.js";
import { isLarge, sizeOf, typeOf } from "./values.js";
import { html, keyed } from "./vendor/lit.js";

const SAFE_TYPE = /^(image\/(png|jpeg|gif|webp|avif|bmp)|video\/(mp4|webm|ogg|quicktime))(?=\s*(;|$))/;
const BYTES_MAX = 256 << 20;

/** The media type with which a version is previewed, if it has a preview.
 * @param {Version} version */
export const previewType = (version) =>
  version.content && sizeOf(version) <= BYTES_MAX
    ? typeOf(version.content).toLowerCase().match(SAFE_TYPE)?.[0]
    : undefined;

/** Returns a view that holds one version in memory at a time.
 * @param {Visit} visit */
export function mediaViewer(visit) {
  /** @type {{time: number, url?: string, error?: Error, isInvalid?: boolean} | undefined} */
  let current;
  function release() {
    if (current?.url) URL.revokeObjectURL(current.url);
    current = undefined;
  }
  visit.signal.addEventListener("abort", release);

  /** @param {Version} version @param {() => Promise<BlobPart>} read
   * @param {() => unknown} fallback the view for bytes that the browser cannot decode */
  return (version, read, fallback) => {
    const type = previewType(version) ?? "application/octet-stream";
    async function load() {
      release();
      /** @type {typeof current} */
      const loading = (current = { time: version.time });
      queueMicrotask(visit.draw);
      const bytes = await attempt(read());
      if (current !== loading) return;
      if (bytes instanceof Error) loading.error = bytes;
      else loading.url = URL.createObjectURL(new Blob([bytes], { type }));
      visit.draw();
    }
    if (current?.time !== version.time) {
      if (isLarge(version.content)) {
        const text = `A preview downloads all ${format.bytes(sizeOf(version))}.`;
        return ui.empty("Large value", text, html`<button class="button" @click=${load}>Preview</button>`);
      }
      load();
    }
    const shown = current;
    if (shown?.error)
      return html`<div class="padded">
        ${ui.failure(shown.error, html`<button @click=${load}>Try again</button>`)}
      </div>`;
    if (!shown?.url) return html`<p class="value muted">Loading…</p>`;
    if (shown.isInvalid)
      return [
        html`<div class="padded">
          ${ui.notice("warn", `This browser cannot display the value as ${type}`)}
        </div>`,
        fallback(),
      ];
    const fail = () => {
      shown.isInvalid = true;
      visit.draw();
    };
    const element = type.startsWith("image")
      ? html`<img src=${shown.url} alt="Preview" @error=${fail} />`
      : html`<video src=${shown.url} aria-label="Preview" controls @error=${fail}></video>`;
    return html`<div class="media">${keyed(shown, element)}</div>`;
  };
}
