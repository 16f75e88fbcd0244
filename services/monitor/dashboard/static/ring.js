// The ring diagram. A small ring shows the number of slots of each worker, and a large one shows its time per slot.

import { $, count, draw, generation, make, number, setText, seconds, set } from "./elements.js";
import { job, on } from "./job_state.js";

const MAX_LABELED = 16; // Rings with more workers are drawn as unlabeled spokes.
const SIZE = 320, MIDDLE = SIZE / 2;
const spokes = new Map(); // The SVG line of each worker in a large ring, which is reused across updates.
let drawn = "", warned = new Set();

export const isUnhealthy = worker => Boolean(worker.stuck || worker.silent || ["dead", "lost", "refused", "unresponsive"].includes(worker.state));

/** Return a worker's state. Only a final state remains valid while the job's state is unknown. */
export const stateOf = worker => job.state === "unknown" && !["finished", "dead", "lost", "refused"].includes(worker.state) ? "unknown" : worker.state;

export const noteOf = worker => worker.note || (worker.rank === undefined ? "" : `rank ${worker.rank}`);

export function statusOf(worker, name) {
  if (isUnhealthy(worker)) return "unhealthy";
  if (warned.has(name)) return "warned";
  return ["syncing", "leaving", "spare", "unknown"].includes(stateOf(worker)) ? stateOf(worker) : "active";
}

function describe(name, worker) {
  const slots = worker.slots ? `, ${count(worker.slots, "slot")} at ${seconds(worker.compute_seconds)} each` : "";
  return `${name}: ${worker.stuck || stateOf(worker)}${slots}${noteOf(worker) ? `, ${noteOf(worker)}` : ""}`;
}

const position = (i, n, radius) => {
  const angle = 2 * Math.PI * i / n - Math.PI / 2;
  return [MIDDLE + radius * Math.cos(angle), MIDDLE + radius * Math.sin(angle)];
};

function ring() {
  const names = job.world?.members ?? [], workers = names.map(name => job.workers?.[name] ?? { state: "starting" });
  const { world = {}, live } = job, spares = world.spares ?? 0;
  const headcount = names.length ? count(names.length - spares, "worker") + (spares ? ` and ${count(spares, "spare")}` : "") : "";
  const caption = job.state === "unknown" ? "state unknown" : !live ? "not running" : world.awaiting ? `waiting for ${world.awaiting}` : names.length ? generation(world.generation) : "waiting for workers";
  const signature = JSON.stringify([names, workers.map((w, i) => [statusOf(w, names[i]), w.phase, w.slots, w.compute_seconds, noteOf(w)]), caption, headcount]);
  if (signature === drawn) return;
  drawn = signature;
  const shapes = names.length > MAX_LABELED ? largeRing(names, workers) : smallRing(names, workers);
  const text = draw("text", { x: MIDDLE, y: MIDDLE - 6, class: "large" }, live || names.length ? number(names.length - spares) : "–");
  const unit = draw("text", { x: MIDDLE, y: MIDDLE + 16, class: "soft" }, names.length - spares === 1 ? "worker" : "workers");
  const unhealthy = workers.filter(isUnhealthy).length;
  const label = `Ring of ${headcount || "no workers"}${unhealthy ? `, ${unhealthy} unhealthy` : ""}. See the Workers table for details.`;
  $("ring").replaceChildren(
    draw("svg", { viewBox: names.length > MAX_LABELED ? `0 0 ${SIZE} ${SIZE}` : `-90 0 ${SIZE + 180} ${SIZE}`, role: "img", "aria-label": label }, ...shapes, text, unit),
    make("figcaption", {}, caption, names.length > MAX_LABELED ? ". Longer spokes indicate slower workers." : ""));
}

function smallRing(names, workers) {
  const n = names.length, radius = 108, shapes = [];
  for (let i = 0; n > 1 && i < n; i++) {
    const next = (i + 1) % n, [x1, y1] = position(i, n, radius), [x2, y2] = position(next, n, radius);
    const broken = [workers[i], workers[next]].some(w => w.phase === "recover" || isUnhealthy(w));
    shapes.push(draw("path", { class: broken ? "link broken" : "link", d: `M${x1} ${y1}A${radius} ${radius} 0 0 1 ${x2} ${y2}` }));
  }
  names.forEach((name, i) => {
    const worker = workers[i], [x, y] = position(i, n, radius), [tx, ty] = position(i, n, radius + 24);
    const side = tx > MIDDLE + 40 ? "start" : tx < MIDDLE - 40 ? "end" : "middle"; // Long names extend away from the ring.
    shapes.push(draw("g", {}, draw("title", {}, describe(name, worker)),
      draw("circle", { class: "worker", "data-status": statusOf(worker, name), cx: x, cy: y, r: 15 }),
      draw("text", { class: "slots", x, y }, worker.slots ? String(worker.slots) : ""), draw("text", { x: tx, y: ty, "text-anchor": side }, name)));
  });
  return shapes;
}

function largeRing(names, workers) {
  const times = workers.map(w => w.compute_seconds ?? 0).filter(Boolean).sort((a, b) => a - b);
  const median = times[times.length >> 1] || 1, inner = 92;
  const width = Math.min(Math.max(2 * Math.PI * inner / names.length * .62, .45), 6);
  const present = new Set(names);
  for (const name of spokes.keys()) if (!present.has(name)) spokes.delete(name);
  return names.map((name, i) => {
    const worker = workers[i], status = statusOf(worker, name);
    const length = Math.min(Math.max((worker.compute_seconds ?? median) / median, .3), 3.2) * 18;
    const key = `${i} ${names.length} ${status} ${length.toFixed(1)}`;
    let line = spokes.get(name);
    if (!line) spokes.set(name, line = draw("line", { class: "worker" }, draw("title")));
    if (line.key !== key) {
      line.key = key;
      const [x1, y1] = position(i, names.length, inner), [x2, y2] = position(i, names.length, inner + length);
      set(line, { x1, y1, x2, y2, "data-status": status, "stroke-width": status === "active" ? width : Math.max(width, 2) });
      setText(line.firstChild, describe(name, worker));
    }
    return line;
  });
}

on(["alerts"], () => {
  warned = new Set(Object.values(job.alerts ?? {}).filter(alert => alert.severity !== "info").map(alert => alert.subject));
});
on(["workers", "alerts", "world", "live", "state"], ring);
