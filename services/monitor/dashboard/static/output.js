// Displays the latest output of a worker, which the monitor fetches from the worker's agent.

import { fetchOrPrompt } from "./actions.js";
import { $, make } from "./elements.js";
import { job, on } from "./job_state.js";

const POLL_INTERVAL = 2000; // Milliseconds.
let worker = "", of = "", timer = 0;

/** Toggle the panel that follows the output of a worker. */
export function output(name) {
  clearTimeout(timer);
  const panel = $("output");
  if (worker === name) { worker = ""; panel.hidden = true; return; }
  [worker, of] = [name, job.job];
  panel.hidden = false;
  panel.replaceChildren(make("div", { class: "title" }, make("h3", {}, `Output of ${name}`), make("button", { type: "button", click: () => output(name) }, "close")),
    make("pre", { tabindex: 0, "aria-label": `last lines of ${name}` }, "…"));
  panel.scrollIntoView({ block: "nearest" });
  read(name);
}

async function read(name) {
  const response = await fetchOrPrompt(`output?${new URLSearchParams({ job: job.job, worker: name })}`);
  if (worker !== name) return;
  const lines = $("output").querySelector("pre");
  const text = response ? await response.text() : "Worker output requires the access token. Open the output again to enter it.";
  const atEnd = lines.scrollTop + lines.clientHeight >= lines.scrollHeight - 4 || lines.textContent === "…";
  if (lines.textContent !== text) lines.textContent = text || "No output.";
  if (atEnd) lines.scrollTop = lines.scrollHeight;
  if (response?.ok && job.live) timer = setTimeout(() => read(name), POLL_INTERVAL);
}

on(["job"], () => { if (worker && of !== job.job) output(worker); });
