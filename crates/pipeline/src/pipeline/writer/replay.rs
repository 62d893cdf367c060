//! Replays a flow's rejected records, in batches that alternate with those of the feed.
//!
//! Each batch is written under the flow's fence, and deletes the records that it replays in the same transaction. The
//! next records are read only after that commit. A holder that takes over therefore finds exactly the records that
//! remain. The feed is written while the next records are being read.

use std::{
    sync::{Arc, atomic::Ordering},
    task::{Context, Poll},
    time::Duration,
};

use futures_util::future::{BoxFuture, OptionFuture};
use tenure_codec::{
    decoder::Replayer,
    record::{Batch, Rejected},
};
use tenure_connector::{
    sink::archive::{Archive, MAX_REJECTED_READ_BYTES, RejectedOrder, StoredRejected},
    source::{SourceSecrets, sealed_records},
};
use tenure_document::{
    flow::{Reason, reason::Code},
    moment::Moment,
    token::Token,
};
use tenure_flow_rules::supervisor::Exit;
use tenure_system::keyring::KeySource;
use tracing::{info, warn};

use super::{FeedStage, Parts, Writer};

/// Number of rejected records that one transaction replays. It is small because the feed waits for the transaction,
/// and a sink needs a trial insert for each row that the table rejects again.
const REPLAY_BATCH_RECORDS: usize = 64;
/// Delay before the rejected records are read again after an error.
const READ_RETRY_DELAY: Duration = Duration::from_secs(5);

/// A replay in progress.
pub(in crate::pipeline) struct RejectedReplay {
    archive: Arc<dyn Archive>,
    replayer: Replayer,
    /// Whether `replayer` is for the records of a backfill.
    is_of_backfill: bool,
    /// Records that were rejected under a higher token are not replayed.
    through: Token,
    step: ReplayStep,
    has_committed: bool,
    /// When the replay began to delay the flow's next HTTP request.
    alone_since: Option<Moment>,
}

/// The next records of a replay.
struct Page {
    /// Each record as it is stored, and one copy of it as the flow has received it.
    records: Vec<(StoredRejected, Rejected)>,
    /// The secrets in those copies.
    secrets: SourceSecrets,
}

enum ReplayStep {
    Reading(BoxFuture<'static, Result<Page, Reason>>),
    Pausing(BoxFuture<'static, ()>),
    /// The batch is ready. The number counts its filtered records.
    Ready(Box<Batch>, u64),
    Writing {
        records: usize,
        filtered: u64,
    },
}

impl RejectedReplay {
    fn start(parts: &Parts, through: Token) -> Option<Box<RejectedReplay>> {
        let Some(archive) = parts.sink.archive() else {
            parts.gauge.is_replay_done.store(true, Ordering::Relaxed);
            return None;
        };
        let (step, replayer) = (read(&*archive, parts), Replayer::new(&parts.spec));
        Some(Box::new(RejectedReplay {
            archive,
            replayer,
            is_of_backfill: false,
            through,
            step,
            has_committed: false,
            alone_since: None,
        }))
    }

    fn decode(&mut self, Page { records, secrets }: Page, parts: &Parts) -> Option<ReplayStep> {
        let (mut batch, mut replayed, mut filtered) = (Batch::default(), Vec::new(), 0);
        let mut remainder = None;
        // All records of a batch have the same origin, because the table's rejections are marked by batch.
        let is_of_backfill =
            records.iter().find(|it| it.0.token <= self.through).is_some_and(|it| it.1.is_of_backfill());
        if std::mem::replace(&mut self.is_of_backfill, is_of_backfill) != is_of_backfill {
            let history = parts.spec.history_format().filter(|_| is_of_backfill);
            self.replayer = Replayer::new(history.as_ref().unwrap_or(&parts.spec));
        }
        for (StoredRejected { id, mut record, at, token }, exact) in records {
            if token > self.through || is_full(&batch) || exact.is_of_backfill() != is_of_backfill {
                continue;
            }
            self.replayer.set_rejection_time(at.saturating_mul(1_000));
            let rejected = batch.rejected.len();
            let left = self.replay_copies(&exact, record.count(), &mut batch, &mut filtered);
            batch.rejected[rejected..].iter_mut().for_each(|again| again.revert_if_too_large(&record));
            replayed.push(id);
            if left > 0 {
                record.set_count(left);
                record.keep_token(token);
                remainder = Some(record);
            }
        }
        if is_of_backfill || secrets.values().next().is_some() {
            let guard = sealed_records::guard(secrets, parts.record_keys());
            let guard = if is_of_backfill { sealed_records::guard_of_backfill(guard) } else { guard };
            batch.rejected.iter_mut().filter(|record| record.sealed().is_none()).for_each(|record| guard(record));
            batch.rows.guard_rejections(guard);
        }
        batch.rejected.extend(remainder);
        (!replayed.is_empty())
            .then(|| ReplayStep::Ready(Box::new(Batch { replayed: replayed.into(), ..batch }), filtered))
    }

    /// Replays `count` copies of a record. Returns the number of copies that do not fit into the batch.
    fn replay_copies(&mut self, record: &Rejected, count: u64, batch: &mut Batch, filtered: &mut u64) -> u64 {
        for left in (0..count).rev() {
            let (rows, rejected) = (batch.rows.len(), batch.rejected.len());
            let excluded = self.replayer.replay(record.clone(), batch) as u64;
            if batch.rows.len() == rows {
                // The other copies would have the same result.
                batch.rejected[rejected..].iter_mut().for_each(|again| again.set_count(left + 1));
                *filtered += excluded * (left + 1);
                return 0;
            }
            *filtered += excluded;
            if is_full(batch) {
                return left;
            }
        }
        0
    }
}

fn is_unconverted(record: &Rejected) -> bool {
    record.awaits_conversion() && !record.is_of_backfill()
}

fn is_full(batch: &Batch) -> bool {
    batch.rows.len() >= REPLAY_BATCH_RECORDS || batch.rows.weight() >= MAX_REJECTED_READ_BYTES
}

fn read(archive: &dyn Archive, parts: &Parts) -> ReplayStep {
    let reading = archive.rejected(&parts.grant.flow, RejectedOrder::OldestFirst, REPLAY_BATCH_RECORDS);
    let (opener, spec) = (Arc::clone(&parts.opener), Arc::clone(&parts.spec));
    ReplayStep::Reading(Box::pin(async move {
        let (stored, mut secrets) = (reading.await?, SourceSecrets::default());
        let keys = opener.keys().filter(|_| stored.iter().any(|it| it.record.sealed().is_some()));
        let keys = OptionFuture::from(keys.map(KeySource::load_record_keys)).await.transpose();
        let keys =
            keys.map_err(|why| Reason::new(Code::SecretMissing, format!("cannot read the cluster's keys: {why}")))?;
        let with_exact = |stored: StoredRejected| {
            let restored = keys.as_ref().and_then(|keys| sealed_records::restore(&stored.record, keys, &mut secrets));
            let mut exact = restored.unwrap_or_else(|| stored.record.clone());
            exact.set_count(1);
            (stored, exact)
        };
        let mut records = Vec::from_iter(stored.into_iter().map(with_exact));
        let messages = records.iter().filter(|(_, it)| is_unconverted(it)).map(|(_, it)| it.raw.clone());
        let binary = Vec::from_iter(messages.chain(records.iter().filter_map(|(_, it)| it.key_to_decode(&spec.sink))));
        if !binary.is_empty()
            && let Some(converter) = opener.converter(&spec, binary).await?
        {
            for (_, record) in &mut records {
                record.decode_key_with(&*converter, &spec.sink);
                if is_unconverted(record) {
                    record.convert_with(&*converter);
                }
            }
        }
        Ok(Page { records, secrets })
    }))
}

impl Writer {
    /// Starts to replay the records that were rejected up to the token `through`, if there is one.
    pub(super) fn start_replay(&mut self, through: Option<Token>, parts: &Parts) {
        self.replay = through.and_then(|through| RejectedReplay::start(parts, through));
    }

    /// Advances the replay, and returns its next batch if that batch must be written now.
    pub(in crate::pipeline) fn poll_replay(&mut self, cx: &mut Context<'_>, parts: &Parts) -> Option<Batch> {
        let is_stopping = self.is_stopping();
        let replay = self.replay.as_mut().filter(|_| !is_stopping)?;
        loop {
            replay.step = match &mut replay.step {
                ReplayStep::Reading(reading) => match reading.as_mut().poll(cx) {
                    Poll::Pending => return None,
                    Poll::Ready(Ok(page)) => match replay.decode(page, parts) {
                        Some(step) => step,
                        None => {
                            info!(flow = %parts.grant.flow, "the replay of the flow's rejected records has finished");
                            parts.gauge.is_replay_done.store(true, Ordering::Relaxed);
                            self.replay = None;
                            return None;
                        }
                    },
                    Poll::Ready(Err(reason)) => {
                        warn!(flow = %parts.grant.flow, %reason, "cannot read the rejected records to replay; retrying");
                        if self.ending.is_some() {
                            self.replay = None;
                            return None;
                        }
                        ReplayStep::Pausing(parts.world.sleep(READ_RETRY_DELAY))
                    }
                },
                ReplayStep::Pausing(pause) => match pause.as_mut().poll(cx) {
                    Poll::Pending => return None,
                    Poll::Ready(()) => read(&*replay.archive, parts),
                },
                ReplayStep::Ready(..) if self.writes.in_flight().is_some() => return None,
                ReplayStep::Ready(batch, filtered) => {
                    let batch = std::mem::take(&mut **batch);
                    let (records, filtered) = (batch.rows.len() + batch.rejected.len(), *filtered);
                    replay.step = ReplayStep::Writing { records, filtered };
                    return Some(batch);
                }
                ReplayStep::Writing { .. } => return None,
            };
        }
    }

    /// True if the write in flight is a batch of the replay.
    pub(super) fn is_writing_replay(&self) -> bool {
        self.replay.as_ref().is_some_and(|replay| matches!(replay.step, ReplayStep::Writing { .. }))
    }

    /// Notes that a batch was committed. Returns its number of records if it was a batch of the replay.
    pub(in crate::pipeline) fn replay_committed(&mut self, parts: &Parts) -> Option<usize> {
        let replay = self.replay.as_mut()?;
        let ReplayStep::Writing { records, filtered } = replay.step else { return None };
        parts.gauge.filtered.fetch_add(filtered, Ordering::Relaxed);
        (replay.step, replay.has_committed) = (read(&*replay.archive, parts), true);
        Some(records)
    }

    /// Whether the pipeline keeps replaying although its source has ended.
    ///
    /// A stop does not wait for the replay. A feed that was delivering records reconnects after one batch, because it
    /// might not send the missed records again. A polled feed delays its next request by at most one interval.
    pub(in crate::pipeline) fn waits_for_replay(&mut self, stage: FeedStage, parts: &Parts) -> bool {
        let (Some(replay), Some(exit)) = (&mut self.replay, self.ending.as_deref()) else { return false };
        let Parts { spec, world, .. } = parts;
        match exit {
            Exit::Stopped => false,
            Exit::Failed(reason) if reason.code != Code::SourceEnded && replay.has_committed => {
                if stage != FeedStage::ResponseComplete {
                    return self.intake.activity.last_record == Moment(0);
                }
                let interval = spec.source.capabilities().poll_interval;
                let now = world.now();
                now.since(*replay.alone_since.get_or_insert(now)) < interval.unwrap_or_default()
            }
            _ => true,
        }
    }

    /// Abandons the replay's read, so that it holds no connection while the flow waits for its next HTTP request.
    pub(in crate::pipeline) fn pause_replay(&mut self) {
        if let Some(replay) = &mut self.replay {
            (replay.step, replay.alone_since) = (ReplayStep::Pausing(Box::pin(std::future::ready(()))), None);
        }
    }
}
