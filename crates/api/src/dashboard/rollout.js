// The progress of a catalog's changes, which reach running flows in groups called waves, and the actions that control it.

import { catalogButton } from "./actions.js";
import { flowLink, flowLinks } from "./address.js";
import { element } from "./dom.js";
import { capitalised, count, number } from "./format.js";
import { rollbackButton } from "./rollback.js";

/** The colour and the name of each state of a rollout. */
const STATES = {
  running: ["starting", "running"],
  rolling_back: ["starting", "rolling back"],
  paused: ["notable", "paused"],
  stopped: ["needs_you", "stopped"],
};

const failedWaves = (catalog) => [catalog.failed_wave, ...(catalog.earlier_failed_waves ?? [])].filter(Boolean);
const changesOf = (wave) => (wave.fields?.length ? `Changes to ${wave.fields.join(", ")}` : "Changes");

/** Returns the state of a catalog's rollout in a few words. */
export const rolloutState = ({ rollout, paused }) => (rollout ? (STATES[rollout.state]?.[1] ?? rollout.state) : paused ? "paused" : "–");

/** Returns the boxes for a catalog's version and for its waves. `rollbackTo` is the version that a rollback restores by default. */
export const rolloutSection = (catalog, rollbackTo) =>
  element(
    "section",
    { id: "rollout", "aria-label": "Rollout" },
    !catalog.removing && versionBox(catalog, rollbackTo),
    failedWaves(catalog).map((wave) => failedWave(wave, catalog.rollout != null)),
    catalog.pending_wave && pendingWave(catalog.pending_wave),
    catalog.harmed_flows && harmedFlows(catalog.harmed_flows),
  );

function versionBox(catalog, rollbackTo) {
  const { version, rollout, paused, to_change: waiting } = catalog;
  const condition = rollout ? (STATES[rollout.state]?.[0] ?? "starting") : paused ? "notable" : "running";
  const title = rollout?.state === "rolling_back" ? `Rolling back, as version ${version}` : rollout ? `The rollout of version ${version} is ${rolloutState(catalog)}` : `Version ${version} is rolled out`;
  return element(
    `div.box.${condition}`,
    { "data-key": "version" },
    element("b", { role: "status" }, title),
    element(
      "div",
      rollout && progress(rollout),
      paused && element("p.remedy", "The catalog is paused, so its existing flows are not changed.", waiting > 0 && ` ${count(waiting, "change is", "changes are")} waiting.`),
    ),
    element("div.buttons", paused ? catalogButton("resume", "Resume …") : catalogButton("pause", "Pause …"), rollbackTo != null && rollbackButton(rollbackTo, `Roll back to version ${rollbackTo} …`)),
  );
}

function progress({ flows, changed }) {
  if (changed == null) return element("p.remedy", "Waiting for the list to be read.");
  return [element("progress", { max: Math.max(1, flows), value: changed, "aria-label": "Progress of the rollout" }), element("p.remedy", `${number(changed)} of ${count(flows, "flow")} changed`)];
}

/** Lists a wave's harms. A harm needs no example if it affects all of the `listed` flows that follow. */
function harmList(harms, listed) {
  const item = ({ detail, count: flows, example, reason }) =>
    element("li", capitalised(detail), (flows !== listed || reason != null) && [flows === 1 ? ": " : ", such as ", flowLink(example)], reason && element("p.detail", reason.detail));
  return element("ul.harms", harms.map(item));
}

const pendingWave = ({ flows, digest, waits_for: harms }) =>
  element(
    "div.box.starting",
    { "data-key": "pending" },
    element("b", `Checking a wave of ${count(flows, "flow")}`),
    element("p.remedy", "The wave passes once its flows store what they stored before the change.", harms.length > 0 && " So far:"),
    harms.length > 0 && [harmList(harms), catalogButton("skip", "Continue without waiting …", digest)],
  );

const failedWave = (wave, canRollBack) =>
  element(
    "div.box.needs_you",
    { "data-key": wave.digest },
    element("b", "A wave has failed"),
    wave.harms ? harmList(wave.harms, wave.count) : element("p.remedy", "These flows were changed first, and are not running."),
    element("p.flows", "Affected: ", flowLinks(wave)),
    element("p.remedy", `${changesOf(wave)} are held back. Open a flow to find the cause, then ${canRollBack ? "fix the template or roll back" : "fix the template or the rows"}.`),
    catalogButton("changes", "Continue anyway …", wave.digest),
  );

const harmedFlows = (harmed) =>
  element(
    "div.box.notable",
    { "data-key": "harmed" },
    element("b", `${count(harmed.count, "flow has", "flows have")} not recovered from this version`),
    harmed.harms && harmList(harmed.harms, harmed.count),
    element("p.flows", "Affected: ", flowLinks(harmed)),
    element("p.remedy", "They were too few to stop the rollout. Open a flow to find the cause."),
  );

/** Identifies the kinds of harm that an approval of the wave with this digest would accept. */
const harmKinds = (catalog, digest) => String(failedWaves(catalog).find((wave) => wave.digest === digest)?.harms?.map((harm) => harm.code));

/** A digest identifies only a wave's flows. The same flows can fail meanwhile, or form a wave of a newer version. */
const approval = (catalog, digest) => ({
  label: "Continue",
  route: "approve",
  body: { digest },
  hasNote: true,
  isOutdated: (latest) => latest.version !== catalog.version || harmKinds(latest, digest) !== harmKinds(catalog, digest),
});

function approveFailedWave(catalog, digest) {
  const wave = failedWaves(catalog).find((it) => it.digest === digest);
  const tolerated = (catalog.rollout && wave.harms?.filter((harm) => harm.code !== "down")) || [];
  const effects = [
    `${changesOf(wave)} are applied to more flows. If the changes are wrong, they harm those flows too.`,
    tolerated.length > 0 && [
      element("b", "The rest of this rollout then tolerates these harms in any number of flows, and does not stop for them again:"),
      element("ul.harms", tolerated.map((harm) => element("li", capitalised(harm.detail)))),
    ],
    catalog.paused && "The catalog stays paused until you resume it.",
  ];
  return { ...approval(catalog, digest), title: "Continue the rollout?", effects };
}

/** The dialog and the request of each button in this section, except for a rollback. */
export const ROLLOUT_ACTIONS = {
  pause: ({ name }) => ({
    title: `Pause ${name}?`,
    label: "Pause",
    route: "pause",
    body: {},
    hasNote: true,
    effects: ["The existing flows keep running as they are. They follow neither the template nor their rows until you resume the catalog.", "Flows are still created and removed."],
  }),
  resume: (catalog) => ({
    title: `Resume ${catalog.name}?`,
    label: "Resume",
    route: "resume",
    body: {},
    hasNote: true,
    effects: ["The catalog changes its existing flows again, in waves.", catalog.failed_wave && "The failed wave still holds changes back until it passes or you approve it."],
  }),
  changes: approveFailedWave,
  skip: (catalog, digest) => ({
    ...approval(catalog, digest),
    title: "Continue without waiting?",
    effects: ["More flows are changed, although this wave has not shown that its flows still store their records. The later waves are checked as usual."],
  }),
};
