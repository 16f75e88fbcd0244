// Helpers that create and update DOM elements, and that format numbers and times.

export const $ = id => document.getElementById(id);

/** Create an element, as in make("td", { class: "number" }, "5"). Function attributes become listeners. False and null are omitted. */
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

/** Split a message into children for `make`, in which each part between backticks is a code element. */
export const withCode = text => text.split(/`([^`]+)`/).map((part, i) => i % 2 ? make("code", {}, part) : part);

/** Set an element's text only if it differs, which preserves the selection and avoids repeated screen reader announcements. */
export function setText(element, text) {
  if (element.textContent !== text) element.textContent = text;
}

/** Like `setText`, but show each part between backticks as code. */
export function setMessage(element, text) {
  if (element.message !== text) element.replaceChildren(...withCode(text).filter(Boolean));
  element.message = text;
}

/**
 * Update the children of `parent` to match `items`. Unchanged children are reused, so they keep the focus.
 * `key(item)` identifies an item, and `build(item)` creates its element, again whenever `signatureOf(item)` changes.
 */
export function syncChildren(parent, items, key, signatureOf, build) {
  const cache = parent.kept ??= new Map(), focused = document.activeElement;
  const wanted = new Set(items.map(key));
  for (const [name, old] of cache) if (!wanted.has(name)) { old.element.remove(); cache.delete(name); }
  let place = parent.firstElementChild;
  for (const item of items) {
    const name = key(item), signature = signatureOf(item);
    let entry = cache.get(name);
    if (!entry || entry.signature !== signature) {
      const element = build(item);
      if (entry) {
        if (place === entry.element) place = element;
        const focus = entry.element.contains(document.activeElement) && document.activeElement.dataset.act;
        entry.element.replaceWith(element);
        if (focus) (element.dataset.act === focus ? element : element.querySelector(`[data-act="${focus}"]`))?.focus();
      }
      cache.set(name, entry = { element, signature });
    }
    if (entry.element === place) place = place.nextElementSibling;
    else parent.insertBefore(entry.element, place);
  }
  if (focused !== document.activeElement && parent.contains(focused)) focused.focus({ preventScroll: true }); // A moved element loses the focus.
}

/** Update a table in place. A column is [header, cell(item), class?], and a cell is text, an element or [text, class]. */
export function table(element, columns, items, key) {
  if (!element.tHead) {
    element.classList.add("stacked"); // On narrow screens, style.css labels each cell with its data-label.
    element.append(make("thead", {}, make("tr", {}, ...columns.map(([head, , kind]) => make(head ? "th" : "td", { scope: head ? "col" : null, class: kind }, head)))),
      make("tbody"));
  }
  const focusedRow = element.contains(document.activeElement) && document.activeElement.closest("tr");
  syncChildren(element.tBodies[0], items, key, () => "", () => make("tr"));
  // Update cell by cell, because replacing a button along with its row would lose a click in progress.
  for (const item of items) syncChildren(element.tBodies[0].kept.get(key(item)).element,
    columns.map(([, cell, kind], i) => [i, cell(item), kind]), ([i]) => i,
    ([, cell]) => JSON.stringify(cell, (_, v) => v instanceof Element ? v.outerHTML : v),
    ([i, cell, kind]) => {
      const [content, style] = Array.isArray(cell) ? cell : [cell];
      return make("td", { class: [kind, style].filter(Boolean).join(" ") || null, "data-label": columns[i][0] || null }, content ?? "");
    });
  if (!focusedRow || element.contains(document.activeElement)) return;
  element.tabIndex = -1; // The focused button or its row is gone, as after a drain.
  ((focusedRow.isConnected && focusedRow.querySelector("button")) || element).focus({ preventScroll: true });
}

const isValid = value => value !== null && value !== undefined && Number.isFinite(value);

export const number = (value, digits = 0) => isValid(value) ?
  value.toLocaleString("en", { maximumFractionDigits: digits, minimumFractionDigits: digits }) : "";

/** Format a number with `digits` significant digits, using an exponent only for very small or very large values. */
export function short(value, digits = 4) {
  if (!isValid(value)) return "";
  const size = Math.abs(value);
  if (size !== 0 && (size < 1e-4 || size >= 1e15)) return value.toExponential(2);
  if (size >= 10 ** digits) return number(value);
  return String(Number(value.toPrecision(digits)));
}

export function seconds(value) {
  if (!isValid(value)) return "";
  if (value < .0995) return `${short(value * 1000, 2)} ms`;
  if (value < 90) return `${short(value, 2)} s`;
  if (value < 5400) return `${number(value / 60)} min`;
  if (value < 48 * 3600) return `${number(value / 3600, 1)} h`;
  return `${number(value / 86400, 1)} days`;
}

export function bytes(value) {
  if (!isValid(value)) return "";
  const place = Math.min(Math.max(Math.floor(Math.log2(Math.max(value, 1)) / 10), 0), 4);
  return `${short(value / 1024 ** place, 3)} ${["B", "KiB", "MiB", "GiB", "TiB"][place]}`;
}

export const count = (value, word) => `${number(value)} ${word}${value === 1 ? "" : "s"}`;

const GENERATIONS_PER_LOG = 1e6; // Each takeover starts a new event log.
export function generation(value) {
  const takeovers = Math.floor(value / GENERATIONS_PER_LOG);
  return `generation ${value % GENERATIONS_PER_LOG}${takeovers ? ` after takeover ${takeovers}` : ""}`;
}

export function clock(time, from = Date.now() / 1000) {
  if (!time) return "";
  const at = new Date(time * 1000), far = Math.abs(from - time) > 20 * 3600;
  const day = far ? at.toLocaleDateString("en-GB", { day: "numeric", month: "short" }) + " " : "";
  return day + at.toLocaleTimeString("en-GB");
}
