//! The baseline for a node's CPU time: an epoll loop that reads the feeds and discards the bytes. It never pauses
//! between polls.
//!
//! The loop runs in a copy of this benchmark, because one process cannot hold both ends of 10,000 connections within
//! the usual limit on open files. That process exits when it has read all records, or when the feed server closes.

use std::{
    env,
    io::{ErrorKind, Read, Write},
    net::{self, SocketAddr},
    ops::Range,
    process::Command,
    time::{Duration, Instant},
};

use mio::{Events, Interest, Poll, Token, net::TcpStream};
use tokio::time::sleep;

use crate::{
    harness::{
        cpu,
        feeds::{Feeds, Plan},
        records::{self, Record},
    },
    until,
};

/// The first argument of the child process. The other arguments are those of [`read`].
const CHILD_FLAG: &str = "--read-feeds";
/// Time for which records flow before the measurement, and again after it.
const MARGIN_PERIOD: Duration = Duration::from_secs(1);
/// Maximum number of events from one poll, which is the same as Tokio's.
const MAX_EVENTS: usize = 1024;
const READ_BUFFER_BYTES: usize = 64 * 1024;

/// Returns the CPU time that the loop uses in `period`, and the number of records in that time.
pub(crate) async fn measure(plan: &Plan, period: Duration) -> (Duration, u64) {
    let (feeds, total) = (Feeds::start(plan), plan.due_within(period + 2 * MARGIN_PERIOD));
    let mut command = Command::new(env::current_exe().expect("the path of this benchmark"));
    command.args([CHILD_FLAG, &feeds.address().to_string()]);
    command.args([plan.feeds.start, plan.feeds.end, bytes_of_first(plan, total)].map(|number| number.to_string()));
    let mut child = command.spawn().expect("the epoll loop starts");
    until("the epoll loop connects", async || feeds.readers().feeds_read == plan.feeds.len()).await;
    feeds.produce(total);
    sleep(MARGIN_PERIOD).await;
    let (before, start) = (cpu::of_process(child.id()), Instant::now());
    sleep(period).await;
    let measured = (cpu::of_process(child.id()) - before, plan.due_within(start.elapsed()));
    until("the epoll loop reads all records", async || child.try_wait().expect("the loop's status").is_some()).await;
    assert!(child.wait().expect("the loop's status").success(), "the epoll loop failed");
    measured
}

/// Returns the size of the first `total` records, with their line breaks.
fn bytes_of_first(plan: &Plan, total: u64) -> usize {
    let mut json = Vec::new();
    let bytes = |(feed, seq)| {
        json.clear();
        Record::new(feed, seq, plan.record_bytes).write_json(&mut json);
        json.len() + 1
    };
    (0..total).map(|index| plan.locate(index)).map(bytes).sum()
}

/// If this process is the child, runs the loop and returns true.
pub(crate) fn read_if_child() -> bool {
    let arguments: Vec<String> = env::args().skip(1).collect();
    let [flag, address, first, end, bytes] = &arguments[..] else { return false };
    if flag != CHILD_FLAG {
        return false;
    }
    let [first, end, bytes] = [first, end, bytes].map(|number| number.parse().expect("a number"));
    read(address.parse().expect("an address"), first..end, bytes);
    true
}

/// Subscribes to the feeds, and returns when they have sent `expected_bytes` in all.
fn read(address: SocketAddr, feeds: Range<usize>, expected_bytes: usize) {
    let mut poll = Poll::new().expect("an epoll instance");
    let subscribe = |(token, feed)| {
        let mut stream = net::TcpStream::connect(address).expect("the feed server accepts");
        let hello = format!("SUBSCRIBE {} FROM 0\n", records::name(feed));
        stream.write_all(hello.as_bytes()).and_then(|()| stream.set_nonblocking(true)).expect("a subscription");
        let mut stream = TcpStream::from_std(stream);
        poll.registry().register(&mut stream, Token(token), Interest::READABLE).expect("epoll accepts the socket");
        stream
    };
    let mut streams: Vec<TcpStream> = feeds.enumerate().map(subscribe).collect();
    let (mut events, mut buffer, mut bytes) = (Events::with_capacity(MAX_EVENTS), vec![0; READ_BUFFER_BYTES], 0);
    while bytes < expected_bytes {
        match poll.poll(&mut events, None) {
            Err(error) if error.kind() == ErrorKind::Interrupted => continue,
            polled => polled.expect("the poll succeeds"),
        }
        for event in &events {
            bytes += drain(&mut streams[event.token().0], &mut buffer);
        }
    }
    assert_eq!(bytes, expected_bytes, "the feeds sent more than their records");
}

/// Reads everything that has arrived, and returns its size. A short read shows that the socket is empty, so a record
/// usually costs one system call.
fn drain(stream: &mut TcpStream, buffer: &mut [u8]) -> usize {
    let mut bytes = 0;
    loop {
        match stream.read(buffer) {
            Ok(0) => panic!("the feed server closed a connection"),
            Ok(length) if length < buffer.len() => return bytes + length,
            Ok(length) => bytes += length,
            Err(error) if error.kind() == ErrorKind::WouldBlock => return bytes,
            Err(error) => panic!("cannot read a feed: {error}"),
        }
    }
}
