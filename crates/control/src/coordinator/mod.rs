//! The coordinator state machine. It acquires leadership, watches the cluster state, plans placement and writes
//! assignments. Every server runs one, and the store ensures that only one is the leader.
//!
//! ```text
//!              no leader               our record seen           list complete
//!   Standby ----------------> Candidate --------------> CatchingUp ------------> Active
//!      ^  ^                       |                         |   ^---------------- |
//!      |  '-- another one won ----'                         |    list restarts    |
//!      |                                                    v                     v
//!      '------------- our record is gone ---------------- Deposed <---------------'
//!                                                    a commit failed the leadership guard
//! ```
//!
//! The coordinator keeps no essential state: its successor reads the same cluster state and computes the same plan.
//! Every write is conditional on leadership and on the records that it was derived from. A deposed coordinator
//! therefore cannot do harm, and a new one can start without waiting.
//!
//! A plan examines only the flows that have changed, need a write or might be moved. Every flow is
//! examined once after an election, and once after each change to a node or a cordon.

mod unsent_writes;
mod backoffs;
mod case;
mod decide;
mod indexes;
mod pending;
mod timeouts;
mod workload;
mod leadership;
mod settings;
#[cfg(test)]
mod tests;
mod write;

use std::{
    collections::{BTreeMap, BTreeSet},
    fmt,
    time::Duration,
};

use tenure_document::{
    flow::Reason,
    id::{FlowId, NodeName, Revision, SessionId},
    moment::Moment,
};

pub use leadership::Leadership;
pub use settings::{MAX_OPS_PER_COMMIT, MAX_WRITES_PER_COMMIT, Settings};
use workload::Workload;
pub use write::{Action, MAX_PRECONDITIONS_PER_WRITE, Precondition, RecordChange, Write};

use crate::{
    cluster_state::{ClusterState, Fact},
    mirror::{Mirror, WatchEvent},
    placement::{Measured, UnplacedFlows, unplaced_reasons},
};

/// Interval at which a coordinator repeats its resignation, until the cluster state no longer shows it as the leader.
const RESIGN_RETRY_INTERVAL: Duration = Duration::from_millis(500);

/// Matches a commit with its result. The numbers increase, and one state machine never reuses them.
pub type BatchNumber = u64;

/// An event that is fed to the coordinator.
#[derive(Clone, PartialEq, Debug)]
pub enum Input {
    /// This node's session if it is live, or `None` if it is unconfirmed, lost or not open yet.
    Session(Option<SessionId>),
    /// An event from the watch on all records. The coordinator only plans at revision boundaries (`Ready` and `At`),
    /// never between two changes of the same commit.
    Watched(WatchEvent<Fact>),
    /// The result of an [`Effect::Commit`]. Every commit gets exactly one result.
    CommitResult(BatchNumber, BatchResult),
    /// The load measured during the latest measurement period (the `swap_interval` setting). The coordinator uses it
    /// for at most one placement plan, and only if the cluster is in a steady state.
    Measured(Measured),
    /// All flows that have a [backlog](tenure_flow_rules::backlog) now. They are not moved or swapped for balance. Only
    /// the leader keeps this input, so it must be repeated.
    Backlogged(BTreeSet<FlowId>),
    /// Give up leadership and never campaign again, because this process is about to shut down.
    Resign,
    /// Time has passed. Must be sent no later than [`Coordinator::wake_at`].
    Tick,
}

/// The result of a commit.
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum BatchResult {
    /// The commit succeeded at this revision.
    Done(Revision),
    /// The leadership guard failed, so this node is no longer the coordinator. Nothing was written.
    Deposed,
    /// A precondition other than leadership failed. Nothing was written.
    Refused {
        /// The flow whose precondition failed, if known.
        by: Option<FlowId>,
    },
    /// The outcome is unknown: the commit may have been applied, or may still be applied later.
    Unknown,
    /// The store is not accepting writes. Nothing was written.
    Unavailable,
}

/// An action that the runtime must perform for the coordinator.
#[derive(Clone, PartialEq, Debug)]
pub enum Effect {
    /// Campaign for leadership: if there is no leader and this session is still ours, write the coordinator record
    /// under our lease. No result is needed, because the watch shows who won.
    Campaign(SessionId),
    /// Delete the coordinator record, if it still belongs to this term of leadership.
    Resign(Leadership),
    /// Apply all of these writes atomically, provided that we are still the leader.
    Commit {
        /// Identifies the commit in [`Input::CommitResult`].
        batch: BatchNumber,
        /// Identifies the coordinator's term of leadership. The commit succeeds only if that term is still current.
        leadership: Leadership,
        /// At most [`MAX_WRITES_PER_COMMIT`] writes, each for a different flow.
        writes: Vec<Write>,
    },
}

/// The role that a coordinator state machine currently has.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum CoordinatorRole {
    /// Another server is the leader, or this server cannot campaign right now.
    Standby,
    /// This server has campaigned for leadership and is waiting for the outcome.
    Candidate,
    /// This server is the leader, but is reloading the cluster state.
    CatchingUp,
    /// This server is the leader.
    Active,
    /// A commit failed the leadership guard, but the cluster state does not show the loss of leadership yet.
    Deposed,
    /// This server has resigned permanently.
    Retired,
}

#[derive(Debug)]
enum Term {
    Standby,
    Candidate {
        requested_at: Moment,
    },
    Leader(Box<Workload>),
    Deposed {
        leadership: Leadership,
    },
    /// This server has resigned permanently. It may nevertheless be the leader, if its resignation failed or an earlier
    /// campaign succeeds late. `session` lets it recognise its own leadership in that case. `requested_at` is when it
    /// last tried to resign.
    Retired {
        session: Option<SessionId>,
        requested_at: Option<Moment>,
    },
}

/// The leader according to the cluster state.
enum ObservedLeader {
    NoClusterState,
    Vacant,
    Ours(Leadership),
    Theirs,
}

/// The coordinator state machine. See the module documentation.
#[derive(Debug)]
pub struct Coordinator {
    me: NodeName,
    settings: Settings,
    mirror: Mirror<ClusterState>,
    session: Option<SessionId>,
    role: Term,
    batches: BatchNumber,
    unplaced: UnplacedFlows,
    examined: usize,
}

impl Coordinator {
    /// Creates a coordinator in standby, with no cluster state yet.
    pub fn new(me: NodeName, settings: Settings) -> Coordinator {
        Coordinator {
            me,
            settings,
            mirror: Mirror::new(),
            session: None,
            role: Term::Standby,
            batches: 0,
            unplaced: UnplacedFlows::default(),
            examined: 0,
        }
    }

    /// Processes one input and returns the effects to perform. Only inputs affect the machine's decisions.
    pub fn step(&mut self, now: Moment, input: Input) -> Vec<Effect> {
        let mut effects = Vec::new();
        let mut at_revision_boundary = true;
        match input {
            Input::Session(session) => self.session = session,
            Input::Watched(event) => {
                at_revision_boundary = matches!(event, WatchEvent::Ready(_) | WatchEvent::At(_));
                self.on_watch_event(event);
            }
            Input::CommitResult(batch, result) => self.on_commit_result(now, batch, result),
            Input::Measured(measured) => {
                let works = matches!(&self.role, Term::Leader(workload) if self.may_work(workload));
                if let (Term::Leader(workload), true) = (&mut self.role, works) {
                    workload.measured(measured);
                }
            }
            Input::Backlogged(flows) => {
                if let Term::Leader(workload) = &mut self.role {
                    workload.set_backlogged(flows);
                }
            }
            Input::Resign => effects.extend(self.resign(now)),
            Input::Tick => (),
        }
        if at_revision_boundary {
            self.update_role(now, &mut effects);
            self.work(now, &mut effects);
        }
        effects
    }

    /// Returns the current role.
    pub fn role(&self) -> CoordinatorRole {
        match &self.role {
            Term::Standby => CoordinatorRole::Standby,
            Term::Candidate { .. } => CoordinatorRole::Candidate,
            Term::Leader(_) if self.mirror.is_current() => CoordinatorRole::Active,
            Term::Leader(_) => CoordinatorRole::CatchingUp,
            Term::Deposed { .. } => CoordinatorRole::Deposed,
            Term::Retired { .. } => CoordinatorRole::Retired,
        }
    }

    /// Returns the last complete cluster state.
    pub fn cluster_state(&self) -> Option<&ClusterState> {
        self.mirror.cluster_state()
    }

    /// Returns the revision up to which the cluster state is complete.
    pub fn at(&self) -> Option<Revision> {
        self.mirror.at()
    }

    /// Returns the reason why each unassigned flow or wanted standby cannot be placed, or `None` if the reasons cannot
    /// have changed since the last call. This works in every role.
    pub fn refresh_unplaced(&mut self) -> Option<BTreeMap<FlowId, Reason>> {
        let cluster_state = self.mirror.cluster_state()?;
        let reasons = self.unplaced.refresh(cluster_state, &self.settings.policy, &mut self.examined);
        if let Some(reasons) = reasons.as_ref().filter(|_| self.settings.cross_check) {
            assert_eq!(*reasons, unplaced_reasons(cluster_state, &self.settings.policy));
        }
        reasons
    }

    /// Returns how many times the coordinator has examined a flow so far, as a measure of its work. The periodic search
    /// for swaps is not included.
    pub fn flows_examined(&self) -> usize {
        self.examined
    }

    /// Returns the time at which to send [`Input::Tick`], unless another input arrives first.
    pub fn wake_at(&self) -> Option<Moment> {
        match &self.role {
            Term::Candidate { requested_at } => Some(requested_at.after(self.settings.campaign_interval)),
            Term::Leader(workload) if self.may_work(workload) => Some(workload.wake_at(&self.settings)),
            // No timer is needed. Work resumes when an input reports that the session has been renewed or the cluster
            // state has been reloaded.
            Term::Leader(_) => None,
            Term::Retired { requested_at, .. } if matches!(self.observed_leader(), ObservedLeader::Ours(_)) => {
                requested_at.map(|requested_at| requested_at.after(RESIGN_RETRY_INTERVAL))
            }
            Term::Standby | Term::Deposed { .. } | Term::Retired { .. } => None,
        }
    }

    fn on_watch_event(&mut self, event: WatchEvent<Fact>) {
        if let Term::Leader(workload) = &mut self.role {
            workload.on_watch_event(&event, &self.settings);
        }
        self.unplaced.changed.watched(&event);
        self.mirror.apply(event);
    }

    fn on_commit_result(&mut self, now: Moment, batch: BatchNumber, result: BatchResult) {
        let Term::Leader(workload) = &mut self.role else { return };
        if workload.on_commit_result(now, batch, result, self.mirror.at(), &self.settings)
            == workload::AfterCommit::Deposed
        {
            self.role = Term::Deposed { leadership: workload.leadership() };
        }
    }

    fn resign(&mut self, now: Moment) -> Option<Effect> {
        let leadership = match &self.role {
            Term::Leader(workload) => Some(workload.leadership()),
            Term::Standby | Term::Candidate { .. } | Term::Deposed { .. } => None,
            Term::Retired { .. } => return None,
        };
        let session = leadership.map(|leadership| leadership.session()).or(self.session);
        self.role = Term::Retired { session, requested_at: leadership.map(|_| now) };
        leadership.map(Effect::Resign)
    }

    fn observed_leader(&self) -> ObservedLeader {
        let Some(cluster_state) = self.mirror.cluster_state() else { return ObservedLeader::NoClusterState };
        let Some(record) = &cluster_state.leadership else { return ObservedLeader::Vacant };
        // While this node's session is unconfirmed, the node stays leader if it already is, but does not become leader.
        let session = match (&self.role, self.session) {
            (_, Some(session)) => session,
            (Term::Leader(workload), None) => workload.leadership().session(),
            (Term::Deposed { leadership }, None) => leadership.session(),
            (Term::Retired { session: Some(session), .. }, None) => *session,
            (Term::Standby | Term::Candidate { .. } | Term::Retired { session: None, .. }, None) => {
                return ObservedLeader::Theirs;
            }
        };
        Leadership::won(record, &self.me, session).map_or(ObservedLeader::Theirs, ObservedLeader::Ours)
    }

    /// Updates the role to match the leader shown in the cluster state, campaigning or resigning as needed.
    fn update_role(&mut self, now: Moment, effects: &mut Vec<Effect>) {
        let observed_leader = self.observed_leader();
        let campaign_interval = self.settings.campaign_interval;
        let role = std::mem::replace(&mut self.role, Term::Standby);
        self.role = match (role, observed_leader) {
            (Term::Retired { session, requested_at }, ObservedLeader::Ours(leadership))
                if requested_at.is_none_or(|requested_at| now >= requested_at.after(RESIGN_RETRY_INTERVAL)) =>
            {
                effects.push(Effect::Resign(leadership));
                Term::Retired { session, requested_at: Some(now) }
            }
            (retired @ Term::Retired { .. }, _) => retired,
            (role, ObservedLeader::NoClusterState) => role,
            (Term::Leader(workload), ObservedLeader::Ours(leadership)) if workload.leadership() == leadership => {
                Term::Leader(workload)
            }
            (Term::Deposed { leadership: lost }, ObservedLeader::Ours(leadership)) if lost == leadership => {
                Term::Deposed { leadership }
            }
            (_, ObservedLeader::Ours(leadership)) => Term::Leader(Box::new(Workload::new(leadership))),
            (_, ObservedLeader::Theirs) => Term::Standby,
            (Term::Candidate { requested_at }, ObservedLeader::Vacant)
                if now < requested_at.after(campaign_interval) =>
            {
                Term::Candidate { requested_at }
            }
            (_, ObservedLeader::Vacant) => match self.session.filter(|_| self.mirror.is_current()) {
                Some(session) => {
                    effects.push(Effect::Campaign(session));
                    Term::Candidate { requested_at: now }
                }
                None => Term::Standby,
            },
        };
    }

    fn work(&mut self, now: Moment, effects: &mut Vec<Effect>) {
        let may_work = matches!(&self.role, Term::Leader(workload) if self.may_work(workload));
        let Term::Leader(workload) = &mut self.role else { return };
        let Some(cluster_state) = self.mirror.cluster_state() else { return };
        if !may_work {
            workload.clear_queue();
            return;
        }
        self.examined += workload.plan_if_due(now, cluster_state, &self.settings);
        while let Some(writes) = workload.next_commit(&self.settings, now) {
            self.batches += 1;
            let (batch, leadership) = (self.batches, workload.leadership());
            workload.sent(batch, &writes);
            effects.push(Effect::Commit { batch, leadership, writes });
        }
    }

    /// Returns true if our session is confirmed and the cluster state is complete.
    fn may_work(&self, workload: &Workload) -> bool {
        self.session == Some(workload.leadership().session()) && self.mirror.is_current()
    }
}

/// Formats the effect as one line for the log and the test transcripts. The writes of a commit are printed separately.
impl fmt::Display for Effect {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Effect::Campaign(session) => write!(f, "campaign for leadership as {session}"),
            Effect::Resign(leadership) => write!(f, "resign {leadership}"),
            Effect::Commit { batch, leadership, writes } => match writes.as_slice() {
                [only] => write!(f, "commit #{batch} by {leadership}: {only}"),
                many => write!(f, "commit #{batch} by {leadership}: {} writes", many.len()),
            },
        }
    }
}

impl fmt::Display for CoordinatorRole {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            CoordinatorRole::Standby => "standby",
            CoordinatorRole::Candidate => "candidate",
            CoordinatorRole::CatchingUp => "catching up",
            CoordinatorRole::Active => "active",
            CoordinatorRole::Deposed => "deposed",
            CoordinatorRole::Retired => "retired",
        })
    }
}
