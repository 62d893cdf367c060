// The side panel, which shows the details of one flow or one node.

import { catalogLink, labelLink, withoutPanel, nodeLink, searchLink } from "./address.js";
import { actionButton } from "./actions.js";
import { request, cluster, nodeNamed, summarise } from "./cluster.js";
import { byId, element, errorText, show, withCode } from "./dom.js";
import { eventsOf } from "./events.js";
import { followGaps, gapSection } from "./gaps.js";
import { flowHistory, stoppedBy } from "./history.js";
import { meter } from "./map.js";
import { noteRate, rateChart } from "./rate.js";
import { rejectedRecords } from "./rejected.js";
import { seekButton } from "./seek.js";
import { liveRecords } from "./tail.js";
import { FLAGS, age, backlogText, clock, count, duration, number, throughput } from "./format.js";

const fact = (name, ...value) => element("div", element("dt", name), element("dd", ...value));
const panelHeader = (title, kind) =>
  element("div.bar", element("small", kind), element("a.close", { href: withoutPanel({}), "aria-label": "Close" }, "×"), element("h2.id", title));

/** The latest details of the flow in the panel. */
let open = null;
export const openFlow = () => open;

/** Opens the panel for the given flow or node, or closes it if neither is given. */
export function showPanel(flow, node) {
  byId("panel").hidden = !flow && !node;
  if (flow) {
    if (open?.id !== flow) open = null;
    followGaps(open?.error ? null : open);
    show(byId("panel"), open ? flowDetails(open) : panelHeader(flow, "Flow"));
    readOpenFlow(flow);
  } else {
    open = null;
    followGaps(null);
    if (node) show(byId("panel"), nodeDetails(node));
  }
}

/** Fetches a flow's details, and shows them if its panel is still open. */
export async function readOpenFlow(id) {
  const read = await request(`v1/flows/${encodeURIComponent(id)}`).catch((error) => ({ id, error }));
  if (byId("panel").hidden || new URLSearchParams(location.hash.slice(1)).get("flow") !== id) return;
  open = read;
  noteRate(read);
  followGaps(read.error ? null : read);
  show(byId("panel"), flowDetails(read));
}

function flowDetails(flow) {
  if (flow.error) return [panelHeader(flow.id, "Flow"), element("p.box.needs_you", errorText(flow.error))];
  const { condition, reason, rates, standby, continuity } = flow;
  const since = flow.down_for_ms > 1000 ? flow.down_for_ms : flow.state === "running" && flow.state_for_ms;
  const runs = flow.desired === "run";
  return [
    panelHeader(flow.id, "Flow"),
    element(`p.state.${condition}`, element(`i.${condition}`), flow.state, flow.node && [" on ", nodeLink(flow.node)], since > 0 && element("small", ` for ${duration(since)}`), FLAGS[condition] && [" ", element("em", FLAGS[condition])]),
    // The boxes have a parent of their own, so that the sections below keep their focus when a box appears.
    element(
      "div",
      stoppedBy(flow),
      reason && reasonBox(reason, condition),
      flow.problems.filter(({ code, detail }) => code !== reason?.code || detail !== reason.detail).map((problem) => reasonBox(problem, "notable")),
      flow.missing_row && missingRow(flow),
    ),
    element("div.buttons", actionButton(runs ? "suspend" : "resume"), runs && [actionButton("restart"), actionButton("move")], seekButton(flow)),
    element(
      "dl",
      fact("Last record", age(flow.last_record_age_ms)),
      rates && fact("Rate", throughput([flow]).join(", ")),
      rates && fact("Stored", `${number(rates.settled)} ${cluster.isLabelled ? "since the last start" : "on this node"}`, rates.rejected > 0 && `, ${number(rates.rejected)} rejected`, rates.repeated > 0 && `, ${number(rates.repeated)} repeated`),
      flow.position != null && fact("Position", element("span.id.position", flow.position)),
      flow.lag != null && fact("Lag", count(flow.lag, "message")),
      backlogFacts(flow.backlog),
      flow.backlog?.nodes.some((node) => node !== flow.node) && fact("Backlog is on", flow.backlog.nodes.map((node) => [nodeLink(node), " "])),
      flow.catalog && fact("Catalog", catalogLink(flow.catalog, flow.catalog)),
      flow.token && fact("Fencing token", element("span.id", flow.token)),
      flow.holder?.leaving_to && fact("Moving to", nodeLink(flow.holder.leaving_to), continuity?.waits_for_overlap && ", once it receives every record"),
      continuity?.cancelled_move && fact("Last move", continuity.cancelled_move),
      standby && fact("Standby", nodeLink(standby.node), standby.ready ? ", ready" : ", not ready"),
      flow.last_error && flow.last_error.detail !== reason?.detail && fact("Last error", flow.last_error.detail),
      labelsFact(flow.labels, labelLink),
    ),
    element("div", rateChart(flow.id)),
    gapSection(),
    cluster.isLabelled ? latestEvents(flow.id) : operatorSections(flow),
  ];
}

const operatorSections = (flow) => [
  !cluster.isReadOnly && [liveRecords(flow.id), rejectedRecords(flow.id)],
  flowHistory(flow),
  element("h3", "Placement history"),
  element("ol.past", [...flow.past].reverse().map((assignment, index) => assignmentItem(assignment, index === 0 && flow.node === assignment.node))),
  latestEvents(flow.id),
  element("details", element("summary", "Document"), element("pre", JSON.stringify(flow.spec, null, 2))),
];

const reasonBox = (reason, condition) =>
  element(`div.box.${condition}`, element("b", reason.title), element("p.detail", reason.detail), element("p.remedy", withCode(reason.remedy)));

const backlogFacts = (backlog) => [
  backlog?.records > 0 && fact("Backlog", backlogText(backlog)),
  backlog?.dropped > 0 && fact("Dropped", element("span.bad", count(backlog.dropped, "record")), `, ${age(backlog.last_drop_age_ms)}`),
];

const missingRow = ({ catalog, missing_row: { detail } }) =>
  element(
    "div.box.notable",
    element("b", "The flow's row is missing from its catalog"),
    element("p.remedy", `The flow ${detail}. To keep the flow, restore the row. `, catalogLink(catalog, `Open the catalog ${catalog}`)),
  );

const labelsFact = (labels, content) => {
  const all = Object.entries(labels);
  return all.length > 0 && fact("Labels", all.map(([key, value]) => element("span.label", content(key, value))));
};

const assignmentItem = ({ node, why, at }, isCurrent) =>
  element("li", element("span", nodeLink(node), isCurrent && " (current)"), element("small", why.code === "new" ? "first start" : why.detail, at && `, ${clock(at)}`));

function latestEvents(id) {
  const events = eventsOf(id);
  const item = (event) => element("li", element("time", clock(event.at)), element("span", event.detail));
  return events.length > 0 && [element("h3", "Latest events"), element("ol.events", events.map(item))];
}

function nodeDetails(name) {
  const node = nodeNamed(name);
  if (!node) return [panelHeader(name, "Node"), element("p.box.needs_you", "There is no such node, and no flows are assigned to it.")];
  const flows = cluster.flows.filter((flow) => flow.node === name);
  const isLive = node.state === "live";
  const condition = !isLive ? "needs_you" : node.cordon ? "starting" : "running";
  const roles = [node.coordinator && "coordinator", node.raft_leader && "Raft leader", { all: "server and worker" }[node.role] ?? node.role];
  return [
    panelHeader(name, "Node"),
    element(`p.state.${condition}`, element(`i.${condition}`), [node.state, node.cordon].filter(Boolean).join(", ")),
    isLive && element("div.buttons", node.cordon !== "draining" && actionButton("drain"), actionButton(node.cordon ? "uncordon" : "cordon")),
    element(
      "dl",
      fact("Flows", searchLink(`node=${name}`, number(flows.length))),
      node.standbys > 0 && fact("Standbys", searchLink(`standby=${name}`, number(node.standbys))),
      fact("Weight", number(node.weight), node.capacity ? ` of ${number(node.capacity)}` : ", no limit"),
      meter(node),
      summarise(flows).map((group) => fact(FLAGS[group.key] ?? group.key, searchLink(`node=${name} ${group.query}`, number(group.flows)))),
      fact("Rate", throughput(flows).join(", ")),
      backlogFacts(node.backlog),
      node.role && fact("Role", roles.filter(Boolean).join(", ")),
      node.api && fact("API", element("span.id", node.api)),
      node.version && fact("Version", node.version),
      node.features?.length > 0 && fact("Features", node.features.join(", ")),
      labelsFact(node.labels, (key, value) => `${key}=${value}`),
    ),
  ];
}
