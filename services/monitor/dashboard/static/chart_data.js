// The curves of the run: fetched for the time that is shown, then only what has been added.

import { ask, job, on } from "./job_state.js";

const MOST = 800; // points of a curve that are fetched; twice as many may come in before all is fetched anew
const EVERY = 900; // milliseconds between two questions for more
export const curves = { loss: none(), rate: none(), workers: none(), logged: {}, measured: {} };
const draws = [];
let range = null; // [from, to] that somebody has chosen, null: the whole run
let last = 0; // seconds since now of a window that goes along, 0: the whole run
let run = "", wanted = "", busy = false, timer = 0;

function none() {
  return { time: [], step: [], mean: [] };
}

export const onCurves = draw => draws.push(draw);

/** The times that are shown: [from, to]. */
export function shown() {
  if (range) return range;
  const begin = job.trains || job.began || 0, end = Math.max(job.newest ?? 0, begin + 1);
  const from = last ? Math.max(end - last, begin) : begin, room = (end - from) * .015; // for marks at the edges
  return [from - room, end + room];
}

/** Show the last so many seconds, 0: the whole run; or a range from one time to another. */
export function show(from, to) {
  [range, last] = to === undefined ? [null, from] : [[from, to], 0];
  want("all");
}

/** Fetch `all` that is shown as soon as may be, or `more`: what has been added. */
function want(what) {
  if (what === "all" && timer) timer = clearTimeout(timer) ?? 0;
  wanted = wanted === "all" ? wanted : what;
  if (!busy && !timer) load();
}

async function load() {
  const since = curves.rate.time.at(-1) ?? 0;
  const first = wanted === "all" || !since || curves.loss.time.length > 2 * MOST;
  [wanted, busy] = ["", true];
  try {
    const [from, to] = shown();
    const asked = { since: (first ? from : since) - .02, most: MOST, ...(range ? { until: to } : {}) };
    const told = await ask("charts", asked);
    for (const name of ["loss", "rate", "workers"]) curves[name] = first ? told[name] : more(curves[name], told[name]);
    for (const kind of ["logged", "measured"]) {
      if (first) curves[kind] = {};
      for (const [name, curve] of Object.entries(told[kind])) curves[kind][name] = more(curves[kind][name] ?? none(), curve);
    }
    draws.forEach(draw => draw());
  } catch (error) {
    console.warn("no curves:", error); // the stream says when the monitor is back, and then they are fetched
  } finally {
    busy = false;
    timer = setTimeout(() => { timer = 0; if (wanted) load(); }, EVERY);
  }
}

/** A curve with what has come since; its last point may have been joined with the next one. */
function more(old, news) {
  if (!news.time.length) return old;
  const kept = old.time.findIndex(time => time >= news.time[0]);
  const end = kept < 0 ? old.time.length : kept, whole = {};
  const low = old.low || news.low;
  for (const name of ["time", "step", "mean", ...(low ? ["low", "high"] : [])]) {
    whole[name] = [...(old[name] ?? old.mean).slice(0, end), ...(news[name] ?? news.mean)];
  }
  return whole;
}

on(["newest", "run", "job"], () => {
  const key = `${job.job} ${job.run}`, other = key !== run;
  if (other) [run, range, curves.rate] = [key, null, none()]; // nothing is added to curves of another run
  if (!range) want(other ? "all" : "more");
});
