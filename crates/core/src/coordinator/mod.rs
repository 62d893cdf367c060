//! The coordinator machine: it holds the office, sees the cluster state, plans, and writes. One per
//! server; the store lets one of them win.
//!
//! ```text
//!              office vacant            our record seen           list complete
//!   Standby ----------------> Candidate --------------> CatchingUp ------------> Active
//!      ^  ^                       |                         |   ^---------------- |
//!      |  '-- another one won ----'                         |    list begins anew |
//!      |                                                    v                     v
//!      '------------- our record is gone ---------------- Deposed <---------------'
//!                                                               a commit said so
//! ```
//!
//! It remembers nothing that matters: the next coordinator reads the same cluster state and writes the same
//! plan. Every write is guarded by the office and by the facts it stands on, so a deposed
//! coordinator is harmless at any point, and no new one has to wait.

mod decide;
mod workload;
mod office;
mod settings;
#[cfg(test)]
mod tests;
mod write;

use std::{fmt, time::Duration};

pub use office::Office;
pub use settings::{Settings, WRITES_PER_COMMIT};
use workload::Workload;
pub use write::{Action, GROUNDS_PER_WRITE, OPS_PER_WRITE, Precondition, RecordChange, Write};

use crate::{
    cluster_state::{ClusterState, Fact},
    id::{FlowId, NodeName, Revision, SessionId},
    mirror::{Mirror, WatchEvent},
    moment::Moment,
    placement::Measured,
};

/// Who has retired and still has the office, by the cluster state, gives it up again this often.
const RESIGN_EVERY: Duration = Duration::from_millis(500);

/// Names a commit until it is answered. Rises, and is never used twice by one machine.
pub type BatchNumber = u64;

/// What the world tells the coordinator.
#[derive(Clone, PartialEq, Debug)]
pub enum Input {
    /// Our own node's session while it is live; none while it is doubtful, lost or not there yet.
    Session(Option<SessionId>),
    /// What a watch over all records says. Plans are made where a revision is complete:
    /// at `Ready` and `At`, never between the changes of one commit.
    Watched(WatchEvent<Fact>),
    /// Answers a [`Effect::Commit`]. Each is answered exactly once.
    Answer(BatchNumber, BatchResult),
    /// A round is over. What it measured counts once, and only where all is at rest.
    Measured(Measured),
    /// Give the office up and never ask for it again: this process is about to leave.
    Resign,
    /// Time has passed; due at [`Coordinator::wake_at`] at the latest.
    Tick,
}

/// How a commit ended.
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum BatchResult {
    /// It happened, at that revision.
    Done(Revision),
    /// The guard on the office failed: somebody else is the coordinator. Nothing was written.
    Deposed,
    /// Another guard failed. Nothing was written. `by` names the flow whose ground it was, if known.
    Refused {
        /// See above.
        by: Option<FlowId>,
    },
    /// It may have happened, or may still happen.
    Unknown,
    /// The store takes no writes now; nothing was written.
    Unavailable,
}

/// What the coordinator asks of the world.
#[derive(Clone, PartialEq, Debug)]
pub enum Effect {
    /// Ask for the office: if there is none and that session is ours, put the record with our
    /// lease. No answer is needed; the watch tells who won.
    Campaign(SessionId),
    /// Take the office's record away, if it is still this one.
    Resign(Office),
    /// Write all of these or none, guarded by the office.
    Commit {
        /// To be named in the answer.
        batch: BatchNumber,
        /// The proof.
        office: Office,
        /// At most [`WRITES_PER_COMMIT`], of as many flows.
        writes: Vec<Write>,
    },
}

/// What a coordinator is.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum OfficeRole {
    /// Somebody else has the office, or we may not ask for it now.
    Standby,
    /// We have asked for it.
    Candidate,
    /// We have it, and the cluster state is being read anew.
    CatchingUp,
    /// We have it.
    Active,
    /// A commit said that we have lost it; the cluster state does not show it yet.
    Deposed,
    /// We have given it up for good.
    Retired,
}

#[derive(Debug)]
enum Term {
    Standby,
    Candidate {
        asked: Moment,
    },
    InOffice(Box<Workload>),
    Deposed {
        office: Office,
    },
    /// The session it had is kept in mind: what it has asked for may still be won, and its
    /// resignation may have failed. `asked`: when it last gave the office up.
    Retired {
        session: Option<SessionId>,
        asked: Option<Moment>,
    },
}

/// Who has the office, by the cluster state.
enum OfficeSeen {
    NoClusterState,
    Vacant,
    Ours(Office),
    Theirs,
}

/// See the module's head.
#[derive(Debug)]
pub struct Coordinator {
    me: NodeName,
    settings: Settings,
    mirror: Mirror<ClusterState>,
    session: Option<SessionId>,
    role: Term,
    batches: BatchNumber,
}

impl Coordinator {
    /// A standby that does not know the cluster's state.
    pub fn new(me: NodeName, settings: Settings) -> Coordinator {
        Coordinator { me, settings, mirror: Mirror::new(), session: None, role: Term::Standby, batches: 0 }
    }

    /// The only entry.
    pub fn step(&mut self, now: Moment, input: Input) -> Vec<Effect> {
        let mut effects = Vec::new();
        let mut whole = true;
        match input {
            Input::Session(session) => self.session = session,
            Input::Watched(event) => {
                whole = matches!(event, WatchEvent::Ready(_) | WatchEvent::At(_));
                self.hear(event);
            }
            Input::Answer(batch, answer) => self.answered(now, batch, answer),
            Input::Measured(measured) => {
                let works = matches!(&self.role, Term::InOffice(workload) if self.may_work(workload));
                if let (Term::InOffice(workload), true) = (&mut self.role, works) {
                    workload.measured(measured);
                }
            }
            Input::Resign => effects.extend(self.resign(now)),
            Input::Tick => (),
        }
        if whole {
            self.take_post(now, &mut effects);
            self.work(now, &mut effects);
        }
        effects
    }

    /// What it is now.
    pub fn post(&self) -> OfficeRole {
        match &self.role {
            Term::Standby => OfficeRole::Standby,
            Term::Candidate { .. } => OfficeRole::Candidate,
            Term::InOffice(_) if self.mirror.is_current() => OfficeRole::Active,
            Term::InOffice(_) => OfficeRole::CatchingUp,
            Term::Deposed { .. } => OfficeRole::Deposed,
            Term::Retired { .. } => OfficeRole::Retired,
        }
    }

    /// The last complete cluster state.
    pub fn cluster_state(&self) -> Option<&ClusterState> {
        self.mirror.cluster_state()
    }

    /// Up to which revision the cluster state is complete.
    pub fn at(&self) -> Option<Revision> {
        self.mirror.at()
    }

    /// When to send [`Input::Tick`] if nothing else happens before.
    pub fn wake_at(&self) -> Option<Moment> {
        match &self.role {
            Term::Candidate { asked } => Some(asked.after(self.settings.campaign_every)),
            Term::InOffice(workload) if self.may_work(workload) => {
                Some(workload.wake_at(&self.settings, self.spacing()))
            }
            // What ends this is heard: a renewed session, a list.
            Term::InOffice(_) => None,
            Term::Retired { asked, .. } if matches!(self.seen(), OfficeSeen::Ours(_)) => {
                asked.map(|asked| asked.after(RESIGN_EVERY))
            }
            Term::Standby | Term::Deposed { .. } | Term::Retired { .. } => None,
        }
    }

    fn hear(&mut self, event: WatchEvent<Fact>) {
        if let Term::InOffice(workload) = &mut self.role {
            match &event {
                WatchEvent::Changed(fact) => workload.noticed(fact),
                WatchEvent::Ready(at) => workload.read_anew(*at),
                WatchEvent::At(at) => workload.reached(*at),
                WatchEvent::Begin | WatchEvent::Has(_) => (),
            }
        }
        self.mirror.hear(event);
    }

    fn answered(&mut self, now: Moment, batch: BatchNumber, answer: BatchResult) {
        let Term::InOffice(workload) = &mut self.role else { return };
        if workload.answered(now, batch, answer, self.mirror.at()) == workload::AfterCommit::Deposed {
            self.role = Term::Deposed { office: workload.office() };
        }
    }

    fn resign(&mut self, now: Moment) -> Option<Effect> {
        let office = match &self.role {
            Term::InOffice(workload) => Some(workload.office()),
            Term::Standby | Term::Candidate { .. } | Term::Deposed { .. } => None,
            Term::Retired { .. } => return None,
        };
        let session = office.map(|office| office.session()).or(self.session);
        self.role = Term::Retired { session, asked: office.map(|_| now) };
        office.map(Effect::Resign)
    }

    fn seen(&self) -> OfficeSeen {
        let Some(cluster_state) = self.mirror.cluster_state() else { return OfficeSeen::NoClusterState };
        let Some(record) = &cluster_state.office else { return OfficeSeen::Vacant };
        // While our session is doubtful we keep the office that we have, and win no other.
        let session = match (&self.role, self.session) {
            (_, Some(session)) => session,
            (Term::InOffice(workload), None) => workload.office().session(),
            (Term::Deposed { office }, None) => office.session(),
            (Term::Retired { session: Some(session), .. }, None) => *session,
            (Term::Standby | Term::Candidate { .. } | Term::Retired { session: None, .. }, None) => {
                return OfficeSeen::Theirs;
            }
        };
        Office::won(record, &self.me, session).map_or(OfficeSeen::Theirs, OfficeSeen::Ours)
    }

    /// Draws the consequences of what the cluster state says about the office.
    fn take_post(&mut self, now: Moment, effects: &mut Vec<Effect>) {
        let seen = self.seen();
        let campaign_every = self.settings.campaign_every;
        let role = std::mem::replace(&mut self.role, Term::Standby);
        self.role = match (role, seen) {
            (Term::Retired { session, asked }, OfficeSeen::Ours(office))
                if asked.is_none_or(|asked| now >= asked.after(RESIGN_EVERY)) =>
            {
                effects.push(Effect::Resign(office));
                Term::Retired { session, asked: Some(now) }
            }
            (retired @ Term::Retired { .. }, _) => retired,
            (role, OfficeSeen::NoClusterState) => role,
            (Term::InOffice(workload), OfficeSeen::Ours(office)) if workload.office() == office => {
                Term::InOffice(workload)
            }
            (Term::Deposed { office: lost }, OfficeSeen::Ours(office)) if lost == office => Term::Deposed { office },
            (_, OfficeSeen::Ours(office)) => Term::InOffice(Box::new(Workload::new(office))),
            (_, OfficeSeen::Theirs) => Term::Standby,
            (Term::Candidate { asked }, OfficeSeen::Vacant) if now < asked.after(campaign_every) => {
                Term::Candidate { asked }
            }
            (_, OfficeSeen::Vacant) => match self.session.filter(|_| self.mirror.is_current()) {
                Some(session) => {
                    effects.push(Effect::Campaign(session));
                    Term::Candidate { asked: now }
                }
                None => Term::Standby,
            },
        };
    }

    fn work(&mut self, now: Moment, effects: &mut Vec<Effect>) {
        let spacing = self.spacing();
        let may_work = matches!(&self.role, Term::InOffice(workload) if self.may_work(workload));
        let Term::InOffice(workload) = &mut self.role else { return };
        let Some(cluster_state) = self.mirror.cluster_state() else { return };
        if !may_work {
            workload.put_down();
            return;
        }
        workload.look(now, cluster_state, &self.settings, spacing);
        while let Some(writes) = workload.next_commit(&self.settings, now) {
            self.batches += 1;
            let (batch, office) = (self.batches, workload.office());
            workload.sent(batch, &writes);
            effects.push(Effect::Commit { batch, office, writes });
        }
    }

    /// True while our session is confirmed and the cluster state is whole.
    fn may_work(&self, workload: &Workload) -> bool {
        self.session == Some(workload.office().session()) && self.mirror.is_current()
    }

    /// The least time between two plans, by the size of the cluster state.
    fn spacing(&self) -> Duration {
        let flows = self.mirror.cluster_state().map_or(0, |cluster_state| cluster_state.flows.len());
        let thousands = u32::try_from(flows / 1000).unwrap_or(u32::MAX);
        self.settings.plan_every + self.settings.plan_every_per_1000.saturating_mul(thousands)
    }
}

/// One line a human can read; the log and the transcripts print this. The writes of a commit have
/// lines of their own.
impl fmt::Display for Effect {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Effect::Campaign(session) => write!(f, "ask for the office as {session}"),
            Effect::Resign(office) => write!(f, "resign {office}"),
            Effect::Commit { batch, office, writes } => match writes.as_slice() {
                [only] => write!(f, "commit #{batch} by {office}: {only}"),
                many => write!(f, "commit #{batch} by {office}: {} writes", many.len()),
            },
        }
    }
}

impl fmt::Display for OfficeRole {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            OfficeRole::Standby => "standby",
            OfficeRole::Candidate => "candidate",
            OfficeRole::CatchingUp => "catching up",
            OfficeRole::Active => "active",
            OfficeRole::Deposed => "deposed",
            OfficeRole::Retired => "retired",
        })
    }
}
