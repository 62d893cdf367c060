//! Feed servers in child processes. One process cannot hold the sockets of a large fleet within the usual limit on open
//! files, and one listening port cannot have more readers than there are ephemeral ports.
//!
//! Each child is a copy of this benchmark. It reads commands from standard input and prints one line for each. It exits
//! when its standard input closes.

use std::{
    env,
    io::{self, BufRead, BufReader, Write},
    ops::Range,
    process::{Child, ChildStdout, Command, Stdio},
};

use rustix::process::{Resource, getrlimit};
use serde_json::Value;

use crate::harness::feeds::{Feeds, Plan, Readers};

/// The first argument of a child process. The other two arguments are the bounds of its range of feeds.
const CHILD_FLAG: &str = "--serve-feeds";
/// Maximum number of feeds in one process, and so on one port.
const MAX_FEEDS_PER_PROCESS: usize = 10_000;
/// Number of descriptors that a node or a feed server needs in addition to the feeds' sockets.
pub(crate) const SPARE_DESCRIPTORS: usize = 250;

/// Returns the number of feed connections that one process can hold.
pub(crate) fn max_sockets() -> usize {
    getrlimit(Resource::Nofile).maximum.map_or(usize::MAX, |limit| (limit as usize).saturating_sub(SPARE_DESCRIPTORS))
}

/// Idle feeds, served by as many processes as necessary.
pub(crate) struct FeedProcesses {
    servers: Vec<Server>,
    /// Number of feeds of each server except the last.
    per_process: usize,
}

struct Server {
    child: Child,
    responses: BufReader<ChildStdout>,
    source: Value,
}

impl FeedProcesses {
    pub(crate) fn start(feeds: usize) -> FeedProcesses {
        let per_process = max_sockets().clamp(1, MAX_FEEDS_PER_PROCESS);
        let servers = (0..feeds).step_by(per_process).map(|first| Server::start(first..feeds.min(first + per_process)));
        FeedProcesses { servers: servers.collect(), per_process }
    }

    /// Returns the `source` of the flow that reads the given feed.
    pub(crate) fn source(&self, feed: usize) -> &Value {
        &self.servers[feed / self.per_process].source
    }

    /// Returns the counts for all feeds.
    pub(crate) fn readers(&mut self) -> Readers {
        self.servers.iter_mut().map(Server::readers).fold(Readers::default(), |sum, one| Readers {
            subscriptions: sum.subscriptions + one.subscriptions,
            feeds_read: sum.feeds_read + one.feeds_read,
        })
    }

    /// Returns the counts of the one process that serves the given feed.
    pub(crate) fn readers_near(&mut self, feed: usize) -> Readers {
        self.servers[feed / self.per_process].readers()
    }

    /// Makes every feed send one record.
    pub(crate) fn send_one_record_each(&mut self) {
        self.servers.iter_mut().for_each(|server| drop(server.request("send")));
    }
}

impl Server {
    fn start(feeds: Range<usize>) -> Server {
        let mut command = Command::new(env::current_exe().expect("the path of this benchmark"));
        command.args([CHILD_FLAG, &feeds.start.to_string(), &feeds.end.to_string()]);
        let mut child = command.stdin(Stdio::piped()).stdout(Stdio::piped()).spawn().expect("the feed server starts");
        let responses = BufReader::new(child.stdout.take().expect("a pipe"));
        let mut server = Server { child, responses, source: Value::Null };
        server.source = serde_json::from_str(&server.request("source")).expect("the source is JSON");
        server
    }

    fn readers(&mut self) -> Readers {
        let (subscriptions, feeds_read) = serde_json::from_str(&self.request("readers")).expect("two counts");
        Readers { subscriptions, feeds_read }
    }

    fn request(&mut self, command: &str) -> String {
        let commands = self.child.stdin.as_mut().expect("a pipe");
        commands.write_all(format!("{command}\n").as_bytes()).expect("the feed server is running");
        let mut response = String::new();
        self.responses.read_line(&mut response).expect("the feed server responds");
        response
    }
}

impl Drop for Server {
    fn drop(&mut self) {
        // `wait` closes the child's standard input, which makes the child exit.
        let _ended = self.child.wait();
    }
}

/// If this process is a child, serves its feeds until the parent is done, and returns true.
pub(crate) fn serve_if_child() -> bool {
    let arguments: Vec<String> = env::args().skip(1).collect();
    let [flag, first, end] = &arguments[..] else { return false };
    if flag != CHILD_FLAG {
        return false;
    }
    let range = first.parse().expect("a feed number")..end.parse().expect("a feed number");
    let feeds = Feeds::start(&Plan::tcp(range, 1));
    for command in io::stdin().lines().map_while(Result::ok) {
        match command.as_str() {
            "source" => println!("{}", feeds.source()),
            "readers" => {
                let Readers { subscriptions, feeds_read } = feeds.readers();
                println!("[{subscriptions},{feeds_read}]");
            }
            "send" => {
                feeds.produce(feeds.plan().feeds.len() as u64);
                println!();
            }
            other => panic!("unknown command {other:?}"),
        }
    }
    true
}
