// Polls the API to keep the cluster's state current. Events only trigger a poll; the data always comes from the list of
// flows. A periodic full read repairs anything that was missed.

import { CONDITIONS, summaryKey } from "./format.js";
import { searchable } from "./address.js";

/** The latest responses from the API. */
export const cluster = {
  flows: [],
  flowsById: new Map(),
  nodes: [],
  /** The response of `/v1/cluster`. */
  status: null,
  /** Whether the API token has labels. Such a token can read its own flows, and nothing about nodes or catalogs. */
  isLabelled: false,
  /** Whether the API token is read-only. The page then offers no actions and no records. */
  isReadOnly: false,
  /** The error of the last poll, if the node has rejected the API token or could not check it. */
  tokenError: null,
  /** The time of the last successful poll, and the time after which its data counts as stale. */
  readAt: 0,
  freshUntil: 0,
  /** The error message of the last poll, if it failed. */
  error: null,
};

const PAGE_SIZE = 10_000;
/**
 * The minimum pause between polls in milliseconds. For a slow server it grows to `POLL_PAUSE_FACTOR` times the duration
 * of the last poll. A poll happens at least every `MAX_POLL_INTERVAL`, to check that the server still responds.
 */
const MIN_POLL_PAUSE = 1000;
const POLL_PAUSE_FACTOR = 15;
const MAX_POLL_INTERVAL = 5000;
/**
 * Rates and ages change without an event, so all flows are read again periodically. The interval is the longest of this
 * value, one millisecond per flow, and `FULL_READ_FACTOR` times the duration of the last full read.
 */
const MIN_FULL_READ_INTERVAL = 4000;
const FULL_READ_FACTOR = 60;
/** The page is marked as stale once a poll is overdue by this many milliseconds. */
const STALE_THRESHOLD = 8000;

/** Sends a GET request to the API, or a POST if there is a body. On failure, throws the result of `apiError`. */
export async function request(path, body, timeout = body ? 120_000 : 10_000) {
  const post = body && { method: "POST", headers: { "content-type": "application/json" }, body: JSON.stringify(body) };
  const response = await fetch(path, { ...post, signal: AbortSignal.timeout(timeout) });
  if (!response.ok) throw await apiError(response);
  cluster.isReadOnly = response.headers.has("tenure-read-only");
  return response.json().catch(() => ({}));
}

/** Returns an error with the API's message, `code` and HTTP `status` for a failed response. */
export async function apiError(response) {
  const { code, detail, changed, hint } = await response.json().catch(() => ({}));
  return Object.assign(new Error([detail ?? `HTTP ${response.status}`, changed, hint].filter(Boolean).join(" · ")), { code, status: response.status });
}

let mark = null;
let nextFullReadAt = 0;

/** Reads all flows, or those that changed since the last read. */
async function readFlows() {
  const startedAt = performance.now();
  const since = mark && startedAt < nextFullReadAt ? `&since=${encodeURIComponent(mark)}` : "";
  let page = await request(`v1/flows?limit=${PAGE_SIZE}${since}`);
  const { gone } = page; // Present only if the response lists changes rather than all flows.
  const flowsById = gone ? cluster.flowsById : new Map();
  gone?.forEach((id) => flowsById.delete(id));
  const next = page.mark;
  for (;;) {
    for (const flow of page.flows) flowsById.set(flow.id, { ...flow, searchText: searchText(flow) });
    if (!page.next) break;
    page = await request(`v1/flows?limit=${PAGE_SIZE}&cursor=${encodeURIComponent(page.next)}`);
  }
  mark = next;
  if (!gone) nextFullReadAt = performance.now() + Math.max(MIN_FULL_READ_INTERVAL, flowsById.size, FULL_READ_FACTOR * (performance.now() - startedAt));
  const flows = [...flowsById.values()];
  if (gone) flows.sort((one, other) => (one.id < other.id ? -1 : 1));
  Object.assign(cluster, { flowsById, flows });
}

/** The `is=` search term for each flag. */
const FLAG_TERMS = { needs_you: "needs_attention", notable: "warning" };

/** Returns the text that search terms are matched against for a flow. */
function searchText(flow) {
  const labels = Object.entries(flow.labels).map(([key, value]) => `${key}=${searchable(value)}`);
  const facts = [`is=${flow.condition}`, `is=${FLAG_TERMS[flow.condition] ?? "unflagged"}`, `state=${flow.state}`, `node=${flow.node ?? "none"}`, `reason=${flow.reason?.code ?? "none"}`];
  facts.push(...otherDataProblems(flow, flow.reason).map((problem) => `reason=${problem.code}`));
  if (flow.backlog?.records) facts.push("has=backlog");
  if (flow.backlog?.dropped) facts.push("has=drops");
  if (flow.standby) facts.push("has=standby", `standby=${flow.standby.node}`);
  if (flow.catalog) facts.push(`catalog=${flow.catalog}`);
  return ` ${[flow.id, ...facts, ...labels].join(" ")} `.toLowerCase();
}

async function readNodesAndStatus() {
  if (!cluster.isLabelled) {
    try {
      return await Promise.all([request("v1/nodes"), request("v1/cluster")]);
    } catch (error) {
      if (error.code !== "labelled_token") throw error;
      cluster.isLabelled = true;
    }
  }
  return [{ nodes: [] }, { quorum: true, complaints: [] }];
}

let onRead = () => {};
let timer;
let due = Infinity;
let isReading = false;
let needsAnotherRead = false;
let endedAt = -Infinity;
let lastReadDuration = 0;

async function read() {
  [due, isReading, needsAnotherRead] = [Infinity, true, false];
  const startedAt = performance.now();
  try {
    const [[{ nodes, dead = [] }, status]] = await Promise.all([readNodesAndStatus(), readFlows()]);
    for (const { name, labels, backlog } of dead) {
      if (!nodes.some((node) => node.name === name)) nodes.push({ name, labels, backlog, state: "gone", flows: 0, weight: 0 });
    }
    Object.assign(cluster, { nodes, status, readAt: Date.now(), error: null, tokenError: null });
  } catch (error) {
    cluster.error = error.message;
    if (["token_required", "token_unconfirmed"].includes(error.code)) cluster.tokenError = error;
  }
  [isReading, endedAt] = [false, performance.now()];
  if (!cluster.error) lastReadDuration = endedAt - startedAt;
  if (!cluster.error) cluster.freshUntil = Date.now() + MAX_POLL_INTERVAL + STALE_THRESHOLD;
  scheduleRead(needsAnotherRead ? 0 : MAX_POLL_INTERVAL);
  onRead();
}

/** Schedules a poll within `milliseconds`, but no sooner than the minimum pause after the last poll. */
export function scheduleRead(milliseconds) {
  const then = Math.max(performance.now() + milliseconds, endedAt + Math.min(MAX_POLL_INTERVAL, Math.max(MIN_POLL_PAUSE, POLL_PAUSE_FACTOR * lastReadDuration)));
  needsAnotherRead ||= isReading;
  if (isReading || document.hidden || then >= due) return;
  clearTimeout(timer);
  due = then;
  timer = setTimeout(read, then - performance.now());
}

/** Keeps `cluster` current while the page is visible, and calls `callback` after each poll. */
export function startPolling(callback) {
  onRead = callback;
  document.addEventListener("visibilitychange", () => {
    if (document.hidden) {
      clearTimeout(timer);
      due = Infinity;
    } else {
      cluster.freshUntil = Math.max(cluster.freshUntil, Date.now() + MIN_POLL_PAUSE);
      scheduleRead(0);
    }
  });
  read();
}

/**
 * Counts flagged flows under their flag, and all others under their state. Returns `{ key, condition, flows, query }` for
 * each group, where `condition` is the worst in the group and `query` is the search that finds its flows. The worst group
 * comes first, except that suspended and terminated flows come last.
 */
export function summarise(flows) {
  const groups = new Map();
  for (const flow of flows) {
    const key = summaryKey(flow);
    if (!groups.has(key)) {
      const query = FLAG_TERMS[key] ? `is=${FLAG_TERMS[key]}` : `state=${key} is=unflagged`;
      groups.set(key, { key, condition: flow.condition, flows: 0, query });
    }
    const group = groups.get(key);
    group.flows++;
    if (conditionRank(flow) < conditionRank(group)) group.condition = flow.condition;
  }
  const rank = (group) => (group.condition === "stopped" ? CONDITIONS.length : conditionRank(group));
  return [...groups.values()].sort((one, other) => rank(one) - rank(other) || one.key.localeCompare(other.key));
}

export const conditionRank = (flow) => CONDITIONS.indexOf(flow.condition);
/** Returns a flow's data problems, except the one that is `shown` already as the flow's reason. */
export const otherDataProblems = (flow, shown) => (flow.data_problems ?? []).filter((problem) => problem.code !== shown?.code);
/** Returns the problems of catalogs, most serious first. */
export const catalogProblems = () => cluster.status?.catalog_problems ?? [];
export const nodeNamed = (name) => cluster.nodes.find((node) => node.name === name);
