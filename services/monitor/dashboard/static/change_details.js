// The details of one membership change: its reason, its workers and the duration of the recovery.

import { $, clock, generation as nameOf, make, seconds, withCode } from "./elements.js";
import { job, on } from "./job_state.js";

let selected = null, siblings = [];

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
  selected = generation;
  render();
}

function close() {
  selected = null;
  $("change").hidden = true;
}

function render() {
  const generation = selected, change = job.worlds?.[generation];
  if (!change) return close();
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
    make("h3", {}, make("span", {}, ...withCode(change.reason || "first generation")),
      make("span", {}, navButton("previous", at - 1), navButton("next", at + 1), make("button", { type: "button", click: closeAndRefocus }, "close"))),
    make("p", { class: "soft" }, `${clock(change.time)}${step}, ${nameOf(change.generation)}${after}${trace}`),
    ...["removed", "added"].filter(key => change[key]).map(key => make("p", {}, `${key}: ${change[key]}`)));
  if (focus) [...panel.querySelectorAll("button")].find(button => button.textContent === focus)?.focus();
}

function closeAndRefocus() {
  const mark = document.querySelector("#marks [aria-expanded=true]"), at = [...$("marks").children].indexOf(mark);
  if (mark) mark.click(); else close();
  $("marks").children[at]?.focus(); // The click replaced the marker's element.
}

on(["worlds"], () => { if (selected) render(); });
document.addEventListener("keydown", event => { if (event.key === "Escape" && selected && !$("dialog").open) closeAndRefocus(); });
