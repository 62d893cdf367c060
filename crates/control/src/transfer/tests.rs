mod renewal;

use std::{sync::Arc, time::Duration};

use serde_json::json;
use tenure_document::{
    flow::{
        Reason,
        reason::Code,
        spec::{HttpSource, Secret, Text},
    },
    id::{FlowId, NodeName, Revision, SessionId},
    moment::Moment,
    token::Token,
};

use super::{
    FoundTransfer, InvalidTransfer, TransferApi,
    TransferState::{self, *},
    address::RemoteAddress,
    gateway::{self, Gateway, GatewayDenial, GatewayRecord},
    monitor::{FlowObservation, TransferMonitor},
    notifications::{NotificationSchedule, SendResult, TransferEvent},
    profile::{AnswerWhen, OpenEnd, Profile},
    rules::{Denial, NewTransfer, Signal, SignalDecision, Verb, decide},
};
use crate::{
    cluster_state::{ClusterState, Stored},
    flow_status::state::{HolderStage, tests::node_record},
    lifecycle::Records,
    store_entry::{Desired, Flow, StopRecord},
};

/// A store with one transfer, whose flow stops as soon as it is asked to.
struct Plane {
    state: ClusterState,
    id: FlowId,
    revision: u64,
    api: TransferApi,
    caller: Option<String>,
    gateway: Option<Gateway>,
    monitor: TransferMonitor,
    schedule: NotificationSchedule,
}

fn address(url: &str) -> RemoteAddress {
    let source = HttpSource { url: url.to_owned(), ..HttpSource::default() };
    RemoteAddress { sink: serde_json::from_value(json!({ "url": url })).unwrap(), source, renewable: None }
}

impl Plane {
    fn new(api: TransferApi) -> Plane {
        Plane {
            state: ClusterState::default(),
            id: FlowId::new("dps.t").unwrap(),
            revision: 0,
            api,
            caller: None,
            gateway: None,
            monitor: TransferMonitor::new(Duration::from_secs(60)),
            schedule: NotificationSchedule::default(),
        }
    }

    fn flow(&self) -> &Flow {
        &self.state.flows[&self.id].value
    }

    fn store(&mut self, flow: Flow) {
        self.revision += 1;
        let (at, outcome) = (Revision(self.revision), flow.desired.outcome());
        let created = self.state.flows.get(&self.id).map_or(at, |it| it.created);
        self.state.flows.insert(self.id.clone(), Stored { value: Arc::new(flow), created, modified: at });
        if let Some(outcome) = outcome {
            let record = StopRecord { outcome, generation: at, token: Token::first(1, 1), forced: false };
            self.state.stop_records.insert(self.id.clone(), Stored::fresh(record, at));
        }
    }

    fn call(&mut self, verb: Verb) -> Result<TransferState, Denial> {
        let message = (self.api == TransferApi::Dps).then(|| format!("{} {verb:?}", self.revision));
        let signal = Signal { message, verb, api: self.api, control_plane: self.caller.clone() };
        loop {
            match decide(Records::find(&self.state, &self.id), &signal)? {
                SignalDecision::Commit(flow) => self.store(*flow),
                SignalDecision::Respond(state) => return Ok(state),
                SignalDecision::Wait => panic!("the flow has already stopped"),
            }
        }
    }

    fn create(&mut self, end: OpenEnd, answer: AnswerWhen) -> Result<TransferState, Denial> {
        let profile: Profile = serde_json::from_value(json!({
            "send": { "source": { "exec": { "name": "x" }, "finite": true }, "codec": { "lines": {} } },
            "receive": {
                "codec": { "ndjson": { "position": "/n" } },
                "sink": { "sqlite": { "path": "a.db", "table": "t" } },
            },
        }))
        .unwrap();
        let pulls = matches!(end, OpenEnd::Pull);
        let document = profile.flow(self.id.clone(), end, |_| Some("1".to_owned())).unwrap();
        let (id, profile) = ("t".to_owned(), "p".to_owned());
        let (gateway, renewal) = (self.gateway.clone(), None);
        let new = NewTransfer {
            id,
            profile,
            callback: None,
            document,
            pulls,
            answer,
            gateway,
            renewal,
            is_non_finite: false,
        };
        self.call(Verb::Create("digest".to_owned(), Ok(Box::new(new))))
    }

    fn push(&mut self, answer: AnswerWhen) -> Result<TransferState, Denial> {
        self.create(OpenEnd::PushTo(address("https://consumer.example").sink), answer)
    }

    /// Shows the monitor a status report about the given attempt. The flow is running unless there is an `error`.
    fn observe(&mut self, second: u64, attempt: u32, position: &str, error: Option<Code>) {
        let stage = if error.is_some() { HolderStage::Waiting } else { HolderStage::Running };
        self.observe_stage(second, attempt, position, error, stage);
    }

    fn observe_stage(&mut self, second: u64, attempt: u32, position: &str, error: Option<Code>, stage: HolderStage) {
        let reason = error.map(|code| Reason::new(code, "it failed"));
        let seen = FlowObservation {
            token: Token { attempt, ..Token::first(1, 1) },
            stage,
            reason: reason.as_ref(),
            position: Some(position).filter(|it| !it.is_empty()),
            has_committed: false,
        };
        for update in self.monitor.updates(Moment(second * 1000), &self.state, |_| Some(seen)) {
            self.store(update.flow);
        }
    }

    /// Accepts every notification that is due, and returns their events in order.
    fn notifications(&mut self) -> Vec<TransferEvent> {
        let mut events = Vec::new();
        loop {
            let due = self.schedule.due(Moment(0), &self.state);
            if due.send.is_empty() && due.done.is_empty() {
                return events;
            }
            for notification in due.send {
                events.push(notification.event);
                self.schedule.record_attempt(Moment(0), &notification.flow, SendResult::Accepted);
            }
            due.done.into_iter().for_each(|update| self.store(update.flow));
        }
    }
}

#[test]
fn an_asynchronous_transfer_is_reported_as_started_once_its_flow_runs() {
    let mut plane = Plane::new(TransferApi::Dps);
    assert_eq!(plane.push(AnswerWhen::Running), Ok(Starting));
    plane.observe(0, 0, "", Some(Code::SourceUnreachable));
    assert_eq!((plane.call(Verb::Status), plane.notifications()), (Ok(Starting), vec![]));
    assert_eq!(plane.call(Verb::Suspend), Err(Denial::NotIn(Starting)));
    plane.observe(1, 1, "", None);
    assert_eq!((plane.call(Verb::Status), plane.notifications()), (Ok(Started), vec![TransferEvent::Started]));
    assert_eq!(plane.push(AnswerWhen::Running), Ok(Started));
}

#[test]
fn a_transfer_that_completes_immediately_is_still_reported_as_started_first() {
    let mut plane = Plane::new(TransferApi::Dps);
    plane.push(AnswerWhen::Running).unwrap();
    plane.store(plane.flow().completed());
    assert_eq!(plane.notifications(), []);
    plane.observe(0, 0, "", Some(Code::Stopping));
    assert_eq!(plane.notifications(), [TransferEvent::Started, TransferEvent::Completed]);
}

#[test]
fn a_transfer_is_reported_as_failed_if_its_flow_ends_without_reading_every_page() {
    for api in [TransferApi::Dps, TransferApi::Legacy] {
        let mut plane = Plane::new(api);
        plane.push(AnswerWhen::Running).unwrap();
        plane.store(plane.flow().ended_incomplete(Reason::new(Code::Incomplete, "a page is unread")));
        plane.observe(0, 0, "", None);
        assert_eq!(plane.notifications(), [TransferEvent::Started, TransferEvent::Failed(Code::Incomplete)]);
        assert_eq!(plane.call(Verb::Status), Ok(TransferState::Terminated));
        assert!(plane.flow().transfer.as_ref().unwrap().notified);
    }
}

#[test]
fn a_transfer_that_is_terminated_while_starting_sends_no_notification() {
    let mut plane = Plane::new(TransferApi::Dps);
    plane.push(AnswerWhen::Running).unwrap();
    assert_eq!(plane.call(Verb::Terminate), Ok(Terminated));
    plane.observe(0, 0, "", None);
    assert_eq!(plane.notifications(), []);
}

#[test]
fn the_consumer_of_a_pull_transfer_runs_only_after_it_receives_a_data_address() {
    let mut plane = Plane::new(TransferApi::Dps);
    assert_eq!(plane.create(OpenEnd::Pull, AnswerWhen::Stored), Ok(Prepared));
    assert_eq!((plane.call(Verb::Status), plane.flow().desired), (Ok(Prepared), Desired::Suspended));
    assert!(matches!(plane.call(Verb::Started(None)), Err(Denial::Invalid(why)) if why.contains("pull.url")));
    assert_eq!(plane.call(Verb::Started(Some(Ok(address("https://a.example"))))), Ok(Started));
    assert_eq!((plane.flow().desired, plane.flow().document.source.url()), (Desired::Run, Some("https://a.example")));
    assert_eq!((plane.call(Verb::Suspend), plane.call(Verb::Status)), (Ok(Suspended), Ok(Suspended)));
    assert_eq!(plane.call(Verb::Resume(Some(Ok(address("https://b.example"))))), Ok(Started));
    let source = &plane.flow().document.source;
    assert_eq!(source.url(), Some("https://b.example"));
    assert_eq!(source.headers().map(|(_, text)| text).collect::<Vec<_>>(), [&Text::Plain("{position}".to_owned())]);
}

#[test]
fn a_push_is_not_resumed_with_an_address_that_makes_its_flow_invalid() {
    let mut plane = Plane::new(TransferApi::Dps);
    assert_eq!((plane.push(AnswerWhen::Stored), plane.call(Verb::Suspend)), (Ok(Started), Ok(Suspended)));
    let mut invalid = address("https://b.example");
    invalid.sink.method = Some("TRACE".to_owned());
    assert!(matches!(plane.call(Verb::Resume(Some(Ok(invalid)))), Err(Denial::Invalid(why)) if why.contains("TRACE")));
    assert_eq!(plane.call(Verb::Resume(Some(Ok(address("https://b.example"))))), Ok(Started));
}

#[test]
fn a_pull_is_not_started_with_an_address_that_makes_its_flow_invalid() {
    let mut plane = Plane::new(TransferApi::Dps);
    assert_eq!(plane.create(OpenEnd::Pull, AnswerWhen::Stored), Ok(Prepared));
    let mut invalid = address("https://b.example");
    invalid.source.method = Some("TRACE".to_owned());
    assert!(matches!(plane.call(Verb::Started(Some(Ok(invalid)))), Err(Denial::Invalid(why)) if why.contains("TRACE")));
}

#[test]
fn the_provider_of_a_pull_transfer_ignores_the_data_address_in_a_resume_request() {
    let mut plane = Plane::new(TransferApi::Dps);
    plane.create(OpenEnd::Serve(Secret::Value("token".to_owned())), AnswerWhen::Stored).unwrap();
    let before = plane.flow().document.clone();
    plane.call(Verb::Suspend).unwrap();
    assert_eq!(plane.call(Verb::Resume(Some(Err(InvalidTransfer("not allowed".to_owned()))))), Ok(Started));
    assert_eq!(plane.flow().document, before);
}

#[test]
fn a_second_start_request_resumes_a_suspended_transfer_in_the_legacy_api() {
    let mut plane = Plane::new(TransferApi::Legacy);
    plane.push(AnswerWhen::Stored).unwrap();
    plane.call(Verb::Suspend).unwrap();
    assert_eq!((plane.push(AnswerWhen::Stored), plane.flow().desired), (Ok(Started), Desired::Run));
    plane.store(plane.flow().completed());
    assert_eq!((plane.push(AnswerWhen::Stored), plane.flow().completed), (Ok(Started), true));
    assert_eq!(plane.notifications(), [TransferEvent::Completed]);
    assert_eq!(plane.call(Verb::Terminate), Ok(Completed));
    assert_eq!(plane.push(AnswerWhen::Stored), Err(Denial::NotIn(Completed)));
}

#[test]
fn a_transfer_is_reported_as_failed_only_after_repeated_attempts_without_progress() {
    for (api, after) in [(TransferApi::Dps, Started), (TransferApi::Legacy, Terminated)] {
        let (mut plane, refused) = (Plane::new(api), Some(Code::SinkRefuses));
        plane.push(AnswerWhen::Stored).unwrap();
        // Attempts that make progress, delays that the cluster causes, and only two attempts at one position.
        (0..5).for_each(|n| plane.observe(n * 100, n as u32, &n.to_string(), refused));
        (5..9).for_each(|n| plane.observe(n * 100, n as u32, "4", Some(Code::LeaseDoubtful)));
        (9..12).for_each(|n| plane.observe(n * 100, 9, "4", refused));
        assert_eq!(plane.notifications(), []);
        plane.observe(1200, 10, "4", refused);
        assert_eq!(plane.notifications(), [TransferEvent::Failed(Code::SinkRefuses)]);
        plane.observe(1300, 11, "4", refused);
        assert_eq!((plane.call(Verb::Status), plane.notifications()), (Ok(after), vec![]));
        let found = Records::find(&plane.state, &plane.id).and_then(FoundTransfer::of).unwrap();
        assert_eq!(found.transfer.notified, api == TransferApi::Legacy);
    }
}

#[test]
fn a_transfer_of_a_live_feed_is_reported_as_failed_if_its_flow_fails_frequently() {
    for (seconds, code, is_reported) in [
        (60, Code::SourceClosed, false),
        (600, Code::SinkUnreachable, true),
        (3600, Code::SinkUnreachable, false),
        (3600, Code::SinkRefuses, true),
        (30, Code::SourceClosed, true),
    ] {
        let mut plane = Plane::new(TransferApi::Legacy);
        plane.push(AnswerWhen::Stored).unwrap();
        for attempt in 0..5 {
            let began = u64::from(attempt) * (seconds + 2);
            plane.observe(began, attempt, "", None);
            plane.observe(began + seconds, attempt, "", None);
            plane.observe(began + seconds + 1, attempt, "", Some(code));
        }
        assert_eq!(plane.notifications(), Vec::from_iter(is_reported.then_some(TransferEvent::Failed(code))));
    }
}

#[test]
fn a_transfer_is_reported_as_failed_if_a_batch_keeps_failing_for_a_minute() {
    let (mut plane, error) = (Plane::new(TransferApi::Legacy), Some(Code::SinkUnreachable));
    plane.push(AnswerWhen::Stored).unwrap();
    for (second, error) in [(0, error), (50, error), (55, None), (100, error), (159, error)] {
        plane.observe_stage(second, 0, "", error, HolderStage::Running);
    }
    assert_eq!(plane.notifications(), []);
    plane.observe_stage(160, 0, "", error, HolderStage::Running);
    assert_eq!(plane.notifications(), [TransferEvent::Failed(Code::SinkUnreachable)]);
}

#[test]
fn the_credentials_of_an_asset_become_secret_parameters_of_the_flow() {
    let source = json!({ "http": { "url": "https://h/{topic}", "headers": { "x-key": "{authCode}" } } });
    let profile: Profile =
        serde_json::from_value(json!({ "send": { "source": source, "codec": { "lines": {} } } })).unwrap();
    let end = OpenEnd::PushTo(address("https://consumer.example").sink);
    let params = profile.flow(FlowId::new("f").unwrap(), end, |_| Some("1".to_owned())).unwrap().params;
    assert_eq!(params["authCode"].text(), Some(&Text::Secret(Secret::Value("1".to_owned()))));
    assert_eq!(params["topic"].text(), Some(&Text::Literal { text: "1".to_owned() }));
}

#[test]
fn a_failing_start_notification_does_not_block_the_completion_notification() {
    let mut plane = Plane::new(TransferApi::Dps);
    plane.push(AnswerWhen::Running).unwrap();
    plane.observe(0, 0, "", None);
    plane.store(Flow { desired: Desired::Terminated, completed: true, ..plane.flow().clone() });
    let mut attempts = Vec::new();
    for minute in 0..30 {
        let now = Moment(minute * 60_000);
        let due = plane.schedule.due(now, &plane.state);
        for notification in due.send {
            attempts.push(notification.event);
            plane.schedule.record_attempt(now, &notification.flow, SendResult::Errored);
        }
        due.done.into_iter().for_each(|update| plane.store(update.flow));
    }
    // The completion is retried for as long as the error lasts.
    assert_eq!(attempts, [[TransferEvent::Started; 11].as_slice(), &[TransferEvent::Completed; 18]].concat());
}

#[test]
fn the_consumer_of_a_pull_transfer_rejects_a_codec_with_feed_sessions() {
    let codec = json!({ "ndjson": { "position": { "at": "/n", "session": "/day" } } });
    let receive = json!({ "codec": codec, "sink": { "sqlite": { "path": "a.db", "table": "t" } } });
    let profile: Profile = serde_json::from_value(json!({ "receive": receive })).unwrap();
    let why = profile.flow(FlowId::new("f").unwrap(), OpenEnd::Pull, |_| Some("1".to_owned())).unwrap_err().0;
    assert!(why.contains("`position.session`"), "{why}");
}

#[test]
fn a_control_plane_cannot_access_another_control_planes_transfer() {
    let mut plane = Plane { caller: Some("a".to_owned()), ..Plane::new(TransferApi::Dps) };
    plane.push(AnswerWhen::Stored).unwrap();
    plane.caller = Some("b".to_owned());
    assert_eq!(plane.call(Verb::Terminate), Err(Denial::Unknown));
    assert_eq!(plane.push(AnswerWhen::Stored), Err(Denial::Taken));
}

/// Returns a plane with a running transfer that gateways serve, and a server whose session is 7.
fn with_gateway() -> (Plane, NodeName) {
    let (mut plane, server) = (Plane::new(TransferApi::Dps), NodeName::new("s1").unwrap());
    plane.gateway = Some(Gateway::default());
    assert_eq!(plane.create(OpenEnd::Serve(Secret::Value("t".to_owned())), AnswerWhen::Stored), Ok(Started));
    plane.state.nodes.insert(server.clone(), Stored::fresh(Arc::new(node_record()), Revision(7)));
    (plane, server)
}

#[test]
fn a_gateway_serves_only_a_running_transfer_while_it_is_registered_under_a_valid_session() {
    let (mut plane, server) = with_gateway();
    let admit = |plane: &Plane, session: Option<u64>| {
        gateway::admit(&plane.state, &server, session.map(SessionId), &plane.id).map(drop)
    };
    assert_eq!(admit(&plane, Some(7)), Err(GatewayDenial::OutOfTouch));
    plane.state.gateways.insert(server.clone(), Stored::fresh(GatewayRecord { seen: Revision(1) }, Revision(8)));
    let denied = Err(GatewayDenial::OutOfTouch);
    assert_eq!([Some(7), Some(9), None].map(|session| admit(&plane, session)), [Ok(()), denied, denied]);
    plane.call(Verb::Suspend).unwrap();
    assert_eq!(admit(&plane, Some(7)), Err(GatewayDenial::Suspended));
    plane.call(Verb::Terminate).unwrap();
    assert_eq!([admit(&plane, Some(7)), admit(&plane, None)], [Err(GatewayDenial::Ended); 2]);
}

#[test]
fn a_stop_is_confirmed_only_when_every_gateway_has_seen_it_or_is_gone() {
    let (mut plane, server) = with_gateway();
    let record = |seen| Stored::fresh(GatewayRecord { seen: Revision(seen) }, Revision(8));
    plane.state.gateways.insert(server.clone(), record(1));
    let respond = |plane: &Plane, state| {
        SignalDecision::Respond(state).after_gateways(plane.state.flows.get(&plane.id), &plane.state.gateways)
    };
    let due = |plane: &Plane, at| {
        let required = gateway::required_revision(&plane.state.flows[&plane.id]).unwrap();
        gateway::due_record(&plane.state, Revision(at), &server, required).map(|it| it.seen.0)
    };
    assert_eq!((respond(&plane, Started), due(&plane, 1)), (SignalDecision::Respond(Started), None));

    plane.call(Verb::Terminate).unwrap();
    assert_eq!((respond(&plane, Terminated), due(&plane, 1), due(&plane, 3)), (SignalDecision::Wait, None, Some(3)));
    plane.state.gateways.insert(server.clone(), record(2));
    assert_eq!((respond(&plane, Terminated), due(&plane, 3)), (SignalDecision::Respond(Terminated), None));

    let cut_off = NodeName::new("s2").unwrap();
    plane.state.gateways.insert(cut_off.clone(), record(1));
    assert_eq!(respond(&plane, Terminated), SignalDecision::Wait);
    plane.state.gateways.remove(&cut_off);
    assert_eq!(respond(&plane, Terminated), SignalDecision::Respond(Terminated));
}

#[test]
fn a_finite_transfer_fails_at_once_only_after_a_response_that_a_retry_cannot_change() {
    for (code, status, is_final) in [
        (Code::SinkRefuses, 400, true),
        (Code::SinkRefuses, 401, true),
        (Code::SourceFailed, 404, true),
        (Code::SourceFailed, 429, false),
        (Code::SourceFailed, 503, false),
        (Code::SinkUnreachable, 400, false),
    ] {
        let (mut plane, reason) = (Plane::new(TransferApi::Legacy), Reason::new(code, "refused").with_status(status));
        plane.push(AnswerWhen::Stored).unwrap();
        let (token, stage) = (Token::first(1, 1), HolderStage::Waiting);
        let seen = FlowObservation { token, stage, reason: Some(&reason), position: None, has_committed: false };
        for update in plane.monitor.updates(Moment(0), &plane.state, |_| Some(seen)) {
            plane.store(update.flow);
        }
        let sent = plane.schedule.due(Moment(0), &plane.state).send.pop();
        let expected = is_final.then_some((TransferEvent::Failed(code), Some(status)));
        assert_eq!(sent.map(|it| (it.event, it.failed_status)), expected, "{status}");
    }
}

#[test]
fn a_non_finite_transfer_stays_started_after_each_push_until_it_is_ended() {
    for (verb, end) in [(Verb::Terminate, Terminated), (Verb::Completed, Completed)] {
        let mut plane = Plane::new(TransferApi::Dps);
        plane.push(AnswerWhen::Stored).unwrap();
        assert!(matches!(plane.call(Verb::Trigger), Err(Denial::Invalid(_))));
        let mut flow = plane.flow().completed();
        flow.transfer.as_mut().unwrap().is_non_finite = true;
        plane.store(flow);
        assert_eq!((plane.call(Verb::Status), plane.notifications()), (Ok(Started), vec![]));
        let mut trigger =
            Signal { message: Some("t".to_owned()), verb: Verb::Trigger, api: plane.api, control_plane: None };
        let SignalDecision::Commit(flow) = decide(Records::find(&plane.state, &plane.id), &trigger).unwrap() else {
            panic!()
        };
        assert_eq!((flow.desired, flow.completed, flow.restarts), (Desired::Run, false, 1));
        plane.store(flow.completed());
        assert_eq!(decide(Records::find(&plane.state, &plane.id), &trigger), Ok(SignalDecision::Respond(Started)));
        assert_eq!(plane.call(verb), Ok(end));
        trigger.message = Some("u".to_owned());
        assert_eq!(decide(Records::find(&plane.state, &plane.id), &trigger), Err(Denial::NotIn(end)));
    }
}

#[test]
fn the_refusal_of_one_push_does_not_count_against_the_next() {
    let (mut plane, reason) =
        (Plane::new(TransferApi::Dps), Reason::new(Code::SinkRefuses, "refused").with_status(400));
    plane.push(AnswerWhen::Stored).unwrap();
    let started = plane.flow().clone();
    for (restarts, token, is_reported) in
        [(0, Token::first(1, 1), true), (1, Token::first(1, 1), false), (1, Token::first(1, 2), true)]
    {
        plane.store(Flow { restarts, ..started.clone() });
        let stage = HolderStage::Waiting;
        let seen = FlowObservation { token, stage, reason: Some(&reason), position: None, has_committed: false };
        assert_eq!(plane.monitor.updates(Moment(0), &plane.state, |_| Some(seen)).len(), usize::from(is_reported));
    }
}
