//! The phases of a run: start the cluster, inject faults, wait for recovery, and check the invariants.

use std::{
    collections::BTreeMap,
    io,
    path::{Path, PathBuf},
    sync::Arc,
    thread,
    time::{Duration, Instant},
};

use parking_lot::Mutex;
use tenure_document::{id::FlowId, moment::Rng};
use tenure_fleet::balance::Balance;
use tenure_sim::{event::Event, invariant::AT_THE_END, time::Time};
use tokio::sync::watch;

use crate::{
    continuity, evidence,
    excused::Share,
    faults_at_work::FaultsAtWork,
    figures, judge, live, logs,
    machine::Lives,
    operators,
    operators::Operators,
    packed::PackedCounts,
    readers,
    record::seconds,
    report,
    report::{Report, Verdict},
    signals::Interrupts,
    sink::Account,
    testbed::{Class, Permitted, Size, Testbed},
    verify,
};

/// Every flow must be running within this time after the last fault. This allows for a session's TTL, an election, a
/// restart of all nodes, and delays on a busy machine.
const PEACE: Duration = Duration::from_secs(90);
/// After the flows have recovered, no assignment may change for this long. The test waits up to twice [`PEACE`] for
/// that.
const REST: Duration = Duration::from_secs(5);
/// All records that the resumable feeds have sent must be stored within this time.
const SETTLE: Duration = Duration::from_secs(60);
/// A short sleep that takes longer than this means that the test machine has stalled. The session timing settings leave
/// a margin of less than half a second.
const STALL: Duration = Duration::from_millis(400);

/// The duration of a run, the intervals between its faults and user requests, and its other options.
#[derive(Clone, Debug)]
pub(crate) struct Pace {
    pub(crate) lasts: Duration,
    pub(crate) fault_every: Duration,
    pub(crate) wish_every: Duration,
    /// Whether to deliberately corrupt the sink before the checks.
    pub(crate) sabotage: bool,
    /// Whether to save the database's tables and log even if the run passes.
    pub(crate) keep: bool,
    /// The directory in which the tables and the log are saved.
    pub(crate) evidence: PathBuf,
}

/// Performs a complete run, and returns its report.
///
/// # Errors
/// Fails if the cluster does not start or its results cannot be read. The run is then inconclusive.
pub(crate) async fn run(
    tenure: &Path,
    dir: &Path,
    size: Size,
    pace: &Pace,
    permitted: Permitted,
    quiet: bool,
    interrupts: Interrupts,
) -> io::Result<Report> {
    let bed = tokio::select! {
        bed = come_up(tenure, dir, size, permitted, quiet) => bed?,
        () = interrupts.asked() => return Err(io::Error::other("ended by a signal before the first fault")),
    };
    let keeper = tokio::spawn({
        let bed = Arc::clone(&bed);
        async move { bed.keep().await }
    });
    let stalls = watch_for_stalls(&bed);
    let began = bed.feeds.now();
    bed.record.note(format!("all {} flows run; {} of chaos", bed.size.feeds, seconds(pace.lasts)));
    let (over, until) = watch::channel(false);
    let dice = Rng::from_seed(bed.size.seed);
    let storm = tokio::spawn(FaultsAtWork::blow(Arc::clone(&bed), pace.fault_every, dice.fork("storm"), until.clone()));
    let people = tokio::spawn(Operators::want(Arc::clone(&bed), pace.wish_every, dice.fork("people"), until));
    tokio::select! {
        () = tokio::time::sleep(pace.lasts) => (),
        () = interrupts.asked() => bed.record.note("a signal ends the faults early; a second one ends all at once"),
    }
    let lasted = bed.feeds.now().since(began);
    over.send_replace(true);
    let done = storm.await.map_err(io::Error::other)?;
    if let Some(why) = bed.broken.lock().take() {
        return Err(io::Error::other(why));
    }
    bed.record.note("peace: every fault is mended");
    let ended = bed.feeds.now();
    let mut accusations = Vec::new();
    // First wait for the user requests that are still in flight.
    let asked = people.await.map_err(io::Error::other)?;
    let settled = peace(&bed, &mut accusations).await;
    bed.feeds.stop_production();
    if pace.sabotage {
        // Wait until every record is stored. A later write would make its flow claim the deleted fence again, which
        // hides that damage from `tenure verify`.
        balance(&bed, &mut accusations).await?;
        bed.sink.damage().await.map_err(io::Error::other)?;
        // The next checks wait for the deleted rows, which gives an idle flow the time to restore its fence.
        accusations.extend(verify::findings(&bed, tenure, dir).await?);
    }
    let stalled = stalls.lock().clone();
    let (live_checked, violations) = live::check(&bed, &done, &stalled).await?;
    accusations.extend(violations);
    let (continuity, violations) = continuity::check(&bed, &done, &stalled).await?;
    accusations.extend(violations);
    let (resumable, live) = balance(&bed, &mut accusations).await?;
    let seen_all = catch_up(&bed).await;
    let Account { changes, accusations: stale } = bed.sink.account(&bed.record).await.map_err(io::Error::other)?;
    accusations.extend(stale);
    let packed = PackedCounts::of(&bed, &changes);
    accusations.extend(verify::findings(&bed, tenure, dir).await?);
    let rejected = bed.sink.rejected().await.map_err(io::Error::other)?;
    keeper.abort();
    accusations.extend(report::surprises(&bed));
    let said = logs::Found::of(&bed)?;
    accusations.extend(said.accusations);
    let mut lines = bed.record.lines();
    lines.extend(stood_still(&lines, &stalls.lock()));
    let live_flows = bed.flows().filter(|(feed, _)| bed.class(*feed) == Class::Live);
    lines.extend(live_flows.filter_map(|(_, name)| Some((Time(0), Event::LiveFeed(FlowId::new(name).ok()?)))));
    judge::name_holders(&mut lines);
    let (lives, durable) = (Lives::of(&lines), judge::durable(&changes));
    let read = match bed.exchange {
        Some(_) => readers::events(&bed, &bed.feeds.ledger(), &lives, &durable),
        // On one loopback interface every reader has the same address.
        None => readers::Read::default(),
    };
    accusations.extend(read.unfounded.iter().map(|(at, what)| format!("settled_is_kept: {at} {what}")));
    let visits = read.events.iter().filter(|(_, event)| matches!(event, Event::ReadOn { .. })).count();
    let changes = changes.into_iter().map(|change| (change.at, change.event)).collect();
    let history = judge::merge(vec![lines, changes, read.events]);
    let judgement = judge::judge(&history);
    let report = bed.feeds.report();
    let report = Report {
        size: bed.size.clone(),
        lasted,
        missing: bed.permitted.missing.clone(),
        failovers: figures::failovers(&history, &done),
        gaps: report
            .gaps
            .into_iter()
            .filter(|gap| gap.feed < bed.size.feeds && began <= gap.from && gap.from < ended)
            .collect(),
        done,
        asked,
        settled,
        resumable,
        live,
        live_checked,
        continuity,
        packed,
        rejected,
        judgement,
        accusations,
        doubtful: read.doubtful,
        late: read.late,
        cut_short: read.cut_short,
        read: visits,
        excused: Share::of(&history),
        blind: bed.watcher.blind(),
        seen_all,
        stalls: stalls.lock().iter().map(|(_, length)| *length).collect(),
        rejoins: bed.rejoins.lock().clone(),
        excused_ends: bed.excused_ends.load(std::sync::atomic::Ordering::Relaxed),
        errors: said.errors,
        peaks: bed.peaks.lock().clone(),
        packets: bed.exchange.as_ref().map(|exchange| exchange.counts()),
    };
    bed.machines.iter().for_each(|machine| machine.end());
    if pace.keep || report.verdict() != Verdict::Well {
        // The run's result is valid even if the tables cannot be saved.
        if let Err(error) = evidence::tables(&bed, &pace.evidence).await {
            println!("what the database knew could not be kept: {error}");
        }
    }
    Ok(report)
}

/// Starts the testbed, and waits until all flows are running.
async fn come_up(tenure: &Path, dir: &Path, size: Size, permitted: Permitted, quiet: bool) -> io::Result<Arc<Testbed>> {
    let bed = Testbed::start(tenure, dir, size, permitted, quiet).await?;
    bed.run_all().await?;
    Ok(Arc::new(bed))
}

fn sentence(rule: &str) -> &'static str {
    AT_THE_END.iter().find(|(name, _)| *name == rule).map_or("", |(_, sentence)| sentence)
}

/// Waits until every flow is running and the assignments have stopped changing. Returns how long the flows took to run.
async fn peace(bed: &Testbed, accusations: &mut Vec<String>) -> Option<Duration> {
    let began = Instant::now();
    let settled = match operators::settle(bed, PEACE).await {
        Ok(span) => {
            bed.record.note(format!("every flow runs again after {}", seconds(span)));
            Some(span)
        }
        Err(left) => {
            let some: Vec<String> = left.iter().take(5).map(|(flow, state)| format!("{flow} {state}")).collect();
            let rule = "every_flow_runs";
            accusations.push(format!(
                "{rule}: {} {} do not after {PEACE:?}: {}",
                sentence(rule),
                left.len(),
                some.join("; ")
            ));
            None
        }
    };
    while bed.watcher.at_rest() < REST && began.elapsed() < PEACE * 2 {
        tokio::time::sleep(Duration::from_millis(200)).await;
    }
    if bed.watcher.at_rest() < REST {
        let rule = "plan_is_stable";
        accusations.push(format!("{rule}: {} Something still moves after {:?}.", sentence(rule), PEACE * 2));
    }
    settled
}

/// Waits until the resumable feeds' records are stored, and compares the sent records with the stored ones. Returns the
/// counts for the resumable feeds and for the live feeds.
async fn balance(bed: &Testbed, accusations: &mut Vec<String>) -> io::Result<(Balance, Balance)> {
    let mut produced = [BTreeMap::new(), BTreeMap::new()];
    let sent = bed.feeds.produced();
    for (feed, name) in bed.flows() {
        let which = usize::from(bed.class(feed) == Class::Live);
        produced[which].insert(name.to_owned(), sent.get(name).copied().unwrap_or(0));
    }
    let [resumable, live] = produced;
    let began = Instant::now();
    let balance = loop {
        let count = bed.sink.count(&resumable).await.map_err(io::Error::other)?;
        let missing = count.missing(5);
        let balance = count.balance();
        if balance.is_even() {
            break balance;
        }
        // Waiting longer cannot remove duplicate or unexpected rows.
        if balance.duplicated > 0 || balance.unexpected > 0 || began.elapsed() > SETTLE {
            let rule = "exactly_once";
            accusations.push(format!("{rule}: {} {balance:?}, the first missing: {missing:?}", sentence(rule)));
            break balance;
        }
        tokio::time::sleep(Duration::from_millis(500)).await;
    };
    let other = bed.sink.count(&live).await.map_err(io::Error::other)?.balance();
    if other.unexpected > 0 {
        accusations.push(format!("exactly_once: live feeds have rows that were never sent: {other:?}"));
    }
    bed.record.note(format!(
        "sent {}, stored {}, lost {}, duplicated {}",
        balance.sent, balance.stored, balance.lost, balance.duplicated
    ));
    Ok((balance, other))
}

/// Waits until the observer has reached the store's current revision. Returns false on a timeout, or if no node reports
/// that revision.
async fn catch_up(bed: &Testbed) -> bool {
    let deadline = Instant::now() + Duration::from_secs(20);
    for machine in &bed.machines {
        let Ok(cluster) = machine.api.with_timeout(Duration::from_secs(5)).cluster().await else { continue };
        while bed.watcher.told() < cluster.revision && Instant::now() < deadline {
            tokio::time::sleep(Duration::from_millis(50)).await;
        }
        return bed.watcher.told() >= cluster.revision;
    }
    false
}

type Stalls = Arc<Mutex<Vec<(Time, Duration)>>>;

/// Starts a thread that records the periods in which the test machine, and so every process on it, was stalled.
fn watch_for_stalls(bed: &Testbed) -> Stalls {
    let (stalls, record) = (Stalls::default(), bed.record.clone());
    let noticed = Arc::clone(&stalls);
    thread::spawn(move || {
        // The thread runs until the process exits.
        loop {
            let (began, from) = (Instant::now(), record.now());
            thread::sleep(Duration::from_millis(20));
            let length = began.elapsed();
            if length > STALL {
                noticed.lock().push((from, length));
            }
        }
    });
    stalls
}

/// Converts each stall of the test machine into `Frozen` and `Thawed` events for every process that was running.
fn stood_still(lines: &[(Time, Event)], stalls: &[(Time, Duration)]) -> Vec<(Time, Event)> {
    let lives = Lives::of(lines);
    let mut events = Vec::new();
    for (from, length) in stalls {
        for (pid, up, down) in lives.0.values().flatten() {
            if *up <= *from && down.is_none_or(|down| *from < down) {
                events.push((*from, Event::Frozen(*pid)));
                events.push((from.after(*length), Event::Thawed { pid: *pid, clock_stood: false }));
            }
        }
    }
    events
}
