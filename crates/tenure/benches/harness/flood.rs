//! A feed server that sends records as fast as its readers accept them, and uses very little CPU time itself.
//!
//! A reader sends `FROM <first> TO <last> AFTER <position>`, and receives that range of sequence numbers. If the line
//! ends with `CLOSE`, the server then closes the connection.

use std::{
    io::{self, BufRead, BufReader, Read, Write},
    net::{Ipv4Addr, SocketAddr, TcpStream},
    sync::{Arc, OnceLock},
    thread,
    time::Instant,
};

use tokio::{net::TcpListener, task::JoinHandle};

/// The first sequence number. Every sequence number has ten digits, so it can be overwritten in place.
pub(crate) const FIRST_SEQ: u64 = 1_000_000_000;
/// Number of pre-generated records: one for each value of the last three digits of the sequence number.
const PREGENERATED_RECORDS: u64 = 1000;

/// The format of the records.
#[derive(Clone, Copy, PartialEq)]
pub(crate) enum FeedFormat {
    Ndjson,
    Csv,
}

impl FeedFormat {
    fn record(self, n: u64) -> String {
        let (seq, second, price, amount) = (FIRST_SEQ + n, n % 60, 64_000.0 + n as f64 / 4.0, n * 7919 % 100_000);
        let (at, amount) = (format!("2026-01-31T12:00:{second:02}.{n:06}Z"), format!("{}.{amount:08}", n % 10));
        match self {
            FeedFormat::Ndjson => {
                format!(
                    r#"{{"seq":{seq},"at":"{at}","pair":"BTC-USD.frankfurt","price":{price:.2},"amount":{amount}}}"#
                )
            }
            FeedFormat::Csv => format!("{seq},{at},BTC-USD.frankfurt,{price:.2},{amount}"),
        }
    }
}

/// A running server with one thread for each reader. It stops accepting readers when dropped.
pub(crate) struct Flood {
    address: SocketAddr,
    first_connection: Arc<OnceLock<Instant>>,
    first_close: Arc<OnceLock<()>>,
    acceptor: JoinHandle<()>,
}

impl Flood {
    pub(crate) async fn start(format: FeedFormat) -> Flood {
        Flood::of_records(|n| format.record(n)).await
    }

    /// Starts a server whose record number `n`, counted from 0, is `record(n)`. That record must have the sequence
    /// number `FIRST_SEQ + n`, at the same offset as in the other records.
    pub(crate) async fn of_records(record: impl Fn(u64) -> String) -> Flood {
        let listener = TcpListener::bind((Ipv4Addr::LOCALHOST, 0)).await.expect("the feed server listens");
        let (address, first_connection) = (listener.local_addr().expect("an address"), Arc::new(OnceLock::new()));
        let first_close = Arc::new(OnceLock::new());
        let acceptor =
            tokio::spawn(accept(listener, Records::new(record), first_connection.clone(), first_close.clone()));
        Flood { address, first_connection, first_close, acceptor }
    }

    pub(crate) fn address(&self) -> SocketAddr {
        self.address
    }

    /// Returns the time at which the first reader connected.
    pub(crate) fn first_connection(&self) -> Option<Instant> {
        self.first_connection.get().copied()
    }

    /// True once the server has closed a connection.
    pub(crate) fn has_closed(&self) -> bool {
        self.first_close.get().is_some()
    }
}

impl Drop for Flood {
    fn drop(&mut self) {
        self.acceptor.abort();
    }
}

async fn accept(
    listener: TcpListener,
    records: Records,
    first_connection: Arc<OnceLock<Instant>>,
    first_close: Arc<OnceLock<()>>,
) {
    loop {
        let reader =
            listener.accept().await.and_then(|(reader, _)| reader.into_std()).expect("the feed server accepts");
        first_connection.get_or_init(Instant::now);
        let (records, first_close) = (records.clone(), first_close.clone());
        // A connection may end with an error when its node is killed. Any other failure shows as missing rows.
        thread::spawn(move || {
            drop(reader.set_nonblocking(false).and_then(|()| records.serve(reader)));
            first_close.get_or_init(|| ());
        });
    }
}

/// Pre-generated records that are very cheap to send. The same buffer is sent repeatedly, and only the leading digits
/// of the sequence numbers change.
#[derive(Clone)]
struct Records {
    text: Vec<u8>,
    /// The offset in `text` of each record, followed by the end offset of the last record.
    starts: Vec<usize>,
    /// The offset of the sequence number in a record.
    seq_offset: usize,
}

impl Records {
    fn new(record: impl Fn(u64) -> String) -> Records {
        let (mut text, mut starts) = (Vec::new(), vec![0]);
        for n in 0..PREGENERATED_RECORDS {
            text.extend_from_slice(record(n).as_bytes());
            text.push(b'\n');
            starts.push(text.len());
        }
        let seq_offset = record(0).find(&FIRST_SEQ.to_string()).expect("the record has a sequence number");
        Records { text, starts, seq_offset }
    }

    /// Sends the range of records that the reader requests.
    fn serve(mut self, mut reader: TcpStream) -> io::Result<()> {
        let mut hello = String::new();
        BufReader::new(&reader).read_line(&mut hello)?;
        let requested: Vec<u64> = hello.split_whitespace().filter_map(|word| word.parse().ok()).collect();
        let [first, last, committed @ ..] = &requested[..] else { return Err(io::Error::other(hello)) };
        let mut next = committed.first().map_or(*first, |committed| committed + 1);
        while next <= *last {
            let (from, to) = (
                next % PREGENERATED_RECORDS,
                (last - next + next % PREGENERATED_RECORDS).min(PREGENERATED_RECORDS - 1),
            );
            self.renumber(next / PREGENERATED_RECORDS);
            reader.write_all(&self.text[self.starts[from as usize]..self.starts[to as usize + 1]])?;
            next += to - from + 1;
        }
        if hello.ends_with("CLOSE\n") { Ok(()) } else { reader.read_to_end(&mut Vec::new()).map(drop) }
    }

    fn renumber(&mut self, thousands: u64) {
        let digits = thousands.to_string();
        for start in &self.starts[..PREGENERATED_RECORDS as usize] {
            let at = start + self.seq_offset;
            self.text[at..at + digits.len()].copy_from_slice(digits.as_bytes());
        }
    }
}
