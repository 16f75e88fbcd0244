// One chart: uPlot in the page's colours, with its newest value, and the same numbers as a table.

import uPlot from "./vendor/uPlot.esm.js";
import { clock, make, number, say, short } from "./elements.js";

const colour = name => getComputedStyle(document.documentElement).getPropertyValue(`--${name}`).trim();
const all = new Set();
const WHOLE = [0, 1, 2, 3, 4, 5].flatMap(power => [1, 2, 5].map(step => step * 10 ** power));
matchMedia("(prefers-color-scheme: dark)").addEventListener("change", () => all.forEach(chart => chart.plot?.redraw(false)));
const sizes = new ResizeObserver(entries => entries.forEach(entry => entry.target.chart.resize()));

export class Chart {
  /**
   * place: where it stands; title: what it shows; height: in pixels;
   * format: a value as text; steps: the value holds until the next point; zero: the axis begins at 0;
   * x: "time" or "step"; axis: whether the x axis is shown; group: charts whose cursors go together;
   * window: gives [from, to] of the x axis; zoom(from, to): somebody has drawn a range; over(plot): draws on top;
   * whole: values are whole numbers; lines: for several curves in one chart, [{ name, colour }].
   */
  constructor(place, options) {
    this.options = { height: 120, format: value => short(value), x: "time", axis: true, ...options };
    this.value = make("output", { "aria-live": "off" });
    this.rows = make("div", { class: "scroll" });
    this.details = make("details", { toggle: () => this.tell() }, make("summary", {}, "as a table"), this.rows);
    this.scale = make("button", { type: "button", "aria-pressed": false, click: () => this.turn() }, "log scale");
    this.area = make("div", { role: "img" });
    this.area.chart = this;
    this.element = make("div", { class: "chart" }, make("h3", {}, options.title, this.value, this.scale, this.details), this.area);
    place.append(this.element);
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

  /** Show columns: [x, value, low, high], low and high only where points were joined; or [x, one, another, …]. */
  set(data) {
    this.data = data;
    const columns = data.length - 1;
    if (this.plot && this.columns !== columns) { this.plot.destroy(); this.plot = null; }
    this.columns = columns;
    // a curve that falls by powers of ten shows nothing of its end on a plain scale
    this.scale.hidden = this.options.zero || !data[1].length || data.slice(1).some(column => column.some(value => value <= 0));
    if (!this.plot) this.build();
    else this.plot.setData(data, true);
    this.tell();
  }

  turn() {
    this.log = !this.log;
    this.scale.setAttribute("aria-pressed", this.log);
    this.plot?.destroy();
    this.plot = null;
    this.build();
  }

  build() {
    if (!this.area.clientWidth) return;
    const { height, format, x, axis, group, window, zoom, over, steps, zero, whole, lines } = this.options;
    const path = steps ? uPlot.paths.stepped({ align: steps }) : undefined;
    const points = { show: (u, s) => u.data[s].length < 2, size: 5 };
    const line = { stroke: () => colour("accent"), width: 1.6, paths: path, points, spanGaps: true };
    const hidden = { stroke: "transparent", width: 0, paths: path, points: { show: false } };
    const series = lines ? lines.map(one => ({ ...line, stroke: () => colour(one.colour), width: one.width ?? 1.6 })) : [line, hidden, hidden];
    const ink = { stroke: () => colour("soft"), font: "12px system-ui, sans-serif", ticks: { show: false } };
    this.plot = new uPlot({
      width: this.area.clientWidth, height, series: [{}, ...series.slice(0, this.columns)], legend: { show: false },
      padding: [8, 8, axis ? null : 4, 0],
      bands: !lines && this.columns === 3 ? [{ series: [3, 2], fill: () => colour("accent") + "26" }] : [],
      scales: {
        x: { time: x === "time", range: window ? (_u, low, high) => window() ?? [low, high] : undefined },
        y: this.log && !this.scale.hidden ? { distr: 3 } : { range: (_u, low, high) => around(low, high, zero) },
      },
      axes: [
        { ...ink, show: axis, size: 26, space: 78, grid: { show: false }, values: x === "time" ? times : (_u, values) => values.map(v => number(v)) },
        {
          ...ink, size: 62, space: height < 110 ? 18 : 30, grid: { stroke: () => colour("line"), width: 1 }, incrs: whole ? WHOLE : undefined,
          values: (_u, values) => values.map(v => v === null ? "" : format(v)),
        },
      ],
      cursor: {
        y: false, points: { size: 6 }, drag: { x: Boolean(zoom), y: false, setScale: false },
        sync: group ? { key: group, setSeries: false } : undefined,
      },
      hooks: {
        draw: over ? [over] : [],
        setCursor: [() => this.tell()],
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
    this.options.resized?.();
  }

  /** Say the value under the cursor, else the newest; and fill the table while it is open. */
  tell() {
    const { format, title, x, lines } = this.options, [xs, ys] = this.data;
    const at = this.plot?.cursor.idx ?? xs.length - 1;
    const when = i => x === "time" ? clock(xs[i]) : `step ${number(xs[i])}`;
    if (!lines) say(this.value, xs.length ? format(ys[at]) + (this.plot?.cursor.idx != null ? ` at ${when(at)}` : "") : "");
    const last = xs.length - 1;
    this.area.setAttribute("aria-label", lines || last < 0 ? title : `${title}: ${format(ys[0])} at first, ${format(ys[last])} now`);
    if (!this.details.open) return;
    const every = Math.max(Math.ceil(xs.length / 40), 1);
    const picked = [...xs.keys()].filter(i => (last - i) % every === 0).reverse();
    const heads = lines ? lines.map(one => one.name) : [title];
    this.rows.replaceChildren(make("table", {}, make("thead", {}, make("tr", {}, ...[x, ...heads].map(head => make("th", { scope: "col" }, head)))),
      make("tbody", {}, ...picked.map(i => make("tr", {}, make("td", {}, when(i)), ...heads.map((_, n) => make("td", { class: "number" }, format(this.data[n + 1][i]))))))));
  }
}

/** The hour, with seconds where marks are close; the day where one begins. */
function times(_u, values, _axis, _space, apart) {
  return values.map(value => {
    const at = new Date(value * 1000);
    if (apart >= 86400 || (apart >= 3600 && at.getHours() === 0)) return at.toLocaleDateString("en-GB", { day: "numeric", month: "short" });
    return at.toLocaleTimeString("en-GB", { hour: "2-digit", minute: "2-digit", second: apart < 60 ? "2-digit" : undefined });
  });
}

/** The range of an axis around some values, with a little room. */
function around(low, high, zero) {
  if (low === null || high === null) return [0, 1];
  if (zero) return [0, high > 0 ? high * 1.12 : 1];
  const room = (high - low) * .08 || Math.abs(high) * .1 || 1;
  return [low - room, high + room];
}
