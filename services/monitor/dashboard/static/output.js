// Displays the latest output of a worker, which the monitor fetches from the worker's agent.

import { fetchOrPrompt } from "./actions.js";
import { $, make, setText } from "./elements.js";
import { job, on } from "./job_state.js";

const POLL_INTERVAL = 2000; // Milliseconds.
let worker = "", of = "", timer = 0;

/** Toggle the panel that follows the output of a worker. */
export function output(name) {
  clearTimeout(timer);
  const panel = $("output");
  if (worker === name) return close();
  [worker, of] = [name, job.job];
  const lines = make("pre", { tabindex: 0, "aria-label": `last lines of ${name}` }, "…"), problem = make("p", { class: "warn", role: "status" });
  panel.hidden = false;
  panel.replaceChildren(make("div", { class: "title" }, make("h3", {}, `Output of ${name}`), make("button", { type: "button", click: () => output(name) }, "close")),
    make("p", { class: "soft" }, "Earlier lines are in ", make("code", {}, `jobs/${of}/logs/${name}.log`), ", in the state directory of the worker's node."), problem, lines);
  panel.scrollIntoView({ block: "nearest" });
  read(`output?${new URLSearchParams({ job: of, worker: name })}`, lines, problem);
}

function close() {
  const panel = $("output"), opener = $("workers").querySelector(`[aria-label="output of ${CSS.escape(worker)}"]`);
  if (panel.contains(document.activeElement)) (opener ?? $("find")).focus();
  worker = "";
  panel.hidden = true;
  panel.replaceChildren();
}

/** Fill `lines` from `url` for as long as the panel contains that element. */
async function read(url, lines, problem) {
  try {
    if (job.is_disconnected && job.outcome) return setText(problem, "The job has ended, and its monitor has exited.");
    const response = await fetchOrPrompt(url);
    if (!response) return setText(problem, "Worker output requires the access token. Open the output again to enter it.");
    const text = await response.text();
    if (!response.ok) throw new Error(text);
    const atEnd = lines.scrollTop + lines.clientHeight >= lines.scrollHeight - 4 || lines.textContent === "…";
    setText(lines, text || "No output.");
    if (atEnd) lines.scrollTop = lines.scrollHeight;
    setText(problem, "");
  } catch (error) {
    if (!job.outcome || !(error instanceof TypeError)) setText(problem, `Failed to read the output (${error.message}). Retrying.`);
  }
  if (lines.isConnected && !job.is_copy) timer = setTimeout(() => read(url, lines, problem), POLL_INTERVAL);
}

on(["job"], () => { if (worker && of !== job.job) output(worker); });
