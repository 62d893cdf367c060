//! Decides when the consumer of a pull transfer renews its access token.
//!
//! The tokens are sealed in the flow's document. The holder uses a new token for its next request, without a restart.
//!
//! No expiry time is stored. A token's age counts from when this coordinator first saw it, so it may be older than it
//! seems. A provider may also revoke it. The token of a flow whose requests are refused is therefore renewed early.

use std::{collections::BTreeMap, time::Duration};

use tenure_document::{
    flow::{
        Document, Reason,
        reason::Code,
        spec::{
            ACCESS_TOKEN_HEADER, HasSecrets, HttpSource, Param, REFRESH_TOKEN_PARAM, REFRESH_URL_PARAM, Secret, Text,
        },
    },
    id::FlowId,
    moment::Moment,
};
use tenure_flow_rules::supervisor::{HEALTHY_THRESHOLD, backoff_span};

use super::{FoundTransfer, TransferUpdate, gateway::Participants};
pub use crate::store_entry::transfer::{TokenGrant, TokenRenewal};
use crate::{
    cluster_state::ClusterState,
    flow_status::state::HolderStage,
    store_entry::{Desired, Flow},
};

/// Maximum time by which a token is renewed ahead of its expiry. A short-lived token is renewed after three quarters of
/// its lifetime.
const MAX_RENEWAL_MARGIN: Duration = Duration::from_secs(60);
/// A shorter lifetime counts as this one, so that a provider cannot keep the store busy.
const MIN_LIFETIME: Duration = Duration::from_secs(1);
/// Minimum age of a token that is renewed because requests are refused. It doubles each time that this does not help.
const EARLY_RENEWAL_DELAY: Duration = Duration::from_secs(5);
const MAX_IN_FLIGHT: usize = 32;

/// The secrets with which a consumer reads, and renews its token.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct TokenSecrets {
    /// The value of the `Authorization` header, which ends with the access token.
    pub authorization: Secret,
    /// The refresh token.
    pub refresh_token: Secret,
    /// The URL at which the access token is renewed.
    pub endpoint: Secret,
}

/// The part of a provider's address that makes its token renewable.
#[derive(Clone, Debug)]
pub struct RenewableToken {
    /// The part that is stored in the flow's document.
    pub secrets: TokenSecrets,
    /// The part that is stored in the transfer.
    pub grant: TokenGrant,
    /// Whether the refresh endpoint uses https.
    pub is_encrypted: bool,
}

/// A request for a new access token that is due to be sent.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct RefreshRequest {
    /// The ID of the transfer's flow.
    pub flow: FlowId,
    /// The issuer and the audience of the request.
    pub participants: Participants,
    /// The secrets to replace.
    pub secrets: TokenSecrets,
    /// See [`TokenGrant::is_form_in_query`].
    pub is_form_in_query: bool,
}

/// An attempt to renew a transfer's access token has failed.
#[derive(Clone, PartialEq, Eq, Debug, thiserror::Error)]
#[error("{0}")]
pub struct RenewalError(pub String);

/// The outcome of a successful request.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct RenewedToken {
    /// The new secrets.
    pub secrets: TokenSecrets,
    /// The lifetime of the new access token.
    pub lifetime: Duration,
}

/// The latest status that the holder of a consumer's flow has reported.
#[derive(Clone, Copy, Debug)]
pub struct ReaderStatus {
    /// The stage of the flow's pipeline.
    pub stage: HolderStage,
    /// The code of the flow's reason.
    pub code: Option<Code>,
}

/// The work that is due.
#[derive(Debug, Default)]
pub struct DueRenewals {
    /// The requests to send. Report each outcome to [`RenewalSchedule::record_attempt`].
    pub send: Vec<RefreshRequest>,
    /// The updates that store new tokens or a failure. An update is returned again until the store shows it.
    pub updates: Vec<TransferUpdate>,
}

/// What one server knows about the tokens that it renews, or has renewed, as the coordinator.
#[derive(Debug, Default)]
pub struct RenewalSchedule(BTreeMap<FlowId, TrackedToken>);

#[derive(Debug)]
struct TrackedToken {
    stored: TokenSecrets,
    since: Moment,
    step: Step,
    /// The number of renewals since the flow last ran well.
    futile_renewals: u32,
}

#[derive(Debug)]
enum Step {
    Valid,
    /// `failures` counts the failed requests before this one.
    Requested {
        failures: u32,
    },
    Failed {
        failures: u32,
        next: Moment,
        reason: Reason,
    },
    /// The provider may have invalidated the stored refresh token, so these secrets are kept until the store shows them.
    Renewed(RenewedToken),
}

/// What a flow's status means for its token.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Need {
    /// The provider refuses the flow's requests, perhaps because of the token.
    Refused,
    /// The flow may send another request at any time.
    NextRequest,
    /// The flow's status is unknown, or the flow is stopping.
    Nothing,
}

impl RenewalSchedule {
    /// Returns the requests to send now, and the updates to commit. `observe` must return `None` unless this server is
    /// the coordinator. A former coordinator then sends nothing, but still stores the tokens that it has received.
    pub fn due(
        &mut self,
        now: Moment,
        state: &ClusterState,
        observe: impl Fn(&FlowId) -> Option<ReaderStatus>,
    ) -> DueRenewals {
        let (mut before, mut due) = (std::mem::take(&mut self.0), DueRenewals::default());
        let in_flight = before.values().filter(|token| matches!(token.step, Step::Requested { .. })).count();
        for (records, found) in FoundTransfer::all(state).filter(|(_, it)| it.flow.desired != Desired::Terminated) {
            let (id, document) = (records.id, &*found.flow.document);
            let Some(TokenRenewal { participants, grant: Some(grant), .. }) = &found.transfer.renewal else { continue };
            let Some(stored) = TokenSecrets::of(document) else { continue };
            let token = TrackedToken::follow(before.remove(id), now, stored, grant);
            let token = self.0.entry(id.clone()).or_insert(token);
            // A change to a stopped flow would void the confirmation of its stop.
            if found.flow.desired != Desired::Run {
                continue;
            }
            let status = observe(id);
            let need = status.map_or(Need::Nothing, need);
            let is_well = need != Need::Refused && status.is_some_and(|status| status.stage == HolderStage::Running);
            if is_well && now.since(token.since) >= HEALTHY_THRESHOLD {
                token.futile_renewals = 0;
            }
            let update = |flow| TransferUpdate { id: id.clone(), replaces: found.at, flow };
            due.updates.extend(token.update(&found, grant, need).map(update));
            if in_flight + due.send.len() < MAX_IN_FLIGHT && token.begin_request(now, need, renewal_age(grant)) {
                let (participants, secrets) = (participants.clone(), token.stored.clone());
                let is_form_in_query = grant.is_form_in_query;
                due.send.push(RefreshRequest { flow: id.clone(), participants, secrets, is_form_in_query });
            }
        }
        due
    }

    /// Returns true if no transfer had a renewable token at the last call of [`RenewalSchedule::due`].
    pub fn is_idle(&self) -> bool {
        self.0.is_empty()
    }

    /// Records the outcome of a request. The new secrets must be sealed. Returns the number of consecutive failures before
    /// this request, or `None` if the outcome is obsolete, because the transfer has ended or has another address.
    pub fn record_attempt(
        &mut self,
        now: Moment,
        request: &RefreshRequest,
        outcome: Result<RenewedToken, Reason>,
    ) -> Option<u32> {
        let token = self.0.get_mut(&request.flow).filter(|token| token.stored == request.secrets)?;
        let Step::Requested { failures } = token.step else { return None };
        token.step = match outcome {
            Ok(renewed) => {
                (token.since, token.futile_renewals) = (now, token.futile_renewals.saturating_add(1));
                Step::Renewed(renewed)
            }
            Err(reason) => {
                let failures = failures.saturating_add(1);
                Step::Failed { failures, next: now.after(backoff_span(failures)), reason }
            }
        };
        Some(failures)
    }
}

impl TrackedToken {
    /// Brings what is known about a token up to date with the store.
    fn follow(known: Option<TrackedToken>, now: Moment, stored: TokenSecrets, grant: &TokenGrant) -> TrackedToken {
        match known {
            Some(known) if matches!(&known.step, Step::Renewed(it) if it.is_stored(&stored, grant)) => {
                TrackedToken { stored, step: Step::Valid, ..known }
            }
            Some(known) if known.stored == stored => known,
            Some(_) | None => TrackedToken { stored, since: now, step: Step::Valid, futile_renewals: 0 },
        }
    }

    /// Returns the flow with what the store does not show yet.
    fn update(&mut self, found: &FoundTransfer<'_>, grant: &TokenGrant, need: Need) -> Option<Flow> {
        let with = |grant: TokenGrant| {
            found.with(|transfer| transfer.renewal.iter_mut().for_each(|it| it.grant = Some(grant.clone())))
        };
        let failure = match &self.step {
            Step::Renewed(RenewedToken { secrets, lifetime }) => {
                let mut flow =
                    with(TokenGrant { lifetime_seconds: lifetime.as_secs(), failure: None, ..grant.clone() });
                secrets.clone().put(&mut flow.document);
                return Some(flow);
            }
            // A former coordinator has no status, and must not overwrite what its successor stores.
            Step::Failed { reason, .. } if need != Need::Nothing => Some(reason.clone()),
            Step::Valid | Step::Requested { .. } | Step::Failed { .. } => return None,
        };
        (failure != grant.failure).then(|| with(TokenGrant { failure, ..grant.clone() }))
    }

    /// Returns true if a request must be sent now. `regular` is the age at which the token is normally renewed.
    fn begin_request(&mut self, now: Moment, need: Need, regular: Duration) -> bool {
        let age = match need {
            Need::Refused => tenure_backoff::delay(EARLY_RENEWAL_DELAY, regular, self.futile_renewals),
            Need::NextRequest => regular,
            Need::Nothing => return false,
        };
        let failures = match self.step {
            Step::Valid if now.since(self.since) >= age => 0,
            Step::Failed { failures, next, .. } if now >= next => failures,
            Step::Valid | Step::Failed { .. } | Step::Requested { .. } | Step::Renewed(_) => return false,
        };
        self.step = Step::Requested { failures };
        true
    }
}

impl RenewedToken {
    fn is_stored(&self, stored: &TokenSecrets, grant: &TokenGrant) -> bool {
        self.secrets == *stored && self.lifetime.as_secs() == grant.lifetime_seconds && grant.failure.is_none()
    }
}

fn need(status: ReaderStatus) -> Need {
    match (status.stage, status.code) {
        (HolderStage::Stopping | HolderStage::Ended, _) => Need::Nothing,
        (_, Some(Code::SourceFailed)) => Need::Refused,
        _ => Need::NextRequest,
    }
}

/// Returns the age at which a token is renewed.
fn renewal_age(grant: &TokenGrant) -> Duration {
    let lifetime = Duration::from_secs(grant.lifetime_seconds).max(MIN_LIFETIME);
    lifetime - MAX_RENEWAL_MARGIN.min(lifetime / 4)
}

impl TokenSecrets {
    /// Returns the secrets in the document of a pull consumer, if its token is renewable.
    pub(super) fn of(document: &Document) -> Option<TokenSecrets> {
        let secret = |text: &Text| if let Text::Secret(secret) = text { Some(secret.clone()) } else { None };
        let param = |name: &str| secret(document.params.get(name)?.text()?);
        Some(TokenSecrets {
            authorization: secret(document.source.get::<HttpSource>()?.headers.get(ACCESS_TOKEN_HEADER)?)?,
            refresh_token: param(REFRESH_TOKEN_PARAM)?,
            endpoint: param(REFRESH_URL_PARAM)?,
        })
    }

    pub(super) fn put(self, document: &mut Document) {
        if let Some(http) = document.source.get_mut::<HttpSource>() {
            http.headers.insert(ACCESS_TOKEN_HEADER.to_owned(), Text::Secret(self.authorization));
        }
        let params = [(REFRESH_TOKEN_PARAM, self.refresh_token), (REFRESH_URL_PARAM, self.endpoint)];
        document.params.extend(params.map(|(name, secret)| (name.to_owned(), Param::from(Text::Secret(secret)))));
    }

    /// Removes the secrets that are needed only for renewing.
    pub(super) fn remove(document: &mut Document) {
        document.params.retain(|name, _| ![REFRESH_TOKEN_PARAM, REFRESH_URL_PARAM].contains(&name.as_str()));
    }
}

impl HasSecrets for TokenSecrets {
    fn change_secrets(&mut self, change: &mut dyn FnMut(&mut Secret)) {
        [&mut self.authorization, &mut self.refresh_token, &mut self.endpoint].into_iter().for_each(change);
    }
}
