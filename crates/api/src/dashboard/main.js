// The entry point of the Tenure dashboard. The browser runs these files as they are, with no build step, framework or
// external resources. User-supplied strings are always inserted as text, never as markup.

import { watchActions } from "./actions.js";
import { address, withParams, withoutPanel } from "./address.js";
import { showAvailability, watchAvailability } from "./availability.js";
import { showCatalogs, watchCatalogActions } from "./catalogs.js";
import { cluster, startPolling, summarise } from "./cluster.js";
import { byId } from "./dom.js";
import { listen, showActivity } from "./events.js";
import { watchGaps } from "./gaps.js";
import { showFreshness, showHeadline, showTokenError } from "./headline.js";
import { showFewer, showList, showMore } from "./list.js";
import { COLOURS, groupings, showMap, showMapTools, watchMap } from "./map.js";
import { showPanel } from "./panel.js";
import { showProblems } from "./problems.js";
import { watchRejected } from "./rejected.js";
import { search, searchFor } from "./search.js";
import { watchSeek } from "./seek.js";
import { watchTail } from "./tail.js";
import { showUsage, watchUsage } from "./usage.js";

function render() {
  const params = address();
  const query = params.get("q") ?? "";
  if (document.activeElement !== byId("search")) byId("search").value = query;
  showFreshness();
  document.body.classList.toggle("locked-out", cluster.tokenError != null);
  if (cluster.tokenError) return showTokenError();
  if (!cluster.readAt) return;
  searchFor(query);
  document.body.classList.toggle("searching", search.isActive);
  document.body.classList.toggle("labelled", cluster.isLabelled);
  const summary = summarise(cluster.flows);
  const by = params.get("by") ?? groupings()[0] ?? "";
  const colour = COLOURS[params.get("colour")] ? params.get("colour") : "state";
  showHeadline(summary);
  const page = ["catalogs", "usage"].includes(params.get("page")) ? `#page=${params.get("page")}` : "";
  for (const link of byId("pages").children) link.setAttribute("aria-current", link.hash === page ? "page" : "false");
  showCatalogs();
  showUsage();
  showProblems();
  showAvailability(params.get("page") ? "" : query);
  showMapTools(summary, by, colour);
  for (const select of byId("tools").querySelectorAll("select")) select.value = { by, colour }[select.dataset.part];
  showMap(by, colour);
  showActivity();
  showList(params.get("sort"));
  showPanel(params.get("flow"), params.get("node"));
}

/** The element that had the focus before the panel opened. It gets the focus back when the panel closes. */
let opener;
addEventListener("hashchange", () => {
  const [wasClosed, active] = [byId("panel").hidden, document.activeElement];
  render();
  const isClosed = byId("panel").hidden;
  if (wasClosed && !isClosed) {
    opener = active;
    byId("panel").focus();
  } else if (!wasClosed && isClosed) {
    opener?.focus({ preventScroll: true });
  }
});

byId("search").addEventListener("input", () => {
  history.replaceState(null, "", withParams({ q: byId("search").value, page: null, catalog: null }));
  showFewer();
  render();
});
document.addEventListener("change", ({ target }) => {
  if (target.dataset.part) location.hash = withParams({ [target.dataset.part]: target.value });
});
document.addEventListener("click", ({ target }) => {
  if (target.dataset?.more == null) return;
  showMore();
  render();
});
document.addEventListener("keydown", (event) => {
  if (event.key === "/" && !event.target.matches("input, select")) {
    event.preventDefault();
    byId("search").focus();
  }
  if (event.key !== "Escape" || byId("dialog").open) return;
  if (event.target === byId("search")) byId("search").blur();
  else if (!byId("panel").hidden) location.hash = withoutPanel({});
});
addEventListener("resize", render);

watchMap();
watchActions();
watchCatalogActions();
watchTail();
watchGaps();
watchRejected();
watchSeek();
watchUsage();
watchAvailability(render);
setInterval(showFreshness, 1000);
startPolling(() => {
  listen();
  render();
});
