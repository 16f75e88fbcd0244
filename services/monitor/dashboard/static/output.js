// The last lines that a worker wrote, from the agent of its node.

import { withToken } from "./actions.js";
import { $, make } from "./elements.js";
import { job, on } from "./job_state.js";

const EVERY = 2000; // milliseconds
let worker = "", of = "", timer = 0;

/** Show the output of a worker, and go on with it; shown already: close it. */
export function output(name) {
  clearTimeout(timer);
  const place = $("output");
  if (worker === name) { worker = ""; place.hidden = true; return; }
  [worker, of] = [name, job.job];
  place.hidden = false;
  place.replaceChildren(make("div", { class: "title" }, make("h3", {}, `Output of ${name}`), make("button", { type: "button", click: () => output(name) }, "close")),
    make("pre", { tabindex: 0, "aria-label": `last lines of ${name}` }, "…"));
  place.scrollIntoView({ block: "nearest" });
  read(name);
}

async function read(name) {
  const answer = await withToken(token => fetch(`output?${new URLSearchParams({ job: job.job, worker: name })}`, { headers: { Authorization: `Bearer ${token}` } }));
  if (worker !== name) return;
  const lines = $("output").querySelector("pre");
  const text = answer ? await answer.text() : "This needs the page's token: reknit page prints a link that has it.";
  const atEnd = lines.scrollTop + lines.clientHeight >= lines.scrollHeight - 4 || lines.textContent === "…";
  if (lines.textContent !== text) lines.textContent = text || "It has written nothing.";
  if (atEnd) lines.scrollTop = lines.scrollHeight;
  if (answer?.ok && job.live) timer = setTimeout(() => read(name), EVERY);
}

on(["job"], () => { if (worker && of !== job.job) output(worker); });
