// The live records in a flow's panel. They are customers' data, so they are requested only when the user asks for them.

import { address } from "./address.js";
import { apiError } from "./cluster.js";
import { byId, element, errorText, show } from "./dom.js";
import { clock } from "./format.js";

/** The number of lines that the panel keeps, and the number of characters that it shows of one record. */
const MAX_LINES = 50;
const MAX_CHARACTERS = 1000;
/** The minimum time between two updates of the list, in milliseconds. */
const RENDER_INTERVAL = 200;
/** The marks of raw records that were not rejected, by the kind of their line. */
const MARKS = { record: "Accepted", filtered: "Filtered", repeated: "Repeated", header: "Header", message: "Message" };

/** The latest stream: its flow, its lines (newest first), and the controller that stops it. */
let tail = null;
let renderTimer = null;
/** Whether the user has chosen the upstream's records instead of the rows. */
let isRaw = false;

const isActive = (stream) => stream != null && !stream.controller.signal.aborted;

/** Returns the section with the live records of the flow `id`. */
export const liveRecords = (id) => element("section", { id: "tail" }, content(tail?.id === id ? tail : null));

function content(stream) {
  const choice = element("label", { title: "Show the records as the upstream has sent them" }, element("input", { type: "checkbox", "data-tail-raw": true, checked: isRaw }), " Raw");
  const button = element("button", { "data-tail": true }, isActive(stream) ? "Stop watching" : "Watch records");
  return [
    element("div.heading", element("h3", "Live records"), element("span", choice, " ", button)),
    stream?.error && element("p.box.needs_you", errorText(stream.error)),
    stream?.lines.length > 0 && [
      element("ol", { tabindex: 0, "aria-label": "Live records" }, stream.lines.map((line) => item(line, stream.isRaw))),
      element("small", `Newest first. Only the latest ${MAX_LINES} lines are kept.`),
    ],
  ];
}

function item({ kind, at, record, truncated, error, detail }, isMarked) {
  const time = element("time", clock(at));
  if (record == null) return element("li.notice", time, element("span", detail));
  const text = record.slice(0, MAX_CHARACTERS) + (truncated || record.length > MAX_CHARACTERS ? " [truncated]" : "");
  const mark = error != null ? element("span.bad", `Rejected: ${error}`) : isMarked && element("span.notice", MARKS[kind] ?? kind);
  return element("li", time, element("span", mark, element("span.id", text)));
}

function render() {
  clearTimeout(renderTimer);
  renderTimer = null;
  if (byId("tail")) show(byId("tail"), content(tail));
}

async function read(stream) {
  const path = `v1/flows/${encodeURIComponent(stream.id)}/tail${stream.isRaw ? "?raw=true" : ""}`;
  const response = await fetch(path, { method: "POST", signal: stream.controller.signal });
  if (!response.ok) {
    stream.error = await apiError(response);
    return;
  }
  const reader = response.body.pipeThrough(new TextDecoderStream()).getReader();
  let partial = "";
  while (stream.lines[0]?.kind !== "ended") {
    const { value, done } = await reader.read();
    if (done) throw new Error("the node closed the connection");
    const lines = (partial + value).split("\n");
    partial = lines.pop();
    const latest = lines.filter(Boolean).slice(-MAX_LINES).map((line) => JSON.parse(line));
    stream.lines = [...latest.reverse(), ...stream.lines].slice(0, MAX_LINES);
    renderTimer ??= setTimeout(render, RENDER_INTERVAL);
  }
}

async function start(id) {
  const stream = { id, isRaw, lines: [], error: null, controller: new AbortController() };
  tail = stream;
  await read(stream).catch((error) => {
    if (isActive(stream)) stream.error = new Error(`The live records were interrupted (${error.message}). Start them again to continue.`);
  });
  stream.controller.abort();
  render();
}

/** Makes the button start and stop the stream and the checkbox restart it, and discards the records when their panel closes. */
export function watchTail() {
  document.addEventListener("click", ({ target }) => {
    if (target.dataset?.tail == null) return;
    if (isActive(tail)) tail.controller.abort();
    else start(address().get("flow"));
    render();
  });
  document.addEventListener("change", ({ target }) => {
    if (target.dataset?.tailRaw == null) return;
    isRaw = target.checked;
    if (!isActive(tail)) return;
    tail.controller.abort();
    start(tail.id);
    render();
  });
  addEventListener("hashchange", () => {
    if (tail?.id === address().get("flow")) return;
    tail?.controller.abort();
    tail = null;
  });
}
