// The usage page: the records and bytes that the flows have stored in a month, by day and by label or flow.

import { address, flowLink, labelLink, withParams } from "./address.js";
import { byId, element, show, withCode } from "./dom.js";
import { bytes, capitalised, count, number } from "./format.js";
import { SlowQuery } from "./query.js";

/** The number of groups that are listed, largest first. */
const MAX_GROUPS = 100;
/** The number of labels that the usage can be grouped by. */
const MAX_LABELS = 4;

const query = new SlowQuery(render);
const isOpen = () => address().get("page") === "usage";
const isLastMonth = () => address().get("month") === "last";

/** Shows the usage page instead of the flows if the URL asks for it. */
export function showUsage() {
  document.body.classList.toggle("usage", isOpen());
  byId("usage").hidden = !isOpen();
  const endOfLastMonth = new Date(new Date().setUTCDate(0)).toISOString().slice(0, 10);
  query.follow(isOpen() ? `v1/usage${isLastMonth() ? `?to=${endOfLastMonth}` : ""}` : null);
  render();
}

const choice = (label, options) =>
  element("nav.periods", { "aria-label": label }, options.map(([text, changes, isCurrent]) => element("a", { href: withParams(changes), "aria-current": String(isCurrent) }, text)));

function render() {
  const months = choice("Month", [["This month", { month: null }, !isLastMonth()], ["Last month", { month: "last" }, isLastMonth()]]);
  show(byId("usage"), isOpen() && [element("div.bar", element("h2", "Usage"), months), query.status("the usage"), query.result && report(query.result)]);
}

function report({ from, to, records, bytes: size, days, flows, unread }) {
  const uses = Map.groupBy(flows.flatMap((flow) => Object.keys(flow.labels ?? {})), (key) => key);
  const keys = [...uses].sort(([, one], [, other]) => other.length - one.length).map(([key]) => key).slice(0, MAX_LABELS);
  const divides = (key) => new Set(flows.map((flow) => flow.labels?.[key])).size > 1;
  const by = address().has("per") ? keys.find((key) => `label:${key}` === address().get("per")) : keys.find(divides);
  const groupings = [...keys.map((key) => [key, { per: `label:${key}` }, key === by]), ["flow", { per: "flow" }, by == null]];
  return [
    element("div.uptime", element("p", element("b", number(records)), ` ${records === 1 ? "record" : "records"}, ${bytes(size)}`), element("small", `Stored from ${from} to ${to}, in UTC`)),
    unread.map((sink) => element("div.box.notable", element("b", `The usage of ${count(sink.flows.length, "flow")} is unknown`), element("p.remedy", withCode(capitalised(sink.error))))),
    records > 0 &&
      element(
        "div.columns",
        element("div", element("div.bar", element("h3", `By ${by ?? "flow"}`), choice("Group by", groupings)), table(by ?? "Flow", groups(flows, by))),
        element("div", element("div.bar", element("h3", "By day")), table("Day", days.map((it) => ({ ...it, name: it.day })).reverse())),
      ),
  ];
}

/** Sums up the flows for each value of the label `by`, or returns the flows themselves. */
function groups(flows, by) {
  const nameOf = ({ flow, labels }) => {
    if (by == null) return labels ? flowLink(flow) : `${flow} (removed)`;
    return labels?.[by] != null ? labelLink(by, labels[by]) : labels ? "Without this label" : "Removed flows";
  };
  const sum = (same, field) => same.reduce((total, flow) => total + flow[field], 0);
  const all = [...Map.groupBy(flows, ({ flow, labels }) => (by == null ? flow : labels && labels[by])).values()];
  return all.map((same) => ({ name: nameOf(same[0]), records: sum(same, "records"), bytes: sum(same, "bytes") })).sort((one, other) => other.records - one.records);
}

function table(heading, rows) {
  const row = (it) => element("tr", element("th", { scope: "row" }, it.name), element("td.number", number(it.records)), element("td.number", bytes(it.bytes)));
  const headings = [heading, "Records", "Bytes"].map((name) => element("th", { scope: "col" }, name));
  return [
    element("div.scroll", element("table", element("thead", element("tr", headings)), element("tbody", rows.slice(0, MAX_GROUPS).map(row)))),
    rows.length > MAX_GROUPS && element("small", element("code", "tenure usage --by KEY"), ` lists all ${number(rows.length)}.`),
  ];
}

export function watchUsage() {
  byId("usage").addEventListener("click", ({ target }) => {
    if (target.dataset.refresh == null) return;
    query.refresh();
    render();
  });
}
