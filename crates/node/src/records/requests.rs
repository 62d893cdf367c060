//! Turns user requests into changes to the store entries of flows and cordons. Each function computes the new entry
//! from the existing entry and the request. The caller commits the result, with guards against concurrent changes.

use std::sync::Arc;

use tenure_control::{
    cluster_state::{ClusterState, Stored},
    flow_status::state::is_stop_confirmed,
    store_entry::{
        Assignment, Cordon, Desired, FencedBefore, Flow, FormerDocument, MAX_FORMER_DOCUMENTS, StopRecord,
        history::{Stamp, Stamped},
    },
};
use tenure_document::{
    flow::{Document, guarantees::stops_on_lease_loss, reason::Code, spec::HttpSource},
    id::{FlowId, NodeName, Revision},
};
use tenure_flow_rules::scope::ScopeHistory;
use tenure_store::{MAX_VALUE_BYTES, Txn, state::MAX_IDS_PER_SECOND};

use super::{encode, keys};
use crate::backend::{ApplyEffect, BackendError, FlowChange, check_replay, check_seek};

/// Maximum size of a flow's store entry, in bytes. It is below the store's limit for a value, to leave room for the
/// flow's assignment. Both are copied into a single value that instructs a node to run the flow.
const MAX_RECORD_BYTES: usize = MAX_VALUE_BYTES - 16 * 1024;

/// A flow's store entry, together with the flow's stop status.
#[derive(Clone, Copy, Debug)]
pub struct FlowAsRead<'a> {
    /// The flow record.
    pub flow: &'a Flow,
    /// The revision at which the record was last written.
    pub at: Revision,
    /// Whether the flow can no longer write to any sink. This is true once the store confirms that a requested stop has
    /// completed without being forced.
    pub is_stopped: bool,
    /// Whether the requested stop was completed by force, without the sink's confirmation.
    pub forced: bool,
    /// Which of the flow's earlier writers can no longer write to the sink, according to the flow's assignment.
    pub fenced_before: FencedBefore,
}

impl<'a> FlowAsRead<'a> {
    /// Combines a flow record at revision `at` with the flow's stop record and assignment.
    pub fn new(
        flow: &'a Flow,
        at: Revision,
        stop_record: Option<&StopRecord>,
        assignment: Option<&Assignment>,
    ) -> FlowAsRead<'a> {
        let matching_stop = stop_record
            .filter(|_| flow.desired.outcome().is_some_and(|outcome| is_stop_confirmed(stop_record, outcome, at)));
        let forced = matching_stop.is_some_and(|stop_record| stop_record.forced);
        FlowAsRead {
            flow,
            at,
            is_stopped: matching_stop.is_some() && !forced,
            forced,
            fenced_before: assignment.map(|a| a.fenced_before).unwrap_or_default(),
        }
    }

    /// Combines a stored flow with its stop confirmation and its assignment, both taken from `state`. If `state` is
    /// stale, the stop confirmation may be missing. That is safe, because the flow is then assumed not to have stopped.
    pub fn from_state(state: &ClusterState, id: &FlowId, existing: &'a Stored<Arc<Flow>>) -> FlowAsRead<'a> {
        let stop_record = state.stop_records.get(id).map(|stop_record| &stop_record.value);
        FlowAsRead::new(&existing.value, existing.modified, stop_record, state.assignments.get(id).map(|a| &*a.value))
    }
}

/// Returns the effect of applying a document and the flow record to write, or `None` if nothing changes.
/// With `keep`, the flow carries its position over to the new document if it can.
pub fn applied(
    seen: Option<FlowAsRead<'_>>,
    document: &Document,
    keep: bool,
) -> Result<Option<(ApplyEffect, Flow)>, BackendError> {
    let Some(seen @ FlowAsRead { flow: existing, is_stopped, .. }) = seen else {
        return Ok(Some((ApplyEffect::Created, Flow::new(document.clone()))));
    };
    if existing.transfer.is_some() {
        return Err(BackendError::Transfer);
    }
    if existing.forget {
        return Err(BackendError::WrongState(format!(
            "{} is being removed; apply it again once the removal has finished",
            document.id
        )));
    }
    if !existing.is_changed_by(document, keep) {
        return Ok(None);
    }
    let former_documents = if is_stopped { Vec::new() } else { former_documents(seen, document)? };
    let is_same_database = existing.document.sink.database() == document.sink.database();
    let keeps_seek = existing.position_change(document, keep).is_none_or(|change| change.may_keep_position());
    let scale = |document: &Document| document.backfill.as_ref().map(|settings| settings.is_timed());
    let ignores_next_link = document.source.get::<HttpSource>().is_some_and(|http| http.ignore_next_link);
    let flow = Flow {
        document: document.clone().into(),
        scopes: existing.scopes_after(document, keep),
        former_documents,
        requested_node: None,
        seek: existing.seek.clone().filter(|_| is_same_database && keeps_seek),
        replay: existing.replay.clone().filter(|_| is_same_database),
        backfill: existing
            .backfill
            .clone()
            .filter(|_| is_same_database && scale(&existing.document) == scale(document)),
        left_unread: existing.left_unread.clone().filter(|_| !ignores_next_link),
        sealed_from: None,
        ..existing.clone()
    };
    if encode(&flow).len() > MAX_RECORD_BYTES {
        return Err(BackendError::WrongState(format!(
            "the document of {} is too large: together with the earlier versions that are kept because its \
             sink changed, it exceeds {MAX_RECORD_BYTES} bytes; suspend and resume it first",
            document.id
        )));
    }
    Ok(Some((ApplyEffect::Updated, flow)))
}

/// Returns the flow's earlier documents that must be remembered when its document changes to `next`. A holder may still
/// be running one of them.
fn former_documents(seen: FlowAsRead<'_>, next: &Document) -> Result<Vec<FormerDocument>, BackendError> {
    let FlowAsRead { flow: existing, at, fenced_before, .. } = seen;
    let mut former_documents = existing.former_documents.clone();
    former_documents.retain(|form| form.until >= fenced_before.before);
    former_documents.retain(|form| !acts_alike(&form.document, &existing.document));
    former_documents.push(FormerDocument { document: existing.document.clone(), until: at });
    former_documents.retain(|form| !acts_alike(&form.document, next));
    if former_documents.len() > MAX_FORMER_DOCUMENTS {
        return Err(BackendError::WrongState(format!(
            "the sink of {} has been changed {MAX_FORMER_DOCUMENTS} times since the flow last stopped, and \
             every one of those sinks must be fenced at the next stop; suspend and resume it first",
            next.id
        )));
    }
    Ok(former_documents)
}

/// Returns whether two documents are equivalent for the purpose of stopping the flow: they use the same sink database
/// and behave the same when the lease is lost.
fn acts_alike(a: &Document, b: &Document) -> bool {
    a.sink.database() == b.sink.database() && stops_on_lease_loss(a) == stops_on_lease_loss(b)
}

/// Returns a new `origin`, the number that makes a flow restart from the start of its feed. A sink discards the flow's
/// position when it sees a higher origin, so the result must be higher than any origin used before.
///
/// The store's revision alone is not enough. A replacement store counts revisions from zero again, while the sinks keep
/// their old origins. The result therefore also includes `lineage`, the first component of the cluster's fencing
/// tokens, which comes from the wall clock.
fn fresh_origin(existing: &Flow, lineage: u64, now: Revision) -> u64 {
    let bootstrap = lineage.saturating_mul(MAX_IDS_PER_SECOND);
    let now = if now.0 < bootstrap { bootstrap + now.0 } else { now.0 };
    now.max(existing.origin + 1)
}

/// Returns the flow's new store entry for a requested change, or `None` if the change is already in effect.
///
/// `lineage` is the first component of the cluster's fencing tokens, and `now` is a revision of the cluster state. Both
/// are needed only to discard the flow's position.
pub fn changed(
    id: &FlowId,
    seen: FlowAsRead<'_>,
    change: &FlowChange,
    lineage: u64,
    now: Revision,
) -> Result<Option<Flow>, BackendError> {
    let existing = seen.flow;
    let not_now = |why: &str| Err(BackendError::WrongState(format!("{id} {why}")));
    if existing.transfer.is_some() && !is_allowed_on_transfer(existing, change) {
        return Err(BackendError::Transfer);
    }
    if existing.forget && !matches!(change, FlowChange::Forget { .. }) {
        return not_now("is being removed");
    }
    match change {
        FlowChange::Suspend { .. } if existing.desired == Desired::Terminated => {
            not_now("has been terminated; resume it first if it should run again")
        }
        FlowChange::Suspend { force } => Ok(stopped(seen, Desired::Suspended, *force)),
        // The user accepts the unread page, which does not make the feed complete.
        FlowChange::Terminate { force }
            if existing.left_unread.as_ref().is_some_and(|it| it.code != Code::Completed) =>
        {
            let flow = stopped(seen, Desired::Terminated, *force).unwrap_or_else(|| existing.clone());
            Ok(Some(Flow { completed: false, left_unread: None, ..flow }))
        }
        FlowChange::Terminate { force } => Ok(stopped(seen, Desired::Terminated, *force)),
        FlowChange::Resume if existing.desired == Desired::Run => Ok(None),
        FlowChange::Resume => {
            let former_documents = if seen.is_stopped { Vec::new() } else { existing.former_documents.clone() };
            Ok(Some(Flow {
                desired: Desired::Run,
                force: false,
                completed: false,
                left_rejected: None,
                left_unread: None,
                scopes: existing.scopes_with(ScopeHistory::after_resume),
                former_documents,
                requested_node: None,
                ..existing.clone()
            }))
        }
        FlowChange::Restart { .. }
        | FlowChange::Move { .. }
        | FlowChange::Acknowledge { .. }
        | FlowChange::Backfill(_)
            if existing.desired != Desired::Run =>
        {
            not_now("is suspended or terminated; resume it first")
        }
        FlowChange::Restart { from_start: false } => {
            Ok(Some(Flow { replay: None, backfill: None, ..restarted(existing) }))
        }
        FlowChange::Restart { from_start: true } => {
            Ok(Some(Flow { replay: None, backfill: None, ..reset(existing, lineage, now) }))
        }
        FlowChange::Seek { position } => {
            check_seek(existing, position)?;
            Ok(Some(Flow { seek: Some(position.as_str().into()), ..reset(existing, lineage, now) }))
        }
        FlowChange::Replay { through } => {
            check_replay(existing)?;
            Ok(Some(Flow { replay: Some(Box::new(*through)), ..restarted(existing) }))
        }
        FlowChange::Backfill(range) => {
            Ok(Some(Flow { backfill: Some(Box::new(range.clone())), ..restarted(existing) }))
        }
        FlowChange::Acknowledge { loss } if existing.acknowledged_loss() == Some(*loss) => Ok(None),
        FlowChange::Acknowledge { loss } => {
            let acknowledged = Some(Box::new(Stamped { action: *loss, stamp: Stamp::default() }));
            Ok(Some(Flow { acknowledged, requested_node: None, ..existing.clone() }))
        }
        // Always write a new revision of the flow, even if the same move was requested before. Each revision triggers
        // at most one attempt to move the flow. The caller checks whether the flow is already on the target node.
        FlowChange::Move { to } => Ok(Some(Flow { requested_node: Some(to.clone()), ..existing.clone() })),
        FlowChange::Forget { force } if existing.forget => Ok(stopped(seen, Desired::Terminated, *force)),
        FlowChange::Forget { force } => Ok(Some(forgotten(existing, *force))),
    }
}

fn restarted(existing: &Flow) -> Flow {
    Flow { restarts: existing.restarts + 1, requested_node: None, ..existing.clone() }
}

/// Returns the entry of a flow that restarts without its position.
fn reset(existing: &Flow, lineage: u64, now: Revision) -> Flow {
    let (origin, scopes) = (fresh_origin(existing, lineage, now), existing.scopes_with(ScopeHistory::after_reset));
    Flow { origin, scopes, seek: None, ..restarted(existing) }
}

/// Returns whether users may make this change to a flow that belongs to a transfer. They may move the flow, restart it,
/// replay its rejected records, acknowledge its losses, and force a stop that is already in progress.
fn is_allowed_on_transfer(existing: &Flow, change: &FlowChange) -> bool {
    matches!(
        (change, existing.desired),
        (
            FlowChange::Move { .. }
                | FlowChange::Restart { .. }
                | FlowChange::Replay { .. }
                | FlowChange::Acknowledge { .. },
            _
        ) | (FlowChange::Suspend { force: true }, Desired::Suspended)
            | (FlowChange::Terminate { force: true }, Desired::Terminated)
    )
}

/// Returns the flow's store entry, marked for removal. The removal is forced only if this request sets `force`, even if
/// an earlier stop was forced. A forced stop does not fence the sink, and the removal is the last chance to do so.
pub fn forgotten(existing: &Flow, force: bool) -> Flow {
    Flow { desired: Desired::Terminated, forget: true, force, requested_node: None, ..existing.clone() }
}

/// Returns whether a forced stop is in progress.
fn is_being_forced(seen: FlowAsRead<'_>) -> bool {
    seen.flow.force && seen.flow.desired != Desired::Run && !seen.forced
}

/// Returns the flow's new store entry for a stop request, or `None` if nothing changes.
///
/// If a forced stop is still in progress, it stays forced. If a forced stop has completed, a request without `force`
/// starts a new, normal stop.
fn stopped(seen: FlowAsRead<'_>, desired: Desired, force: bool) -> Option<Flow> {
    let existing = seen.flow;
    let force = force || is_being_forced(seen);
    let is_unchanged = existing.desired == desired && existing.force == force;
    (!is_unchanged).then(|| Flow { desired, force, requested_node: None, ..existing.clone() })
}

/// Writes a flow record, provided that the stored one is still at revision `seen`.
pub fn put_flow(id: &FlowId, seen: Option<Revision>, flow: &Flow) -> Txn {
    as_seen(id, seen).put(keys::flow(id), encode(&flow.marked()))
}

/// Returns a transaction that writes nothing and only checks that the flow record is still at revision `seen`.
pub fn as_seen(id: &FlowId, seen: Option<Revision>) -> Txn {
    Txn::new().guard(super::as_seen(keys::flow(id), seen))
}

/// Sets or clears a node's cordon.
pub fn put_cordon(node: &NodeName, cordon: Option<Cordon>) -> Txn {
    match cordon {
        Some(cordon) => Txn::new().put(keys::cordon(node), encode(&cordon)),
        None => Txn::new().delete(keys::cordon(node)),
    }
}

#[cfg(test)]
mod tests {
    use tenure_document::flow::{Reason, reason::Code};
    use tenure_flow_rules::scope::PositionEffect;

    use super::*;

    fn flow(sink: &str) -> Flow {
        let json = format!(
            r#"{{"id": "a", "source": {{"tcp": {{"address": "h:1"}}}}, "codec": {{"lines": {{}}}}, "sink": {sink}}}"#
        );
        let document: Document = serde_json::from_str(&json).unwrap();
        Flow { origin: 4, ..Flow::new(document) }
    }

    const ONE: &str = r#"{"sqlite": {"path": "x.db", "table": "t"}}"#;
    const OTHER: &str = r#"{"sqlite": {"path": "y.db", "table": "t"}}"#;

    fn running(flow: &Flow) -> FlowAsRead<'_> {
        FlowAsRead { flow, at: Revision(7), is_stopped: false, forced: false, fenced_before: FencedBefore::default() }
    }

    fn apply(existing: &Flow, sink: &str) -> Flow {
        applied(Some(running(existing)), &flow(sink).document, false).unwrap().unwrap().1
    }

    fn change(existing: &Flow, change: &FlowChange) -> Result<Option<Flow>, BackendError> {
        changed(&FlowId::new("a").unwrap(), running(existing), change, 0, Revision(2))
    }

    #[test]
    fn applying_the_same_document_writes_nothing() {
        assert_eq!(applied(Some(running(&flow(ONE))), &flow(ONE).document, false), Ok(None));
    }

    #[test]
    fn resuming_an_incomplete_flow_clears_its_warning_about_unread_pages() {
        let document = |url: &str, ignores: bool| -> Document {
            let source = serde_json::json!({ "http": { "url": url, "ignore_next_link": ignores }, "finite": true });
            let json = format!(r#"{{"id": "a", "source": {source}, "codec": {{"lines": {{}}}}, "sink": {ONE}}}"#);
            serde_json::from_str(&json).unwrap()
        };
        let ended = Flow::new(document("http://h/", false)).ended_incomplete(Reason::new(Code::Incomplete, "unread"));
        for request in [FlowChange::Terminate { force: false }, FlowChange::Resume] {
            let flow = change(&ended, &request).unwrap().unwrap();
            assert_eq!((flow.completed, flow.left_unread), (false, None));
        }
        for ignores in [false, true] {
            let (_, flow) = applied(Some(running(&ended)), &document("http://h/a", ignores), false).unwrap().unwrap();
            assert_eq!((flow.desired, flow.left_unread.is_none()), (Desired::Terminated, ignores));
        }
    }

    #[test]
    fn a_label_change_does_not_keep_a_copy_of_the_old_flow_document() {
        let mut relabelled = flow(ONE).document;
        relabelled.labels.insert("a".into(), "b".into());
        let (effect, kept) = applied(Some(running(&flow(ONE))), &relabelled, false).unwrap().unwrap();
        assert_eq!((effect, kept.former_documents), (ApplyEffect::Updated, vec![]));
    }

    #[test]
    fn a_sink_change_keeps_a_copy_of_the_old_flow_document() {
        let moved = apply(&flow(ONE), OTHER);
        assert_eq!(moved.former_documents, [FormerDocument { document: flow(ONE).document, until: Revision(7) }]);
        let back = apply(&moved, ONE);
        assert_eq!(
            back.former_documents,
            [FormerDocument { document: flow(OTHER).document, until: Revision(7) }],
            "each sink is listed once"
        );

        let suspended = change(&moved, &FlowChange::Suspend { force: false }).unwrap().unwrap();
        assert_eq!(suspended.former_documents, moved.former_documents);
        let id = FlowId::new("a").unwrap();
        let resumed = |is_stopped| {
            changed(&id, FlowAsRead { is_stopped, ..running(&suspended) }, &FlowChange::Resume, 0, Revision(12))
                .unwrap()
                .unwrap()
                .former_documents
        };
        assert_eq!((resumed(false), resumed(true)), (moved.former_documents, vec![]));
    }

    #[test]
    fn a_table_change_does_not_keep_a_copy_of_the_old_flow_document() {
        let moved = apply(&flow(ONE), &ONE.replace("\"t\"", "\"u\""));
        assert_eq!(moved.former_documents, []);
    }

    #[test]
    fn making_a_flow_strict_keeps_a_copy_of_the_old_flow_document() {
        let mut strict = flow(ONE).document;
        strict.supervision.on_lease_loss = Some(tenure_document::flow::OnLeaseLoss::Stop);
        let (_, strict) = applied(Some(running(&flow(ONE))), &strict, false).unwrap().unwrap();
        assert_eq!((strict.origin, strict.former_documents.len()), (4, 1));
    }

    #[test]
    fn a_flow_can_change_its_sink_only_a_limited_number_of_times_without_stopping() {
        let place = |n: usize| ONE.replace("x.db", &format!("{n}.db"));
        let many = (0..MAX_FORMER_DOCUMENTS).fold(flow(ONE), |existing, n| apply(&existing, &place(n)));
        let refused = applied(Some(running(&many)), &flow(OTHER).document, false);
        assert!(
            matches!(&refused, Err(BackendError::WrongState(why)) if why.contains("suspend and resume it first")),
            "{refused:?}"
        );
        assert!(applied(Some(FlowAsRead { is_stopped: true, ..running(&many) }), &flow(OTHER).document, false).is_ok());
    }

    #[test]
    fn a_pending_stop_can_be_upgraded_to_a_forced_stop() {
        let unforced = change(&flow(ONE), &FlowChange::Suspend { force: false }).unwrap().unwrap();
        assert_eq!(change(&unforced, &FlowChange::Suspend { force: false }), Ok(None));
        let forced = change(&unforced, &FlowChange::Suspend { force: true }).unwrap().unwrap();
        assert!(forced.force);
        assert_eq!(change(&forced, &FlowChange::Suspend { force: false }), Ok(None), "the stop was already requested");
        assert!(change(&forced, &FlowChange::Terminate { force: false }).unwrap().unwrap().force);
        assert!(!change(&forced, &FlowChange::Forget { force: false }).unwrap().unwrap().force);
        assert!(!change(&forced, &FlowChange::Resume).unwrap().unwrap().force);
    }

    #[test]
    fn a_forced_or_outdated_stop_record_does_not_prove_that_a_flow_has_stopped() {
        let suspended = change(&flow(ONE), &FlowChange::Suspend { force: true }).unwrap().unwrap();
        let token = tenure_document::token::Token::first(1, 1);
        let stop_record = |forced| {
            let outcome = tenure_control::store_entry::Outcome::Suspended;
            StopRecord { outcome, generation: Revision(7), token, forced }
        };
        assert!(FlowAsRead::new(&suspended, Revision(7), Some(&stop_record(false)), None).is_stopped);
        assert!(!FlowAsRead::new(&suspended, Revision(7), Some(&stop_record(true)), None).is_stopped);
        assert!(
            !FlowAsRead::new(&suspended, Revision(8), Some(&stop_record(false)), None).is_stopped,
            "it was changed since"
        );
    }

    #[test]
    fn a_force_stopped_flow_can_still_be_asked_to_stop_normally() {
        let forced = change(&flow(ONE), &FlowChange::Suspend { force: true }).unwrap().unwrap();
        let force_stopped = FlowAsRead { forced: true, ..running(&forced) };
        let id = FlowId::new("a").unwrap();
        let request = |change| changed(&id, force_stopped, &change, 0, Revision(9)).unwrap();
        assert_eq!(request(FlowChange::Suspend { force: true }), None);
        assert!(!request(FlowChange::Suspend { force: false }).unwrap().force);
        assert!(!request(FlowChange::Terminate { force: false }).unwrap().force);
        assert!(!request(FlowChange::Forget { force: false }).unwrap().force);
    }

    #[test]
    fn an_update_discards_the_documents_of_old_sinks_that_are_already_fenced() {
        let moved = apply(&flow(ONE), OTHER);
        let fenced_before = FencedBefore { before: Revision(8), alone: true };
        let seen = FlowAsRead { at: Revision(9), fenced_before, ..running(&moved) };
        let third = ONE.replace("x.db", "z.db");
        let (_, third) = applied(Some(seen), &flow(&third).document, false).unwrap().unwrap();
        assert_eq!(third.former_documents, [FormerDocument { document: flow(OTHER).document, until: Revision(9) }]);
    }

    #[test]
    fn an_update_that_would_exceed_the_record_size_limit_is_rejected() {
        let mut long = flow(ONE);
        long.document.labels.insert("a".into(), "b".repeat(MAX_RECORD_BYTES));
        let refused = applied(Some(running(&long)), &flow(OTHER).document, false);
        assert!(matches!(refused, Err(BackendError::WrongState(_))), "{refused:?}");
    }

    #[test]
    fn every_position_reset_gets_a_higher_number_even_after_a_store_restore() {
        let once = change(&flow(ONE), &FlowChange::Restart { from_start: true }).unwrap().unwrap();
        assert_eq!((once.origin, once.restarts), (5, 1));
        let restarted = |lineage, now| fresh_origin(&flow(ONE), lineage, Revision(now));
        let [lost, rebuilt] = [restarted(1_000, 90_000), restarted(1_001, 3)];
        assert!(rebuilt > lost, "a new store counts revisions from zero");
        // Unlike a new store, a restored store does not count revisions from zero. Its revisions are derived from the
        // wall clock at the time of the restore. So is its lineage, the first component of its fencing tokens.
        let restored = restarted(2_000, 2_000 * MAX_IDS_PER_SECOND + 7);
        assert!(rebuilt < restored && restored < restarted(2_001, 3));
    }

    /// Returns a flow with a position, a pending seek and a pending replay.
    fn with_requests() -> Flow {
        let mut flow = flow(ONE);
        flow.document.codec = serde_json::from_str(r#"{"ndjson": {"position": "/seq"}}"#).unwrap();
        let sought = change(&flow, &FlowChange::Seek { position: "-5".to_owned() }).unwrap().unwrap();
        change(&sought, &FlowChange::Replay { through: tenure_document::token::Token::first(1, 1) }).unwrap().unwrap()
    }

    #[test]
    fn a_restart_keeps_a_pending_seek_unless_it_restarts_from_the_beginning() {
        let flow = with_requests();
        assert_eq!((flow.seek.as_deref(), flow.replay.is_some(), flow.origin, flow.restarts), (Some("-5"), true, 5, 2));
        let after = |from_start| change(&flow, &FlowChange::Restart { from_start }).unwrap().unwrap();
        assert_eq!((after(false).seek, after(false).replay, after(false).origin), (flow.seek.clone(), None, 5));
        assert_eq!((after(true).seek, after(true).replay, after(true).origin), (None, None, 6));
    }

    #[test]
    fn a_suspended_flow_rejects_a_replay_request_but_accepts_a_seek_request() {
        let suspended = Flow { desired: Desired::Suspended, ..with_requests() };
        let sought = change(&suspended, &FlowChange::Seek { position: "7".to_owned() }).unwrap().unwrap();
        assert_eq!(change(&sought, &FlowChange::Resume).unwrap().unwrap().seek.as_deref(), Some("7"));
        let refused = change(&suspended, &FlowChange::Replay { through: *suspended.replay.clone().unwrap() });
        assert!(refused.unwrap_err().to_string().contains("resume it first"));
    }

    #[test]
    fn an_incompatible_document_update_cancels_a_pending_seek_or_replay() {
        let existing = with_requests();
        let kept = |from: &str, to: &str| {
            let document = serde_json::to_string(&existing.document).unwrap().replace(from, to);
            let (_, flow) =
                applied(Some(running(&existing)), &serde_json::from_str(&document).unwrap(), false).unwrap().unwrap();
            (flow.seek.is_some(), flow.replay.is_some())
        };
        assert_eq!(kept("h:1", "h:2"), (true, true));
        assert_eq!(kept("/seq", "/id"), (false, true));
        assert_eq!(kept(r#""t""#, r#""u""#), (false, true));
        assert_eq!(kept(r#""t""#, r#""T""#), (true, true));
        assert_eq!(kept("x.db", "y.db"), (false, false));
    }

    #[test]
    fn a_terminated_flow_cannot_be_suspended_or_restarted() {
        let ended = Flow { desired: Desired::Terminated, ..flow(ONE) };
        assert!(change(&ended, &FlowChange::Suspend { force: false }).is_err());
        assert!(change(&ended, &FlowChange::Restart { from_start: false }).is_err());
        assert_eq!(change(&ended, &FlowChange::Terminate { force: false }), Ok(None));
    }

    /// Returns a document with a position.
    fn in_table(table: &str) -> Document {
        let mut document = flow(&ONE.replace(r#""t""#, &format!("{table:?}"))).document.into_inner();
        document.codec = serde_json::from_str(r#"{"ndjson": {"position": "/seq"}}"#).unwrap();
        document
    }

    fn moved_to(existing: &Flow, table: &str, keep: bool) -> Flow {
        applied(Some(running(existing)), &in_table(table), keep).unwrap().unwrap().1
    }

    fn effect(flow: &Flow, table: &str, keep: bool) -> Option<PositionEffect> {
        flow.position_change(&in_table(table), keep).map(|change| change.effect)
    }

    #[test]
    fn a_seek_may_invalidate_the_position_saved_for_the_previous_sink_table() {
        let (first, seek) = (Flow::new(in_table("a")), FlowChange::Seek { position: "7".to_owned() });
        let second = moved_to(&first, "b", false);
        assert_eq!(effect(&second, "a", false), Some(PositionEffect::ResumesEarlier));
        for request in [&seek, &FlowChange::Restart { from_start: true }] {
            let finished = Flow { seek: None, ..change(&second, request).unwrap().unwrap() };
            assert_eq!(effect(&finished, "a", false), Some(PositionEffect::MayStartAgain));
            let left_again = moved_to(&moved_to(&finished, "a", false), "b", false);
            assert_eq!(effect(&left_again, "a", false), Some(PositionEffect::ResumesEarlier));
        }
        let left_during_seek = moved_to(&change(&first, &seek).unwrap().unwrap(), "b", false);
        assert_eq!(effect(&left_during_seek, "a", false), Some(PositionEffect::MayStartAgain));
    }

    #[test]
    fn an_update_that_reverts_a_table_change_may_lose_the_position() {
        let mistyped = moved_to(&Flow::new(in_table("a")), "typo", false);
        assert_eq!(effect(&mistyped, "a", true), Some(PositionEffect::MayStartAgain));
        assert_eq!(effect(&mistyped, "b", true), Some(PositionEffect::Kept));
        assert_eq!(moved_to(&mistyped, "a", true).carried(), ["typo /seq"]);
    }

    #[test]
    fn a_suspended_flow_can_carry_its_position_over_to_a_new_table() {
        let renamed = moved_to(&Flow { desired: Desired::Suspended, ..Flow::new(in_table("a")) }, "b", false);
        assert_eq!(effect(&renamed, "b", true), Some(PositionEffect::Kept));
        let kept = moved_to(&renamed, "b", true);
        assert_eq!(kept.carried(), ["b /seq", "a /seq"]);
        assert_eq!(moved_to(&renamed, "c", true).carried(), ["b /seq", "a /seq"]);

        let mistyped = moved_to(&renamed, "typo", false);
        assert_eq!(effect(&mistyped, "b", false), Some(PositionEffect::StartsAgain), "the flow has never run in b");
        assert_eq!(moved_to(&mistyped, "b", true).carried(), ["typo /seq", "b /seq", "a /seq"]);

        let resumed = change(&renamed, &FlowChange::Resume).unwrap().unwrap();
        let sought = change(&renamed, &FlowChange::Seek { position: "7".to_owned() }).unwrap().unwrap();
        for flow in [kept, resumed, sought, moved_to(&renamed, "a", false)] {
            assert_eq!(applied(Some(running(&flow)), &flow.document, true), Ok(None));
        }
    }
}
