// The list of recent events. Similar events are merged, so 147 flows that moved for the same reason take one line.

import { flowLink } from "./address.js";
import { cluster, scheduleRead } from "./cluster.js";
import { byId, element, show } from "./dom.js";
import { capitalised, clock, count, summaryKey, summaryLabel } from "./format.js";

/**
 * Every kind of event in the API. An EventSource drops kinds that have no listener, so a test checks that this list is
 * complete.
 */
const KINDS = [
  "flow.created", "flow.removed", "flow.desired", "flow.restarted", "flow.wished", "flow.updated", "flow.assigned", "flow.closing",
  "flow.leaving", "flow.released", "flow.suspended", "flow.terminated", "flow.state", "flow.data_problem", "flow.data_cleared",
  "flow.move_cancelled", "flow.acknowledged",
  "node.joined", "node.gone", "node.suspected", "node.heard", "node.leaving", "node.cordoned", "node.draining", "node.uncordoned",
  "coordinator.elected", "coordinator.vacant", "catalog.changed", "events.lost",
];
const MAX_EVENTS = 5000;
const MAX_LINES = 40;
/**
 * Flows' events of the same kind and cause are merged into one line while each follows the previous one within this many
 * milliseconds. The events of one command or one failover follow each other more closely than that.
 */
const MERGE_WINDOW = 5000;

const events = [];
const lines = [];
let stream;
let lastId;
let isDrawing = false;

/**
 * Opens the event stream unless it is already open or the page is hidden. A browser allows only six connections to a
 * host across all tabs, so hidden pages must not hold one.
 */
export function listen() {
  if (document.hidden || !cluster.status || (stream && stream.readyState !== EventSource.CLOSED)) return;
  const after = lastId ?? (cluster.isLabelled ? null : `${cluster.status.answered_by}:0`);
  stream = new EventSource(`v1/events?${after ? `after=${encodeURIComponent(after)}` : "since=1h"}`);
  for (const kind of KINDS) stream.addEventListener(kind, (message) => onEvent(JSON.parse(message.data)));
  // An automatic reconnect would request the same events again, so close the stream. The next poll opens a new one.
  stream.onerror = ({ target }) => target.close();
}
document.addEventListener("visibilitychange", () => (document.hidden ? stream?.close() : listen()));

/** Adds an event to the list. */
export function onEvent(event) {
  lastId = event.id;
  events.push(event);
  if (events.length > MAX_EVENTS) events.splice(0, MAX_EVENTS / 5);
  addLine(event);
  scheduleRead(300);
  if (isDrawing) return;
  isDrawing = true;
  requestAnimationFrame(() => {
    isDrawing = false;
    showActivity();
  });
}

/** Returns the latest events of a flow, newest first. */
export const eventsOf = (flow) => events.filter((event) => event.flow === flow).slice(-8).reverse();

/**
 * Describes an event: the key under which it is merged (if it can be merged), its colour, a function that returns the
 * text for a number of flows, and the cause. Returns null if the event is not shown.
 */
function describe({ kind, flow, node, detail, state, condition, reason, why }) {
  const flows = (number) => (number === 1 ? flow : count(number, "flow"));
  if (kind === "flow.assigned" && why) {
    const isNew = why.code === "new" || why.code === "resumed";
    const cause = why.code === "new" ? "first start" : why.detail;
    const [verb, colour] = isNew ? ["placed", "running"] : ["moved", "starting"];
    return { mergeKey: `${verb} ${cause}`, colour, sentence: (number) => `${flows(number)} ${verb}`, cause };
  }
  if (kind === "flow.state") {
    if (condition !== "running" && (!reason || condition === "starting" || condition === "stopping")) return null;
    const key = summaryKey({ condition, state });
    const sentence = (number) => `${flows(number)} ${summaryLabel(key, number)}`;
    return { mergeKey: `${key} ${reason?.code}`, colour: condition, sentence, cause: reason?.title };
  }
  if (kind === "flow.data_problem" || kind === "flow.data_cleared") {
    const [text, colour] = kind === "flow.data_problem" ? ["with a data problem", "notable"] : ["no longer affected", "running"];
    return { mergeKey: `${kind} ${reason.code}`, colour, sentence: (number) => `${flows(number)} ${text}`, cause: reason.title };
  }
  if (kind === "flow.move_cancelled") return { mergeKey: `${kind} ${detail}`, colour: "notable", sentence: (number) => `${flows(number)} not moved`, cause: detail };
  if (kind === "events.lost") return { colour: "stopped", sentence: () => "Earlier events are missing", cause: detail };
  if (kind === "catalog.changed") return { colour: "starting", sentence: () => capitalised(detail) };
  if (kind.startsWith("node.")) {
    const verb = kind === "node.heard" ? "recovered" : kind.slice(5);
    return { colour: kind === "node.gone" ? "needs_you" : "starting", sentence: () => `${node} ${verb}`, cause: detail };
  }
  if (kind.startsWith("coordinator.")) {
    return { colour: "starting", sentence: () => (node ? `${node} became the coordinator` : "No coordinator") };
  }
  const verb = /^flow\.(assigned|created|removed|updated|restarted|suspended|terminated)$/.exec(kind)?.[1];
  return verb ? { mergeKey: kind, colour: "stopped", sentence: (number) => `${flows(number)} ${verb}` } : null;
}

function addLine(event) {
  const line = describe(event);
  if (!line) return;
  const former = line.mergeKey && lines.find((other) => other.mergeKey === line.mergeKey);
  // A second event of the same flow is a new occurrence. A merged line keeps its place and the time of its first event.
  if (former && event.at - former.lastAt < MERGE_WINDOW && !former.flows.has(event.flow)) {
    former.flows.add(event.flow);
    former.lastAt = event.at;
    return;
  }
  lines.unshift({ ...line, flows: new Set([event.flow]), at: event.at, lastAt: event.at, flow: event.flow });
  lines.length = Math.min(lines.length, MAX_LINES);
}

export function showActivity() {
  const item = ({ colour, sentence, cause, flows, at, flow }) => {
    const text = sentence(flows.size);
    const about = flows.size === 1 && flow ? flowLink(flow, text) : text;
    return element(`li.${colour}`, element("time", clock(at)), element("span", about, cause && element("small", cause)));
  };
  const list = lines.length ? element("ol", lines.map(item)) : element("p.muted", "No events yet.");
  show(byId("activity"), element("h2", "Recent events"), list);
}
