// The job's report: its goodput, its time by phase, its incidents, the nodes that caused failures, and advice.

import { $, clock, count, make, number, seconds, setText, syncChildren, table, withCode } from "./elements.js";
import { fetchJson, job, on } from "./job_state.js";

const POLL_INTERVAL = 2000; // Minimum milliseconds between two requests.
const MAX_POLL_INTERVAL = 30000; // A slow network or a suspended browser also lengthens a request.
const MAX_BUSY_FRACTION = .05; // Maximum fraction of the time in which the monitor computes the report for this page.
const MAX_ROWS = 5;
const VERDICT_CLASSES = { verified: "good", differs: "lost", nondeterministic: "warn" };
const UNKNOWN = ["unknown", "soft"];
let report = null; // See docs/reference/report.md for the fields.
let outdated = false, busy = false, all = false, isHurried = false, timer = 0;

const percent = share => `${number(100 * share, 1)}%`;

/** Format a duration to the second or better, so that the durations match their percentages. */
function duration(value) {
  if (!value) return "0 s";
  if (value < 10) return seconds(value);
  if (value < 60) return `${number(value, 1)} s`;
  const whole = Math.round(value), hours = Math.floor(whole / 3600);
  return `${hours ? `${number(hours)} h ` : ""}${Math.floor(whole / 60) % 60} min ${whole % 60} s`;
}

/** Request the report if it is outdated and the page is visible. The report of a running job is always outdated. */
async function refresh() {
  if (busy || timer || !outdated || document.hidden || !job.job || job.report) return;
  [busy, outdated, isHurried] = [true, job.live, false];
  const started = performance.now();
  let pause = POLL_INTERVAL;
  try {
    const fetched = await fetchJson("report");
    report = job.report ?? fetched;
    pause = Math.max(pause, (performance.now() - started) / MAX_BUSY_FRACTION);
    pause = Math.min(pause, MAX_POLL_INTERVAL);
  } catch (error) {
    console.warn("failed to load the report:", error);
    outdated = true;
  }
  busy = false;
  refreshAfter(isHurried ? POLL_INTERVAL : pause);
  render();
}

function refreshAfter(pause) {
  clearTimeout(timer);
  timer = setTimeout(() => { timer = 0; refresh(); }, pause);
}

/** End a long pause early, because an incident has started or ended. */
function hurry() {
  if (timer && !isHurried) refreshAfter(POLL_INTERVAL);
  isHurried = true;
}

/** Without `reknit.State`, the repeated steps are unknown, and add to the lost time. */
const lostTime = value => (report.goodput_is_upper_bound ? "at least " : "") + duration(value);

function render() {
  report = job.report ?? report; // The snapshot has it if it can no longer be requested.
  $("report").hidden = !report || report.job !== job.job || report.started === null;
  if ($("report").hidden) return;
  goodput();
  phases();
  incidents();
  failingNodes();
  $("advice-part").hidden = !report.advice.length;
  syncChildren($("advice"), report.advice, text => text, () => "", text => make("li", {}, ...withCode(text)));
}

function goodput() {
  const { goodput: share, goodput_is_upper_bound: isBound, wall_seconds: wall, seconds_without_nodes: queued, runs } = report;
  setText($("goodput"), share === null ? "unknown" : (isBound ? "at most " : "") + percent(share));
  setText($("goodput-note"), share === null ? "" : [
    `of ${duration(wall)}${runs.length > 1 ? ` in ${count(runs.length, "run")}` : ""} was training`,
    queued > 0 && queued < wall ? `, or ${percent(share * wall / (wall - queued))} without the ${duration(queued)} in which the job had no nodes.` : ".",
    isBound ? " No loop of reknit.State has reported its steps, so this includes repeated steps." : "",
  ].join(""));
}

/** Return one element per phase, whose width is proportional to the duration of the phase. */
function segments(parts) {
  return parts.filter(part => part.seconds).map(part => {
    const element = make("span", { "data-phase": part.phase, title: `${part.label}: ${duration(part.seconds)}` });
    element.style.flexGrow = part.seconds * 1000; // Factors whose sum is below 1 would not fill the bar.
    return element;
  });
}

function phases() {
  const parts = report.goodput === null ? [] : report.phases;
  $("phase-bar").hidden = $("phases").hidden = !parts.length;
  $("phase-bar").replaceChildren(...segments(parts));
  syncChildren($("phases"), parts, part => part.phase, part => JSON.stringify(part), part =>
    make("div", { "data-phase": part.phase }, make("dt", {}, part.label), part.seconds === null ? make("dd", { class: "soft" }, "unknown") :
      make("dd", {}, duration(part.seconds), make("small", { class: "soft" }, ` ${percent(part.share)}`))));
}

function incidents() {
  const latestFirst = report.incidents.toReversed(), shown = all ? latestFirst : latestFirst.slice(0, MAX_ROWS);
  $("incidents-part").hidden = !shown.length;
  const bar = ({ phases: parts }) => make("div", {
    class: "bar", role: "img", "aria-label": parts.map(part => `${part.label} ${duration(part.seconds)}`).join(", "),
  }, ...segments(parts));
  table($("incidents"), [
    ["incident", one => `#${one.number} ${one.kind}`],
    ["time", one => clock(one.started)],
    ["node", one => one.node],
    ["cause", one => one.cause ? make("span", {}, ...withCode(one.cause)) : UNKNOWN, "cause"],
    ["lost time", one => one.ongoing ? [`${lostTime(one.seconds)} so far`, "warn"] : lostTime(one.seconds), "number"],
    ["", bar, "phases"],
    ["repeated steps", one => one.repeated_steps === null ? UNKNOWN : number(one.repeated_steps), "number"],
    ["resume", one => one.resume ? [one.resume, VERDICT_CLASSES[one.resume]] : UNKNOWN, "restart-only"],
  ], shown, one => one.number);
  const [button, note] = $("more-incidents").children, omitted = report.incident_count - latestFirst.length;
  $("more-incidents").hidden = latestFirst.length <= MAX_ROWS;
  setText(button, all ? "show fewer" : `show ${number(latestFirst.length - MAX_ROWS)} more`);
  setText(note, all && omitted ? `The list omits ${count(omitted, "earlier incident")}.` : "");
}

function failingNodes() {
  $("failing-nodes-part").hidden = !report.nodes.length;
  table($("failing-nodes"), [
    ["node", one => one.node],
    ["failures", one => number(one.failures), "number"],
    ["lost time", one => lostTime(one.seconds), "number"],
  ], all ? report.nodes : report.nodes.slice(0, MAX_ROWS), one => one.node);
}

$("more-incidents").firstElementChild.addEventListener("click", () => { all = !all; render(); });
document.addEventListener("visibilitychange", refresh);
on(["job", "report"], render);
on(["state", "worlds"], hurry);
on(["job", "run", "state", "live", "latest", "report"], () => { outdated = true; refresh(); });
