// The list of problems: one card per problem of a catalog, and then one per reason, with its flows, duration and remedy.
// Reasons that need attention come first. The search selects the flows whose problems are listed.

import { catalogLink, flowLink, labelLink, searchLink } from "./address.js";
import { catalogProblems, cluster, conditionRank, otherDataProblems } from "./cluster.js";
import { byId, element, show, withCode } from "./dom.js";
import { capitalised, catalogCondition, count, number, duration } from "./format.js";
import { search } from "./search.js";

/** The number of different label sets that a card names, and the number of flows that it names for each. */
const MAX_LISTED_LABELS = 8;
const MAX_LISTED_IDS = 3;
/** The number of flows whose details a card's tooltip shows. */
const MAX_LISTED_DETAILS = 20;

const PROBLEM_CONDITIONS = ["needs_you", "retrying", "notable"];
/** Whether a flow's reason is a problem. That includes a suspending or terminating flow whose stop is blocked. */
const hasProblem = ({ condition, reason }) => reason && (PROBLEM_CONDITIONS.includes(condition) || (condition === "stopping" && reason.code !== "stopping"));

/** Returns a copy of the flow for each of its problems, with that problem as its reason. A data problem is a warning. */
function problemsOf(flow) {
  const main = hasProblem(flow) ? [flow] : [];
  return [...main, ...otherDataProblems(flow, main[0]?.reason).map((reason) => ({ ...flow, condition: "notable", reason, reason_for_ms: null }))];
}

export function showProblems() {
  const found = cluster.flows.filter(search.matches);
  const groups = [...Map.groupBy(found.flatMap(problemsOf), (flow) => flow.reason.code).values()];
  groups.sort((some, others) => conditionRank(some[0]) - conditionRank(others[0]) || others.length - some.length);
  const isFound = ({ catalog }) => search.matches({ searchText: ` catalog=${catalog} ` }) || found.some((flow) => flow.catalog === catalog);
  const cards = [...catalogProblems().filter(isFound).map(catalogCard), ...groups.map(card)];
  const none = search.isActive ? "No flow that matches the search has a problem." : "No flow has a problem.";
  show(byId("problems"), element("h2", search.isActive ? "Problems of the flows found" : "Problems"), cards.length ? element("ul.cards", cards) : element("p.muted", none));
}

const catalogCard = (problem) =>
  element(
    `li.${catalogCondition(problem)}`,
    element("h3", catalogLink(problem.catalog, capitalised(problem.title))),
    element("p.detail", problem.detail),
    element("p.remedy", withCode(`${capitalised(problem.remedy)}.`)),
  );

function card(flows) {
  const { condition, reason } = flows[0];
  // A detail can have a count of its own, so it must not look like a statement about the whole group.
  const details = flows.slice(0, MAX_LISTED_DETAILS).map((flow) => (flows.length > 1 ? `${flow.id}: ` : "") + flow.reason.detail);
  const longest = Math.max(...flows.map((flow) => flow.reason_for_ms ?? 0));
  return element(
    `li.${condition}`,
    element("h3", searchLink(`reason=${reason.code}`, element("b", number(flows.length)), " ", reason.title), longest > 1000 && element("time", duration(longest))),
    element("p.detail", { title: details.join("\n") }, details[0]),
    affected(flows),
    element("p.remedy", withCode(reason.remedy)),
  );
}

/** Returns the IDs and labels of flows, with one line for the flows that have the same labels. */
function affected(flows) {
  const groups = [...Map.groupBy(flows, (flow) => JSON.stringify(flow.labels)).values()];
  const line = (same) =>
    element(
      "p.affected",
      Object.entries(same[0].labels).map(([key, value]) => [element("span.label", labelLink(key, value)), " "]),
      same.slice(0, MAX_LISTED_IDS).map((flow, index) => [index > 0 && ", ", flowLink(flow.id)]),
      same.length > MAX_LISTED_IDS && ` and ${number(same.length - MAX_LISTED_IDS)} more`,
    );
  const unlisted = groups.slice(MAX_LISTED_LABELS).flat().length;
  return [groups.slice(0, MAX_LISTED_LABELS).map(line), unlisted > 0 && element("p.affected", `and ${count(unlisted, "flow")} with other labels`)];
}
