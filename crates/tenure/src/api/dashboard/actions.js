// What can be done with flows and nodes: first the page says what will happen, then there is a button.

import { address } from "./address.js";
import { ask, cluster, nodeNamed, readWithin } from "./cluster.js";
import { byId, element } from "./dom.js";
import { openFlow, readOpenFlow } from "./panel.js";
import { search } from "./search.js";
import { count, number } from "./words.js";

const isWanted = (flow) => flow.desired === "run";

/** `fits`: the flows for which it means something. `effects`: what will happen, a sentence a line. */
const FLOW_ACTIONS = {
  suspend: {
    word: "Suspend",
    fits: isWanted,
    effects: (flow) => ["What has arrived is stored, then reading stops. Done means: not one more byte enters the database.", meanwhile(flow)],
  },
  resume: {
    word: "Resume",
    fits: (flow) => flow.desired === "suspended", // a terminated one is resumed from its own page only
    effects: () => ["The cluster picks a node, and reading goes on from the position in the database."],
  },
  restart: {
    word: "Restart",
    fits: isWanted,
    effects: () => ["The connection is closed and opened anew on the same node. Reading goes on from the position in the database."],
  },
  move: {
    word: "Move",
    effects: () => ["Its node stores what has arrived and hands over. The gap is a fraction of a second."],
    choice: () => element("label", "To ", element("select", { id: "to" }, homes(openFlow()?.node).map(homeOption))),
    body: () => ({ to: byId("to").value }),
  },
};
const NODE_ACTIONS = {
  drain: { word: "Drain", effects: drained },
  cordon: { word: "Cordon", effects: (name) => [`${name} keeps its flows and takes no further ones.`] },
  uncordon: { word: "Open again", effects: (name) => [`${name} takes flows again. Some move to it soon.`] },
};

/** What becomes of the records that a feed sends while it is suspended. */
function meanwhile(id) {
  if (!id || openFlow()?.id !== id) return "Where a feed can go on from a position, nothing is lost.";
  const goesOn = /\{position[|}]/.test(JSON.stringify(openFlow().spec?.source ?? ""));
  return goesOn
    ? "It keeps its position: what the feed sends meanwhile is fetched later."
    : "This feed has no position to go on from: what it sends meanwhile is lost.";
}

/** The nodes that take flows, but for one. */
const homes = (but) => cluster.nodes.filter((node) => node.state === "live" && !node.cordon && node.role !== "server" && node.name !== but);
const homeOption = (node) => element("option", { value: node.name }, `${node.name} (${count(node.flows, "flow")})`);

function drained(name) {
  const { flows, weight } = nodeNamed(name);
  const others = homes(name);
  const room = others.reduce((sum, node) => sum + (node.capacity ? Math.max(0, node.capacity - node.weight) : Infinity), 0);
  const where = others.length > 4 ? count(others.length, "node") : others.map((node) => node.name).join(", ");
  return [
    where ? `${count(flows, "flow")} ${flows === 1 ? "moves" : "move"} to ${where}, a few at a time.` : "No other node takes flows, so nothing moves yet.",
    where && room < weight && "There is not room for all of them. Those that find none stay.",
    `${name} takes no further flows until you open it again.`,
  ];
}

/** A button for what the panel shows, or for all of these flows that it fits; none if it fits none. */
export function actionButton(verb, flows) {
  const { word, fits } = FLOW_ACTIONS[verb] ?? NODE_ACTIONS[verb];
  const fitting = flows?.filter(fits).length;
  return fitting !== 0 && element("button", { "data-action": verb, "data-found": flows != null }, `${word}${flows ? ` ${number(fitting)}` : ""} …`);
}

/** Every button of an action asks before it acts. */
export function watchActions() {
  document.addEventListener("click", (event) => {
    const { action: verb, found } = event.target.closest("button")?.dataset ?? {};
    if (!verb) return;
    const fits = FLOW_ACTIONS[verb]?.fits;
    const shown = address().get("flow") ?? address().get("node");
    askFirst(verb, found != null ? cluster.flows.filter(search.finds).filter(fits).map((flow) => flow.id) : [shown]);
  });
}

function askFirst(verb, names) {
  const action = FLOW_ACTIONS[verb] ?? NODE_ACTIONS[verb];
  const only = names.length === 1 ? names[0] : null;
  const flows = count(names.length, "flow");
  const go = element("button.go", only ? action.word : `${action.word} ${flows}`);
  const cancel = element("button", "Cancel");
  cancel.onclick = () => byId("dialog").close();
  go.onclick = async () => {
    go.disabled = true;
    const body = action.body?.() ?? {};
    const goesOn = () => go.isConnected && byId("dialog").open;
    const { done, failures } = await callForEach(verb, names, body, goesOn, (left) => (go.textContent = `${number(left)} to go`));
    readWithin(0);
    if (openFlow()) readOpenFlow(openFlow().id);
    byId("said").textContent = `${action.word}: ${done} of ${names.length} done, ${failures.length} failed`;
    if (!goesOn()) return;
    if (!failures.length) return byId("dialog").close();
    cancel.textContent = "Close";
    fillDialog(`${failures.length} of ${names.length} failed`, failures.slice(0, 10), element("div.buttons", cancel));
  };
  fillDialog(`${action.word} ${only ?? flows}?`, action.effects(only), action.choice?.() ?? "", element("div.buttons", go, cancel));
  byId("dialog").showModal();
  go.focus();
}

function fillDialog(question, lines, ...more) {
  const items = lines.filter(Boolean).map((line) => element("li", line));
  byId("dialog").replaceChildren(element("h2", { id: "question" }, question), element("ul", items), ...more);
}

/** Calls for all of them, four at a time, until somebody cancels. */
async function callForEach(verb, names, body, goesOn, tellLeft) {
  const kind = NODE_ACTIONS[verb] ? "nodes" : "flows";
  const [waiting, failures] = [[...names], []];
  const work = async () => {
    while (waiting.length && goesOn()) {
      const name = waiting.shift();
      await ask(`/v1/${kind}/${encodeURIComponent(name)}/${verb}`, body).catch((error) => failures.push(`${name}: ${error.message}`));
      tellLeft(waiting.length);
    }
  };
  await Promise.all([work(), work(), work(), work()]);
  return { done: names.length - waiting.length - failures.length, failures };
}
