//! Starts and stops the pipelines of this process, and aborts those that do not stop in time.

use std::{
    collections::HashMap,
    future::poll_fn,
    panic::AssertUnwindSafe,
    sync::{Arc, atomic::Ordering},
    task::Poll,
};

use futures_util::{FutureExt as _, future::BoxFuture};
use parking_lot::Mutex;
use tenure_connector::{
    gauge::{Gauge, PipelinePhase},
    stop::{Stop, StopSignal},
    world::World,
};
use tenure_control::node::Input;
use tenure_document::{
    flow::{Reason, Spec, reason::Code},
    id::FlowId,
    moment::Moment,
    token::Token,
};
use tenure_flow_rules::{grant::Grant, supervisor::Exit};
use tenure_pipeline::connectors::Connectors;
use tokio::sync::mpsc;
use tracing::{info, warn};

use super::{metrics::Metrics, reporter::EndedRun, totals::Totals};
use crate::{records::handover::Leftovers, tails::Tails};

/// The channel on which pipelines report events to the node state machine.
pub type ToNode = mpsc::UnboundedSender<Input>;

struct Running {
    token: Token,
    origin: u64,
    restarts: u64,
    stop: StopSignal,
    gauge: Arc<Gauge>,
}

/// The notices about past events that a flow's last run had. Its next run cannot detect those events again, so it takes
/// the notices over, unless a user has restarted the flow.
struct EventNotices {
    restarts: u64,
    notices: Vec<Reason>,
}

#[derive(Default)]
struct Table {
    running: HashMap<FlowId, Running>,
    ended: Totals,
    /// The runs that have ended since the reporter last took them.
    ended_runs: Vec<EndedRun>,
    /// See [`Pipelines::leftovers`].
    leftovers: HashMap<FlowId, Leftovers>,
    event_notices: HashMap<FlowId, EventNotices>,
}

impl Table {
    /// Keeps the counters and the facts of a pipeline that was removed from the table.
    fn retire(&mut self, flow: &FlowId, pipeline: &Running, exit: Option<&Exit>) {
        self.ended.add(&pipeline.gauge);
        let is_about_pages = |it: &Reason| matches!(it.code, Code::NextPageUnread | Code::NextPageLikely);
        let unread_page = pipeline.gauge.warnings().into_iter().find(is_about_pages);
        let is_finished = matches!(exit, Some(Exit::Finished));
        match Leftovers::new(pipeline.gauge.left_rejected(), unread_page.filter(|_| is_finished)) {
            Some(leftovers) => self.leftovers.insert(flow.clone(), leftovers),
            None => self.leftovers.remove(flow),
        };
        let mut notices = pipeline.gauge.warnings();
        notices.retain(|it| matches!(it.code, Code::FenceLost | Code::NumberingRestarted));
        if !notices.is_empty() {
            self.event_notices.insert(flow.clone(), EventNotices { restarts: pipeline.restarts, notices });
        }
        self.ended_runs.push(EndedRun::new(flow.clone(), pipeline.token, pipeline.origin, &pipeline.gauge, exit));
    }
}

/// A node's table of running pipelines. It has one entry per flow, for the flow's current attempt.
#[derive(Clone)]
pub struct Pipelines {
    connectors: Connectors,
    control: Arc<dyn World>,
    data: Arc<dyn World>,
    to_node: ToNode,
    metrics: Metrics,
    table: Arc<Mutex<Table>>,
    tails: Tails,
}

impl Pipelines {
    /// Creates an empty table. Pipelines run on the threads of `data`. The timers that abort pipelines that are slow to
    /// stop run on the threads of `control`, so that a busy data path cannot delay them.
    pub fn new(
        connectors: Connectors,
        control: Arc<dyn World>,
        data: Arc<dyn World>,
        to_node: ToNode,
        metrics: Metrics,
    ) -> Pipelines {
        Pipelines { connectors, control, data, to_node, metrics, table: Arc::default(), tails: Tails::default() }
    }

    /// Lets the viewers in `tails` watch the records of these pipelines.
    #[must_use]
    pub fn with_tails(self, tails: Tails) -> Pipelines {
        let table = Arc::clone(&self.table);
        tails.find_gauges_with(move |flow| {
            let table = table.lock();
            table.running.get(flow).map(|running| Arc::clone(&running.gauge))
        });
        Pipelines { tails, ..self }
    }

    /// Starts one attempt to run a flow's pipeline. The node is notified exactly once when the pipeline ends, even if
    /// the pipeline panics or is aborted. `restarts` is the number of times that a user has restarted the flow.
    pub fn start(&self, grant: Grant, spec: Arc<Spec>, restarts: u64) {
        let (flow, token, origin) = (grant.flow.clone(), grant.token, grant.origin);
        let (stop, gauge) = (StopSignal::default(), self.metrics.new_gauge(self.control.now(), &spec));
        let mut body =
            self.connectors.run(grant, spec, stop.clone(), Arc::clone(&gauge), self.phase_hook(&flow, token));
        self.metrics.starts.inc();
        let running = Running { token, origin, restarts, stop: stop.clone(), gauge: Arc::clone(&gauge) };
        {
            let mut table = self.table();
            // If the flow already has an entry, that pipeline was abandoned because it was blocking its thread. Keep
            // its counters in the totals.
            if let Some(stuck) = table.running.insert(flow.clone(), running) {
                table.retire(&flow, &stuck, None);
            }
            if let Some(earlier) = table.event_notices.remove(&flow).filter(|it| it.restarts == restarts) {
                earlier.notices.iter().for_each(|notice| gauge.set_problem(notice.code, Some(&notice.detail)));
            }
        }
        self.tails.starting(&flow, &gauge);
        let this = self.clone();
        self.data.spawn(Box::pin(async move {
            // This statement also drops the pipeline's future, so its resources are released before the node is told
            // that the pipeline has ended.
            let ended = AssertUnwindSafe(poll_fn(move |cx| {
                if stop.watch_abort(cx) { Poll::Ready(Exit::Stopped) } else { body.poll_unpin(cx) }
            }))
            .catch_unwind()
            .await;
            let exit = match ended {
                Ok(exit) => exit,
                Err(panic) => {
                    let panic_message = panic_text(panic);
                    warn!(%flow, %token, panic = panic_message, "a pipeline panicked; the flow will be started again");
                    Exit::Failed(Reason::new(Code::Panicked, format!("the pipeline panicked: {panic_message}")))
                }
            };
            this.ended(flow, token, exit);
        }));
    }

    /// Signals a flow's pipeline to stop, and aborts the pipeline if it is still running at the deadline `by`.
    pub fn halt(&self, flow: FlowId, token: Token, flush: bool, by: Moment) {
        let table = self.table();
        let Some(running) = table.running.get(&flow).filter(|r| r.token == token) else {
            return; // The pipeline has just ended, so there is nothing to stop. The node is about to be notified.
        };
        running.stop.raise(if flush { Stop::Flush } else { Stop::Drop });
        let stop = running.stop.clone();
        let over = self.control.sleep(by.since(self.control.now()));
        self.control.spawn(Box::pin(async move {
            over.await;
            stop.abort();
        }));
    }

    /// Returns the fencing token and the gauge (the live counters) of a flow's current pipeline.
    pub fn gauge(&self, flow: &FlowId) -> Option<(Token, Arc<Gauge>)> {
        self.table().running.get(flow).map(|r| (r.token, Arc::clone(&r.gauge)))
    }

    /// Returns the runs that have ended since the last call, oldest first.
    pub fn take_ended(&self) -> Vec<EndedRun> {
        std::mem::take(&mut self.table().ended_runs)
    }

    /// Returns the totals over all past and current pipelines.
    pub fn totals(&self) -> Totals {
        let table = self.table();
        let mut totals = table.ended;
        table.running.values().for_each(|running| totals.add(&running.gauge));
        totals
    }

    /// Spawns `work` on the threads that run pipelines, so that it does not delay the node's event loop.
    pub fn spawn(&self, work: BoxFuture<'static, ()>) {
        self.data.spawn(work);
    }

    /// The threads that pipelines run on.
    pub fn data(&self) -> &Arc<dyn World> {
        &self.data
    }

    /// Returns the connectors that open sources and sinks.
    pub fn connectors(&self) -> &Connectors {
        &self.connectors
    }

    fn phase_hook(&self, flow: &FlowId, token: Token) -> Arc<dyn Fn(PipelinePhase) + Send + Sync> {
        let (to_node, flow) = (self.to_node.clone(), flow.clone());
        Arc::new(move |phase| {
            if phase == PipelinePhase::Running {
                // The node outlives its pipelines, so the send only fails when the process is exiting.
                drop(to_node.send(Input::Running(flow.clone(), token)));
            }
        })
    }

    /// Returns what the flow's last run had not stored when it completed its feed.
    pub(super) fn leftovers(&self, flow: &FlowId) -> Leftovers {
        self.table().leftovers.get(flow).cloned().unwrap_or_default()
    }

    /// Discards those leftovers, once the flow has stopped.
    pub(super) fn forget_leftovers(&self, flow: &FlowId) {
        self.table().leftovers.remove(flow);
    }

    /// Discards the notices of a flow that has left this node.
    pub(super) fn forget_notices(&self, flow: &FlowId) {
        self.table().event_notices.remove(flow);
    }

    fn ended(&self, flow: FlowId, token: Token, exit: Exit) {
        let mut connection_end = None;
        {
            let mut table = self.table();
            if table.running.get(&flow).is_some_and(|r| r.token == token)
                && let Some(running) = table.running.remove(&flow)
            {
                connection_end = running.gauge.connection_end.lock().take();
                table.retire(&flow, &running, Some(&exit));
                if let Some(labelled) = &self.metrics.labelled {
                    labelled.ended(self.control.now(), &flow);
                }
                if running.gauge.made_progress.load(Ordering::Relaxed) {
                    drop(self.to_node.send(Input::Progressed(flow.clone(), token)));
                }
            }
        }
        match &exit {
            Exit::Stopped => (),
            Exit::Finished => info!(%flow, %token, "flow reached the end of its finite feed"),
            Exit::Failed(reason) if matches!(reason.code, Code::SourceEnded | Code::Incomplete) => {
                info!(%flow, %token, %reason, "upstream ended the feed; not reconnecting until the flow is restarted")
            }
            Exit::Failed(reason) if reason.code == Code::PositionLost => {
                self.metrics.failures.inc();
                warn!(%flow, %token, %reason, "cannot resume at the broker; not reconnecting until an operator acts")
            }
            // The flow is only waiting because of a connection rate limit. Hundreds of flows may be waiting, so this is
            // logged for the node as a whole instead of for each flow.
            Exit::Failed(reason) if reason.code == Code::Paced => (),
            Exit::Failed(reason) => {
                self.metrics.failures.inc();
                let exception = if reason.is_final_refusal() { ", unless it is a finite transfer" } else { "" };
                info!(%flow, %token, %reason, "pipeline failed; the flow will be started again{exception}");
            }
            Exit::Fenced { by } => {
                self.metrics.fenced.inc();
                info!(%flow, %token, %by, "pipeline stopped because the sink's fence holds a different fencing token");
            }
            Exit::Regressed { stored } => {
                warn!(%flow, %token, %stored, "the sink holds a higher fencing token than the one issued to this node; not starting the flow")
            }
        }
        drop(self.to_node.send(Input::Exited(flow, token, exit, connection_end)));
    }

    fn table(&self) -> parking_lot::MutexGuard<'_, Table> {
        self.table.lock()
    }
}

fn panic_text(payload: Box<dyn std::any::Any + Send>) -> String {
    match payload.downcast::<String>() {
        Ok(text) => *text,
        Err(payload) => payload.downcast::<&str>().map_or_else(|_| "no message".to_owned(), |text| (*text).to_owned()),
    }
}
