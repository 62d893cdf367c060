//! The MongoDB writer, which runs one transaction at a time on the hub's session.

use std::{collections::BTreeMap, sync::Arc, time::Duration};

use mongodb::{
    ClientSession,
    bson::{Document, doc},
    error::Error,
};
use tenure_core::{flow::reason::Code, id::FlowId};
use tokio::sync::mpsc;

use super::{
    address::MongoDbClient,
    conflict::DocumentWrite,
    documents::{CollectionWriter, FailedCommand},
    encoded::Encoded,
    error::{Consequence, DUPLICATE_KEY, code, consequence, spoken, statement_errors},
    fence::{self, FENCES},
    rejected,
    shared::Shared,
};
use crate::sink::{
    committer::{Answer, Deadlines, Fault, Member, Nonce, RowRefusal, Target, Work},
    committer_task::{Answers, Order, cut},
};

/// Maximum time to wait for an abort. A transaction that is still open afterwards is aborted by the session's next
/// transaction or by the next claim.
const ABORT_MAX: Duration = Duration::from_millis(200);

const ADD_ON_CONFLICT: &str = "; if the feed repeats stored records, set `on_conflict: skip` or `update` in the sink";
const OTHER_KEY: &str = "; `on_conflict` does not apply to this key (see docs/reference/mongodb.md)";

/// Runs the committer's commands until the hub is dropped.
pub(super) async fn run(shared: Arc<Shared>, mut orders: mpsc::UnboundedReceiver<Order<Encoded>>, answers: Answers) {
    while let Some(order) = orders.recv().await {
        // A cancellation may arrive after its batch has completed, and is then ignored.
        if let Order::Do(batch, work) = order {
            drop(answers.send((batch, attend(&shared, work, cut(&mut orders, batch)).await)));
        }
    }
}

/// Does the work, unless it is cancelled or the server stops responding.
async fn attend(shared: &Shared, work: Work<Encoded>, cut_off: impl Future<Output = ()>) -> Answer {
    let connected = match shared.connected().await {
        Ok(connected) => connected,
        Err(reason) => return Answer::Again { target: None, reason },
    };
    let (client, session) = (&connected.client, &mut *connected.session.lock().await);
    let mut writer = Writer { shared, client, session };
    let answer = tokio::select! {
        answer = writer.work_on(work) => answer.unwrap_or_else(|refusal| refusal),
        () = cut_off => Answer::Ambiguous(client.reason(
            Code::SinkUnreachable,
            "the write was cancelled because the node's session lease could not be confirmed in time",
        )),
        silence = shared.watch(client) => Answer::Ambiguous(silence),
    };
    writer.abort().await;
    answer
}

struct Writer<'w> {
    shared: &'w Shared,
    client: &'w MongoDbClient,
    session: &'w mut ClientSession,
}

/// The result of one step of the work. `Err` holds the final result of work that ended early.
type Step<T = ()> = Result<T, Answer>;

impl Writer<'_> {
    async fn work_on(&mut self, work: Work<Encoded>) -> Step<Answer> {
        match work {
            Work::Look(flows) => {
                let found =
                    fence::read(&self.client.database, &flows).await.map_err(|error| self.meaning(&error, None))?;
                return Ok(Answer::Looked(found.into_iter().map(|(flow, fence)| (flow, fence.stored)).collect()));
            }
            Work::Commit { nonce, members, until } => self.commit(nonce, &members, &until).await?,
            Work::Probe(member) => {
                // A probe is rolled back, but it must lock the fence before anything else too, so that a claim can find
                // and abort it.
                let members = [member];
                let has_moved = self.begin(&members, Nonce(0)).await;
                if !has_moved.map_err(|error| self.meaning(&error, Some(&members[0].what.target)))? {
                    return self.fenced(&members).await;
                }
                self.insert(&members).await?;
            }
        }
        Ok(Answer::Done { aside: Vec::new() })
    }

    async fn commit(&mut self, nonce: Nonce, members: &[Member<Encoded>], until: &Deadlines) -> Step {
        match self.begin(members, nonce).await {
            Ok(true) => (),
            Ok(false) => return Err(self.fenced(members).await?),
            Err(error) if consequence(&error) == Consequence::Conflict => return Err(self.held(members).await?),
            Err(error) => return Err(self.meaning(&error, None)),
        }
        self.insert(members).await?;
        rejected::keep(&self.client.database, self.session, members)
            .await
            .map_err(|error| self.meaning(&error, None))?;
        if until.first().is_some_and(|end| self.shared.world.now() >= end) {
            return Err(self.again(
                "the node's session lease could not be confirmed in time, so the transaction was not committed",
            ));
        }
        // The driver retries a commit automatically, so no error proves that it failed. The next attempt finds out.
        self.session.commit_transaction().await.map_err(|error| Answer::Ambiguous(self.client.blame(&error)))?;
        rejected::forget_old(self.shared, &self.client.database, members);
        Ok(())
    }

    /// Starts a transaction and advances the members' fences. Returns whether all of them advanced.
    async fn begin(&mut self, members: &[Member<Encoded>], nonce: Nonce) -> Result<bool, Error> {
        self.session.start_transaction().await?;
        let statements: Vec<Document> = members.iter().map(|member| fence::advance(&member.what, nonce)).collect();
        let update = self.client.database.run_command(doc! { "update": FENCES, "updates": statements });
        let answer = update.session(&mut *self.session).await?;
        statement_errors(&answer).next().map_or(Ok(answer.get_i32("n").is_ok_and(|n| n as usize == members.len())), Err)
    }

    async fn abort(&mut self) {
        tokio::select! {
            biased;
            _or_none_was_open = self.session.abort_transaction().into_future() => (),
            () = self.shared.world.sleep(ABORT_MAX) => (),
        }
    }

    /// Finds the members whose fences did not advance. The fences are read outside the transaction, because a
    /// transaction also sees writes that are not yet majority-committed, and those do not prove that an earlier attempt
    /// committed.
    async fn fenced(&mut self, members: &[Member<Encoded>]) -> Step<Answer> {
        self.abort().await;
        let flows: Vec<FlowId> = members.iter().map(|member| member.what.flow.clone()).collect();
        let found = fence::read(&self.client.database, &flows).await.map_err(|error| self.meaning(&error, None))?;
        let other = |Member { what, .. }: &Member<Encoded>| {
            let stored = found.get(&what.flow).map(|fence| fence.stored);
            let fits =
                stored.is_some_and(|it| (it.token, it.holder, it.seq + 1) == (what.token, what.holder, what.seq));
            (!fits).then(|| (what.flow.clone(), stored))
        };
        let fenced: Vec<_> = members.iter().filter_map(other).collect();
        Ok(if fenced.is_empty() {
            self.again("a majority of the replica set has not confirmed the latest writes")
        } else {
            Answer::Fenced(fenced)
        })
    }

    /// Finds the members whose fences another transaction has locked, by bisecting with transactions that are rolled
    /// back.
    async fn held(&mut self, members: &[Member<Encoded>]) -> Step<Answer> {
        let (mut flows, mut parts) = (Vec::new(), vec![members]);
        while let Some(part) = parts.pop() {
            self.abort().await;
            match (self.begin(part, Nonce(0)).await, part) {
                (Ok(_), _) => (),
                (Err(error), _) if consequence(&error) != Consequence::Conflict => {
                    return Err(self.meaning(&error, None));
                }
                (Err(_), [one]) => flows.push(one.what.flow.clone()),
                (Err(_), _) => parts.extend(<[_; 2]>::from(part.split_at(part.len() / 2))),
            }
        }
        let detail = format!("the flow's document in {FENCES} is locked by another transaction");
        Ok(Answer::Held { flows, reason: self.client.reason(Code::SinkRefuses, detail) })
    }

    async fn insert(&mut self, members: &[Member<Encoded>]) -> Step {
        // Flows with `on_conflict` are grouped apart from the others, because they need another command.
        let mut groups: BTreeMap<(&Target, bool), (Vec<_>, Vec<&DocumentWrite>)> = BTreeMap::new();
        for Member { what, rows, .. } in members.iter().filter(|member| !member.rows.is_empty()) {
            let rows = rows.iter().cloned().flatten().map(|row| ((what.ticket, row), &what.load.writes[row]));
            groups.entry((&what.target, what.load.shape.on_conflict.is_some())).or_default().extend(rows);
        }
        for ((name, has_on_conflict), (sent, writes)) in groups {
            let mut writer =
                CollectionWriter { database: &self.client.database, collection: name, session: self.session };
            let Err(FailedCommand { offset, error }) = writer.write(&writes).await else { continue };
            let Consequence::Row(index) = consequence(&error) else { return Err(self.meaning(&error, Some(name))) };
            let remedy = match (code(&error), has_on_conflict) {
                (Some(DUPLICATE_KEY), false) => ADD_ON_CONFLICT,
                (Some(DUPLICATE_KEY), true) => OTHER_KEY,
                _ => "",
            };
            let (error, target) = ((spoken(&error) + remedy).into(), Some(Arc::clone(name)));
            let row = sent.get(offset + index).copied();
            return Err(Answer::Refused(RowRefusal { error, target, row, fault: Fault::Row }));
        }
        Ok(())
    }

    /// Converts an error that occurred before the commit, and was not caused by a flow's row, into the result of the
    /// work.
    fn meaning(&self, error: &Error, collection: Option<&Target>) -> Answer {
        let place = collection.map(|name| format!("collection {name}: ")).unwrap_or_default();
        let (target, reason) = (collection.cloned(), self.client.reason(Code::SinkRefuses, place + &spoken(error)));
        match consequence(error) {
            Consequence::Row(_) | Consequence::Refused => Answer::Unfit { target, reason },
            Consequence::Conflict => Answer::Again { target, reason },
            Consequence::Lost => self.again(&spoken(error)),
        }
    }

    fn again(&self, why: &str) -> Answer {
        Answer::Again { target: None, reason: self.client.reason(Code::SinkUnreachable, why) }
    }
}
