// The history of a catalog or a flow: what was done, when, with which API token, and why.

import { flowLinks } from "./address.js";
import { fieldChanges } from "./diff.js";
import { element, withCode } from "./dom.js";
import { capitalised, count, exactTime } from "./format.js";
import { rollbackButton } from "./rollback.js";

/** The number of entries that are requested for a catalog, besides its versions. */
export const MAX_ENTRIES = 30;
/** The number of changed fields that a version shows until the user expands the rest. */
const MAX_OPEN_CHANGES = 5;

/** The colours of entries, by their action. All other entries are grey. */
const CONDITIONS = { applied: "starting", rolled_back: "starting", wave_failed: "needs_you", wave_approved: "notable", rollout_finished: "running" };

const stamp = ({ at_ms: at, by }) => element("small", at != null && element("time", exactTime(at)), by != null && [" by ", element("bdi", by)]);
const note = (entry) => entry.note != null && element("p.note", entry.note);

const item = (entry, ...more) =>
  element(
    `li.${CONDITIONS[entry.action] ?? "stopped"}`,
    { "data-key": entry.version ?? `${entry.at_ms} ${entry.action}` },
    element("div.heading", element(entry.version ? "b" : "span", capitalised(entry.detail)), stamp(entry)),
    note(entry),
    more,
  );

/** Returns the section with a catalog's history. `history` is the API's response, or has an `error`. */
export function catalogHistory(catalog, { entries = [], version: current, error }) {
  const details = ({ version, changes = [], flows }) => [
    flows && element("p.affected", flowLinks(flows)),
    fieldChanges(changes.slice(0, MAX_OPEN_CHANGES)),
    changes.length > MAX_OPEN_CHANGES && element("details", element("summary", count(changes.length - MAX_OPEN_CHANGES, "more field")), fieldChanges(changes.slice(MAX_OPEN_CHANGES))),
    version === current ? element("em", "current version") : version != null && !catalog.removing && rollbackButton(version, "Roll back to this version …"),
  ];
  const isCut = entries.filter((entry) => entry.version == null).length >= MAX_ENTRIES;
  return element(
    "section",
    { id: "history", "aria-label": "History" },
    element("div.bar", element("h3", "History")),
    error ? element("p.box.needs_you", `Cannot load the history: ${error}`) : element("ol.history", entries.map((entry) => item(entry, details(entry)))),
    isCut && element("p.muted", withCode(`Of the older entries, only the versions are listed. To see more, run \`tenure catalog history ${catalog.name} --limit 200\`.`)),
  );
}

/** Returns the section with the latest actions on a flow. */
export const flowHistory = ({ actions = [] }) =>
  element("section", { id: "actions" }, actions.length > 0 && [element("h3", "Latest actions"), element("ol.history", actions.map((entry) => item(entry)))]);

/** Returns a box that shows who has stopped a flow and why, or false if the flow should run or the history lacks that. */
export function stoppedBy({ desired, actions = [] }) {
  const last = actions.find(({ action }) => ["suspended", "held", "terminated", "resumed"].includes(action));
  return desired !== "run" && last != null && last.action !== "resumed" && element("div.box.stopped", element("div.heading", element("b", capitalised(last.detail)), stamp(last)), note(last));
}
