// A diagram of an app's handlers, event sources and events.

/** @import { AppStatus, HandlerStatus } from "./types.js" */
import * as format from "./format.js";
import { html, nothing, svg } from "./vendor/lit.js";

/** A handler of the app, or a label: a table, a schedule, an event, or a handler of another app.
 * @typedef {{name: string, handler?: HandlerStatus, arrows: Map<Box, number | undefined>,
 *   column: number, row: number, x: number, y: number, width: number}} Box */

const [HANDLER_WIDTH, HANDLER_HEIGHT, LABEL_HEIGHT] = [184, 64, 26];
const [COLUMN_GAP, ROW_STEP, MARGIN] = [60, 88, 16];
/** The character width, and the maximum label length. */
const [CHARACTER, CHARACTERS_MAX] = [7.3, 22];

/** In seconds. The second threshold is that of the `app-stalled` alert. */
const [BEHIND_AFTER, STALLED_AFTER] = [5, 60];

/** What is wrong with a handler. Rates alone would miss an event that waits minutes for its retry.
 * @param {HandlerStatus} handler @returns {["bad" | "warn", string] | undefined} */
export function trouble({ oldestSeconds, failedPerSecond, dead }) {
  if (STALLED_AFTER < oldestSeconds) return ["bad", "stalled"];
  if (failedPerSecond) return ["bad", "failing"];
  if (dead) return ["bad", `${format.count(dead)} dead`];
  return BEHIND_AFTER < oldestSeconds ? ["warn", "behind"] : undefined;
}

/** @param {string} text */
const cut = (text) => (text.length <= CHARACTERS_MAX ? text : `${text.slice(0, CHARACTERS_MAX - 1)}…`);

/** @param {AppStatus} status */
function boxesOf({ app, handlers }) {
  /** @type {Map<string, Box>} */
  const boxes = new Map();
  /** An event may have the name of a handler, so `kind` tells them apart.
   * @param {"source" | "handler"} kind @param {string} name @param {HandlerStatus} [handler] */
  function box(kind, name, handler) {
    const width = handler ? HANDLER_WIDTH : cut(name).length * CHARACTER + 24;
    const fresh = { name, handler, arrows: new Map(), column: 0, row: -1, x: 0, y: 0, width };
    const found = boxes.get(`${kind} ${name}`) ?? fresh;
    boxes.set(`${kind} ${name}`, found);
    return found;
  }
  const own = new Map(
    Object.entries(handlers).map(([name, it]) => [`${app}@${name}`, box("handler", name, it)]),
  );
  for (const from of own.values()) {
    for (const source of from.handler?.on ?? []) box("source", source).arrows.set(from, undefined);
    for (const [name, rate] of Object.entries(from.handler?.emitsPerSecond ?? {})) {
      // Rates are per receiver. If it subscribes to just one of the app's events, use that event.
      const events = own.get(name)?.handler?.on.filter((it) => it.startsWith(`${app}@`)) ?? [];
      const to = events.length === 1 ? box("source", events[0]) : (own.get(name) ?? box("handler", name));
      from.arrows.set(to, Math.max(rate, from.arrows.get(to) ?? 0));
    }
  }
  return [...boxes.values()];
}

/** Places each box to the right of its predecessors, except in cycles.
 * @param {Box[]} boxes */
function place(boxes) {
  let rows = 0;
  /** In topological order. @type {Box[]} */
  const order = [];
  /** @param {Box} box */
  function visit(box) {
    if (0 <= box.row) return;
    box.row = rows;
    for (const next of box.arrows.keys()) visit(next);
    if (box.row === rows) rows++;
    order.unshift(box);
  }
  const reached = new Set(boxes.flatMap((box) => [...box.arrows.keys()]));
  [...boxes.filter((box) => !reached.has(box)), ...boxes].forEach(visit);
  for (const [at, box] of order.entries()) {
    for (const next of box.arrows.keys()) {
      if (at < order.indexOf(next)) next.column = Math.max(next.column, box.column + 1);
    }
  }
  let x = MARGIN;
  for (const [, column] of [...Map.groupBy(boxes, (box) => box.column)].sort(([a], [b]) => a - b)) {
    const width = Math.max(...column.map((box) => box.width));
    for (const box of column) {
      [box.x, box.y] = [x + (width - box.width) / 2, MARGIN + HANDLER_HEIGHT / 2 + box.row * ROW_STEP];
    }
    x += width + COLUMN_GAP;
  }
  return { width: x, height: rows * ROW_STEP + MARGIN };
}

/** @param {Box} from @param {Box} to @param {number | undefined} rate */
function arrow(from, to, rate) {
  const [start, end, bend] = [from.x + from.width, to.x, COLUMN_GAP / 2];
  const isForward = from.column < to.column;
  // A backward arrow runs below its source row.
  const below = from.y + ROW_STEP / 2;
  const path = isForward
    ? `M${start} ${from.y}H${end - COLUMN_GAP}C${end - bend} ${from.y} ${end - bend} ${to.y} ${end - 8} ${to.y}H${end}`
    : `M${start} ${from.y}h12V${below}H${end - 11}V${to.y}H${end}`;
  const [x, y] = isForward ? [end - bend - 2, (from.y + to.y) / 2 - 6] : [start - 40, below + 4];
  return svg`<path class=${rate === 0 ? "quiet" : ""} d="${path}m-6 -4l6 4l-6 4" />
    ${rate ? svg`<text class="rate" x=${x} y=${y}>${format.count(Number(rate.toPrecision(2)))}/s</text>` : nothing}`;
}

/** @param {Box} box */
function shape({ name, handler, x, y, width }) {
  if (!handler) {
    return svg`<g class="label"><title>${name}</title>
      <rect x=${x} y=${y - LABEL_HEIGHT / 2} width=${width} height=${LABEL_HEIGHT} rx=${LABEL_HEIGHT / 2} />
      <text class="mono" x=${x + 12} y=${y + 4}>${cut(name)}</text></g>`;
  }
  const { waiting, running, donePerSecond } = handler;
  const [tone, label] = trouble(handler) ?? [donePerSecond || running ? "info" : ""];
  const last = label && svg`, <tspan class="title">${label}</tspan>`;
  return svg`<g class=${tone}><title>${name}</title>
    <rect x=${x} y=${y - HANDLER_HEIGHT / 2} width=${width} height=${HANDLER_HEIGHT} rx="8" />
    <text class="mono title" x=${x + 12} y=${y - 12}>${cut(name)}</text>
    <text x=${x + 12} y=${y + 6}>${format.count(waiting)} waiting, ${format.count(running)} running</text>
    <text x=${x + 12} y=${y + 22}>${format.count(donePerSecond)}/s done${last}</text></g>`;
}

/** The diagram duplicates the handler table, so screen readers get only its label.
 * @param {AppStatus} status */
export function flow(status) {
  const boxes = boxesOf(status);
  const { width, height } = place(boxes);
  return html`<div class="scroll" role="region" aria-label="Flow" tabindex="0">
    <svg class="flow" width=${width} height=${height} role="img" aria-label="Diagram of the table below">
      ${boxes.flatMap((from) => [...from.arrows].map(([to, rate]) => arrow(from, to, rate)))}
      ${boxes.map(shape)}
    </svg>
  </div>`;
}
