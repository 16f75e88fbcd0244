// The job's active alerts, its latest checkpoints, and the summary of its sample ledger.

import { $, bytes, clock, count, syncChildren, make, number, setText, withCode } from "./elements.js";
import { job, on } from "./job_state.js";

const SEVERITY_CLASSES = { critical: "lost", warning: "warn" };
const MAX_CHECKPOINTS = 5;

function alerts() {
  const raised = Object.entries(job.alerts ?? {});
  const list = raised.length ? raised : [["", null]];
  const none = job.services?.monitor === false ? "Unknown, because the monitor is missing." :
    (job.state ?? "unknown") === "unknown" ? "Unknown, because the job's state is unknown." : "No active alerts.";
  syncChildren($("alerts"), list, ([key]) => key, ([, alert]) => JSON.stringify(alert ?? none), ([, alert]) => alert ? make("li", {},
    make("b", { class: SEVERITY_CLASSES[alert.severity] }, alert.alert), alert.subject && alert.subject !== job.job ? ` ${alert.subject}: ` : ": ", ...withCode(alert.reason),
    alert.suggestion ? make("small", {}, ...withCode(alert.suggestion)) : null) : make("li", { class: "soft" }, none));
}

function checkpoints() {
  const saved = Object.entries(job.checkpoints ?? {}).sort(([, a], [, b]) => b.time - a.time).slice(0, MAX_CHECKPOINTS);
  const { requested, failed } = job.checkpoint ?? {};
  const rows = [
    ...(failed ? [["failed", { message: `The latest checkpoint failed: ${failed}` }]] : []),
    ...(requested && job.live ? [["pending", { message: "A checkpoint has been requested…" }]] : []),
    ...saved,
  ];
  syncChildren($("checkpoints"), rows.length ? rows : [["", {}]], ([key]) => key, ([, entry]) => JSON.stringify(entry), ([key, entry]) => entry.step === undefined ?
    make("li", { class: key === "failed" ? "warn" : "soft" }, entry.message ?? "No checkpoints yet.") :
    make("li", { title: entry.path }, make("b", {}, `step ${number(entry.step)}`), ` at ${clock(entry.time)}, ${bytes(entry.bytes)}`,
      key.startsWith(`${job.run}-`) ? null : make("span", { class: "soft" }, ", from an earlier run")));
}

function ledger() {
  const { progress: { committed = 0, computed_again: recomputed = 0 } = {}, compared = 0 } = job;
  const verified = compared ? `, ${count(compared, "slot")} verified by redundant computation` : "";
  const first = job.first_recorded_step;
  const rest = first ? `The ledger lacks the first ${count(first, "step")}, because it has started again with a new broker.` : "To check the ledger, run reknit ledger verify.";
  setText($("ledger"), first === undefined ? "" : `${count(committed - first, "step")} recorded, ${count(recomputed, "slot")} recomputed after failures${verified}. ${rest}`);
}

on(["alerts", "services", "state"], alerts);
on(["checkpoints", "checkpoint", "live"], checkpoints);
on(["progress", "compared", "first_recorded_step"], ledger);
