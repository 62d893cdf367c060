// What the cluster says, kept current. Events say when to look, and the list says what is. A whole read every few
// seconds repairs whatever was missed.

import { CONDITIONS } from "./words.js";
import { searchable } from "./address.js";
import { completeFlow, completeNode } from "./older.js";

/** The latest answers. */
export const cluster = {
  flows: [],
  flowsById: new Map(),
  nodes: [],
  /** The answer of `/v1/cluster`. */
  status: null,
  /** When everything was read last, and until when that counts as fresh. */
  readAt: 0,
  freshUntil: 0,
  /** Why the last read failed. */
  trouble: null,
};

const PAGE = 10_000;
/** A server is asked at most so often, a slow one less; and at least every five seconds, to see that it answers. */
const REST = 1000;
const REST_FACTOR = 15;
const EVERY = 5000;
/** Rates and ages change without an event: all flows are read anew after this, a millisecond a flow, or 60 times what it took. */
const WHOLE_EVERY = 4000;
const WHOLE_FACTOR = 60;
/** An answer that is this late makes the page look old. */
const LATE = 8000;

/** Calls the API; an error says what it was told. */
export async function ask(path, body) {
  const post = body && { method: "POST", headers: { "content-type": "application/json" }, body: JSON.stringify(body) };
  const response = await fetch(path, { ...post, signal: AbortSignal.timeout(body ? 120_000 : 10_000) });
  const answer = await response.json().catch(() => ({}));
  if (!response.ok) {
    const said = [answer.detail ?? `HTTP ${response.status}`, answer.changed, answer.hint];
    throw new Error(said.filter(Boolean).join(" · "));
  }
  return answer;
}

let mark = null;
let wholeAt = 0;

/** Reads all flows, or those that changed since the last read. */
async function readFlows() {
  const begun = performance.now();
  const since = mark && begun < wholeAt ? `&since=${encodeURIComponent(mark)}` : "";
  let page = await ask(`/v1/flows?limit=${PAGE}${since}`);
  const { gone } = page; // only an answer about changes has it
  const flowsById = gone ? cluster.flowsById : new Map();
  gone?.forEach((id) => flowsById.delete(id));
  const next = page.mark;
  for (;;) {
    for (const flow of page.flows.map(completeFlow)) flowsById.set(flow.id, { ...flow, words: wordsOf(flow) });
    if (!page.next) break;
    page = await ask(`/v1/flows?limit=${PAGE}&cursor=${encodeURIComponent(page.next)}`);
  }
  mark = next;
  if (!gone) wholeAt = performance.now() + Math.max(WHOLE_EVERY, flowsById.size, WHOLE_FACTOR * (performance.now() - begun));
  const flows = [...flowsById.values()];
  if (gone) flows.sort((one, other) => (one.id < other.id ? -1 : 1));
  Object.assign(cluster, { flowsById, flows });
}

/** The words by which a flow is found. */
function wordsOf(flow) {
  const labels = Object.entries(flow.labels).map(([key, value]) => `${key}=${searchable(value)}`);
  const facts = [`is=${flow.condition}`, `state=${flow.state}`, `node=${flow.node ?? "none"}`, `reason=${flow.reason?.code ?? "none"}`];
  if (flow.catalog) facts.push(`catalog=${flow.catalog}`);
  return ` ${[flow.id, ...facts, ...labels].join(" ")} `.toLowerCase();
}

let whenRead = () => {};
let timer;
let due = Infinity;
let isReading = false;
let isMissed = false;
let endedAt = -Infinity;
let took = 0;

async function read() {
  [due, isReading, isMissed] = [Infinity, true, false];
  const begun = performance.now();
  try {
    const [{ nodes, dead = [] }, status] = await Promise.all([ask("/v1/nodes"), ask("/v1/cluster"), readFlows()]);
    for (const { name, labels } of dead) {
      if (!nodes.some((node) => node.name === name)) nodes.push({ name, labels, state: "gone", flows: 0, weight: 0 });
    }
    Object.assign(cluster, { nodes: nodes.map(completeNode), status, readAt: Date.now(), trouble: null });
  } catch (error) {
    cluster.trouble = error.message;
  }
  [isReading, endedAt] = [false, performance.now()];
  if (!cluster.trouble) took = endedAt - begun;
  if (!cluster.trouble) cluster.freshUntil = Date.now() + EVERY + LATE;
  readWithin(isMissed ? 0 : EVERY);
  whenRead();
}

/** Reads after so many milliseconds at the latest, but never without a rest in between. */
export function readWithin(milliseconds) {
  const then = Math.max(performance.now() + milliseconds, endedAt + Math.min(EVERY, Math.max(REST, REST_FACTOR * took)));
  isMissed ||= isReading;
  if (isReading || document.hidden || then >= due) return;
  clearTimeout(timer);
  due = then;
  timer = setTimeout(read, then - performance.now());
}

/** Keeps `cluster` current while somebody looks, and calls `then` after each read. */
export function follow(then) {
  whenRead = then;
  document.addEventListener("visibilitychange", () => {
    if (document.hidden) {
      clearTimeout(timer);
      due = Infinity;
    } else {
      cluster.freshUntil = Math.max(cluster.freshUntil, Date.now() + REST);
      readWithin(0);
    }
  });
  read();
}

/** How many of these flows are in each condition. */
export function tally(flows) {
  const counts = Object.fromEntries(CONDITIONS.map((condition) => [condition, 0]));
  for (const flow of flows) counts[flow.condition]++;
  return counts;
}

export const conditionRank = (flow) => CONDITIONS.indexOf(flow.condition);
export const nodeNamed = (name) => cluster.nodes.find((node) => node.name === name);
