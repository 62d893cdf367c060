// Actions on flows and nodes. Each action first opens a dialog that explains its effects and asks for confirmation.

import { address } from "./address.js";
import { request, cluster, nodeNamed, scheduleRead } from "./cluster.js";
import { byId, element, errorText } from "./dom.js";
import { openFlow, readOpenFlow } from "./panel.js";
import { search } from "./search.js";
import { count, number } from "./format.js";

/** Maximum length of a note, as in the API. */
const MAX_NOTE_LENGTH = 200;

const shouldRun = (flow) => flow.desired === "run";

/**
 * The actions on flows. `appliesTo` selects the flows that an action can affect, `effects` returns the lines of its
 * dialog, and `hasNote` is set if the history keeps a note with it.
 */
const FLOW_ACTIONS = {
  suspend: {
    label: "Suspend",
    hasNote: true,
    appliesTo: shouldRun,
    effects: (flow) => ["Records already received are stored, and reading stops. Once the flow is suspended, nothing more is written to the sink.", suspendWarning(flow)],
  },
  resume: {
    label: "Resume",
    hasNote: true,
    appliesTo: (flow) => flow.desired === "suspended", // A terminated flow can be resumed only from its own panel.
    effects: () => ["The cluster picks a node, and reading continues from the position stored in the sink."],
  },
  restart: {
    label: "Restart",
    hasNote: true,
    appliesTo: shouldRun,
    effects: () => ["The flow restarts on the same node and reconnects. Reading continues from the position stored in the sink."],
  },
  move: {
    label: "Move",
    effects: () => [
      openFlow()?.continuity && !openFlow().continuity.connection_limit
        ? "The flow keeps running until the new node has connected to the upstream. If that node cannot connect, the move is cancelled."
        : "The current node stores the records it has received and hands the flow over. Reading pauses for a fraction of a second.",
    ],
    choice: () => element("label", "To ", element("select", { id: "to" }, targetNodes(openFlow()?.node).map(nodeOption))),
    body: () => ({ to: byId("to").value }),
  },
};
const NODE_ACTIONS = {
  drain: { label: "Drain", effects: drainEffects },
  cordon: { label: "Cordon", effects: (name) => [`${name} keeps its flows but gets no new ones.`] },
  uncordon: { label: "Uncordon", effects: (name) => [`${name} accepts flows again. Some flows will move to it soon.`] },
};

/** Explains what happens to the records that a feed sends while its flow is suspended. */
function suspendWarning(id) {
  if (!id || openFlow()?.id !== id) return "Feeds that can resume from a position lose no records.";
  const { mqtt, nats, kafka } = openFlow().spec?.source ?? {};
  if (mqtt) return "The broker queues messages while the flow is suspended, until its queue is full or the session expires.";
  if ((nats || kafka) && openFlow().spec.sink?.stdout) {
    return "A stdout sink stores no position, so the flow begins at its start setting when it resumes.";
  }
  if (nats || kafka) return "The flow keeps its position, and later reads the messages that the broker still has.";
  const canResume = /\{position[|}]/.test(JSON.stringify(openFlow().spec?.source ?? ""));
  return canResume
    ? "The flow keeps its position, so records sent while it is suspended are fetched when it resumes."
    : "This feed cannot resume from a position, so records sent while the flow is suspended are lost.";
}

/** Returns the nodes that accept flows, other than `except`. */
const targetNodes = (except) => cluster.nodes.filter((node) => node.state === "live" && !node.cordon && node.role !== "server" && node.name !== except);
const nodeOption = (node) => element("option", { value: node.name }, `${node.name} (${count(node.flows, "flow")})`);

function drainEffects(name) {
  const { flows, weight } = nodeNamed(name);
  const others = targetNodes(name);
  const room = others.reduce((sum, node) => sum + (node.capacity ? Math.max(0, node.capacity - node.weight) : Infinity), 0);
  const where = others.length > 4 ? count(others.length, "node") : others.map((node) => node.name).join(", ");
  return [
    where ? `${count(flows, "flow")} will move to ${where}, a few at a time.` : "No other node accepts flows, so none can move yet.",
    where && room < weight && "The other nodes do not have capacity for all of them. Flows that do not fit stay where they are.",
    `${name} gets no new flows until you uncordon it.`,
  ];
}

/**
 * Returns a button for the flow or node in the panel or, if `flows` is given, for those that the action applies to.
 * Returns false if it applies to none, or if the API token is read-only.
 */
export function actionButton(verb, flows) {
  const { label, appliesTo } = FLOW_ACTIONS[verb] ?? NODE_ACTIONS[verb];
  const applicable = flows?.filter(appliesTo).length;
  return applicable !== 0 && !cluster.isReadOnly && element("button", { "data-action": verb, "data-found": flows != null }, `${label}${flows ? ` ${number(applicable)}` : ""} …`);
}

/** Returns a button for the catalog on the page, or false if the API token is read-only. */
export const catalogButton = (verb, label, subject) => !cluster.isReadOnly && element("button", { "data-catalog-action": verb, "data-subject": subject }, label);

/** Makes every action button open a confirmation dialog. */
export function watchActions() {
  document.addEventListener("click", (event) => {
    const { action: verb, found } = event.target.closest("button")?.dataset ?? {};
    if (!verb) return;
    const appliesTo = FLOW_ACTIONS[verb]?.appliesTo;
    const shown = address().get("flow") ?? address().get("node");
    confirmAction(verb, found != null ? cluster.flows.filter(search.matches).filter(appliesTo).map((flow) => flow.id) : [shown]);
  });
}

/** Returns the field for a note, or nothing if the action or the server keeps none. */
function noteField(hasNote) {
  if (!hasNote) return "";
  return element("label.note-field", "Note for the history ", element("small", "(optional)"), element("input", { id: "note", maxlength: MAX_NOTE_LENGTH, autocomplete: "off" }));
}

/** Returns the query string for the note in the open dialog. */
const noteQuery = () => (byId("note")?.value ? `?${new URLSearchParams({ note: byId("note").value })}` : "");

function confirmAction(verb, names) {
  const action = FLOW_ACTIONS[verb] ?? NODE_ACTIONS[verb];
  const only = names.length === 1 ? names[0] : null;
  const flows = count(names.length, "flow");
  const go = element("button.go", only ? action.label : `${action.label} ${flows}`);
  const cancel = element("button", "Cancel");
  cancel.onclick = () => byId("dialog").close();
  go.onclick = async () => {
    go.disabled = true;
    const body = action.body?.() ?? {};
    const isStillOpen = () => go.isConnected && byId("dialog").open;
    const { done, failures } = await requestForEach(verb, names, { query: noteQuery(), body }, isStillOpen, (left) => (go.textContent = `${number(left)} remaining`));
    scheduleRead(0);
    if (openFlow()) readOpenFlow(openFlow().id);
    byId("announcement").textContent = `${action.label}: ${done} of ${names.length} done, ${failures.length} failed`;
    if (!isStillOpen()) return;
    if (!failures.length) return byId("dialog").close();
    cancel.textContent = "Close";
    fillDialog(`${failures.length} of ${names.length} failed`, failures.slice(0, 10), element("div.buttons", cancel));
  };
  fillDialog(`${action.label} ${only ?? flows}?`, action.effects(only), action.choice?.() ?? "", noteField(action.hasNote), element("div.buttons", go, cancel));
  byId("dialog").showModal();
  go.focus();
}

/**
 * Asks for confirmation, and then calls `send` with the query string for the user's note. `send` returns the lines to
 * report to the user; if there are none, the dialog closes. The focus starts on Cancel, because the request may not be
 * reversible. If `choice` contains an input field, the focus starts there instead, and the field must be valid before the
 * request is sent. If the promise `canConfirm` is given, the user can confirm only once it has resolved to true.
 */
export function confirmRequest({ title, label, effects, choice, hasNote, canConfirm }, send) {
  const [go, cancel] = [element("button.go", { disabled: canConfirm != null }, label), element("button", "Cancel")];
  canConfirm?.then((isAllowed) => (go.disabled = !isAllowed));
  const field = choice?.querySelector("input");
  cancel.onclick = () => byId("dialog").close();
  go.onclick = async () => {
    if (field && !field.reportValidity()) return;
    go.disabled = true;
    const [outcome, lines] = await send(noteQuery()).then((notes) => ["done", notes], (error) => ["failed", [errorText(error)]]);
    scheduleRead(0);
    byId("announcement").textContent = `${label}: ${outcome}`;
    if (!go.isConnected) return;
    if (!lines.length) return byId("dialog").close();
    cancel.textContent = "Close";
    fillDialog(`${label}: ${outcome}`, lines, element("div.buttons", cancel));
    if (!byId("dialog").open) byId("dialog").showModal();
  };
  fillDialog(title, effects, choice ?? "", noteField(hasNote), element("div.buttons", cancel, go));
  byId("dialog").showModal();
  (field ?? cancel).focus();
}

function fillDialog(title, lines, ...more) {
  const items = lines.filter(Boolean).map((line) => element("li", line));
  byId("dialog").replaceChildren(element("h2", { id: "dialog-title" }, title), element("ul", items), ...more);
}

/** Sends the request for each name, four at a time, until all are done or the user cancels. */
async function requestForEach(verb, names, { query, body }, isStillOpen, onProgress) {
  const kind = NODE_ACTIONS[verb] ? "nodes" : "flows";
  const [waiting, failures] = [[...names], []];
  const work = async () => {
    while (waiting.length && isStillOpen()) {
      const name = waiting.shift();
      await request(`v1/${kind}/${encodeURIComponent(name)}/${verb}${query}`, body).catch((error) => failures.push([`${name}: `, errorText(error)]));
      onProgress(waiting.length);
    }
  };
  await Promise.all([work(), work(), work(), work()]);
  return { done: names.length - waiting.length - failures.length, failures };
}
