// The browser's copy of the job's state, which the monitor streams as one snapshot followed by patches.

import { fetchWithToken } from "./token.js";

export const job = {}; // See services/monitor/dashboard/snapshot.py for the fields.
const subscribers = [];
const RETRY_DELAY = 3000; // Milliseconds.
let controller = null, changed = new Set(), frameRequest = 0, receivedAt = 0, retryTimer = 0;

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
async function* events(response) {
  const reader = response.body.pipeThrough(new TextDecoderStream()).getReader();
  let incomplete = "";
  for (let chunk = await reader.read(); !chunk.done; chunk = await reader.read()) {
    const messages = (incomplete + chunk.value).split("\n\n");
    incomplete = messages.pop();
    for (const message of messages) {
      const match = /^event: (\w+)\ndata: (.*)$/s.exec(message); // Keep-alive comments do not match.
      if (match) yield match.slice(1);
    }
  }
}

function update(type, text) {
  if (!frameRequest) receivedAt = performance.now();
  const data = JSON.parse(text);
  if (type === "whole") for (const part of Object.keys(job)) { delete job[part]; changed.add(part); }
  merge(job, data);
  for (const part of Object.keys(data)) changed.add(part);
  scheduleRender();
}

/** Stream the named job, or the latest one if `name` is empty. `onConnection` receives "connected", "lost" or "unauthorized". */
export async function connect(name, onConnection) {
  clearTimeout(retryTimer);
  controller?.abort();
  controller = new AbortController();
  const { signal } = controller;
  try {
    const response = await fetchWithToken(`stream?${new URLSearchParams({ job: name })}`, { signal });
    if (response.status === 401) return onConnection("unauthorized");
    for await (const [type, text] of events(response)) {
      if (signal.aborted) return;
      update(type, text);
      if (type === "whole") onConnection("connected");
    }
  } catch (error) {
    if (!signal.aborted) console.warn("The stream of updates failed:", error);
  }
  if (signal.aborted) return;
  onConnection("lost");
  retryTimer = setTimeout(() => connect(name, onConnection), RETRY_DELAY);
}

/** Fetch JSON data about the current job from the monitor. */
export async function fetchJson(path, parameters = {}) {
  const response = await fetchWithToken(`${path}?${new URLSearchParams({ job: job.job, ...parameters })}`);
  if (!response.ok) throw new Error(await response.text());
  return response.json();
}
