// What is known of the job: the whole once, then patch after patch; whoever shows a part of it hears when that changes.

export const job = {}; // as services/monitor/dashboard/snapshot.py makes it
const shows = [];
const AGAIN = 3000; // milliseconds
let source = null, changed = new Set(), due = 0, heard = 0, again = 0;

/** Draw now and whenever one of these parts of the job has changed. */
export function on(parts, draw) {
  shows.push({ parts, draw });
}

function merge(into, patch) {
  for (const [name, value] of Object.entries(patch)) {
    if (value === null) delete into[name];
    else if (isTable(value) && isTable(into[name])) merge(into[name], value);
    else into[name] = value;
  }
}

const isTable = value => typeof value === "object" && value !== null && !Array.isArray(value);

function later() {
  // a page that nobody sees gets no frames, and draws everything once it is looked at
  due ||= requestAnimationFrame(() => {
    due = 0;
    const news = changed;
    changed = new Set();
    for (const { parts, draw } of shows) if (parts.some(part => news.has(part))) draw();
    performance.measure("reknit update", { start: heard, end: performance.now() });
  });
}

/** Look at a job; without a name at the one that began last. `line` is told whether the connection stands, and whether it was refused. */
export function look(name, line) {
  clearTimeout(again);
  source?.close();
  source = new EventSource("stream" + (name ? `?job=${encodeURIComponent(name)}` : ""));
  source.addEventListener("whole", event => {
    heard = performance.now();
    const whole = JSON.parse(event.data);
    for (const part of Object.keys(job)) if (!(part in whole)) { delete job[part]; changed.add(part); }
    for (const part of Object.keys(whole)) { job[part] = whole[part]; changed.add(part); }
    line(true);
    later();
  });
  source.addEventListener("patch", event => {
    if (!due) heard = performance.now();
    const patch = JSON.parse(event.data);
    merge(job, patch);
    for (const part of Object.keys(patch)) changed.add(part);
    later();
  });
  source.onerror = () => {
    line(false, source.readyState === EventSource.CLOSED);
    // a browser tries again by itself only where nobody answers, not where it is refused: by a monitor that still reads the log
    if (source.readyState === EventSource.CLOSED) again = setTimeout(() => look(name, line), AGAIN);
  };
}

/** Ask the monitor for something else about the job. */
export async function ask(what, parameters = {}) {
  const answer = await fetch(`${what}?${new URLSearchParams({ job: job.job, ...parameters })}`);
  if (!answer.ok) throw new Error(await answer.text());
  return answer.json();
}
