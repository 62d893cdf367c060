// The map: one cell per flow, grouped by node or by a label.

import { address, withoutPanel, nodeLink, searchLink, searchable } from "./address.js";
import { groupAvailability, groupAvailabilityTool } from "./availability.js";
import { cluster, nodeNamed, summarise } from "./cluster.js";
import { byId, element, show } from "./dom.js";
import { search } from "./search.js";
import { age, count, number, rate, stateText, summaryLabel, summaryText } from "./format.js";

const AGES = [[10_000, "< 10 s"], [60_000, "< 1 min"], [600_000, "< 10 min"], [3_600_000, "< 1 h"], [Infinity, "older"]];
const RATES = [[0.1, "< 0.1/s"], [1, "< 1/s"], [10, "< 10/s"], [100, "< 100/s"], [Infinity, "more"]];
const level = (steps, value) => (value == null ? "none" : `level${steps.findIndex(([below]) => value < below)}`);

/** The colour modes of the map. Each returns the CSS class for a flow's cell. */
export const COLOURS = {
  state: (flow) => flow.condition,
  "last record": (flow) => level(AGES, flow.last_record_age_ms),
  rate: (flow) => level(RATES, flow.records_per_second),
};

/** Returns what the map can be grouped by: the node, and the labels that most flows have. */
export function groupings() {
  const uses = new Map();
  for (const flow of cluster.flows) for (const label of Object.keys(flow.labels)) uses.set(label, (uses.get(label) ?? 0) + 1);
  const commonLabels = [...uses].filter(([, times]) => times > cluster.flows.length / 2).map(([label]) => label).slice(0, 4);
  return cluster.isLabelled ? commonLabels : ["node", ...commonLabels];
}

/** Shows the legend and the controls for grouping and colouring the map. */
export function showMapTools(summary, by, colour) {
  const choice = (text, part, options) =>
    element("label", text, " ", element("select", { "data-part": part }, options.map((option) => element("option", option))));
  show(
    byId("tools"),
    element("ul.legend", colour === "state" ? stateLegend(summary) : scaleLegend(colour === "rate" ? RATES : AGES)),
    choice("Group", "by", groupings()),
    choice("Colour", "colour", Object.keys(COLOURS)),
    groupAvailabilityTool(by),
  );
}

const stateLegend = (summary) =>
  summary.map(({ key, condition, flows, query }) =>
    element("li", searchLink(query, element(`i.${condition}`), element("b", number(flows)), " ", summaryLabel(key, flows))),
  );
const scaleLegend = (steps) => [
  ...steps.map(([, text], index) => element("li", element(`i.level${index}`), text)),
  element("li", element("i.none"), "none"),
];

/** The groups on the page, by name. They are reused between renders, because creating ten thousand cells is slow. */
const drawn = new Map();

export function showMap(by, colour) {
  const groups = grouped(by);
  const map = byId("groups");
  const { cell, columns } = layout(groups.map(([, flows]) => flows.length));
  map.style.setProperty("--cell", `${cell}px`);
  map.style.setProperty("--columns", columns);
  map.className = colour === "state" ? "" : "scale";
  const names = new Set(groups.map(([name]) => name));
  for (const [name, group] of drawn) {
    if (names.has(name)) continue;
    group.section.remove();
    drawn.delete(name);
  }
  groups.forEach(([name, flows], index) => {
    if (!drawn.has(name)) drawn.set(name, emptyGroup());
    const group = drawn.get(name);
    if (map.children[index] !== group.section) map.insertBefore(group.section, map.children[index] ?? null);
    showGroup(group, by, name, flows, colour);
  });
}

/** Returns `[name, flows]` for each group, ordered by name. The unnamed group and empty groups come last. */
function grouped(by) {
  const groups = new Map(by === "node" ? cluster.nodes.map((node) => [node.name, []]) : []);
  for (const flow of cluster.flows) {
    const name = (by === "node" ? flow.node : flow.labels[by]) ?? "";
    if (!groups.has(name)) groups.set(name, []);
    groups.get(name).push(flow);
  }
  const rank = ([name, flows]) => (flows.length ? (name ? 0 : 1) : 2);
  return [...groups].sort((one, other) => rank(one) - rank(other) || one[0].localeCompare(other[0], "en", { numeric: true }));
}

/** Returns the largest cell size, and a number of columns, with which all groups fit on the screen. */
function layout(sizes) {
  const filled = sizes.filter(Boolean);
  const width = byId("groups").clientWidth || 900;
  const room = Math.max(420, innerHeight - 330);
  const fitting = (narrowest) => Math.max(1, Math.min(sizes.length, Math.floor(width / narrowest)));
  const [fewest, most] = [Math.min(3, fitting(240)), fitting(filled.length > 24 ? 130 : 175)];
  let best = { cell: 16, columns: most, height: Infinity };
  for (let cell = 16; cell >= 6 && best.height >= room; cell--) {
    for (let columns = most; columns >= fewest; columns--) {
      const across = Math.floor((width / columns - 36) / cell);
      let height = 0;
      for (let first = 0; first < filled.length; first += columns) {
        height += 62 + cell * Math.ceil(Math.max(...filled.slice(first, first + columns)) / across);
      }
      if (height < best.height) best = { cell, columns, height };
    }
  }
  return best;
}

function emptyGroup() {
  const group = { section: element("section"), head: element("div.head"), cells: element("div.cells", { role: "listbox", tabindex: 0 }), empty: element("p.muted"), flows: [], current: -1 };
  group.section.append(group.head, group.cells, group.empty);
  group.cells.group = group;
  return group;
}

function showGroup(group, by, name, flows, colour) {
  group.flows = flows;
  const failing = summaryText(summarise(flows.filter((flow) => flow.condition === "needs_you" || flow.condition === "retrying")));
  show(group.head, groupHeader(by, name, flows, failing));
  show(group.empty, flows.length === 0 && emptyNote(nodeNamed(name)));
  const { cells } = group;
  cells.setAttribute("aria-label", `${name || "none"}: ${count(flows.length, "flow")}${failing && `, ${failing}`}. Use the arrow keys to select a flow and Enter to open it.`);
  cells.hidden = flows.length === 0;
  while (cells.childElementCount < flows.length) cells.append(element("i"));
  while (cells.childElementCount > flows.length) cells.lastChild.remove();
  const open = address().get("flow");
  let cell = cells.firstElementChild;
  for (const flow of flows) {
    const classes = COLOURS[colour](flow) + (search.matches(flow) ? "" : " dim") + (flow.id === open ? " open" : "");
    if (cell.className !== classes) cell.className = classes;
    cell = cell.nextElementSibling;
  }
}

function groupHeader(by, name, flows, failing) {
  const node = by === "node" ? nodeNamed(name) : null;
  const badges = node ? [node.state !== "live" && node.state, node.cordon, load(node) > 0.98 && "full"].filter(Boolean) : [];
  return [
    element("h2", title(by, name, node), " ", element("small", number(flows.length)), badges.map((badge) => [" ", element(`em.${badge}`, badge)])),
    failing && element("b.bad", failing),
    node ? meter(node) : groupAvailability(name),
  ];
}

function title(by, name, node) {
  if (node) return nodeLink(name);
  if (name) return searchLink(`${by}=${searchable(name)}`, name);
  return by === "node" ? searchLink("node=none", "no node") : `no ${by}`;
}

/** Returns the fraction of a node's capacity that is in use. Capacity is measured in weight, and a flow may weigh more than 1. */
const load = (node) => (node.capacity ? node.weight / node.capacity : 0);
export const meter = (node) =>
  node.capacity > 0 && element("div.meter", { title: `${Math.round(100 * load(node))} % full` }, element("i", { width: `${Math.min(100, 100 * load(node))}%` }));

/** Returns the note to show for a node that has no flows, if any. */
function emptyNote({ name, state, cordon }) {
  if (state !== "live") return "All flows moved.";
  if (cordon !== "draining") return "";
  const voters = cluster.status.raft?.voters ?? [];
  const living = voters.filter((voter) => nodeNamed(voter)?.state === "live");
  const isNeeded = voters.includes(name) && living.length - 1 <= voters.length / 2;
  return `Drained. ${isNeeded ? "Keep this node running: it is needed for quorum." : "This node can be shut down now."}`;
}

function showTip(cell, flow) {
  const tip = byId("tip");
  tip.hidden = !flow;
  if (!flow) return;
  show(
    tip,
    element("b", flow.id),
    element("span", element(`i.${flow.condition}`), stateText(flow), flow.reason && `: ${flow.reason.title}`),
    flow.desired === "run" && element("span", `last record ${age(flow.last_record_age_ms)}, ${rate(flow.records_per_second)}/s`),
  );
  const { left, bottom, top } = cell.getBoundingClientRect();
  const { width, height } = tip.getBoundingClientRect();
  tip.style.left = `${Math.max(8, Math.min(left, innerWidth - width - 12))}px`;
  tip.style.top = `${bottom + height + 14 > innerHeight ? top - height - 8 : bottom + 8}px`;
}

function pointedAt(event) {
  const cell = event.target.closest?.(".cells > i");
  return cell ? [cell, cell.parentNode.group.flows[[...cell.parentNode.children].indexOf(cell)]] : [];
}

/** Lets the user inspect cells with the mouse, or with the arrow keys once their group has the focus. */
export function watchMap() {
  const map = byId("groups");
  map.addEventListener("pointermove", (event) => showTip(...pointedAt(event)));
  map.addEventListener("pointerleave", () => showTip());
  map.addEventListener("focusout", () => showTip());
  map.addEventListener("click", (event) => {
    const [, flow] = pointedAt(event);
    if (flow) location.hash = withoutPanel({ flow: flow.id });
  });
  map.addEventListener("keydown", (event) => {
    const group = event.target.closest(".cells")?.group;
    if (group?.flows.length) moveWithin(group, event);
  });
}

function moveWithin(group, event) {
  const { cells, flows, current } = group;
  if (event.key === "Enter" && current >= 0) location.hash = withoutPanel({ flow: flows[current].id });
  const across = Math.floor(cells.clientWidth / cells.firstElementChild.offsetWidth) || 1;
  const steps = { ArrowRight: 1, ArrowLeft: -1, ArrowDown: across, ArrowUp: -across, Home: -Infinity, End: Infinity };
  if (!(event.key in steps)) return;
  event.preventDefault();
  group.current = current < 0 ? 0 : Math.max(0, Math.min(flows.length - 1, current + steps[event.key]));
  const flow = flows[group.current];
  markCurrent(cells, cells.children[group.current], {
    id: "current",
    role: "option",
    "aria-selected": "true",
    "aria-posinset": group.current + 1,
    "aria-setsize": flows.length,
    "aria-label": [flow.id, stateText(flow), flow.reason?.title].filter(Boolean).join(", "),
  });
  showTip(cells.children[group.current], flow);
}

/** Exposes only the current cell to screen readers, which would be overwhelmed by ten thousand. */
function markCurrent(cells, cell, attributes) {
  const before = byId("current");
  for (const [name, value] of Object.entries(attributes)) {
    if (before !== cell) before?.removeAttribute(name);
    cell.setAttribute(name, value);
  }
  cells.setAttribute("aria-activedescendant", "current");
}
