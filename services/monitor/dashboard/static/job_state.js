// The browser's copy of the job's state, which the monitor streams as one snapshot followed by patches.

import { fetchWithToken } from "./token.js";

export const job = {}; // The fields are those of `StatusReport`, and those that snapshot.py adds.
const subscribers = [];
const RETRY_DELAY = 3000; // Milliseconds.
const MAX_SILENCE = 12000; // Milliseconds. The monitor sends a keep-alive comment every 3 seconds.
let controller = null, changed = new Set(), frameRequest = 0, receivedAt = 0, retryTimer = 0;

/** Return whether the job is known to be running, so that its speeds describe the present. */
export const isCurrent = () => Boolean(job.live) && job.state !== "unknown";

/** Return whether a request for an action can reach the job. */
export const canAct = () => Boolean(job.live) && !job.is_disconnected && !job.stored_at;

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

/** Yield the type and data of each server-sent event. EventSource cannot be used, because it cannot send the token. */
async function* events(response, onData) {
  const reader = response.body.pipeThrough(new TextDecoderStream()).getReader();
  let incomplete = "";
  for (let chunk = await reader.read(); !chunk.done; chunk = await reader.read()) {
    onData();
    const messages = (incomplete + chunk.value).split("\n\n");
    incomplete = messages.pop();
    for (const message of messages) {
      const match = /^event: (\w+)\ndata: (.*)$/s.exec(message); // Keep-alive comments do not match.
      if (match) yield [match[1], JSON.parse(match[2])];
    }
  }
}

function update(type, data) {
  if (!frameRequest) receivedAt = performance.now();
  if (type === "whole") for (const part of Object.keys(job)) { delete job[part]; changed.add(part); }
  merge(job, data);
  for (const part of Object.keys(data)) changed.add(part);
  document.title = job.state ? `${job.job}: ${job.state} · reknit` : "reknit"; // A hidden tab shows it without rendering.
  scheduleRender();
}

/** Replace everything that describes the present, because no updates arrive. The next snapshot restores it. */
function markUnknown() {
  const unknown = Object.keys(job.jobs ?? {}).filter(name => name !== job.job || !job.outcome).map(name => [name, "unknown"]);
  update("patch", { jobs: Object.fromEntries(unknown), is_disconnected: true });
  if (!job.live) return;
  update("patch", { state: "unknown", reason: "", services: null, runs: job.run ? { [job.run]: { outcome: "unknown" } } : {} });
}

/**
 * Stream the named job, or the latest one if `name` is empty.
 * `onConnection` receives "connected", "lost", "missing" or "unauthorized".
 */
export async function connect(name, onConnection) {
  clearTimeout(retryTimer);
  controller?.abort();
  const own = controller = new AbortController();
  if (name && name !== job.job) update("whole", { job: name, jobs: job.jobs ?? {} }); // The buttons must not act on the previous job.
  // A frozen monitor or a broken tunnel does not close the connection.
  let watchdog = 0, problem = "lost";
  const restartWatchdog = () => { clearTimeout(watchdog); watchdog = setTimeout(() => own.abort(), MAX_SILENCE); };
  try {
    restartWatchdog();
    const response = await fetchWithToken(`stream?${new URLSearchParams({ job: name })}`, { signal: own.signal });
    if (response.status === 401) problem = "unauthorized";
    if (response.status === 404) problem = "missing";
    for await (const [type, data] of events(response, restartWatchdog)) {
      if (own !== controller) return;
      update(type, data);
      if (type === "whole") onConnection("connected");
    }
  } catch (error) {
    if (own === controller) console.warn("The stream of updates failed:", error);
  } finally {
    clearTimeout(watchdog);
  }
  if (own !== controller) return;
  markUnknown();
  onConnection(problem);
  if (problem !== "unauthorized") retryTimer = setTimeout(() => connect(name, onConnection), RETRY_DELAY);
}

/** Fetch JSON data about the current job from the monitor. */
export async function fetchJson(path, parameters = {}) {
  const response = await fetchWithToken(`${path}?${new URLSearchParams({ job: job.job, ...parameters })}`);
  if (!response.ok) throw new Error(await response.text());
  return response.json();
}
