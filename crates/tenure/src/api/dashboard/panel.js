// The panel beside the map: one flow or one node, with everything that is known of it.

import { elsewhere, nodeLink, searchLink, searchable } from "./address.js";
import { actionButton } from "./actions.js";
import { ask, cluster, nodeNamed, tally } from "./cluster.js";
import { byId, element, show } from "./dom.js";
import { eventsOf } from "./events.js";
import { meter } from "./map.js";
import { completeFlow } from "./older.js";
import { CONDITIONS, age, clock, conditionWord, number, span, throughput } from "./words.js";

const fact = (name, ...value) => element("div", element("dt", name), element("dd", ...value));
const top = (title, kind) =>
  element("div.bar", element("small", kind), element("a.close", { href: elsewhere({}), "aria-label": "Close" }, "×"), element("h2.id", title));

/** The open flow in full, as it was last read. */
let open = null;
export const openFlow = () => open;

/** Opens the panel for what the address names, or closes it. */
export function showPanel(flow, node) {
  byId("panel").hidden = !flow && !node;
  if (flow) {
    if (open?.id !== flow) open = null;
    show(byId("panel"), open ? aboutFlow(open) : top(flow, "Flow"));
    readOpenFlow(flow);
  } else {
    open = null;
    if (node) show(byId("panel"), aboutNode(node));
  }
}

/** Reads the flow again, and shows it if it is still the open one. */
export async function readOpenFlow(id) {
  const read = await ask(`/v1/flows/${encodeURIComponent(id)}`).then(completeFlow, (error) => ({ id, error: error.message }));
  if (byId("panel").hidden || new URLSearchParams(location.hash.slice(1)).get("flow") !== id) return;
  open = read;
  show(byId("panel"), aboutFlow(read));
}

function aboutFlow(flow) {
  if (flow.error) return [top(flow.id, "Flow"), element("p.box.needs_you", flow.error)];
  const { condition, reason, rates } = flow;
  const since = flow.down_for_ms > 1000 ? flow.down_for_ms : flow.state === "running" && flow.state_for_ms;
  const runs = flow.desired === "run";
  return [
    top(flow.id, "Flow"),
    element(`p.state.${condition}`, element(`i.${condition}`), conditionWord(condition), flow.node && [" on ", nodeLink(flow.node)], since > 0 && element("small", ` for ${span(since)}`)),
    reason && element(`div.box.${condition}`, element("b", reason.title), element("p.detail", reason.detail), element("p.remedy", reason.remedy)),
    element("div.buttons", actionButton(runs ? "suspend" : "resume"), runs && [actionButton("restart"), actionButton("move")]),
    element(
      "dl",
      fact("Last record", age(flow.last_record_age_ms)),
      rates && fact("Rate", throughput([flow]).join(", ")),
      rates && fact("Stored", `${number(rates.settled)} by this holder`, rates.rejected > 0 && `, ${number(rates.rejected)} set aside`, rates.repeated > 0 && `, ${number(rates.repeated)} came again`),
      flow.position != null && fact("Position", element("span.id", flow.position)),
      flow.catalog && fact("Catalog", searchLink(`catalog=${flow.catalog}`, flow.catalog)),
      flow.token && fact("Token", element("span.id", flow.token)),
      flow.holder?.leaving_to && fact("Moving to", nodeLink(flow.holder.leaving_to)),
      flow.last_error && flow.last_error.detail !== reason?.detail && fact("Last error", flow.last_error.detail),
      labelsFact(flow.labels, (key, value) => searchLink(`${key}=${searchable(value)}`, `${key}=${value}`)),
    ),
    element("h3", "Where it was"),
    element("ol.past", [...flow.past].reverse().map((stay, place) => aboutStay(stay, place === 0 && flow.node === stay.node))),
    latestEvents(flow.id),
    element("details", element("summary", "Document"), element("pre", JSON.stringify(flow.spec, null, 2))),
  ];
}

const labelsFact = (labels, content) => {
  const all = Object.entries(labels);
  return all.length > 0 && fact("Labels", all.map(([key, value]) => element("span.label", content(key, value))));
};

const aboutStay = ({ node, why, at }, isNow) =>
  element("li", element("span", nodeLink(node), isNow && " now"), element("small", why.code === "new" ? "first start" : why.detail, at && `, ${clock(at)}`));

function latestEvents(id) {
  const events = eventsOf(id);
  const item = (event) => element("li", element("time", clock(event.at)), element("span", event.detail));
  return events.length > 0 && [element("h3", "Latest events"), element("ol.events", events.map(item))];
}

function aboutNode(name) {
  const node = nodeNamed(name);
  if (!node) return [top(name, "Node"), element("p.box.needs_you", "There is no such node, and nothing is left with it.")];
  const flows = cluster.flows.filter((flow) => flow.node === name);
  const counts = tally(flows);
  const isLive = node.state === "live";
  const condition = !isLive ? "needs_you" : node.cordon ? "starting" : "running";
  const offices = [node.coordinator && "coordinator", node.raft_leader && "leads the store", { all: "server and worker" }[node.role] ?? node.role];
  return [
    top(name, "Node"),
    element(`p.state.${condition}`, element(`i.${condition}`), [node.state, node.cordon].filter(Boolean).join(", ")),
    isLive && element("div.buttons", node.cordon !== "draining" && actionButton("drain"), actionButton(node.cordon ? "uncordon" : "cordon")),
    element(
      "dl",
      fact("Flows", searchLink(`node=${name}`, number(flows.length))),
      fact("Weight", number(node.weight), node.capacity ? ` of ${number(node.capacity)}` : ", no limit"),
      meter(node),
      CONDITIONS.filter((some) => counts[some]).map((some) => fact(conditionWord(some), searchLink(`node=${name} is=${some}`, number(counts[some])))),
      fact("Rate", throughput(flows).join(", ")),
      node.role && fact("Role", offices.filter(Boolean).join(", ")),
      node.api && fact("API", element("span.id", node.api)),
      node.version && fact("Version", node.version),
      labelsFact(node.labels, (key, value) => `${key}=${value}`),
    ),
  ];
}
