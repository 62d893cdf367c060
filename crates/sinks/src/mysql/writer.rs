//! Runs the committer's work, and reports each error with its cause.

use std::{
    sync::{Arc, atomic::Ordering},
    time::Duration,
};

use tenure_connector::{
    committer::{Deadlines, Fault, Member, Nonce, RowRejection, Work, WorkResult},
    committer_task::{ResultSender, WriterCommand, cancelled},
};
use tenure_document::id::FlowId;
use tokio::sync::mpsc;

use super::{
    error::{DUPLICATE_KEY, ErrorClass, NO_PARTITION, SqlError, TOO_LARGE, or_empty},
    fence,
    load::Load,
    pool::Pool,
    table::Shape,
    transaction::{Abort, Transaction},
    upsert::OVERFLOW_MARKER,
};

/// How long a table may be missing before it is created again. An operator may be about to rename another table to its
/// name.
const MISSING_TABLE_DELAY: Duration = Duration::from_secs(1);

/// Executes each command and sends its result, until the channel is closed.
pub(super) async fn run(
    pool: Arc<Pool>,
    mut commands: mpsc::UnboundedReceiver<WriterCommand<Load>>,
    results: ResultSender,
) {
    let mut rng = tenure_connector::sink::nonce_rng();
    while let Some(command) = commands.recv().await {
        let WriterCommand::Do(batch, work) = command else { continue };
        let result = tokio::select! {
            result = execute(&pool, work, Nonce(rng.next_u64())) => {
                result.unwrap_or_else(|error| failure(&pool, None, &error))
            }
            () = cancelled(&mut commands, batch) => WorkResult::Ambiguous(pool.reason(&SqlError::unavailable(
                "the write was cancelled because the node could not renew its session in time",
            ))),
        };
        let is_committed = matches!(result, WorkResult::Done { .. });
        drop(results.send((batch, result)));
        if is_committed {
            super::usage::after_commit(&pool).await;
        }
    }
}

async fn execute(pool: &Pool, work: Work<Load>, probe_nonce: Nonce) -> Result<WorkResult, SqlError> {
    let (members, nonce, until) = match work {
        Work::Commit { nonce, members, until } => (members, nonce, Some(until)),
        // A trial insert also writes the fence, so that a claim can find its connection.
        Work::Probe(member) => (vec![member], probe_nonce, None),
        Work::ReadFences(flows) => {
            let fences = or_empty(fence::read(pool, &flows).await)?;
            return Ok(WorkResult::FencesRead(fences.into_iter().map(|(flow, fence)| (flow, fence.stored)).collect()));
        }
    };
    let Err(abort) = transact(pool, &members, nonce, until.as_ref()).await else {
        return Ok(WorkResult::Done { rejected_rows: Vec::new() });
    };
    Ok(match abort {
        Abort::Fence => match explain_fences(pool, &members).await? {
            WorkResult::FenceLocked { reason, .. } if until.is_none() => {
                WorkResult::Retry { target: Some(Arc::clone(&members[0].submission.target)), reason }
            }
            result => result,
        },
        Abort::MissingTable(shape, error) => {
            pool.world.sleep(MISSING_TABLE_DELAY).await;
            let tables = members.iter().flat_map(|member| &member.submission.load.parts).map(|part| &part.own.table);
            let keys = tables.filter(|it| it.shape.target == shape.target).filter_map(|it| it.repeat_key.as_ref());
            let if_missing = keys.filter_map(|key| key.missing_table_error()).next();
            let prepared = match if_missing {
                Some(why) if shape.is_missing(pool).await? => Err(SqlError::refused(why)),
                _ => shape.prepare(pool).await,
            };
            match prepared {
                Ok(()) => WorkResult::Retry { target: Some(Arc::clone(&shape.target)), reason: pool.reason(&error) },
                Err(error) => failure(pool, Some(&shape), &error),
            }
        }
        // The flows wait in their handles, because each retry would occupy a writer for a second.
        Abort::LockedTable(shape) => {
            shape.is_locked.store(true, Ordering::Relaxed);
            WorkResult::TableUnusable {
                target: Some(Arc::clone(&shape.target)),
                reason: pool.locked_reason(&shape.target),
            }
        }
        Abort::Statement(Some(shape), error)
            if error.class == ErrorClass::Refused && members.iter().any(|it| it.submission.load.has_routes()) =>
        {
            failure(pool, Some(&shape), &shape.locate(&error))
        }
        Abort::Statement(shape, error) => failure(pool, shape.as_deref(), &error),
        Abort::AllRejected(ticket, error) => {
            WorkResult::Rejected(RowRejection { error, target: None, row: Some((ticket, 0)), fault: Fault::Flow })
        }
        Abort::Unknown(error) => WorkResult::Ambiguous(pool.reason(&error)),
    })
}

/// Runs one transaction under the watchdog. Without `until`, it is a trial that is rolled back.
async fn transact(pool: &Pool, members: &[Member<Load>], nonce: Nonce, until: Option<&Deadlines>) -> Result<(), Abort> {
    let mut session = pool.take().await.map_err(|error| Abort::Statement(None, error))?;
    let watchdog = pool.watch(session.id);
    let work = async {
        let result = Transaction { pool, session: &mut session, members }.run(nonce, until).await;
        let is_reusable = match &result {
            Ok(()) if until.is_some() => true,
            Err(Abort::Unknown(_) | Abort::Statement(_, SqlError { class: ErrorClass::Unavailable, .. })) => false,
            // An error undoes only its own statement.
            _ => session.run(&["ROLLBACK".to_owned()]).await.is_ok(),
        };
        (result, is_reusable)
    };
    let (result, is_reusable) = tokio::select! {
        done = work => done,
        error = watchdog => (Err(Abort::Unknown(error)), false),
    };
    if is_reusable {
        pool.put(session)
    } else {
        pool.disconnect()
    }
    result
}

/// Finds out which fences could not be advanced, and why.
async fn explain_fences(pool: &Pool, members: &[Member<Load>]) -> Result<WorkResult, SqlError> {
    let flows: Vec<FlowId> = members.iter().map(|member| member.submission.flow.clone()).collect();
    let found = fence::read(pool, &flows).await?;
    let fenced = Vec::from_iter(members.iter().filter_map(|Member { submission, .. }| {
        let stored = found.get(&submission.flow).map(|fence| fence.stored);
        (!stored.is_some_and(|stored| submission.follows(stored))).then(|| (submission.flow.clone(), stored))
    }));
    if !fenced.is_empty() {
        return Ok(WorkResult::Fenced(fenced));
    }
    // This node holds all of the fences, so an uncommitted batch is one of its own whose connection was lost.
    let (flows, reason) = (fence::unlock(pool, &flows).await?, pool.reason(&fence::locked_error()));
    Ok(if flows.is_empty() {
        WorkResult::Retry { target: None, reason }
    } else {
        WorkResult::FenceLocked { flows, reason }
    })
}

/// Reports an error that occurred before the commit. `shape` is the user's table, if the statement was for one.
fn failure(pool: &Pool, shape: Option<&Shape>, error: &SqlError) -> WorkResult {
    let target = shape.map(|shape| Arc::clone(&shape.target));
    let rejection = |error: String, fault| {
        WorkResult::Rejected(RowRejection { error: error.into(), target: target.clone(), row: None, fault })
    };
    match (error.class, &target) {
        _ if TOO_LARGE.contains(&error.code) => WorkResult::TooLarge { target, reason: pool.reason(error) },
        (_, Some(_)) if NO_PARTITION.contains(&error.code) => rejection(error.message.clone(), Fault::Partition),
        (ErrorClass::Unavailable, _) | (ErrorClass::Locked, None) => {
            WorkResult::Retry { target: None, reason: pool.reason(error) }
        }
        (ErrorClass::Locked, Some(table)) => WorkResult::Retry { reason: pool.locked_reason(table), target },
        (ErrorClass::Refused, _) => WorkResult::TableUnusable { target, reason: pool.reason(error) },
        (ErrorClass::Row, Some(_)) => rejection(row_error(error), Fault::Row),
        (ErrorClass::Row | ErrorClass::Other, _) => rejection(error.message.clone(), Fault::Flow),
    }
}

fn row_error(SqlError { code, message, .. }: &SqlError) -> String {
    if message.contains(&format!("{OVERFLOW_MARKER} +")) {
        "another row has the same value in a unique index; `on_conflict` applies only to the flow's key".to_owned()
    } else if *code == DUPLICATE_KEY {
        format!("{message}; if the feed repeats stored records, set `on_conflict: skip` or `update` in the sink")
    } else {
        message.clone()
    }
}
