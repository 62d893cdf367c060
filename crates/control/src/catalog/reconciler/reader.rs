//! Reads one catalog on the coordinator. The reader schedules reads of the catalog's rows, decides whether to accept
//! each result, and reports the catalog's status. It is dropped when this server stops being the coordinator.

use std::{collections::BTreeMap, sync::Arc, time::Duration};

use tenure_document::{
    catalog::{ListError, MIN_READ_INTERVAL},
    id::{FlowId, Revision},
    moment::Moment,
    release::unread_catalog,
};

use super::{CatalogCase, Effect, Input, ListReaderId};
use crate::{
    catalog::{Catalog, CatalogStatus, Listing, Owner, Survey, removals::Removals, status::MAX_LISTED},
    cluster_state::Stored,
    coordinator::{BatchResult, Leadership},
};

/// Delay before retrying after a commit that failed or whose outcome is unknown.
const COMMIT_RETRY_DELAY: Duration = Duration::from_millis(500);
/// Interval between status reports. The status is also reported after each read.
const REPORT_INTERVAL: Duration = Duration::from_secs(1);
/// Maximum delay before a failed read is retried, however long the catalog's `every` is.
const MAX_READ_RETRY_DELAY: Duration = Duration::from_secs(30);

#[derive(Debug)]
pub(super) struct Reader {
    pub(super) id: ListReaderId,
    pub(super) leadership: Leadership,
    pub(super) generation: Revision,
    pub(super) owner: Owner,
    /// The flow changes that are still needed to match the catalog's rows, as of the last accepted read.
    pub(super) survey: Survey,
    pub(super) removals: Removals,
    /// The changed flows that were last chosen for a commit, in order of ID.
    pub(super) last_changes: Vec<FlowId>,
    /// When the last accepted read finished.
    pub(super) read_at: Option<Moment>,
    /// When all changes of each wave were first seen in the store, by the revision at which the wave was planned.
    pub(super) written_at: BTreeMap<Revision, Moment>,
    /// The start of the current one-hour window in which flow removals are counted.
    pub(super) hour_at: Moment,
    /// Whether the catalog is being removed together with its flows. It is then no longer read.
    is_tearing_down: bool,
    reading: Reading,
    writing: Writing,
    /// The number of reads that users had requested when the latest read began. When that read finishes, this value is
    /// copied to `reads_completed`.
    reads_requested: u64,
    reads_completed: Option<u64>,
    /// When the last read of the catalog's rows finished. If the read was not accepted, `error` holds the reason.
    ended_at: Moment,
    pub(super) error: Option<String>,
    report_at: Moment,
}

#[derive(Debug)]
enum Reading {
    Next(Moment),
    UnderWay,
    /// The read of the catalog's rows has finished. The rows are compared with the existing flows once no commit is in
    /// flight.
    Ended(Result<Listing, ListError>),
}

#[derive(Clone, Copy, Debug)]
enum Writing {
    Next(Moment),
    UnderWay,
    /// The commit succeeded at this revision, but the cluster state does not include it yet.
    Done(Revision),
}

impl Reader {
    pub(super) fn new(id: ListReaderId, now: Moment, leadership: Leadership, catalog: &Stored<Arc<Catalog>>) -> Reader {
        Reader {
            id,
            leadership,
            generation: catalog.modified,
            owner: catalog.owner(),
            survey: Survey::default(),
            removals: Removals::default(),
            last_changes: Vec::new(),
            read_at: None,
            written_at: BTreeMap::new(),
            hour_at: now,
            is_tearing_down: catalog.value.forget,
            reading: Reading::Next(now),
            writing: Writing::Next(now),
            reads_requested: 0,
            reads_completed: None,
            ended_at: now,
            error: None,
            report_at: now,
        }
    }

    pub(super) fn awaits(&self) -> Option<Revision> {
        if let Writing::Done(at) = self.writing { Some(at) } else { None }
    }

    /// True if the most recent read of the catalog's rows was accepted.
    pub(super) fn is_current(&self) -> bool {
        self.read_at.is_some() && self.error.is_none()
    }

    pub(super) fn is_in_first_read(&self) -> bool {
        self.reads_completed.is_none() && !self.is_tearing_down
    }

    pub(super) fn handle(&mut self, now: Moment, input: Input) {
        match input {
            Input::Tick => (),
            Input::Read(_, read) => self.reading = Reading::Ended(read),
            Input::CommitFinished(_, BatchResult::Done(at)) => self.writing = Writing::Done(at),
            // Retrying the same changes is safe, because the commit fails if any store entry that it updates has
            // changed in the meantime.
            Input::CommitFinished(..) => self.writing = Writing::Next(now.after(COMMIT_RETRY_DELAY)),
            Input::Unwritable(_, row) => {
                self.survey.reject_row(row);
                self.writing = Writing::Next(now);
            }
        }
    }

    pub(super) fn step(&mut self, case: CatalogCase<'_>, effects: &mut Vec<Effect>) {
        let CatalogCase { now, known, catalog, sync, .. } = case;
        if self.awaits().is_some_and(|at| at <= known.at) {
            self.writing = Writing::Next(now);
        }
        if let Writing::Next(at) = self.writing {
            self.take_read(case);
            self.track_owners(case);
            self.time_waves(case);
            // Do not write while any node runs a release that is too old for this catalog. If such a node rewrote a
            // flow, it would drop the `owner` field that links the flow to its catalog. It also could not decrypt
            // sealed secrets.
            let may_write = at <= now && unread_catalog(&catalog.value.document, known.state.versions()).is_none();
            if may_write && let Some(commit) = self.decide(case) {
                self.writing = Writing::UnderWay;
                effects.push(Effect::Commit(self.id, commit));
            }
        }
        let is_requested =
            sync.reads_requested != self.reads_requested && now.since(self.ended_at) >= MIN_READ_INTERVAL.0;
        // Do not read the catalog's rows while flows are being created. Reading a large catalog again would delay the
        // new flows and keep two copies of the rows in memory.
        let is_creating = !self.survey.new.is_empty() && !matches!(self.writing, Writing::Next(_));
        if !catalog.value.forget
            && !is_creating
            && matches!(self.reading, Reading::Next(at) if at <= now || is_requested)
        {
            (self.reading, self.reads_requested) = (Reading::UnderWay, sync.reads_requested);
            effects.push(Effect::Read(self.id, Arc::clone(&catalog.value)));
        }
        if self.report_at <= now {
            self.report_at = now.after(REPORT_INTERVAL);
            effects.push(Effect::Report(self.status(case)));
        }
    }

    fn take_read(&mut self, CatalogCase { now, known, catalog, sync, .. }: CatalogCase<'_>) {
        let document = &catalog.value.document;
        let read = match std::mem::replace(&mut self.reading, Reading::Next(now.after(document.every.0))) {
            Reading::Ended(read) => read,
            other @ (Reading::Next(_) | Reading::UnderWay) => return self.reading = other,
        };
        (self.reads_completed, self.ended_at, self.report_at) = (Some(self.reads_requested), now, now);
        let survey = match read {
            Ok(listing) => Survey::of(listing, &self.owner, document.adopt, known.state),
            Err(ListError(why)) => {
                self.reading = Reading::Next(now.after(document.every.0.min(MAX_READ_RETRY_DELAY)));
                return self.error = Some(why);
            }
        };
        self.error = survey.rejection().or_else(|| survey.misreading(sync, known.state));
        if self.error.is_some() {
            return (self.survey.bad, self.survey.notices) = (survey.bad, survey.notices);
        }
        self.removals.read(now, &survey, document.removals);
        (self.survey, self.read_at) = (survey, Some(now));
        self.last_changes.clear();
    }

    fn status(&self, case: CatalogCase<'_>) -> CatalogStatus {
        let CatalogCase { now, known, catalog, sync, .. } = case;
        let (failed_waves, held_changes) = self.failed_waves(case);
        let mut failed_waves = failed_waves.into_iter();
        let older = unread_catalog(&catalog.value.document, known.state.versions()).map(|unread| unread.to_string());
        let next_read = if let Reading::Next(at) = self.reading { at.max(now) } else { now };
        CatalogStatus {
            catalog: self.owner.catalog.clone(),
            leadership: self.leadership.created(),
            generation: self.generation,
            reads_completed: self.reads_completed,
            read_age_ms: self.read_at.map(|at| now.since(at).as_millis() as u64),
            error: older.or_else(|| self.error.clone()),
            rows: self.survey.rows,
            bad_rows: self.survey.bad.len(),
            bad: self.survey.bad.iter().take(MAX_LISTED).cloned().collect(),
            notices: self.survey.notices.clone(),
            to_create: self.survey.new.len(),
            to_change: self.survey.changed.len(),
            missing: self.removals.missing(),
            held_removals: self.removals.held(sync, catalog.value.document.removals),
            pending_wave: self.pending_wave(case),
            failed_wave: failed_waves.next(),
            earlier_failed_waves: failed_waves.collect(),
            harmed_flows: self.harmed_flows(case),
            held_changes,
            missing_rows: self.removals.forecast(now, next_read, sync, &catalog.value.document),
        }
    }
}
