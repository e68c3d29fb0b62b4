// A chart that follows the width of its box and the color scheme.

import { element } from "./dom.js";
import { formatCount, formatFigure } from "./format.js";

const WHOLE_NUMBERS = [1, 10, 100, 1e3, 1e4, 1e5, 1e6].flatMap((power) => [power, 2 * power, 5 * power]);
const STEP_AXIS = { label: "Step", formatTick: formatCount, formatValue: (step) => `Step ${formatCount(step)}` };
const color = (name) => () => getComputedStyle(document.body).getPropertyValue(`--${name}`);

/**
 * Return a chart. A series has a `label`, a `color`, and `points` of x and y. It may be `dashed`, have `bars`, or have
 * dots of the size `dots`, without a line if it `isScatter`. One that `mayBeCut` does not widen the y axis.
 * The readout gives only the label of one that `isMark`.
 * `band` names the upper and the lower series of a shaded area. With `isLog10`, each y is a decimal logarithm.
 */
export function chart(description, { height = "", ...options }) {
  const settings = { x: STEP_AXIS, formatValue: formatFigure, formatTick: formatFigure, ...options };
  const created = element("line-chart", { class: height, role: "img", "aria-label": description });
  created.settings = settings;
  const keys = settings.series
    .filter((line) => !line.dashed && line.points.length)
    .map((line) => element("span", { class: `key ${line.color}` }, line.label));
  if (settings.band) keys.push(element("span", { class: "key band" }, "Within the thresholds"));
  // Another description means other series, so `patch` must build a new chart.
  return element(
    "div",
    { "data-key": description },
    created,
    keys.length > 1 && element("div", { class: "legend" }, keys),
  );
}

function toColumns(series) {
  const curves = series.map((line) => new Map(line.points));
  const xs = [...new Set(curves.flatMap((curve) => [...curve.keys()]))].sort((a, b) => a - b);
  // A line bridges an x that its series lacks, and has a gap where y is null.
  return [xs, ...curves.map((curve) => xs.map((x) => curve.get(x)))];
}

/** Return the logarithms of round numbers between two logarithms. */
function findLogTicks(low, high) {
  const stride = Math.ceil((high - low) / 6);
  const factors = high - low > 2.2 ? [1] : high - low > 1 ? [1, 2, 5] : [1, 1.5, 2, 3, 5, 7];
  const powers = Array.from({ length: 8 }, (_, index) => Math.floor(low) + index * stride);
  const ticks = powers.flatMap((power) => factors.map((factor) => power + Math.log10(factor)));
  return ticks.filter((tick) => low <= tick && tick <= high);
}

const buildSeries = (line) => ({
  auto: !line.mayBeCut,
  stroke: color(line.color),
  width: line.dashed ? 1.25 : 2,
  dash: line.dashed ? [5, 4] : [],
  points: {
    // Many dots would hide the line, and a single value makes no line.
    show: (plot, index) =>
      line.isScatter || (!line.bars && plot.data[index].filter(Number.isFinite).length <= (line.dots ? 60 : 1)),
    size: line.dots ?? 4,
    fill: color(line.color),
  },
  ...(line.bars && { width: 0, fill: color(line.color), paths: uPlot.paths.bars({ size: [0.7, 40], radius: 0.12 }) }),
  ...(line.isScatter && { paths: () => null }),
});

function buildOptions({ series, band, x, formatTick, isLog10, startsAtZero }) {
  const font = `12px ${getComputedStyle(document.body).fontFamily}`;
  const axis = { font, stroke: color("muted"), grid: { stroke: color("line"), width: 1 }, ticks: { show: false } };
  const margin = series.some((line) => line.bars) ? 0.6 : 0;
  const yScale = {};
  if (isLog10) yScale.range = (_, low, high) => [low - 0.15 - (high - low) / 12, high + 0.1 + (high - low) / 20];
  if (startsAtZero) yScale.range = (_, _low, high) => [0, 1.1 * high || 1];
  return {
    padding: [12, 18, 0, 0],
    legend: { show: false },
    cursor: { y: false, drag: { x: false }, points: { show: false } },
    scales: {
      x: { time: false, range: ({ data: [xs] }) => [xs[0] - margin, Math.max(xs.at(-1), xs[0] + 1) + margin] },
      y: yScale,
    },
    axes: [
      {
        ...axis,
        grid: { show: false },
        incrs: WHOLE_NUMBERS,
        values: (_, ticks) => ticks.map(x.formatTick),
        size: 26,
        space: 56,
        label: x.label,
        labelFont: font,
        labelSize: 16,
      },
      {
        ...axis,
        size: 52,
        gap: 8,
        space: 24,
        values: (_, ticks) => ticks.map(formatTick),
        ...(isLog10 && { splits: (_, _axis, low, high) => findLogTicks(low, high) }),
      },
    ],
    series: [{}, ...series.map(buildSeries)],
    bands: band ? [{ series: band.map((index) => index + 1), fill: color("band") }] : [],
  };
}

class LineChart extends HTMLElement {
  #plot = null;
  #readout = element("div", { class: "readout" });
  #resizing = new ResizeObserver(() => this.#plot.setSize(this.#size()));
  #scheme = matchMedia("(prefers-color-scheme: dark)");
  #repaint = () => this.#plot.redraw();

  connectedCallback() {
    const options = {
      ...this.#size(),
      ...buildOptions(this.settings),
      hooks: { setCursor: [() => this.#showValues()] },
    };
    this.#plot = new uPlot(options, toColumns(this.settings.series), this);
    this.append(this.#readout);
    this.#resizing.observe(this);
    this.#scheme.addEventListener("change", this.#repaint);
  }

  disconnectedCallback() {
    this.#scheme.removeEventListener("change", this.#repaint);
    this.#resizing.disconnect();
    this.#plot.destroy();
  }

  updateFrom(wanted) {
    this.settings = wanted.settings;
    this.#plot.setData(toColumns(this.settings.series));
  }

  #size() {
    return { width: this.clientWidth, height: this.clientHeight };
  }

  #showValues() {
    const { cursor, data } = this.#plot;
    const [position, ...values] = data.map((column) => column[cursor.idx] ?? null);
    const { series, x, formatValue } = this.settings;
    const describe = ({ label, isMark }, value) => (isMark ? label : `${label}: ${formatValue(value)}`);
    const parts = values.flatMap((value, index) => (value === null ? [] : describe(series[index], value)));
    this.#readout.textContent = position === null ? "" : [x.formatValue(position), ...parts].join("\n");
  }
}

customElements.define("line-chart", LineChart);
