//! Contract tests for the sinks whose flows share batches.

use std::sync::Arc;

use futures_util::future::join_all;
use tenure_codec::record::Batch;
use tenure_connector::sink::{Claimed, Written, archive::RejectedOrder};
use tenure_document::moment::Rng;

use super::{
    archive::rejected,
    sinks::{Claim, Database, at, grant, rows, sinks, with_rejected},
};

const SEEDS: u64 = 3;
const FLOWS: usize = 8;
const ROUNDS: u64 = 4;
/// The numbers that each run may store. The runs use one table, which rejects duplicates.
const NUMBERS_PER_RUN: i64 = 1_000_000;

/// Defines a module `sharing`. The expression must create an empty database.
#[macro_export]
macro_rules! sharing_contract {
    ($database:expr) => {
        mod sharing {
            // The committer cannot run while the flows submit, because the runtime has one thread.
            #[tokio::test]
            async fn shared_batches_give_the_same_results_as_batches_of_one() {
                $crate::support::sharing::shared_batches_give_the_same_results_as_batches_of_one(&$database).await;
            }
        }
    };
}

/// Everything that the flows of one run have left, with numbers that are relative to the run's first.
#[derive(PartialEq, Debug, Default)]
struct Outcome {
    written: Vec<Written>,
    claims: Vec<Claimed>,
    /// For each flow, the error that its guard has given each rejected row, or the text of an unreadable record.
    rejected: Vec<Vec<String>>,
    numbers: Vec<i64>,
}

/// Returns a random batch. `next` is the flow's next unused number, and a lower one is a duplicate.
fn batch(rng: &mut Rng, flow: usize, first: i64, next: &mut i64) -> Batch {
    // The largest batches are too large to share their storage.
    let (count, own_first) = ([0, 1, 1, 3, 200][rng.below(5) as usize], first + 10_000 * flow as i64);
    let duplicate = (*next > 0 && rng.below(4) == 0).then_some(own_first);
    let mut batch = rows((own_first + *next..).take(count).chain(duplicate));
    *next += count as i64;
    batch.rows.guard_rejections(Arc::new(move |record| record.error = format!("guard of {flow}").into()));
    let batch = if rng.below(4) == 0 { with_rejected(batch, &format!("unreadable {}", rng.next_u64())) } else { batch };
    let has_position = batch.is_empty() || rng.below(4) > 0;
    Batch { may_wait: true, ..if has_position { at(&"7".repeat(1 + rng.below(40) as usize), batch) } else { batch } }
}

async fn run(database: &dyn Database, seed: u64, is_shared: bool) -> Outcome {
    let (sinks, first) = (sinks("a/1"), (2 * seed as i64 + i64::from(is_shared) + 2) * NUMBERS_PER_RUN);
    let name = |flow| format!("f{first}-{flow}");
    let flows: Vec<Claim> = (0..FLOWS).map(|it| (database.handle(&sinks, &name(it)), grant(&name(it), 1, 1))).collect();
    join_all(flows.iter().map(async |(sink, grant)| sink.claim(grant).await.unwrap())).await;
    let (mut rng, mut next, mut outcome) = (Rng::from_seed(seed), [0; FLOWS], Outcome::default());
    for seq in 1..=ROUNDS {
        let writes = flows.iter().enumerate().map(|(flow, (sink, grant))| {
            let permit = grant.permit(Default::default()).unwrap();
            sink.write(permit, seq, batch(&mut rng, flow, first, &mut next[flow]))
        });
        if is_shared {
            outcome.written.extend(join_all(Vec::from_iter(writes)).await);
        } else {
            for write in writes {
                outcome.written.push(write.await);
            }
        }
    }
    for (flow, (sink, _)) in flows.iter().enumerate() {
        let stored = rejected(sink, &name(flow), RejectedOrder::OldestFirst).await.into_iter().map(|it| it.record);
        let text = |it: tenure_codec::record::Rejected| match &*it.error {
            "bad" => String::from_utf8_lossy(&it.raw).into_owned(),
            error => error.to_owned(),
        };
        let mut texts = Vec::from_iter(stored.map(text));
        assert!(texts.iter().all(|it| it.starts_with("unreadable") || *it == format!("guard of {flow}")), "{texts:?}");
        texts.sort();
        outcome.rejected.push(texts);
        outcome.claims.push(sink.claim(&grant(&name(flow), 2, 2)).await.unwrap());
    }
    let relative = database.numbers().into_iter().map(|number| number - first);
    outcome.numbers = relative.filter(|number| (0..NUMBERS_PER_RUN).contains(number)).collect();
    assert_eq!(outcome.numbers.len() as i64, next.iter().sum::<i64>(), "seed {seed}");
    outcome
}

pub(crate) async fn shared_batches_give_the_same_results_as_batches_of_one(database: &dyn Database) {
    database.handle(&sinks("a/1"), "creator").claim(&grant("creator", 1, 1)).await.unwrap();
    database.reject_duplicates();
    for seed in 0..SEEDS {
        let alone = run(database, seed, false).await;
        assert!(alone.rejected.iter().flatten().any(|it| it.starts_with("guard")), "seed {seed} has no bad row");
        assert_eq!(run(database, seed, true).await, alone, "seed {seed}");
    }
}
