// Formats numbers, times and flow states for display.

/** The values of a flow's `condition`, worst first. They determine colour and order, but are never shown as text. */
export const CONDITIONS = ["needs_you", "retrying", "notable", "starting", "stopping", "stopped", "running"];

/** The conditions that are shown as a flag on top of the flow's state. */
export const FLAGS = { needs_you: "needs attention", notable: "warning" };

/** Returns the flow's state followed by its flag, if it has one: "waiting, needs attention". */
export const stateText = (flow) => [flow.state, FLAGS[flow.condition]].filter(Boolean).join(", ");

/** Returns the key under which a summary counts a flow: its condition if that is a flag, and otherwise its state. */
export const summaryKey = (flow) => (FLAGS[flow.condition] ? flow.condition : flow.state);

/** Returns the words that follow a number of flows in a summary, as in "2 need attention" or "296 running". */
export function summaryLabel(key, flows) {
  if (key === "needs_you") return flows === 1 ? "needs attention" : "need attention";
  return key === "notable" ? "with a warning" : key;
}

/** Formats the result of `summarise` as "2 need attention, 1 waiting, 296 running". */
export const summaryText = (summary) => summary.map(({ key, flows }) => `${number(flows)} ${summaryLabel(key, flows)}`).join(", ");

/** Returns the condition whose colour a catalog's problem has. A bad row affects only one flow, and a pause is intended. */
export const catalogCondition = (problem) => (["bad_rows", "paused"].includes(problem.code) ? "notable" : "needs_you");

export const capitalised = (text) => text.charAt(0).toUpperCase() + text.slice(1);
export const number = (value) => value.toLocaleString("en");
export const count = (value, one, many = `${one}s`) => `${number(value)} ${value === 1 ? one : many}`;

/** Maximum number of flows that a sentence names. */
const MAX_NAMED_FLOWS = 10;

/** Formats the IDs of some of `all` flows as "a, b and 7 more". */
export function named(flows, all = flows.length) {
  const first = flows.slice(0, MAX_NAMED_FLOWS);
  return first.join(", ") + (all > first.length ? ` and ${number(all - first.length)} more` : "");
}

/** Formats a rate, with one decimal place if it is below 100. */
export function rate(value) {
  if (value == null) return "–";
  return value >= 100 || value === 0 ? number(Math.round(value)) : value.toFixed(1);
}

export function bytes(value) {
  if (value < 1e3) return `${Math.round(value)} B`;
  const [size, unit] = [[1e12, "TB"], [1e9, "GB"], [1e6, "MB"], [1e3, "kB"]].find(([size]) => value >= size);
  return `${(value / size).toFixed(1)} ${unit}`;
}

export function duration(milliseconds) {
  const seconds = Math.round(milliseconds / 1000);
  if (seconds < 90) return `${seconds} s`;
  if (seconds < 5400) return `${Math.round(seconds / 60)} min`;
  return seconds < 129_600 ? `${Math.round(seconds / 3600)} h` : `${Math.round(seconds / 86_400)} days`;
}

/** Formats a duration more precisely than `duration`: "340 ms", "4.2 s", "2 min 5 s" or "3 h 10 min". */
export function exactDuration(milliseconds) {
  if (milliseconds < 1000) return `${milliseconds} ms`;
  if (milliseconds < 59_950) return `${(milliseconds / 1000).toFixed(1)} s`;
  const seconds = Math.round(milliseconds / 1000);
  const parts = [[seconds / 86_400, "d"], [(seconds / 3600) % 24, "h"], [(seconds / 60) % 60, "min"], [seconds % 60, "s"]];
  const largest = parts.findIndex(([value]) => value >= 1);
  return parts.slice(largest, largest + 2).filter(([value]) => value >= 1).map(([value, unit]) => `${Math.floor(value)} ${unit}`).join(" ");
}

/** Formats a share from 0 to 1. It is rounded down, so that only a flow without any gap shows 100 %. */
export function percentage(share) {
  if (share == null) return "–";
  return share >= 1 ? "100 %" : `${Math.min(99.999, Math.floor(share * 1e5 + 1e-6) / 1e3).toFixed(3)} %`;
}

/** Formats the age of a record. Nodes report only every 5 s, so ages below 10 s are shown as "just now". */
export function age(milliseconds) {
  if (milliseconds == null) return "none yet";
  return milliseconds < 10_000 ? "just now" : `${duration(milliseconds)} ago`;
}

/** Formats a time of day, with the date if it is more than 12 hours ago. */
export function clock(at) {
  const isRecent = Date.now() - at < 43_200_000;
  return isRecent ? new Date(at).toLocaleString("en-GB", { timeStyle: "medium" }) : dayAndTime(at);
}

export const dayAndTime = (at) => new Date(at).toLocaleString("en-GB", { day: "numeric", month: "short", hour: "2-digit", minute: "2-digit" });

/** Formats a time to the second, with the date unless it is today. */
export function exactTime(at) {
  const date = new Date(at);
  const day = date.toDateString() === new Date().toDateString() ? {} : { day: "numeric", month: "short" };
  return date.toLocaleString("en-GB", { ...day, hour: "2-digit", minute: "2-digit", second: "2-digit" });
}

/** Describes the records that wait in a backlog. */
export function backlogText(backlog) {
  const room = backlog.full_in_ms === 0 ? "full" : backlog.full_in_ms && `full in about ${duration(backlog.full_in_ms)}`;
  return [`${count(backlog.records, "record")} (${bytes(backlog.bytes)})`, `${duration(backlog.age_ms)} old`, room].filter(Boolean).join(", ");
}

/** Returns the total record rate and byte rate of `flows`, as two strings. */
export function throughput(flows) {
  const total = (field) => flows.reduce((sum, flow) => sum + (flow[field] ?? 0), 0);
  return [`${rate(total("records_per_second"))} records/s`, `${bytes(total("bytes_per_second"))}/s`];
}
