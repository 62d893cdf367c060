// The differences between two versions of a catalog, and what they would do to its flows.

import { element, withCode } from "./dom.js";
import { capitalised, count, named, number } from "./format.js";

/** Maximum number of pairs of values that are shown for one field of the flows. */
const MAX_VALUES = 3;
/** Maximum number of tables, and of causes of a changed position, that are shown. */
const MAX_CONSEQUENCES = 10;

/** What happens to flows whose position a change concerns, by the API's `effect`. */
const POSITION_EFFECTS = {
  starts_again: ["needs_you", "would start again without a position"],
  may_start_again: ["needs_you", "may lose the position"],
  resumes_earlier: ["notable", "would resume from an earlier position, unless the table is now empty"],
  kept: ["running", "would continue from the current position"],
};

/** Shows a value as JSON, so that line breaks and spaces at its ends are visible. */
const value = (tag, label, content) =>
  element(`div.${tag}`, element("small", label), content == null ? element("span.unset", "not set") : element(`${tag}.id`, JSON.stringify(content)));

const valuePair = (change) => [value("del", "from", change.old), value("ins", "to", change.new)];

/** Returns the list of a catalog's changed fields with their old and new values, or false if it is empty. */
export const fieldChanges = (changes) => changes.length > 0 && element("dl.diff", changes.map((change) => [element("dt.id", change.field), element("dd", valuePair(change))]));

/** Returns the content that describes a dry run: first its consequences, and then the changed fields. */
export function dryRun({ changes, diff, positions = [] }) {
  const fields = Object.entries(diff.fields);
  return [
    positionBoxes(positions),
    limited(diff.tables.map(tableBox), "table"),
    limited(diff.unread.map(({ sink, flows, error }) => box("notable", `Cannot check the ${sink} tables of ${count(flows.length, "flow")}`, error)), "database"),
    reconnects(diff),
    // The changes of the template appear as those of the flows, unless they have not reached any flow.
    fieldChanges(changes.filter(({ field }) => !fields.length || !field.startsWith("flow."))),
    fields.length > 0 && element("dl.diff", fields.map(flowField)),
  ];
}

const box = (condition, title, ...lines) => element(`div.box.${condition}`, element("b", title), lines.filter(Boolean).map((line) => element("p.remedy", line)));

const limited = (boxes, noun) => [boxes.slice(0, MAX_CONSEQUENCES), boxes.length > MAX_CONSEQUENCES && element("p.muted", `and ${count(boxes.length - MAX_CONSEQUENCES, `more ${noun}`)}`)];

function flowField([field, { count: all, values }]) {
  const shown = values.slice(0, MAX_VALUES);
  const others = all - shown.reduce((sum, pair) => sum + pair.count, 0);
  return [
    element("dt.id", field),
    shown.map((pair) => element("dd", valuePair(pair), element("small", `in ${named(pair.flows, pair.count)}`))),
    others > 0 && element("dd", element("small", `Other values in ${count(others, "flow")}`)),
  ];
}

function reconnects({ reconnects: flows, cannot_resume: losing }) {
  if (!flows) return box("running", "No flow would reconnect");
  return box(losing ? "notable" : "running", `${count(flows, "flow")} would reconnect`, losing > 0 && `${number(losing)} of them cannot resume, and may miss records meanwhile.`);
}

function positionBoxes(positions) {
  const order = Object.keys(POSITION_EFFECTS);
  const groups = [...Map.groupBy(positions, ({ effect, detail }) => `${effect} ${detail}`).values()];
  groups.sort(([one], [other]) => order.indexOf(one.effect) - order.indexOf(other.effect));
  const group = (same) => {
    const [condition, what] = POSITION_EFFECTS[same[0].effect] ?? POSITION_EFFECTS.may_start_again;
    const keep = same[0].can_keep && withCode("If you have renamed the table back, run `tenure catalog rollback` with `--keep-positions` instead.");
    return box(condition, `${count(same.length, "flow")} ${what}`, `${capitalised(same[0].detail)}: ${named(same.map((it) => it.flow))}.`, keep);
  };
  return limited(groups.map(group), "cause");
}

function tableBox({ table, is_absent: isAbsent, missing_columns: missing, is_fixed_by_flows: isFixed, cause, flows, count: all }) {
  const defect = missing.length ? `lacks the ${missing.length === 1 ? "column" : "columns"} ${missing.join(", ")}` : "cannot be written";
  const title = `The table ${table} ${isAbsent ? "does not exist" : defect}`;
  if (isFixed) return box("notable", title, isAbsent ? "The flows would create the table." : "The flows would add the missing columns.");
  const general = isAbsent ? "Create the table, because the sink's role cannot create it." : "Alter the table first.";
  const remedy = cause ? capitalised(cause) : general;
  return box("needs_you", title, `${count(all, "flow")} would store nothing: ${named(flows, all)}. ${remedy}`);
}
