//! What happened, as those saw it who called: the only thing that the invariants judge.

use std::{
    collections::{BTreeMap, BTreeSet},
    sync::Arc,
    time::Duration,
};

use parking_lot::{Mutex, MutexGuard};
use tenure_store::{Change, Committed, LeaseId, Renewal, Revision, Snapshot, Txn, Unavailable};

use crate::{
    chaos::Drawn,
    clock::{Pulse, Time, Truth},
    wiretap::Vote,
};

/// What was asked of the store.
#[derive(Clone, PartialEq, Debug)]
pub enum Call {
    /// A transaction.
    Commit(Txn),
    /// All entries under a prefix.
    Read(String),
    /// A lease.
    Grant(Duration),
    /// Its renewal.
    Renew(LeaseId),
    /// Its end.
    Revoke(LeaseId),
}

/// What it answered.
#[derive(Clone, PartialEq, Debug)]
pub enum Answer {
    /// To a commit or a revoke.
    Committed(Committed),
    /// To a read.
    Read(Result<Snapshot, Unavailable>),
    /// To a grant.
    Granted(Result<LeaseId, Unavailable>),
    /// To a renewal.
    Renewed(Result<Renewal, Unavailable>),
}

/// A call and, if it came, its answer.
#[derive(Clone, Debug)]
pub struct Op {
    /// Who called: a client does one thing after the other.
    pub client: String,
    /// When.
    pub called: Time,
    /// What.
    pub call: Call,
    /// When it was answered, and how; never, if the caller died.
    pub answer: Option<(Time, Answer)>,
}

impl Op {
    /// The answer, if it came.
    pub fn answered(&self) -> Option<&Answer> {
        self.answer.as_ref().map(|(_, answer)| answer)
    }

    /// When the answer came.
    pub fn returned(&self) -> Option<Time> {
        self.answer.as_ref().map(|(at, _)| *at)
    }

    /// The transaction and the revision at which it was done.
    pub fn done(&self) -> Option<(&Txn, Revision)> {
        match (&self.call, self.answered()) {
            (Call::Commit(txn), Some(Answer::Committed(Committed::Done(at)))) => Some((txn, *at)),
            _ => None,
        }
    }

    /// The revision that this answer shows to exist.
    pub fn shows(&self) -> Option<Revision> {
        match self.answered()? {
            Answer::Committed(Committed::Done(at)) => Some(*at),
            Answer::Read(Ok(snapshot)) => Some(snapshot.at),
            Answer::Renewed(Ok(Renewal::Alive { committed })) => Some(*committed),
            Answer::Committed(_) | Answer::Read(Err(_)) | Answer::Granted(_) | Answer::Renewed(_) => None,
        }
    }
}

/// One watch, from its opening to its end.
#[derive(Clone, Debug)]
pub struct Watched {
    /// Who watched.
    pub watcher: String,
    /// What.
    pub prefix: String,
    /// From where.
    pub from: Option<Revision>,
    /// When it was asked for.
    pub called: Time,
    /// What it told, and when.
    pub told: Vec<(Time, Change)>,
}

/// A server's name for itself: a member of the cluster, on one disk.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Identity {
    /// When it was seen.
    pub at: Time,
    /// The cluster.
    pub cluster: u128,
    /// The member id.
    pub member: u64,
    /// The disk: server and generation.
    pub disk: String,
}

/// The members as who led saw them, and what was true of them.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Council {
    /// When.
    pub at: Time,
    /// Who led, and in which term.
    pub leader: (u64, u64),
    /// Whether it had a quorum.
    pub has_quorum: bool,
    /// All members.
    pub members: BTreeSet<u64>,
    /// Those who voted.
    pub voters: BTreeSet<u64>,
    /// Those whom the leader had heard lately.
    pub heard: BTreeSet<u64>,
    /// Those that had a process, whatever it did.
    pub alive: BTreeSet<u64>,
    /// When a server was last leaving or being removed. There may have been no leader to sample at that time.
    pub last_asked: Option<Time>,
}

/// A state as one server had it.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Digest {
    /// When it was seen.
    pub at: Time,
    /// Where.
    pub server: String,
    /// Its digest.
    pub digest: u64,
}

/// The place and the tag of an entry. Nothing else tells it from all others that were ever there.
pub type Entered = (u64, u64);

/// One course of a log that can be set back: from the beginning or from where it was set back to.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub struct Course {
    /// Which course it goes on from, by its place. The first one goes on from itself.
    pub from: usize,
    /// As of when that was kept: what happened from then until this one began is missing.
    pub kept: Time,
    /// Since when it went on like this.
    pub began: Time,
    /// All entries that were ever in it, and since when.
    pub entries: BTreeMap<Entered, Time>,
}

/// How far a server has come in such a log.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct Reached {
    /// The last entry; none before the first.
    pub entry: Option<Entered>,
    /// The revision after it.
    pub revision: Revision,
}

/// All of it.
#[derive(Clone, Debug, Default)]
pub struct History {
    /// Calls, in the order in which they were made.
    pub ops: Vec<Op>,
    /// Watches, in the order of their opening.
    pub watches: Vec<Watched>,
    /// Votes that were given away.
    pub votes: Vec<Vote>,
    /// Who was who.
    pub identities: Vec<Identity>,
    /// Who voted, over time: while somebody led.
    pub councils: Vec<Council>,
    /// By applied index, each server's state (once per digest).
    pub digests: BTreeMap<u64, Vec<Digest>>,
    /// The courses of a log that can be set back, one after the other.
    pub courses: Vec<Course>,
    /// When processes of servers ended, and with them what they knew of it.
    pub deaths: Vec<(Time, String)>,
    /// From when until when nobody reached the database of that log.
    pub outages: Vec<(Time, Time)>,
    /// By server, how far it had come in it, from when on.
    pub reached: BTreeMap<String, BTreeMap<Time, Reached>>,
    /// What happened to the processes and what was done to them, for the story.
    pub lines: Vec<(Time, String)>,
    /// What the world itself found to be wrong, by the invariant that it breaks.
    pub found: Vec<(&'static str, String)>,
    /// The faults that were drawn.
    pub faults: Vec<Drawn>,
    /// How often what happened, faults by the names of their kinds.
    pub counts: BTreeMap<String, u64>,
    /// When the faults stopped.
    pub peace: Option<Time>,
    /// When everything worked again.
    pub healed: Option<Time>,
    /// The greatest error of a clock's rate in this run, in parts per million.
    pub rate_error_ppm: u64,
    /// The length of one step: what is closer together than this has no order.
    pub step_us: u64,
}

/// Writes a history; clones write the same one.
#[derive(Clone, Debug)]
pub struct Recorder {
    history: Arc<Mutex<History>>,
    /// The time.
    pub truth: Truth,
}

impl Recorder {
    /// An empty history at a time.
    pub fn new(truth: Truth) -> Recorder {
        Recorder { history: Arc::default(), truth }
    }

    /// The history, to write to or to look at.
    pub fn history(&self) -> MutexGuard<'_, History> {
        self.history.lock()
    }

    /// A line of the story.
    pub fn line(&self, text: impl Into<String>) {
        let (now, text) = (self.truth.now(), text.into());
        tracing::info!(target: "sim", "{now} {text}");
        self.history().lines.push((now, text));
    }

    /// Something happened once more.
    pub fn count(&self, what: impl Into<String>) {
        self.count_more(what, 1);
    }

    /// Something happened so many times more.
    pub fn count_more(&self, what: impl Into<String>, times: u64) {
        *self.history().counts.entry(what.into()).or_default() += times;
    }

    /// Something that must not be.
    pub fn find(&self, invariant: &'static str, what: impl Into<String>) {
        let what = what.into();
        self.line(format!("FOUND {invariant}: {what}"));
        self.history().found.push((invariant, what));
    }
}

/// A client's hand on the history. It writes nothing once the client's process is dead.
#[derive(Clone, Debug)]
pub struct Pen {
    recorder: Recorder,
    pulse: Pulse,
    client: String,
}

impl Pen {
    /// For one client of one process.
    pub fn new(recorder: Recorder, pulse: Pulse, client: impl Into<String>) -> Pen {
        Pen { recorder, pulse, client: client.into() }
    }

    /// Who writes.
    pub fn client(&self) -> &str {
        &self.client
    }

    /// A call is made.
    pub fn call(&self, call: Call) -> usize {
        let called = self.recorder.truth.now();
        let mut history = self.recorder.history();
        history.ops.push(Op { client: self.client.clone(), called, call, answer: None });
        history.ops.len() - 1
    }

    /// Its answer comes.
    pub fn answer(&self, op: usize, answer: Answer) {
        if self.pulse.is_over() {
            return;
        }
        let now = self.recorder.truth.now();
        if let Some(op) = self.recorder.history().ops.get_mut(op) {
            tracing::info!(target: "sim", "{now} {} {:?} -> {answer:?}", op.client, op.call);
            op.answer = Some((now, answer));
        }
    }

    /// A watch is opened.
    pub fn watch(&self, prefix: &str, from: Option<Revision>) -> usize {
        let called = self.recorder.truth.now();
        let mut history = self.recorder.history();
        let (watcher, prefix) = (self.client.clone(), prefix.to_owned());
        history.watches.push(Watched { watcher, prefix, from, called, told: Vec::new() });
        history.watches.len() - 1
    }

    /// It tells something.
    pub fn told(&self, watch: usize, changes: Vec<Change>) {
        if self.pulse.is_over() {
            return;
        }
        let now = self.recorder.truth.now();
        if let Some(watch) = self.recorder.history().watches.get_mut(watch) {
            tracing::info!(target: "sim", "{now} {} hears {changes:?}", watch.watcher);
            watch.told.extend(changes.into_iter().map(|change| (now, change)));
        }
    }
}
