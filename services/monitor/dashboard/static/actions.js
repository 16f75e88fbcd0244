// What one can ask of the job: each is confirmed first, and needs the page's token.

import { $, count, make, number } from "./elements.js";
import { job, on } from "./job_state.js";

const KEPT = "reknit token"; // for this tab only

// The link that `reknit page` prints has the token behind the #, which no browser sends to a server, and no log has.
const given = new URLSearchParams(location.hash.slice(1)).get("token");
if (given) {
  sessionStorage.setItem(KEPT, given);
  history.replaceState(null, "", location.pathname + location.search);
}

/** Do a request with the token; if it is missing or wrong, ask for it. Gives the answer, or null if nobody has a token. */
export async function withToken(request) {
  for (;;) {
    const token = sessionStorage.getItem(KEPT);
    const answer = token ? await request(token) : null;
    if (answer && answer.status !== 401) return answer;
    const said = await dialog("The page's token", [
      make("p", {}, answer ? "The monitor knows another token: it may have been started anew." : "Only who has the token may act on a job, read what its workers write, or see a secured cluster."),
      make("p", {}, "On the machine of the monitor, ", make("code", {}, "reknit page"), " prints it."),
      make("label", {}, "Token", make("input", { type: "password", name: "token", required: "", autocomplete: "off" })),
    ], "Go on");
    if (!said) return null;
    sessionStorage.setItem(KEPT, said.get("token").trim());
  }
}

/** Ask something, and wait for the answer: the form's data, or null if somebody has thought better of it. */
function dialog(title, parts, yes, grave = false) {
  const element = $("dialog");
  const form = make("form", { method: "dialog" }, make("h2", { id: "dialog-title" }, title), ...parts, make("footer", {},
    make("button", { type: "button", click: () => element.close() }, "Cancel"), make("button", { class: grave ? "main grave" : "main", value: "yes" }, yes)));
  element.replaceChildren(form);
  element.returnValue = "";
  element.showModal();
  return new Promise(resolve => element.addEventListener("close", () => resolve(element.returnValue === "yes" ? new FormData(form) : null), { once: true }));
}

async function act(body) {
  const answer = await withToken(token => fetch("ask", {
    method: "POST", headers: { Authorization: `Bearer ${token}`, "Content-Type": "application/json" }, body: JSON.stringify({ job: job.job, ...body }),
  }));
  if (!answer) return;
  const told = await answer.json().catch(() => ({ error: `the monitor answers ${answer.status}` }));
  if (told.error) await dialog("That is not possible", [make("p", {}, told.error), told.hint ? make("p", { class: "soft" }, told.hint) : ""], "All right");
  else $("connection").textContent = told.said;
}

export async function drain(target) {
  const slots = job.workers?.[target]?.slots;
  const text = `${target} leaves after the step in flight${slots ? `; the others take its ${count(slots, "slot")}` : ""}. Nothing is computed again.`;
  if (await dialog(`Drain ${target}?`, [make("p", {}, text)], "Drain")) act({ what: "drain", target });
}

async function scale() {
  const now = (job.ring ?? []).length - (job.world?.spares ?? 0);
  const said = await dialog("Another number of workers", [
    make("p", {}, `Now ${count(now, "worker")}${job.slots ? `; a step has ${job.slots} slots, one a worker at least` : ""}. Training goes on meanwhile.`),
    make("label", {}, "Workers in all, spares not counted", make("input", { type: "number", name: "workers", min: 1, max: job.slots || null, value: now || 1, required: "" })),
  ], "Scale");
  if (said) act({ what: "scale", workers: Number(said.get("workers")) });
}

async function checkpoint() {
  const text = `The state after step ${number(job.progress?.committed)} or one soon after is written while training goes on.`;
  if (await dialog("Take a checkpoint now?", [make("p", {}, text)], "Take it")) act({ what: "checkpoint" });
}

async function stop() {
  const text = "All workers leave after the step in flight, and a last checkpoint. A new run goes on from it.";
  if (await dialog(`Stop ${job.job}?`, [make("p", {}, text)], "Stop the run", true)) act({ what: "stop" });
}

export async function silence({ alert, subject }) {
  const times = [["for an hour", 3600], ["for eight hours", 28800], ["for a day", 86400]];
  const said = await dialog(`Silence ${alert}?`, [
    make("p", {}, `It stays on this page and on the log. Until the time is over nobody is notified of it${subject ? ` where it is about ${subject}` : ""}.`),
    make("label", {}, "How long", make("select", { name: "seconds" }, ...times.map(([name, value]) => make("option", { value }, name)))),
  ], "Silence");
  if (said) act({ what: "silence", alert, target: subject, seconds: Number(said.get("seconds")) });
}

on(["live"], () => $("actions").replaceChildren(...(job.live ? [
  make("button", { type: "button", click: checkpoint }, "Checkpoint"),
  make("button", { type: "button", click: scale }, "Scale"),
  make("button", { type: "button", class: "grave", click: stop }, "Stop"),
] : [])));
