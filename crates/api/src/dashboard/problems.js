// The list of problems: one card per problem of a catalog, and then one per reason, with its duration and remedy. Reasons
// that need attention come first.

import { catalogLink, searchLink } from "./address.js";
import { catalogProblems, cluster, conditionRank } from "./cluster.js";
import { byId, element, show, withCode } from "./dom.js";
import { capitalised, catalogCondition, count, number, duration } from "./format.js";

const PROBLEM_CONDITIONS = ["needs_you", "retrying", "notable"];
/** Whether a flow has a problem to list. That includes a suspending or terminating flow whose stop is blocked. */
const hasProblem = ({ condition, reason }) => reason && (PROBLEM_CONDITIONS.includes(condition) || (condition === "stopping" && reason.code !== "stopping"));

export function showProblems() {
  const byReason = Map.groupBy(cluster.flows.filter(hasProblem), (flow) => flow.reason.code);
  const groups = [...byReason.values()];
  groups.sort((some, others) => conditionRank(some[0]) - conditionRank(others[0]) || others.length - some.length);
  const cards = [...catalogProblems().map(catalogCard), ...groups.map(card)];
  show(byId("problems"), element("h2", "Problems"), cards.length ? element("ul.cards", cards) : element("p.muted", "No flow has a problem."));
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
  const details = [...new Set(flows.map((flow) => flow.reason.detail))];
  const longest = Math.max(...flows.map((flow) => flow.reason_for_ms ?? 0));
  return element(
    `li.${condition}`,
    element("h3", searchLink(`reason=${reason.code}`, element("b", number(flows.length)), " ", reason.title), longest > 1000 && element("time", duration(longest))),
    element("p.detail", { title: details.slice(0, 20).join("\n") }, details[0], details.length > 1 && ` and ${count(details.length - 1, "other")}`),
    element("p.remedy", withCode(reason.remedy)),
  );
}
