//! A [`Grant`] is the right to run a flow. A [`Permit`], borrowed from a grant, is the right to write to the flow's
//! sink.

use std::sync::{
    Arc, OnceLock,
    atomic::{AtomicU64, Ordering},
};

use tenure_document::{
    flow::OnLeaseLoss,
    id::FlowId,
    moment::Moment,
    token::{Holder, Token},
};

use crate::{
    continuity::ReaderId,
    gap::{BackfillRequest, FenceBefore, Interruption, LeftBacklog, SinkTime},
    last_commit::LastCommit,
    scope::TableSwitch,
};

/// The time until which the holder's session is known to be valid. All grants of a session share one value. The node's
/// runtime extends it after each acknowledged renewal, and sets it to zero when the session is lost.
#[derive(Clone, Debug, Default)]
pub struct Validity(Arc<AtomicU64>);

impl Validity {
    /// Creates a `Validity` that expires at `until`.
    pub fn until(until: Moment) -> Validity {
        Validity(Arc::new(AtomicU64::new(until.0)))
    }

    /// Sets the expiry time. It must not be later than the time until which an acknowledged renewal keeps the session
    /// alive.
    pub fn set(&self, until: Moment) {
        self.0.store(until.0, Ordering::Release);
    }

    /// Returns the current expiry time.
    pub fn get(&self) -> Moment {
        Moment(self.0.load(Ordering::Acquire))
    }

    /// Returns true if `self` and `other` track the same session, and therefore share one expiry time.
    pub fn is_shared_with(&self, other: &Validity) -> bool {
        Arc::ptr_eq(&self.0, &other.0)
    }
}

/// A node's right to run one flow.
#[derive(Clone, Debug)]
pub struct Grant {
    /// The flow that may be run.
    pub flow: FlowId,
    /// The fencing token under which the flow runs.
    pub token: Token,
    /// The process that holds the grant.
    pub holder: Holder,
    /// The counter that `restart --from-start` increments to discard the stored position. See
    /// `tenure_control::store_entry::Flow::origin`.
    pub origin: u64,
    /// Determines whether a write needs a live session, or is protected by the fence alone.
    pub on_lease_loss: OnLeaseLoss,
    /// The time until which the holder's session is known to be valid.
    pub validity: Validity,
    /// What is needed only for the first claim under this grant. The pipeline removes it after that claim, except for
    /// what a backfill needs.
    pub context: Option<Arc<ClaimContext>>,
}

/// The events that led to a claim, and the user's requests that the flow has not carried out yet.
#[derive(Clone, Debug, Default)]
pub struct ClaimContext {
    /// Why the flow was not running, oldest first. The sink records this in the gap ledger.
    pub interruptions: Vec<Interruption>,
    /// See `tenure_control::store_entry::Flow::seek`.
    pub seek: Option<Box<str>>,
    /// See `tenure_control::store_entry::Flow::replay`.
    pub replay: Option<Token>,
    /// See `tenure_control::store_entry::Flow::backfill`.
    pub backfill: Option<Box<BackfillRequest>>,
    /// See [`crate::scope::ScopeHistory::carried`].
    pub carried: Vec<String>,
    /// See [`crate::scope::ScopeHistory::has_other_field`].
    pub has_other_field: bool,
    /// Present if the previous holder may still be running. The claim fills in when that holder last changed the fence.
    pub rivals_last_write: Option<OnceLock<SinkTime>>,
    /// The backlog that the previous holder had not stored.
    pub left_backlog: Option<LeftBacklog>,
    /// The fence row as the claim has found it. The claim fills this in if the sink has a gap ledger.
    pub found_fence: OnceLock<Option<FenceBefore>>,
    /// The ID under which the reader of a flow with `continuity` reports its events.
    pub reader: Option<ReaderId>,
    /// What the flow's earlier holders have committed.
    pub last_commit: Option<LastCommit>,
}

/// Permission to make a write under a [`Grant`].
///
/// If the flow is configured to stop when the node loses its session, the permit expires as soon as the session may
/// have expired. Any write in progress is then aborted. For other flows the permit never expires, because the sink
/// itself rejects writes from a former holder.
#[derive(Clone, Copy, Debug)]
pub struct Permit<'g> {
    /// The grant that issued this permit.
    pub grant: &'g Grant,
    /// The deadline for the write, or `None` if the sink's fence protects it. The deadline is read again at each check,
    /// because the session may be renewed or lost during the write.
    pub until: Option<&'g Validity>,
}

impl Grant {
    /// Returns the scopes whose position this grant's claim takes over.
    pub fn carried(&self) -> &[String] {
        self.context.as_ref().map(|context| context.carried.as_slice()).unwrap_or_default()
    }

    /// Describes the change to the scope `to`, given the scope, the position and the `origin` in the claimed fence.
    pub fn table_switch<'s>(
        &'s self,
        to: &'s str,
        from: &'s str,
        position: Option<&'s str>,
        origin: u64,
    ) -> TableSwitch<'s> {
        let (flow, token, carried) = (&self.flow, self.token, self.carried());
        TableSwitch { flow, token, requested_origin: self.origin, carried, to, from, position, origin }
    }

    /// Returns a permit to write to the sink. Returns `None` if the session may have expired and the flow is configured
    /// to stop in that case.
    pub fn permit(&self, now: Moment) -> Option<Permit<'_>> {
        match self.on_lease_loss {
            OnLeaseLoss::RideThrough => Some(Permit { grant: self, until: None }),
            OnLeaseLoss::Stop => {
                let until = &self.validity;
                (now < until.get()).then_some(Permit { grant: self, until: Some(until) })
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn grant(on_lease_loss: OnLeaseLoss) -> Grant {
        Grant {
            flow: FlowId::new("a").unwrap(),
            token: Token::first(1, 1),
            holder: Holder(1),
            origin: 0,
            context: None,
            on_lease_loss,
            validity: Validity::until(Moment(100)),
        }
    }

    #[test]
    fn a_strict_flow_may_not_write_once_its_lease_renewal_is_overdue() {
        let strict = grant(OnLeaseLoss::Stop);
        assert_eq!(strict.permit(Moment(99)).unwrap().until.map(Validity::get), Some(Moment(100)));
        assert!(strict.permit(Moment(100)).is_none());
        strict.validity.set(Moment(0));
        assert!(strict.permit(Moment(1)).is_none());
    }

    #[test]
    fn a_fenced_flow_may_still_write_when_its_lease_renewal_is_overdue() {
        assert!(grant(OnLeaseLoss::RideThrough).permit(Moment(1_000_000)).is_some());
    }
}
