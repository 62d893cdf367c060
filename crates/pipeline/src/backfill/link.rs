//! The connection between a flow's writer and its filler.

use std::{
    sync::Arc,
    task::{Context, Poll},
    time::Duration,
};

use parking_lot::Mutex;
use tenure_codec::record::{Batch, Position};
use tenure_document::moment::Moment;
use tokio::sync::{Notify, mpsc, oneshot};

/// Skipped numbers are reported at most this long after the commit of the record that follows them.
const SKIP_REPORT_PERIOD: Duration = Duration::from_secs(30);

/// A page, and the receiver of its sequence number.
type PageWrite = (Batch, oneshot::Sender<u64>);

/// A record of the feed that is stored.
#[derive(Clone, Default)]
pub(crate) struct StoredRecord {
    pub(crate) position: Option<Position>,
    /// When it arrived, in microseconds since 1970.
    pub(crate) arrived: i64,
}

#[derive(Default)]
struct Progress {
    /// The sequence number of the last batch.
    seq: u64,
    latest: Option<StoredRecord>,
    /// Whether the filler waits for the next record.
    is_awaited: bool,
}

/// The writer's end. Dropping it ends the filler.
pub(crate) struct BackfillLink {
    pages: mpsc::Receiver<PageWrite>,
    /// The number of records in the page that is being written, and the receiver of its sequence number.
    writing: Option<(usize, oneshot::Sender<u64>)>,
    progress: Arc<Mutex<Progress>>,
    changes: Arc<Notify>,
    /// When the latest decoded record arrived, and the latest one of the batch in flight.
    arrivals: [i64; 2],
    /// Two records that were stored at least [`SKIP_REPORT_PERIOD`] apart, and when the later one was.
    earlier: Option<([StoredRecord; 2], Moment)>,
    start_position: Option<Position>,
}

/// The filler's end.
pub(super) struct WriterLink {
    pages: mpsc::Sender<PageWrite>,
    progress: Arc<Mutex<Progress>>,
    /// Notified when the flow's gaps may have changed, or an awaited record is stored.
    pub(super) changes: Arc<Notify>,
}

/// Creates both ends, for a writer that continues after the batch `seq` and its position.
pub(super) fn link(seq: u64, start_position: Option<Position>) -> (BackfillLink, WriterLink) {
    let ((sender, pages), changes) = (mpsc::channel(1), Arc::new(Notify::new()));
    let progress = Arc::new(Mutex::new(Progress { seq, ..Progress::default() }));
    let filler = WriterLink { pages: sender, progress: Arc::clone(&progress), changes: Arc::clone(&changes) };
    (BackfillLink { pages, writing: None, progress, changes, arrivals: [0; 2], earlier: None, start_position }, filler)
}

impl BackfillLink {
    /// Returns a page that must be written now. Call this only while no write is in flight.
    pub(crate) fn poll_page(&mut self, cx: &mut Context<'_>) -> Option<Batch> {
        let Poll::Ready(Some((batch, done))) = self.pages.poll_recv(cx) else { return None };
        self.writing = Some((batch.rows.len() + batch.rejected.len(), done));
        Some(batch)
    }

    pub(crate) fn is_writing(&self) -> bool {
        self.writing.is_some()
    }

    /// Notes the commit of the batch `seq`. Returns its number of records if it was a page.
    pub(crate) fn committed(&mut self, seq: u64) -> Option<usize> {
        self.progress.lock().seq = seq;
        let (records, done) = self.writing.take()?;
        done.send(seq).unwrap_or_default();
        Some(records)
    }

    /// Notes that records of the feed were decoded, the last of which `arrived` at this wall-clock time.
    pub(crate) fn note_decoded(&mut self, arrived: i64, now: Moment) {
        self.arrivals[0] = arrived;
        let first = || StoredRecord { position: self.start_position.clone(), arrived };
        self.earlier.get_or_insert_with(|| ([first(), first()], now));
    }

    /// Notes that the decoded records are being written.
    pub(crate) fn note_submitted(&mut self) {
        self.arrivals[1] = self.arrivals[0];
    }

    /// Notes that those records are stored, and that the sink has this position.
    pub(crate) fn note_stored(&mut self, position: Option<&Position>, now: Moment) {
        let record = StoredRecord { position: position.cloned(), arrived: self.arrivals[1] };
        if let Some((records, at)) = self.earlier.as_mut().filter(|(_, at)| now.since(*at) >= SKIP_REPORT_PERIOD) {
            records.swap(0, 1);
            (records[1], *at) = (record.clone(), now);
        }
        let mut progress = self.progress.lock();
        progress.latest = Some(record);
        if std::mem::take(&mut progress.is_awaited) {
            self.changes.notify_one();
        }
    }

    /// Returns when the latest stored record of this writer arrived.
    pub(crate) fn latest_arrival(&self) -> Option<i64> {
        self.progress.lock().latest.as_ref().map(|record| record.arrived)
    }

    /// Returns a record that precedes all skipped numbers that are not reported yet.
    pub(crate) fn record_before_skips(&self) -> Option<&StoredRecord> {
        self.earlier.as_ref().map(|(records, _)| &records[0])
    }
}

impl WriterLink {
    /// Commits a page, and returns its sequence number. Never completes if the write fails, which ends the filler.
    pub(super) async fn commit(&self, batch: Batch) -> u64 {
        let (done, committed) = oneshot::channel();
        match (self.pages.send((batch, done)).await, committed.await) {
            (Ok(()), Ok(seq)) => seq,
            _ => std::future::pending().await,
        }
    }

    /// Returns a future that completes when the writer has ended.
    pub(super) fn closed(&self) -> impl Future<Output = ()> + use<> {
        let pages = self.pages.clone();
        async move { pages.closed().await }
    }

    pub(super) fn seq(&self) -> u64 {
        self.progress.lock().seq
    }

    /// Passes the latest stored record to `decide`. If that returns true, the next one notifies `changes`.
    pub(super) fn with_latest_record(&self, decide: impl FnOnce(Option<&StoredRecord>) -> bool) {
        let mut progress = self.progress.lock();
        progress.is_awaited = decide(progress.latest.as_ref());
    }
}
