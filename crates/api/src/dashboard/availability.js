// The availability of all flows that have a label, such as those of one customer. It is shown for the labels in the
// search and, on request, for each group of the map.

import { flowLink, searchable } from "./address.js";
import { cluster } from "./cluster.js";
import { byId, element, errorText, show, withCode } from "./dom.js";
import { capitalised, count, exactDuration, number, percentage } from "./format.js";
import { downtime, missingFlag, unknownFlag } from "./gaps.js";
import { SlowQuery, period, periodChoice, periodText, querySink } from "./query.js";

/** The number of flows that are listed, worst first. */
const MAX_LISTED_FLOWS = 8;
/** The number of different reasons that are shown for flows without a record of gaps. */
const MAX_REASONS = 3;
/** The minimum time between two updates of the map while the groups are loading, in milliseconds. */
const RENDER_INTERVAL = 500;

const query = new SlowQuery(render);
/** The labels in the search, as `key=value`. */
let labels = [];
/** The availability of the map's groups: the label and period that it is for, and the response for each group. */
let groups = null;

const pathFor = (selected) => `v1/availability?label=${encodeURIComponent(selected.map((label) => label.replaceAll(",", "\\,")).join(","))}&since=${period()}`;

/** Returns the flags for the records that `flows` have lost or may have lost. */
function lossFlags(flows) {
  const missing = flows.reduce((sum, flow) => sum + (flow.missing ?? 0), 0);
  return [missing > 0 && [" ", missingFlag(missing)], unknownFlag(flows.reduce((sum, flow) => sum + flow.unknown_gaps, 0))];
}

/** Returns the label that a search term stands for, if any. The search ignores case, but the API does not. */
function labelFor(term) {
  let similar;
  for (const flow of cluster.flows) {
    if (!flow.searchText.includes(` ${term.toLowerCase()} `)) continue;
    for (const [key, value] of Object.entries(flow.labels)) {
      const asTerm = `${key}=${searchable(value)}`;
      if (asTerm === term) return `${key}=${value}`;
      if (asTerm.toLowerCase() === term.toLowerCase()) similar ??= `${key}=${value}`;
    }
  }
  return similar;
}

/** Shows the availability of the flows that have the labels in the search text, if it has any. */
export function showAvailability(searchText) {
  labels = searchText.split(/\s+/).filter((term) => term.includes("=")).map(labelFor).filter(Boolean);
  query.follow(labels.length ? pathFor(labels) : null);
  render();
}

function render() {
  byId("availability").hidden = !labels.length;
  const heading = element("div.bar", element("h2", `Availability of ${labels.join(", ")}`), periodChoice());
  show(byId("availability"), labels.length > 0 && [heading, query.status("the availability"), query.result && report(query.result)]);
}

function report(result) {
  const { availability, flows } = result;
  const [down, unrecorded] = [flows.filter((flow) => flow.is_down), flows.filter((flow) => flow.not_recorded)];
  // A short gap can lose records, so the order of availability alone could leave such a flow off the list.
  const isUrgent = (flow) => flow.is_down || flow.missing > 0;
  const affected = flows.filter((flow) => flow.gaps > 0 || flow.is_down).sort((one, other) => isUrgent(other) - isUrgent(one));
  const recorded = flows.filter((flow) => !flow.not_recorded);
  const partial = recorded.filter((flow) => flow.is_partial).length;
  const facts = [
    `${number(recorded.filter((flow) => flow.gaps > 0).length)} of ${count(recorded.length, "flow")} had gaps in the last ${periodText()}`,
    ...downtime(result),
    partial > 0 && `${count(partial, "flow")} recorded for only part of the period`,
  ];
  const reasons = [...new Set(unrecorded.map((flow) => flow.not_recorded))].slice(0, MAX_REASONS);
  return [
    element(
      "div.uptime",
      element(
        "p",
        availability == null ? "No availability is known for this period" : [element("b", percentage(availability)), " available"],
        down.length > 0 && [" ", element("em.needs_you", count(down.length, "ongoing gap"))],
        lossFlags(flows),
      ),
      recorded.length > 0 && element("small", facts.filter(Boolean).join(" · ")),
    ),
    unrecorded.length > 0 &&
      element("div.box.notable", element("b", `Gaps are unknown for ${count(unrecorded.length, "flow")}`), reasons.map((reason) => element("p.remedy", withCode(capitalised(reason))))),
    affected.length > 0 && table(affected.slice(0, MAX_LISTED_FLOWS)),
    affected.length > MAX_LISTED_FLOWS && element("small", `These are the worst ${MAX_LISTED_FLOWS}. `, element("code", "tenure flow history --label"), " lists all flows."),
  ];
}

function table(flows) {
  const time = (milliseconds) => (milliseconds > 0 ? exactDuration(milliseconds) : "–");
  const row = (flow) =>
    element(
      "tr",
      element("th", { scope: "row" }, flowLink(flow.flow), flow.is_down && [" ", element("em.needs_you", "ongoing gap")], lossFlags([flow])),
      [percentage(flow.availability), number(flow.gaps), time(flow.failed_ms), time(flow.planned_ms)].map((cell) => element("td.number", cell)),
    );
  const headings = ["Flow", "Available", "Gaps", "Failures", "Planned"].map((name) => element("th", { scope: "col" }, name));
  return element("div.scroll", element("table", element("thead", element("tr", headings)), element("tbody", flows.map(row))));
}

/** Returns the map's control that loads the availability of each group, or false if the map is grouped by node. */
export function groupAvailabilityTool(by) {
  if (groups && (groups.by !== by || groups.period !== period())) groups = null;
  const label = groups?.isLoading ? "Loading …" : `${groups ? "Refresh" : "Show"} availability`;
  const error = groups?.error && element("p.box.needs_you", "Cannot load the availability: ", errorText(groups.error));
  return by !== "node" && element("div.bar", element("button", { "data-group-availability": by }, label), periodChoice(), error);
}

/** Returns the line with the availability of one group of the map, if it has been loaded. */
export function groupAvailability(name) {
  const result = groups?.results.get(name);
  if (!result) return false;
  const { availability, flows } = result;
  const unrecorded = flows.filter((flow) => flow.not_recorded).length;
  return element(
    "p.group-uptime",
    availability == null ? "Availability unknown" : [element("b", percentage(availability)), " available"],
    unrecorded > 0 && `, ${count(unrecorded, "flow")} not recorded`,
    lossFlags(flows),
  );
}

/** Loads one group after another, until all are loaded, one fails, or the user chooses another label or period. */
async function loadGroups(by, renderPage) {
  const loading = { by, period: period(), results: new Map(), error: null, isLoading: true };
  groups = loading;
  let renderedAt = -Infinity;
  for (const name of new Set(cluster.flows.map((flow) => flow.labels[by]).filter(Boolean))) {
    if (performance.now() - renderedAt > RENDER_INTERVAL) {
      renderPage();
      renderedAt = performance.now();
    }
    await querySink(pathFor([`${by}=${name}`])).then((result) => loading.results.set(name, result), (error) => (loading.error = error));
    if (groups !== loading || loading.error) break;
  }
  loading.isLoading = false;
  renderPage();
}

/** Makes the buttons work. `renderPage` updates the whole page. */
export function watchAvailability(renderPage) {
  byId("availability").addEventListener("click", ({ target }) => {
    if (target.dataset.refresh == null) return;
    query.refresh();
    render();
  });
  byId("tools").addEventListener("click", ({ target }) => {
    if (target.dataset.groupAvailability && !groups?.isLoading) loadGroups(target.dataset.groupAvailability, renderPage);
  });
}
