// The list of problems: one card per problem of a catalog, and one per reason, with its flows, duration and remedy.
// The most severe problems come first. The search selects the flows whose problems are listed.

import { address, catalogLink, flowLinks, labelLink, searchLink, withParams } from "./address.js";
import { catalogProblems, cluster, conditionRank, otherDataProblems } from "./cluster.js";
import { byId, element, show, withCode } from "./dom.js";
import { CONDITIONS, capitalised, catalogCondition, count, number, duration } from "./format.js";
import { search } from "./search.js";

/** The number of different label sets that a card names, and the number of flows that it names for each. */
const MAX_LISTED_LABELS = 8;
const MAX_LISTED_IDS = 3;
/** The number of labels that a card names as shared by most of its flows. */
const MAX_SHARED_LABELS = 2;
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

/** Orders the problems of one condition: lost records first, and notices last. */
const harmRank = ({ reason }) => (["records_dropped", "records_missing", "gap"].includes(reason.code) ? 0 : reason.code === "notice" ? 2 : 1);

export function showProblems() {
  const { true: listed = [], false: hidden = [] } = Object.groupBy(cluster.flows.flatMap(problemsOf), search.matches);
  const groups = [...Map.groupBy(listed, ({ reason }) => `${reason.code} ${reason.remedy}`).values()];
  groups.sort((some, others) => conditionRank(some[0]) - conditionRank(others[0]) || harmRank(some[0]) - harmRank(others[0]) || others.length - some.length);
  const isFound = ({ catalog }) => search.matches({ searchText: ` catalog=${catalog} `.toLowerCase() }) || cluster.flows.some((flow) => flow.catalog === catalog && search.matches(flow));
  const { true: ofCatalogs = [], false: hiddenOfCatalogs = [] } = Object.groupBy(catalogProblems(), isFound);
  // The sort is stable, so a catalog's problem precedes the flows' problems of the same severity.
  const ranked = [...ofCatalogs.map((it) => [catalogCondition(it), catalogCard(it)]), ...groups.map((it) => [it[0].condition, card(it)])];
  const cards = ranked.sort(([one], [other]) => CONDITIONS.indexOf(one) - CONDITIONS.indexOf(other)).map(([, it]) => it);
  const none = search.isActive ? "No flow that matches the search has a problem." : "No flow has a problem.";
  show(
    byId("problems"),
    element("h2", search.isActive ? "Problems of the flows found" : "Problems"),
    element("div", hiddenNotice(hidden, hiddenOfCatalogs)),
    cards.length ? element("ul.cards", cards) : element("p.muted", none),
  );
}

/** Counts the problems that the search hides, in the colour of the worst, so that a search never makes damage look healthy. */
function hiddenNotice(ofFlows, ofCatalogs) {
  const conditions = new Set([...ofFlows.map((flow) => flow.condition), ...ofCatalogs.map(catalogCondition)]);
  const owners = [[ofFlows.map((flow) => flow.id), "other flow"], [ofCatalogs.map((problem) => problem.catalog), "catalog"]];
  const whose = owners.filter(([names]) => names.length).map(([names, noun]) => count(new Set(names).size, noun));
  const worst = CONDITIONS.find((condition) => conditions.has(condition));
  return worst && element(`p.box.${worst}`, `The search hides the problems of ${whose.join(" and ")}. `, element("a", { href: withParams({ q: null }) }, "Show all"));
}

/** Returns the current search, narrowed to one reason. */
const searchWithReason = (code) => [...new Set([...(address().get("q") ?? "").split(/\s+/), `reason=${code}`])].join(" ").trim();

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
    element("h3", searchLink(searchWithReason(reason.code), element("b", number(flows.length)), " ", reason.title), longest > 1000 && element("time", duration(longest))),
    element("p.detail", { title: details.join("\n") }, details[0]),
    affected(flows),
    element("p.remedy", withCode(reason.remedy)),
  );
}

/** Returns the labels that most of `flows` share, and then their IDs, with one line for the flows that have the same labels. */
function affected(flows) {
  const groups = [...Map.groupBy(flows, (flow) => JSON.stringify(flow.labels)).values()].sort((some, others) => others.length - some.length);
  const shared = groups.length > 1 ? sharedLabels(flows) : [];
  const isImplied = (key) => shared.some((it) => it.key === key && it.flows === flows.length);
  const summary = ({ key, value, flows: some }) => element("p.affected.shared", some === flows.length ? `All ${number(some)} have ` : `${number(some)} of ${number(flows.length)} have `, label(key, value));
  const line = (same) =>
    element(
      "p.affected",
      Object.entries(same[0].labels).map(([key, value]) => !isImplied(key) && [label(key, value), " "]),
      flowLinks({ flows: same.slice(0, MAX_LISTED_IDS).map((flow) => flow.id), count: same.length }),
    );
  const unlisted = groups.slice(MAX_LISTED_LABELS).flat().length;
  return [shared.map(summary), groups.slice(0, MAX_LISTED_LABELS).map(line), unlisted > 0 && element("p.affected", `and ${count(unlisted, "flow")} with other labels`)];
}

const label = (key, value) => element("span.label", labelLink(key, value));

/**
 * Returns the labels that more than half of `flows` have, such as their customer. The label that the fewest flows in the
 * cluster have comes first. A label that every flow has is left out, because it identifies nothing.
 */
function sharedLabels(flows) {
  const equal = Map.groupBy(flows.flatMap((flow) => Object.entries(flow.labels)), ([key, value]) => `${key}=${value}`);
  return [...equal.values()]
    .filter((same) => same.length > flows.length / 2)
    .map(({ 0: [key, value], length }) => ({ key, value, flows: length, inCluster: cluster.flows.filter((flow) => flow.labels[key] === value).length }))
    .filter(({ inCluster }) => inCluster < cluster.flows.length)
    .sort((one, other) => one.inCluster - other.inCluster)
    .slice(0, MAX_SHARED_LABELS);
}
