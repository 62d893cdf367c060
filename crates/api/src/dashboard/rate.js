// The chart of a flow's record rate. Nodes keep no history of rates, so the chart starts when the flow's panel opens.

import { element } from "./dom.js";
import { duration, rate } from "./format.js";

/** The shortest and the longest period that the chart covers, in milliseconds. */
const MIN_PERIOD = 30_000;
const MAX_PERIOD = 300_000;
/** The line is interrupted between samples that are further apart than this, such as while the tab was hidden. */
const MAX_SAMPLE_GAP = 20_000;
/** The size of the drawing, which is stretched to the width of the panel. */
const WIDTH = 360;
const HEIGHT = 48;

let flowId = null;
let samples = [];

/** Adds a flow's current rate to the chart. The rate is null if the flow's holder has not reported it recently. */
export function noteRate({ id, records_per_second: value }) {
  const at = performance.now();
  samples = id === flowId ? samples.filter((sample) => at - sample.at <= MAX_PERIOD) : [];
  flowId = id;
  samples.push({ at, value });
}

function shape(tag, attributes, ...children) {
  const created = document.createElementNS("http://www.w3.org/2000/svg", tag);
  for (const [name, value] of Object.entries(attributes)) created.setAttribute(name, value);
  created.append(...children);
  return created;
}

/** Returns the chart for the flow `id`, or false if no rate is known. */
export function rateChart(id) {
  if (id !== flowId || samples.every(({ value }) => value == null)) return false;
  const end = samples.at(-1).at;
  const period = Math.max(MIN_PERIOD, end - samples[0].at);
  const peak = Math.max(...samples.map(({ value }) => value ?? 0));
  const steps = samples.map(({ at, value }, index) => {
    if (value == null) return "";
    const point = `${(WIDTH * (1 - (end - at) / period)).toFixed(1)} ${(HEIGHT * (1 - value / (peak || 1))).toFixed(1)}`;
    const previous = samples[index - 1];
    // A segment of length zero is drawn as a dot, so that a single sample is visible.
    return previous?.value != null && at - previous.at <= MAX_SAMPLE_GAP ? `L${point}` : `M${point}h0`;
  });
  const drawing = { viewBox: `0 0 ${WIDTH} ${HEIGHT}`, preserveAspectRatio: "none", "aria-hidden": true };
  return element(
    "figure",
    { id: "rate" },
    shape("svg", drawing, shape("path", { d: steps.join("") })),
    element("figcaption", element("small", `Last ${duration(period)}`), element("small", `Peak ${rate(peak)} records/s`)),
  );
}
