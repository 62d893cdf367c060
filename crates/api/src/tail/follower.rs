//! Follows a flow from holder to holder for one viewer, and reports each change between the records.

use std::time::Duration;

use axum::{
    body::Bytes,
    http::{Method, StatusCode},
};
use tenure_control::{flow_status::state::State, store_entry::Purpose};
use tenure_document::{
    flow::reason::Code,
    id::{FlowId, NodeName},
};
use tenure_identity::http::{NeighbourClients, root_cause};
use tenure_node::tails::{TailMode, TailViewer};
use tokio::time::{Instant, sleep, timeout, timeout_at};

use super::{encode, next_lines, notice, too_many_viewers};
use crate::{
    app::Shared,
    flows::not_found,
    internal_paths::TAILS_PATH,
    problem::Problem,
    views::{StateView, TailLine},
};

/// Interval at which the flow's state and holder are checked while no records arrive. It is longer than
/// [`DRAIN_INTERVAL`](super::DRAIN_INTERVAL), or a local queue would never be emptied.
const CHECK_INTERVAL: Duration = Duration::from_millis(150);
/// Time for which the previous holder is still read, because its last records may be in its queue.
const LAST_RECORDS_PERIOD: Duration = Duration::from_millis(200);
/// Maximum time for a holder to respond. It is shorter than the time for which a relaying worker waits.
const ATTACH_TIMEOUT: Duration = Duration::from_secs(2);
/// Delay before another attempt to attach to a holder.
const ATTACH_BACKOFF: Duration = Duration::from_millis(500);

/// The source of one viewer's lines.
pub(super) struct Follower {
    app: Shared,
    id: FlowId,
    mode: TailMode,
    attached: Option<(Holder, Lines)>,
    /// Lines that are ready to be sent.
    notices: Vec<TailLine>,
    /// The state and the reason that the viewer last received. A new viewer assumes that the flow is running.
    reported: (State, Option<Code>),
    /// The node that the viewer was last attached to.
    last_node: Option<NodeName>,
    /// The last error from attaching, so that retries do not repeat it.
    last_error: Option<Problem>,
    has_ended: bool,
}

#[derive(Clone, PartialEq, Eq)]
struct Holder {
    node: NodeName,
    api: String,
}

/// The facts about a flow that concern its viewer.
struct Observation {
    state: (State, Option<Code>),
    /// The state and its reason, as a sentence.
    description: String,
    holder: Option<Holder>,
}

/// The lines from one holder.
enum Lines {
    Local(TailViewer),
    /// The holder's response, and the start of a line whose end has not arrived yet.
    Relayed(Box<reqwest::Response>, Vec<u8>),
}

impl Follower {
    /// Attaches to the flow's holder, if it has one that can be reached.
    ///
    /// # Errors
    /// Fails if the flow has no records to show, or if its holder cannot accept the viewer.
    pub(super) async fn start(app: Shared, id: FlowId, mode: TailMode) -> Result<Follower, Problem> {
        let mut follower = Follower {
            app,
            id,
            mode,
            attached: None,
            notices: Vec::new(),
            reported: (State::Running, None),
            last_node: None,
            last_error: None,
            has_ended: false,
        };
        if let Some(holder) = follower.observe()?.holder {
            follower.attach(holder).await;
        }
        match follower.last_error.take_if(|problem| problem.status != StatusCode::SERVICE_UNAVAILABLE.as_u16()) {
            Some(problem) => Err(problem),
            None => Ok(follower),
        }
    }

    /// Returns the next complete lines, or `None` after the last line.
    pub(super) async fn next(&mut self) -> Option<Bytes> {
        loop {
            if !self.notices.is_empty() {
                return Some(encode(self.notices.drain(..)));
            }
            if self.has_ended {
                return None;
            }
            let observed = self.observe();
            let holder = observed.as_ref().ok().and_then(|observed| observed.holder.as_ref());
            if let Some((_, lines)) = self.attached.take_if(|(attached, _)| Some(&*attached) != holder) {
                let last = lines.last().await;
                if !last.is_empty() {
                    return Some(last);
                }
                continue;
            }
            match observed {
                Ok(observed) if observed.state != self.reported => {
                    self.reported = observed.state;
                    self.notices.push(notice("state", observed.description));
                }
                Ok(observed) => {
                    if let Some(lines) = self.read(observed.holder).await {
                        return Some(lines);
                    }
                }
                Err(problem) => {
                    self.has_ended = true;
                    self.notices.push(notice("ended", problem.detail.clone()));
                }
            }
        }
    }

    /// Waits briefly for lines from the holder, or attaches to it first.
    async fn read(&mut self, holder: Option<Holder>) -> Option<Bytes> {
        let Some((attached, lines)) = &mut self.attached else {
            match holder {
                Some(holder) => {
                    if self.last_error.is_some() {
                        sleep(ATTACH_BACKOFF).await;
                    }
                    self.attach(holder).await;
                }
                None => sleep(CHECK_INTERVAL).await,
            }
            return None;
        };
        let lines = timeout(CHECK_INTERVAL, lines.next()).await.ok()?;
        if lines.is_none() {
            let problem = unreachable(&attached.node, "the connection was closed");
            self.attached = None;
            self.report(problem);
        }
        lines
    }

    /// Returns the flow's state and holder. Fails if the flow will have no records until an operator acts.
    fn observe(&self) -> Result<Observation, Problem> {
        let (backend, id) = (&self.app.backend, &self.id);
        let readiness = backend.ready();
        let snapshot = backend.read_model().snapshot();
        let Some(flow) = snapshot.flow(backend.now(), id) else {
            return Err(readiness.map_or_else(|why| Problem::unavailable(why.0), |()| not_found(id)));
        };
        if flow.record.value.document.copies_body() {
            let detail =
                format!("flow {id} has the `bytes` codec, which copies data without splitting it into records");
            return Err(Problem::new(StatusCode::CONFLICT, "no_records", detail)
                .hint(format!("`tenure flow show {id}` shows the number of bytes copied")));
        }
        let why = flow.reason.as_ref().map(|reason| format!(": {}", reason.detail)).unwrap_or_default();
        let description = format!("flow {id} is {}{why}", StateView::from(flow.state));
        if matches!(flow.state, State::Suspended | State::Terminated) {
            return Err(Problem::new(StatusCode::CONFLICT, "flow_not_running", description)
                .hint(format!("only a running flow has live records; `tenure flow why {id}` explains its state")));
        }
        let held = flow.held().filter(|held| held.purpose == Purpose::Run);
        let holder =
            held.zip(flow.holder).map(|(held, node)| Holder { node: held.node.clone(), api: node.api.clone() });
        Ok(Observation { state: (flow.state, flow.reason.as_ref().map(|reason| reason.code)), description, holder })
    }

    async fn attach(&mut self, holder: Holder) {
        let lines = match open(&self.app, &self.id, self.mode, &holder).await {
            Ok(lines) => lines,
            Err(problem) => return self.report(problem),
        };
        let (id, node) = (&self.id, &holder.node);
        let detail = match self.last_node.replace(node.clone()) {
            None => format!("watching flow {id} on {node}"),
            Some(last) if last == *node => {
                format!("watching flow {id} on {node} again; records during the interruption are not shown")
            }
            Some(last) => format!("flow {id} moved from {last} to {node}; records during the move may not be shown"),
        };
        self.notices.push(TailLine { node: Some(node.to_string()), ..notice("attached", detail) });
        (self.attached, self.last_error) = (Some((holder, lines)), None);
    }

    fn report(&mut self, problem: Problem) {
        if self.last_error.as_ref().is_none_or(|last| last.code != problem.code) {
            self.notices.push(notice("interrupted", format!("{}; retrying", problem.detail)));
        }
        self.last_error = Some(problem);
    }
}

async fn open(app: &Shared, id: &FlowId, mode: TailMode, Holder { node, api }: &Holder) -> Result<Lines, Problem> {
    if node == app.backend.me() {
        return app.settings.tails.watch(id, mode).map(Lines::Local).ok_or_else(too_many_viewers);
    }
    let query = match mode {
        TailMode::Rows => "",
        TailMode::Raw => "?raw=true",
    };
    let neighbours = NeighbourClients::new(app.backend.me().as_str(), app.settings.identity.clone())
        .map_err(|error| unreachable(node, &error.to_string()))?;
    let (path, deadline) = (format!("{TAILS_PATH}{id}{query}"), Instant::now() + ATTACH_TIMEOUT);
    let mut why = String::new();
    for url in neighbours.urls(api).collect::<Vec<_>>() {
        let call = neighbours.call(Method::POST, &url, &path, None);
        let call = call.map_err(|error| unreachable(node, &error.to_string()))?;
        why = match timeout_at(deadline, call.send()).await {
            Ok(Ok(response)) => match response.status() {
                StatusCode::OK => return Ok(Lines::Relayed(Box::new(response), Vec::new())),
                StatusCode::TOO_MANY_REQUESTS => return Err(too_many_viewers()),
                status => format!("it responded with {status}"),
            },
            Ok(Err(error)) => root_cause(&error),
            Err(_) => format!("no response within {ATTACH_TIMEOUT:?}"),
        };
    }
    Err(unreachable(node, &why))
}

fn unreachable(node: &NodeName, why: &str) -> Problem {
    Problem::retry_later("no_home", format!("cannot read live records from {node}: {why}"))
}

impl Lines {
    /// Returns the next complete lines, or `None` if the connection has ended. Cancelling the wait loses nothing.
    async fn next(&mut self) -> Option<Bytes> {
        match self {
            Lines::Local(viewer) => Some(next_lines(viewer).await),
            Lines::Relayed(response, partial) => loop {
                partial.extend_from_slice(&response.chunk().await.ok()??);
                if let Some(end) = partial.iter().rposition(|byte| *byte == b'\n') {
                    let rest = partial.split_off(end + 1);
                    return Some(std::mem::replace(partial, rest).into());
                }
            },
        }
    }

    /// Returns the remaining lines of a node that has stopped running the flow.
    async fn last(mut self) -> Bytes {
        let (mut all, deadline) = (Vec::new(), Instant::now() + LAST_RECORDS_PERIOD);
        while let Ok(Some(lines)) = timeout_at(deadline, self.next()).await {
            all.extend_from_slice(&lines);
        }
        all.into()
    }
}
