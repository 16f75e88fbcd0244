// The time line: loss, speed and workers over one time axis, and above it every change of the world.

import { Chart } from "./charts.js";
import { curves, onCurves, show, shown } from "./chart_data.js";
import { open, opened } from "./change_details.js";
import { $, count, keep, make, number, seconds, set, short } from "./elements.js";
import { job, on } from "./job_state.js";

const CLOSE = 22; // pixels between two marks, below which they are one
const RANGES = [["10 min", 600], ["1 h", 3600], ["1 day", 86400], ["all", 0]];
const COLOURS = { lost: "lost", paused: "lost", joined: "joined", began: "joined" };
const SAID = {
  waits: "waits for workers", lost: "lost", paused: "paused", joined: "joined", began: "begun", left: "left", linked: "linked again", ended: "ended",
};
let chosen = 0;

const common = { window: shown, zoom, group: "time", over: rules };
const charts = {
  loss: new Chart($("charts"), { ...common, title: "loss", height: 210, axis: false }),
  rate: new Chart($("charts"), { ...common, title: "samples/s", height: 100, axis: false, zero: true, steps: -1, format: v => number(v, v && v < 10 ? 1 : 0) }),
  workers: new Chart($("charts"), {
    ...common, title: "workers", height: 96, zero: true, steps: 1, whole: true, format: v => number(v), resized: () => marks(),
  }),
};

function zoom(from, to) {
  chosen = null;
  show(from, to);
  ranges();
}

function ranges() {
  const whole = (job.newest ?? 0) - (job.trains || job.began || 0);
  const fit = RANGES.filter(([, length]) => !length || length < whole);
  const choice = chosen === null ? [...fit, ["back to all", 0]] : fit;
  $("range").replaceChildren(...(choice.length < 2 ? [] : choice.filter(([name]) => chosen !== null || name !== "all")).map(([name, length]) =>
    make("button", { type: "button", "aria-pressed": chosen === length, click: () => { chosen = length; show(length); ranges(); } }, name)));
}

const columns = curve => [curve.time, curve.mean, ...(curve.low ? [curve.low, curve.high] : [])];

function curvesCame() {
  charts.loss.set(columns(curves.loss));
  charts.rate.set([curves.rate.time, curves.rate.mean]);
  // a number of workers holds until it changes: up to now
  const { time, mean } = curves.workers, end = Math.min(job.newest ?? 0, shown()[1]);
  charts.workers.set(time.length && time.at(-1) < end ? [[...time, end], [...mean, mean.at(-1)]] : [time, mean]);
  marks();
}

/** The changes in sight; those that would lie on each other are one group. */
function groups() {
  const plot = charts.workers.plot, found = [];
  if (!plot) return found;
  const [from, to] = shown(), edge = plot.bbox.left / devicePixelRatio;
  for (const [generation, change] of Object.entries(job.changes ?? {})) {
    if (change.time < from - 1 || change.time > to + 1) continue;
    const x = edge + Math.min(Math.max(plot.valToPos(change.time, "x"), 0), plot.bbox.width / devicePixelRatio);
    const near = found.at(-1), one = { generation, ...change };
    if (near && x - near.x < CLOSE) near.changes.push(one);
    else found.push({ x, changes: [one] });
  }
  return found;
}

const gravest = changes => ["lost", "paused", "linked", "joined", "left", "ended", "began", "waits"].find(kind => changes.some(c => c.kind === kind));

function marks() {
  const seen = groups();
  keep($("marks"), seen, group => group.changes[0].generation,
    ({ changes }) => JSON.stringify([changes, changes.some(c => c.generation === opened())]), ({ changes }) => {
      const [first] = changes;
      const took = first.recovered === undefined ? "" : `, next step after ${seconds(first.recovered)}`;
      const said = changes.length > 1 ? `${count(changes.length, "change")}, the first: ${first.reason}` : `${SAID[first.kind]}: ${first.reason}${took}`;
      return make("button", {
        type: "button", "data-act": "change", "data-kind": gravest(changes), "data-count": changes.length > 1 ? changes.length : null, "aria-label": said, title: said,
        "aria-expanded": changes.some(c => c.generation === opened()), "aria-controls": "change",
        click: () => { open(changes, gravest(changes)); marks(); }, keydown: step,
      });
    });
  seen.forEach(({ x }, i) => { $("marks").children[i].style.left = `${x}px`; });
  const places = [...$("marks").children]; // one stop for the tab key, arrows for the rest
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

/** A fine line through the chart where the world changed. */
function rules(plot) {
  const { ctx, bbox } = plot, [from] = shown(), style = getComputedStyle(document.documentElement);
  ctx.save();
  ctx.lineWidth = devicePixelRatio;
  for (const [generation, change] of Object.entries(job.changes ?? {})) {
    const x = Math.round(plot.valToPos(change.time, "x", true)) + .5;
    if (change.time < from || x > bbox.left + bbox.width) continue;
    ctx.strokeStyle = style.getPropertyValue(`--${COLOURS[change.kind] ?? "idle"}`);
    ctx.globalAlpha = generation === opened() ? 1 : .4;
    ctx.beginPath();
    ctx.moveTo(x, bbox.top);
    ctx.lineTo(x, bbox.top + bbox.height);
    ctx.stroke();
  }
  ctx.restore();
}

onCurves(curvesCame);
on(["changes", "newest"], () => { ranges(); marks(); Object.values(charts).forEach(chart => chart.plot?.redraw(false)); });
