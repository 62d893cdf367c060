//! A proxy in front of `mongod` that rejects what Amazon DocumentDB 5.0 does not support.
//!
//! The rules come from these sections of AWS's developer guide: "Transactions in Amazon DocumentDB", "Functional
//! differences" and "Supported MongoDB APIs, operations, and data types". The proxy rejects any feature that the guide
//! does not list. The proxy does not imitate DocumentDB's locking, limits or performance.

use std::{
    io::{self, Write},
    net::{Shutdown, TcpStream},
    sync::{
        Arc, Mutex,
        atomic::{AtomicBool, AtomicUsize, Ordering},
    },
    thread,
    time::{Duration, Instant},
};

use super::{
    MongoDb, TIMEOUT, exchange,
    wire::{self, ARRAY, DOCUMENT, DOUBLE, Element, INT32, STRING},
};
use crate::{acceptor::Acceptor, port::free_port};

/// The wire version of DocumentDB 5.0.
const WIRE_VERSION: u8 = 13;
const FEATURE_NOT_SUPPORTED: i32 = 303;

// Each list below holds only a subset of what DocumentDB 5.0 supports. Consult AWS's developer guide before adding an
// item to a list.
const COMMANDS: &str = "abortTransaction aggregate commitTransaction create createIndexes delete endSessions find \
    getMore hello insert isMaster killCursors killSessions listCollections listIndexes ping update";
const STAGES: &str = "$addFields $count $group $limit $match $project $skip $sort";
const OPERATORS: &str = "$and $cond $convert $currentDate $eq $exists $first $gt $gte $in $lt $lte $max $min $ne $or \
    $set $setOnInsert $strLenBytes $subtract $sum $toInt $toLong $toString";
const VARIABLES: &str = "$$DESCEND $$KEEP $$PRUNE $$ROOT";

/// A proxy that makes `mongod` look like DocumentDB. It stops accepting connections when it is dropped.
#[derive(Debug)]
pub struct DocumentDb {
    state: Arc<ProxyState>,
    acceptor: Acceptor,
}

#[derive(Debug, Default)]
struct ProxyState {
    port: u16,
    server_port: u16,
    wire_version: u8,
    rejected: Mutex<Vec<String>>,
    commits: AtomicUsize,
    delays_queries: AtomicBool,
}

impl DocumentDb {
    /// Starts a proxy for a server without TLS or users.
    ///
    /// # Panics
    /// If there is no free port.
    pub fn before(server: &MongoDb) -> DocumentDb {
        DocumentDb::with_wire_version(server, WIRE_VERSION)
    }

    /// Starts a proxy that announces the given wire version. DocumentDB 4.0 has wire version 7.
    ///
    /// # Panics
    ///
    /// If there is no free port.
    pub fn with_wire_version(server: &MongoDb, wire_version: u8) -> DocumentDb {
        let state = ProxyState { port: free_port(), server_port: server.port(), wire_version, ..ProxyState::default() };
        let state = Arc::new(state);
        let shared = Arc::clone(&state);
        let acceptor = Acceptor::start(("127.0.0.1", state.port), move |client, _| drop(shared.serve(&client)));
        DocumentDb { state, acceptor }
    }

    /// Returns the proxy's URL for `database`, in the form that the DocumentDB console prints, but without a user or
    /// TLS.
    pub fn url(&self, database: &str) -> String {
        let options = "replicaSet=rs0&readPreference=secondaryPreferred&retryWrites=false";
        format!("mongodb://{}/{database}?{options}", self.acceptor.address)
    }

    /// Returns the unsupported features that clients have tried to use, in order.
    ///
    /// # Panics
    ///
    /// If a thread of the proxy has panicked.
    pub fn rejected(&self) -> Vec<String> {
        self.state.rejected.lock().expect("no thread has panicked").clone()
    }

    /// Turns query delays on or off. While they are on, the proxy holds each `aggregate` command until another
    /// transaction has committed, so that no two queries see the same data.
    pub fn commit_between_queries(&self, is_on: bool) {
        self.state.delays_queries.store(is_on, Ordering::SeqCst);
    }
}

impl ProxyState {
    fn serve(&self, client: &TcpStream) -> io::Result<()> {
        let server = TcpStream::connect(("127.0.0.1", self.server_port))?;
        client.set_nodelay(true).and(server.set_nodelay(true))?;
        thread::scope(|scope| {
            scope.spawn(|| self.forward_responses(&server, client).or_else(|_| client.shutdown(Shutdown::Both)));
            self.forward_requests(client, &server).or_else(|_| server.shutdown(Shutdown::Both))
        })
    }

    fn forward_requests(&self, mut client: &TcpStream, mut server: &TcpStream) -> io::Result<()> {
        loop {
            let request = wire::read_message(&mut client)?;
            let command = wire::body(&request);
            match self.unsupported(command) {
                Some(feature) => {
                    let error = wire::document(&[
                        (DOUBLE, "ok", &0_f64.to_le_bytes()),
                        (INT32, "code", &FEATURE_NOT_SUPPORTED.to_le_bytes()),
                        (STRING, "errmsg", &wire::string(&format!("Feature not supported: '{feature}'"))),
                    ]);
                    self.rejected.lock().expect("no thread has panicked").push(feature);
                    client.write_all(&wire::message(Some(&request), &error))?;
                }
                None => {
                    self.interleave(command);
                    server.write_all(&request)?;
                }
            }
        }
    }

    /// Forwards responses, rewriting the server's wire version and port so that clients keep connecting through the
    /// proxy. Both ports have five digits, so the message length does not change.
    fn forward_responses(&self, mut server: &TcpStream, mut client: &TcpStream) -> io::Result<()> {
        const VERSION: &[u8] = b"\x10maxWireVersion\0";
        let [real, own] = [self.server_port, self.port].map(|port| format!(":{port}\0").into_bytes());
        loop {
            let mut response = wire::read_message(&mut server)?;
            if let Some(at) = response.windows(VERSION.len()).position(|it| it == VERSION) {
                response[at + VERSION.len()] = self.wire_version;
                while let Some(at) = response.windows(real.len()).position(|it| it == real) {
                    response[at..at + own.len()].copy_from_slice(&own);
                }
            }
            client.write_all(&response)?;
        }
    }

    fn interleave(&self, command: Element<'_>) {
        if command.get("commitTransaction").exists() {
            self.commits.fetch_add(1, Ordering::SeqCst);
        } else if command.get("aggregate").exists() && self.delays_queries.load(Ordering::SeqCst) {
            // Wait for two more commit requests. A writer only sends a commit after its previous commit has completed,
            // so the second request shows that the first has taken effect.
            let (wanted, start) = (self.commits.load(Ordering::SeqCst) + 2, Instant::now());
            while self.commits.load(Ordering::SeqCst) < wanted && start.elapsed() < TIMEOUT {
                thread::sleep(Duration::from_millis(5));
            }
        }
    }

    /// Returns the first feature in the command that DocumentDB does not support.
    fn unsupported(&self, command: Element<'_>) -> Option<String> {
        let members = command.members();
        let (name, collection) = members[0];
        let (concern, in_transaction) = (command.get("readConcern"), command.get("autocommit").exists());
        let is_snapshot = concern.get("level").text() == "snapshot";
        let uses_collection = ["insert", "update", "delete", "find", "aggregate"].contains(&name);
        let updates = command.get("updates").members();
        let rules = [
            (!COMMANDS.split(' ').any(|it| it.eq_ignore_ascii_case(name)), name),
            (concern.get("afterClusterTime").exists(), "causal consistency"),
            (concern.get("atClusterTime").exists() || is_snapshot && !in_transaction, "snapshot reads"),
            (concern.get("level").text() == "linearizable", "linearizable reads"),
            (command.get("txnNumber").exists() && !in_transaction, "retryable writes"),
            (in_transaction && name == "getMore", "cursors in a transaction"),
            (in_transaction && name.starts_with("create"), "creating a collection in a transaction"),
            (name == "find" && command.get("allowDiskUse").exists(), "allowDiskUse"),
            (updates.iter().any(|(_, update)| update.get("u").kind == ARRAY), "updates with a pipeline"),
            (
                in_transaction && uses_collection && !self.has_collection(command.get("$db").text(), collection.text()),
                "a missing collection in a transaction",
            ),
        ];
        let in_stage = |(_, stage): (_, Element<'_>)| {
            let (name, value) = stage.members()[0];
            if is_listed(STAGES, name) { unsupported_operator(value) } else { Some(name.to_owned()) }
        };
        let broken = rules.into_iter().find(|(is_broken, _)| *is_broken).map(|(_, feature)| feature.to_owned());
        broken.or_else(|| command.get("pipeline").members().into_iter().find_map(in_stage)).or_else(|| {
            ["filter", "updates", "deletes"].into_iter().find_map(|part| unsupported_operator(command.get(part)))
        })
    }

    fn has_collection(&self, database: &str, name: &str) -> bool {
        let list = wire::document(&[
            (INT32, "listCollections", &1_i32.to_le_bytes()),
            (DOCUMENT, "filter", &wire::document(&[(STRING, "name", &wire::string(name))])),
            (STRING, "$db", &wire::string(database)),
        ]);
        exchange(self.server_port, &list)
            .is_ok_and(|it| wire::body(&it).get("cursor").get("firstBatch").get("0").exists())
    }
}

fn unsupported_operator(value: Element<'_>) -> Option<String> {
    let variable = value.text().split('.').next().unwrap_or_default();
    if variable.starts_with("$$") && !is_listed(VARIABLES, variable) {
        return Some(variable.to_owned());
    }
    value.members().into_iter().find_map(|(name, member)| {
        if name.starts_with('$') && !is_listed(OPERATORS, name) {
            Some(name.to_owned())
        } else {
            unsupported_operator(member)
        }
    })
}

fn is_listed(list: &str, name: &str) -> bool {
    list.split(' ').any(|it| it == name)
}
