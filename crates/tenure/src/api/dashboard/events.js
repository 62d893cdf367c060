// What happened, in a few lines: 147 flows that moved for one reason are one line.

import { flowLink } from "./address.js";
import { cluster, readWithin } from "./cluster.js";
import { byId, element, show } from "./dom.js";
import { completeEvent } from "./older.js";
import { clock, conditionWord, count } from "./words.js";

/** An EventSource drops what nobody listens for, so every kind of the API stands here; a test compares them. */
const KINDS = [
  "flow.created", "flow.removed", "flow.desired", "flow.restarted", "flow.wished", "flow.updated", "flow.assigned", "flow.closing",
  "flow.leaving", "flow.released", "flow.suspended", "flow.terminated", "flow.state",
  "node.joined", "node.gone", "node.suspected", "node.heard", "node.leaving", "node.cordoned", "node.draining", "node.uncordoned",
  "coordinator.elected", "coordinator.vacant",
];
const KEPT = 5000;
const LINES = 40;
/** Events of the same kind and cause are one line while no more than this lies between them. */
const TOGETHER = 60_000;

const events = [];
const lines = [];
let stream;
let lastId;
let isDrawing = false;

/** One stream a page, and none while it is hidden: a browser has six connections to a host for all of its tabs. */
export function listen() {
  if (document.hidden || !cluster.status || (stream && stream.readyState !== EventSource.CLOSED)) return;
  const after = lastId ?? `${cluster.status.answered_by}:0`;
  stream = new EventSource(`/v1/events?after=${encodeURIComponent(after)}`);
  for (const kind of KINDS) stream.addEventListener(kind, (message) => hear(completeEvent(JSON.parse(message.data))));
  // By itself it would ask for the same events again. The next read opens another one.
  stream.onerror = ({ target }) => target.close();
}
document.addEventListener("visibilitychange", () => (document.hidden ? stream?.close() : listen()));

function hear(event) {
  lastId = event.id;
  events.push(event);
  if (events.length > KEPT) events.splice(0, KEPT / 5);
  addLine(event);
  readWithin(300);
  if (isDrawing) return;
  isDrawing = true;
  requestAnimationFrame(() => {
    isDrawing = false;
    showActivity();
  });
}

/** The latest events of a flow, newest first. */
export const eventsOf = (flow) => events.filter((event) => event.flow === flow).slice(-8).reverse();

/** An event for people: what is counted together, its colour, the sentence about so many flows, and why. Null: nothing to tell. */
function told({ kind, flow, node, detail, condition, reason, why }) {
  const flows = (number) => (number === 1 ? flow : count(number, "flow"));
  if (kind === "flow.assigned" && why) {
    const isNew = why.code === "new" || why.code === "resumed";
    const cause = why.code === "new" ? "first start" : why.detail;
    const [verb, colour] = isNew ? ["placed", "running"] : ["moved", "starting"];
    return { together: `${verb} ${cause}`, colour, sentence: (number) => `${flows(number)} ${verb}`, cause };
  }
  if (kind === "flow.state") {
    const together = `${condition} ${reason?.code}`;
    if (condition === "running") return { together, colour: condition, sentence: (number) => `${flows(number)} ${number === 1 ? "runs" : "run"}` };
    if (!reason || condition === "starting" || condition === "stopping") return null;
    const doing = condition === "notable" ? conditionWord(condition) : "down";
    return { together, colour: condition, sentence: (number) => `${flows(number)} ${doing}`, cause: reason.title };
  }
  if (kind.startsWith("node.")) {
    return { together: `${kind} ${node}`, colour: kind === "node.gone" ? "needs_you" : "starting", sentence: () => `${node} ${kind.slice(5)}`, cause: detail };
  }
  if (kind.startsWith("coordinator.")) {
    return { together: kind + node, colour: "starting", sentence: () => (node ? `${node} coordinates` : "No coordinator") };
  }
  const verb = /^flow\.(assigned|created|removed|updated|restarted|suspended|terminated)$/.exec(kind)?.[1];
  return verb ? { together: kind, colour: "stopped", sentence: (number) => `${flows(number)} ${verb}` } : null;
}

function addLine(event) {
  const line = told(event);
  if (!line) return;
  const former = lines.findIndex((other) => other.together === line.together && Math.abs(event.at - other.at) < TOGETHER);
  const flows = (former < 0 ? new Set() : lines.splice(former, 1)[0].flows).add(event.flow);
  lines.unshift({ ...line, flows, number: flows.size, at: event.at, flow: event.flow });
  lines.length = Math.min(lines.length, LINES);
}

export function showActivity() {
  const item = ({ colour, sentence, cause, number, at, flow }) => {
    const text = sentence(number);
    const about = number === 1 && flow ? flowLink(flow, text) : text;
    return element(`li.${colour}`, element("time", clock(at)), element("span", about, cause && element("small", cause)));
  };
  const list = lines.length ? element("ol", lines.map(item)) : element("p.calm", "Nothing yet.");
  show(byId("activity"), element("h2", "What happened"), list);
}
