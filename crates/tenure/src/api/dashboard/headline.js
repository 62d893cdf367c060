// Does everything run? One sentence, what is wrong with the cluster itself, and whether this page is still true.

import { searchLink } from "./address.js";
import { cluster } from "./cluster.js";
import { byId, element, show } from "./dom.js";
import { clock, conditionWord, count, number, throughput } from "./words.js";

/** `counts`: how many flows are in each condition. */
export function showHeadline(counts) {
  const wanted = cluster.flows.filter((flow) => flow.desired === "run").length;
  const running = counts.running + counts.notable;
  const worst = ["needs_you", "retrying", "starting", "stopping"].find((condition) => counts[condition]) ?? "running";
  const live = cluster.nodes.filter((node) => node.state === "live").length;
  const facts = [...throughput(cluster.flows), `${live} of ${cluster.nodes.length} nodes live`];
  const sentence = saying(worst, counts[worst], wanted);
  show(
    byId("headline"),
    element(`h1.${worst}`, { "aria-live": "polite" }, worst === "running" ? sentence : searchLink(`is=${worst}`, sentence)),
    element("p", below(counts, running, wanted)),
    element("ul", facts.map((fact) => element("li", fact))),
    cluster.status.complaints.map((complaint) => element("p.complaint", complaint)),
  );
  document.title = (counts.needs_you ? `(${counts.needs_you}) ` : "") + "Tenure";
  showIcon(worst);
}

function saying(worst, affected, wanted) {
  if (!cluster.flows.length) return "No flows yet";
  if (worst === "running") return ["All flows are stopped", "1 flow runs"][wanted] ?? `All ${count(wanted, "flow")} run`;
  if (worst === "needs_you") return `${count(affected, "flow")} ${affected === 1 ? "needs" : "need"} you`;
  return `${count(affected, "flow")} ${affected === 1 ? "is" : "are"} ${conditionWord(worst)}`;
}

function below(counts, running, wanted) {
  if (!cluster.flows.length) return "Describe a feed, then: tenure apply -f feeds.yaml";
  const others = counts.needs_you && counts.retrying ? `, ${number(counts.retrying)} retrying` : "";
  return running < wanted && `${number(running)} of ${number(wanted)} run${others}.`;
}

/** The tab tells at a glance, too. */
function showIcon(condition) {
  const colour = getComputedStyle(document.documentElement).getPropertyValue(`--${condition}`);
  const square = `<svg xmlns="http://www.w3.org/2000/svg" viewBox="0 0 8 8"><rect width="8" height="8" rx="2" fill="${colour}"/></svg>`;
  byId("icon").href = `data:image/svg+xml,${encodeURIComponent(square)}`;
}

/** Says whose answers these are; what is old looks old, and other nodes are a click away. */
export function showFreshness() {
  const isOld = cluster.readAt > 0 && Date.now() > cluster.freshUntil;
  document.body.classList.toggle("old", isOld);
  if (!cluster.readAt) return show(byId("freshness"), cluster.trouble && element("span.bad", `No answer: ${cluster.trouble}`));
  const { answered_by: server } = cluster.status;
  if (!isOld) return show(byId("freshness"), element("span.live", "Live", element("small", ` from ${server}`)));
  const others = cluster.nodes.filter((node) => node.api && node.name !== server && node.state === "live").slice(0, 3);
  const links = others.map((node) => element("a", { href: `${location.protocol}//${node.api}/` }, node.name));
  show(
    byId("freshness"),
    element("span.bad", `${server} has not answered since ${clock(cluster.readAt)}. `),
    links.length > 0 && ["Ask ", links.map((link) => [link, " "])],
  );
}
