//! Keeps the refresh tokens of flows in their records, so that exports and key rotation include them.
//!
//! A holder notes in the record that it is using a token, and only then sends it. It stores the outcome even if the flow
//! has moved meanwhile, and the next holder waits for that. A token is lost only if the endpoint has replaced it, and the
//! process ends or the response is lost before the new token is stored.

use std::{
    collections::BTreeMap,
    sync::{Arc, Weak},
    time::Duration,
};

use futures_util::future::{BoxFuture, join_all};
use parking_lot::Mutex;
use tenure_connector::{
    source::{ROTATION_TIMEOUT, RefreshTokenStore, RotationOutcome, TokenRotation},
    world::World,
};
use tenure_control::{
    cluster_state::Stored,
    store_entry::{Assignment, Desired, Flow, Node, Purpose, RefreshTokens, StoredRefreshToken},
};
use tenure_document::{
    flow::{
        Reason,
        reason::Code,
        spec::{Secret, Text},
    },
    id::{FlowId, NodeName},
    token::Holder,
};
use tenure_store::{Store, Txn};
use tenure_system::keyring;
use tracing::warn;

use super::{calls, cluster_keys::ClusterKeys};
use crate::{
    backend::BackendError,
    records::{self, keys, requests},
};

const RETRY_DELAY: Duration = Duration::from_millis(250);
/// How long a holder waits for another process to store the outcome of its request.
const PREDECESSOR_TIMEOUT: Duration = ROTATION_TIMEOUT.saturating_add(Duration::from_secs(5));

/// A node's access to the refresh tokens. It is cheap to clone.
#[derive(Clone)]
pub struct FlowRefreshTokens {
    me: (NodeName, Holder),
    world: Arc<dyn World>,
    store: Arc<dyn Store>,
    keys: Arc<ClusterKeys>,
    /// A rotation holds its flow's lock until its outcome is stored.
    locks: Arc<Mutex<BTreeMap<FlowId, Weak<tokio::sync::Mutex<()>>>>>,
}

/// A flow's record and its assignment, as they were read together.
struct Records {
    flow: Stored<Flow>,
    assignment: Option<Stored<Assignment>>,
}

impl RefreshTokenStore for FlowRefreshTokens {
    fn begin(&self, flow: &FlowId, origin: &str) -> BoxFuture<'static, Result<TokenRotation, Reason>> {
        let (this, flow, origin) = (self.clone(), flow.clone(), origin.to_owned());
        Box::pin(async move {
            let busy = || Reason::new(Code::SourceFailed, "the previous refresh token is still being saved");
            let lock =
                this.world.timeout(PREDECESSOR_TIMEOUT, this.lock_of(&flow).lock_owned()).await.ok_or_else(busy)?;
            let unusable = |error| Reason::new(Code::SourceFailed, format!("cannot use the refresh token: {error}"));
            let (token, was_interrupted) = this.claim(&flow, &origin).await.map_err(unusable)?;
            let finish = move |outcome| -> BoxFuture<'static, ()> {
                Box::pin(async move {
                    this.save(&flow, &origin, &outcome).await;
                    drop(lock);
                })
            };
            Ok(TokenRotation { token, was_interrupted, finish: Box::new(finish) })
        })
    }
}

impl FlowRefreshTokens {
    pub(crate) fn new(
        me: (NodeName, Holder),
        world: Arc<dyn World>,
        store: Arc<dyn Store>,
        keys: Arc<ClusterKeys>,
    ) -> Self {
        FlowRefreshTokens { me, world, store, keys, locks: Arc::default() }
    }

    /// Completes once the rotations that are in progress have stored their outcomes.
    pub(crate) async fn saved(&self) {
        let locks = Vec::from_iter(self.locks.lock().values().filter_map(Weak::upgrade));
        join_all(locks.iter().map(async |lock| drop(lock.lock().await))).await;
    }

    fn lock_of(&self, flow: &FlowId) -> Arc<tokio::sync::Mutex<()>> {
        let mut locks = self.locks.lock();
        locks.retain(|_, lock| lock.strong_count() > 0);
        let lock = locks.get(flow).and_then(Weak::upgrade).unwrap_or_default();
        locks.insert(flow.clone(), Arc::downgrade(&lock));
        lock
    }

    /// Notes that this process uses the token. Returns the token unless it is the first, and whether it may be used up.
    async fn claim(&self, flow: &FlowId, origin: &str) -> Result<(Option<String>, bool), BackendError> {
        let not_holder = || BackendError::WrongState("this node is no longer the flow's holder".to_owned());
        let began = self.world.now();
        loop {
            let records =
                self.read(flow).await?.filter(|it| it.flow.value.desired == Desired::Run).ok_or_else(not_holder)?;
            let is_mine = |it: &&Stored<Assignment>| it.value.node == self.me.0 && it.value.purpose == Purpose::Run;
            let assigned_at = records.assignment.as_ref().filter(is_mine).ok_or_else(not_holder)?.modified;
            let mut state = records.state(origin);
            let is_overdue = self.world.now().since(began) >= PREDECESSOR_TIMEOUT;
            if let Some(other) = state.user.as_ref().filter(|other| **other != self.me && !is_overdue)
                && !self.is_replaced(other).await?
            {
                self.world.sleep(RETRY_DELAY).await;
                continue;
            }
            let token = match state.token.clone() {
                Some(sealed) => Some(self.opened(sealed).await?),
                None => None,
            };
            state.was_interrupted |= state.user.replace(self.me.clone()).is_some();
            let was_interrupted = state.was_interrupted;
            let txn = records.with(state).guard(records::as_seen(keys::assignment(flow), Some(assigned_at)));
            match calls::commit(&*self.world, &*self.store, txn).await {
                Err(BackendError::Raced) if !is_overdue => (),
                committed => return committed.map(|_| (token, was_interrupted)),
            }
        }
    }

    /// Stores the outcome of a request, however long that takes.
    async fn save(&self, flow: &FlowId, origin: &str, outcome: &RotationOutcome) {
        let mut has_warned = false;
        while let Err(error) = self.try_save(flow, origin, outcome).await {
            if !matches!(error, BackendError::Raced) && !std::mem::replace(&mut has_warned, true) {
                warn!(%flow, %error, "cannot save the flow's refresh token; retrying, and it is lost if this node ends");
            }
            self.world.sleep(RETRY_DELAY).await;
        }
    }

    async fn try_save(&self, flow: &FlowId, origin: &str, outcome: &RotationOutcome) -> Result<(), BackendError> {
        let Some(records) = self.read(flow).await? else { return Ok(()) };
        let mut state = records.state(origin);
        // A successor that has stopped waiting has either failed with the old token, or has stored a newer one.
        let is_mine = state.user.take_if(|user| *user == self.me).is_some();
        match outcome {
            RotationOutcome::Accepted(next) if is_mine || state.was_interrupted => {
                if let Some(next) = next {
                    let mut sealed = Text::Secret(Secret::Value(next.clone()));
                    self.keys.for_sealing().await?.seal(&mut sealed);
                    state.token = if let Text::Secret(secret) = sealed { Some(secret) } else { None };
                }
                state.was_interrupted = false;
            }
            RotationOutcome::Unknown if is_mine => state.was_interrupted = true,
            RotationOutcome::Refused if is_mine => (),
            _ => return Ok(()),
        }
        calls::commit(&*self.world, &*self.store, records.with(state)).await.map(drop)
    }

    async fn read(&self, flow: &FlowId) -> Result<Option<Records>, BackendError> {
        let snapshot =
            calls::read_all(&*self.world, &*self.store, vec![keys::flow(flow), keys::assignment(flow)]).await?;
        let assignment = calls::record(&snapshot, keys::assignment(flow))?;
        Ok(calls::record(&snapshot, keys::flow(flow))?.map(|flow| Records { flow, assignment }))
    }

    /// True if another process has the name now. A process that has only ended its session may still store its token.
    async fn is_replaced(&self, (name, holder): &(NodeName, Holder)) -> Result<bool, BackendError> {
        let node = calls::read::<Node>(&*self.world, &*self.store, keys::node(name)).await?;
        Ok(node.is_some_and(|node| node.value.holder != *holder))
    }

    async fn opened(&self, sealed: Secret) -> Result<String, BackendError> {
        match keyring::opened(Text::Secret(sealed), &*self.keys).await {
            Ok(Text::Secret(Secret::Value(token))) => Ok(token),
            Ok(_) => Err(BackendError::WrongState("the stored token is not a sealed secret".to_owned())),
            Err(reason) => Err(BackendError::Unavailable(reason.detail)),
        }
    }
}

impl Records {
    fn state(&self, origin: &str) -> StoredRefreshToken {
        self.flow.value.refresh_tokens.as_deref().unwrap_or(&RefreshTokens::default()).get(origin)
    }

    /// Returns the transaction that stores `state`, unless the flow's record has changed.
    fn with(&self, state: StoredRefreshToken) -> Txn {
        let mut flow = self.flow.value.clone();
        flow.refresh_tokens.get_or_insert_default().set(state, flow.document.params.len());
        // A new revision would repeat a move that has been carried out.
        flow.requested_node
            .take_if(|_| self.assignment.as_ref().is_some_and(|it| it.value.generation >= self.flow.modified));
        requests::put_flow(&flow.document.id, Some(self.flow.modified), &flow)
    }
}
