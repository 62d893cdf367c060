//! Imports the registrations of control planes. They share one store entry, so they are merged in one commit.

use tenure_control::control_plane::registry::{ControlPlaneRegistry, MAX_CONTROL_PLANES};
use tenure_store::Txn;

use super::{Backups, MAX_ATTEMPTS};
use crate::{
    backend::{
        BackendError,
        backup::{ImportConflict, ImportCounts},
    },
    records::{control_planes, keys},
};

/// The effect of importing registrations, and the transaction that creates the missing ones.
#[derive(Default)]
struct MergePlan {
    counts: ImportCounts,
    conflicts: Vec<ImportConflict>,
    txn: Option<Txn>,
}

impl Backups {
    /// Rejects the import if the cluster has no room for its registrations.
    pub(super) async fn check_control_planes(&self, imported: &ControlPlaneRegistry) -> Result<(), BackendError> {
        self.plan_merge(imported).await.map(drop)
    }

    /// Adds the registrations that the cluster lacks. An existing registration is never replaced.
    pub(super) async fn write_control_planes(
        &self,
        imported: &ControlPlaneRegistry,
    ) -> Result<(ImportCounts, Vec<ImportConflict>), BackendError> {
        for _ in 0..MAX_ATTEMPTS {
            let MergePlan { counts, conflicts, txn } = self.plan_merge(imported).await?;
            let Some(txn) = txn else { return Ok((counts, conflicts)) };
            match self.commit(txn).await {
                Err(BackendError::Raced) => (),
                outcome => return outcome.map(|_| (counts, conflicts)),
            }
        }
        Err(BackendError::Raced)
    }

    async fn plan_merge(&self, imported: &ControlPlaneRegistry) -> Result<MergePlan, BackendError> {
        let mut plan = MergePlan::default();
        if imported.planes.is_empty() {
            return Ok(plan);
        }
        let seen = self.read(vec![keys::CONTROL_PLANES.into()]).await?;
        let mut merged = control_planes::registry(&seen)?;
        for (id, record) in &imported.planes {
            match merged.planes.get(id) {
                Some(existing) if existing == record => plan.counts.unchanged += 1,
                Some(_) => plan.conflicts.push(ImportConflict {
                    kind: "control plane".to_owned(),
                    name: id.clone(),
                    difference: "registration".to_owned(),
                }),
                None => {
                    merged.planes.insert(id.clone(), record.clone());
                    plan.counts.created += 1;
                }
            }
        }
        let txn = control_planes::put(&seen, &merged);
        if merged.planes.len() > MAX_CONTROL_PLANES || txn.validation_error().is_some() {
            return Err(BackendError::WrongState(format!(
                "the cluster has no room for the export's control planes, because at most {MAX_CONTROL_PLANES} can be \
                 registered; remove some from the export, or with DELETE /controlplanes/ID"
            )));
        }
        plan.txn = (plan.counts.created > 0).then_some(txn);
        Ok(plan)
    }
}
