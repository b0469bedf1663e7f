// Time-series charts. uPlot is loaded on first use.

/** @import { Series } from "./types.js" */
import * as format from "./format.js";
import { html, render } from "./vendor/lit.js";

/** @typedef {{title: string, times: number[], unit: string, lines: {label: string, values: (number | null)[]}[]}} Drawing */

const COLOURS = 6;
/** Dash patterns, to distinguish lines without colour. */
const DASHES = [[], [5, 3], [2, 3]];
const SPAN_MIN_SECONDS = 300;
const BYTE_STEPS = Array.from({ length: 50 }, (_, power) => 2 ** power);

class Chart extends HTMLElement {
  /** @type {Drawing} */
  #drawing = { title: "", times: [], unit: "", lines: [] };
  /** @type {import("uplot") | undefined} */
  #plot;
  /** The plot's configuration. The plot is rebuilt when this changes. */
  #shape = "";
  #caption = document.createElement("div");
  #area = document.createElement("div");
  #sizes = new ResizeObserver(() => this.#paint());

  connectedCallback() {
    this.#caption.className = "caption";
    this.#area.className = "area";
    this.#area.role = "img";
    this.replaceChildren(this.#caption, this.#area);
    this.#sizes.observe(this);
  }

  disconnectedCallback() {
    this.#sizes.disconnect();
    this.#plot?.destroy();
    this.#shape = "";
  }

  /** @param {Drawing} drawing */
  set drawing(drawing) {
    this.#drawing = drawing;
    this.#area.ariaLabel = `${drawing.title} over time`;
    this.#describe();
    this.#paint();
  }

  /** Shows the values under the pointer, or else the newest ones. */
  #describe() {
    const { title, times, unit, lines } = this.#drawing;
    const at = this.#plot?.cursor.idx ?? undefined;
    const values = lines.map(({ label, values }, index) => {
      const value = at === undefined ? values.slice(-3).findLast((it) => it !== null) : values[at];
      return html`<span class="line-${index % COLOURS} dash-${index % DASHES.length}"
        >${label} <b>${format.measure(value, unit)}</b></span
      >`;
    });
    const time = at === undefined || !times[at] ? "" : format.moment(times[at] * 1e6).slice(11);
    render(
      html`<h3>${title}<span class="muted">${time}</span></h3>
        <div class="legend">${values}</div>`,
      this.#caption,
    );
  }

  async #paint() {
    const { uPlot } = await import("./vendor/uplot.js");
    if (!this.isConnected) return;
    const { times, unit, lines } = this.#drawing;
    const [width, height] = [this.#area.clientWidth, this.#area.clientHeight];
    const data = /** @type {import("uplot").AlignedData} */ ([times, ...lines.map((line) => line.values)]);
    const [text, grid] = [this.#colour("--muted"), this.#colour("--line")];
    const shape = JSON.stringify([width, height, text, unit, lines.map((line) => line.label)]);
    if (shape === this.#shape) return this.#plot?.setData(data);
    this.#shape = shape;
    this.#plot?.destroy();
    const axis = { stroke: text, font: `11px ${getComputedStyle(this).fontFamily}`, ticks: { show: false } };
    /** @type {import("uplot").Options} */
    const options = {
      width,
      height,
      padding: [8, 22, 0, 0],
      legend: { show: false },
      cursor: { y: false, drag: { x: false }, sync: { key: "charts" }, points: { show: false } },
      scales: {
        x: { range: (_plot, min, max) => [Math.min(min, max - SPAN_MIN_SECONDS), max] },
        y: { range: (_plot, _min, max) => [0, max ? max * 1.15 : 1] },
      },
      axes: [
        {
          ...axis,
          size: 24,
          space: 56,
          grid: { show: false },
          incrs: [1, 2, 5, 10, 15, 30, 60, 120, 180, 360].map((minutes) => minutes * 60),
          values: (_plot, ticks) => ticks.map((it) => format.moment(it * 1e6).slice(11, 16)),
        },
        {
          ...axis,
          size: 62,
          space: 28,
          grid: { stroke: grid, width: 1 },
          ...(unit.startsWith("B") ? { incrs: BYTE_STEPS } : {}),
          values: (_plot, ticks) =>
            ticks.map((it) => (it ? format.measure(it, unit.replace("/s", "")) : "0")),
        },
      ],
      series: [
        {},
        ...lines.map((_, index) => {
          const stroke = this.#colour(`--line-${index % COLOURS}`);
          const fill = lines.length === 1 ? stroke.replace(")", ", 0.1)") : undefined;
          return { stroke, fill, width: 1.5, dash: DASHES[index % DASHES.length], points: { show: false } };
        }),
      ],
      hooks: { setCursor: [() => this.#describe()] },
    };
    this.#plot = new uPlot(options, data, this.#area);
  }

  /** Resolves a CSS variable, which a canvas cannot do.
   * @param {string} name */
  #colour(name) {
    this.#area.style.color = `var(${name})`;
    return getComputedStyle(this.#area).color;
  }
}

customElements.define("skein-chart", Chart);

/** A chart of series that share a unit.
 * @param {string} title @param {Series} all @param {Record<string, string>} labels keyed by series
 *   name */
export function chart(title, all, labels) {
  const chosen = Object.keys(labels).flatMap((name) => all.series.find((it) => it.name === name) ?? []);
  // A recently started peer has no data for most of the span.
  const starts = all.series
    .map(({ values }) => values.findIndex((it) => it !== null))
    .filter((at) => 0 <= at);
  const from = starts.length ? Math.min(...starts) : 0;
  const lines = chosen.map(({ name, values }) => ({ label: labels[name], values: values.slice(from) }));
  const times = (lines[0]?.values ?? []).map((_, at) => all.start / 1e6 + (from + at) * all.step);
  const drawing = { title, times, unit: chosen[0]?.unit ?? "", lines };
  return html`<skein-chart
    class="card ${times.length < 2 ? "young" : ""}"
    .drawing=${drawing}
  ></skein-chart>`;
}
