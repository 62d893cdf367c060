// The dialog that changes the position from which a flow reads its feed.

import { confirmRequest } from "./actions.js";
import { cluster, request } from "./cluster.js";
import { byId, element, errorText, show, withCode } from "./dom.js";
import { capitalised } from "./format.js";
import { openFlow, readOpenFlow } from "./panel.js";

/** The time after the last keystroke at which the position is checked, in milliseconds. */
const PREVIEW_DELAY = 400;

/** Shows in `place` what a seek to the position in `field` would do, or why the API would refuse it. */
async function preview(path, field, place) {
  const position = field.value;
  const warnings = (result) => result.warnings.map((warning) => element("p.box.notable", withCode(`${capitalised(warning)}.`)));
  const content = position && (await request(path, { position, dry_run: true }).then(warnings, (error) => element("p.box.needs_you", errorText(error))));
  if (field.value === position) show(place, content);
}

function confirmSeek({ id, position, desired }) {
  const path = `v1/flows/${encodeURIComponent(id)}/seek`;
  const field = element("input.id", { id: "position", required: true, autocomplete: "off", spellcheck: "false" });
  const place = element("div", { id: "preview", role: "status" });
  let timer;
  field.oninput = () => {
    show(place);
    clearTimeout(timer);
    timer = setTimeout(preview, PREVIEW_DELAY, path, field, place);
  };
  const effects = [
    [desired === "run" ? "The flow reconnects, and continues" : "When the flow is resumed, it continues", " as if the new position were the last one that it had stored.", position && [" Its position is now ", element("span.id", position), "."]],
    [element("b", "An earlier position can cause duplicates."), " No rows are deleted, so records that the upstream sends again can be stored twice."],
    [element("b", "A later position skips records."), " The records in between are never stored."],
  ];
  const choice = element("div", element("label", "New position ", field), place);
  confirmRequest({ title: `Change the position of ${id}?`, label: "Seek", effects, choice, hasNote: true }, async (note) => {
    clearTimeout(timer);
    await request(path + note, { position: field.value });
    readOpenFlow(id);
    return [];
  });
}

const canSeek = ({ source, codec }) => Boolean(source?.nats || source?.kafka) || Object.values(codec ?? {}).some((settings) => settings?.position != null);

/** Returns the button that opens the dialog, or false if the flow has no position or the API token is read-only. */
export const seekButton = (flow) => !cluster.isReadOnly && canSeek(flow.spec ?? {}) && element("button", { "data-seek": true }, "Seek …");

/** Makes the button open the dialog. */
export function watchSeek() {
  byId("panel").addEventListener("click", ({ target }) => {
    if (target.dataset.seek != null) confirmSeek(openFlow());
  });
}
