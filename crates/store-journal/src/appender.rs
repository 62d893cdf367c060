//! The appender: the one task on each server that appends entries to the journal and applies them. It runs one
//! operation at a time, and batches all commands that arrive in the meantime into the next entry.

use std::{fmt, sync::Arc};

use tenure_store::{
    Unavailable,
    state::{Command, Reply},
};
use tokio::{
    sync::{mpsc, oneshot},
    time::{Instant, sleep, sleep_until},
};

use crate::{
    driver::{Failed, If, JournalRow, Space},
    entry::{Entry, Unreadable, decode, encode},
    pieces,
    recovery::Pause,
    replica::{Continuation, Mark, Replica, weight},
    shared::{Shared, draw},
    snapshot,
};

/// Maximum size of the commands batched into one entry. A larger command gets an entry of its own.
const ENTRY_BYTES: usize = 256 * 1024;
/// Size in bytes above which an entry counts as large. Every poll reads the last entry again, so an empty entry is
/// appended after a large one to keep polls cheap.
const HEAVY: usize = 4 * 1024;
/// Delay before retrying an append at the same log position.
const AGAIN: std::time::Duration = std::time::Duration::from_millis(10);

/// A request from a client of the store to the appender.
pub(crate) enum Ask {
    /// Append this command to the log and reply with its result.
    Do(Command, oneshot::Sender<Result<Reply, Undone>>),
    /// Reply once every previously acknowledged commit has been applied on this server.
    Sync(oneshot::Sender<Result<(), Unavailable>>),
}

/// The error for a command that either was not applied or has an unknown outcome.
#[derive(Clone, PartialEq, Eq, Debug)]
pub(crate) struct Undone {
    pub(crate) perhaps: bool,
    pub(crate) why: Trouble,
}

/// The reason why an appender operation failed.
#[derive(Clone, PartialEq, Eq, Debug)]
pub(crate) enum Trouble {
    /// A temporary failure. A retry may succeed.
    Failed(Failed),
    /// This release cannot read the journal, so retrying is pointless.
    Unreadable(Unreadable),
}

pub(crate) struct Appender {
    pub(crate) shared: Arc<Shared>,
    asks: mpsc::Receiver<Ask>,
    /// A snapshot that is waiting to be saved.
    due: Option<Replica>,
    /// Whether entries were skipped by loading a snapshot. If so, this server cannot tell whether its own entry was
    /// among them.
    skipped: bool,
    /// The time at which the last entry was applied, if that entry is a large one.
    heavy: Option<Instant>,
    /// The last time this server read the journal to its end.
    pub(crate) looked: Instant,
    pub(crate) pause: Option<Pause>,
}

/// An entry waiting to be appended, which has no log position yet.
pub(crate) struct Draft {
    tag: u64,
    entry: Entry,
    body: Vec<u8>,
    /// Whether an attempt to write the entry got no response, and so may have succeeded.
    unanswered: bool,
}

/// The outcome of trying to write a draft at one log position.
pub(crate) enum Placed {
    Here(Vec<Reply>),
    /// Another entry occupies that position.
    Taken(Draft),
}

/// The waiting requests that are handled together.
#[derive(Default)]
struct Batch {
    commands: Vec<Command>,
    callers: Vec<oneshot::Sender<Result<Reply, Undone>>>,
    syncs: Vec<oneshot::Sender<Result<(), Unavailable>>>,
}

impl Batch {
    /// Adds waiting requests to the batch until it is full. Returns the first request that did not fit.
    fn fill(&mut self, first: Option<Ask>, asks: &mut mpsc::Receiver<Ask>) -> Option<Ask> {
        let (mut next, mut bytes) = (first.or_else(|| asks.try_recv().ok()), 0);
        while let Some(ask) = next {
            match ask {
                Ask::Do(command, caller) => {
                    let more = weight(&command);
                    if bytes > 0 && bytes + more > ENTRY_BYTES {
                        return Some(Ask::Do(command, caller));
                    }
                    bytes += more;
                    self.commands.push(command);
                    self.callers.push(caller);
                }
                Ask::Sync(caller) => self.syncs.push(caller),
            }
            next = asks.try_recv().ok();
        }
        None
    }

    /// Sends the result to every caller in the batch. Callers that have stopped waiting are ignored.
    fn answer(self, done: Result<Vec<Reply>, Undone>) {
        let synced = done.as_ref().map(|_| ()).map_err(|undone| Unavailable { why: undone.why.to_string() });
        self.syncs.into_iter().for_each(|caller| drop(caller.send(synced.clone())));
        match done {
            Ok(replies) => self.callers.into_iter().zip(replies).for_each(|(to, reply)| drop(to.send(Ok(reply)))),
            Err(undone) => self.callers.into_iter().for_each(|caller| drop(caller.send(Err(undone.clone())))),
        }
    }
}

impl Appender {
    pub(crate) fn new(shared: Arc<Shared>, asks: mpsc::Receiver<Ask>) -> Appender {
        Appender { shared, asks, due: None, skipped: false, heavy: None, looked: Instant::now(), pause: None }
    }

    /// Runs until the store is dropped or the journal turns out to be unreadable by this release.
    pub(crate) async fn run(mut self) {
        let (mut held, mut look) = (None, Instant::now());
        loop {
            let first = match held.take() {
                Some(ask) => Some(ask),
                None => tokio::select! {
                    biased;
                    ask = self.asks.recv() => match ask {
                        Some(ask) => Some(ask),
                        None => return,
                    },
                    () = self.shared.more.notified() => None,
                    () = sleep_until(look) => None,
                },
            };
            let mut batch = Batch::default();
            held = batch.fill(first, &mut self.asks);
            // This timer is only a fallback. Normally the lease observer requests a sync before it fires.
            look = Instant::now() + self.shared.settings.look * 3 / 2;
            if let Err(unreadable) = self.serve(batch).await {
                return (self.shared.settings.hooks.unreadable)(unreadable);
            }
        }
    }

    async fn serve(&mut self, mut batch: Batch) -> Result<(), Unreadable> {
        let commands = std::mem::take(&mut batch.commands);
        let done = match commands.is_empty() {
            true => self.come_up_to_date().await.map(|()| Vec::new()),
            false => self.append(commands).await,
        };
        match done {
            Ok(replies) => batch.answer(Ok(replies)),
            Err(undone) => {
                let why = undone.why.clone();
                batch.answer(Err(undone));
                if let Trouble::Unreadable(unreadable) = why {
                    return Err(unreadable);
                }
            }
        }
        self.go_on_after_a_loss().await?;
        // Append an empty entry after a large one, to keep polls cheap. Wait one poll interval first, because the
        // writer is likely to append more anyway. Skip this during a recovery, because the recovering server must not
        // find another entry after its own.
        let (is_suspended, look) = (self.shared.seen().replica.suspended.is_some(), self.shared.settings.look);
        if self.heavy.take_if(|since| !is_suspended && since.elapsed() >= look).is_some() {
            self.put_once(Entry::Commands(Vec::new())).await;
        }
        if let Some(replica) = self.due.take() {
            tokio::spawn(snapshot::save(Arc::clone(&self.shared), replica));
        }
        Ok(())
    }

    pub(crate) fn until(&self) -> Instant {
        Instant::now() + self.shared.settings.patience
    }

    fn closed(&self) -> Option<Trouble> {
        let closed = self.shared.seen().open().err();
        closed.map(|Unavailable { why }| Trouble::not_now(why))
    }

    async fn come_up_to_date(&mut self) -> Result<(), Undone> {
        let until = self.until();
        self.catch_up(until, None).await.map_err(Undone::surely)?;
        self.closed().map_or(Ok(()), |why| Err(Undone::surely(why)))
    }

    /// Appends commands at the end of the log and returns their replies.
    async fn append(&mut self, commands: Vec<Command>) -> Result<Vec<Reply>, Undone> {
        let until = self.until();
        if self.closed().is_some() {
            self.come_up_to_date().await?;
        }
        let (pieces, last) = pieces::entries(commands);
        for piece in pieces {
            // The commands only take effect with the last entry, so a failure here means that they were not applied.
            self.settle(piece, until).await.map_err(|undone| Undone::surely(undone.why))?;
        }
        let replies = self.settle(last, until).await?;
        (self.shared.settings.hooks.appended)();
        Ok(replies)
    }

    /// Appends one entry. If another server takes the position, retries at the next one until the deadline.
    async fn settle(&mut self, entry: Entry, until: Instant) -> Result<Vec<Reply>, Undone> {
        let mut draft = Draft::of(entry);
        loop {
            match self.place(draft, until).await? {
                Placed::Here(replies) => return Ok(replies),
                Placed::Taken(again) => draft = again,
            }
            if let Some(why) = self.closed() {
                return Err(draft.undone(why));
            }
            if Instant::now() >= until {
                let contended = || {
                    Trouble::not_now(
                        "cannot append to the journal: too many other servers are writing at the same time",
                    )
                };
                return Err(draft.undone(self.shared.database.append_error().map_or_else(contended, Trouble::Failed)));
            }
        }
    }

    /// Tries to write an entry at the end of the log as this server knows it, and determines whether the write
    /// succeeded.
    pub(crate) async fn place(&mut self, mut draft: Draft, until: Instant) -> Result<Placed, Undone> {
        let (mark, before) = self.end(draft.tag);
        loop {
            let row = JournalRow { at: mark.at, tag: mark.tag, body: draft.body.clone() };
            match self.shared.database.put(Space::Log, row, If::After(before), until).await {
                Ok(true) => return Ok(Placed::Here(self.applied(mark, draft.entry, draft.body.len()))),
                Ok(false) | Err(Failed::NotSent(_)) => (),
                Err(Failed::NoAnswer(_)) => draft.unanswered = true,
            }
            self.skipped = false;
            match self.catch_up(until, Some(draft.tag)).await {
                Ok(Some(replies)) => return Ok(Placed::Here(replies)),
                Ok(None) if self.skipped && draft.unanswered => {
                    let why = "the database did not respond to the write, and the log has since been trimmed, so the \
                        outcome is unknown";
                    return Err(draft.undone(Trouble::not_now(why)));
                }
                Ok(None) => (),
                Err(Trouble::Failed(read)) => {
                    // Prefer the write's error. The read may have timed out only because a rejected write used up the
                    // time.
                    let write = self.shared.database.append_error().filter(|write| !write.is_timeout());
                    return Err(draft.undone(Trouble::Failed(write.unwrap_or(read))));
                }
                Err(why) => return Err(draft.undone(why)),
            }
            if self.end(draft.tag) != (mark, before) || Instant::now() >= until {
                return Ok(Placed::Taken(draft));
            }
            sleep(AGAIN).await;
        }
    }

    /// Makes one attempt to append an entry, and gives up if the position is taken. If the response is lost, the next
    /// poll finds the entry.
    pub(crate) async fn put_once(&mut self, entry: Entry) {
        let draft = Draft::of(entry);
        let (mark, before) = self.end(draft.tag);
        let row = JournalRow { at: mark.at, tag: mark.tag, body: draft.body };
        if let Ok(true) = self.shared.database.put(Space::Log, row, If::After(before), self.until()).await {
            self.applied(mark, draft.entry, 0);
            (self.shared.settings.hooks.appended)();
        }
    }

    /// Returns the position of the next entry and the tag of the entry before it.
    fn end(&self, tag: u64) -> (Mark, u64) {
        let replica = &self.shared.seen().replica;
        (Mark { at: replica.next(), tag }, replica.last.map_or(0, |last| last.tag))
    }

    /// Applies the next entry of the log and returns the replies to its commands.
    fn applied(&mut self, mark: Mark, entry: Entry, bytes: usize) -> Vec<Reply> {
        self.heavy = (bytes > HEAVY).then(Instant::now);
        let seen = &mut *self.shared.seen();
        let replies = seen.apply(mark, entry);
        seen.hub.publish(&seen.replica.state);
        if seen.replica.next().is_multiple_of(self.shared.settings.snapshot_every) {
            self.due = Some(seen.replica.clone());
        }
        replies
    }

    /// Applies every entry that was in the log when this call began, and possibly later ones. If one of them has the
    /// tag `mine`, returns the replies to its commands.
    pub(crate) async fn catch_up(&mut self, until: Instant, mine: Option<u64>) -> Result<Option<Vec<Reply>>, Trouble> {
        let (mut replies, mut stuck) = (None, false);
        loop {
            let (from, before) = {
                let replica = &self.shared.seen().replica;
                (replica.resume_from(), replica.next())
            };
            let page = self.shared.database.read(Space::Log, from, until).await?;
            let first = page.rows.first().map(|row| Mark { at: row.at, tag: row.tag });
            let sequel = self.shared.seen().replica.sequel(first);
            let whole = match sequel {
                Continuation::Follows => self.follow(page.rows, mine, &mut replies)?,
                Continuation::Trimmed => false,
                Continuation::Lost => {
                    // Discard the replies, because the entries that were just read may have been lost too.
                    replies = None;
                    self.lose().await?;
                    continue;
                }
            };
            let next = self.shared.seen().replica.next();
            match whole {
                true if page.more => (),
                true if next == 0 => self.found_cluster(until).await?,
                true => {
                    self.has_looked();
                    return Ok(replies);
                }
                // A page is not always a consistent snapshot. A missing entry either shows up in the next read or was
                // trimmed, in which case we load a snapshot.
                false if stuck || sequel == Continuation::Trimmed => self.reload().await?,
                false => (),
            }
            stuck = !whole && next == before;
            if Instant::now() >= until {
                return Err(Trouble::not_now("timed out while reading the journal; this server is too far behind"));
            }
        }
    }

    /// Records that this server has read the journal to its end.
    fn has_looked(&mut self) {
        let (now, max_unseen) = (Instant::now(), self.max_unseen());
        let before = std::mem::replace(&mut self.looked, now);
        if let Some(pause) = self.pause.as_mut().filter(|_| now - before > max_unseen) {
            pause.since = now;
        }
    }

    /// Applies the entries in `rows`. Returns false if there is a gap between them.
    fn follow(
        &mut self,
        rows: Vec<JournalRow>,
        mine: Option<u64>,
        replies: &mut Option<Vec<Reply>>,
    ) -> Result<bool, Unreadable> {
        for row in rows {
            let next = self.shared.seen().replica.next();
            if row.at < next {
                continue;
            }
            if row.at > next {
                return Ok(false);
            }
            let entry = decode(&row.body)?;
            let told = self.applied(Mark { at: row.at, tag: row.tag }, entry, row.body.len());
            if Some(row.tag) == mine {
                *replies = Some(told);
            }
        }
        Ok(true)
    }

    /// Loads the newest snapshot, because other servers have trimmed the entries that this server needs next.
    async fn reload(&mut self) -> Result<(), Trouble> {
        let newest = snapshot::newest(&self.shared, u64::MAX).await?;
        let seen = &mut *self.shared.seen();
        if let Some(replica) = newest.filter(|newest| newest.next() > seen.replica.next()) {
            seen.replace(replica);
            self.skipped = true;
        }
        Ok(())
    }

    /// Rolls back to what the database still has, because the last entry applied on this server is missing from it.
    async fn lose(&mut self) -> Result<(), Trouble> {
        // If the read merely went to a lagging database replica, replaying from this snapshot finds the missing entry
        // again.
        let last = self.shared.seen().replica.resume_from();
        let left = snapshot::newest(&self.shared, last).await?.unwrap_or_default();
        self.shared.seen().lose(left);
        Ok(())
    }

    /// Bootstraps the cluster by writing the first entry, unless one exists.
    async fn found_cluster(&mut self, until: Instant) -> Result<(), Trouble> {
        let known = self.shared.seen().missing.map(|missing| missing.cluster);
        let cluster = known.unwrap_or_else(|| u128::from(draw()) << 64 | u128::from(draw()));
        let (tag, body) = (draw(), encode(&Entry::Founded { cluster }));
        let database = &self.shared.database;
        let first = database.add(Space::Log, JournalRow { at: 0, tag, body }, until).await?;
        // If this server stalled between its read and this write, position 0 may have been free only because the log
        // was trimmed. In that case remove the entry again. Until then, the later entries show other servers that it is
        // not a real first entry.
        if first && snapshot::newest(&self.shared, u64::MAX).await?.is_some() {
            database.remove(Space::Log, 0, tag, until).await?;
        }
        Ok(())
    }
}

impl Draft {
    pub(crate) fn of(entry: Entry) -> Draft {
        let body = encode(&entry);
        Draft { tag: draw(), entry, body, unanswered: false }
    }

    fn undone(&self, why: Trouble) -> Undone {
        Undone { perhaps: self.unanswered, why }
    }
}

impl Undone {
    /// Creates the error for a command that definitely was not applied and never will be.
    pub(crate) fn surely(why: Trouble) -> Undone {
        Undone { perhaps: false, why }
    }
}

impl Trouble {
    pub(crate) fn not_now(why: impl Into<String>) -> Trouble {
        Trouble::Failed(Failed::NotSent(why.into()))
    }
}

impl fmt::Display for Trouble {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Trouble::Failed(failed) => failed.fmt(f),
            Trouble::Unreadable(unreadable) => unreadable.fmt(f),
        }
    }
}

impl From<Failed> for Trouble {
    fn from(failed: Failed) -> Trouble {
        Trouble::Failed(failed)
    }
}

impl From<Unreadable> for Trouble {
    fn from(unreadable: Unreadable) -> Trouble {
        Trouble::Unreadable(unreadable)
    }
}
