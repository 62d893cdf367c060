//! Contract tests for watches. In each test, `Follower` also checks that events arrive in order, exactly once, and only
//! for the requested prefixes.

use futures_util::future::join;

use super::{Bench, delete, done, follower::Follower, put, read, yield_now};
use crate::{Change, Revision, Txn};

/// A watch without a start revision lists the current entries, reports the listing's revision, and continues from
/// there.
pub async fn a_watch_without_a_start_begins_with_a_list(bench: &dyn Bench) {
    put(bench, "a/1", "1").await;
    put(bench, "b/1", "1").await;
    let mut follower = Follower::open(bench, &["a/", "c/"], None).await;
    follower.list().await;
    assert_eq!(follower.image(), read(bench, &["a/", "c/"]).await.entries);
    put(bench, "c/1", "1").await;
    let at = delete(bench, "a/1").await;
    follower.until(at).await;
    assert_eq!(follower.image(), read(bench, &["a/", "c/"]).await.entries);
}

/// A watch's initial listing is as up to date as a read. It includes every commit that was acknowledged before the
/// watch was requested.
pub async fn a_watch_list_holds_every_acknowledged_commit(bench: &dyn Bench) {
    for n in 0..16 {
        let at = done(bench.other_handle().commit(Txn::new().put("a", [n])).await);
        let mut follower = Follower::open(bench, &["a"], None).await;
        let listed = follower.list().await;
        assert!(
            listed.last().and_then(Change::revision) >= Some(at),
            "the listing {listed:?} is older than the acknowledged revision {at}"
        );
        assert_eq!(follower.image().first().map(|entry| entry.value.to_vec()), Some(vec![n]));
    }
}

/// A watch that is opened while commits are in progress receives every later change exactly once, in order.
pub async fn a_watch_from_a_revision_skips_nothing_and_repeats_nothing(bench: &dyn Bench) {
    let start = put(bench, "a/0", "0").await;
    let (store, mut written) = (bench.store(), Vec::new());
    let write = async {
        for n in 1..=200u8 {
            let name = format!("a/{}", n % 7);
            let txn = if n % 5 == 0 { Txn::new().delete(name.as_str()) } else { Txn::new().put(name.as_str(), [n]) };
            written.push(done(store.commit(txn.put("a/last", [n])).await));
            yield_now().await;
        }
        written.last().copied().expect("at least one commit should have been made")
    };
    // One watch is opened before the first commit and read only at the end. Another is reopened repeatedly from the
    // revision that it has reached.
    let mut single = Follower::open(bench, &["a/"], Some(start)).await;
    let hop = async {
        let (mut seen, mut received) = (start, Vec::new());
        while seen < Revision(start.0 + 150) {
            let mut follower = Follower::open(bench, &["a/"], Some(seen)).await;
            yield_now().await;
            let now = read(bench, &["a/"]).await.at;
            received.extend(follower.until(now).await);
            seen = received.iter().rev().find_map(Change::revision).unwrap_or(seen);
        }
        (seen, received)
    };
    let (end, (seen, mut received)) = join(write, hop).await;
    received.extend(Follower::open(bench, &["a/"], Some(seen)).await.until(end).await);
    let all = single.until(end).await;
    assert_eq!(
        without_progress(received),
        without_progress(all.clone()),
        "the reopened watches and the single watch received different changes"
    );
    let lasts = all.iter().filter(|change| change.key().is_some_and(|key| &**key == "a/last"));
    assert_eq!(lasts.filter_map(Change::revision).collect::<Vec<_>>(), written);
    let there = read(bench, &["a/"]).await.entries;
    let mut replayed = single.image();
    replayed.retain(|entry| entry.modified > start);
    assert_eq!(replayed, there.into_iter().filter(|entry| entry.modified > start).collect::<Vec<_>>());
}

/// A write is delivered as `Put`, with the same entry that a read returns, and a deletion as `Gone`. Changes outside
/// the watched prefixes are not delivered.
pub async fn a_watch_hears_its_own_prefixes_and_no_others(bench: &dyn Bench) {
    let start = put(bench, "b/1", "0").await;
    let mut follower = Follower::open(bench, &["a/", "b/1"], Some(start)).await;
    let txn = Txn::new().put("a/1", *b"1").put("b/2", *b"1").put("a", *b"1").delete("b/1");
    let first = done(bench.store().commit(txn).await);
    let entry = read(bench, &["a/1"]).await.entries.remove(0);
    let last = delete(bench, "a/1").await;
    let mut received = without_progress(follower.until(last).await);
    // The order of changes within one commit is unspecified.
    received[..2].sort_by_key(|change| change.key().cloned());
    let expected = [Change::Put(entry), Change::Gone("b/1".into(), first), Change::Gone("a/1".into(), last)];
    assert_eq!(received, expected);
}

/// A watch from a revision whose history has been discarded starts with a full listing, and then continues normally.
pub async fn a_watch_from_forgotten_history_begins_with_a_list(bench: &dyn Bench) {
    let start = put(bench, "a/1", "1").await;
    delete(bench, "a/1").await;
    let now = put(bench, "a/2", "1").await;
    bench.compact().await;
    let mut follower = Follower::open(bench, &["a/"], Some(start)).await;
    follower.list().await;
    assert_eq!(follower.image(), read(bench, &["a/"]).await.entries);
    let at = put(bench, "a/3", "1").await;
    follower.until(at).await;
    assert_eq!(follower.image(), read(bench, &["a/"]).await.entries);
    // A watch from a revision that is still in the history resumes without a listing.
    let mut other = Follower::open(bench, &["a/"], Some(now)).await;
    let received = without_progress(other.until(at).await);
    assert!(matches!(received.as_slice(), [Change::Put(entry)] if entry.modified == at), "{received:?}");
}

/// A watch may start from a revision that the store has not reached, for example after a restore from an older backup.
/// The watch then receives a full listing instead of waiting for that revision.
pub async fn a_watch_from_a_revision_that_never_was_begins_with_a_list(bench: &dyn Bench) {
    let at = put(bench, "a/1", "1").await;
    let mut follower = Follower::open(bench, &["a/"], Some(Revision(at.0 + 1_000))).await;
    follower.list().await;
    assert_eq!(follower.image(), read(bench, &["a/"]).await.entries);
}

/// A watch whose prefixes have no changes still receives the store's latest revision.
pub async fn a_watch_carries_progress_at_rest(bench: &dyn Bench) {
    let mut follower = Follower::open(bench, &["quiet/"], Some(read(bench, &[""]).await.at)).await;
    for value in ["1", "2"] {
        let at = put(bench, "elsewhere", value).await;
        assert_eq!(without_progress(follower.until(at).await), []);
    }
}

fn without_progress(mut received: Vec<Change>) -> Vec<Change> {
    received.retain(|change| change.key().is_some());
    received
}
