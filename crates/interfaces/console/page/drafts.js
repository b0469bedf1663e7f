// Text that the user has typed and not saved. It is still there after a look at another page.

/** `base` is what the text started from.
 * @type {Map<string, {text: string, original: string, base: any}>} */
export const drafts = new Map();

addEventListener("beforeunload", (event) => {
  if ([...drafts.values()].some(({ text, original }) => text !== original)) event.preventDefault();
});
