//! An [`Upstream`] that serves the records which a test appends.

use std::{
    io::Write as _,
    sync::{Arc, Mutex, MutexGuard, mpsc},
};

use serde_json::Value;

use crate::upstream::{Upstream, UpstreamClient};

/// A TCP feed of NDJSON records, numbered from 1. Dropping it disconnects its readers.
pub struct RecordFeed {
    /// The server of this feed.
    pub upstream: Upstream,
    log: Arc<Mutex<RecordLog>>,
}

#[derive(Default)]
struct RecordLog {
    records: Vec<String>,
    readers: Vec<mpsc::Sender<String>>,
}

impl RecordFeed {
    /// Starts a feed that resumes after the position that a reader requests.
    pub fn resuming() -> RecordFeed {
        RecordFeed::start(|client| client.position() as usize)
    }

    /// Starts a feed that cannot resume: a reader receives only the records that are sent while it is subscribed.
    pub fn live() -> RecordFeed {
        RecordFeed::start(|_| usize::MAX)
    }

    fn start(records_to_skip: fn(&mut UpstreamClient) -> usize) -> RecordFeed {
        let log = Arc::<Mutex<RecordLog>>::default();
        let shared = Arc::downgrade(&log);
        let upstream = Upstream::start(move |mut client| {
            let (skipped, (sender, pending)) = (records_to_skip(&mut client), mpsc::channel());
            if let Some(log) = shared.upgrade() {
                let mut log = log.lock().expect("no thread has panicked");
                drop(sender.send(log.records.get(skipped..).unwrap_or_default().concat()));
                log.readers.push(sender);
            } else {
                return;
            }
            let mut stream = client.into_stream();
            let mut batches = pending.iter().map(|first| first + &String::from_iter(pending.try_iter()));
            let _closed = batches.try_for_each(|batch| stream.write_all(batch.as_bytes()));
        });
        RecordFeed { upstream, log }
    }

    /// Appends a record, and sets its `seq` field to its number.
    pub fn send(&self, mut record: Value) {
        self.append(|seq| {
            record["seq"] = seq.into();
            record.to_string()
        });
    }

    /// Appends the text that `record` returns for the next record's number.
    pub fn append(&self, record: impl FnOnce(usize) -> String) {
        let mut log = self.log();
        let line = record(log.records.len() + 1) + "\n";
        log.readers.iter().for_each(|reader| drop(reader.send(line.clone())));
        log.records.push(line);
    }

    /// Returns the number of records appended so far.
    pub fn sent(&self) -> usize {
        self.log().records.len()
    }

    /// Returns the number of readers that have subscribed so far, including those that have left.
    pub fn subscriptions(&self) -> usize {
        self.log().readers.len()
    }

    fn log(&self) -> MutexGuard<'_, RecordLog> {
        self.log.lock().expect("no thread has panicked")
    }
}

#[cfg(test)]
mod tests {
    use std::{io, net::TcpStream, thread, time::Instant};

    use super::*;

    const TIMEOUT: std::time::Duration = std::time::Duration::from_secs(60);

    #[test]
    fn only_a_resumable_feed_sends_the_records_that_a_reader_missed() {
        for (feed, hello, expected) in [(RecordFeed::resuming(), "FROM 1\n", "2\n3\n"), (RecordFeed::live(), "", "3\n")]
        {
            (0..2).for_each(|_| feed.append(|seq| seq.to_string()));
            let (mut reader, start) = (TcpStream::connect(feed.upstream.address).unwrap(), Instant::now());
            reader.write_all(hello.as_bytes()).unwrap();
            while feed.subscriptions() == 0 {
                assert!(start.elapsed() < TIMEOUT, "the reader has not subscribed");
                thread::yield_now();
            }
            feed.append(|seq| seq.to_string());
            drop(feed);
            assert_eq!(io::read_to_string(reader).unwrap(), expected);
        }
    }
}
