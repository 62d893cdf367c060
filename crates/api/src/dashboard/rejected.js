// The rejected records in a flow's panel, and their replay. They are customers' data, so they are requested only when
// the user asks for them.

import { confirmRequest } from "./actions.js";
import { address } from "./address.js";
import { cluster, request } from "./cluster.js";
import { byId, element, errorText, show, withCode } from "./dom.js";
import { bytes, capitalised, count, exactTime, number } from "./format.js";
import { querySink } from "./query.js";

const PAGE_SIZE = 10;
/** The pause between checks of a replay, in milliseconds. It doubles up to the maximum while the replay makes no progress. */
const MIN_PROGRESS_INTERVAL = 1000;
const MAX_PROGRESS_INTERVAL = 8000;

/**
 * The open list, or null. `cursors` has the `before` parameter of each page up to the one that is shown, and `replay`
 * has the progress of the latest replay that the list has seen.
 */
let list = null;

const isReplaying = ({ replay }) => replay != null && !replay.hasEnded;
const flowPath = (id) => `v1/flows/${encodeURIComponent(id)}`;

/** Returns the section with the rejected records of the flow `id`. */
export const rejectedRecords = (id) => element("section", { id: "rejected" }, content(list?.id === id ? list : null));

function render() {
  if (byId("rejected")) show(byId("rejected"), content(list));
}

const button = (verb, label, isDisabled) => element("button", { "data-rejected": verb, disabled: isDisabled }, label);

function content(shown) {
  return [
    element("div.heading", element("h3", "Rejected records"), shown ? button("hide", "Hide records") : button("show", "Show records")),
    element("div", shown?.error && problem(shown.error), shown?.replay && progress(shown)),
    shown?.page ? records(shown) : shown && !shown.error && element("p.muted", "Loading …"),
  ];
}

function problem(error) {
  if (error.code === "no_database") return element("p.box.notable", withCode(capitalised(error.message)));
  return element("p.box.needs_you", "Cannot load the rejected records: ", errorText(error));
}

function progress({ id, replay: { all, remaining, through, hasEnded, error }, page }) {
  const box = (condition, title, ...details) => element(`div.box.${condition}`, { role: "status" }, element("b", title), details);
  const done = Math.max(0, all - remaining);
  if (hasEnded && !through) return box("running", "The replay has ended");
  if (hasEnded && remaining > 0) {
    return box("notable", `The replay was cancelled after ${number(done)} of ${count(all, "record")}`, element("p.remedy", "A restart of the flow cancels a replay. Replay again to continue."));
  }
  if (hasEnded) {
    const rest = page?.total > 0 ? "The records below were rejected again, or have arrived since." : "No record was rejected again.";
    return box("running", `The replay of ${count(all, "record")} has finished`, page && element("p.remedy", rest));
  }
  const isStopped = cluster.flowsById.get(id)?.desired !== "run";
  return box(
    "starting",
    `Replaying: ${number(done)} of ${count(all, "record")} done`,
    element("progress", { max: all, value: done, "aria-label": "Progress of the replay" }),
    element("p.remedy", isStopped ? "The replay continues when the flow is resumed." : "The replay continues if you close this page."),
    error && element("p.remedy.bad", "Cannot load the progress: ", errorText(error)),
  );
}

function records(shown) {
  const { page, cursors } = shown;
  const first = (cursors.length - 1) * PAGE_SIZE;
  const range = page.records.length ? `${number(first + 1)} to ${number(first + page.records.length)} of ${number(page.total)}, newest first` : "No rejected records.";
  return [
    element("div.status", element("p", element("small", range), element("button.quiet", { "data-rejected": "show" }, "Refresh"))),
    page.records.length > 0 && element("ol", { tabindex: 0, "aria-label": "Rejected records" }, page.records.map(item)),
    page.total > 0 &&
      element(
        "div.buttons",
        button("replay", `Replay ${number(page.total)} …`, isReplaying(shown)),
        (first > 0 || page.next != null) && [button("newer", "Newer", first === 0), button("older", "Older", page.next == null)],
      ),
  ];
}

const item = ({ at_ms: at, error, record, length, is_complete: isComplete }) =>
  element(
    "li",
    element("time", exactTime(at)),
    element("p.bad", error),
    element("pre", record),
    !isComplete && element("small", `Truncated. The record has ${bytes(length)}.`),
  );

/** Shows the page that the last of `cursors` selects. */
async function load(shown, cursors) {
  const before = cursors.at(-1) == null ? "" : `&before=${encodeURIComponent(cursors.at(-1))}`;
  const pending = querySink(`${flowPath(shown.id)}/rejected?limit=${PAGE_SIZE}${before}`);
  shown.pending = pending;
  const outcome = await pending.then((page) => ({ page, cursors, error: null }), (error) => ({ error }));
  if (list !== shown || shown.pending !== pending) return;
  Object.assign(shown, outcome);
  // Another user may have started a replay.
  if (outcome.page?.replay?.remaining > 0 && !isReplaying(shown)) followReplay(shown, outcome.page.replay.remaining);
  render();
  document.querySelector("#rejected ol")?.scrollTo(0, 0);
}

/**
 * Shows the progress of a replay of `all` records, until it ends or the list is closed. `through` identifies the records
 * of a replay that this page has started. Without it, a cancelled replay cannot be distinguished from a finished one.
 */
async function followReplay(shown, all, through) {
  const replay = { all, remaining: all, through, hasEnded: false, error: null };
  shown.replay = replay;
  const path = `${flowPath(shown.id)}/replay${through ? `?through=${encodeURIComponent(through)}` : ""}`;
  let [pause, wasPending] = [MIN_PROGRESS_INTERVAL, true];
  while (!replay.hasEnded) {
    render();
    await new Promise((resolve) => setTimeout(resolve, pause));
    if (list !== shown) return;
    if (document.hidden) continue;
    const { is_pending: isPending = true, remaining = replay.remaining, error } = await querySink(path).catch((error) => ({ error }));
    pause = isPending && remaining === replay.remaining ? Math.min(2 * pause, MAX_PROGRESS_INTERVAL) : MIN_PROGRESS_INTERVAL;
    // A server may not know of the replay yet, so one response is not enough to report a cancellation.
    Object.assign(replay, { remaining, error, hasEnded: !isPending && (remaining === 0 || !wasPending) });
    wasPending = isPending;
  }
  shown.page = null;
  load(shown, [null]);
}

function confirmReplay(shown) {
  const effects = [
    "The flow reconnects once, and passes its rejected records through its current document. Fix the document or the table first.",
    "Each record that is stored is deleted from the rejected records. A record that fails again stays there, with its new error.",
    "Replayed records are stored after newer records of the feed.",
    "Records that were rejected as possible duplicates are stored too, so they may be stored twice.",
  ];
  confirmRequest({ title: `Replay ${count(shown.page.total, "rejected record")} of ${shown.id}?`, label: "Replay", effects, hasNote: true }, async (note) => {
    const { records: all, through } = await request(`${flowPath(shown.id)}/replay${note}`, {});
    if (all === 0) return ["The flow has no rejected records any more."];
    followReplay(shown, all, through);
    return [];
  });
}

const ACTIONS = {
  show: () => load((list ??= { id: address().get("flow") }), [null]),
  hide: () => (list = null),
  older: () => load(list, [...list.cursors, list.page.next]),
  newer: () => load(list, list.cursors.slice(0, -1)),
  replay: () => confirmReplay(list),
};

/** Makes the buttons of the section work, and discards the records when their panel closes. */
export function watchRejected() {
  byId("panel").addEventListener("click", ({ target }) => {
    if (!target.dataset.rejected) return;
    ACTIONS[target.dataset.rejected]();
    render();
  });
  addEventListener("hashchange", () => {
    if (list?.id !== address().get("flow")) list = null;
  });
}
