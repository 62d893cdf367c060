// The dialog that rolls a catalog back. It shows the result of a dry run before it asks for confirmation.

import { catalogButton } from "./actions.js";
import { request } from "./cluster.js";
import { dryRun } from "./diff.js";
import { element, errorText, show } from "./dom.js";

/** If the dry run takes longer than this many milliseconds, the user can confirm without it. The list may be unreachable. */
const PREVIEW_TIMEOUT = 5000;

export const rollbackButton = (version, label) => catalogButton("rollback", label, version);

/** Shows the dry run in `place`, and returns whether the rollback can be sent. */
async function preview(name, to, place) {
  show(place, element("p.muted", "Checking what the rollback would change …"));
  try {
    const result = await request(`v1/catalogs/${encodeURIComponent(name)}/rollback`, { to, dry_run: true });
    show(place, result.diff ? dryRun(result) : element("p.box.running", `The catalog already has the document of version ${to}.`));
    return result.diff != null;
  } catch (error) {
    // These errors apply to the rollback itself. After any other error, only the preview is missing.
    const isRefused = [403, 404, 409].includes(error.status);
    const remedy = "You can still roll back, but the effects on positions and tables are unknown. The flows change once the list can be read.";
    const title = isRefused ? "Cannot roll back" : "Cannot preview the rollback";
    show(place, element(`div.box.${isRefused ? "needs_you" : "notable"}`, element("b", title), element("p.detail", errorText(error)), !isRefused && element("p.remedy", remedy)));
    return !isRefused;
  }
}

/** Returns the dialog and the request for a rollback of `catalog` to `version`. */
export function rollbackAction({ name, version: current, paused }, version) {
  const to = Number(version);
  const place = element("div.wide", { id: "preview", role: "status" });
  return {
    title: `Roll ${name} back to version ${to}?`,
    label: "Roll back",
    route: "rollback",
    body: { to },
    hasNote: true,
    effects: [`The document of version ${to} replaces version ${current}, and the flows are changed at once, without waves.${paused ? " The pause ends." : ""} Stored rows are not changed.`],
    choice: place,
    canConfirm: Promise.race([preview(name, to, place), new Promise((resolve) => setTimeout(resolve, PREVIEW_TIMEOUT, true))]),
    isOutdated: (latest) => latest.version !== current,
  };
}
