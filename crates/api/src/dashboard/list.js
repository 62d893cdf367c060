// The table of flows that match the search, worst first, with buttons that act on all of them.

import { withParams, flowLink, nodeLink } from "./address.js";
import { actionButton } from "./actions.js";
import { cluster, conditionRank } from "./cluster.js";
import { byId, element, show } from "./dom.js";
import { search } from "./search.js";
import { age, count, duration, number, rate, stateText } from "./format.js";

const mostFirst = (field) => (one, other) => (other[field] ?? -1) - (one[field] ?? -1);
/** The comparators of the sortable columns. The sort is stable, so equal flows stay in order of ID. */
const ORDERS = {
  State: (one, other) => conditionRank(one) - conditionRank(other),
  Flow: () => 0,
  "Last record": mostFirst("last_record_age_ms"),
  "Records/s": mostFirst("records_per_second"),
};
const COLUMNS = ["Flow", "State", "Reason", "Node", "Not running for", "Last record", "Records/s"];
const ROWS_PER_BATCH = 200;

let extraRows = 0;
/** Adds another batch of rows to the table. */
export const showMore = () => (extraRows += ROWS_PER_BATCH);
export const showFewer = () => (extraRows = 0);

export function showList(requestedOrder) {
  const order = ORDERS[requestedOrder] ? requestedOrder : "State";
  const found = cluster.flows.filter(search.matches).sort(ORDERS[order]);
  const shown = found.slice(0, extraRows + (search.isActive || innerWidth < 900 ? 12 : 50));
  const table = element("table", element("thead", element("tr", COLUMNS.map((column) => heading(column, order)))), element("tbody", shown.map(row)));
  show(
    byId("list"),
    element(
      "div.bar",
      element("h2", search.isActive ? `${count(found.length, "flow")} found` : "All flows"),
      search.isActive && ["restart", "suspend", "resume"].map((action) => actionButton(action, found)),
      search.isActive && element("a.clear", { href: withParams({ q: null }) }, "Clear search"),
    ),
    found.length > 0 && element("div.scroll", table),
    found.length > shown.length && element("button", { "data-more": true }, `Show more (${number(found.length)} in total)`),
  );
}

function heading(column, order) {
  const name = ORDERS[column] ? element("a", { href: withParams({ sort: column }) }, column) : column;
  return element("th", { scope: "col", "aria-sort": column === order && "descending" }, name);
}

const row = (flow) =>
  element(
    "tr",
    element("th", { scope: "row" }, flowLink(flow.id)),
    element("td", element(`i.${flow.condition}`), stateText(flow)),
    element("td.why", { title: flow.reason?.detail }, flow.reason?.title),
    element("td", nodeLink(flow.node), flow.standby && element("small", ` standby ${flow.standby.node}`)),
    element("td.number", flow.down_for_ms > 1000 && duration(flow.down_for_ms)),
    element("td.number", flow.desired === "run" ? age(flow.last_record_age_ms) : "–"),
    element("td.number", rate(flow.records_per_second)),
  );
