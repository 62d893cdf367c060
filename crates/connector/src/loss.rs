//! Reports lost records. Every known loss passes through [`LossReport::send`].
//!
//! The gap ledger is the source of the warning `records_missing` and of its metrics, which therefore survive moves and
//! restarts. The node reads the ledger again once the gap is stored.

use std::sync::Arc;

use tenure_document::moment::Moment;
use tenure_flow_rules::{
    gap::{PrecedingRecord, RecordLoss},
    grant::Grant,
};
use tracing::warn;

use crate::{
    gauge::Gauge,
    sink::{archive::Archive, ledger::Ledger},
};

/// The flow that has lost records, and the receivers of the report.
pub struct LossReport<'a> {
    /// The grant under which the loss was found.
    pub grant: &'a Grant,
    /// The sequence number of the flow's last batch.
    pub seq: u64,
    /// The time that the loss gets in the ledger.
    pub at: Moment,
    /// The ledger of the flow's sink, if it has one.
    pub ledger: Option<&'a Ledger>,
    /// The gauge of the flow's run, if the loss was found by a pipeline.
    pub gauge: Option<&'a Arc<Gauge>>,
    /// Reads the flow's earlier gaps. It is needed only for a loss that belongs to one of them.
    pub archive: Option<Arc<dyn Archive>>,
    /// The record from which a backfill would fetch the lost ones.
    pub preceding: Option<PrecedingRecord>,
}

impl LossReport<'_> {
    /// Logs the loss, raises the flow's warning, and queues the gap for the ledger.
    pub fn send(self, loss: RecordLoss) {
        let LossReport { grant, seq, at, ledger, gauge, archive, preceding } = self;
        warn!(flow = %grant.flow, records = loss.count, cause = loss.detail.as_str(), "records are missing");
        if let Some((gauge, warning)) = gauge.zip(loss.warning()) {
            gauge.set_loss(at, warning);
        }
        let Some(ledger) = ledger else { return };
        let event = loss.into_event(seq, at).preceded_by(preceding);
        match (gauge, archive) {
            (Some(gauge), Some(archive)) => ledger.revise(grant, event, gauge, archive),
            (Some(gauge), None) => ledger.record_loss(grant, event, gauge),
            (None, _) => ledger.record(grant, event),
        }
    }
}
