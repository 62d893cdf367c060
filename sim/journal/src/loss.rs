//! The invariants that must hold across data losses. They are checked on the complete history, with all of its
//! timelines.

use std::collections::{BTreeMap, BTreeSet};

use tenure_sim_embedded::{
    clock::Time,
    history::{Answer, Call, Course, History, Op},
    invariant::Violation,
};
use tenure_store::{Committed, LeaseId, Renewal, Revision, state::MAX_IDS_PER_SECOND};

use crate::{
    course::{holds, reached},
    server::SILENCE_MS,
};

/// After a data loss, revisions and lease IDs jump by more than this, which is more than a run ever issues.
const LEAP: u64 = MAX_IDS_PER_SECOND / 2;

type Check = fn(&History) -> Vec<String>;

const CHECKS: [(&str, Check); 5] =
    [("notices", notices), ("silence", silence), ("twice", twice), ("over", over), ("reasons", reasons)];

pub(crate) fn judge(history: &History) -> Vec<Violation> {
    let judged = CHECKS.iter().flat_map(|(invariant, check)| {
        check(history).into_iter().map(|what| Violation { invariant, what }).collect::<Vec<_>>()
    });
    judged.collect()
}

/// Returns the requests whose response was based on the store's state, each with the time of the response.
fn served(history: &History) -> impl Iterator<Item = (&Op, Time)> {
    history.ops.iter().filter_map(|op| {
        let (at, answer) = op.answer.as_ref()?;
        let served = match answer {
            Answer::Committed(committed) => matches!(committed, Committed::Done(_) | Committed::Refused(_)),
            Answer::Read(read) => read.is_ok(),
            Answer::Renewed(renewed) => renewed.is_ok(),
            // A lease's row is written after its log entry, and the server may have detected a data loss in between.
            Answer::Granted(_) => false,
        };
        served.then_some((op, *at))
    })
}

/// Checks that the entry on which each response was based was in the log at some time between request and response.
///
/// Invariant: Whoever knew a commit that the database has forgotten answers nothing before it has noticed.
fn notices(history: &History) -> Vec<String> {
    let ends = history.courses.iter().skip(1).map(|next| next.began).chain([Time(u64::MAX)]);
    let courses: Vec<(&Course, Time)> = history.courses.iter().zip(ends).collect();
    let stood = |op: &Op, at: Time| {
        let reached = reached(history, &op.client, at);
        courses.iter().any(|(course, end)| course.began <= at && op.called <= *end && holds(course, reached, at))
    };
    let odd = served(history).filter(|(op, at)| !stood(op, *at));
    odd.map(|(op, at)| {
        format!("{} called at {} and was answered at {at} from a past that was over", op.client, op.called)
    })
    .collect()
}

/// Checks that the first response after each data loss came only after the full waiting period. Such a response is
/// recognised by the jump in its revision.
///
/// Invariant: After a loss nobody is served before a whole silence has passed since the last answer from before.
fn silence(history: &History) -> Vec<String> {
    let shown: Vec<(&Op, Time, Revision)> =
        served(history).filter_map(|(op, at)| Some((op, at, op.shows()?))).collect();
    let mut firsts: BTreeMap<u64, (&Op, Time, Revision)> = BTreeMap::new();
    for (op, at, revision) in &shown {
        let first = firsts.entry(revision.0 / LEAP).or_insert((op, *at, *revision));
        if *at < first.1 {
            *first = (op, *at, *revision);
        }
    }
    // Shorten the required waiting period, because clocks may run too fast.
    let least = SILENCE_MS * 1_000 * 1_000_000 / (1_000_000 + history.rate_error_ppm) - 2 * history.step_us;
    let mut found = Vec::new();
    for (op, at, revision) in firsts.into_values() {
        let before = shown.iter().filter(|(_, _, other)| other.0 + LEAP < revision.0).map(|(other, ..)| *other);
        if let Some(last) = before.filter(|other| other.called < at).max_by_key(|other| other.called)
            && at.0 < last.called.0 + least
        {
            found.push(format!(
                "{} was told of {revision} at {at}, and {} was served before the loss as late as {}",
                op.client, last.client, last.called
            ));
        }
    }
    found
}

/// Checks that no revision or lease ID is issued twice. A duplicate is allowed only if it was issued in a later
/// timeline in which the servers could not know of the earlier one.
///
/// Invariant: No revision and no lease is given out twice, where anybody lives who knows of the first time and has been
/// heard.
fn twice(history: &History) -> Vec<String> {
    let mut given: BTreeMap<(bool, u64), Vec<(&Op, Time)>> = BTreeMap::new();
    for op in &history.ops {
        let Some((at, answer)) = &op.answer else { continue };
        let number = match (&op.call, answer) {
            (Call::Commit(txn), Answer::Committed(Committed::Done(at))) if !txn.ops.is_empty() => (false, at.0),
            (Call::Grant(_), Answer::Granted(Ok(lease))) => (true, lease.0),
            _ => continue,
        };
        given.entry(number).or_default().push((op, *at));
    }
    let mut found = Vec::new();
    for ((_, number), ops) in given {
        for pair in ops.windows(2) {
            let [(one, first), (other, second)] = pair else { continue };
            if !went_on_alike(history, number) && !is_forgotten_by_all(history, number, *first, *second) {
                found.push(format!("{number} was given to {} and to {}", one.client, other.client));
            }
        }
    }
    found
}

/// Returns whether the database rolled back to a point at which numbers within [`LEAP`] of this one were already
/// issued.
fn went_on_alike(history: &History, number: u64) -> bool {
    let known = history.reached.values().flat_map(BTreeMap::values);
    let mut alike =
        known.filter(|reached| reached.revision.0.abs_diff(number) < LEAP).filter_map(|reached| reached.entry);
    alike.any(|entry| history.courses.iter().filter(|course| course.entries.contains_key(&entry)).count() > 1)
}

/// Returns whether, at some time between `from` and `to`, no running server knew that numbers in this range had been
/// issued. In that case, only the wall clock keeps new numbers distinct from the old ones, and the clock may be wrong.
fn is_forgotten_by_all(history: &History, number: u64, from: Time, to: Time) -> bool {
    let learnt = history.reached.iter().flat_map(|(server, reached)| {
        let knew = reached.iter().filter(|(_, reached)| reached.revision.0 + LEAP > number);
        knew.map(move |(at, _)| (*at, true, server.as_str()))
    });
    let died = history.deaths.iter().map(|(at, server)| (*at, false, server.as_str()));
    let mut turns: Vec<(Time, bool, &str)> = learnt.chain(died).collect();
    turns.sort_unstable();
    let mut know = BTreeSet::new();
    turns.into_iter().take_while(|(at, ..)| *at <= to).any(|(at, learns, server)| {
        if learns {
            know.insert(server)
        } else {
            know.remove(server)
        };
        at > from && know.is_empty()
    })
}

/// Invariant: A lease from before a loss is never alive after it, and nothing is tied to it.
fn over(history: &History) -> Vec<String> {
    let is_over = |lease: LeaseId, at: Revision| lease.0 + LEAP < at.0;
    let mut found = Vec::new();
    for op in &history.ops {
        match (&op.call, op.answered()) {
            (Call::Renew(lease), Some(Answer::Renewed(Ok(Renewal::Alive { committed }))))
                if is_over(*lease, *committed) =>
            {
                found.push(format!("{} found {lease} alive at {committed}", op.client));
            }
            (_, Some(Answer::Read(Ok(read)))) => {
                let tied = read.entries.iter().find(|entry| entry.lease.is_some_and(|lease| is_over(lease, read.at)));
                found.extend(tied.map(|entry| format!("{} read {entry:?} at {}", op.client, read.at)));
            }
            _ => (),
        }
    }
    found
}

/// Invariant: No history is declared lost that the database has not forgotten.
fn reasons(history: &History) -> Vec<String> {
    let leapt = history.reached.iter().find(|(_, reached)| reached.values().any(|reached| reached.revision.0 > LEAP));
    let known = leapt.filter(|_| history.courses.len() == 1);
    known.map(|(server, _)| format!("{server} goes on after a loss, and nothing was lost")).into_iter().collect()
}
