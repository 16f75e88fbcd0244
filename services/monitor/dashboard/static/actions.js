// The actions that a user can request for the job. Each needs a confirmation and the access token.

import { $, count, make, number, setText, syncChildren, withCode } from "./elements.js";
import { canAct, job, on } from "./job_state.js";
import { fetchWithToken, saveToken, tokenOf } from "./token.js";

const NOTICE_DURATION = 10000; // Milliseconds.
let noticeTimer = 0, lastDialog = Promise.resolve();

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
    else if ((await fetchWithToken("runs", {}, token)).status !== 401) reason = "That token only permits viewing. This needs the access token.";
    else reason = "The token was rejected. The monitor may have restarted with a different token.";
  }
  return response;
}

/** Show a modal dialog. Resolve to its form data, or to null if the user cancels. */
function dialog(...options) {
  // If a dialog replaced an open one, a click on its button would also confirm the earlier dialog.
  return lastDialog = lastDialog.then(() => showDialog(...options));
}

function showDialog(title, parts, confirmLabel, danger = false) {
  const element = $("dialog");
  const form = make("form", { method: "dialog" }, make("h2", { id: "dialog-title" }, title), ...parts, make("footer", {},
    make("button", { type: "button", click: () => element.close() }, "Cancel"), make("button", { class: danger ? "main danger" : "main", value: "yes" }, confirmLabel)));
  element.replaceChildren(form);
  element.returnValue = "";
  element.showModal();
  return new Promise(resolve => element.addEventListener("close", () => resolve(element.returnValue === "yes" ? new FormData(form) : null), { once: true }));
}

function notify(text, duration) {
  clearTimeout(noticeTimer);
  setText($("notice"), text);
  if (duration) noticeTimer = setTimeout(() => notify(""), duration);
}

/** Send a request. Resolve to { message }, or to { error, hint }. */
async function send(body) {
  try {
    const response = await fetchOrPrompt("ask", { method: "POST", headers: { "Content-Type": "application/json" }, body: JSON.stringify(body) });
    if (!response) return { message: "Nothing was requested, because the access token is required." };
    return await response.json().catch(() => ({ error: `The monitor returned HTTP status ${response.status}.` }));
  } catch {
    return { error: "The monitor did not respond.", hint: "The request may not have arrived. Check `reknit status` before you repeat it." };
  }
}

/** Request an action if the user confirms the dialog, whose fields are numbers that the request includes. */
async function request(action, ...dialogOptions) {
  const subject = { job: job.job, run: job.run }; // The page can move on to another job or run while the dialog is open.
  const values = await dialog(...dialogOptions);
  if (!values) return;
  notify("Sending the request…");
  const fields = Object.fromEntries([...values].map(([name, value]) => [name, Number(value)]));
  const { message = "", error, hint } = await send({ ...subject, ...action, ...fields });
  notify(message, NOTICE_DURATION);
  if (error) await dialog("Request failed", [make("p", {}, ...withCode(error)), make("p", { class: "soft" }, ...withCode(hint ?? ""))], "OK");
}

export function drain(target) {
  const slots = job.workers?.[target]?.slots;
  const text = job.mode === "ring" ?
    `${target} will leave after the current step, and the other workers will take over its ${slots ? count(slots, "slot") : "work"}.` :
    `If ${target} is training, all ranks will restart without it. With reknit.State or an attached Trainer, no work is lost. Any other script starts again.`;
  request({ action: "drain", target }, `Drain ${target} of ${job.job}?`, [make("p", {}, text)], "Drain");
}

function scale() {
  const now = (job.world?.members ?? []).length - (job.world?.spares ?? 0);
  request({ action: "scale" }, `Scale ${job.job}`, [
    make("p", {}, `The job has ${count(now, "worker")}${job.slots ? `, and can use at most ${job.slots} (one per slot)` : ""}.${job.mode === "ring" ? "" : " Scaling restarts all ranks."}`),
    make("label", {}, "Number of workers, excluding spares", make("input", { type: "number", name: "workers", min: 1, max: job.slots || null, value: now || 1, required: "" })),
  ], "Scale");
}

function checkpoint() {
  const step = job.progress?.committed;
  const text = step === undefined ? "The script has not reported a step. reknit can save only in a loop of reknit.State or an attached Trainer." :
    `The state at step ${number(step)}, or shortly after it, will be saved while training continues.`;
  request({ action: "checkpoint" }, `Save a checkpoint of ${job.job} now?`, [make("p", {}, text)], "Save");
}

function stop() {
  const text = "The workers will exit. In ring mode, or with reknit.State or an attached Trainer, they first save a final checkpoint, from which the job can resume.";
  request({ action: "stop" }, `Stop ${job.job}?`, [make("p", {}, text)], "Stop the run", true);
}

const BUTTONS = [["Checkpoint", checkpoint], ["Scale", scale], ["Stop", stop, "danger"]];
on(["live", "is_disconnected", "stored_at"], () => syncChildren($("actions"), canAct() ? BUTTONS : [], ([label]) => label, () => "", ([label, click, style]) =>
  make("button", { type: "button", class: style, click }, label)));
