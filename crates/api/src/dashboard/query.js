// Requests that query a flow's sink. The sink is the user's database, so they are sent far less often than the polls of
// the cluster's state.

import { address, withParams } from "./address.js";
import { request } from "./cluster.js";
import { element, errorText } from "./dom.js";
import { clock } from "./format.js";

/** Longer than the server's own timeout, so that the user sees the server's explanation. In milliseconds. */
const QUERY_TIMEOUT = 90_000;
/** A query is repeated after this many milliseconds, or after `REFRESH_FACTOR` times its duration if that is longer. */
const REFRESH_INTERVAL = 60_000;
const REFRESH_FACTOR = 60;
/** The minimum age at which a result is replaced because its subject has changed, in milliseconds. */
const MIN_RESULT_AGE = 10_000;

/** The periods that the user can choose, by their value in the URL and in the API. */
const PERIODS = { "1h": "1 h", "12h": "12 h", "24h": "24 h", "168h": "7 d" };
const DEFAULT_PERIOD = "24h";

export const period = () => (Object.hasOwn(PERIODS, address().get("period")) ? address().get("period") : DEFAULT_PERIOD);
export const periodText = () => PERIODS[period()];

export function periodChoice() {
  const link = ([value, text]) => element("a", { href: withParams({ period: value }), "aria-current": String(value === period()) }, text);
  return element("nav.periods", { "aria-label": "Period" }, Object.entries(PERIODS).map(link));
}

/** Sends a GET request that makes the cluster query a sink. */
export const querySink = (path) => request(path, null, QUERY_TIMEOUT);

/** The latest result of a query that is repeated at a slow interval, for as long as the page shows it. */
export class SlowQuery {
  #path = null;
  #version;
  #onChange;
  /** The request in progress. The response to any other request is ignored. */
  #pending = null;
  #endedAt = -Infinity;
  #interval = REFRESH_INTERVAL;
  result = null;
  error = null;
  loadedAt = null;

  constructor(onChange) {
    this.#onChange = onChange;
  }

  /** Selects the path to query, or none, and sends the request if it is due. A new `version` makes it due sooner. */
  follow(path, version) {
    if (path !== this.#path) {
      [this.#path, this.#pending, this.#endedAt] = [path, null, -Infinity];
      Object.assign(this, { result: null, error: null, loadedAt: null });
    }
    const maxAge = version === this.#version ? this.#interval : MIN_RESULT_AGE;
    if (this.#pending || performance.now() - this.#endedAt < maxAge) return;
    this.#version = version;
    this.refresh();
  }

  /** Sends the request now, unless it is already in progress. */
  async refresh() {
    if (!this.#path || this.#pending) return;
    const [pending, startedAt] = [querySink(this.#path), performance.now()];
    this.#pending = pending;
    const outcome = await pending.then((result) => ({ result, error: null, loadedAt: Date.now() }), (error) => ({ error }));
    if (this.#pending !== pending) return;
    [this.#pending, this.#endedAt] = [null, performance.now()];
    this.#interval = Math.max(REFRESH_INTERVAL, REFRESH_FACTOR * (this.#endedAt - startedAt));
    Object.assign(this, outcome);
    this.#onChange();
  }

  /** Returns the line that shows the time of the result and a button to refresh it, and the last error, if any. */
  status(subject) {
    const time = this.#pending ? "Loading …" : this.loadedAt && `As of ${clock(this.loadedAt)}`;
    return element(
      "div.status",
      element("p", element("small", time), element("button.quiet", { "data-refresh": true }, "Refresh")),
      this.error && element("p.box.needs_you", `Cannot load ${subject}: `, errorText(this.error)),
    );
  }
}
