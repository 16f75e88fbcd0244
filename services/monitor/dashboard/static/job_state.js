// The browser's copy of the job's state, which the monitor streams as one snapshot followed by patches.

export const job = {}; // See services/monitor/dashboard/snapshot.py for the fields.
const subscribers = [];
const RETRY_DELAY = 3000; // Milliseconds.
let source = null, changed = new Set(), frameRequest = 0, receivedAt = 0, retryTimer = 0;

/** Call `draw` whenever one of these top-level fields of the job changes. */
export function on(parts, draw) {
  subscribers.push({ parts, draw });
}

function merge(into, patch) {
  for (const [name, value] of Object.entries(patch)) {
    if (value === null) delete into[name];
    else if (isObject(value) && isObject(into[name])) merge(into[name], value);
    else into[name] = value;
  }
}

const isObject = value => typeof value === "object" && value !== null && !Array.isArray(value);

function scheduleRender() {
  // A hidden tab gets no animation frames, so it renders all changes at once when it becomes visible.
  frameRequest ||= requestAnimationFrame(() => {
    frameRequest = 0;
    const updated = changed;
    changed = new Set();
    for (const { parts, draw } of subscribers) if (parts.some(part => updated.has(part))) draw();
    performance.measure("reknit update", { start: receivedAt, end: performance.now() });
  });
}

/** Stream the named job, or the latest one if `name` is empty. `onConnection(connected, refused)` reports the connection's state. */
export function connect(name, onConnection) {
  clearTimeout(retryTimer);
  source?.close();
  source = new EventSource("stream" + (name ? `?job=${encodeURIComponent(name)}` : ""));
  source.addEventListener("whole", event => {
    receivedAt = performance.now();
    const whole = JSON.parse(event.data);
    for (const part of Object.keys(job)) if (!(part in whole)) { delete job[part]; changed.add(part); }
    for (const part of Object.keys(whole)) { job[part] = whole[part]; changed.add(part); }
    onConnection(true);
    scheduleRender();
  });
  source.addEventListener("patch", event => {
    if (!frameRequest) receivedAt = performance.now();
    const patch = JSON.parse(event.data);
    merge(job, patch);
    for (const part of Object.keys(patch)) changed.add(part);
    scheduleRender();
  });
  source.onerror = () => {
    onConnection(false, source.readyState === EventSource.CLOSED);
    // EventSource reconnects by itself after a network error, but not after an HTTP error, as from a monitor that is still starting.
    if (source.readyState === EventSource.CLOSED) retryTimer = setTimeout(() => connect(name, onConnection), RETRY_DELAY);
  };
}

/** Fetch JSON data about the current job from the monitor. */
export async function fetchJson(path, parameters = {}) {
  const response = await fetch(`${path}?${new URLSearchParams({ job: job.job, ...parameters })}`);
  if (!response.ok) throw new Error(await response.text());
  return response.json();
}
