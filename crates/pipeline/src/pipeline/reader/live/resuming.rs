//! Takes over the connection of a feed that resumes, when its write has failed.

use std::{sync::atomic::Ordering, time::Duration};

use tenure_codec::decoder::ConnectionContext;
use tenure_document::flow::{Reason, reason::Code};
use tenure_flow_rules::backlog::ReadPace;

use super::{LiveReader, OutageStage, Seam};
use crate::{
    backlog::{Appending, BLOCK_BYTES, HeldBacklog, StretchKey},
    entries::FeedEntry,
    pipeline::{
        Parts,
        reader::{
            connection::{Connection, Step},
            destination::Destination,
        },
        writer::Writer,
    },
};

impl LiveReader {
    /// Creates a reader for the entries that the `writer` has not committed, which start with this `context`.
    pub(in crate::pipeline::reader) fn continuing(
        backlog: HeldBacklog,
        connection: Connection,
        context: &ConnectionContext,
        writer: &Writer,
        parts: &Parts,
    ) -> LiveReader {
        let (now, bytes) = (parts.world.now(), parts.gauge.bytes.load(Ordering::Relaxed));
        let mut reader = LiveReader {
            pace: Some(Box::new(ReadPace::new(now, bytes, now.since(writer.started_at)))),
            secrets: connection.source.as_ref().and_then(|source| source.secrets()),
            connection,
            last_frame: writer.last_activity(parts.world.now()),
            arrived: parts.world.unix_micros().max(1),
            seam: Seam { is_continuous: writer.has_recovered(), follows_break: false },
            ..LiveReader::new(backlog, parts, Duration::ZERO)
        };
        reader.headers.resume(context);
        if !reader.connection.is_open() {
            let reason = Reason::new(Code::SourceClosed, "the connection ended before its records were stored");
            reader.failed(reason, Duration::ZERO, false, OutageStage::Unrecorded);
            reader.connection.step = Step::Ended;
        }
        reader
    }

    /// Notes whether the sink has rejected the flow's latest write. See [`ReadPace`].
    pub(in crate::pipeline::reader) fn set_refused(&mut self, is_refused: bool) {
        self.pace.iter_mut().for_each(|pace| pace.is_refused = is_refused);
    }

    /// Returns `None` for a warm reader.
    pub(in crate::pipeline::reader) fn stretch(&self) -> Option<StretchKey> {
        if let Destination::Backlog(appender) = &self.appender { Some(appender.key()) } else { None }
    }

    /// Adds encoded entries that were read earlier. The first ones `arrived` at this wall-clock time.
    pub(in crate::pipeline::reader) fn append_copy(&mut self, entries: &[u8], mut arrived: i64) {
        let mut new = Appending::default();
        for (entry, _) in FeedEntry::all(entries) {
            if let FeedEntry::Arrival(time) = entry {
                arrived = time;
            }
            entry.expand(|entry| {
                self.headers.collect(&mut new, &entry, arrived);
                if new.as_bytes().len() >= BLOCK_BYTES {
                    self.appender.append(std::mem::take(&mut new), self.world.now());
                }
            });
        }
        self.appender.append(new, self.world.now());
    }
}
