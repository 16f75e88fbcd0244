// The ring: who computes how many slots, in ring order; in a large one how long each takes for a slot.

import { $, count, draw, make, number, say, seconds, set } from "./elements.js";
import { job, on } from "./job_state.js";

const NAMED = 16; // workers up to which each has its name and the number of its slots
const SIZE = 320, MIDDLE = SIZE / 2;
const spokes = new Map(); // worker -> its line in a large ring, which is changed and not made anew
let drawn = "", warned = new Set();

export const inTrouble = worker => Boolean(worker.stuck || worker.silent || ["dead", "lost", "refused", "silent"].includes(worker.state));

export function look(worker, name) {
  if (inTrouble(worker)) return "trouble";
  if (warned.has(name)) return "warned";
  return ["learning", "leaving", "spare"].includes(worker.state) ? worker.state : "active";
}

function said(name, worker) {
  const slots = worker.slots ? `, ${count(worker.slots, "slot")} of ${seconds(worker.slot_seconds)}` : "";
  return `${name}: ${worker.stuck || worker.state}${slots}${worker.note ? `, ${worker.note}` : ""}`;
}

const place = (i, n, radius) => {
  const angle = 2 * Math.PI * i / n - Math.PI / 2;
  return [MIDDLE + radius * Math.cos(angle), MIDDLE + radius * Math.sin(angle)];
};

function ring() {
  const names = job.ring ?? [], workers = names.map(name => job.workers?.[name] ?? { state: "starting" });
  const { world = {}, live } = job, spares = world.spares ?? 0;
  const crew = names.length ? count(names.length - spares, "worker") + (spares ? ` and ${count(spares, "spare")}` : "") : "";
  const caption = !live ? "nobody trains now" : world.awaiting ? `waiting for ${world.awaiting}` : names.length ? `generation ${world.generation}` : "no world yet";
  const looks = JSON.stringify([names, workers.map((w, i) => [look(w, names[i]), w.phase, w.slots, w.slot_seconds, w.note]), caption, crew]);
  if (looks === drawn) return;
  drawn = looks;
  const shapes = names.length > NAMED ? many(names, workers) : few(names, workers);
  const text = draw("text", { x: MIDDLE, y: MIDDLE - 6, class: "large" }, live || names.length ? number(names.length - spares) : "–");
  const what = draw("text", { x: MIDDLE, y: MIDDLE + 16, class: "soft" }, names.length - spares === 1 ? "worker" : "workers");
  const trouble = workers.filter(inTrouble).length;
  const label = `Ring of ${crew || "no workers"}${trouble ? `, ${trouble} in trouble` : ""}; the table of workers has the same`;
  $("ring").replaceChildren(
    draw("svg", { viewBox: names.length > NAMED ? `0 0 ${SIZE} ${SIZE}` : `-90 0 ${SIZE + 180} ${SIZE}`, role: "img", "aria-label": label }, ...shapes, text, what),
    make("figcaption", {}, caption, names.length > NAMED ? ". Long spokes are slow workers" : ""));
}

function few(names, workers) {
  const n = names.length, radius = 108, shapes = [];
  for (let i = 0; n > 1 && i < n; i++) {
    const next = (i + 1) % n, [x1, y1] = place(i, n, radius), [x2, y2] = place(next, n, radius);
    const broken = [workers[i], workers[next]].some(w => w.phase === "mend" || inTrouble(w));
    shapes.push(draw("path", { class: broken ? "link broken" : "link", d: `M${x1} ${y1}A${radius} ${radius} 0 0 1 ${x2} ${y2}` }));
  }
  names.forEach((name, i) => {
    const worker = workers[i], [x, y] = place(i, n, radius), [tx, ty] = place(i, n, radius + 24);
    const side = tx > MIDDLE + 40 ? "start" : tx < MIDDLE - 40 ? "end" : "middle"; // a long name leads away from the ring
    shapes.push(draw("g", {}, draw("title", {}, said(name, worker)),
      draw("circle", { class: "worker", "data-look": look(worker, name), cx: x, cy: y, r: 15 }),
      draw("text", { class: "slots", x, y }, worker.slots ? String(worker.slots) : ""), draw("text", { x: tx, y: ty, "text-anchor": side }, name)));
  });
  return shapes;
}

function many(names, workers) {
  const times = workers.map(w => w.slot_seconds ?? 0).filter(Boolean).sort((a, b) => a - b);
  const usual = times[times.length >> 1] || 1, inner = 92;
  const width = Math.min(Math.max(2 * Math.PI * inner / names.length * .62, .45), 6);
  const there = new Set(names);
  for (const name of spokes.keys()) if (!there.has(name)) spokes.delete(name);
  return names.map((name, i) => {
    const worker = workers[i], looks = look(worker, name);
    const length = Math.min(Math.max((worker.slot_seconds ?? usual) / usual, .3), 3.2) * 18;
    const key = `${i} ${names.length} ${looks} ${length.toFixed(1)}`;
    let line = spokes.get(name);
    if (!line) spokes.set(name, line = draw("line", { class: "worker" }, draw("title")));
    if (line.key !== key) {
      line.key = key;
      const [x1, y1] = place(i, names.length, inner), [x2, y2] = place(i, names.length, inner + length);
      set(line, { x1, y1, x2, y2, "data-look": looks, "stroke-width": looks === "active" ? width : Math.max(width, 2) });
      say(line.firstChild, said(name, worker));
    }
    return line;
  });
}

on(["alerts"], () => {
  warned = new Set(Object.values(job.alerts ?? {}).filter(alert => alert.severity !== "info").map(alert => alert.subject));
});
on(["ring", "workers", "alerts", "world", "live"], ring);
