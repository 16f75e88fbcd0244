// What the monitor has to say, and what the run could go on from.

import { silence } from "./actions.js";
import { $, bytes, clock, count, keep, make, number, say } from "./elements.js";
import { job, on } from "./job_state.js";

const LOOKS = { critical: "lost", warning: "warn" };
const SHOWN = 5;

function alerts() {
  const raised = Object.entries(job.alerts ?? {});
  const list = raised.length ? raised : [["", null]];
  keep($("alerts"), list, ([key]) => key, ([, alert]) => JSON.stringify(alert), ([, alert]) => alert ? make("li", {},
    make("b", { class: LOOKS[alert.severity] }, alert.alert), alert.subject && alert.subject !== job.job ? ` ${alert.subject}: ` : ": ", alert.reason,
    alert.silenced_until > Date.now() / 1000 ? make("span", { class: "soft" }, ` (silenced until ${clock(alert.silenced_until)})`) :
    job.live ? make("button", { type: "button", "data-act": "silence", click: () => silence(alert) }, "silence") : null,
    alert.suggestion ? make("small", {}, alert.suggestion) : null) : make("li", { class: "soft" }, "nothing to say"));
}

function checkpoints() {
  const saved = Object.entries(job.checkpoints ?? {}).sort(([, a], [, b]) => b.time - a.time).slice(0, SHOWN);
  const { in_flight: underway, failed } = job.checkpoint ?? {};
  const rows = [
    ...(failed ? [["failed", { said: `the newest one failed: ${failed}` }]] : []),
    ...(underway && job.live ? [["underway", { said: `${underway} is being written` }]] : []),
    ...saved,
  ];
  keep($("checkpoints"), rows.length ? rows : [["", {}]], ([key]) => key, ([, one]) => JSON.stringify(one), ([key, one]) => one.step === undefined ?
    make("li", { class: key === "failed" ? "warn" : "soft" }, one.said ?? "no checkpoint yet") :
    make("li", { title: one.path }, make("b", {}, `step ${number(one.step)}`), ` at ${clock(one.time)}, ${bytes(one.bytes)}`,
      key.startsWith(`${job.run}-`) ? null : make("span", { class: "soft" }, ", of an earlier run")));
}

function ledger() {
  const { progress: { committed = 0, computed_again: again = 0 } = {}, compared = 0, mode } = job;
  if (mode !== "ring") return say($("ledger"), "Restart mode does not track steps or samples, so there is no ledger.");
  const audited = compared ? `, ${count(compared, "slot")} computed twice and found equal` : "";
  say($("ledger"), committed ? `The ledger has ${count(committed, "step")}: ${count(again, "slot")} computed again after deaths${audited}. Proof: reknit ledger verify` : "");
}

on(["alerts", "live"], alerts);
on(["checkpoints", "checkpoint", "live"], checkpoints);
on(["progress", "compared"], ledger);
