//! The contract test suite: one function per guarantee of the store, shared by all engines.
//!
//! An engine provides a [`Bench`], which lets the suite advance the engine's clock and trigger edge cases. Give the
//! suite a fresh bench for each test:
//!
//! ```text
//! tenure_store::contract! { #[tokio::test] MyBench::fresh().await }
//! ```
//!
//! This generates one test per guarantee, named after it. [`CONTRACT_TESTS`] lists the same tests as data, for other test
//! runners. The suite needs no runtime of its own: it spawns no tasks, and sleeps only through [`Bench::pass`].

use std::{future::poll_fn, sync::Arc, task::Poll, time::Duration};

use futures_util::future::BoxFuture;

use crate::{Committed, Entry, Guard, Key, LeaseId, Revision, Snapshot, Store, Txn};

mod commits;
mod follower;
mod leases;
mod reads;
mod watches;

pub use commits::*;
pub use leases::*;
pub use reads::*;
pub use watches::*;

/// Maximum time that the suite waits for an expected event. Only time that is advanced through [`Bench::pass`] counts.
pub const WAIT_TIMEOUT: Duration = Duration::from_secs(20);
/// Interval at which the suite advances the clock while it waits.
const POLL_INTERVAL: Duration = Duration::from_millis(20);

/// The test harness for an engine. The store must start empty, and only the suite may use it.
pub trait Bench: Send + Sync {
    /// Returns the store under test. Every call returns a handle to the same store.
    fn store(&self) -> Arc<dyn Store>;

    /// Returns a second handle to the same data, through another server or connection if the engine has one.
    fn other_handle(&self) -> Arc<dyn Store> {
        self.store()
    }

    /// Returns the TTL for leases that the suite lets expire. A short TTL makes the suite fast, but a renewal and a
    /// read must complete within half of it.
    fn ttl(&self) -> Duration;

    /// Lets `time` pass on the clock that the engine uses for leases.
    fn pass(&self, time: Duration) -> BoxFuture<'_, ()>;

    /// Returns the current time on the lease clock, from an arbitrary origin. It must not run ahead of the engine's
    /// clock.
    fn now(&self) -> Duration;

    /// Makes the engine discard its change history, so that no watch can resume from an earlier revision.
    fn compact(&self) -> BoxFuture<'_, ()>;

    /// Makes the next commit through [`Bench::store`] take effect but lose its response.
    fn lose_next_response(&self);
}

/// One test of the contract suite.
#[derive(Clone, Copy)]
pub struct ContractTest {
    /// The name of the test function, which states the guarantee.
    pub name: &'static str,
    /// Runs the test on a fresh bench. Panics with a description if the guarantee is violated.
    pub run: for<'b> fn(&'b dyn Bench) -> BoxFuture<'b, ()>,
}

/// All tests of the contract suite.
pub const CONTRACT_TESTS: &[ContractTest] = crate::contract!(table);

/// Generates one test per guarantee: `contract! { #[tokio::test] fresh_bench().await }`. The expression is evaluated
/// once in each test's async body, and must produce a [`Bench`].
#[macro_export]
macro_rules! contract {
    (table) => { $crate::contract!(@each table) };
    (#[$test:meta] $fresh:expr) => { $crate::contract!(@each tests [$test] [$fresh]); };
    (@each $($what:tt)*) => { $crate::contract! { @ $($what)* ;
        every_commit_that_changes_something_has_a_greater_revision
        all_changes_of_one_commit_share_its_revision
        a_commit_that_changes_nothing_uses_up_no_revision
        a_refused_commit_names_its_guard_and_changes_nothing
        every_kind_of_guard_holds_and_fails_when_it_should
        a_life_of_a_key_survives_rewrites_and_ends_with_the_key
        of_racing_guarded_commits_exactly_one_wins
        a_malformed_commit_changes_nothing
        a_commit_at_the_limits_is_kept_whole
        an_unanswered_commit_is_unknown_and_never_repeated
        a_read_sees_every_acknowledged_commit
        a_read_of_several_prefixes_is_of_one_revision
        a_read_gives_each_entry_once_in_key_order
        a_watch_without_a_start_begins_with_a_list
        a_watch_list_holds_every_acknowledged_commit
        a_watch_from_a_revision_skips_nothing_and_repeats_nothing
        a_watch_hears_its_own_prefixes_and_no_others
        a_watch_from_forgotten_history_begins_with_a_list
        a_watch_from_a_revision_that_never_was_begins_with_a_list
        a_watch_carries_progress_at_rest
        a_revoked_lease_takes_its_keys_in_one_commit
        a_lease_can_be_revoked_twice
        a_key_put_again_without_its_lease_survives_it
        a_key_tied_to_another_lease_goes_with_that_one
        a_put_tied_to_a_missing_lease_changes_nothing
        a_lease_that_is_not_renewed_ends_by_one_commit_and_is_gone_for_good
        a_lease_lives_its_time_after_each_renewal
        a_renewal_carries_the_committed_revision
        a_lease_id_is_never_given_twice
    } };
    (@ table ; $($promise:ident)*) => { &[$(ContractTest { name: stringify!($promise), run: |bench| Box::pin($promise(bench)) }),*] };
    (@ tests [$test:meta] [$fresh:expr] ; $($promise:ident)*) => { $(
        #[$test]
        async fn $promise() {
            let bench = $fresh;
            $crate::contract::$promise(&bench).await;
        }
    )* };
}

fn key(name: &str) -> Key {
    name.into()
}

fn keys(names: &[&str]) -> Vec<Key> {
    names.iter().map(|name| key(name)).collect()
}

/// Asserts that a commit succeeded, and returns its revision.
#[track_caller]
fn done(committed: Committed) -> Revision {
    match committed {
        Committed::Done(at) => at,
        other => panic!("expected the commit to succeed, but got: {other}"),
    }
}

/// Asserts that a commit was rejected by a guard, and returns that guard.
#[track_caller]
fn refused(committed: Committed) -> Guard {
    match committed {
        Committed::Refused(guard) => guard,
        other => panic!("expected a guard to reject the commit, but got: {other}"),
    }
}

async fn put(bench: &dyn Bench, name: &str, value: &str) -> Revision {
    done(bench.store().commit(Txn::new().put(name, value.as_bytes())).await)
}

async fn delete(bench: &dyn Bench, name: &str) -> Revision {
    done(bench.store().commit(Txn::new().delete(name)).await)
}

async fn read(bench: &dyn Bench, prefixes: &[&str]) -> Snapshot {
    bench.store().read(keys(prefixes)).await.expect("reads should succeed while the store is available")
}

/// Returns the entry with exactly this key.
async fn get(bench: &dyn Bench, name: &str) -> Option<Entry> {
    read(bench, &[name]).await.entries.into_iter().find(|entry| &*entry.key == name)
}

async fn grant(bench: &dyn Bench, ttl: Duration) -> LeaseId {
    bench.store().grant(ttl).await.expect("lease grants should succeed while the store is available")
}

/// Yields once, so that futures joined with the current one can interleave with it.
async fn yield_now() {
    let mut waited = false;
    poll_fn(|context| {
        if std::mem::replace(&mut waited, true) {
            return Poll::Ready(());
        }
        context.waker().wake_by_ref();
        Poll::Pending
    })
    .await;
}
