//! The control plane and the consumers of pull transfers that the servers' gateways serve. [`crate::run::gateways`]
//! describes the runs and their invariants.

use std::{
    collections::BTreeMap,
    future::{pending, ready},
    pin::pin,
    sync::{Arc, Mutex},
    time::Duration,
};

use futures_util::future::{BoxFuture, Either, select};
use serde_json::json;
use tenure_connector::{
    gauge::PipelinePhase,
    sink::{
        FenceStates, FlowSink, SinkOpener,
        driver::{Driven, DrivenFlow, FlowDriver},
    },
};
use tenure_control::transfer::{
    TransferApi,
    gateway::Gateway,
    profile::AnswerWhen,
    rules::{NewTransfer, Signal, Verb},
};
use tenure_document::{
    flow::{Reason, Spec},
    id::FlowId,
    moment::Rng,
};
use tenure_flow_rules::supervisor::Exit;
use tenure_node::{
    backend::{SignalError, TransferBackend},
    runtime::backend::ServerBackend,
};
use tokio::sync::oneshot;

use crate::{
    cluster::Cluster,
    executor::{Executor, Pid, lock},
    history::History,
    invariant::Violation,
    time::Time,
};

/// How long the control plane waits for a response before it tries another server.
const REQUEST_TIMEOUT: Duration = Duration::from_secs(10);
const RETRY_DELAY: Duration = Duration::from_millis(300);
/// The longest time between a response and the next request for the same transfer.
const MAX_PAUSE: Duration = Duration::from_secs(2);
/// One in this many stops terminates its transfer.
const TERMINATES_ONE_IN: u64 = 25;

/// The control plane and the consumers. Clones share the same state.
#[derive(Clone)]
pub struct GatewayClients {
    executor: Arc<Executor>,
    history: History,
    known: Arc<Mutex<Known>>,
}

#[derive(Default)]
struct Known {
    /// Every server process that was started, including the doubles.
    servers: Vec<(Pid, Arc<ServerBackend>)>,
    transfers: BTreeMap<FlowId, Promise>,
    messages: u64,
    restores: u64,
}

/// What the cluster's latest response has promised for a transfer.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
enum Promise {
    /// A request is still waiting for its response.
    Pending,
    Running,
    Stopped,
    /// A restore of the store may have undone the latest request.
    Void,
}

impl GatewayClients {
    pub(crate) fn new(executor: Arc<Executor>, history: History) -> GatewayClients {
        GatewayClients { executor, history, known: Arc::default() }
    }

    /// Makes the consumers read from a server for as long as its process lives.
    pub(crate) fn add_server(&self, pid: Pid, server: Arc<ServerBackend>) {
        lock(&self.known).servers.push((pid, server));
    }

    /// Records that the store was restored from a backup.
    pub(crate) fn note_restore(&self) {
        let known = &mut *lock(&self.known);
        known.restores += 1;
        known.transfers.values_mut().filter(|it| **it != Promise::Pending).for_each(|it| *it = Promise::Void);
    }

    /// Creates a transfer, and stops and resumes it until `peace`. It is left running, unless it was terminated.
    pub(crate) async fn conduct(self, cluster: Cluster, number: u64, peace: Time, mut rng: Rng) {
        let (flow, create) = new_transfer(number);
        self.request(&cluster, &flow, create, number as usize).await;
        while self.executor.now() < peace {
            self.executor.sleep(rng.jitter(MAX_PAUSE)).await;
            // The first transfer is never terminated, so that the final checks have a running transfer.
            if number > 0 && rng.below(TERMINATES_ONE_IN) == 0 {
                return self.request(&cluster, &flow, Verb::Terminate, rng.below(3) as usize).await;
            }
            self.request(&cluster, &flow, Verb::Suspend, rng.below(3) as usize).await;
            self.executor.sleep(rng.jitter(MAX_PAUSE)).await;
            self.request(&cluster, &flow, Verb::Resume(None), rng.below(3) as usize).await;
        }
    }

    /// Sends a request to the server `first`, and then to each next server until there is a response.
    pub(crate) async fn request(&self, cluster: &Cluster, flow: &FlowId, verb: Verb, first: usize) {
        let promise = if matches!(verb, Verb::Suspend | Verb::Terminate) { Promise::Stopped } else { Promise::Running };
        let message = {
            let known = &mut *lock(&self.known);
            known.transfers.insert(flow.clone(), Promise::Pending);
            known.messages += 1;
            Some(known.messages.to_string())
        };
        self.history.note(format!("{flow}: the control plane requests {promise:?}"));
        let signal = Signal { message, verb, api: TransferApi::Dps, control_plane: None };
        for server in first.. {
            let restores = lock(&self.known).restores;
            let response = send(cluster, server, flow.clone(), signal.clone());
            let response = select(response, self.executor.sleep(REQUEST_TIMEOUT)).await;
            let result = match response {
                Either::Left((result, _)) => result.ok(),
                Either::Right(((), abandoned)) => {
                    drop(abandoned);
                    None
                }
            };
            match result {
                // A response from before a restore may be outdated.
                Some(Ok(())) if lock(&self.known).restores == restores => break,
                Some(Err(SignalError::Denied(denial))) => {
                    return self.accuse("calls_are_heeded", format!("{flow}: {denial:?}"));
                }
                _ => self.executor.sleep(RETRY_DELAY).await,
            }
        }
        self.history.note(format!("{flow}: the cluster confirms {promise:?}"));
        lock(&self.known).transfers.insert(flow.clone(), promise);
        self.read_stopped();
    }

    /// Tries to read each stopped transfer from each server. This includes frozen servers, which could resume now.
    pub(crate) fn read_stopped(&self) {
        let servers = self.servers();
        for flow in self.transfers(Promise::Stopped) {
            for (pid, server) in servers.iter().filter(|(_, server)| server.admit(&flow).is_ok()) {
                self.accuse("stopped_is_not_served", format!("{} ({pid}) admits {flow} after its stop", server.me));
            }
        }
    }

    /// Checks that each server admits each running transfer, and returns those transfers.
    pub(crate) fn read_running(&self) -> Vec<FlowId> {
        let running = self.transfers(Promise::Running);
        for (pid, server) in self.servers() {
            for (flow, denial) in running.iter().filter_map(|flow| Some((flow, server.admit(flow).err()?))) {
                self.accuse("gateways_serve", format!("{} ({pid}) denies {flow}: {denial:?}", server.me));
            }
        }
        running
    }

    /// Checks that every request has its response.
    pub(crate) fn require_responses(&self) {
        for flow in self.transfers(Promise::Pending) {
            self.accuse("gateways_confirm_stops", format!("the latest request for {flow} has no response"));
        }
    }

    fn servers(&self) -> Vec<(Pid, Arc<ServerBackend>)> {
        lock(&self.known).servers.iter().filter(|(pid, _)| self.executor.is_alive(*pid)).cloned().collect()
    }

    fn transfers(&self, promise: Promise) -> Vec<FlowId> {
        lock(&self.known).transfers.iter().filter(|(_, it)| **it == promise).map(|(flow, _)| flow.clone()).collect()
    }

    fn accuse(&self, rule: &'static str, detail: String) {
        self.history.accuse(Violation { rule, detail });
    }
}

/// Sends a request once. The server abandons the request when the result is dropped, so a frozen server cannot carry
/// out an old resume request after the transfer has forgotten its message ID.
fn send(cluster: &Cluster, server: usize, flow: FlowId, signal: Signal) -> oneshot::Receiver<Result<(), SignalError>> {
    let (mut respond, response) = oneshot::channel();
    cluster.call(server, move |server| async move {
        let result = match select(pin!(respond.closed()), server.signal(flow, signal, REQUEST_TIMEOUT)).await {
            Either::Left(_) => return,
            Either::Right((result, _)) => result,
        };
        drop(respond.send(result.map(drop)));
    });
    response
}

fn new_transfer(number: u64) -> (FlowId, Verb) {
    let id = format!("t{number}");
    let flow = crate::transfers::partners::flow_id(&id);
    let document = json!({
        "id": flow, "source": { "http": { "url": "http://asset/" } }, "codec": { "bytes": {} },
        "sink": { "serve": { "token": { "value": "the-token-of-the-consumer" } } },
    });
    let new = NewTransfer {
        renewal: None,
        is_non_finite: false,
        id: id.clone(),
        profile: "pull".to_owned(),
        callback: None,
        document: serde_json::from_value(document).expect("a flow document"),
        pulls: false,
        answer: AnswerWhen::Stored,
        gateway: Some(Gateway::default()),
    };
    (flow, Verb::Create(id, Ok(Box::new(new))))
}

/// Replaces the `serve` sink. The holder of a transfer has nothing to do, because the gateways serve all consumers.
pub(crate) struct IdleSink;

impl SinkOpener for IdleSink {
    fn open(&self, _: Arc<Spec>) -> BoxFuture<'static, Result<Arc<dyn FlowSink>, Reason>> {
        let sink: Arc<dyn FlowSink> = Arc::new(Driven(Arc::new(IdleSink)));
        Box::pin(ready(Ok(sink)))
    }

    fn read_fences(&self, flows: Vec<(FlowId, Arc<Spec>)>) -> BoxFuture<'static, FenceStates> {
        Box::pin(ready(flows.into_iter().map(|(flow, _)| (flow, Ok(None))).collect::<FenceStates>()))
    }
}

impl FlowDriver for IdleSink {
    fn run<'a>(&'a self, flow: &'a DrivenFlow) -> BoxFuture<'a, Exit> {
        flow.enter(PipelinePhase::Running);
        Box::pin(pending())
    }
}
