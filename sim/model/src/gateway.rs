//! A model of a server's gateway and a pull transfer. The decisions come from [`tenure_control::transfer::gateway`].
//!
//! The server's view can lag by any number of commits, and its reports can arrive late and out of order. One server is
//! enough, because gateways do not affect each other. The model assumes that the store ends a session only while the
//! server does not consider it valid, which the timed model verifies.

use std::{
    collections::BTreeSet,
    fmt,
    sync::{Arc, LazyLock},
};

use stateright::{Model, Property};
use tenure_control::{
    cluster_state::{ClusterState, Stored},
    store_entry::{Desired, Flow},
    transfer::{
        TransferApi, TransferState,
        gateway::{self, Gateway, GatewayRecord},
        profile::AnswerWhen,
        rules::{NewTransfer, Signal, SignalDecision, Verb, decide},
    },
};
use tenure_document::id::{Revision, SessionId};

use crate::{
    explore::Story,
    untimed::facts::{self, DOCUMENT},
};

/// The property that a confirmed stop holds.
pub const STOP_HOLDS: &str = "the gateway admits no transfer between a confirmed stop and a resume";

/// Enough commits for a registration, a new session with its registration, and a stop with its report.
const MAX_COMMITS: usize = 6;
const MAX_REPORTS_IN_FLIGHT: usize = 2;

/// The protocol, or the protocol with one rule removed.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum GatewayProtocol {
    /// All rules apply.
    Complete,
    /// A stop is confirmed without waiting for the gateway.
    NoWait,
    /// The gateway serves although its session may have expired.
    NoValidity,
    /// The gateway serves although its view does not show its record.
    NoRegistration,
    /// The gateway serves although its view shows only a former session.
    FormerSession,
}

/// The store's entries at one revision.
#[derive(Clone, Copy, PartialEq, Eq, Hash, Debug, Default)]
struct Entries {
    is_suspended: bool,
    flow_modified: Revision,
    session: Option<SessionId>,
    seen: Option<Revision>,
}

/// The state of the store, the server and the control plane.
#[derive(Clone, PartialEq, Eq, Hash, Debug)]
pub struct GatewayWorld {
    /// The store's entries at each revision.
    log: Vec<Entries>,
    /// The revision that the server's watch has reached.
    view: usize,
    session: SessionId,
    is_valid: bool,
    reports: BTreeSet<(SessionId, Revision)>,
    is_confirmed: bool,
}

/// One step of the control plane, the server or the store.
#[derive(Clone, Copy, PartialEq, Debug)]
pub enum GatewayStep {
    /// The control plane suspends the running transfer, or resumes the suspended one.
    SuspendOrResume,
    /// A server confirms the stop to the control plane.
    Confirm,
    /// The server's watch delivers one commit.
    Watch,
    /// The server sends its gateway's record to the store.
    Report,
    /// The report with this index reaches the store.
    Arrival(usize),
    /// The session's validity runs out.
    Doubt,
    /// The server renews its session, or opens a new one.
    RenewOrOpen,
    /// The store ends the session, and deletes the gateway's record.
    Expire,
}

impl fmt::Display for GatewayStep {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        fmt::Debug::fmt(self, f)
    }
}

fn served_flow(desired: Desired) -> Flow {
    let (id, profile, document) = (String::new(), String::new(), DOCUMENT.clone());
    let (answer, gateway) = (AnswerWhen::Stored, Some(Gateway::default()));
    let new = NewTransfer {
        id,
        profile,
        callback: None,
        document,
        pulls: false,
        answer,
        gateway,
        renewal: None,
        is_non_finite: false,
    };
    let verb = Verb::Create(String::new(), Ok(Box::new(new)));
    match decide(None, &Signal { message: None, verb, api: TransferApi::Dps, control_plane: None }) {
        Ok(SignalDecision::Commit(flow)) => Flow { desired, ..*flow },
        other => panic!("cannot create the transfer: {other:?}"),
    }
}

impl Entries {
    fn cluster_state(self) -> ClusterState {
        static FLOWS: LazyLock<[Arc<Flow>; 2]> =
            LazyLock::new(|| [Desired::Run, Desired::Suspended].map(|desired| Arc::new(served_flow(desired))));
        let (mut state, flow) = (ClusterState::default(), Arc::clone(&FLOWS[usize::from(self.is_suspended)]));
        state.flows.insert(facts::flow_id(), Stored::fresh(flow, self.flow_modified));
        let node = |session: SessionId| Stored::fresh(Arc::new(facts::record(0)), Revision(session.0));
        state.nodes.extend(self.session.map(|session| (facts::name(0), node(session))));
        state.gateways.extend(self.seen.map(|seen| (facts::name(0), Stored::fresh(GatewayRecord { seen }, seen))));
        state
    }

    fn confirms_stop(self) -> bool {
        let (state, response) = (self.cluster_state(), SignalDecision::Respond(TransferState::Suspended));
        response.after_gateways(state.flows.values().next(), &state.gateways) != SignalDecision::Wait
    }
}

impl GatewayWorld {
    fn latest(&self) -> Entries {
        self.log[self.log.len() - 1]
    }

    fn commit(&mut self, entries: Entries) -> Option<()> {
        (self.log.len() <= MAX_COMMITS).then(|| self.log.push(entries))
    }

    fn due_record(&self) -> Option<GatewayRecord> {
        let last_stop = self.log[..=self.view].iter().rfind(|it| it.is_suspended).unwrap_or(&self.log[0]);
        let required = last_stop.cluster_state().flows.values().find_map(gateway::required_revision)?;
        gateway::due_record(&self.log[self.view].cluster_state(), Revision(self.view as u64), &facts::name(0), required)
    }
}

impl GatewayProtocol {
    fn admits(self, world: &GatewayWorld) -> bool {
        let mut view = world.log[world.view];
        let session = if self == GatewayProtocol::FormerSession { view.session } else { Some(world.session) };
        let session = session.filter(|_| world.is_valid || self == GatewayProtocol::NoValidity);
        view.seen = view.seen.or((self == GatewayProtocol::NoRegistration).then_some(Revision(0)));
        gateway::admit(&view.cluster_state(), &facts::name(0), session, &facts::flow_id()).is_ok()
    }
}

impl Story for GatewayProtocol {}

impl Model for GatewayProtocol {
    type State = GatewayWorld;
    type Action = GatewayStep;

    fn init_states(&self) -> Vec<GatewayWorld> {
        let (session, reports) = (SessionId(0), BTreeSet::new());
        let log = vec![Entries { session: Some(session), ..Entries::default() }];
        vec![GatewayWorld { log, view: 0, session, is_valid: true, reports, is_confirmed: false }]
    }

    fn actions(&self, world: &GatewayWorld, steps: &mut Vec<GatewayStep>) {
        use GatewayStep::{Arrival, Confirm, Doubt, Expire, RenewOrOpen, Report, SuspendOrResume, Watch};
        steps.extend([SuspendOrResume, Confirm, Watch, Report, Doubt, RenewOrOpen, Expire]);
        steps.extend((0..world.reports.len()).map(Arrival));
    }

    fn next_state(&self, world: &GatewayWorld, step: GatewayStep) -> Option<GatewayWorld> {
        let (mut next, now, revision) = (world.clone(), world.latest(), world.log.len() as u64);
        match step {
            GatewayStep::SuspendOrResume => {
                next.commit(Entries { is_suspended: !now.is_suspended, flow_modified: Revision(revision), ..now })?;
                next.is_confirmed = false;
            }
            GatewayStep::Confirm => {
                next.is_confirmed |= now.is_suspended && (*self == GatewayProtocol::NoWait || now.confirms_stop());
            }
            GatewayStep::Watch => next.view = (world.view + 1).min(world.log.len() - 1),
            GatewayStep::Report => {
                let has_session = world.is_valid && world.log[world.view].session == Some(world.session);
                if has_session && world.reports.len() < MAX_REPORTS_IN_FLIGHT {
                    next.reports.insert((world.session, world.due_record()?.seen));
                }
            }
            GatewayStep::Arrival(index) => {
                let (session, seen) = next.reports.take(world.reports.iter().nth(index)?)?;
                if now.session == Some(session) {
                    next.commit(Entries { seen: Some(seen), ..now })?;
                }
            }
            GatewayStep::Doubt => next.is_valid = false,
            GatewayStep::RenewOrOpen => {
                if now.session.is_none() {
                    next.session = SessionId(revision);
                    next.commit(Entries { session: Some(next.session), ..now })?;
                }
                next.is_valid = true;
            }
            GatewayStep::Expire => {
                now.session.filter(|_| !world.is_valid)?;
                next.commit(Entries { session: None, seen: None, ..now })?;
            }
        }
        (next != *world).then_some(next)
    }

    fn properties(&self) -> Vec<Property<Self>> {
        vec![
            Property::always(STOP_HOLDS, |rules: &Self, world: &GatewayWorld| {
                !(world.is_confirmed && rules.admits(world))
            }),
            Property::always(
                "a current gateway with no report due blocks nothing",
                |rules: &Self, world: &GatewayWorld| {
                    let is_done = world.is_valid && world.view == world.log.len() - 1 && world.due_record().is_none();
                    let now = world.latest();
                    !is_done || if now.is_suspended { now.confirms_stop() } else { rules.admits(world) }
                },
            ),
            Property::sometimes("a stop is confirmed by the report of a second session", |_, world: &GatewayWorld| {
                world.is_confirmed && world.session != SessionId(0) && world.latest().seen.is_some()
            }),
        ]
    }
}
