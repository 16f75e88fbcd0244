// The timeline: loss, throughput and worker count on a shared time axis, with a marker for each membership change.

import { Chart } from "./charts.js";
import { curves, onCurves, show, visibleRange } from "./chart_data.js";
import { open, selectedGeneration } from "./change_details.js";
import { $, count, syncChildren, make, number, seconds, set, short } from "./elements.js";
import { job, on } from "./job_state.js";

const MIN_SPACING = 24; // Minimum number of pixels between two markers in the same row.
const MAX_ROWS = 4;
const RANGES = [["10 min", 600], ["1 h", 3600], ["1 day", 86400], ["all", 0]];
const COLORS = { lost: "lost", paused: "lost", joined: "joined", started: "joined" };
const LABELS = {
  waiting: "waiting for workers", lost: "worker lost", paused: "paused", joined: "worker joined", started: "started",
  left: "worker left", rebuilt: "ring rebuilt", finished: "finished", moved: "takeover",
};
let chosen = 0;

const common = { window: visibleRange, zoom, group: "time", over: drawChangeLines };
const charts = {
  loss: new Chart($("charts"), { ...common, title: "loss", height: 210, axis: false }),
  rate: new Chart($("charts"), { ...common, title: "samples/s", height: 100, axis: false, zero: true, steps: -1, format: v => number(v, v && v < 10 ? 1 : 0) }),
  step_seconds: new Chart($("charts"), { ...common, title: "step time", height: 100, axis: false, zero: true, format: v => v ? seconds(v) : "0" }),
  collective_rate: new Chart($("charts"), { ...common, title: "collectives/s", height: 100, axis: false, zero: true, format: v => short(v, 3) }),
  workers: new Chart($("charts"), {
    ...common, title: "workers", height: 96, zero: true, steps: 1, integer: true, format: v => number(v),
    // uPlot updates its scales asynchronously, so the marker positions are valid only once it has drawn.
    over: plot => { drawChangeLines(plot); marks(); },
  }),
};

function zoom(from, to) {
  chosen = null;
  show(from, to);
  ranges();
}

function ranges() {
  const duration = (job.latest ?? 0) - (job.training_started || job.started || 0);
  const fit = RANGES.filter(([, length]) => !length || length < duration);
  const choice = chosen === null ? [...fit, ["reset zoom", 0]] : fit;
  const shown = choice.length < 2 ? [] : choice.filter(([name]) => chosen !== null || name !== "all");
  const hadFocus = $("range").contains(document.activeElement);
  syncChildren($("range"), shown, ([, length]) => length, ([name, length]) => `${name} ${chosen === length}`, ([name, length]) =>
    make("button", { type: "button", "data-act": "range", "aria-pressed": chosen === length, click: () => { chosen = length; show(length); ranges(); } }, name));
  if (hadFocus && !shown.length) $("timeline").focus({ preventScroll: true });
}

const columns = curve => [curve.time, curve.mean, ...(curve.low ? [curve.low, curve.high] : [])];

function updateCharts() {
  // In restart mode, the script determines which values are known.
  const ring = job.mode === "ring";
  charts.rate.element.hidden = !ring;
  for (const name of ["loss", "step_seconds", "collective_rate"]) {
    charts[name].element.hidden = !curves[name].time.length && !(ring && name === "loss");
    charts[name].set(columns(curves[name]));
  }
  charts.rate.set([curves.rate.time, curves.rate.mean]);
  // The worker count is a step function, so extend its last value to the latest event.
  const { time, mean } = curves.workers, end = Math.min(job.latest ?? 0, visibleRange()[1]);
  charts.workers.set(time.length && time.at(-1) < end ? [[...time, end], [...mean, mean.at(-1)]] : [time, mean]);
}

/** Lay out the visible changes. Close markers are stacked in rows, and are merged only when all rows are occupied. */
function groups() {
  const plot = charts.workers.plot, found = [], lastInRow = [];
  if (!plot) return found;
  const [from, to] = visibleRange(), edge = plot.bbox.left / devicePixelRatio;
  for (const [generation, change] of Object.entries(job.worlds ?? {}).sort(([, a], [, b]) => a.time - b.time)) {
    if (change.time < from - 1 || change.time > to + 1) continue;
    const x = edge + Math.min(Math.max(plot.valToPos(change.time, "x"), 0), plot.bbox.width / devicePixelRatio);
    const entry = { ...change, generation };
    const free = lastInRow.findIndex(group => x - group.x >= MIN_SPACING), row = free < 0 ? lastInRow.length : free;
    if (row >= MAX_ROWS) found.at(-1).changes.push(entry);
    else found.push(lastInRow[row] = { x, row, changes: [entry] });
  }
  return found;
}

const mostSevere = changes => ["lost", "paused", "moved", "rebuilt", "joined", "left", "finished", "started", "waiting"].find(kind => changes.some(c => c.kind === kind));

function marks() {
  const visible = groups();
  syncChildren($("marks"), visible, group => group.changes[0].generation,
    ({ changes }) => JSON.stringify([changes, changes.some(c => c.generation === selectedGeneration())]), ({ changes }) => {
      const [first] = changes;
      const took = first.recovered === undefined ? "" : `, next step after ${seconds(first.recovered)}`;
      const label = changes.length > 1 ? `${count(changes.length, "membership change")}, starting with: ${first.reason}` : `${LABELS[first.kind]}: ${first.reason}${took}`;
      return make("button", {
        type: "button", "data-act": "change", "data-kind": mostSevere(changes), "data-count": changes.length > 1 ? changes.length : null, "aria-label": label, title: label,
        "aria-expanded": changes.some(c => c.generation === selectedGeneration()), "aria-controls": "change",
        click: () => { open(changes, mostSevere(changes)); marks(); }, keydown: step,
      });
    });
  visible.forEach(({ x, row }, i) => {
    const { style } = $("marks").children[i];
    style.left = `${x}px`;
    style.setProperty("--row", row);
  });
  $("marks").style.setProperty("--rows", Math.max(0, ...visible.map(group => group.row)) + 1);
  const places = [...$("marks").children]; // The markers are a single tab stop, and the arrow keys move between them.
  const stop = places.includes(document.activeElement) ? document.activeElement : places.at(-1);
  places.forEach(button => set(button, { tabindex: button === stop ? 0 : -1 }));
}

function step(event) {
  const to = { ArrowLeft: "previousElementSibling", ArrowRight: "nextElementSibling" }[event.key];
  const next = to && event.target[to];
  if (!next) return;
  event.preventDefault();
  set(event.target, { tabindex: -1 });
  set(next, { tabindex: 0 });
  next.focus();
}

/** Draw a vertical line through a chart at each membership change. */
function drawChangeLines(plot) {
  const { ctx, bbox } = plot, [from] = visibleRange(), style = getComputedStyle(document.documentElement);
  ctx.save();
  ctx.lineWidth = devicePixelRatio;
  for (const [generation, change] of Object.entries(job.worlds ?? {})) {
    const x = Math.round(plot.valToPos(change.time, "x", true)) + .5;
    if (change.time < from || x > bbox.left + bbox.width) continue;
    ctx.strokeStyle = style.getPropertyValue(`--${COLORS[change.kind] ?? "idle"}`);
    ctx.globalAlpha = generation === selectedGeneration() ? 1 : .4;
    ctx.beginPath();
    ctx.moveTo(x, bbox.top);
    ctx.lineTo(x, bbox.top + bbox.height);
    ctx.stroke();
  }
  ctx.restore();
}

onCurves(updateCharts);
on(["worlds", "latest"], () => { ranges(); Object.values(charts).forEach(chart => chart.plot?.redraw(false)); });
