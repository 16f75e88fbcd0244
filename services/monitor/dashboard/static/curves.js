// Curves beside the time line: what the script logs, what evaluations measure, and the losses of several runs.

import { Chart } from "./charts.js";
import { curves, onCurves, shown } from "./chart_data.js";
import { $, clock, make, number, seconds, short, table } from "./elements.js";
import { ask, job, on } from "./job_state.js";

const COLOURS = ["accent", "joined", "warn", "lost", "idle"]; // newest run first
const charts = new Map();
let compared = "", runsChart = null;

function metrics() {
  const found = { ...curves.measured, ...curves.logged };
  $("metrics-section").hidden = !Object.keys(found).length;
  for (const [name, chart] of charts) if (!found[name]) { chart.remove(); charts.delete(name); }
  for (const [name, curve] of Object.entries(found)) {
    if (!charts.has(name)) charts.set(name, new Chart($("metrics"), { title: name, height: 130, window: shown, group: "time" }));
    charts.get(name).set([curve.time, curve.mean, ...(curve.low ? [curve.low, curve.high] : [])]);
  }
}

/** All runs of the job, the newest first; their losses along the steps in one chart. */
async function runs() {
  const known = Object.entries(job.runs ?? {}).sort(([, a], [, b]) => b.began - a.began);
  $("runs-section").hidden = known.length < 2;
  if (known.length < 2) return;
  const line = (name, i) => {
    const element = make("span", { class: "run" }, name);
    element.style.borderColor = i < COLOURS.length ? `var(--${COLOURS[i]})` : "transparent";
    return element;
  };
  table($("runs"), [
    ["run", ([name]) => line(name, known.findIndex(([other]) => other === name))],
    ["began", ([, run]) => clock(run.began)],
    ["took", ([, run]) => seconds((run.ended || job.newest) - run.began), "number"],
    ["outcome", ([, run]) => [run.outcome, { failed: "lost", completed: "good" }[run.outcome]]],
    ["steps", ([, run]) => number(run.steps), "number"],
    ["loss", ([, run]) => short(run.loss), "number"],
    ["samples/s", ([, run]) => short(run.samples / ((run.ended || job.newest) - run.began), 3), "number"],
    ["workers", ([, run]) => number(run.workers), "number"],
    ["changes", ([, run]) => number(run.changes), "number"],
  ], known, ([name]) => name);
  const shownRuns = known.slice(0, COLOURS.length), key = shownRuns.map(([name, run]) => `${name} ${Math.floor((run.steps ?? 0) / 50)}`).join();
  if (key === compared) return;
  compared = key;
  const told = await ask("runs").catch(() => ({}));
  const lines = shownRuns.map(([name], i) => ({ name, colour: COLOURS[i], width: i ? 1.2 : 1.8 }));
  const steps = [...new Set(Object.values(told).flatMap(run => run.step))].sort((a, b) => a - b);
  const columns = shownRuns.map(([name]) => {
    const at = new Map(told[name]?.step.map((step, i) => [step, told[name].mean[i]]));
    return steps.map(step => at.get(step));
  });
  runsChart?.remove();
  runsChart = new Chart($("runs-chart"), { title: "loss along the steps", height: 200, x: "step", lines });
  runsChart.set([steps, ...columns]);
}

onCurves(metrics);
on(["runs"], runs);
