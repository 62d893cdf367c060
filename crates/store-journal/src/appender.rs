//! The one task of a server that appends to the journal and applies it. It does one thing at a time: all that waits
//! meanwhile goes into the next entry.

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

/// Commands of so many bytes share an entry; one that is larger has its own.
const ENTRY_BYTES: usize = 256 * 1024;
/// Every look reads the last entry again, so one that is larger does not stay the last.
const HEAVY: usize = 4 * 1024;
/// A pause before the same place is tried again.
const AGAIN: std::time::Duration = std::time::Duration::from_millis(10);

/// What clients want of the appender.
pub(crate) enum Ask {
    /// This should happen.
    Do(Command, oneshot::Sender<Result<Reply, Undone>>),
    /// To be told when all that was acknowledged before is applied.
    Sync(oneshot::Sender<Result<(), Unavailable>>),
}

/// A command that did not happen, or perhaps did.
#[derive(Clone, PartialEq, Eq, Debug)]
pub(crate) struct Undone {
    pub(crate) perhaps: bool,
    pub(crate) why: Trouble,
}

/// Why the appender could not do something.
#[derive(Clone, PartialEq, Eq, Debug)]
pub(crate) enum Trouble {
    /// Not for the moment.
    Failed(Failed),
    /// Never, with this release.
    Unreadable(Unreadable),
}

pub(crate) struct Appender {
    pub(crate) shared: Arc<Shared>,
    asks: mpsc::Receiver<Ask>,
    /// A snapshot that is to be saved.
    due: Option<Replica>,
    /// Entries were skipped with the help of a snapshot: whose they were is not known here.
    skipped: bool,
    /// Since when the last entry is a large one.
    heavy: Option<Instant>,
    /// When it last saw all that is in the journal.
    pub(crate) looked: Instant,
    pub(crate) pause: Option<Pause>,
}

/// An entry that is to be written, wherever the log ends.
pub(crate) struct Draft {
    tag: u64,
    entry: Entry,
    body: Vec<u8>,
    /// An attempt had no answer.
    unanswered: bool,
}

/// What became of a draft at one place.
pub(crate) enum Placed {
    Here(Vec<Reply>),
    /// Another entry is there.
    Taken(Draft),
}

/// All that waits.
#[derive(Default)]
struct Batch {
    commands: Vec<Command>,
    callers: Vec<oneshot::Sender<Result<Reply, Undone>>>,
    syncs: Vec<oneshot::Sender<Result<(), Unavailable>>>,
}

impl Batch {
    /// Takes all that waits, as far as it fits. What does not is given back.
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

    /// A caller may be gone.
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

    /// Runs as long as somebody uses the store and this release can read the journal.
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
            // The task that looks after the leases asks sooner, while nothing is wrong.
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
        // Not at once: those who wrote it are likely to write more. And while a loss is made good, the server that does that must not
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

    /// Appends commands, wherever the log ends.
    async fn append(&mut self, commands: Vec<Command>) -> Result<Vec<Reply>, Undone> {
        let until = self.until();
        if self.closed().is_some() {
            self.come_up_to_date().await?;
        }
        let (pieces, last) = pieces::entries(commands);
        for piece in pieces {
            // Without the last one, nothing happens.
            self.settle(piece, until).await.map_err(|undone| Undone::surely(undone.why))?;
        }
        let replies = self.settle(last, until).await?;
        (self.shared.settings.hooks.appended)();
        Ok(replies)
    }

    /// Puts an entry wherever the log ends.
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
                let contended = || Trouble::not_now("too many others write at the same time");
                return Err(draft.undone(self.shared.database.append_error().map_or_else(contended, Trouble::Failed)));
            }
        }
    }

    /// Puts an entry at the end of the log as this server knows it, and finds out whether it is there.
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
                    let why = "the database did not answer, and others have trimmed the log since";
                    return Err(draft.undone(Trouble::not_now(why)));
                }
                Ok(None) => (),
                Err(Trouble::Failed(read)) => {
                    // The read may only have run out of the time that a rejected write has used up.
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

    /// Puts an entry at the end of the log, if nobody else is there. A missing answer is found out at the next look.
    pub(crate) async fn put_once(&mut self, entry: Entry) {
        let draft = Draft::of(entry);
        let (mark, before) = self.end(draft.tag);
        let row = JournalRow { at: mark.at, tag: mark.tag, body: draft.body };
        if let Ok(true) = self.shared.database.put(Space::Log, row, If::After(before), self.until()).await {
            self.applied(mark, draft.entry, 0);
            (self.shared.settings.hooks.appended)();
        }
    }

    /// Where the next entry goes, and the tag of the one before it.
    fn end(&self, tag: u64) -> (Mark, u64) {
        let replica = &self.shared.seen().replica;
        (Mark { at: replica.next(), tag }, replica.last.map_or(0, |last| last.tag))
    }

    /// Applies an entry that follows the last one.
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

    /// Applies all that is in the log as of a moment after the call. The replies are those to the entry with that tag, if
    /// it came by.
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
                    // What has just been read may be forgotten, too.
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
                // A page is not always of one moment: what it lacked is there at the next look, or was trimmed.
                false if stuck || sequel == Continuation::Trimmed => self.reload().await?,
                false => (),
            }
            stuck = !whole && next == before;
            if Instant::now() >= until {
                return Err(Trouble::not_now("the journal is too long to be read in time"));
            }
        }
    }

    /// All that is in the journal was seen.
    fn has_looked(&mut self) {
        let (now, max_unseen) = (Instant::now(), self.max_unseen());
        let before = std::mem::replace(&mut self.looked, now);
        if let Some(pause) = self.pause.as_mut().filter(|_| now - before > max_unseen) {
            pause.since = now;
        }
    }

    /// Applies rows. False if something between them is missing.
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

    /// Goes on from a snapshot, because others have trimmed what comes next here.
    async fn reload(&mut self) -> Result<(), Trouble> {
        let newest = snapshot::newest(&self.shared, u64::MAX).await?;
        let seen = &mut *self.shared.seen();
        if let Some(replica) = newest.filter(|newest| newest.next() > seen.replica.next()) {
            seen.replace(replica);
            self.skipped = true;
        }
        Ok(())
    }

    /// The last entry that was applied here is not there any more: goes back to what there is.
    async fn lose(&mut self) -> Result<(), Trouble> {
        // If only a replica lagged, the missing entry comes by again on the way from there.
        let last = self.shared.seen().replica.resume_from();
        let left = snapshot::newest(&self.shared, last).await?.unwrap_or_default();
        self.shared.seen().lose(left);
        Ok(())
    }

    /// Puts the first entry, if there is none.
    async fn found_cluster(&mut self, until: Instant) -> Result<(), Trouble> {
        let known = self.shared.seen().missing.map(|missing| missing.cluster);
        let cluster = known.unwrap_or_else(|| u128::from(draw()) << 64 | u128::from(draw()));
        let (tag, body) = (draw(), encode(&Entry::Founded { cluster }));
        let database = &self.shared.database;
        let first = database.add(Space::Log, JournalRow { at: 0, tag, body }, until).await?;
        // The log may have had no beginning because it was trimmed, while this server slept between look and put. Then
        // later entries show everybody that this one is none.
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
    /// It did not happen, and will not.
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
