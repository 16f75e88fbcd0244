// The dashboard's entry point, which renders the header and selects the job. Each imported module renders one section.

import "./alerts.js";
import "./curves.js";
import "./report.js";
import "./ring.js";
import "./timeline.js";
import "./workers.js";
import { fetchOrPrompt } from "./actions.js";
import { $, clock, syncChildren, make, number, setMessage, setText, seconds, short } from "./elements.js";
import { job, connect, isCurrent, on } from "./job_state.js";

function header() {
  const { state, reason } = job;
  $("state").dataset.state = state ?? "";
  setMessage($("state"), state ? state + (reason ? `: ${reason}` : "") : job.job ? "unknown" : "no job yet");
  $("copy").hidden = !job.is_copy;
  $("stored").hidden = !job.stored_at;
  const source = job.outcome ? "The job has ended, and this is its stored history." :
    `This is the history that the job stored at ${clock(job.stored_at)}. The page follows its updates, and cannot control the job.`;
  setText($("stored"), job.gaps ? `${source} Note that ${job.gaps}.` : source);
}

function services() {
  const health = Object.entries(job.services ?? {});
  $("services").hidden = !health.length;
  $("services").replaceChildren("Services:", ...health.map(([name, isUp]) =>
    isUp ? make("span", {}, `${name} up`) : make("b", { class: "lost" }, `${name} missing`)));
}

function jobs() {
  const names = Object.entries({ ...(job.job && { [job.job]: "unknown" }), ...job.jobs });
  syncChildren($("jobs"), names, ([name]) => name, ([name, state]) => state, ([name, state]) =>
    make("option", { value: name, label: names.length > 1 ? `${name} (${state})` : name }, name));
  $("jobs").value = job.job ?? "";
}

function stats() {
  const { progress = {}, world = {}, live, mode } = job, { committed = 0, steps, epochs } = progress;
  const resume = job.resume?.mismatch ?? job.resume?.test, rollbacks = job.numerical_faults?.rollbacks;
  const leases = job.leases ?? [], sum = part => leases.reduce((all, lease) => all + lease[part], 0);
  const of = (value, total) => [value, total ? `of ${total}` : ""];
  const loss = ["loss", progress.loss_finite === false ? "not finite" : short(progress.loss)];
  const stepTime = ["step time", isCurrent() ? seconds(progress.step_seconds) : ""];
  const timeLeft = ["time left", isCurrent() ? seconds(progress.seconds_left) : ""];
  const shown = mode !== "ring" ? [
    ["step", ...of(number(progress.committed) || "unknown", number(steps))],
    loss,
    stepTime,
    timeLeft,
    ["collectives/s", isCurrent() && progress.committed === undefined ? short(progress.collective_rate, 3) : ""],
    ["snapshot", progress.snapshot_step === undefined ? "" : `step ${number(progress.snapshot_step)}`],
    ["restarts", number(world.restarts)],
    ["rollbacks", rollbacks ? number(rollbacks) : ""],
    ["resume", ...(resume ? [resume.verdict, `after step ${number(resume.step)}`] : [""])],
  ] : [
    ...leases.map(lease => [`shards: ${lease.lease}`, number(lease.done), `of ${number(lease.shards)}` +
      (lease.failed_shards ? `, ${number(lease.failed_shards)} failed` : "")]),
    ["step", ...(leases.length && !steps ? [""] : of(number(committed), number(steps || undefined)))],
    ["epoch", ...(epochs ? of(number(Math.min((progress.epoch ?? 0) + 1, epochs)), number(epochs)) : [""])],
    loss,
    ["samples/s", isCurrent() ? number(progress.rate, progress.rate < 10 ? 1 : 0) : ""],
    stepTime,
    timeLeft,
    ["duration", live ? "" : seconds(job.runs?.[job.run]?.ended - job.started)],
    ["restarts", world.restarts ? number(world.restarts) : ""],
  ];
  syncChildren($("stats"), shown.filter(([, value]) => value !== "" && value !== undefined), ([name]) => name, row => row.join(), ([name, value, more]) =>
    make("div", {}, make("dt", {}, name), make("dd", {}, String(value), more ? make("small", {}, ` ${more}`) : null)));
  $("progress").value = steps ? committed / steps : sum("done") / (sum("shards") || 1);
  $("progress").hidden = !steps && !leases.length;
}

/** Explain why no updates arrive, and where the job can be seen instead. */
function describeLoss() {
  const command = `\`${job.command}\``;
  if (job.outcome) return `The job has ended.${job.command ? ` To see its history, run ${command}.` : ""}`;
  if (!job.can_move) return "The monitor is not responding. Reconnecting; the data shown may be outdated.";
  return `The monitor is not responding, so the data shown may be outdated. The job may have moved to another node. To follow it from any machine, set REKNIT_SECRET and run ${command}.`;
}

async function connection(state) {
  setMessage($("connection"), {
    connected: "",
    lost: describeLoss(),
    missing: `The monitor knows no job named "${job.job}". Check the address, or remove its ?job= to see the latest job.`,
    unauthorized: "The access token is required. Reload the page to enter it.",
  }[state]);
  if (state !== "unauthorized") return;
  const canceled = await fetchOrPrompt("runs").then(response => !response, () => false);
  if (!canceled) connect(new URLSearchParams(location.search).get("job") ?? "", connection);
}

$("jobs").addEventListener("change", event => {
  history.replaceState(null, "", `?${new URLSearchParams({ job: event.target.value })}`);
  connect(event.target.value, connection);
});
on(["state", "reason", "job", "is_copy", "stored_at", "gaps"], header);
on(["mode"], () => { document.body.dataset.mode = job.mode ?? ""; }); // style.css hides the panels of the other mode.
on(["services"], services);
on(["jobs", "job"], jobs);
on(["progress", "world", "live", "state", "runs", "leases", "resume", "numerical_faults"], stats);
connect(new URLSearchParams(location.search).get("job") ?? "", connection);
