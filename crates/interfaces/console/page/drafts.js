// Unsaved text, which is kept when the user switches pages.

/** `base` is what the text started from.
 * @type {Map<string, {text: string, original: string, base: any}>} */
export const drafts = new Map();

addEventListener("beforeunload", (event) => {
  if ([...drafts.values()].some(({ text, original }) => text !== original)) event.preventDefault();
});
