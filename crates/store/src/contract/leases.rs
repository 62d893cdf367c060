//! Contract tests for leases.

use std::time::Duration;

use super::{Bench, WAIT_TIMEOUT, done, follower::Follower, get, grant, put, read};
use crate::{Change, Committed, LeaseId, Renewal, Revision, Txn};

/// A TTL longer than any test, for leases that end only when they are revoked.
const LONG_TTL: Duration = Duration::from_secs(600);
/// Number of times to try a timing-sensitive test before concluding that the engine under test is too slow for it.
const MAX_ATTEMPTS: usize = 10;

/// Revoking a lease deletes all of its keys in one commit, and returns that commit's revision.
pub async fn a_revoked_lease_takes_its_keys_in_one_commit(bench: &dyn Bench) {
    let lease = grant(bench, LONG_TTL).await;
    put(bench, "free", "1").await;
    let start = put_leased(bench, &["a/1", "a/2", "b"], lease).await;
    assert_eq!(get(bench, "b").await.and_then(|entry| entry.lease), Some(lease));
    let mut follower = Follower::open(bench, &[""], Some(start)).await;
    let at = done(bench.store().revoke(lease).await);
    assert!(at > start);
    assert_eq!(gone(follower.until(at).await), [("a/1".into(), at), ("a/2".into(), at), ("b".into(), at)]);
    let left = read(bench, &[""]).await.entries;
    assert_eq!(left.iter().map(|entry| &*entry.key).collect::<Vec<_>>(), ["free"]);
    assert_eq!(bench.store().keep_alive(lease).await, Ok(Renewal::Gone));
}

/// Revoking a lease that has already ended, or that has no keys, succeeds and changes nothing.
pub async fn a_lease_can_be_revoked_twice(bench: &dyn Bench) {
    let at = put(bench, "a", "1").await;
    let lease = grant(bench, LONG_TTL).await;
    for _ in 0..2 {
        assert_eq!(bench.store().revoke(lease).await, Committed::Done(at));
    }
}

/// A put without a lease detaches the key from its previous lease.
pub async fn a_key_put_again_without_its_lease_survives_it(bench: &dyn Bench) {
    let lease = grant(bench, LONG_TTL).await;
    put_leased(bench, &["kept", "goes"], lease).await;
    put(bench, "kept", "2").await;
    done(bench.store().revoke(lease).await);
    assert!(get(bench, "goes").await.is_none());
    assert!(get(bench, "kept").await.is_some_and(|entry| entry.lease.is_none()));
}

/// A put with a different lease attaches the key to that lease only.
pub async fn a_key_tied_to_another_lease_goes_with_that_one(bench: &dyn Bench) {
    let (first, second) = (grant(bench, LONG_TTL).await, grant(bench, LONG_TTL).await);
    put_leased(bench, &["a"], first).await;
    put_leased(bench, &["a"], second).await;
    done(bench.store().revoke(first).await);
    assert_eq!(get(bench, "a").await.and_then(|entry| entry.lease), Some(second));
    done(bench.store().revoke(second).await);
    assert!(get(bench, "a").await.is_none());
}

/// A key cannot be attached to a lease that has ended or never existed. The whole commit fails.
pub async fn a_put_tied_to_a_missing_lease_changes_nothing(bench: &dyn Bench) {
    let ended = grant(bench, LONG_TTL).await;
    done(bench.store().revoke(ended).await);
    let before = read(bench, &[""]).await;
    for lease in [ended, LeaseId(ended.0 + 1_000)] {
        let txn = Txn::new().put("a", *b"1").put_leased("b", *b"1", lease);
        let committed = bench.store().commit(txn).await;
        assert!(matches!(committed, Committed::Unavailable(_)), "{committed}");
        assert_eq!(bench.store().keep_alive(lease).await, Ok(Renewal::Gone));
    }
    assert_eq!(read(bench, &[""]).await, before);
}

/// A lease that is not renewed expires. One commit deletes all of its keys, and watches receive those deletions. A late
/// renewal cannot revive the lease.
pub async fn a_lease_that_is_not_renewed_ends_by_one_commit_and_is_gone_for_good(bench: &dyn Bench) {
    let lease = grant(bench, bench.ttl()).await;
    let start = put_leased(bench, &["a", "b"], lease).await;
    let mut follower = Follower::open(bench, &[""], Some(start)).await;
    let at = wait_until_gone(bench, "a").await;
    let received = gone(follower.until(at).await);
    assert_eq!(received.iter().map(|(key, _)| &**key).collect::<Vec<_>>(), ["a", "b"]);
    assert_eq!(received[0].1, received[1].1, "all keys of a lease should be deleted in one commit");
    assert!(received[0].1 > start);
    assert_eq!(bench.store().keep_alive(lease).await, Ok(Renewal::Gone));
    assert_eq!(bench.store().keep_alive(lease).await, Ok(Renewal::Gone));
}

/// A lease stays alive as long as renewals arrive in time, and for a full TTL after the last one.
pub async fn a_lease_lives_its_time_after_each_renewal(bench: &dyn Bench) {
    for _ in 0..MAX_ATTEMPTS {
        if lives_through_renewals(bench).await {
            return;
        }
    }
    panic!(
        "the bench is too slow: in {MAX_ATTEMPTS} attempts, the renewals and reads never completed within {:?}",
        bench.ttl()
    );
}

/// A renewal returns a current revision. The revision is at least that of every commit acknowledged before the renewal,
/// and at most that of any later read.
pub async fn a_renewal_carries_the_committed_revision(bench: &dyn Bench) {
    let lease = grant(bench, LONG_TTL).await;
    for value in ["1", "2", "3"] {
        let at = put(bench, "a", value).await;
        match bench.store().keep_alive(lease).await {
            Ok(Renewal::Alive { committed }) => {
                assert!(
                    committed >= at,
                    "the renewal returned revision {committed}, although the later revision {at} was already \
                     acknowledged"
                );
                assert!(read(bench, &["a"]).await.at >= committed);
            }
            other => {
                panic!("a lease with a TTL of {LONG_TTL:?} should still be alive, but the renewal returned {other:?}")
            }
        }
    }
}

/// Lease IDs only increase, so a delayed request for an old lease never affects a new one.
pub async fn a_lease_id_is_never_given_twice(bench: &dyn Bench) {
    let mut last = grant(bench, LONG_TTL).await;
    for _ in 0..8 {
        done(bench.store().revoke(last).await);
        let next = grant(bench, LONG_TTL).await;
        assert!(next > last, "the new lease ID ({next}) is not higher than the previous one ({last})");
        last = next;
    }
}

async fn put_leased(bench: &dyn Bench, names: &[&str], lease: LeaseId) -> Revision {
    let txn = names.iter().fold(Txn::new(), |txn, name| txn.put_leased(*name, *b"1", lease));
    done(bench.store().commit(txn).await)
}

fn gone(received: Vec<Change>) -> Vec<(crate::Key, Revision)> {
    let mut gone: Vec<_> = received
        .into_iter()
        .filter_map(|change| match change {
            Change::Gone(key, at) => Some((key, at)),
            Change::At(_) => None,
            other => panic!("only removals are expected, not {other:?}"),
        })
        .collect();
    gone.sort();
    gone
}

/// Polls until the key is absent, and returns the revision of that read.
async fn wait_until_gone(bench: &dyn Bench, name: &str) -> Revision {
    let until = bench.now() + WAIT_TIMEOUT;
    while bench.now() < until {
        let seen = read(bench, &[name]).await;
        if seen.entries.is_empty() {
            return seen.at;
        }
        bench.pass(bench.ttl() / 4).await;
    }
    panic!("the key {name} still exists after {WAIT_TIMEOUT:?}");
}

/// Checks that a lease survives several renewals. Returns `false` if the test ran too slowly for a conclusive result.
///
/// The store measures the TTL from when it receives a renewal, but the test only knows when it *sent* the renewal. The
/// test therefore fails only if the leased key disappears less than one TTL after a renewal was sent.
async fn lives_through_renewals(bench: &dyn Bench) -> bool {
    let mut sent = bench.now();
    let lease = grant(bench, bench.ttl()).await;
    put_leased(bench, &["a"], lease).await;
    for _ in 0..6 {
        bench.pass(bench.ttl() / 2).await;
        let there = get(bench, "a").await.is_some();
        if bench.now() - sent >= bench.ttl() {
            return false;
        }
        assert!(there, "the key was deleted although its lease was renewed in time");
        let resent = bench.now();
        let renewal = bench.store().keep_alive(lease).await;
        if bench.now() - sent >= bench.ttl() {
            return false;
        }
        assert!(matches!(renewal, Ok(Renewal::Alive { .. })), "{renewal:?}");
        sent = resent;
    }
    true
}
