// The catalog page: a catalog's rollout, its last read, its bad rows, the removals that it holds back, and its history.

import { catalogButton, confirmRequest } from "./actions.js";
import { address, catalogLink, flowLink, flowLinks, searchLink, withParams } from "./address.js";
import { catalogProblems, request, scheduleRead } from "./cluster.js";
import { byId, element, show, withCode } from "./dom.js";
import { catalogCondition, count, duration, named, number } from "./format.js";
import { MAX_ENTRIES, catalogHistory } from "./history.js";
import { rollbackAction } from "./rollback.js";
import { ROLLOUT_ACTIONS, rolloutSection, rolloutState } from "./rollout.js";

/** The pause between polls while a rollout advances, in milliseconds. Its progress causes no event. */
const ROLLOUT_POLL_INTERVAL = 1500;

/** The latest responses: the summaries of all catalogs, the details and history of the selected one, and the last error. */
let loaded = null;
let isLoading = false;

const isOpen = () => address().get("page") === "catalogs";
const catalogPath = (name) => `v1/catalogs/${encodeURIComponent(name)}`;

/** Shows the catalog page instead of the flows if the URL asks for it, and refreshes the page's data. */
export function showCatalogs() {
  document.body.classList.toggle("catalogs", isOpen());
  byId("catalogs").hidden = !isOpen();
  if (isOpen()) load();
}

async function load() {
  if (isLoading) return;
  isLoading = true;
  const wanted = address().get("catalog");
  try {
    const { catalogs } = await request("v1/catalogs");
    const name = wanted ?? catalogProblems()[0]?.catalog ?? catalogs[0]?.name;
    const line = catalogs.find((catalog) => catalog.name === name);
    const [selected, past] = await Promise.all([line && request(catalogPath(name)), line && loadHistory(name)]);
    loaded = { catalogs, name, selected, past };
    if (["running", "rolling_back"].includes(selected?.rollout?.state) || selected?.awaits_read) scheduleRead(ROLLOUT_POLL_INTERVAL);
  } catch (error) {
    loaded = { catalogs: [], ...loaded, error: error.message };
  }
  isLoading = false;
  if (address().get("catalog") !== wanted) return load();
  // Otherwise the page would switch to another catalog as soon as the problem of this one is solved.
  if (!wanted && loaded.selected && isOpen()) history.replaceState(null, "", withParams({ catalog: loaded.name }));
  show(byId("catalogs"), page(loaded));
}

const loadHistory = (name) => request(`${catalogPath(name)}/history?limit=${MAX_ENTRIES}`).catch((error) => ({ error: error.message }));

function page({ catalogs, name, selected, past, error }) {
  return [
    error && element("p.box.needs_you", `Cannot load the catalogs: ${error}`),
    catalogs.length > 0 && overview(catalogs, name),
    selected && element("div.columns", { "data-key": selected.name }, details(selected, past), past && catalogHistory(selected, past)),
    !selected && !error && element("p.muted", name ? `There is no catalog named ${name}.` : "There are no catalogs. A catalog creates one flow for each row of a list, such as a table of customers."),
  ];
}

const table = (headings, rows) =>
  element("div.scroll", element("table", element("thead", element("tr", headings.map((heading) => element("th", heading)))), element("tbody", rows.map((cells) => element("tr", cells.map((cell) => element("td", cell)))))));

function overview(catalogs, selected) {
  const row = (catalog) => {
    const problem = catalogProblems().find((it) => it.catalog === catalog.name);
    const link = catalogLink(catalog.name, element(`i.${problem ? catalogCondition(problem) : "running"}`), catalog.name);
    link.setAttribute("aria-current", catalog.name === selected);
    const numbers = [catalog.rows, catalog.flows, catalog.running, catalog.bad_rows, catalog.held_removals + catalog.held_changes];
    return [link, catalog.version, rolloutState(catalog), catalog.source, catalog.error ? element("span.bad", "failed") : lastRead(catalog), ...numbers.map(number)];
  };
  return table(["Catalog", "Version", "Rollout", "Source", "Last read", "Rows", "Flows", "Running", "Bad rows", "Held"], catalogs.map(row));
}

function lastRead({ removing, read_age_ms: age }) {
  if (removing) return "being removed";
  return age == null ? "not yet" : `${duration(age)} ago`;
}

function details(catalog, past) {
  return element(
    "div",
    element("div.bar", element("h2", catalog.name), searchLink(`catalog=${catalog.name}`, `Show ${count(catalog.flows, "flow")}`), !catalog.removing && catalogButton("read", "Read now …")),
    rolloutSection(catalog, past?.rollback_to),
    element("div", readState(catalog), catalog.notices?.map((notice) => element("p.box.notable", withCode(notice)))),
    element("div", catalog.removals && heldRemovals(catalog)),
    element("div", missingRows(catalog), catalog.bad.length > 0 && badRows(catalog)),
    element("details", element("summary", "Document"), element("pre", JSON.stringify(catalog.spec, null, 2))),
  );
}

function readState(catalog) {
  if (catalog.removing) return element("div.box.stopping", element("b", "The catalog and its flows are being removed"));
  if (catalog.error) {
    const since = catalog.read_age_ms != null && ` The last successful read was ${lastRead(catalog)}.`;
    return element("div.box.needs_you", element("b", "The last read failed"), element("p.detail", catalog.error), element("p.remedy", "No flows are created, changed or removed until a read succeeds.", since));
  }
  if (catalog.read_age_ms == null) return element("div.box.starting", element("b", "Waiting for the first read"));
  const pending = [[catalog.to_create, "to create"], [catalog.to_change, "to change"], [catalog.missing, "without a row"]].filter(([flows]) => flows > 0);
  const facts = [count(catalog.rows, "row"), ...pending.map(([flows, what]) => `${count(flows, "flow")} ${what}`)];
  return element("div.box.running", element("b", `The last read succeeded ${lastRead(catalog)}`), element("p.remedy", facts.join(", "), catalog.awaits_read && "; another read is in progress"));
}

const heldRemovals = ({ removals, flows }) =>
  element(
    "div.box.needs_you",
    element("b", `The removal of ${number(removals.count)} of ${count(flows, "flow")} needs approval`),
    element("p.remedy", "The rows of these flows are missing. If the rows were deleted by accident, restore them. The flows are kept until you approve."),
    element("p.flows", flowLinks(removals)),
    catalogButton("removals", `Approve ${count(removals.count, "removal")} …`, removals.digest),
  );

/** Returns the flows that the catalog will remove without approval. */
const dueForRemoval = (catalog) => (catalog.missing_rows ?? []).filter((row) => row.plan === "remove").map((row) => row.flow);

/** Lists the flows whose rows are missing, except for those that are already listed as held removals. */
function missingRows(catalog) {
  const held = new Set(catalog.removals?.flows);
  const rows = (catalog.missing_rows ?? []).filter((row) => !held.has(row.flow));
  const due = dueForRemoval(catalog).length;
  return (
    rows.length > 0 && [
      element("div.bar", element("h3", "Flows without a row"), due > 0 && catalogButton("prune", `Remove ${count(due, "flow")} now …`)),
      table(["Flow", "What happens next"], rows.map((row) => [flowLink(row.flow), row.detail])),
    ]
  );
}

function badRows({ bad, bad_rows: all }) {
  const row = ({ flow, invalid_id: isInvalid, why }) => [flow ? element("span.id", flow) : isInvalid ? "invalid ID" : "no ID", why];
  return [
    element("div.bar", element("h3", count(all, "bad row")), all > bad.length && element("small", `The first ${number(bad.length)} are listed.`)),
    table(["Flow", "Error"], bad.map(row)),
    element("p.muted", "A bad row does not create or change a flow.", bad.some((it) => !it.flow && !it.invalid_id) && " While a row has no ID, every removal needs approval."),
  ];
}

/**
 * The dialog and the request of each button. A request carries the digest, the version or the IDs that were on the page
 * when the dialog opened, so it cannot affect flows that the user has not seen. If those do not identify everything that
 * the dialog has shown, `isOutdated` compares the rest with the catalog's latest state.
 */
const ACTIONS = {
  ...ROLLOUT_ACTIONS,
  rollback: rollbackAction,
  read: ({ name }) => ({ title: `Read ${name} now?`, label: "Read", route: "read", body: {}, effects: ["The list is read at once, and the flows are updated to match it."] }),
  removals: ({ removals }, digest) => ({
    title: `Remove ${count(removals.count, "flow")}?`,
    label: "Approve",
    route: "approve",
    body: { digest },
    hasNote: true,
    effects: [`These flows stop and are removed: ${named(removals.flows, removals.count)}.`, "The records that they have stored stay in the sink."],
  }),
  prune: (catalog) => ({
    title: `Remove ${count(dueForRemoval(catalog).length, "flow")} now?`,
    label: "Remove",
    route: "prune",
    body: { flows: dueForRemoval(catalog) },
    effects: [`The list is read again. If their rows are still missing, these flows stop and are removed: ${named(dueForRemoval(catalog))}.`, "The records that they have stored stay in the sink."],
  }),
};

/** Makes every button on the catalog page open a confirmation dialog. */
export function watchCatalogActions() {
  byId("catalogs").addEventListener("click", (event) => {
    const { catalogAction: verb, subject } = event.target.closest("button")?.dataset ?? {};
    if (!verb) return;
    const path = catalogPath(loaded.selected.name);
    const { route, body, isOutdated, ...dialog } = ACTIONS[verb](loaded.selected, subject);
    confirmRequest(dialog, async (note) => {
      if (isOutdated?.(await request(path))) throw new Error("The catalog has changed since this dialog opened, so nothing was done. Check its state, and try again.");
      const { kept = [] } = await request(`${path}/${route}${note}`, body);
      return kept.map(({ flow, why }) => `${flow} was kept: ${why}`);
    });
  });
}
