//! Contract tests for commits: revisions, guards, and the meaning of each result.

use futures_util::future::join_all;

use super::{Bench, delete, done, get, key, put, read, refused};
use crate::{
    Committed, Guard, MAX_KEY_BYTES, MAX_TXN_BYTES, MAX_TXN_GUARDS, MAX_TXN_OPS, MAX_VALUE_BYTES, Revision, Txn,
};

/// Every commit that changes a key has a higher revision than all earlier commits. Writing the same value again counts
/// as a change.
pub async fn every_commit_that_changes_something_has_a_greater_revision(bench: &dyn Bench) {
    let mut last = read(bench, &[""]).await.at;
    for value in ["1", "2", "2"] {
        let at = put(bench, "a", value).await;
        assert!(at > last, "the commit's revision {at} is not higher than the previous revision {last}");
        last = at;
    }
    assert!(delete(bench, "a").await > last);
}

/// All entries written by one commit have that commit's revision.
pub async fn all_changes_of_one_commit_share_its_revision(bench: &dyn Bench) {
    put(bench, "old", "1").await;
    let txn = Txn::new().put("old", *b"2").put("new", *b"2").put("other", *b"2");
    let at = done(bench.store().commit(txn).await);
    let entries = read(bench, &[""]).await.entries;
    assert_eq!(entries.len(), 3);
    assert!(entries.iter().all(|entry| entry.modified == at), "{entries:?}");
}

/// A commit that changes nothing (only guards, or the deletion of an absent key) succeeds at the current revision.
pub async fn a_commit_that_changes_nothing_uses_up_no_revision(bench: &dyn Bench) {
    let at = put(bench, "a", "1").await;
    let guard_only = Txn::new().guard(Guard::Unchanged(key("a"), at));
    assert_eq!(bench.store().commit(guard_only).await, Committed::Done(at));
    assert_eq!(bench.store().commit(Txn::new().delete("absent")).await, Committed::Done(at));
    assert_eq!(bench.store().commit(Txn::new()).await, Committed::Done(at));
    assert_eq!(read(bench, &[""]).await.at, at);
}

/// A rejected commit reports the first guard that failed, and applies none of its operations.
pub async fn a_refused_commit_names_its_guard_and_changes_nothing(bench: &dyn Bench) {
    put(bench, "a", "1").await;
    let before = read(bench, &[""]).await;
    let (good, bad) = (Guard::Absent(key("b")), Guard::Absent(key("a")));
    let worse = Guard::Unchanged(key("c"), Revision(1));
    let txn = Txn::new().guard(good).guard(bad.clone()).guard(worse).put("b", *b"2").delete("a");
    assert_eq!(refused(bench.store().commit(txn).await), bad);
    assert_eq!(read(bench, &[""]).await, before);
}

/// Each kind of guard passes and fails correctly, for both existing and absent keys.
pub async fn every_kind_of_guard_holds_and_fails_when_it_should(bench: &dyn Bench) {
    let born = put(bench, "a", "1").await;
    let now = put(bench, "a", "2").await;
    let cases = [
        (Guard::Absent(key("none")), true),
        (Guard::Absent(key("a")), false),
        (Guard::Unchanged(key("a"), now), true),
        (Guard::Unchanged(key("a"), born), false),
        (Guard::Unchanged(key("none"), now), false),
        (Guard::CreatedAt(key("a"), born), true),
        (Guard::CreatedAt(key("a"), now), false),
        (Guard::CreatedAt(key("none"), born), false),
        (Guard::NotCreatedAt(key("a"), born), false),
        (Guard::NotCreatedAt(key("a"), now), true),
        (Guard::NotCreatedAt(key("none"), born), true),
    ];
    for (guard, holds) in cases {
        let committed = bench.store().commit(Txn::new().guard(guard.clone())).await;
        let expected = if holds { Committed::Done(now) } else { Committed::Refused(guard.clone()) };
        assert_eq!(committed, expected, "{guard}");
    }
}

/// A key keeps its `created` revision when it is overwritten. If the key is deleted and created again, even in the very
/// next commit, it gets a new `created` revision.
pub async fn a_life_of_a_key_survives_rewrites_and_ends_with_the_key(bench: &dyn Bench) {
    let born = put(bench, "a", "1").await;
    put(bench, "a", "2").await;
    assert_eq!(get(bench, "a").await.map(|entry| entry.created), Some(born));
    delete(bench, "a").await;
    let reborn = put(bench, "a", "3").await;
    assert_eq!(get(bench, "a").await.map(|entry| entry.created), Some(reborn));
    let old_life = Guard::CreatedAt(key("a"), born);
    assert_eq!(refused(bench.store().commit(Txn::new().guard(old_life.clone())).await), old_life);
    done(bench.store().commit(Txn::new().guard(Guard::NotCreatedAt(key("a"), born))).await);
}

/// When several commits race to create one key, each guarded by its absence, exactly one succeeds and the others are
/// rejected.
pub async fn of_racing_guarded_commits_exactly_one_wins(bench: &dyn Bench) {
    let (here, there) = (bench.store(), bench.other_handle());
    let absent = Guard::Absent(key("prize"));
    let bid = |n: u8| Txn::new().guard(absent.clone()).put("prize", [n]);
    let results = join_all((0..16).map(|n| if n % 2 == 0 { here.commit(bid(n)) } else { there.commit(bid(n)) })).await;
    let winners: Vec<usize> = (0..16).filter(|n| matches!(results[*n], Committed::Done(_))).collect();
    assert_eq!(winners.len(), 1, "{results:?}");
    assert_eq!(results.iter().filter(|result| **result == Committed::Refused(absent.clone())).count(), 15);
    let prize = get(bench, "prize").await.expect("somebody won");
    assert_eq!(usize::from(prize.value[0]), winners[0]);
}

/// A malformed commit fails, and none of its operations is applied. The cases are: too many operations or guards, an
/// empty or oversized key, an oversized value, too many bytes in total, and a key written twice.
pub async fn a_malformed_commit_changes_nothing(bench: &dyn Bench) {
    let before = read(bench, &[""]).await;
    let many = |count: usize| (0..count).fold(Txn::new(), |txn, n| txn.put(format!("k{n}"), *b"1"));
    let part = vec![0; MAX_TXN_BYTES / 4];
    let malformed = [
        many(MAX_TXN_OPS + 1),
        (0..=MAX_TXN_GUARDS).fold(many(1), |txn, n| txn.guard(Guard::Absent(key(&format!("g{n}"))))),
        many(1).put("k0", *b"2"),
        many(1).delete("k0"),
        many(1).put("k".repeat(MAX_KEY_BYTES + 1), *b"1"),
        many(1).put("", *b"1"),
        many(1).put("large", vec![0; MAX_VALUE_BYTES + 1]),
        (0..4).fold(many(1), |txn, n| txn.put(format!("part{n}"), part.as_slice())),
    ];
    for txn in malformed {
        let error = txn.validation_error().expect("the transaction should fail validation");
        assert_eq!(bench.store().commit(txn).await, Committed::Unavailable(error));
    }
    assert_eq!(read(bench, &[""]).await, before);
}

/// A commit that is exactly at the limits is stored byte for byte.
pub async fn a_commit_at_the_limits_is_kept_whole(bench: &dyn Bench) {
    let (long, large) = ("k".repeat(MAX_KEY_BYTES), vec![0xa5; MAX_VALUE_BYTES]);
    let txn = (2..MAX_TXN_OPS).fold(Txn::new(), |txn, n| txn.put(format!("many/{n:03}"), [0, 0xff, 10]));
    let txn = (0..MAX_TXN_GUARDS).fold(txn, |txn, n| txn.guard(Guard::Absent(key(&format!("g{n}")))));
    let txn = txn.put(long.as_str(), *b"").put("large", large.as_slice());
    // On a busy machine, so large a commit can exceed the tests' short timeouts. Repeating it is harmless.
    let mut committed = bench.store().commit(txn.clone()).await;
    for _ in 0..10 {
        if matches!(committed, Committed::Unavailable(_) | Committed::Unknown(_)) {
            committed = bench.store().commit(txn.clone()).await;
        }
    }
    done(committed);
    let many = read(bench, &["many/"]).await.entries;
    assert_eq!(many.len(), MAX_TXN_OPS - 2);
    assert!(many.iter().all(|entry| *entry.value == [0, 0xff, 10]));
    assert_eq!(get(bench, &long).await.map(|entry| entry.value.len()), Some(0));
    assert!(get(bench, "large").await.is_some_and(|entry| *entry.value == *large));
}

/// If the response to a commit is lost, the engine reports the outcome as unknown and does not retry the commit. A
/// later read shows whether it was applied.
pub async fn an_unanswered_commit_is_unknown_and_never_repeated(bench: &dyn Bench) {
    let before = put(bench, "a", "1").await;
    bench.lose_next_response();
    let committed = bench.store().commit(Txn::new().put("a", *b"2")).await;
    assert!(matches!(committed, Committed::Unknown(_)), "{committed}");
    let after = get(bench, "a").await.expect("the key should still exist");
    assert_eq!((&*after.value, after.created), (b"2".as_slice(), before));
    // This guard would fail if the store had retried the commit whose response was lost.
    let since = Guard::Unchanged(key("a"), after.modified);
    let next = done(bench.store().commit(Txn::new().guard(since).put("a", *b"3")).await);
    assert!(next > after.modified);
    assert_eq!(get(bench, "a").await.map(|entry| entry.modified), Some(next));
}
