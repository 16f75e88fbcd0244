// One change of the world: who saw it, who decided, who computes what, how the ring went on; as a waterfall.

import { $, clock, draw, make, seconds, table } from "./elements.js";
import { ask, job, on } from "./job_state.js";

let shown = null, others = [], told = "";

/** The generation that is shown, or null. */
export const opened = () => shown;

/** Show a change; of several that lie together the gravest, with a way to the others. Shown already: close it. */
export function open(changes, gravest) {
  const generations = changes.map(change => change.generation);
  if (generations.includes(shown)) return close();
  others = generations;
  choose(changes.find(change => change.kind === gravest).generation);
}

function choose(generation) {
  [shown, told] = [generation, ""];
  tell();
}

function close() {
  [shown, told] = [null, ""];
  $("change").hidden = true;
}

/** What led to it and what followed; asked for again while more comes in. */
async function tell() {
  const generation = shown, change = job.changes?.[generation];
  if (!change) return close();
  const looks = JSON.stringify(change);
  if (looks === told && job.newest - change.time > 30) return;
  told = looks;
  let spans = [];
  try {
    spans = await ask("change", { generation });
  } catch { /* the monitor is away: the head is known */ }
  if (generation === shown) draws(generation, change, spans);
}

function draws(generation, change, spans) {
  const place = $("change");
  place.hidden = false;
  place.dataset.kind = change.kind;
  const at = others.indexOf(generation);
  const go = (name, to) => others[to] && make("button", { type: "button", click: () => choose(others[to]) }, name);
  const after = change.recovered === undefined ? "" : `, the next step was committed after ${seconds(change.recovered)}`;
  const trace = change.trace ? `, trace ${change.trace.slice(0, 8)} (reknit debug trace has its spans)` : "";
  const focus = place.contains(document.activeElement) && document.activeElement.textContent;
  place.replaceChildren(
    make("h3", {}, make("span", {}, change.reason || "the first world"),
      make("span", {}, go("earlier", at - 1), go("later", at + 1), make("button", { type: "button", click: shut }, "close"))),
    make("p", { class: "soft" }, `${clock(change.time)}, step ${change.step}, generation ${generation}${after}${trace}`),
    make("div", { class: "scroll" }, waterfall(spans, change.reason)));
  if (focus) [...place.querySelectorAll("button")].find(button => button.textContent === focus)?.focus();
}

function shut() {
  const mark = document.querySelector("#marks [aria-expanded=true]"), at = [...$("marks").children].indexOf(mark);
  if (mark) mark.click(); else close();
  $("marks").children[at]?.focus(); // it was made anew
}

/** Lines in the order of their beginning, with a bar where and how long each was. */
function waterfall(spans, reason) {
  const element = make("table", { class: "waterfall", "aria-label": "what happened, in order" });
  if (!spans.length) return element;
  const begin = Math.min(...spans.map(span => span.begin)), end = Math.max(...spans.map(span => span.end));
  const whole = Math.max(end - begin, .001);
  const bar = span => {
    const x = (span.begin - begin) / whole * 100, width = Math.max((span.end - span.begin) / whole * 100, .8);
    return draw("svg", { "aria-hidden": "true", viewBox: "0 0 100 10", preserveAspectRatio: "none" },
      draw("rect", { x: Math.min(x, 99.2), y: 1, width, height: 8, rx: .6 }));
  };
  table(element, [
    ["", span => span.what], ["by", span => span.who], ["", bar],
    ["after", span => seconds(span.begin - begin) || "0", "number"], ["took", span => span.end - span.begin > .0005 ? seconds(span.end - span.begin) : "", "number"],
    ["", span => span.told],
  ], spans.map((span, i) => ({ ...span, i, told: span.said === reason || spans.findIndex(other => other.said === span.said) < i ? "" : span.said })), span => span.i);
  [...element.tBodies[0].rows].forEach((row, i) => row.classList.toggle("wrong", spans[i].wrong));
  return element;
}

on(["changes", "newest"], () => { if (shown) tell(); });
document.addEventListener("keydown", event => { if (event.key === "Escape" && shown && !$("dialog").open) shut(); });
