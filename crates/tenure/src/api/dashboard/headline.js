// The headline: one sentence on whether all flows are running, the cluster's own problems, and whether the page is current.

import { searchLink } from "./address.js";
import { cluster } from "./cluster.js";
import { byId, element, show } from "./dom.js";
import { clock, count, summaryLabel, summaryText, throughput } from "./format.js";

/** Shows the headline for `summary`, the result of `summarise` for all flows. */
export function showHeadline(summary) {
  const worst = summary.find(({ condition }) => ["needs_you", "retrying", "starting", "stopping"].includes(condition));
  const condition = worst?.condition ?? "running";
  const live = cluster.nodes.filter((node) => node.state === "live").length;
  const facts = [...throughput(cluster.flows), `${live} of ${cluster.nodes.length} nodes live`];
  const details = cluster.flows.length ? summary.length > 1 && summaryText(summary) : "Write a flow document, then run: tenure apply -f feeds.yaml";
  show(
    byId("headline"),
    element(`h1.${condition}`, { "aria-live": "polite" }, worst ? searchLink(worst.query, problemSentence(worst)) : healthySentence()),
    element("p", details),
    element("ul", facts.map((fact) => element("li", fact))),
    cluster.status.complaints.map((problem) => element("p.cluster-problem", problem)),
  );
  document.title = (condition === "needs_you" ? `(${worst.flows}) ` : "") + "Tenure";
  showIcon(condition);
}

function problemSentence({ key, flows }) {
  if (key === "needs_you") return `${count(flows, "flow")} ${summaryLabel(key, flows)}`;
  return `${count(flows, "flow")} ${flows === 1 ? "is" : "are"} ${key === "unknown" ? "in an unknown state" : key}`;
}

function healthySentence() {
  if (!cluster.flows.length) return "No flows yet";
  const running = cluster.flows.filter((flow) => flow.desired === "run").length;
  if (running <= 1) return running ? "1 flow running" : "No flows running";
  return `${running === cluster.flows.length ? "All " : ""}${count(running, "flow")} running`;
}

/** Colours the browser tab's icon by the worst condition. */
function showIcon(condition) {
  const colour = getComputedStyle(document.documentElement).getPropertyValue(`--${condition}`);
  const square = `<svg xmlns="http://www.w3.org/2000/svg" viewBox="0 0 8 8"><rect width="8" height="8" rx="2" fill="${colour}"/></svg>`;
  byId("icon").href = `data:image/svg+xml,${encodeURIComponent(square)}`;
}

/** Shows which server the data comes from. If the data is stale, greys out the page and links to other nodes. */
export function showFreshness() {
  const isStale = cluster.readAt > 0 && Date.now() > cluster.freshUntil;
  document.body.classList.toggle("stale", isStale);
  if (!cluster.readAt) return show(byId("freshness"), cluster.error && element("span.bad", `Cannot load the cluster state: ${cluster.error}`));
  const { answered_by: server } = cluster.status;
  if (!isStale) return show(byId("freshness"), element("span.live", "Live", element("small", ` from ${server}`)));
  const others = cluster.nodes.filter((node) => node.api && node.name !== server && node.state === "live").slice(0, 3);
  const links = others.map((node) => element("a", { href: `${location.protocol}//${node.api}/` }, node.name));
  show(
    byId("freshness"),
    element("span.bad", `${server} has not responded since ${clock(cluster.readAt)}. `),
    links.length > 0 && ["Try another node: ", links.map((link) => [link, " "])],
  );
}
