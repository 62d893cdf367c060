// The gaps in a flow's panel: the flow's availability, a timeline of its interruptions, and their details.

import { byId, element, show, withCode } from "./dom.js";
import { capitalised, count, dayAndTime, exactDuration, exactTime, percentage } from "./format.js";
import { SlowQuery, period, periodChoice, periodText } from "./query.js";

/** The number of gaps that are listed at first, and the number that each press of the button adds. */
const FIRST_GAPS = 5;
const GAPS_PER_BATCH = 50;

const RECORDS = {
  replayed: "Replayed by the upstream",
  delayed: "Stored late",
  unknown: "Unknown whether any are missing",
};

const query = new SlowQuery(render);
let listed = FIRST_GAPS;

/** Keeps the gaps of `flow` loaded, or forgets them if `flow` is null. */
export function followGaps(flow) {
  // A gap begins or ends when the flow stops or starts running, and a restart changes the fencing token.
  const version = flow?.state === "running" && `${flow.condition} ${flow.token}`;
  query.follow(flow && `v1/flows/${encodeURIComponent(flow.id)}/gaps?since=${period()}`, version);
  if (!query.result) listed = FIRST_GAPS;
}

export const gapSection = () => element("section", { id: "gaps" }, content());

function render() {
  if (byId("gaps")) show(byId("gaps"), content());
}

function content() {
  return [element("div.heading", element("h3", "Gaps"), periodChoice()), query.status("the gaps"), query.result && report(query.result)];
}

function report(history) {
  const { gaps, not_recorded: notRecorded } = history;
  const unlisted = gaps.length - listed;
  return [
    notRecorded ? element("div.box.notable", element("b", "Gaps are unknown"), element("p.remedy", withCode(capitalised(notRecorded)))) : [summary(history), timeline(history)],
    history.is_truncated && element("p.box.notable", "The period had more gaps than the sink keeps for one flow, so the oldest are not shown."),
    element("ol", gaps.slice(-listed).reverse().map(item)),
    unlisted > 0 && element("button", { "data-more-gaps": true }, `Show ${count(Math.min(unlisted, GAPS_PER_BATCH), "older gap")}`),
  ];
}

const isOngoing = (gap) => gap.ended_at == null;
const LOSSES = ["gap", "numbers_skipped", "backlog_full", "backlog_discarded", "spool_damaged", "rejected_deleted"];
const isLoss = (gap) => LOSSES.includes(gap.reason);
/** An event, such as a loss, has a time but no duration. */
const isInstant = (gap) => gap.kind === "failure" && !isOngoing(gap) && gap.duration_ms === 0;
const hasMissing = (gap) => gap.records === "missing";

/** Returns the flag for a number of missing records, which is null or 0 if the number is not known. */
export const missingFlag = (missing) => element("em.needs_you", `${missing ? count(missing, "record") : "records"} missing`);

/** Returns the flag for a number of gaps that may have lost records which are not counted. */
export const unknownFlag = (gaps) => gaps > 0 && [" ", element("em.notable", `${count(gaps, "gap")} may have lost records`)];

/** Counts the gaps whose missing records are not known, including an outage that has no outcome yet. */
function unknownGaps(gaps) {
  const uncounted = gaps.filter((gap) => gap.records && gap.missing == null && !["replayed", "delayed"].includes(gap.records));
  const undecided = gaps.slice(gaps.findLastIndex((gap) => gap.records) + 1);
  return uncounted.length + undecided.some((gap) => gap.kind !== "stopped");
}

/** Returns the phrases that say how long flows were interrupted, by failures, delays and planned operations. They do not wrap. */
export const downtime = ({ failed_ms: failed, delayed_ms: delayed = 0, planned_ms: planned }) =>
  [failed > delayed && `${exactDuration(failed - delayed)} of failures`, delayed > 0 && `${exactDuration(delayed)} delayed`, planned > 0 && `${exactDuration(planned)} planned`].filter(Boolean).map((phrase) => phrase.replaceAll(" ", "\u00a0"));

function summary(history) {
  const { availability, gaps } = history;
  const withMissing = gaps.filter(hasMissing);
  const since = recordedFrom(history) > history.from_ms ? `since ${exactTime(recordedFrom(history))}` : `in the last ${periodText()}`;
  return element(
    "div.uptime",
    element(
      "p",
      availability == null ? "Not meant to run" : [element("b", percentage(availability)), " available"],
      gaps.some((gap) => isOngoing(gap) && gap.kind !== "stopped") && [" ", element("em.needs_you", "ongoing gap")],
      withMissing.length > 0 && [" ", missingFlag(withMissing.reduce((sum, gap) => sum + (gap.missing ?? 0), 0))],
      unknownFlag(unknownGaps(gaps)),
    ),
    element("small", [`${gaps.length ? count(gaps.length, "gap") : "No gaps"} ${since}`, ...downtime(history)].join(" · ")),
  );
}

/** Returns the time within the period from which the flow's gaps are known. */
const recordedFrom = (history) => Math.max(history.from_ms, history.recorded_since_ms);

function timeline(history) {
  const { from_ms: from, to_ms: to, gaps } = history;
  const share = (at) => (100 * (Math.min(to, Math.max(from, at)) - from)) / (to - from);
  // The style sheet gives each mark a minimum width, so that a gap of one second is visible in a week.
  const span = (start, end) => ({ left: `min(${share(start).toFixed(3)}%, 100% - var(--mark))`, width: `${(share(end) - share(start)).toFixed(3)}%` });
  const mark = (gap) => {
    const title = `${exactTime(gap.started_at_ms)}: ${gap.title}${isInstant(gap) ? "" : `, ${exactDuration(gap.duration_ms)}`}`;
    const classes = [`span.${shape(gap)}`, isOngoing(gap) && "ongoing", hasMissing(gap) && "missing"].filter(Boolean).join(".");
    return element(classes, { ...span(gap.started_at_ms, gap.ended_at_ms ?? to), title });
  };
  const hasUnrecorded = recordedFrom(history) > from;
  const kinds = [...new Set(gaps.map(shape))].sort();
  return element(
    "figure",
    element("div.track", { role: "img", "aria-label": `Timeline of ${count(gaps.length, "gap")}, which are listed below` }, element("span.recorded", span(recordedFrom(history), to)), gaps.map(mark)),
    element("figcaption", [from, (from + to) / 2, to].map((at) => element("small", dayAndTime(at)))),
    element(
      "ul.legend",
      element("li", element("span.recorded"), "running"),
      kinds.map((kind) => element("li", element(`span.${kind}`), kind === "idle" ? "stopped" : kind)),
      gaps.some(hasMissing) && element("li", element("b.bad", "!"), " records missing"),
      hasUnrecorded && element("li", element("span.unrecorded"), "not recorded"),
    ),
  );
}

/** Returns the class that gives a gap its colour and shape. A kind that this page does not know is drawn as a failure. */
const shape = ({ kind, records }) => ({ planned: "planned", stopped: "idle" })[kind] ?? (records === "delayed" ? "delayed" : "failure");

function item(gap) {
  const fact = (name, ...value) => element("p.fact", element("span", `${name} `), element("span", ...value));
  const position = (text) => (text ? element("span.id.position", text) : "none");
  const isAlarming = hasMissing(gap) || (isOngoing(gap) && gap.kind !== "stopped");
  const end = isOngoing(gap) ? "now" : exactTime(gap.ended_at_ms);
  return element(
    `li.${shape(gap)}${isAlarming ? ".alarming" : ""}`,
    element("h4", element("span", gap.title, isOngoing(gap) && [" ", element(isAlarming ? "em.needs_you" : "em.stopped", "ongoing")]), " ", element("span", !gap.is_start_exact && "about ", !isInstant(gap) && exactDuration(gap.duration_ms))),
    element("time", `${gap.is_start_exact ? "" : "About "}${exactTime(gap.started_at_ms)}${isInstant(gap) ? "" : ` to ${end}`} · ${gap.kind}`),
    element("p.detail", gap.detail),
    gap.last_error && gap.last_error !== gap.detail && fact(isLoss(gap) ? "Latest loss" : "Last error", gap.last_error),
    (gap.position_before || gap.position_after) && fact("Position", position(gap.position_before), gap.position_after && [" → ", position(gap.position_after)]),
    gap.records && fact("Records", hasMissing(gap) ? missingFlag(gap.missing) : isOngoing(gap) ? "Kept in the backlog" : (RECORDS[gap.records] ?? gap.records)),
  );
}

/** Makes the buttons of the section work. */
export function watchGaps() {
  byId("panel").addEventListener("click", ({ target }) => {
    if (!target.matches("#gaps button")) return;
    if (target.dataset.refresh != null) query.refresh();
    else listed += GAPS_PER_BATCH;
    render();
  });
}
