// The page: its head, and which job is looked at. Each other file shows one part of it.

import "./alerts.js";
import "./curves.js";
import "./ring.js";
import "./timeline.js";
import "./workers.js";
import { withToken } from "./actions.js";
import { $, bytes, keep, make, number, say, seconds, short } from "./elements.js";
import { job, look, on } from "./job_state.js";

function head() {
  const { state, reason } = job;
  $("state").dataset.state = state ?? "";
  say($("state"), state ? state + (reason ? `: ${reason}` : "") : "no job yet");
  document.title = state ? `${job.job}: ${state} · reknit` : "reknit";
}

function jobs() {
  const names = Object.entries(job.jobs ?? {});
  keep($("jobs"), names, ([name]) => name, ([name, state]) => state, ([name, state]) =>
    make("option", { value: name, label: names.length > 1 ? `${name} (${state})` : name }, name));
  $("jobs").value = job.job ?? "";
}

function figures() {
  const { progress = {}, world = {}, live, mode } = job, { committed = 0, steps, epochs } = progress;
  const leases = Object.values(job.leases ?? {}), sum = part => leases.reduce((all, lease) => all + lease[part], 0);
  const of = (value, whole) => [value, whole ? `of ${whole}` : ""];
  const shown = mode !== "ring" ? [["restarts", number(world.restarts)]] : [
    ...leases.map(lease => [`shards: ${lease.lease}`, number(lease.done), `of ${number(lease.shards)}` +
      (lease.set_aside ? `, ${number(lease.set_aside)} set aside` : "")]),
    ["step", ...(leases.length && !steps ? [""] : of(number(committed), number(steps || undefined)))],
    ["epoch", ...(epochs ? of(number(Math.min((progress.epoch ?? 0) + 1, epochs)), number(epochs)) : [""])],
    ["loss", progress.loss_finite === false ? "not finite" : short(progress.loss)],
    ["samples/s", live ? number(progress.rate, progress.rate < 10 ? 1 : 0) : ""],
    ["a step takes", live ? seconds(progress.step_seconds || undefined) : ""],
    ["time left", live ? seconds(progress.seconds_left) : ""],
    ["took", live ? "" : seconds(job.newest - job.began)],
    ["restarts", world.restarts ? number(world.restarts) : ""],
  ];
  keep($("figures"), shown.filter(([, value]) => value !== "" && value !== undefined), ([name]) => name, row => row.join(), ([name, value, more]) =>
    make("div", {}, make("dt", {}, name), make("dd", {}, String(value), more ? make("small", {}, ` ${more}`) : null)));
  $("progress").value = steps ? committed / steps : sum("done") / (sum("shards") || 1);
  $("progress").hidden = !steps && !leases.length;
}

let asking = false;

/** In a secured cluster looking needs the token too. */
async function login() {
  if (asking || (await fetch("login")).status !== 401) return;
  asking = true;
  const answer = await withToken(token => fetch("login", { headers: { Authorization: `Bearer ${token}` } })).finally(() => asking = false);
  if (answer) look(new URLSearchParams(location.search).get("job") ?? "", connection);
}

function connection(stands, refused) {
  if (refused) login().catch(() => {}); // the stream is tried again, and so is this
  say($("connection"), stands ? "" : "The monitor does not answer; trying again. What is shown is what was known last.");
}

$("jobs").addEventListener("change", event => {
  history.replaceState(null, "", `?${new URLSearchParams({ job: event.target.value })}`);
  look(event.target.value, connection);
});
on(["state", "reason", "job"], head);
on(["jobs", "job"], jobs);
on(["progress", "world", "live", "newest", "leases"], figures);
look(new URLSearchParams(location.search).get("job") ?? "", connection);
