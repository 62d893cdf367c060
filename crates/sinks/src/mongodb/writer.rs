//! The MongoDB writer. It runs one transaction at a time, on a MongoDB session that is shared by several flows.

use std::{collections::BTreeMap, sync::Arc, time::Duration};

use mongodb::{
    ClientSession,
    bson::{Document, doc},
    error::Error,
};
use tenure_connector::{
    committer::{Deadlines, Fault, Member, Nonce, RowRejection, Target, Work, WorkResult},
    committer_task::{ResultSender, WriterCommand, cancelled},
};
use tenure_document::{flow::reason::Code, id::FlowId};
use tokio::sync::mpsc;

use super::{
    address::MongoDbClient,
    conflict::DocumentWrite,
    documents::{CollectionWriter, FailedCommand},
    encoded::Encoded,
    error::{DUPLICATE_KEY, ErrorClass, code, error_class, error_message, statement_errors},
    fence::{self, FENCES},
    rejected,
    shared::Shared,
};
use crate::load::TableRows;

/// Maximum time to wait for a transaction to abort. If it is still open after that, it is aborted when the MongoDB
/// session starts its next transaction, or when a node next claims the fence.
const ABORT_TIMEOUT: Duration = Duration::from_millis(200);

const ADD_ON_CONFLICT: &str = "; if the feed repeats stored records, set `on_conflict: skip` or `update` in the sink";
const OTHER_KEY: &str = "; `on_conflict` does not apply to this key (see docs/sinks/mongodb.md)";

/// Executes each command from `commands` and sends its result to `results`, until the channel is closed.
pub(super) async fn run(
    shared: Arc<Shared>,
    mut commands: mpsc::UnboundedReceiver<WriterCommand<Encoded>>,
    results: ResultSender,
) {
    while let Some(command) = commands.recv().await {
        // A cancellation may arrive after its batch has completed, and is then ignored.
        if let WriterCommand::Do(batch, work) = command {
            drop(results.send((batch, execute(&shared, work, cancelled(&mut commands, batch)).await)));
        }
    }
}

/// Does the work, unless it is cancelled or the server stops responding.
async fn execute(shared: &Shared, work: Work<Encoded>, cancel: impl Future<Output = ()>) -> WorkResult {
    let connected = match shared.connected().await {
        Ok(connected) => connected,
        Err(reason) => return WorkResult::Retry { target: None, reason },
    };
    let (client, session) = (&connected.client, &mut *connected.session.lock().await);
    let mut writer = Writer { shared, client, session };
    let result = tokio::select! {
        result = writer.work_on(work) => result.unwrap_or_else(|error| error),
        () = cancel => WorkResult::Ambiguous(client.reason(
            Code::SinkUnreachable,
            "the write was cancelled because the node could not renew its session in time",
        )),
        timeout_reason = shared.watch(client) => WorkResult::Ambiguous(timeout_reason),
    };
    writer.abort().await;
    result
}

struct Writer<'w> {
    shared: &'w Shared,
    client: &'w MongoDbClient,
    session: &'w mut ClientSession,
}

/// The result of one step of a database operation. `Err` ends the operation early and holds its final result.
type Step<T = ()> = Result<T, WorkResult>;

impl Writer<'_> {
    async fn work_on(&mut self, work: Work<Encoded>) -> Step<WorkResult> {
        match work {
            Work::ReadFences(flows) => {
                let found = fence::read(&self.client.database, &flows)
                    .await
                    .map_err(|error| self.error_result(&error, None))?;
                return Ok(WorkResult::FencesRead(
                    found.into_iter().map(|(flow, fence)| (flow, fence.stored)).collect(),
                ));
            }
            Work::Commit { nonce, members, until } => self.commit(nonce, &members, &until).await?,
            Work::Probe(member) => {
                // A probe is a trial insert that is always rolled back. Like a real write, it must lock the fence
                // first. That lock lets a node that claims the fence find the transaction and abort it.
                let members = [member];
                let has_moved = self.begin(&members, Nonce(0)).await;
                if !has_moved.map_err(|error| self.error_result(&error, Some(&members[0].submission.target)))? {
                    return self.fenced(&members).await;
                }
                self.insert(&members, None).await?;
            }
        }
        Ok(WorkResult::Done { rejected_rows: Vec::new() })
    }

    async fn commit(&mut self, nonce: Nonce, members: &[Member<Encoded>], until: &Deadlines) -> Step {
        match self.begin(members, nonce).await {
            Ok(true) => (),
            Ok(false) => return Err(self.fenced(members).await?),
            Err(error) if error_class(&error) == ErrorClass::Conflict => return Err(self.find_locked(members).await?),
            Err(error) => return Err(self.error_result(&error, None)),
        }
        self.insert(members, Some(nonce)).await?;
        rejected::store(self.shared, &self.client.database, self.session, members)
            .await
            .map_err(|error| self.error_result(&error, None))?;
        if until.first().is_some_and(|end| self.shared.world.now() >= end) {
            return Err(
                self.retry_result("the node could not renew its session in time, so the transaction was not committed")
            );
        }
        // The driver retries a commit automatically, so the transaction may have committed even if an error is
        // returned. Report the outcome as ambiguous, so that the caller checks it afterwards.
        self.session
            .commit_transaction()
            .await
            .map_err(|error| WorkResult::Ambiguous(self.client.error_reason(&error)))?;
        rejected::index_for_replay(self.shared, &self.client.database, members);
        Ok(())
    }

    /// Starts a transaction and updates the fence of each flow in the batch. Returns true if every fence was updated.
    async fn begin(&mut self, members: &[Member<Encoded>], nonce: Nonce) -> Result<bool, Error> {
        self.session.start_transaction().await?;
        let statements: Vec<Document> =
            members.iter().map(|member| fence::advance(&member.submission, nonce)).collect();
        let update = self.client.database.run_command(doc! { "update": FENCES, "updates": statements });
        let response = update.session(&mut *self.session).await?;
        statement_errors(&response)
            .next()
            .map_or(Ok(response.get_i32("n").is_ok_and(|n| n as usize == members.len())), Err)
    }

    async fn abort(&mut self) {
        tokio::select! {
            biased;
            _or_none_was_open = self.session.abort_transaction().into_future() => (),
            () = self.shared.world.sleep(ABORT_TIMEOUT) => (),
        }
    }

    /// Finds the flows in the batch whose fences could not be updated.
    ///
    /// Aborts the transaction before reading the fences. A read inside the transaction would also see writes that a
    /// majority of the replica set has not confirmed yet. An unconfirmed write could be mistaken for proof that an
    /// earlier commit attempt succeeded.
    async fn fenced(&mut self, members: &[Member<Encoded>]) -> Step<WorkResult> {
        self.abort().await;
        let flows: Vec<FlowId> = members.iter().map(|member| member.submission.flow.clone()).collect();
        let found =
            fence::read(&self.client.database, &flows).await.map_err(|error| self.error_result(&error, None))?;
        let other = |Member { submission, .. }: &Member<Encoded>| {
            let stored = found.get(&submission.flow).map(|fence| fence.stored);
            let fits = stored.is_some_and(|it| {
                (it.token, it.holder, it.seq + 1) == (submission.token, submission.holder, submission.seq)
            });
            (!fits).then(|| (submission.flow.clone(), stored))
        };
        let fenced: Vec<_> = members.iter().filter_map(other).collect();
        Ok(if fenced.is_empty() {
            self.retry_result("a majority of the replica set has not confirmed the latest writes")
        } else {
            WorkResult::Fenced(fenced)
        })
    }

    /// Finds the flows in the batch whose fences are locked by another transaction. It bisects the batch, using
    /// transactions that are rolled back.
    async fn find_locked(&mut self, members: &[Member<Encoded>]) -> Step<WorkResult> {
        let (mut flows, mut parts) = (Vec::new(), vec![members]);
        while let Some(part) = parts.pop() {
            self.abort().await;
            match (self.begin(part, Nonce(0)).await, part) {
                (Ok(_), _) => (),
                (Err(error), _) if error_class(&error) != ErrorClass::Conflict => {
                    return Err(self.error_result(&error, None));
                }
                (Err(_), [one]) => flows.push(one.submission.flow.clone()),
                (Err(_), _) => parts.extend(<[_; 2]>::from(part.split_at(part.len() / 2))),
            }
        }
        let detail = format!("the flow's document in {FENCES} is locked by another transaction");
        Ok(WorkResult::FenceLocked { flows, reason: self.client.reason(Code::SinkRefuses, detail) })
    }

    /// Writes the documents. With a `nonce`, notes how many of them had a key that was already stored.
    async fn insert(&mut self, members: &[Member<Encoded>], nonce: Option<Nonce>) -> Step {
        // Group the writes by collection and by whether the flow sets `on_conflict`, which needs a different MongoDB
        // command.
        let mut groups = BTreeMap::<_, Vec<_>>::new();
        for rows in members.iter().flat_map(TableRows::of).filter(|rows| !rows.ranges.is_empty()) {
            let shape = &rows.part.own.shape;
            groups.entry((rows.rank, &shape.collection, shape.on_conflict.is_some())).or_default().push(rows);
        }
        for ((_, name, has_on_conflict), flows) in groups {
            let (mut sent, mut writes) = (Vec::new(), Vec::<&DocumentWrite>::new());
            for rows in &flows {
                sent.extend(rows.indexes().map(|row| (rows.member.submission.ticket, row)));
                writes.extend(rows.indexes().map(|row| &rows.part.own.writes[row]));
            }
            let mut writer =
                CollectionWriter { database: &self.client.database, collection: name, session: self.session };
            let FailedCommand { offset, error } = match writer.write(&writes).await {
                Ok(added) => {
                    let mut added = added.into_iter();
                    for (rows, nonce) in flows.iter().filter_map(|rows| Some((rows, nonce?))) {
                        let conflicts = added.by_ref().take(rows.count()).filter(|is_added| !*is_added).count();
                        rows.part.skipped.note(nonce, conflicts as u64);
                    }
                    continue;
                }
                Err(failed) => failed,
            };
            let ErrorClass::Row(index) = error_class(&error) else { return Err(self.error_result(&error, Some(name))) };
            let remedy = match (code(&error), has_on_conflict) {
                (Some(DUPLICATE_KEY), false) => ADD_ON_CONFLICT,
                (Some(DUPLICATE_KEY), true) => OTHER_KEY,
                _ => "",
            };
            let (error, target) = ((error_message(&error) + remedy).into(), Some(Arc::clone(name)));
            let row = sent.get(offset + index).copied();
            return Err(WorkResult::Rejected(RowRejection { error, target, row, fault: Fault::Row }));
        }
        Ok(())
    }

    /// Converts an error into a [`WorkResult`]. Use this only for errors that occurred before the commit and were not
    /// caused by a row.
    fn error_result(&self, error: &Error, collection: Option<&Target>) -> WorkResult {
        let place = collection.map(|name| format!("collection {name}: ")).unwrap_or_default();
        let (target, reason) =
            (collection.cloned(), self.client.reason(Code::SinkRefuses, place + &error_message(error)));
        match error_class(error) {
            ErrorClass::Row(_) | ErrorClass::Permanent => WorkResult::TableUnusable { target, reason },
            ErrorClass::Conflict => WorkResult::Retry { target, reason },
            ErrorClass::Unavailable => self.retry_result(&error_message(error)),
        }
    }

    fn retry_result(&self, why: &str) -> WorkResult {
        WorkResult::Retry { target: None, reason: self.client.reason(Code::SinkUnreachable, why) }
    }
}
