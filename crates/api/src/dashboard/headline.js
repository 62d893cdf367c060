// The headline: one sentence on the most serious problem, the problems of the cluster and its catalogs, and whether the
// page is current.

import { catalogLink, searchLink } from "./address.js";
import { catalogProblems, cluster } from "./cluster.js";
import { byId, element, errorText, show, withCode } from "./dom.js";
import { age, backlogText, capitalised, catalogCondition, clock, count, summaryLabel, summaryText, throughput } from "./format.js";

/** Maximum number of catalog problems below the headline. The Problems section lists all of them. */
const MAX_CATALOG_PROBLEMS = 3;

/** Shows the headline for `summary`, the result of `summarise` for all flows. */
export function showHeadline(summary) {
  const { quorum, complaints, backlog } = cluster.status;
  const worst = summary.find(({ condition }) => ["needs_you", "retrying", "starting", "stopping"].includes(condition));
  const { condition, sentence, catalogProblem, isAboutFlows } = mainMessage(worst);
  const live = cluster.nodes.filter((node) => node.state === "live").length;
  const facts = [...throughput(cluster.flows), !cluster.isLabelled && `${live} of ${cluster.nodes.length} nodes live`].filter(Boolean);
  const details = cluster.flows.length ? (summary.length > 1 || !isAboutFlows) && summaryText(summary) : isAboutFlows && !cluster.isLabelled && "Write a flow document, then run: tenure apply -f feeds.yaml";
  const others = catalogProblems().filter((problem) => problem !== catalogProblem).slice(0, MAX_CATALOG_PROBLEMS);
  document.body.classList.toggle("no-quorum", !quorum);
  show(
    byId("headline"),
    element(`h1.${condition}`, { "aria-live": quorum ? "polite" : "assertive" }, sentence),
    element("p", details),
    element("ul", facts.map((fact) => element("li", fact))),
    backlog?.records > 0 && element("p.backlog", searchLink("has=backlog", `Backlog: ${backlogText(backlog)}`)),
    backlog?.dropped > 0 && element("p.backlog", searchLink("has=drops", `Dropped: ${count(backlog.dropped, "record")}, ${age(backlog.last_drop_age_ms)}`)),
    complaints.map((problem) => element("p.cluster-problem", withCode(problem))),
    others.map((problem) => element(`p.catalog-problem.${catalogCondition(problem)}`, catalogSentence(problem))),
  );
  document.title = (!quorum ? "NO QUORUM · " : worst?.condition === "needs_you" ? `(${worst.flows}) ` : "") + "Tenure";
  showIcon(condition);
}

/** Explains why the page shows no data: the node has rejected the API token, or could not check it. */
export function showTokenError() {
  const isRejected = cluster.tokenError.code === "token_required";
  const sentence = isRejected ? "Your API token is no longer valid" : "The cluster's store is unavailable";
  byId("dialog").close();
  show(
    byId("headline"),
    element("h1.needs_you", { "aria-live": "assertive" }, sentence),
    element("p", errorText(cluster.tokenError)),
    isRejected && element("p", withCode("Reload the page to enter a new token, or restart `tenure proxy` with one.")),
  );
  document.title = `${sentence} · Tenure`;
  showIcon("needs_you");
}

/** Chooses the headline's sentence and colour. `worst` is the worst group of flows that are not running, if there is one. */
function mainMessage(worst) {
  const { quorum, database, complaints } = cluster.status;
  if (!quorum) return { condition: "needs_you", sentence: database ? "No quorum: the store's database is unavailable" : "No quorum: the cluster cannot make changes" };
  const [catalogProblem] = catalogProblems();
  if (catalogProblem && (!worst || (catalogCondition(catalogProblem) === "needs_you" && worst.condition !== "needs_you"))) {
    return { condition: catalogCondition(catalogProblem), sentence: catalogSentence(catalogProblem), catalogProblem };
  }
  if (worst) return { condition: worst.condition, sentence: searchLink(worst.query, problemSentence(worst)), isAboutFlows: true };
  return { condition: complaints.length ? "notable" : "running", sentence: healthySentence(), isAboutFlows: true };
}

const catalogSentence = (problem) => catalogLink(problem.catalog, capitalised(problem.title));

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
  const isStale = cluster.readAt > 0 && !cluster.tokenError && Date.now() > cluster.freshUntil;
  document.body.classList.toggle("stale", isStale);
  if (cluster.tokenError) return show(byId("freshness"));
  if (!cluster.readAt) return show(byId("freshness"), cluster.error && element("span.bad", `Cannot load the cluster state: ${cluster.error}`));
  const { answered_by: server } = cluster.status;
  if (!isStale) return show(byId("freshness"), element("span.live", "Live", server && element("small", ` from ${server}`)));
  const others = cluster.nodes.filter((node) => node.api && node.name !== server && node.state === "live").slice(0, 3);
  const links = others.map((node) => element("a", { href: `${location.protocol}//${node.api}/` }, node.name));
  show(
    byId("freshness"),
    element("span.bad", `${server ?? "The server"} has not responded since ${clock(cluster.readAt)}. `),
    links.length > 0 && ["Try another node: ", links.map((link) => [link, " "])],
  );
}
