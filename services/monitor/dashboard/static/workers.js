// The tables of workers, nodes and reduction servers. Unhealthy workers are listed first, and long tables are truncated.

import { drain } from "./actions.js";
import { $, bytes, make, number, setText, seconds, short, table, withCode } from "./elements.js";
import { canAct, isCurrent, job, on } from "./job_state.js";
import { output } from "./output.js";
import { isUnhealthy, noteOf, stateOf, statusOf } from "./ring.js";

const MAX_ROWS = 30;
const inOrder = new Intl.Collator("en", { numeric: true }).compare; // Sorts node2 before node10.
let all = false;

/** Return a predicate that tests whether a text contains all the words in the search box. */
function searchFilter() {
  const words = $("find").value.toLowerCase().split(/\s+/).filter(Boolean);
  return text => !words.length || words.every(word => text.toLowerCase().includes(word));
}

const button = (name, label, click) => make("button", { type: "button", "data-act": name, "aria-label": label, click }, name);

function workers() {
  const matches = searchFilter(), place = new Map((job.world?.members ?? []).map((name, i) => [name, i]));
  const weight = ([name, w]) => (w.is_earlier || (w.state === "finished" && !place.has(name)) ? 3 : isUnhealthy(w) ? 0 : statusOf(w, name) === "active" ? 2 : 1) * 1e6 + (place.get(name) ?? 1e5);
  const rows = Object.entries(job.workers ?? {})
    .filter(([name, w]) => matches(`${name} ${w.node ?? ""} ${w.state}`))
    .sort((a, b) => weight(a) - weight(b) || inOrder(a[0], b[0]));
  const shown = all ? rows : rows.slice(0, MAX_ROWS);
  table($("workers"), [
    ["worker", ([name]) => name],
    ["node", ([, w]) => w.node],
    ["state", ([, w]) => [w.stuck || stateOf(w) + (w.phase && isCurrent() && job.mode === "ring" ? `, ${w.phase}${w.in_phase ? ` for ${seconds(w.in_phase)}` : ""}` : ""), isUnhealthy(w) ? "lost" : null]],
    ["slots", ([, w]) => number(w.slots), "number ring-only"],
    ["time per slot", ([, w]) => seconds(w.compute_seconds), "number ring-only"],
    ["memory", ([, w]) => bytes(w.rss), "number"],
    ["", ([, w]) => w.silent ? [`no heartbeat for ${seconds(w.silent)}`, "warn"] : [make("span", {}, ...withCode(noteOf(w))), "soft"]],
    ["", ([name, w]) => make("span", {}, button("output", `output of ${name}`, () => output(name)),
      canAct() && place.has(name) && w.state !== "leaving" && button("drain", `drain ${name}`, () => drain(name))), "number"],
  ], shown, ([name]) => name);
  const rest = rows.length - shown.length;
  const more = $("more-workers");
  more.hidden = !rest && !all && rows.length > 0;
  if (!rows.length) setText(more, "No workers found.");
  else if (!more.hidden) {
    const text = all ? "show fewer" : `show ${number(rest)} more`;
    if (more.textContent !== text) more.replaceChildren(make("button", { type: "button", click: () => { all = !all; workers(); } }, text));
  }
}

function nodes() {
  const matches = searchFilter(), rows = Object.entries(job.nodes ?? {}).filter(([name, node]) => matches(`${name} ${node.host ?? ""}`))
    .sort(([a, x], [b, y]) => y.up - x.up || inOrder(a, b)).slice(0, all ? undefined : MAX_ROWS);
  table($("nodes"), [
    ["node", ([name]) => name],
    ["host", ([, n]) => n.host],
    ["state", ([, n]) => n.silent ? [`no heartbeat for ${seconds(n.silent)}`, "lost"] : n.up ? (job.state === "unknown" ? "unknown" : "up") : [`left${n.left ? `: ${n.left}` : ""}`, "soft"]],
    ["workers", ([, n]) => number(n.workers), "number"],
    ["load", ([, n]) => short(n.load, 2), "number"],
    ["free memory", ([, n]) => bytes(n.memory_free), "number"],
    ["restarts", ([, n]) => n.restarts ? number(n.restarts) : "", "number"],
    ["", ([, n]) => [Object.entries(n.labels ?? {}).map(pair => pair.join("=")).join(", "), "soft"]],
    ["", ([name, n]) => canAct() && n.up && button("drain", `drain node ${name}`, () => drain(name)) || "", "number"],
  ], rows, ([name]) => name);
}

function servers() {
  const rows = [...job.servers ?? []].sort((a, b) => inOrder(a.server, b.server));
  $("servers-section").hidden = !rows.length;
  if (!rows.length) return;
  table($("servers"), [
    ["server", s => s.server],
    ["address", s => s.address],
    ["state", s => ["up", "draining"].includes(s.state) ? stateOf(s) : [s.state, "lost"]],
    ["share", s => s.share, "number"],
    ["chunks", s => number(s.chunks), "number"],
  ], rows, s => s.server);
  setText($("reduction"), job.reduction.reason ? `Reason for these shares: ${job.reduction.reason}` : "");
}

$("find").addEventListener("input", () => { workers(); nodes(); });
on(["workers", "world", "alerts", "live", "state", "is_disconnected", "stored_at"], workers);
on(["nodes", "live", "state", "is_disconnected", "stored_at"], nodes);
on(["servers", "reduction", "state"], servers);
