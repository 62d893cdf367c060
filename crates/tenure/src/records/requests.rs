//! Turns user requests into changes to flow and cordon records. Each function computes the new record from the existing
//! record and the request. The caller commits the result with the appropriate guards.

use std::sync::Arc;

use tenure_core::{
    cluster_state::{ClusterState, Stored},
    flow::{Document, promise::stops_on_lease_loss, state::answers},
    id::{FlowId, NodeName, Revision},
    record::{Assignment, Cordon, Desired, FORMER_DOCUMENTS_MAX, FencedBefore, Flow, FormerDocument, StopRecord},
};
use tenure_store::{Txn, VALUE_MAX, state::RESTORE_PACE};

use super::{encode, keys};
use crate::api::backend::{ApplyEffect, FlowChange, Refusal};

/// Maximum size of a flow record, in bytes. It leaves room for the inbox order, which contains both the flow and its
/// assignment, to fit in one store value.
const RECORD_MAX: usize = VALUE_MAX - 16 * 1024;

/// A flow record as read from the store, together with the state of its stop.
#[derive(Clone, Copy, Debug)]
pub struct FlowAsRead<'a> {
    /// The flow record.
    pub flow: &'a Flow,
    /// The revision at which the record was last written.
    pub at: Revision,
    /// Whether the flow can no longer write to any sink: a stop was requested, and an unforced stop record confirms it.
    pub at_rest: bool,
    /// Whether the requested stop was completed by force, without the sink's confirmation.
    pub forced: bool,
    /// The earlier writers of the flow that are known to be fenced, according to its assignment.
    pub fenced_before: FencedBefore,
}

impl<'a> FlowAsRead<'a> {
    /// Combines a flow record at revision `at` with the flow's stop record and assignment.
    pub fn new(flow: &'a Flow, at: Revision, verdict: Option<&StopRecord>, has: Option<&Assignment>) -> FlowAsRead<'a> {
        let answer = verdict.filter(|_| flow.desired.outcome().is_some_and(|outcome| answers(verdict, outcome, at)));
        let forced = answer.is_some_and(|verdict| verdict.forced);
        FlowAsRead {
            flow,
            at,
            at_rest: answer.is_some() && !forced,
            forced,
            fenced_before: has.map(|a| a.fenced_before).unwrap_or_default(),
        }
    }

    /// Like `new`, but takes the stop record and assignment from a cluster state. It is safe if the state does not
    /// contain the stop record yet, because the flow is then assumed not to have stopped.
    pub fn within(state: &ClusterState, id: &FlowId, there: &'a Stored<Arc<Flow>>) -> FlowAsRead<'a> {
        let verdict = state.stop_records.get(id).map(|verdict| &verdict.value);
        FlowAsRead::new(&there.value, there.modified, verdict, state.assignments.get(id).map(|a| &*a.value))
    }
}

/// Returns the effect of applying a document and the flow record to write, or `None` if the document is unchanged.
pub fn applied(seen: Option<FlowAsRead<'_>>, document: &Document) -> Result<Option<(ApplyEffect, Flow)>, Refusal> {
    let Some(seen @ FlowAsRead { flow: there, at_rest, .. }) = seen else {
        return Ok(Some((ApplyEffect::Created, Flow::new(document.clone()))));
    };
    if there.transfer.is_some() {
        return Err(Refusal::Transfer);
    }
    if there.forget {
        return Err(Refusal::NotNow(format!(
            "{} is being removed; apply it again once the removal has finished",
            document.id
        )));
    }
    if there.document == *document {
        return Ok(None);
    }
    let former_documents = if at_rest { Vec::new() } else { former_documents(seen, document)? };
    let flow = Flow { document: document.clone(), former_documents, requested_node: None, ..there.clone() };
    if encode(&flow).len() > RECORD_MAX {
        return Err(Refusal::NotNow(format!(
            "the document of {} and the earlier versions kept since its sink changed exceed {RECORD_MAX} \
             bytes in total; suspend and resume it first",
            document.id
        )));
    }
    Ok(Some((ApplyEffect::Updated, flow)))
}

/// Returns the earlier documents that a holder may still be running once the flow's document changes to `next`.
fn former_documents(seen: FlowAsRead<'_>, next: &Document) -> Result<Vec<FormerDocument>, Refusal> {
    let FlowAsRead { flow: there, at, fenced_before, .. } = seen;
    let mut former_documents = there.former_documents.clone();
    former_documents.retain(|form| form.until >= fenced_before.before);
    former_documents.retain(|form| !acts_alike(&form.document, &there.document));
    former_documents.push(FormerDocument { document: there.document.clone(), until: at });
    former_documents.retain(|form| !acts_alike(&form.document, next));
    if former_documents.len() > FORMER_DOCUMENTS_MAX {
        return Err(Refusal::NotNow(format!(
            "the sink of {} has been changed {FORMER_DOCUMENTS_MAX} times since the flow last stopped, and \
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

/// Returns an origin greater than any that a sink may have seen. Revisions only increase within one store, but a
/// replacement store counts from zero again while the sinks keep their old values. The lineage comes from the wall
/// clock, so it keeps the origin increasing in that case.
fn fresh_origin(there: &Flow, lineage: u64, now: Revision) -> u64 {
    let bootstrap = lineage.saturating_mul(RESTORE_PACE);
    let now = if now.0 < bootstrap { bootstrap + now.0 } else { now.0 };
    now.max(there.origin + 1)
}

/// Returns the flow record to write for a requested change, or `None` if the change is already in effect. `lineage` is
/// the cluster's lineage and `now` is a revision of the cluster state.
pub fn changed(
    id: &FlowId,
    seen: FlowAsRead<'_>,
    change: &FlowChange,
    lineage: u64,
    now: Revision,
) -> Result<Option<Flow>, Refusal> {
    let there = seen.flow;
    let not_now = |why: &str| Err(Refusal::NotNow(format!("{id} {why}")));
    if there.transfer.is_some() && !leaves_the_transfer_alone(there, change) {
        return Err(Refusal::Transfer);
    }
    if there.forget && !matches!(change, FlowChange::Forget { .. }) {
        return not_now("is being removed");
    }
    match change {
        FlowChange::Suspend { .. } if there.desired == Desired::Terminated => {
            not_now("has been terminated; resume it first if it should run again")
        }
        FlowChange::Suspend { force } => Ok(stopped(seen, Desired::Suspended, *force)),
        FlowChange::Terminate { force } => Ok(stopped(seen, Desired::Terminated, *force)),
        FlowChange::Resume if there.desired == Desired::Run => Ok(None),
        FlowChange::Resume => {
            let former_documents = if seen.at_rest { Vec::new() } else { there.former_documents.clone() };
            Ok(Some(Flow {
                desired: Desired::Run,
                force: false,
                completed: false,
                former_documents,
                requested_node: None,
                ..there.clone()
            }))
        }
        FlowChange::Restart { .. } | FlowChange::Move { .. } if there.desired != Desired::Run => {
            not_now("is suspended or terminated; resume it first")
        }
        FlowChange::Restart { from_start } => {
            let origin = if *from_start { fresh_origin(there, lineage, now) } else { there.origin };
            Ok(Some(Flow { restarts: there.restarts + 1, origin, requested_node: None, ..there.clone() }))
        }
        // A move request belongs to one revision of the record, and is carried out or skipped with that revision.
        // Repeating the request therefore writes a new record. The caller checks whether the flow is already on the
        // target node.
        FlowChange::Move { to } => Ok(Some(Flow { requested_node: Some(to.clone()), ..there.clone() })),
        FlowChange::Forget { force } if there.forget => Ok(stopped(seen, Desired::Terminated, *force)),
        FlowChange::Forget { force } => Ok(Some(forgotten(there, *force))),
    }
}

/// Returns whether users may make this change to a transfer's flow. They may move it, restart it, and force a stop that
/// is already in progress.
fn leaves_the_transfer_alone(there: &Flow, change: &FlowChange) -> bool {
    matches!(
        (change, there.desired),
        (FlowChange::Move { .. } | FlowChange::Restart { .. }, _)
            | (FlowChange::Suspend { force: true }, Desired::Suspended)
            | (FlowChange::Terminate { force: true }, Desired::Terminated)
    )
}

/// Returns the record of a flow that is marked for removal. An earlier `force` is not carried over, because the stop
/// cannot be requested again once the flow is gone.
pub fn forgotten(there: &Flow, force: bool) -> Flow {
    Flow { desired: Desired::Terminated, forget: true, force, requested_node: None, ..there.clone() }
}

/// Returns whether a forced stop is in progress.
fn is_being_forced(seen: FlowAsRead<'_>) -> bool {
    seen.flow.force && seen.flow.desired != Desired::Run && !seen.forced
}

/// Returns the record to write for a stop request, or `None` if nothing changes. A forced stop that is still in
/// progress stays forced. A stop that was completed by force does not satisfy a later request without `force`.
fn stopped(seen: FlowAsRead<'_>, desired: Desired, force: bool) -> Option<Flow> {
    let there = seen.flow;
    let force = force || is_being_forced(seen);
    let is_so = there.desired == desired && there.force == force;
    (!is_so).then(|| Flow { desired, force, requested_node: None, ..there.clone() })
}

/// Writes a flow record, provided that the stored one is still at revision `seen`.
pub fn put_flow(id: &FlowId, seen: Option<Revision>, flow: &Flow) -> Txn {
    as_seen(id, seen).put(keys::flow(id), encode(flow))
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
        FlowAsRead { flow, at: Revision(7), at_rest: false, forced: false, fenced_before: FencedBefore::default() }
    }

    fn apply(there: &Flow, sink: &str) -> Flow {
        applied(Some(running(there)), &flow(sink).document).unwrap().unwrap().1
    }

    fn change(there: &Flow, change: &FlowChange) -> Result<Option<Flow>, Refusal> {
        changed(&FlowId::new("a").unwrap(), running(there), change, 0, Revision(2))
    }

    #[test]
    fn applying_the_same_document_writes_nothing() {
        assert_eq!(applied(Some(running(&flow(ONE))), &flow(ONE).document), Ok(None));
    }

    #[test]
    fn labels_are_nothing_to_remember() {
        let mut relabelled = flow(ONE).document;
        relabelled.labels.insert("a".into(), "b".into());
        let (effect, kept) = applied(Some(running(&flow(ONE))), &relabelled).unwrap().unwrap();
        assert_eq!((effect, kept.former_documents), (ApplyEffect::Updated, vec![]));
    }

    #[test]
    fn a_sink_that_was_left_is_remembered_until_the_flow_has_stopped() {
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
        let resumed = |at_rest| {
            changed(&id, FlowAsRead { at_rest, ..running(&suspended) }, &FlowChange::Resume, 0, Revision(12))
                .unwrap()
                .unwrap()
                .former_documents
        };
        assert_eq!((resumed(false), resumed(true)), (moved.former_documents, vec![]));
    }

    #[test]
    fn another_table_beside_the_same_fence_is_nothing_to_remember() {
        let moved = apply(&flow(ONE), &ONE.replace("\"t\"", "\"u\""));
        assert_eq!(moved.former_documents, []);
    }

    #[test]
    fn a_flow_that_becomes_strict_is_remembered_as_it_was() {
        let mut strict = flow(ONE).document;
        strict.supervision.on_lease_loss = Some(tenure_core::flow::OnLeaseLoss::Stop);
        let (_, strict) = applied(Some(running(&flow(ONE))), &strict).unwrap().unwrap();
        assert_eq!((strict.origin, strict.former_documents.len()), (4, 1));
    }

    #[test]
    fn sinks_that_were_left_are_not_collected_without_end() {
        let place = |n: usize| ONE.replace("x.db", &format!("{n}.db"));
        let many = (0..FORMER_DOCUMENTS_MAX).fold(flow(ONE), |there, n| apply(&there, &place(n)));
        let refused = applied(Some(running(&many)), &flow(OTHER).document);
        assert!(
            matches!(&refused, Err(Refusal::NotNow(why)) if why.contains("suspend and resume it first")),
            "{refused:?}"
        );
        assert!(applied(Some(FlowAsRead { at_rest: true, ..running(&many) }), &flow(OTHER).document).is_ok());
    }

    #[test]
    fn force_can_be_added_to_a_stop_and_ends_with_it() {
        let patient = change(&flow(ONE), &FlowChange::Suspend { force: false }).unwrap().unwrap();
        assert_eq!(change(&patient, &FlowChange::Suspend { force: false }), Ok(None));
        let forced = change(&patient, &FlowChange::Suspend { force: true }).unwrap().unwrap();
        assert!(forced.force);
        assert_eq!(change(&forced, &FlowChange::Suspend { force: false }), Ok(None), "the stop was already requested");
        assert!(change(&forced, &FlowChange::Terminate { force: false }).unwrap().unwrap().force);
        assert!(!change(&forced, &FlowChange::Forget { force: false }).unwrap().unwrap().force);
        assert!(!change(&forced, &FlowChange::Resume).unwrap().unwrap().force);
    }

    #[test]
    fn what_a_sink_did_not_say_is_not_counted_on() {
        let suspended = change(&flow(ONE), &FlowChange::Suspend { force: true }).unwrap().unwrap();
        let token = tenure_core::token::Token::first(1, 1);
        let verdict = |forced| {
            let outcome = tenure_core::record::Outcome::Suspended;
            StopRecord { outcome, generation: Revision(7), token, forced }
        };
        assert!(FlowAsRead::new(&suspended, Revision(7), Some(&verdict(false)), None).at_rest);
        assert!(!FlowAsRead::new(&suspended, Revision(7), Some(&verdict(true)), None).at_rest);
        assert!(!FlowAsRead::new(&suspended, Revision(8), Some(&verdict(false)), None).at_rest, "it was changed since");
    }

    #[test]
    fn a_stop_that_was_answered_by_force_does_not_answer_a_request_that_asks_without() {
        let forced = change(&flow(ONE), &FlowChange::Suspend { force: true }).unwrap().unwrap();
        let answered = FlowAsRead { forced: true, ..running(&forced) };
        let id = FlowId::new("a").unwrap();
        let asked = |change| changed(&id, answered, &change, 0, Revision(9)).unwrap();
        assert_eq!(asked(FlowChange::Suspend { force: true }), None);
        assert!(!asked(FlowChange::Suspend { force: false }).unwrap().force);
        assert!(!asked(FlowChange::Terminate { force: false }).unwrap().force);
        assert!(!asked(FlowChange::Forget { force: false }).unwrap().force);
    }

    #[test]
    fn what_is_known_to_be_over_is_not_remembered() {
        let moved = apply(&flow(ONE), OTHER);
        let fenced_before = FencedBefore { before: Revision(8), alone: true };
        let seen = FlowAsRead { at: Revision(9), fenced_before, ..running(&moved) };
        let third = ONE.replace("x.db", "z.db");
        let (_, third) = applied(Some(seen), &flow(&third).document).unwrap().unwrap();
        assert_eq!(third.former_documents, [FormerDocument { document: flow(OTHER).document, until: Revision(9) }]);
    }

    #[test]
    fn a_record_stays_within_what_the_store_takes() {
        let mut long = flow(ONE);
        long.document.labels.insert("a".into(), "b".repeat(RECORD_MAX));
        let refused = applied(Some(running(&long)), &flow(OTHER).document);
        assert!(matches!(refused, Err(Refusal::NotNow(_))), "{refused:?}");
    }

    #[test]
    fn a_new_origin_is_above_every_former_one() {
        let once = change(&flow(ONE), &FlowChange::Restart { from_start: true }).unwrap().unwrap();
        assert_eq!((once.origin, once.restarts), (5, 1));
        let restarted = |lineage, now| fresh_origin(&flow(ONE), lineage, Revision(now));
        let [lost, rebuilt] = [restarted(1_000, 90_000), restarted(1_001, 3)];
        assert!(rebuilt > lost, "a new store counts revisions from zero");
        // A restored store does not count from zero. Its revisions continue from the wall clock, like its lineage.
        let restored = restarted(2_000, 2_000 * RESTORE_PACE + 7);
        assert!(rebuilt < restored && restored < restarted(2_001, 3));
    }

    #[test]
    fn a_terminated_flow_is_not_suspended_and_a_stopped_one_is_not_restarted() {
        let ended = Flow { desired: Desired::Terminated, ..flow(ONE) };
        assert!(change(&ended, &FlowChange::Suspend { force: false }).is_err());
        assert!(change(&ended, &FlowChange::Restart { from_start: false }).is_err());
        assert_eq!(change(&ended, &FlowChange::Terminate { force: false }), Ok(None));
    }
}
