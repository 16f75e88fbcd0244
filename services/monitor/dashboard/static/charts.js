// A uPlot chart in the dashboard's colors, with a readout of its latest value and a table view of its data.

import uPlot from "./vendor/uPlot.esm.js";
import { clock, make, number, setText, short } from "./elements.js";

const color = name => getComputedStyle(document.documentElement).getPropertyValue(`--${name}`).trim();
const all = new Set();
const AXIS_WIDTH = 62; // Charts above each other must have the same one.
const axisWidth = labels => Math.max(AXIS_WIDTH, ...(labels ?? []).map(label => 8 * label.length + 12));
const INTEGER_STEPS = [0, 1, 2, 3, 4, 5].flatMap(power => [1, 2, 5].map(step => step * 10 ** power));
matchMedia("(prefers-color-scheme: dark)").addEventListener("change", () => all.forEach(chart => chart.plot?.redraw(false)));
const sizes = new ResizeObserver(entries => entries.forEach(entry => entry.target.chart.resize()));

export class Chart {
  /**
   * Create a chart and append it to `parent`. The options are:
   * - title, height: the heading, and the height in pixels.
   * - format: converts a value to text.
   * - steps: draws a step function, with uPlot's alignment 1 or -1.
   * - zero, integer: whether the y axis starts at 0, and whether its ticks are integers.
   * - x, axis: "time" or "step", and whether the x axis is visible.
   * - group: charts with the same group have synchronized cursors.
   * - window: returns the [from, to] of the x axis.
   * - zoom(from, to): called when the user selects a range.
   * - over(plot): called after each redraw, when the scales are up to date.
   * - lines: [{ name, color }], to draw several series.
   */
  constructor(parent, options) {
    this.options = { height: 120, format: value => short(value), x: "time", axis: true, ...options };
    this.value = make("output", { "aria-live": "off" });
    this.rows = make("div", { class: "scroll" });
    this.details = make("details", { toggle: () => this.updateReadout() }, make("summary", {}, "table"), this.rows);
    this.scale = make("button", { type: "button", "aria-pressed": false, click: () => this.toggleLogScale() }, "log scale");
    this.area = make("div", { role: "img" });
    this.area.chart = this;
    this.element = make("div", { class: "chart" }, make("h3", {}, options.title, this.value, this.scale, this.details), this.area);
    parent.append(this.element);
    this.data = [[], []];
    all.add(this);
    sizes.observe(this.area);
  }

  remove() {
    all.delete(this);
    sizes.unobserve(this.area);
    this.plot?.destroy();
    this.element.remove();
  }

  /** Set the data as columns: [x, mean], [x, mean, low, high] for merged points, or x and one column per entry of `lines`. */
  set(data) {
    this.data = data;
    const columns = data.length - 1;
    if (this.plot && this.columns !== columns) { this.plot.destroy(); this.plot = null; }
    this.columns = columns;
    // A log scale is offered only if all values are positive.
    this.scale.hidden = this.options.zero || !data[1].length || data.slice(1).some(column => column.some(value => value <= 0));
    if (!this.plot) this.build();
    else this.plot.setData(data, true);
    this.updateReadout();
  }

  toggleLogScale() {
    this.log = !this.log;
    this.scale.setAttribute("aria-pressed", this.log);
    this.plot?.destroy();
    this.plot = null;
    this.build();
  }

  build() {
    if (!this.area.clientWidth) return;
    const { height, format, x, axis, group, window, zoom, over, steps, zero, integer, lines } = this.options;
    const path = steps ? uPlot.paths.stepped({ align: steps }) : undefined;
    const points = { show: (u, s) => u.data[s].length < 2, size: 5 };
    const line = { stroke: () => color("accent"), width: 1.6, paths: path, points, spanGaps: true };
    const hidden = { stroke: "transparent", width: 0, paths: path, points: { show: false } };
    const series = lines ? lines.map(entry => ({ ...line, stroke: () => color(entry.color), width: entry.width ?? 1.6 })) : [line, hidden, hidden];
    const axisStyle = { stroke: () => color("soft"), font: "12px system-ui, sans-serif", ticks: { show: false } };
    this.plot = new uPlot({
      width: this.area.clientWidth, height, series: [{}, ...series.slice(0, this.columns)], legend: { show: false },
      padding: [8, 30, axis ? null : 4, 0], // Half of the last label of the x axis can extend to the right.
      bands: !lines && this.columns === 3 ? [{ series: [3, 2], fill: () => color("accent") + "26" }] : [],
      scales: {
        x: { time: x === "time", range: window ? (_u, low, high) => window() ?? [low, high] : undefined },
        y: this.log && !this.scale.hidden ? { distr: 3 } : { range: (_u, low, high) => paddedRange(low, high, zero) },
      },
      axes: [
        { ...axisStyle, show: axis, size: 26, space: 78, grid: { show: false }, values: x === "time" ? times : (_u, values) => values.map(v => number(v)) },
        {
          ...axisStyle, size: (_u, labels) => this.options.over ? AXIS_WIDTH : axisWidth(labels), space: height < 110 ? 18 : 30, grid: { stroke: () => color("line"), width: 1 }, incrs: integer ? INTEGER_STEPS : undefined,
          values: (_u, values) => values.map(v => v === null ? "" : format(v)),
        },
      ],
      cursor: {
        y: false, points: { size: 6 }, drag: { x: Boolean(zoom), y: false, setScale: false },
        sync: group ? { key: group, setSeries: false } : undefined,
      },
      hooks: {
        draw: over ? [over] : [],
        setCursor: [() => this.updateReadout()],
        setSelect: [u => {
          if (!zoom || u.select.width < 6) return;
          zoom(u.posToVal(u.select.left, "x"), u.posToVal(u.select.left + u.select.width, "x"));
          u.setSelect({ left: 0, width: 0, top: 0, height: 0 }, false);
        }],
      },
    }, this.data, this.area);
  }

  resize() {
    const width = this.area.clientWidth;
    if (!this.plot) this.build();
    else if (width && width !== this.plot.width) this.plot.setSize({ width, height: this.options.height });
  }

  /** Display the value under the cursor, or else the latest value, and fill the table if it is open. */
  updateReadout() {
    const { format, title, x, lines } = this.options, [xs, ys] = this.data;
    const at = this.plot?.cursor.idx ?? xs.length - 1;
    const when = i => x === "time" ? clock(xs[i]) : `step ${number(xs[i])}`;
    if (!lines) setText(this.value, xs.length ? format(ys[at]) + (this.plot?.cursor.idx != null ? ` at ${when(at)}` : "") : "");
    const last = xs.length - 1;
    this.area.setAttribute("aria-label", lines || last < 0 ? title : `${title}: from ${format(ys[0])} to ${format(ys[last])}`);
    if (!this.details.open) return;
    const every = Math.max(Math.ceil(xs.length / 40), 1);
    const picked = [...xs.keys()].filter(i => (last - i) % every === 0).reverse();
    const headers = lines ? lines.map(entry => entry.name) : [title];
    this.rows.replaceChildren(make("table", {}, make("thead", {}, make("tr", {}, ...[x, ...headers].map(head => make("th", { scope: "col" }, head)))),
      make("tbody", {}, ...picked.map(i => make("tr", {}, make("td", {}, when(i)), ...headers.map((_, n) => make("td", { class: "number" }, format(this.data[n + 1][i]))))))));
  }
}

/** Format the ticks of a time axis as dates, times, or times with seconds, depending on their interval. */
function times(_u, values, _axis, _space, interval) {
  return values.map(value => {
    const at = new Date(value * 1000);
    if (interval >= 86400 || (interval >= 3600 && at.getHours() === 0)) return at.toLocaleDateString("en-GB", { day: "numeric", month: "short" });
    return at.toLocaleTimeString("en-GB", { hour: "2-digit", minute: "2-digit", second: interval < 60 ? "2-digit" : undefined });
  });
}

/** Return an axis range that contains `low` and `high`, with some padding. */
function paddedRange(low, high, zero) {
  if (low === null || high === null) return [0, 1];
  if (zero) return [0, high > 0 ? high * 1.12 : 1];
  const padding = (high - low) * .08 || Math.abs(high) * .1 || 1;
  return [low - padding, high + padding];
}
