//! Reports objects that someone else has removed or replaced.

use tenure_connector::loss::LossReport;
use tenure_document::flow::{Reason, reason::Code};
use tenure_flow_rules::{
    files::{FileCommit, StagedFile},
    gap::{LossCause, RecordLoss},
    grant::Grant,
};
use tracing::warn;

use super::handle::FlowFiles;

impl FlowFiles {
    /// Reports that neither the `file` of a committed `state` nor its upload exists.
    pub(super) fn report_missing(&self, grant: &Grant, state: &FileCommit, file: &StagedFile) {
        let remedy = file.follows.as_deref().filter(|position| !position.is_empty());
        let remedy =
            remedy.map(|position| format!(", and `tenure flow seek` to position {position:?} reads them again"));
        let why = format!(
            "the file was committed, but neither it nor its upload exists; unless the file was loaded or has expired, \
             the store has discarded the upload and its records are missing{}",
            remedy.unwrap_or_default()
        );
        let notice = self.hub.store.error(Code::FileMissing, &file.name, why);
        let (position_before, position_after) = (file.follows.clone(), state.position.clone());
        let (cause, detail, ledger) = (LossCause::MissingFile, notice.detail.clone(), Some(&self.hub.ledger));
        let report = LossReport {
            grant,
            seq: state.seq,
            at: self.hub.world.now(),
            ledger,
            gauge: None,
            archive: None,
            preceding: None,
        };
        report.send(RecordLoss { cause, count: None, detail, position_before, position_after });
        self.notify(notice);
    }

    /// Reports that the state object was deleted or replaced, and has been restored from `source`.
    pub(super) fn report_restored_state(&self, source: &str) {
        let why = format!(
            "the flow's state was deleted or replaced with an older copy, and has been restored from {source}; keep \
             loaders, expiry rules and copy jobs away from `_tenure/`, or records can be stored twice"
        );
        let notice = self.hub.store.error(Code::StateRestored, &self.log().state_name(), why);
        warn!(flow = %self.log().flow, reason = %notice, "an object of the flow is missing in S3; the flow continues");
        self.notify(notice);
    }

    fn notify(&self, notice: Reason) {
        let mut notices = self.notices.lock();
        notices.retain(|it| it.code != notice.code);
        notices.push(notice);
    }
}
