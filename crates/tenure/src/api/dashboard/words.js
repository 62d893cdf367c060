// Numbers, times and states as people read them.

/** How a flow can be doing, worst first. The server says which; `tenure flow ls` uses the same words. */
export const CONDITIONS = ["needs_you", "retrying", "notable", "starting", "stopping", "stopped", "running"];
export const conditionWord = (condition, flows = 1) => (condition === "needs_you" && flows > 1 ? "need you" : condition.replace("_", " "));

export const number = (value) => value.toLocaleString("en");
export const count = (value, one, many = `${one}s`) => `${number(value)} ${value === 1 ? one : many}`;

/** A rate: one decimal while it is small. */
export function rate(value) {
  if (value == null) return "–";
  return value >= 100 || value === 0 ? number(Math.round(value)) : value.toFixed(1);
}

export function bytes(value) {
  if (value < 1e3) return `${Math.round(value)} B`;
  return value < 1e6 ? `${(value / 1e3).toFixed(1)} kB` : `${(value / 1e6).toFixed(1)} MB`;
}

export function span(milliseconds) {
  const seconds = Math.round(milliseconds / 1000);
  if (seconds < 90) return `${seconds} s`;
  if (seconds < 5400) return `${Math.round(seconds / 60)} min`;
  return seconds < 129_600 ? `${Math.round(seconds / 3600)} h` : `${Math.round(seconds / 86_400)} days`;
}

/** How long ago something came. Nodes report every 5 s, so less than that would be invented. */
export function age(milliseconds) {
  if (milliseconds == null) return "none yet";
  return milliseconds < 10_000 ? "just now" : `${span(milliseconds)} ago`;
}

/** A time of day, with the date if it is not of the last hours. */
export function clock(at) {
  const isRecent = Date.now() - at < 43_200_000;
  const parts = isRecent ? { timeStyle: "medium" } : { day: "numeric", month: "short", hour: "2-digit", minute: "2-digit" };
  return new Date(at).toLocaleString("en-GB", parts);
}

/** What passes through these flows together. */
export function throughput(flows) {
  const total = (field) => flows.reduce((sum, flow) => sum + (flow[field] ?? 0), 0);
  return [`${rate(total("records_per_second"))} records/s`, `${bytes(total("bytes_per_second"))}/s`];
}
