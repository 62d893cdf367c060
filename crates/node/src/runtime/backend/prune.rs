//! Removes a catalog's flows whose rows are missing, without waiting for `removals.after` or for an approval.
//!
//! The decision rests on the coordinator's reads of the list, because only the coordinator knows whether another
//! catalog lists a flow. The last of those reads always begins after the request has arrived.

use std::{collections::BTreeMap, time::Duration};

use tenure_control::{
    catalog::{CatalogStatus, MissingRow, Owner, RemovalPlan, Survey},
    store_entry::Flow,
};
use tenure_document::{
    id::{CatalogName, FlowId},
    moment::Moment,
};
use tenure_store::Txn;
use tracing::info;

use super::{MAX_FLOWS_PER_COMMIT, ServerBackend};
use crate::{
    backend::{BackendError, Caller, CatalogBackend, CatalogChange, KeptFlowView, PruneSelection, PruneView},
    read_model::ClusterSnapshot,
    records::{catalogs, join, requests},
};

/// Number of consecutive reads from which a row must be missing. A single read can miss a row that changes during the
/// scan.
const MIN_MISSING_READS: u32 = 2;
/// Maximum time to wait for the reads. It is shorter than the timeout of a worker that relays the request.
const READ_TIMEOUT: Duration = Duration::from_secs(90);
const POLL_INTERVAL: Duration = Duration::from_millis(100);

impl ServerBackend {
    pub(super) async fn prune(
        &self,
        name: &CatalogName,
        selection: &PruneSelection,
        dry_run: bool,
    ) -> Result<PruneView, BackendError> {
        if dry_run {
            return self.preview_prune(name, selection).await;
        }
        let deadline = self.world.now().after(READ_TIMEOUT);
        let mut read = self.read_again(name, deadline).await?;
        let is_confirmed = Evidence::of(&self.read_model.snapshot(), self.world.now(), name, read)?.is_confirmed();
        if !is_confirmed {
            read = self.read_again(name, deadline).await?;
        }
        let (mut removable, mut view) = {
            let snapshot = self.read_model.snapshot();
            Evidence::of(&snapshot, self.world.now(), name, read)?.select(selection, dry_run)
        };
        while !removable.is_empty() {
            match self.write(|snapshot| Evidence::of(snapshot, self.world.now(), name, read)?.removal(&removable)).await
            {
                Ok((count, _)) => {
                    let flows: Vec<String> = removable.drain(..count).map(|id| id.to_string()).collect();
                    info!(catalog = %name, ?flows, "removing flows whose rows are missing, at a user's request");
                    view.flows.extend(flows);
                }
                Err(error) if view.flows.is_empty() => return Err(error),
                Err(error) => view.kept.extend(removable.drain(..).map(|id| kept(&id, error.to_string()))),
            }
        }
        Ok(view)
    }

    /// Lists the flows that would be removed. This server reads the list itself, because a read by the coordinator would
    /// count towards the catalog's own removals.
    async fn preview_prune(&self, name: &CatalogName, selection: &PruneSelection) -> Result<PruneView, BackendError> {
        let catalog = self.read_model.snapshot().records().catalogs.get(name).cloned();
        let catalog = catalog.ok_or_else(|| BackendError::NotFound { kind: "catalog", name: name.to_string() })?;
        let (document, keyring) = (&catalog.value.document, self.keys.for_comparing().await?);
        let listing = self.list(document.clone(), &keyring, false).await;
        let listing = listing.map_err(|error| refusal(name, &unreadable(&error.0)))?;
        let (snapshot, owner) = (self.read_model.snapshot(), Owner { catalog: name.clone(), created: catalog.created });
        let survey = Survey::of(listing, &owner, document.adopt, snapshot.records());
        if survey.rows == 0 && !survey.missing.is_empty() {
            return Err(refusal(name, &empty(name)));
        }
        let known = snapshot.catalog_status(name).map(|(status, _)| &status.missing_rows);
        let plans: BTreeMap<_, _> = known.iter().flat_map(|it| &it.flows).map(|row| (&row.flow, row.plan)).collect();
        let rows = Vec::from_iter(survey.missing.into_iter().map(|flow| {
            let plan = plans.get(&flow).copied().unwrap_or(RemovalPlan::Remove);
            MissingRow { flow, reads: MIN_MISSING_READS, due_in_ms: 0, plan }
        }));
        let missing = rows.iter().map(|row| (&row.flow, row)).collect();
        let (removable, view) =
            Evidence { snapshot: &snapshot, now: self.world.now(), name, missing, unlisted: 0 }.select(selection, true);
        Ok(PruneView { flows: removable.iter().map(FlowId::to_string).collect(), ..view })
    }

    /// Requests a read of the catalog's list and waits for it to finish. Returns the number of the request.
    async fn read_again(&self, name: &CatalogName, deadline: Moment) -> Result<u64, BackendError> {
        self.change_catalog(name.clone(), CatalogChange::Read, Caller::default()).await?;
        let requested = self.read_model.snapshot().records().syncs.get(name).map(|sync| sync.value.reads_requested);
        let read = requested.ok_or_else(|| BackendError::NotFound { kind: "catalog", name: name.to_string() })?;
        while status_after(&self.read_model.snapshot(), name, read).is_none() {
            if self.world.now() > deadline {
                return Err(BackendError::Unavailable(format!(
                    "timed out waiting for the list of {name} to be read; check that `tenure cluster status` shows a \
                     coordinator"
                )));
            }
            self.world.sleep(POLL_INTERVAL).await;
        }
        Ok(read)
    }
}

/// Returns the catalog's status if it reflects the current catalog document and the requested read.
fn status_after<'a>(snapshot: &'a ClusterSnapshot, name: &CatalogName, read: u64) -> Option<&'a CatalogStatus> {
    let ((status, _), catalog) = (snapshot.catalog_status(name)?, snapshot.records().catalogs.get(name)?);
    (status.generation >= catalog.modified && status.reads_completed >= Some(read)).then_some(status)
}

/// The result of a read that is trustworthy enough to remove flows.
struct Evidence<'a> {
    snapshot: &'a ClusterSnapshot,
    now: Moment,
    name: &'a CatalogName,
    missing: BTreeMap<&'a FlowId, &'a MissingRow>,
    /// The number of missing rows that the status counts but does not list.
    unlisted: usize,
}

impl<'a> Evidence<'a> {
    fn of(
        snapshot: &'a ClusterSnapshot,
        now: Moment,
        name: &'a CatalogName,
        read: u64,
    ) -> Result<Evidence<'a>, BackendError> {
        let refuse = |why: &str| Err(refusal(name, why));
        let Some(status) = status_after(snapshot, name, read) else {
            return refuse("the catalog or the coordinator changed during the request; try again");
        };
        if let Some(error) = &status.error {
            return refuse(&unreadable(error));
        }
        let rows = &status.missing_rows;
        if status.rows == 0 && status.missing > 0 {
            return refuse(&empty(name));
        }
        if rows.has_row_without_id {
            return refuse(&format!(
                "a row has no ID, and could belong to any flow; fix the row that `tenure catalog show {name}` reports"
            ));
        }
        let state = snapshot.records();
        let is_unread = |other: &&CatalogName| {
            state.catalogs.get(*other).is_some_and(|catalog| !catalog.value.forget)
                && status_after(snapshot, other, 0).is_none()
        };
        if let Some(other) = state.syncs.keys().find(is_unread) {
            return refuse(&format!("the catalog {other} may list them, and has not been read yet; try again shortly"));
        }
        let missing = rows.flows.iter().map(|row| (&row.flow, row)).collect();
        Ok(Evidence { snapshot, now, name, missing, unlisted: status.missing.saturating_sub(rows.flows.len()) })
    }

    fn is_confirmed(&self) -> bool {
        self.missing.values().all(|row| row.reads >= MIN_MISSING_READS)
    }

    fn owns(&self, flow: &Flow) -> bool {
        self.snapshot.records().owner_of(flow).is_some_and(|owner| owner.catalog == *self.name)
    }

    /// Returns the reason why the flow must not be removed, if there is one.
    fn objection(&self, id: &FlowId) -> Option<&'static str> {
        let Some(flow) = self.snapshot.records().flows.get(id).filter(|flow| self.owns(&flow.value)) else {
            return Some("the catalog has no flow with this ID");
        };
        match self.missing.get(id) {
            _ if flow.value.forget => None,
            Some(row) if row.plan == RemovalPlan::HandOver => {
                Some("another catalog lists the flow, and will take it over")
            }
            Some(row) if row.reads < MIN_MISSING_READS => Some("its row was in the list a moment ago; try again"),
            Some(_) if self.snapshot.has_backlog(self.now, id) => Some(
                "it has a backlog; wait until the sink has stored it, or discard it with `tenure flow terminate --force`",
            ),
            Some(_) => None,
            None if self.unlisted > 0 => Some("its row is in the list, or is not among the missing rows examined"),
            None => Some("its row is in the list; delete the row first"),
        }
    }

    /// Returns the selected flows that may be removed, and a result that lists the other selected flows.
    fn select(&self, selection: &PruneSelection, dry_run: bool) -> (Vec<FlowId>, PruneView) {
        let flows = self.snapshot.records().flows.iter().filter(|(_, flow)| self.owns(&flow.value));
        let selected: Vec<&FlowId> = match selection {
            PruneSelection::All => self.missing.keys().copied().collect(),
            PruneSelection::Flows(ids) => ids.iter().collect(),
            PruneSelection::Labelled(labels) => {
                flows.filter(|(_, flow)| labels.matches(&flow.value.document.labels)).map(|(id, _)| id).collect()
            }
        };
        let mut view =
            PruneView { name: self.name.to_string(), dry_run, unexamined: self.unlisted, ..PruneView::default() };
        let mut removable = Vec::new();
        for id in selected {
            match self.objection(id) {
                Some(why) => view.kept.push(kept(id, why.to_owned())),
                None => removable.push(id.clone()),
            }
        }
        (removable, view)
    }

    /// Builds the transaction that removes as many of the first `flows` as fit, and returns their number with it.
    fn removal(&self, flows: &[FlowId]) -> Result<(usize, Txn), BackendError> {
        let state = self.snapshot.records();
        let (mut count, mut txn) = (0, catalogs::guarded_txn(state, self.name));
        for id in flows.iter().take(MAX_FLOWS_PER_COMMIT) {
            // The catalog itself may have removed the flow in the meantime.
            if let Some(flow) = state.flows.get(id).filter(|flow| !flow.value.forget) {
                if let Some(why) = self.objection(id) {
                    return Err(BackendError::WrongState(format!("{id} changed during the request: {why}")));
                }
                let one = requests::put_flow(id, Some(flow.modified), &requests::forgotten(&flow.value, false));
                if count > 0 && !txn.has_room_for(&one) {
                    break;
                }
                join(&mut txn, &one);
            }
            count += 1;
        }
        Ok((count, txn))
    }
}

fn refusal(name: &CatalogName, why: &str) -> BackendError {
    BackendError::WrongState(format!("cannot remove flows of {name}: {why}"))
}

fn unreadable(error: &str) -> String {
    format!("the list cannot be read, so it is unknown which rows are missing: {error}")
}

fn empty(name: &CatalogName) -> String {
    format!(
        "the list is empty, which may be a fault of its source; if you intend to remove all flows, run `tenure catalog \
         rm {name} --with-flows`"
    )
}

fn kept(id: &FlowId, why: String) -> KeptFlowView {
    KeptFlowView { flow: id.to_string(), why }
}
