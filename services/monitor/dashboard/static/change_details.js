// The details of one membership change: its detection, the decision and the recovery, displayed as a waterfall.

import { $, clock, draw, make, seconds, table } from "./elements.js";
import { fetchJson, job, on } from "./job_state.js";

let selected = null, siblings = [], rendered = "";

/** Return the generation whose details are open, or null. */
export const selectedGeneration = () => selected;

/** Toggle the details of a marker. If it stands for several changes, open the first one of kind `mostSevere`. */
export function open(changes, mostSevere) {
  const generations = changes.map(change => change.generation);
  if (generations.includes(selected)) return close();
  siblings = generations;
  choose(changes.find(change => change.kind === mostSevere).generation);
}

function choose(generation) {
  [selected, rendered] = [generation, ""];
  refresh();
}

function close() {
  [selected, rendered] = [null, ""];
  $("change").hidden = true;
}

/** Fetch and render the spans of the selected change. Recent changes are fetched again, because spans can arrive late. */
async function refresh() {
  const generation = selected, change = job.changes?.[generation];
  if (!change) return close();
  const signature = JSON.stringify(change);
  if (signature === rendered && job.latest - change.time > 30) return;
  rendered = signature;
  let spans = [];
  try {
    spans = await fetchJson("change", { generation });
  } catch { /* If the monitor is unreachable, show the heading without the spans. */ }
  if (generation === selected) render(generation, change, spans);
}

function render(generation, change, spans) {
  const panel = $("change");
  panel.hidden = false;
  panel.dataset.kind = change.kind;
  const at = siblings.indexOf(generation);
  const navButton = (name, to) => siblings[to] && make("button", { type: "button", click: () => choose(siblings[to]) }, name);
  const after = change.recovered === undefined ? "" : `, next step committed after ${seconds(change.recovered)}`;
  const step = job.mode === "ring" ? `, step ${change.step}` : "";
  const trace = change.trace && job.mode === "ring" ? `, trace ${change.trace.slice(0, 8)}` : "";
  const focus = panel.contains(document.activeElement) && document.activeElement.textContent;
  panel.replaceChildren(
    make("h3", {}, make("span", {}, change.reason || "first generation"),
      make("span", {}, navButton("previous", at - 1), navButton("next", at + 1), make("button", { type: "button", click: closeAndRefocus }, "close"))),
    make("p", { class: "soft" }, `${clock(change.time)}${step}, generation ${generation}${after}${trace}`),
    make("div", { class: "scroll" }, waterfall(spans, change.reason)));
  if (focus) [...panel.querySelectorAll("button")].find(button => button.textContent === focus)?.focus();
}

function closeAndRefocus() {
  const mark = document.querySelector("#marks [aria-expanded=true]"), at = [...$("marks").children].indexOf(mark);
  if (mark) mark.click(); else close();
  $("marks").children[at]?.focus(); // The click replaced the marker's element.
}

/** Return a table with one row per span, in which a bar shows the span's start and duration. */
function waterfall(spans, reason) {
  const element = make("table", { class: "waterfall", "aria-label": "Stages of the membership change" });
  if (!spans.length) return element;
  const begin = Math.min(...spans.map(span => span.begin)), end = Math.max(...spans.map(span => span.end));
  const duration = Math.max(end - begin, .001);
  const bar = span => {
    const x = (span.begin - begin) / duration * 100, width = Math.max((span.end - span.begin) / duration * 100, .8);
    return draw("svg", { "aria-hidden": "true", viewBox: "0 0 100 10", preserveAspectRatio: "none" },
      draw("rect", { x: Math.min(x, 99.2), y: 1, width, height: 8, rx: .6 }));
  };
  table(element, [
    ["stage", span => span.stage], ["source", span => span.source], ["", bar],
    ["start", span => seconds(span.begin - begin) || "0", "number"], ["duration", span => span.end - span.begin > .0005 ? seconds(span.end - span.begin) : "", "number"],
    ["", span => span.note],
  ], spans.map((span, i) => ({ ...span, i, note: span.message === reason || spans.findIndex(other => other.message === span.message) < i ? "" : span.message })), span => span.i);
  [...element.tBodies[0].rows].forEach((row, i) => row.classList.toggle("failed", spans[i].failed));
  return element;
}

on(["changes", "latest"], () => { if (selected) refresh(); });
document.addEventListener("keydown", event => { if (event.key === "Escape" && selected && !$("dialog").open) closeAndRefocus(); });
