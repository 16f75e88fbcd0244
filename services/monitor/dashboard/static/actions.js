// The actions that a user can request for the job. Each needs a confirmation and the access token.

import { $, count, make, number } from "./elements.js";
import { job, on } from "./job_state.js";
import { fetchWithToken, saveToken, tokenOf } from "./token.js";

/** Like `fetch`, but prompt for the access token if the saved one is not sufficient. Return null if the user cancels. */
export async function fetchOrPrompt(url, options) {
  let response = await fetchWithToken(url, options);
  let reason = "This needs the dashboard's access token. The URL in a job's log only permits viewing.";
  while (response.status === 401) {
    const values = await dialog("Access token required", [
      make("p", {}, reason),
      make("p", {}, "To print a URL with the token, run ", make("code", {}, "reknit dashboard"), " in a terminal on the monitor's machine."),
      make("p", {}, "Under Compose or Kubernetes, run ", make("code", {}, "cat /var/lib/reknit/monitor.token"), " in the monitor's container instead."),
      make("label", {}, "Token or URL", make("input", { type: "password", name: "token", required: "", pattern: "[ -~]+", autocomplete: "off" })),
    ], "Continue");
    if (!values) return null;
    const entered = values.get("token").trim();
    const token = tokenOf(entered) ?? entered;
    response = await fetchWithToken(url, options, token);
    if (response.status !== 401) saveToken(token); // A mistake must not replace a token that permits viewing.
    reason = "The token was rejected. The monitor may have restarted with a different token.";
  }
  return response;
}

/** Show a modal dialog. Resolve to its form data, or to null if the user cancels. */
function dialog(title, parts, confirmLabel, danger = false) {
  const element = $("dialog");
  const form = make("form", { method: "dialog" }, make("h2", { id: "dialog-title" }, title), ...parts, make("footer", {},
    make("button", { type: "button", click: () => element.close() }, "Cancel"), make("button", { class: danger ? "main danger" : "main", value: "yes" }, confirmLabel)));
  element.replaceChildren(form);
  element.returnValue = "";
  element.showModal();
  return new Promise(resolve => element.addEventListener("close", () => resolve(element.returnValue === "yes" ? new FormData(form) : null), { once: true }));
}

async function submit(body) {
  const response = await fetchOrPrompt("ask", {
    method: "POST", headers: { "Content-Type": "application/json" }, body: JSON.stringify({ job: job.job, ...body }),
  });
  if (!response) return;
  const result = await response.json().catch(() => ({ error: `The monitor returned HTTP status ${response.status}.` }));
  if (result.error) await dialog("Request failed", [make("p", {}, result.error), result.hint ? make("p", { class: "soft" }, result.hint) : ""], "OK");
  else $("connection").textContent = result.message;
}

export async function drain(target) {
  const slots = job.workers?.[target]?.slots;
  const text = `${target} will leave after the current step${slots ? `, and the other workers will take over its ${count(slots, "slot")}` : ""}. No work is lost.`;
  if (await dialog(`Drain ${target}?`, [make("p", {}, text)], "Drain")) submit({ action: "drain", target });
}

async function scale() {
  const now = (job.ring ?? []).length - (job.world?.spares ?? 0);
  const values = await dialog("Scale the job", [
    make("p", {}, `The job has ${count(now, "worker")}${job.slots ? `, and can use at most ${job.slots} (one per slot)` : ""}. In restart mode, scaling restarts all ranks.`),
    make("label", {}, "Number of workers, excluding spares", make("input", { type: "number", name: "workers", min: 1, max: job.slots || null, value: now || 1, required: "" })),
  ], "Scale");
  if (values) submit({ action: "scale", workers: Number(values.get("workers")) });
}

async function checkpoint() {
  const text = `The state at step ${number(job.progress?.committed)}, or shortly after it, will be saved while training continues.`;
  if (await dialog("Save a checkpoint now?", [make("p", {}, text)], "Save")) submit({ action: "checkpoint" });
}

async function stop() {
  const text = "The workers will exit. In ring mode, or with reknit.State or an attached Trainer, they first save a final checkpoint, from which the job can resume.";
  if (await dialog(`Stop ${job.job}?`, [make("p", {}, text)], "Stop the run", true)) submit({ action: "stop" });
}

on(["live"], () => $("actions").replaceChildren(...(job.live ? [
  make("button", { type: "button", click: checkpoint }, "Checkpoint"),
  make("button", { type: "button", click: scale }, "Scale"),
  make("button", { type: "button", class: "danger", click: stop }, "Stop"),
] : [])));
