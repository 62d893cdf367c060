// During an upgrade a new worker may relay to servers of release 0.1.0. What their answers lack is made of what they have.

const CONDITION_OF_STATE = {
  pending: "starting", starting: "starting", running: "running", waiting: "retrying", unknown: "retrying",
  suspending: "stopping", terminating: "stopping", suspended: "stopped", terminated: "stopped",
};

export function completeFlow(flow) {
  flow.condition ??= flow.reason?.code === "no_node" ? "needs_you" : CONDITION_OF_STATE[flow.state];
  if (flow.reason) flow.reason.title ??= flow.reason.code;
  return flow;
}

export const completeNode = (node) => ({ weight: node.flows, ...node });
export const completeEvent = (event) => ({ at: Date.now(), ...event });
