// Charts of logged metrics and evaluation results, and the comparison of the job's runs.

import { Chart } from "./charts.js";
import { curves, onCurves, visibleRange } from "./chart_data.js";
import { $, clock, make, number, seconds, short, table } from "./elements.js";
import { fetchJson, job, on } from "./job_state.js";

const COLORS = ["accent", "joined", "warn", "lost", "idle"]; // The latest run gets the first color.
const charts = new Map();
let compared = "", runsChart = null;

function metrics() {
  const found = { ...curves.measured, ...curves.logged };
  $("metrics-section").hidden = !Object.keys(found).length;
  for (const [name, chart] of charts) if (!found[name]) { chart.remove(); charts.delete(name); }
  for (const [name, curve] of Object.entries(found)) {
    if (!charts.has(name)) charts.set(name, new Chart($("metrics"), { title: name, height: 130, window: visibleRange, group: "time" }));
    charts.get(name).set([curve.time, curve.mean, ...(curve.low ? [curve.low, curve.high] : [])]);
  }
}

/** Render the table of the job's runs, latest first, and a chart of their loss by step. */
async function runs() {
  const known = Object.entries(job.runs ?? {}).sort(([, a], [, b]) => b.started - a.started);
  $("runs-section").hidden = known.length < 2;
  if (known.length < 2) return;
  const line = (name, i) => {
    const element = make("span", { class: "run" }, name);
    element.style.borderColor = i < COLORS.length ? `var(--${COLORS[i]})` : "transparent";
    return element;
  };
  table($("runs"), [
    ["run", ([name]) => line(name, known.findIndex(([other]) => other === name))],
    ["started", ([, run]) => clock(run.started)],
    ["duration", ([, run]) => seconds((run.ended || job.latest) - run.started), "number"],
    ["outcome", ([, run]) => [run.outcome, { failed: "lost", completed: "good" }[run.outcome]]],
    ["steps", ([, run]) => number(run.steps), "number"],
    ["loss", ([, run]) => short(run.loss), "number"],
    ["samples/s", ([, run]) => run.samples ? short(run.samples / ((run.ended || job.latest) - run.started), 3) : "", "number"],
    ["workers", ([, run]) => number(run.workers), "number"],
    ["membership changes", ([, run]) => number(run.changes), "number"],
  ], known, ([name]) => name);
  const shownRuns = known.slice(0, COLORS.length), key = shownRuns.map(([name, run]) => `${name} ${Math.floor((run.steps ?? 0) / 50)}`).join();
  if (key === compared) return;
  compared = key;
  const losses = await fetchJson("runs").catch(() => ({}));
  const lines = shownRuns.map(([name], i) => ({ name, color: COLORS[i], width: i ? 1.2 : 1.8 }));
  const steps = [...new Set(Object.values(losses).flatMap(run => run.step))].sort((a, b) => a - b);
  const columns = shownRuns.map(([name]) => {
    const at = new Map(losses[name]?.step.map((step, i) => [step, losses[name].mean[i]]));
    return steps.map(step => at.get(step));
  });
  runsChart?.remove();
  runsChart = new Chart($("runs-chart"), { title: "loss by step", height: 200, x: "step", lines });
  runsChart.set([steps, ...columns]);
}

onCurves(metrics);
on(["runs"], runs);
