//! The appender: the one task on each server that appends entries to the journal and applies them. It runs one
//! operation at a time, and batches all commands that arrive in the meantime into the next entry.

mod recovery;
mod snapshot;

use std::{fmt, sync::Arc};

use tenure_store::{
    Unavailable,
    state::{Command, Reply},
};
use tokio::{
    sync::{mpsc, oneshot},
    time::{Instant, sleep, sleep_until},
};

use self::recovery::RecoveryWait;
use crate::{
    driver::{Cause, DriverError, If, JournalRow, Space},
    entry::{Entry, Unreadable, decode, encode},
    pieces,
    random::random_u64,
    replica::{Continuation, Mark, Replica, estimated_size},
    shared::Shared,
};

/// Maximum size of the commands batched into one entry. A larger command gets an entry of its own.
const MAX_BATCH_BYTES: usize = 256 * 1024;
/// Size in bytes above which a log entry counts as large. Every poll of the log reads the last entry again. To keep
/// polls cheap, a large entry is followed by an empty one.
const LARGE_ENTRY_BYTES: usize = 4 * 1024;
/// Delay before retrying an append at the same log position.
const RETRY_DELAY: std::time::Duration = std::time::Duration::from_millis(10);

/// A request from a client of the store to the appender.
pub(crate) enum AppenderRequest {
    /// Append this command to the log and reply with its result.
    Append(Command, oneshot::Sender<Result<Reply, CommandFailure>>),
    /// A request that is completed once this server has applied every commit that was acknowledged before the request.
    Sync(oneshot::Sender<Result<(), Unavailable>>),
}

/// The error for a command that either was not applied or has an unknown outcome.
#[derive(Clone, PartialEq, Eq, Debug)]
pub(crate) struct CommandFailure {
    pub(crate) maybe_applied: bool,
    pub(crate) why: AppenderError,
}

/// The reason why an appender operation failed.
#[derive(Clone, PartialEq, Eq, Debug)]
pub(crate) enum AppenderError {
    /// A temporary failure. A retry may succeed.
    Transient(DriverError),
    /// This release cannot read the journal, so retrying is pointless.
    Unreadable(Unreadable),
}

pub(crate) struct Appender {
    pub(crate) shared: Arc<Shared>,
    requests: mpsc::Receiver<AppenderRequest>,
    /// A snapshot that is waiting to be saved.
    pending_snapshot: Option<Replica>,
    /// Whether this server skipped log entries by loading a snapshot. If so, it cannot tell whether its own pending
    /// entry was one of the skipped entries.
    skipped: bool,
    /// The time at which the last entry was applied, if that entry is a large one.
    large_entry_since: Option<Instant>,
    /// The last time this server read the journal to its end.
    pub(crate) caught_up_at: Instant,
    pub(crate) pause: Option<RecoveryWait>,
}

/// An entry waiting to be appended, which has no log position yet.
pub(crate) struct Draft {
    tag: u64,
    entry: Entry,
    body: Vec<u8>,
    /// Whether an attempt to write the entry got no response, and so may have succeeded.
    maybe_written: bool,
}

/// The outcome of trying to write a [`Draft`] entry at one log position.
pub(crate) enum Placed {
    Here(Vec<Reply>),
    /// Another entry already occupies the log position.
    Taken(Draft),
}

/// The waiting requests that are handled together.
#[derive(Default)]
struct Batch {
    commands: Vec<Command>,
    callers: Vec<oneshot::Sender<Result<Reply, CommandFailure>>>,
    syncs: Vec<oneshot::Sender<Result<(), Unavailable>>>,
}

impl Batch {
    /// Adds waiting requests to the batch until it is full. Returns the first request that did not fit.
    fn fill(
        &mut self,
        first: Option<AppenderRequest>,
        requests: &mut mpsc::Receiver<AppenderRequest>,
    ) -> Option<AppenderRequest> {
        let (mut next, mut bytes) = (first.or_else(|| requests.try_recv().ok()), 0);
        while let Some(request) = next {
            match request {
                AppenderRequest::Append(command, caller) => {
                    let more = estimated_size(&command);
                    if bytes > 0 && bytes + more > MAX_BATCH_BYTES {
                        return Some(AppenderRequest::Append(command, caller));
                    }
                    bytes += more;
                    self.commands.push(command);
                    self.callers.push(caller);
                }
                AppenderRequest::Sync(caller) => self.syncs.push(caller),
            }
            next = requests.try_recv().ok();
        }
        None
    }

    /// Sends the result to every caller in the batch. Callers that have stopped waiting are ignored.
    fn respond(self, done: Result<Vec<Reply>, CommandFailure>) {
        let synced = done.as_ref().map(|_| ()).map_err(|failure| Unavailable { why: failure.why.to_string() });
        self.syncs.into_iter().for_each(|caller| drop(caller.send(synced.clone())));
        match done {
            Ok(replies) => self.callers.into_iter().zip(replies).for_each(|(to, reply)| drop(to.send(Ok(reply)))),
            Err(failure) => self.callers.into_iter().for_each(|caller| drop(caller.send(Err(failure.clone())))),
        }
    }
}

impl Appender {
    pub(crate) fn new(shared: Arc<Shared>, requests: mpsc::Receiver<AppenderRequest>) -> Appender {
        Appender {
            shared,
            requests,
            pending_snapshot: None,
            skipped: false,
            large_entry_since: None,
            caught_up_at: Instant::now(),
            pause: None,
        }
    }

    /// Runs until the store is dropped or the journal turns out to be unreadable by this release.
    pub(crate) async fn run(mut self) {
        let (mut held, mut next_poll) = (None, Instant::now());
        loop {
            let first = match held.take() {
                Some(request) => Some(request),
                None => tokio::select! {
                    biased;
                    request = self.requests.recv() => match request {
                        Some(request) => Some(request),
                        None => return,
                    },
                    () = self.shared.wake_appender.notified() => None,
                    () = sleep_until(next_poll) => None,
                },
            };
            let mut batch = Batch::default();
            held = batch.fill(first, &mut self.requests);
            // This timer is only a fallback. Normally the task that polls the leases asks the appender to read the
            // journal before the timer fires.
            next_poll = Instant::now() + self.shared.settings.poll_interval * 3 / 2;
            if let Err(unreadable) = self.serve(batch).await {
                return (self.shared.settings.hooks.unreadable)(unreadable);
            }
        }
    }

    async fn serve(&mut self, mut batch: Batch) -> Result<(), Unreadable> {
        let commands = std::mem::take(&mut batch.commands);
        let done = match commands.is_empty() {
            true => self.sync().await.map(|()| Vec::new()),
            false => self.append(commands).await,
        };
        match done {
            Ok(replies) => batch.respond(Ok(replies)),
            Err(failure) => {
                let why = failure.why.clone();
                batch.respond(Err(failure));
                if let AppenderError::Unreadable(unreadable) = why {
                    return Err(unreadable);
                }
            }
        }
        self.advance_recovery().await?;
        // Append an empty entry after a large one. This keeps polls cheap, because every poll reads the last entry
        // again. Wait one poll interval first, because more entries are likely to follow anyway.
        //
        // Do not append while the store is recovering from lost commits. The recovering server can continue only as
        // long as its own entry is the last one in the log.
        let (is_suspended, poll_interval) =
            (self.shared.applied().replica.suspended.is_some(), self.shared.settings.poll_interval);
        if self.large_entry_since.take_if(|since| !is_suspended && since.elapsed() >= poll_interval).is_some() {
            self.put_once(Entry::Commands(Vec::new())).await;
        }
        if let Some(replica) = self.pending_snapshot.take() {
            tokio::spawn(snapshot::save(Arc::clone(&self.shared), replica));
        }
        Ok(())
    }

    pub(crate) fn deadline(&self) -> Instant {
        Instant::now() + self.shared.settings.request_timeout
    }

    fn closed_error(&self) -> Option<AppenderError> {
        let closed_error = self.shared.applied().open().err();
        closed_error.map(|Unavailable { why }| AppenderError::transient(why))
    }

    async fn sync(&mut self) -> Result<(), CommandFailure> {
        let deadline = self.deadline();
        self.catch_up(deadline, None).await.map_err(CommandFailure::not_applied)?;
        self.closed_error().map_or(Ok(()), |why| Err(CommandFailure::not_applied(why)))
    }

    /// Appends commands at the end of the log and returns their replies.
    async fn append(&mut self, commands: Vec<Command>) -> Result<Vec<Reply>, CommandFailure> {
        let deadline = self.deadline();
        if self.closed_error().is_some() {
            self.sync().await?;
        }
        let (pieces, last) = pieces::entries(commands);
        for piece in pieces {
            // Large commands are split across several entries, and take effect only when the last entry is appended. A
            // failure on an earlier entry therefore means that they were not applied.
            self.append_entry(piece, deadline).await.map_err(|failure| CommandFailure::not_applied(failure.why))?;
        }
        let replies = self.append_entry(last, deadline).await?;
        (self.shared.settings.hooks.appended)();
        Ok(replies)
    }

    /// Appends one entry. If another server takes the position, retries at the next one until the deadline.
    async fn append_entry(&mut self, entry: Entry, deadline: Instant) -> Result<Vec<Reply>, CommandFailure> {
        let mut draft = Draft::of(entry);
        loop {
            match self.place(draft, deadline).await? {
                Placed::Here(replies) => return Ok(replies),
                Placed::Taken(again) => draft = again,
            }
            if let Some(why) = self.closed_error() {
                return Err(draft.failure(why));
            }
            if Instant::now() >= deadline {
                let contended = || {
                    AppenderError::transient(
                        "cannot append to the journal: too many other servers are writing at the same time",
                    )
                };
                return Err(
                    draft.failure(self.shared.database.append_error().map_or_else(contended, AppenderError::Transient))
                );
            }
        }
    }

    /// Tries to write an entry directly after the last entry that this server has read, and determines whether the
    /// write succeeded.
    pub(crate) async fn place(&mut self, mut draft: Draft, deadline: Instant) -> Result<Placed, CommandFailure> {
        let (mark, before) = self.end(draft.tag);
        loop {
            let row = JournalRow { at: mark.at, tag: mark.tag, body: draft.body.clone() };
            match self.shared.database.put(Space::Log, row, If::After(before), deadline).await {
                Ok(true) => return Ok(Placed::Here(self.apply_entry(mark, draft.entry, draft.body.len()))),
                Ok(false) | Err(DriverError::NotSent(_)) => (),
                Err(DriverError::NoResponse(_)) => draft.maybe_written = true,
            }
            self.skipped = false;
            match self.catch_up(deadline, Some(draft.tag)).await {
                Ok(Some(replies)) => return Ok(Placed::Here(replies)),
                Ok(None) if self.skipped && draft.maybe_written => {
                    let why = "cannot determine whether a write to the journal succeeded: the database did not respond \
                        to the write, and that part of the log has since been trimmed";
                    return Err(draft.failure(AppenderError::transient(why)));
                }
                Ok(None) => (),
                Err(AppenderError::Transient(read)) => {
                    // Report the write's error rather than the read's. The read may have timed out only because the
                    // failed write left too little time before the deadline.
                    let write = self.shared.database.append_error().filter(|write| !write.is_timeout());
                    return Err(draft.failure(AppenderError::Transient(write.unwrap_or(read))));
                }
                Err(why) => return Err(draft.failure(why)),
            }
            if self.end(draft.tag) != (mark, before) || Instant::now() >= deadline {
                return Ok(Placed::Taken(draft));
            }
            sleep(RETRY_DELAY).await;
        }
    }

    /// Makes one attempt to append an entry, and gives up if another entry has taken its log position. If the write
    /// succeeds but the response is lost, the next poll of the log finds the entry.
    pub(crate) async fn put_once(&mut self, entry: Entry) {
        let draft = Draft::of(entry);
        let (mark, before) = self.end(draft.tag);
        let row = JournalRow { at: mark.at, tag: mark.tag, body: draft.body };
        if let Ok(true) = self.shared.database.put(Space::Log, row, If::After(before), self.deadline()).await {
            self.apply_entry(mark, draft.entry, 0);
            (self.shared.settings.hooks.appended)();
        }
    }

    /// Returns the position and tag that the next log entry will have, followed by the tag of the last applied entry. A
    /// tag is an entry's random ID.
    fn end(&self, tag: u64) -> (Mark, u64) {
        let replica = &self.shared.applied().replica;
        (Mark { at: replica.next(), tag }, replica.last.map_or(0, |last| last.tag))
    }

    /// Applies the next entry of the log and returns the replies to its commands.
    fn apply_entry(&mut self, mark: Mark, entry: Entry, bytes: usize) -> Vec<Reply> {
        self.large_entry_since = (bytes > LARGE_ENTRY_BYTES).then(Instant::now);
        let seen = &mut *self.shared.applied();
        let erasure = seen.replica.state.erasure_request();
        let replies = seen.apply(mark, entry);
        if seen.replica.state.erasure_request() > erasure {
            tokio::spawn(snapshot::erase(Arc::downgrade(&self.shared), mark.at));
        }
        seen.hub.publish(&seen.replica.state);
        if seen.replica.next().is_multiple_of(self.shared.settings.entries_per_snapshot) {
            self.pending_snapshot = Some(seen.replica.clone());
        }
        replies
    }

    /// Applies every entry that was in the log when this call began, and possibly later ones. `mine` is the tag (random
    /// ID) of an entry that the caller tried to append. If that entry is found, returns the replies to its commands.
    pub(crate) async fn catch_up(
        &mut self,
        deadline: Instant,
        mine: Option<u64>,
    ) -> Result<Option<Vec<Reply>>, AppenderError> {
        let (mut replies, mut stuck) = (None, false);
        loop {
            let (from, before) = {
                let replica = &self.shared.applied().replica;
                (replica.resume_from(), replica.next())
            };
            let page = self.shared.database.read(Space::Log, from, deadline).await?;
            let first = page.rows.first().map(|row| Mark { at: row.at, tag: row.tag });
            let continuation = self.shared.applied().replica.continuation(first);
            let is_contiguous = match continuation {
                Continuation::Follows => self.apply_rows(page.rows, mine, &mut replies)?,
                Continuation::Trimmed => false,
                Continuation::Lost => {
                    // The database has lost entries, possibly including the ones that this call has applied. Discard
                    // their replies.
                    replies = None;
                    self.roll_back().await?;
                    continue;
                }
            };
            let next = self.shared.applied().replica.next();
            match is_contiguous {
                true if page.more => (),
                true if next == 0 => self.bootstrap_cluster(deadline).await?,
                true => {
                    self.mark_caught_up();
                    return Ok(replies);
                }
                // An entry is missing. That may be temporary, because a read does not always see a consistent view of
                // the table. If the entry was trimmed from the log, or is still missing on the next read, load a
                // snapshot.
                false if stuck || continuation == Continuation::Trimmed => self.load_snapshot().await?,
                false => (),
            }
            stuck = !is_contiguous && next == before;
            if Instant::now() >= deadline {
                return Err(AppenderError::transient(
                    "timed out while reading the journal; this server is too far behind",
                ));
            }
        }
    }

    /// Records that this server has read the journal to its end.
    fn mark_caught_up(&mut self) {
        let (now, max_unseen) = (Instant::now(), self.max_view_age());
        let before = std::mem::replace(&mut self.caught_up_at, now);
        if let Some(pause) = self.pause.as_mut().filter(|_| now - before > max_unseen) {
            pause.since = now;
        }
    }

    /// Applies the entries in `rows`. Returns false if there is a gap between them.
    fn apply_rows(
        &mut self,
        rows: Vec<JournalRow>,
        mine: Option<u64>,
        replies: &mut Option<Vec<Reply>>,
    ) -> Result<bool, Unreadable> {
        for row in rows {
            let next = self.shared.applied().replica.next();
            if row.at < next {
                continue;
            }
            if row.at > next {
                return Ok(false);
            }
            let entry = decode(&row.body)?;
            let entry_replies = self.apply_entry(Mark { at: row.at, tag: row.tag }, entry, row.body.len());
            if Some(row.tag) == mine {
                *replies = Some(entry_replies);
            }
        }
        Ok(true)
    }

    /// Loads the newest snapshot, because other servers have trimmed the entries that this server needs next.
    async fn load_snapshot(&mut self) -> Result<(), AppenderError> {
        let newest = snapshot::newest(&self.shared, u64::MAX).await?;
        let seen = &mut *self.shared.applied();
        if let Some(replica) = newest.filter(|newest| newest.next() > seen.replica.next()) {
            // Only an erasure saves a snapshot at such an entry, and its server may have exited before the trim.
            if !replica.next().is_multiple_of(self.shared.settings.entries_per_snapshot) {
                tokio::spawn(snapshot::erase(Arc::downgrade(&self.shared), replica.resume_from()));
            }
            seen.replace(replica);
            self.skipped = true;
        }
        Ok(())
    }

    /// Rolls this server's state back to the newest usable snapshot. Called when the last entry that this server
    /// applied is missing from the database.
    async fn roll_back(&mut self) -> Result<(), AppenderError> {
        // The missing entry may still exist, if the read went to a lagging database replica. Rolling back is safe in
        // that case too, because replaying the log from the snapshot applies the entry again.
        let last = self.shared.applied().replica.resume_from();
        let left = snapshot::newest(&self.shared, last).await?.unwrap_or_default();
        self.shared.applied().roll_back(left);
        Ok(())
    }

    /// Bootstraps the cluster by writing the first entry, unless one exists.
    async fn bootstrap_cluster(&mut self, deadline: Instant) -> Result<(), AppenderError> {
        let known = self.shared.applied().missing.map(|missing| missing.cluster);
        let cluster = known.unwrap_or_else(|| u128::from(random_u64()) << 64 | u128::from(random_u64()));
        let (tag, body) = (random_u64(), encode(&Entry::Bootstrapped { cluster }));
        let database = &self.shared.database;
        let first = database.add(Space::Log, JournalRow { at: 0, tag, body }, deadline).await?;
        // If a snapshot exists, the cluster was already bootstrapped, so remove the entry that was just written. This
        // can happen if this server stalled after reading an empty log. Meanwhile, another server bootstrapped the
        // cluster and trimmed the log, which freed position 0 again.
        //
        // The stray entry is harmless until it is removed. Other servers can tell from the later entries that it is not
        // the real first entry.
        if first && snapshot::newest(&self.shared, u64::MAX).await?.is_some() {
            database.remove(Space::Log, 0, tag, deadline).await?;
        }
        Ok(())
    }
}

impl Draft {
    pub(crate) fn of(entry: Entry) -> Draft {
        let body = encode(&entry);
        Draft { tag: random_u64(), entry, body, maybe_written: false }
    }

    fn failure(&self, why: AppenderError) -> CommandFailure {
        CommandFailure { maybe_applied: self.maybe_written, why }
    }
}

impl CommandFailure {
    /// Creates the error for a command that definitely was not applied and never will be.
    pub(crate) fn not_applied(why: AppenderError) -> CommandFailure {
        CommandFailure { maybe_applied: false, why }
    }
}

impl AppenderError {
    pub(crate) fn transient(why: impl Into<String>) -> AppenderError {
        AppenderError::Transient(DriverError::NotSent(Cause::new(why)))
    }
}

impl fmt::Display for AppenderError {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            AppenderError::Transient(failed) => failed.fmt(f),
            AppenderError::Unreadable(unreadable) => unreadable.fmt(f),
        }
    }
}

impl From<DriverError> for AppenderError {
    fn from(failed: DriverError) -> AppenderError {
        AppenderError::Transient(failed)
    }
}

impl From<Unreadable> for AppenderError {
    fn from(unreadable: Unreadable) -> AppenderError {
        AppenderError::Unreadable(unreadable)
    }
}
