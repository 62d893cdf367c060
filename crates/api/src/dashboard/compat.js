// During an upgrade, a new worker may relay requests to servers of release 0.1.0. These functions derive the fields that
// are missing from those servers' responses.

const CONDITION_OF_STATE = {
  pending: "starting", starting: "starting", running: "running", waiting: "retrying", unknown: "retrying",
  suspending: "stopping", terminating: "stopping", suspended: "stopped", terminated: "stopped",
};

export function upgradeFlow(flow) {
  flow.condition ??= flow.reason?.code === "no_node" ? "needs_you" : CONDITION_OF_STATE[flow.state];
  if (flow.reason) flow.reason.title ??= flow.reason.code;
  return flow;
}

export const upgradeNode = (node) => ({ weight: node.flows, ...node });
export const upgradeEvent = (event) => ({ at: Date.now(), ...event });
