//! Tests of how the consumer of a pull transfer renews its token.

use super::*;
use crate::{
    flow_status::state::{Facts, observed},
    transfer::{
        InvalidTransfer,
        address::HTTP_PULL_PROFILE,
        gateway::Participants,
        renewal::{
            ReaderStatus, RefreshRequest, RenewableToken, RenewalSchedule, RenewedToken, TokenGrant, TokenRenewal,
            TokenSecrets,
        },
    },
};

const RUNNING: ReaderStatus = ReaderStatus { stage: HolderStage::Running, code: None };
const REFUSED: ReaderStatus = waiting(Code::SourceFailed);

const fn waiting(code: Code) -> ReaderStatus {
    ReaderStatus { stage: HolderStage::Waiting, code: Some(code) }
}

fn secrets(name: &str) -> TokenSecrets {
    let [authorization, refresh_token, endpoint] =
        ["access", "refresh", "url"].map(|kind| Secret::Value(format!("{kind} {name}")));
    TokenSecrets { authorization, refresh_token, endpoint }
}

/// Returns an address whose token lasts five minutes.
fn renewable(name: &str, is_encrypted: bool) -> Option<Result<RemoteAddress, InvalidTransfer>> {
    let grant = TokenGrant { digest: name.to_owned(), lifetime_seconds: 300, is_form_in_query: false, failure: None };
    let token = RenewableToken { secrets: secrets(name), grant, is_encrypted };
    Some(Ok(RemoteAddress { renewable: Some(Ok(token)), ..address("https://provider.example") }))
}

fn renewed(name: &str) -> Result<RenewedToken, Reason> {
    Ok(RenewedToken { secrets: secrets(name), lifetime: Duration::from_secs(300) })
}

fn failure() -> Result<RenewedToken, Reason> {
    Err(Reason::new(Code::SourceFailed, "no new token"))
}

struct Consumer {
    plane: Plane,
    schedule: RenewalSchedule,
}

impl Consumer {
    fn prepared(pull: &serde_json::Value, position: Option<&str>) -> Consumer {
        let mut plane = Plane::new(TransferApi::Dps);
        let sink = json!({ "sqlite": { "path": "a.db", "table": "t" } });
        let receive = json!({ "pull": pull, "codec": { "ndjson": { "position": position } }, "sink": sink });
        let profile: Profile = serde_json::from_value(json!({ "receive": receive })).unwrap();
        let participants = Participants { provider: "did:web:p".to_owned(), consumer: "did:web:c".to_owned() };
        let new = NewTransfer {
            id: "t".to_owned(),
            profile: HTTP_PULL_PROFILE.to_owned(),
            callback: None,
            document: profile.flow(plane.id.clone(), OpenEnd::Pull, |_| Some("1".to_owned())).unwrap(),
            pulls: true,
            answer: AnswerWhen::Stored,
            gateway: None,
            is_non_finite: false,
            renewal: Some(TokenRenewal { participants, is_required: profile.requires_renewal(), grant: None }),
        };
        assert_eq!(plane.call(Verb::Create("digest".to_owned(), Ok(Box::new(new)))), Ok(Prepared));
        Consumer { plane, schedule: RenewalSchedule::default() }
    }

    /// Returns a consumer that got the token `first` at second 0.
    fn started(pull: &serde_json::Value, position: Option<&str>) -> Consumer {
        let mut consumer = Consumer::prepared(pull, position);
        assert_eq!(consumer.plane.call(Verb::Started(renewable("first", true))), Ok(Started));
        assert_eq!(consumer.tick(0, None), None);
        consumer
    }

    fn polling() -> Consumer {
        Consumer::started(&json!({ "every": "10s" }), Some("/n"))
    }

    /// Commits the updates that are due, and returns the request that is due.
    fn tick(&mut self, second: u64, status: Option<ReaderStatus>) -> Option<RefreshRequest> {
        let mut due = self.schedule.due(Moment(second * 1000), &self.plane.state, |_| status);
        due.updates.into_iter().for_each(|update| self.plane.store(update.flow));
        due.send.pop()
    }

    /// Returns the seconds up to `end` at which a request is sent, if the flow always has this status.
    fn requests(&mut self, end: u64, status: ReaderStatus, succeeds: bool) -> Vec<u64> {
        let sends = |second: &u64| {
            let Some(request) = self.tick(*second, Some(status)) else { return false };
            let outcome = if succeeds { renewed(&second.to_string()) } else { failure() };
            self.schedule.record_attempt(Moment(second * 1000), &request, outcome).is_some()
        };
        (1..=end).filter(sends).collect()
    }

    fn secrets(&self) -> Option<TokenSecrets> {
        TokenSecrets::of(&self.plane.flow().document)
    }

    fn reason(&self) -> String {
        let own = Reason::new(Code::SourceFailed, "401");
        let facts = Facts {
            flow: self.plane.flow(),
            generation: Revision(1),
            stop_record: None,
            assignment: None,
            holder_live: false,
            holder_suspected: false,
            unplaced: Some(&own),
            report: None,
        };
        observed(&facts).1.unwrap().detail
    }
}

#[test]
fn a_token_is_renewed_ahead_of_its_expiry() {
    let (stream, poll, hourly) = (json!({}), json!({ "every": "10s" }), json!({ "every": "1h" }));
    for (pull, position, status, end, expected) in [
        (&poll, Some("/n"), RUNNING, 500, vec![240, 480]),
        (&hourly, None, RUNNING, 500, vec![240, 480]),
        (&stream, Some("/n"), RUNNING, 500, vec![240, 480]),
        (&stream, Some("/n"), waiting(Code::SourceUnreachable), 500, vec![240, 480]),
    ] {
        let requests = Consumer::started(pull, position).requests(end, status, true);
        assert_eq!(requests, expected, "{pull} {position:?} {status:?}");
    }
}

#[test]
fn a_refused_flow_gets_a_token_early_but_less_often_if_that_does_not_help() {
    let mut consumer = Consumer::started(&json!({}), Some("/n"));
    assert_eq!(consumer.requests(800, REFUSED, true), [5, 15, 35, 75, 155, 315, 555, 795]);
    assert_eq!(consumer.secrets(), Some(secrets("795")));
    assert_eq!(consumer.tick(805, Some(RUNNING)), None);
    assert_eq!(consumer.tick(806, Some(REFUSED)).unwrap().secrets, secrets("795"));
    assert_eq!(consumer.tick(2000, Some(REFUSED)), None, "one request is in progress already");
}

#[test]
fn a_failed_renewal_backs_off_and_is_the_flows_reason_until_one_succeeds() {
    let mut consumer = Consumer::polling();
    let document = consumer.plane.flow().document.clone();
    assert_eq!(consumer.requests(340, RUNNING, false), [240, 241, 242, 244, 248, 256, 272, 302, 332]);
    assert_eq!((consumer.reason().as_str(), &consumer.plane.flow().document), ("no new token; 401", &document));
    assert_eq!(consumer.plane.revision, 3, "the failure is stored once");

    let request = consumer.tick(362, Some(REFUSED)).unwrap();
    assert_eq!(consumer.schedule.record_attempt(Moment(362_000), &request, renewed("second")), Some(9));
    consumer.tick(363, Some(REFUSED));
    assert_eq!((consumer.reason().as_str(), consumer.secrets()), ("401", Some(secrets("second"))));
}

#[test]
fn a_rotated_refresh_token_survives_a_suspension_a_lost_commit_and_a_repeated_address() {
    let mut consumer = Consumer::polling();
    let request = consumer.tick(240, Some(RUNNING)).unwrap();
    assert_eq!(consumer.plane.call(Verb::Suspend), Ok(Suspended));
    consumer.schedule.record_attempt(Moment(241_000), &request, renewed("second"));
    consumer.tick(242, Some(RUNNING));
    assert_eq!(consumer.secrets(), Some(secrets("first")), "a suspended flow is not changed");

    assert_eq!(consumer.plane.call(Verb::Resume(None)), Ok(Started));
    assert_eq!(consumer.schedule.due(Moment(243_000), &consumer.plane.state, |_| None).updates.len(), 1);
    consumer.tick(244, None);
    assert_eq!(consumer.plane.call(Verb::Started(renewable("first", true))), Ok(Started));
    assert_eq!(consumer.secrets(), Some(secrets("second")));
}

#[test]
fn a_new_address_takes_precedence_over_a_renewal_in_progress() {
    let mut consumer = Consumer::polling();
    let request = consumer.tick(240, Some(RUNNING)).unwrap();
    assert_eq!(consumer.plane.call(Verb::Resume(renewable("other", true))), Ok(Started));
    consumer.schedule.record_attempt(Moment(241_000), &request, renewed("second"));
    assert_eq!(consumer.tick(242, Some(RUNNING)), None);
    assert_eq!(consumer.secrets(), Some(secrets("other")));

    assert_eq!(consumer.plane.call(Verb::Resume(Some(Ok(address("https://provider.example"))))), Ok(Started));
    assert_eq!(consumer.tick(1000, Some(REFUSED)), None);
    assert!(consumer.schedule.is_idle() && consumer.plane.flow().document.params.is_empty());
}

#[test]
fn an_address_is_rejected_if_it_lacks_a_required_refresh_token_or_would_send_one_unencrypted() {
    let plain = || Some(Ok(address("https://provider.example")));
    for (is_required, address, is_accepted) in [
        (false, plain(), true),
        (true, plain(), false),
        (true, renewable("first", true), true),
        (false, renewable("first", false), false),
    ] {
        let mut consumer = Consumer::prepared(&json!({ "require_renewal": is_required }), None);
        assert_eq!(consumer.plane.call(Verb::Started(address.clone())).is_ok(), is_accepted, "{address:?}");
    }
}
