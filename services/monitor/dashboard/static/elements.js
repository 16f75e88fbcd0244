// Elements, and numbers and times as people read them.

export const $ = id => document.getElementById(id);

/** Make an element: make("td", { class: "number" }, "5", more…). Functions become listeners, false and null are left out. */
export function make(name, attributes = {}, ...children) {
  const element = document.createElement(name);
  set(element, attributes);
  element.append(...children.filter(child => child !== null && child !== undefined && child !== false));
  return element;
}

const SVG = "http://www.w3.org/2000/svg";
export function draw(name, attributes = {}, ...children) {
  const element = document.createElementNS(SVG, name);
  set(element, attributes);
  element.append(...children);
  return element;
}

export function set(element, attributes) {
  for (const [name, value] of Object.entries(attributes)) {
    if (typeof value === "function") element.addEventListener(name, value);
    else if (value === false || value === null || value === undefined) element.removeAttribute(name);
    else if (element.getAttribute(name) !== String(value)) element.setAttribute(name, value);
  }
}

/** Change a text only if it is another one: a selection stays, and nobody is told twice. */
export function say(element, text) {
  if (element.textContent !== text) element.textContent = text;
}

/**
 * Keep the children of an element as a list of things says: those that stay are not made anew, so focus stays too.
 * `key(thing)` names it, `build(thing)` makes its element, and again when `look(thing)` gives another text.
 */
export function keep(parent, things, key, look, build) {
  const there = parent.kept ??= new Map();
  const wanted = new Set(things.map(key));
  for (const [name, old] of there) if (!wanted.has(name)) { old.element.remove(); there.delete(name); }
  let place = parent.firstElementChild;
  for (const thing of things) {
    const name = key(thing), looks = look(thing);
    let one = there.get(name);
    if (!one || one.looks !== looks) {
      const element = build(thing);
      if (one) {
        if (place === one.element) place = element;
        const focus = one.element.contains(document.activeElement) && document.activeElement.dataset.act;
        one.element.replaceWith(element);
        if (focus) (element.dataset.act === focus ? element : element.querySelector(`[data-act="${focus}"]`))?.focus();
      }
      there.set(name, one = { element, looks });
    }
    if (one.element === place) place = place.nextElementSibling;
    else parent.insertBefore(one.element, place);
  }
}

/** A table whose rows are kept. Columns: [head, cell(thing), "number"?]; a cell is a text, or [text, class], or an element. */
export function table(element, columns, things, key) {
  if (!element.tHead) {
    element.append(make("thead", {}, make("tr", {}, ...columns.map(([head, , kind]) => make(head ? "th" : "td", { scope: head ? "col" : null, class: kind }, head)))),
      make("tbody"));
  }
  keep(element.tBodies[0], things, key, () => "", () => make("tr"));
  // cell by cell: a button that is made anew with its row's figures loses the click that has begun on it
  for (const thing of things) keep(element.tBodies[0].kept.get(key(thing)).element,
    columns.map(([, cell, kind], i) => [i, cell(thing), kind]), ([i]) => i,
    ([, cell]) => JSON.stringify(cell, (_, v) => v instanceof Element ? v.outerHTML : v),
    ([, cell, kind]) => {
      const [content, look] = Array.isArray(cell) ? cell : [cell];
      return make("td", { class: [kind, look].filter(Boolean).join(" ") || null }, content ?? "");
    });
}

const known = value => value !== null && value !== undefined && Number.isFinite(value);

export const number = (value, digits = 0) => known(value) ?
  value.toLocaleString("en", { maximumFractionDigits: digits, minimumFractionDigits: digits }) : "";

/** So many digits as count, without an exponent as long as that is readable. */
export function short(value, digits = 4) {
  if (!known(value)) return "";
  const size = Math.abs(value);
  if (size !== 0 && (size < 1e-4 || size >= 1e15)) return value.toExponential(2);
  if (size >= 10 ** digits) return number(value);
  return String(Number(value.toPrecision(digits)));
}

export function seconds(value) {
  if (!known(value)) return "";
  if (value < .0995) return `${short(value * 1000, 2)} ms`;
  if (value < 90) return `${short(value, 2)} s`;
  if (value < 5400) return `${number(value / 60)} min`;
  if (value < 48 * 3600) return `${number(value / 3600, 1)} h`;
  return `${number(value / 86400, 1)} days`;
}

export function bytes(value) {
  if (!known(value)) return "";
  const place = Math.min(Math.max(Math.floor(Math.log2(Math.max(value, 1)) / 10), 0), 4);
  return `${short(value / 1024 ** place, 3)} ${["B", "KiB", "MiB", "GiB", "TiB"][place]}`;
}

export const count = (value, word) => `${number(value)} ${word}${value === 1 ? "" : "s"}`;

export function clock(time, from = Date.now() / 1000) {
  if (!time) return "";
  const at = new Date(time * 1000), far = Math.abs(from - time) > 20 * 3600;
  const day = far ? at.toLocaleDateString("en-GB", { day: "numeric", month: "short" }) + " " : "";
  return day + at.toLocaleTimeString("en-GB");
}
