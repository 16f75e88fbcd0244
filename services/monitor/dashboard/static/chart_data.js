// Loads the time series of the run: first for the whole visible range, and then incrementally.

import { fetchJson, job, on } from "./job_state.js";

const MAX_POINTS = 800; // Points requested per series. All series are reloaded when one has twice as many.
const POLL_INTERVAL = 900; // Minimum milliseconds between two incremental requests.
const SPEEDS = ["rate", "step_seconds", "collective_rate"]; // A run has one of these series.
export const curves = { loss: none(), rate: none(), step_seconds: none(), collective_rate: none(), workers: none(), logged: {}, measured: {} };
const listeners = [];
let range = null; // The [from, to] that the user zoomed to, or null.
let last = 0; // Length in seconds of a window that follows the latest event, or 0 for the whole run.
let run = "", wanted = "", busy = false, timer = 0;

function none() {
  return { time: [], step: [], mean: [] };
}

export const onCurves = draw => listeners.push(draw);

/** Return the visible time range as [from, to], in Unix seconds. */
export function visibleRange() {
  if (range) return range;
  const begin = job.training_started || job.started || 0, end = Math.max(job.latest ?? 0, begin + 1);
  const from = last ? Math.max(end - last, begin) : begin, padding = (end - from) * .015; // Leaves room for markers at the edges.
  return [from - padding, end + padding];
}

/** Set the visible range. With one argument, show the last `from` seconds, or the whole run if it is 0. */
export function show(from, to) {
  [range, last] = to === undefined ? [null, from] : [[from, to], 0];
  requestLoad("all");
}

/** Schedule a load of the whole visible range ("all"), or of only the new points ("more"). */
function requestLoad(scope) {
  if (scope === "all" && timer) timer = clearTimeout(timer) ?? 0;
  wanted = wanted === "all" ? wanted : scope;
  if (!busy && !timer) load();
}

async function load() {
  const since = Math.max(...SPEEDS.map(name => curves[name].time.at(-1) ?? 0));
  const first = wanted === "all" || !since || ["loss", ...SPEEDS].some(name => curves[name].time.length > 2 * MAX_POINTS);
  [wanted, busy] = ["", true];
  try {
    const [from, to] = visibleRange();
    const query = { since: (first ? from : since) - .02, most: MAX_POINTS, ...(range ? { until: to } : {}) };
    const data = await fetchJson("charts", query);
    for (const name of ["loss", ...SPEEDS, "workers"]) curves[name] = first ? data[name] : more(curves[name], data[name]);
    for (const kind of ["logged", "measured"]) {
      if (first) curves[kind] = {};
      for (const [name, curve] of Object.entries(data[kind])) curves[kind][name] = more(curves[kind][name] ?? none(), curve);
    }
    listeners.forEach(draw => draw());
  } catch (error) {
    console.warn("failed to load chart data:", error); // The next update from the event stream triggers a retry.
  } finally {
    busy = false;
    timer = setTimeout(() => { timer = 0; if (wanted) load(); }, POLL_INTERVAL);
  }
}

/** Append new points to a series, replacing any overlap, because the server may have merged the last point. */
function more(old, added) {
  if (!added.time.length) return old;
  const kept = old.time.findIndex(time => time >= added.time[0]);
  const end = kept < 0 ? old.time.length : kept, merged = {};
  const low = old.low || added.low;
  for (const name of ["time", "step", "mean", ...(low ? ["low", "high"] : [])]) {
    merged[name] = [...(old[name] ?? old.mean).slice(0, end), ...(added[name] ?? added.mean)];
  }
  return merged;
}

// The curves are replaced when the stored history is added to those of a new event log, or takes their place.
on(["latest", "run", "job", "training_started", "stored_at"], () => {
  const key = `${job.job} ${job.run} ${job.training_started} ${Boolean(job.stored_at)}`, other = key !== run;
  if (other) [run, range] = [key, null];
  if (other) for (const name of SPEEDS) curves[name] = none(); // Never append to the series of a different run.
  if (!range) requestLoad(other ? "all" : "more");
});
