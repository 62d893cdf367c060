//! Tests of the contract suite itself. Each engine here has one deliberate flaw, and is listed with the contract test
//! that must catch it. Every contract test must catch at least one flaw.

use std::{
    panic::{AssertUnwindSafe, catch_unwind},
    sync::Arc,
    time::Duration,
};

use futures_util::{
    FutureExt,
    future::{BoxFuture, ready},
};
use tenure_store::{
    Change, Committed, Guard, Key, LeaseId, Op, Renewal, Revision, Snapshot, Store, Txn, Unavailable, Watch,
    contract::{Bench, CONTRACT_TESTS},
    memory::Memory,
};

type Batch = Vec<Change>;
type Open = fn(&Memory, Vec<Key>, Option<Revision>) -> Box<dyn Watch>;

/// The functions that implement a test engine's store operations, on top of the memory engine. Each flawed engine
/// replaces one function with a buggy version.
#[derive(Clone, Copy)]
struct Operations {
    read: fn(&Memory, Vec<Key>) -> Snapshot,
    commit: fn(&Memory, Txn) -> Committed,
    open: Open,
    map_batch: fn(Batch) -> Batch,
    grant: fn(&Memory, Duration) -> LeaseId,
    keep_alive: fn(&Memory, LeaseId) -> Renewal,
    revoke: fn(&Memory, LeaseId) -> Committed,
}

const SOUND: Operations = Operations { read, commit, open, map_batch: |batch| batch, grant, keep_alive, revoke };

/// Each flaw's description, the name of the contract test that must catch it, and its implementation.
const FLAWS: &[(&str, &str, Operations)] = &[
    (
        "a write of the same value is skipped",
        "every_commit_that_changes_something_has_a_greater_revision",
        Operations { commit: skip_equal_writes, ..SOUND },
    ),
    (
        "each operation is a commit of its own",
        "all_changes_of_one_commit_share_its_revision",
        Operations { commit: one_by_one, ..SOUND },
    ),
    (
        "a commit without effect is counted",
        "a_commit_that_changes_nothing_uses_up_no_revision",
        Operations { commit: count_all, ..SOUND },
    ),
    (
        "the operations happen although the guards fail",
        "a_refused_commit_names_its_guard_and_changes_nothing",
        Operations { commit: refuse_but_do, ..SOUND },
    ),
    (
        "the guard that is named is not the one that failed",
        "a_refused_commit_names_its_guard_and_changes_nothing",
        Operations { commit: name_the_first_guard, ..SOUND },
    ),
    (
        "one kind of guard passes for keys that do not exist",
        "every_kind_of_guard_holds_and_fails_when_it_should",
        Operations { commit: pass_absent_keys, ..SOUND },
    ),
    (
        "every rewrite begins a new life",
        "a_life_of_a_key_survives_rewrites_and_ends_with_the_key",
        Operations { commit: recreate_on_rewrite, ..SOUND },
    ),
    (
        "guards are not looked at",
        "of_racing_guarded_commits_exactly_one_wins",
        Operations { commit: |memory, txn| commit(memory, Txn { guards: Vec::new(), ..txn }), ..SOUND },
    ),
    (
        "what is malformed is cut until it fits",
        "a_malformed_commit_changes_nothing",
        Operations { commit: cut_to_size, ..SOUND },
    ),
    (
        "large values lose their last byte",
        "a_commit_at_the_limits_is_kept_whole",
        Operations { commit: clip_values, ..SOUND },
    ),
    (
        "a lost answer is called done",
        "an_unanswered_commit_is_unknown_and_never_repeated",
        Operations { commit: guess_done, ..SOUND },
    ),
    (
        "what got no answer is sent again",
        "an_unanswered_commit_is_unknown_and_never_repeated",
        Operations { commit: send_again, ..SOUND },
    ),
    ("reads lack the last commit", "a_read_sees_every_acknowledged_commit", Operations { read: read_behind, ..SOUND }),
    (
        "the second half of a read lacks the last commit",
        "a_read_of_several_prefixes_is_of_one_revision",
        Operations { read: read_torn, ..SOUND },
    ),
    (
        "prefixes are read one by one and joined",
        "a_read_gives_each_entry_once_in_key_order",
        Operations { read: read_joined, ..SOUND },
    ),
    (
        "a watch does not list",
        "a_watch_without_a_start_begins_with_a_list",
        Operations { open: |memory, keys, from| open(memory, keys, from.or(Some(memory.revision()))), ..SOUND },
    ),
    (
        "the list of a watch lacks what was written last",
        "a_watch_list_holds_every_acknowledged_commit",
        Operations { map_batch: list_behind, ..SOUND },
    ),
    (
        "some changes get lost",
        "a_watch_from_a_revision_skips_nothing_and_repeats_nothing",
        Operations { map_batch: lose_some, ..SOUND },
    ),
    (
        "changes come twice",
        "a_watch_from_a_revision_skips_nothing_and_repeats_nothing",
        Operations { map_batch: |batch| [batch.clone(), batch].concat(), ..SOUND },
    ),
    (
        "changes come out of order",
        "a_watch_from_a_revision_skips_nothing_and_repeats_nothing",
        Operations { map_batch: |batch| batch.into_iter().rev().collect(), ..SOUND },
    ),
    (
        "the changes of one revision come in pieces",
        "a_watch_from_a_revision_skips_nothing_and_repeats_nothing",
        Operations { map_batch: |batch| batch.into_iter().take(1).collect(), ..SOUND },
    ),
    (
        "a watch goes on one revision too late",
        "a_watch_from_a_revision_skips_nothing_and_repeats_nothing",
        Operations { open: open_late, ..SOUND },
    ),
    (
        "a watch hears all there is",
        "a_watch_hears_its_own_prefixes_and_no_others",
        Operations { open: |memory, _, from| open(memory, vec!["".into()], from), ..SOUND },
    ),
    (
        "forgotten history is passed over in silence",
        "a_watch_from_forgotten_history_begins_with_a_list",
        Operations { open: hide_the_gap, ..SOUND },
    ),
    (
        "an impossible start is taken for the present",
        "a_watch_from_a_revision_that_never_was_begins_with_a_list",
        Operations { open: |memory, keys, from| open(memory, keys, from.map(|at| at.min(memory.revision()))), ..SOUND },
    ),
    (
        "there is progress only where there are changes",
        "a_watch_carries_progress_at_rest",
        Operations {
            map_batch: |batch| if matches!(batch[..], [Change::At(_)]) { Vec::new() } else { batch },
            ..SOUND
        },
    ),
    (
        "a revoke removes key after key",
        "a_revoked_lease_takes_its_keys_in_one_commit",
        Operations { revoke: revoke_one_by_one, ..SOUND },
    ),
    ("a second revoke is an error", "a_lease_can_be_revoked_twice", Operations { revoke: revoke_once, ..SOUND }),
    (
        "a put without a lease keeps the tie",
        "a_key_put_again_without_its_lease_survives_it",
        Operations { commit: never_untie, ..SOUND },
    ),
    (
        "the first tie is for ever",
        "a_key_tied_to_another_lease_goes_with_that_one",
        Operations { commit: keep_the_first_tie, ..SOUND },
    ),
    (
        "a missing lease is passed over",
        "a_put_tied_to_a_missing_lease_changes_nothing",
        Operations { commit: pass_over_missing_leases, ..SOUND },
    ),
    (
        "leases never end",
        "a_lease_that_is_not_renewed_ends_by_one_commit_and_is_gone_for_good",
        Operations { grant: |memory, _| grant(memory, Duration::from_secs(1_000_000)), ..SOUND },
    ),
    (
        "what is gone is renewed",
        "a_lease_that_is_not_renewed_ends_by_one_commit_and_is_gone_for_good",
        Operations { keep_alive: |memory, _| Renewal::Alive { committed: memory.revision() }, ..SOUND },
    ),
    (
        "leases end early",
        "a_lease_lives_its_time_after_each_renewal",
        Operations { grant: |memory, ttl| grant(memory, ttl / 3), ..SOUND },
    ),
    (
        "renewals do not count",
        "a_lease_lives_its_time_after_each_renewal",
        Operations { keep_alive: forget_to_renew, ..SOUND },
    ),
    (
        "a renewal tells an older revision",
        "a_renewal_carries_the_committed_revision",
        Operations { keep_alive: renew_behind, ..SOUND },
    ),
    (
        "a renewal tells a revision still to come",
        "a_renewal_carries_the_committed_revision",
        Operations { keep_alive: renew_ahead, ..SOUND },
    ),
    ("there is one lease id", "a_lease_id_is_never_given_twice", Operations { grant: |_, _| LeaseId(1), ..SOUND }),
];

#[test]
fn each_deliberately_flawed_engine_fails_the_expected_contract_test() {
    for (flaw, promise, operations) in FLAWS {
        assert!(!is_kept(promise, *operations), "{promise} holds although {flaw}");
    }
}

#[test]
fn every_contract_test_detects_at_least_one_deliberate_flaw() {
    for promise in CONTRACT_TESTS {
        assert!(FLAWS.iter().any(|(_, breaks, _)| *breaks == promise.name), "{} is never broken", promise.name);
        assert!(is_kept(promise.name, SOUND), "{} is broken by the sound engine", promise.name);
    }
}

fn is_kept(name: &str, operations: Operations) -> bool {
    let promise = CONTRACT_TESTS.iter().find(|promise| promise.name == name).expect("a promise of that name");
    let bench = Flawed { memory: Memory::new(), operations };
    catch_unwind(AssertUnwindSafe(|| {
        let mut running = (promise.run)(&bench);
        // Polling in a busy loop is enough. The test awaits only the futures of the `Bench` (the test harness), and
        // those are always ready.
        while (&mut running).now_or_never().is_none() {}
    }))
    .is_ok()
}

// Commit implementations: the correct one, followed by versions with deliberate bugs that the contract tests must
// detect.

fn commit(memory: &Memory, txn: Txn) -> Committed {
    at_once(memory.commit(txn))
}

fn skip_equal_writes(memory: &Memory, mut txn: Txn) -> Committed {
    let state = memory.state();
    txn.ops.retain(|op| match op {
        Op::Put(key, value, _) => state.get(key).is_none_or(|entry| entry.value != *value),
        Op::Delete(_) => true,
    });
    commit(memory, txn)
}

fn one_by_one(memory: &Memory, txn: Txn) -> Committed {
    let guarded = commit(memory, Txn { guards: txn.guards, ops: Vec::new() });
    txn.ops.into_iter().fold(guarded, |_, op| commit(memory, Txn { guards: Vec::new(), ops: vec![op] }))
}

fn count_all(memory: &Memory, txn: Txn) -> Committed {
    let before = memory.revision();
    match commit(memory, txn) {
        Committed::Done(at) if at == before => Committed::Done(Revision(at.0 + 1)),
        committed => committed,
    }
}

fn refuse_but_do(memory: &Memory, txn: Txn) -> Committed {
    let committed = commit(memory, txn.clone());
    if matches!(committed, Committed::Refused(_)) {
        drop(commit(memory, Txn { guards: Vec::new(), ..txn }));
    }
    committed
}

fn name_the_first_guard(memory: &Memory, txn: Txn) -> Committed {
    match commit(memory, txn.clone()) {
        Committed::Refused(_) => Committed::Refused(txn.guards[0].clone()),
        committed => committed,
    }
}

fn pass_absent_keys(memory: &Memory, mut txn: Txn) -> Committed {
    let state = memory.state();
    txn.guards.retain(|guard| !matches!(guard, Guard::CreatedAt(key, _) if state.get(key).is_none()));
    commit(memory, txn)
}

fn recreate_on_rewrite(memory: &Memory, txn: Txn) -> Committed {
    let deletes = txn.ops.iter().map(|op| Op::Delete(op.key().clone())).collect();
    drop(commit(memory, Txn { guards: txn.guards.clone(), ops: deletes }));
    commit(memory, txn)
}

fn cut_to_size(memory: &Memory, mut txn: Txn) -> Committed {
    while txn.validation_error().is_some() {
        txn.guards.pop();
        txn.ops.pop();
    }
    commit(memory, txn)
}

fn clip_values(memory: &Memory, txn: Txn) -> Committed {
    let clip = |op| match op {
        Op::Put(key, value, lease) if value.len() > 1024 => Op::Put(key, value[1..].into(), lease),
        op => op,
    };
    commit(memory, Txn { ops: txn.ops.into_iter().map(clip).collect(), ..txn })
}

fn guess_done(memory: &Memory, txn: Txn) -> Committed {
    match commit(memory, txn) {
        Committed::Unknown(_) => Committed::Done(memory.revision()),
        committed => committed,
    }
}

fn send_again(memory: &Memory, txn: Txn) -> Committed {
    match commit(memory, txn.clone()) {
        Committed::Unknown(_) => commit(memory, txn),
        committed => committed,
    }
}

// Read implementations: the correct one, followed by versions with deliberate bugs.

fn read(memory: &Memory, prefixes: Vec<Key>) -> Snapshot {
    at_once(memory.read(prefixes)).expect("the store is up")
}

fn read_behind(memory: &Memory, prefixes: Vec<Key>) -> Snapshot {
    let mut snapshot = read(memory, prefixes);
    snapshot.entries.retain(|entry| entry.modified < snapshot.at || entry.created == entry.modified);
    Snapshot { at: Revision(snapshot.at.0.saturating_sub(1)), ..snapshot }
}

fn read_torn(memory: &Memory, prefixes: Vec<Key>) -> Snapshot {
    let mut snapshot = read(memory, prefixes);
    if let [_, .., last] = &mut snapshot.entries[..] {
        last.modified.0 -= 1;
    }
    snapshot
}

fn read_joined(memory: &Memory, prefixes: Vec<Key>) -> Snapshot {
    let parts: Vec<Snapshot> = prefixes.into_iter().map(|prefix| read(memory, vec![prefix])).collect();
    Snapshot { at: memory.revision(), entries: parts.into_iter().flat_map(|part| part.entries).collect() }
}

// Watch implementations: the correct one, followed by versions with deliberate bugs.

fn open(memory: &Memory, prefixes: Vec<Key>, from: Option<Revision>) -> Box<dyn Watch> {
    at_once(memory.watch(prefixes, from)).expect("the store is up")
}

fn open_late(memory: &Memory, prefixes: Vec<Key>, from: Option<Revision>) -> Box<dyn Watch> {
    open(memory, prefixes, from.map(|at| Revision(at.0 + 1).min(memory.revision())))
}

fn hide_the_gap(memory: &Memory, prefixes: Vec<Key>, from: Option<Revision>) -> Box<dyn Watch> {
    let is_known = from.is_some_and(|at| memory.state().changes_since(at, &Default::default()).is_some());
    open(memory, prefixes, if is_known { from } else { from.map(|_| memory.revision()) })
}

fn list_behind(batch: Batch) -> Batch {
    let newest = batch.iter().filter_map(Change::revision).max();
    let is_newest = |change: &Change| matches!(change, Change::Has(entry) if Some(entry.modified) == newest);
    batch.into_iter().filter(|change| !is_newest(change)).collect()
}

fn lose_some(batch: Batch) -> Batch {
    let is_lost = |change: &Change| matches!(change, Change::Put(entry) if entry.modified.0 % 10 == 3);
    batch.into_iter().filter(|change| !is_lost(change)).collect()
}

// Lease implementations: the correct ones, and versions with deliberate bugs.

fn grant(memory: &Memory, ttl: Duration) -> LeaseId {
    at_once(memory.grant(ttl)).expect("the store is up")
}

fn keep_alive(memory: &Memory, lease: LeaseId) -> Renewal {
    at_once(memory.keep_alive(lease)).expect("the store is up")
}

fn forget_to_renew(memory: &Memory, lease: LeaseId) -> Renewal {
    let lives = memory.state().ttl(lease).is_some();
    if lives { Renewal::Alive { committed: memory.revision() } } else { Renewal::Gone }
}

fn renew_behind(memory: &Memory, lease: LeaseId) -> Renewal {
    match keep_alive(memory, lease) {
        Renewal::Alive { committed } => Renewal::Alive { committed: Revision(committed.0.saturating_sub(1)) },
        Renewal::Gone => Renewal::Gone,
    }
}

fn renew_ahead(memory: &Memory, lease: LeaseId) -> Renewal {
    match keep_alive(memory, lease) {
        Renewal::Alive { committed } => Renewal::Alive { committed: Revision(committed.0 + 1) },
        Renewal::Gone => Renewal::Gone,
    }
}

fn revoke(memory: &Memory, lease: LeaseId) -> Committed {
    at_once(memory.revoke(lease))
}

fn revoke_one_by_one(memory: &Memory, lease: LeaseId) -> Committed {
    let state = memory.state();
    for (_, ending) in state.leases().filter(|(id, _)| *id == lease) {
        ending.keys().skip(1).for_each(|key| drop(commit(memory, Txn::new().delete(key.clone()))));
    }
    revoke(memory, lease)
}

fn revoke_once(memory: &Memory, lease: LeaseId) -> Committed {
    match memory.state().ttl(lease) {
        Some(_) => revoke(memory, lease),
        None => Committed::Unavailable(Unavailable { why: "no such lease".into() }),
    }
}

fn never_untie(memory: &Memory, txn: Txn) -> Committed {
    let state = memory.state();
    retie(memory, txn, |key, lease| lease.or_else(|| state.get(key)?.lease))
}

fn keep_the_first_tie(memory: &Memory, txn: Txn) -> Committed {
    let state = memory.state();
    retie(memory, txn, |key, lease| state.get(key).and_then(|entry| entry.lease).or(lease))
}

fn pass_over_missing_leases(memory: &Memory, txn: Txn) -> Committed {
    let state = memory.state();
    retie(memory, txn, |_, lease| lease.filter(|lease| state.ttl(*lease).is_some()))
}

fn retie(memory: &Memory, txn: Txn, tie: impl Fn(&Key, Option<LeaseId>) -> Option<LeaseId>) -> Committed {
    let retied = |op| match op {
        Op::Put(key, value, lease) => {
            let lease = tie(&key, lease);
            Op::Put(key, value, lease)
        }
        Op::Delete(key) => Op::Delete(key),
    };
    commit(memory, Txn { ops: txn.ops.into_iter().map(retied).collect(), ..txn })
}

// An engine with buggy operations. It also implements `Bench`, the harness through which the contract tests drive an
// engine.

struct Flawed {
    memory: Memory,
    operations: Operations,
}

struct FlawedWatch {
    inner: Box<dyn Watch>,
    map_batch: fn(Batch) -> Batch,
}

fn at_once<T>(future: BoxFuture<'_, T>) -> T {
    future.now_or_never().expect("the memory engine responds immediately")
}

impl Watch for FlawedWatch {
    fn next(&mut self) -> BoxFuture<'_, Option<Batch>> {
        Box::pin(async {
            loop {
                let batch = (self.map_batch)(self.inner.next().await?);
                if !batch.is_empty() {
                    return Some(batch);
                }
            }
        })
    }
}

impl Store for Flawed {
    fn read(&self, prefixes: Vec<Key>) -> BoxFuture<'_, Result<Snapshot, Unavailable>> {
        Box::pin(async { Ok((self.operations.read)(&self.memory, prefixes)) })
    }

    fn commit(&self, txn: Txn) -> BoxFuture<'_, Committed> {
        Box::pin(async { (self.operations.commit)(&self.memory, txn) })
    }

    fn watch(&self, prefixes: Vec<Key>, from: Option<Revision>) -> BoxFuture<'_, Result<Box<dyn Watch>, Unavailable>> {
        Box::pin(async move {
            let inner = (self.operations.open)(&self.memory, prefixes, from);
            Ok(Box::new(FlawedWatch { inner, map_batch: self.operations.map_batch }) as Box<dyn Watch>)
        })
    }

    fn grant(&self, ttl: Duration) -> BoxFuture<'_, Result<LeaseId, Unavailable>> {
        Box::pin(async move { Ok((self.operations.grant)(&self.memory, ttl)) })
    }

    fn keep_alive(&self, lease: LeaseId) -> BoxFuture<'_, Result<Renewal, Unavailable>> {
        Box::pin(async move { Ok((self.operations.keep_alive)(&self.memory, lease)) })
    }

    fn revoke(&self, lease: LeaseId) -> BoxFuture<'_, Committed> {
        Box::pin(async move { (self.operations.revoke)(&self.memory, lease) })
    }
}

impl Bench for Flawed {
    fn store(&self) -> Arc<dyn Store> {
        Arc::new(Flawed { memory: self.memory.clone(), operations: self.operations })
    }

    fn ttl(&self) -> Duration {
        Duration::from_secs(5)
    }

    fn pass(&self, time: Duration) -> BoxFuture<'_, ()> {
        self.memory.advance(time);
        Box::pin(ready(()))
    }

    fn now(&self) -> Duration {
        self.memory.now()
    }

    fn compact(&self) -> BoxFuture<'_, ()> {
        self.memory.compact();
        Box::pin(ready(()))
    }

    fn lose_next_response(&self) {
        self.memory.lose_next_response();
    }
}
