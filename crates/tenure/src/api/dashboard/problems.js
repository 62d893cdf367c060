// What does not run, why, since when, and what helps: a card a reason, those that wait for a person first.

import { searchLink } from "./address.js";
import { cluster, conditionRank } from "./cluster.js";
import { byId, element, show } from "./dom.js";
import { count, number, span } from "./words.js";

const TROUBLED = ["needs_you", "retrying", "notable"];
/** A stop that waits for something else than itself is a trouble, too. */
const isTroubled = ({ condition, reason }) => reason && (TROUBLED.includes(condition) || (condition === "stopping" && reason.code !== "stopping"));

export function showProblems() {
  const byReason = Map.groupBy(cluster.flows.filter(isTroubled), (flow) => flow.reason.code);
  const groups = [...byReason.values()];
  groups.sort((some, others) => conditionRank(some[0]) - conditionRank(others[0]) || others.length - some.length);
  const cards = groups.length ? element("ul.cards", groups.map(card)) : element("p.calm", "Nothing to do.");
  show(byId("problems"), element("h2", "Why"), cards);
}

function card(flows) {
  const { condition, reason } = flows[0];
  const details = [...new Set(flows.map((flow) => flow.reason.detail))];
  const longest = Math.max(...flows.map((flow) => flow.down_for_ms ?? 0));
  return element(
    `li.${condition}`,
    element("h3", searchLink(`reason=${reason.code}`, element("b", number(flows.length)), " ", reason.title), longest > 1000 && element("time", span(longest))),
    element("p.detail", { title: details.slice(0, 20).join("\n") }, details[0], details.length > 1 && ` and ${count(details.length - 1, "other")}`),
    element("p.remedy", reason.remedy),
  );
}
