//! Injects the faults. The seed determines their kinds and timing, and several can be active at once. Each fault is
//! removed when its duration has elapsed or when the fault phase ends.

use std::{
    collections::{BTreeMap, BTreeSet},
    io,
    sync::Arc,
    time::{Duration, Instant},
};

use parking_lot::Mutex;
use tenure_document::moment::Rng;
use tenure_fleet::feeds::{FeedBehaviour, FeedServer};
use tenure_sim::{executor::Pid, time::Time};
use tokio::{sync::watch, task::JoinSet};

use crate::{
    exchange::{FEEDS, Place, Rule, SINK, Weather},
    fault::{Kind, Part},
    machine::Machine,
    record::seconds,
    testbed::Testbed,
    trouble::Trouble,
};

/// A process must exit within this time after a failed fsync.
const FATAL_WITHIN: Duration = Duration::from_secs(10);

/// A write that failed on a full disk may still cause the process to exit for this long after the disk was freed.
const DISK_ECHO: Duration = Duration::from_secs(20);

/// After SIGTERM, a process must hand its flows over and exit within this time.
const ENDS_WITHIN: Duration = Duration::from_secs(60);

/// How long a flood waits for a reader to connect to the feed.
const READER_WITHIN: Duration = Duration::from_secs(5);

/// A fault that the test has tried to inject.
#[derive(Clone, Debug)]
pub(crate) struct Done {
    pub(crate) at: Time,
    /// When the fault ended.
    pub(crate) until: Time,
    pub(crate) kind: Kind,
    /// The affected machine. `None` if the fault affects no machine or all machines.
    pub(crate) machine: Option<String>,
    /// Whether the fault had an effect, for example because there was a process to kill or a packet to drop.
    pub(crate) took: bool,
}

/// The fault injector.
pub(crate) struct FaultsAtWork {
    bed: Arc<Testbed>,
    busy: Mutex<BTreeSet<(Option<usize>, Part)>>,
    done: Mutex<Vec<Done>>,
    over: watch::Receiver<bool>,
}

impl FaultsAtWork {
    /// Injects faults until `over` becomes true, and then waits until all of them have ended. Returns the faults.
    pub(crate) async fn blow(
        bed: Arc<Testbed>,
        every: Duration,
        mut dice: Rng,
        over: watch::Receiver<bool>,
    ) -> Vec<Done> {
        let storm = Arc::new(FaultsAtWork { bed, busy: Mutex::default(), done: Mutex::default(), over });
        let mut faults = JoinSet::new();
        while !*storm.over.borrow() {
            storm.pause(every / 2 + dice.jitter(every)).await;
            if *storm.over.borrow() {
                break;
            }
            // Generate this seed even if the fault is skipped, so that later random choices do not depend on which
            // faults are currently active.
            let own = dice.next_u64();
            if let Some((kind, machine, span)) = storm.draw(&mut dice) {
                let (storm, dice) = (Arc::clone(&storm), Rng::from_seed(own));
                faults.spawn(async move { storm.strike(kind, machine, span, dice).await });
            }
        }
        while faults.join_next().await.is_some() {}
        storm.done.lock().clone()
    }

    /// Sleeps for `span`, or until the fault phase ends.
    async fn pause(&self, span: Duration) {
        let mut over = self.over.clone();
        tokio::select! {
            () = tokio::time::sleep(span) => (),
            // This cannot fail, because the sender outlives the fault injector.
            _ = over.wait_for(|over| *over) => (),
        }
    }

    /// Chooses the next fault. Returns `None` if its component already has a fault, or if too many servers have one.
    fn draw(&self, dice: &mut Rng) -> Option<(Kind, Option<usize>, Duration)> {
        let kind = Kind::draw(dice, &self.bed.permitted);
        let machines = &self.bed.machines;
        let candidates: Vec<usize> =
            (0..machines.len()).filter(|number| machines[*number].server || !kind.wants_server()).collect();
        let number = candidates[dice.below(candidates.len() as u64) as usize];
        let (quorum_may_go, span) = (dice.below(100) < 15, kind.span(dice));
        let part = kind.part();
        let machine = match part {
            Part::Process | Part::Ways | Part::Disk | Part::Clock => Some(number),
            Part::Sink | Part::Feeds | Part::All => None,
        };
        let mut busy = self.busy.lock();
        if busy.contains(&(None, Part::All)) || busy.contains(&(machine, part)) {
            return None;
        }
        // Loss of quorum should be an occasional fault, not the usual state of the cluster.
        let weakened: BTreeSet<usize> =
            busy.iter().filter_map(|(number, _)| *number).filter(|n| machines[*n].server).collect();
        let weakens = machine.is_some_and(|number| machines[number].server) && kind.weakens();
        let most = if quorum_may_go { 2 } else { 1 };
        if weakens && !weakened.contains(&number) && weakened.len() >= most {
            return None;
        }
        busy.insert((machine, part));
        Some((kind, machine, span))
    }

    async fn strike(&self, kind: Kind, machine: Option<usize>, span: Duration, mut dice: Rng) {
        let record = &self.bed.record;
        let whom = machine.map(|number| self.bed.machines[number].name.clone());
        record.note(format!("fault: {kind} {} {}", whom.as_deref().unwrap_or(""), seconds(span)));
        let number = {
            let mut done = self.done.lock();
            done.push(Done { at: record.now(), until: record.now(), kind, machine: whom.clone(), took: false });
            done.len() - 1
        };
        let took = match machine {
            Some(number) => self.at_machine(kind, Arc::clone(&self.bed.machines[number]), span, &mut dice).await,
            None => self.elsewhere(kind, span, &mut dice).await,
        };
        self.done.lock()[number].until = record.now();
        match took {
            Ok(took) => self.done.lock()[number].took = took,
            Err(error) => record.note(format!("{kind} {}: {error}", whom.unwrap_or_default())),
        }
        self.busy.lock().remove(&(machine, kind.part()));
    }

    /// Injects a fault on one machine, and returns whether it had an effect. The other methods below that inject a
    /// fault return the same.
    async fn at_machine(&self, kind: Kind, machine: Arc<Machine>, span: Duration, dice: &mut Rng) -> io::Result<bool> {
        let record = &self.bed.record;
        match kind {
            Kind::Kill => {
                let took = machine.kill(Instant::now() + span, record)?;
                self.back(&machine).await;
                Ok(took)
            }
            Kind::BootTime => {
                machine.boot_ahead(dice.below(1_000_000) as i64);
                let took = machine.kill(Instant::now() + span, record)?;
                self.back(&machine).await;
                Ok(took)
            }
            Kind::Terminate => {
                let before = machine.pid();
                let took = machine.ask_to_end(Instant::now() + span)?;
                self.ended(&machine, before).await;
                self.back(&machine).await;
                Ok(took)
            }
            Kind::Freeze => {
                let took = machine.freeze(true, record)?;
                self.pause(span).await;
                machine.freeze(false, record)?;
                Ok(took)
            }
            Kind::CutFromServers
            | Kind::HalfCut
            | Kind::CutFromSink
            | Kind::CutFromFeeds
            | Kind::Alone
            | Kind::BadWay => Ok(self.spoil_ways(kind, &machine, span, dice).await),
            Kind::DiskFull => {
                machine.spoil_disk("its disk was full");
                let before = machine.switches.refused()?;
                machine.fill_disk()?;
                self.pause(span / 2).await;
                // A log file that was once longer can reuse its allocated space for a long time. If no write has failed
                // yet, make all writes fail.
                machine.switches.refuse_writes(machine.switches.refused()? == before)?;
                self.pause(span / 2).await;
                machine.switches.refuse_writes(false)?;
                machine.free_disk()?;
                machine.mend_disk(Instant::now() + DISK_ECHO);
                Ok(machine.switches.refused()? > before)
            }
            Kind::SlowSync => {
                let before = machine.switches.slowed()?;
                machine.switches.slow_syncs(200 + dice.below(3_000) as i64)?;
                self.pause(span).await;
                machine.switches.slow_syncs(0)?;
                Ok(machine.switches.slowed()? > before)
            }
            Kind::FailedSync => self.fail_a_sync(&machine, span).await,
            Kind::WallClock => {
                let before = machine.switches.misread()?;
                machine.switches.wall_clock(dice.below(8_000_000) as i64 - 4_000_000)?;
                self.pause(span).await;
                machine.switches.wall_clock(0)?;
                Ok(machine.switches.misread()? > before)
            }
            Kind::KillAll
            | Kind::SlowSink
            | Kind::SinkCrash
            | Kind::TableLocked
            | Kind::FenceLocked
            | Kind::Flood
            | Kind::HangUp
            | Kind::HangUpAll => Ok(false),
        }
    }

    /// Fails one fsync and checks that the process exits. It must, because the contents of its disk are now unknown.
    async fn fail_a_sync(&self, machine: &Machine, span: Duration) -> io::Result<bool> {
        let before = machine.pid();
        machine.spoil_disk("a sync of it failed");
        machine.switches.fail_one_sync()?;
        self.pause(span).await;
        // The failure does not excuse the exit of a process that starts after this point.
        machine.mend_disk(Instant::now() + FATAL_WITHIN);
        if !machine.switches.has_failed()? {
            // The process did not call fsync during the fault.
            machine.switches.fail_no_sync()?;
            return Ok(false);
        }
        let deadline = Instant::now() + FATAL_WITHIN;
        while before.is_some() && machine.pid() == before && Instant::now() < deadline {
            tokio::time::sleep(Duration::from_millis(50)).await;
        }
        // A frozen process cannot exit.
        if before.is_some() && machine.pid() == before && machine.is_awake() {
            self.bed.surprises.lock().push(format!("{} goes on after a failed sync", machine.name));
        }
        Ok(true)
    }

    /// Waits until the process `before` has exited after SIGTERM. Records a violation if that takes too long.
    async fn ended(&self, machine: &Machine, before: Option<Pid>) {
        let deadline = Instant::now() + ENDS_WITHIN;
        while before.is_some() && machine.pid() == before {
            if Instant::now() > deadline {
                self.bed.surprises.lock().push(format!("{} has not ended {ENDS_WITHIN:?} after SIGTERM", machine.name));
                return;
            }
            tokio::time::sleep(Duration::from_millis(100)).await;
        }
    }

    /// Waits up to 15 seconds until the restarted process is ready, so that faults do not always interrupt its startup.
    async fn back(&self, machine: &Machine) {
        let deadline = Instant::now() + Duration::from_secs(15);
        while Instant::now() < deadline && !*self.over.borrow() {
            if machine.is_awake() && machine.coming().is_none() {
                return;
            }
            self.pause(Duration::from_millis(100)).await;
        }
    }

    async fn spoil_ways(&self, kind: Kind, machine: &Machine, span: Duration, dice: &mut Rng) -> bool {
        let Some(exchange) = &self.bed.exchange else { return false };
        let me = vec![machine.place];
        let others = |servers_only: bool| -> Vec<Place> {
            let others = self.bed.machines.iter().filter(|other| other.place != machine.place);
            others.filter(|other| other.server || !servers_only).map(|other| other.place).collect()
        };
        let mut all = others(false);
        all.extend([SINK, FEEDS]);
        let bad = Weather {
            lost: dice.below(150),
            delay: Duration::from_millis(dice.below(250)),
            jitter: Duration::from_millis(1 + dice.below(100)),
            doubled: dice.below(100),
        };
        let (there, weather) = match kind {
            Kind::CutFromServers | Kind::HalfCut => (others(true), Weather::CUT),
            Kind::CutFromSink => (vec![SINK], Weather::CUT),
            Kind::CutFromFeeds => (vec![FEEDS], Weather::CUT),
            Kind::Alone => (all, Weather::CUT),
            _ => (all, bad),
        };
        let direction = if kind == Kind::HalfCut { dice.below(2) } else { 2 };
        let feeds = there.contains(&FEEDS);
        let mut rules = Vec::new();
        if direction != 1 {
            rules.push(exchange.spoil(Rule { from: me.clone(), to: there.clone(), weather }));
        }
        if direction != 0 {
            rules.push(exchange.spoil(Rule { from: there, to: me, weather }));
        }
        let trouble = feeds.then(|| self.trouble(machine.place));
        self.pause(span).await;
        let met: u64 = rules.into_iter().map(|rule| exchange.mend(rule)).sum();
        if let Some(trouble) = trouble {
            self.bed.feed_trouble.lock()[trouble].until = Some(self.bed.record.now());
        }
        met > 0
    }

    /// Records the start of a period in which the feed server may see this machine's connects and disconnects late.
    /// Returns the period's index.
    fn trouble(&self, place: Place) -> usize {
        let mut troubles = self.bed.feed_trouble.lock();
        troubles.push(Trouble { place, from: self.bed.record.now(), until: None });
        troubles.len() - 1
    }

    async fn elsewhere(&self, kind: Kind, span: Duration, dice: &mut Rng) -> io::Result<bool> {
        let bed = &self.bed;
        let feed = dice.below(bed.size.feeds as u64) as usize;
        let refused = |error: tokio_postgres::Error| io::Error::other(error.to_string());
        let is_read = || bed.feeds.ledger().read_now().contains(&feed);
        match kind {
            Kind::KillAll => {
                let mut took = false;
                for machine in &bed.machines {
                    let longer = dice.jitter(Duration::from_secs(2));
                    let again = Instant::now() + span.min(Duration::from_secs(3)) + longer;
                    took |= machine.kill(again, &bed.record)?;
                }
                for machine in &bed.machines {
                    self.back(machine).await;
                }
                Ok(took)
            }
            Kind::SlowSink => {
                let Some(exchange) = &bed.exchange else { return Ok(false) };
                let places: Vec<Place> = bed.machines.iter().map(|machine| machine.place).collect();
                let delay = Duration::from_millis(20 + dice.below(300));
                let weather = Weather { delay, lost: dice.below(30), ..Weather::default() };
                let to = exchange.spoil(Rule { from: places.clone(), to: vec![SINK], weather });
                let from = exchange.spoil(Rule { from: vec![SINK], to: places, weather });
                self.pause(span).await;
                Ok([to, from].map(|rule| exchange.mend(rule)) != [0, 0])
            }
            Kind::SinkCrash => {
                let done = bed.sink.crash().await;
                if let Err(error) = &done {
                    *bed.broken.lock() = Some(format!("the database did not come back after a crash: {error}"));
                }
                done.map(|()| true)
            }
            Kind::TableLocked => bed.sink.lock_table(span).await.map_err(refused),
            Kind::FenceLocked => bed.sink.lock_fence(bed.feeds.name(feed), span).await.map_err(refused),
            Kind::Flood => {
                let before = bed.feeds.ledger().visits(feed).len();
                // This disconnects the current reader, so the next reader receives the flood.
                bed.feeds.misbehave(feed, FeedBehaviour::Flood);
                let met = tokio::select! {
                    () = next_reader(&bed.feeds, feed, before) => true,
                    () = self.pause(READER_WITHIN) => false,
                };
                if met {
                    self.pause(span).await;
                }
                bed.feeds.misbehave(feed, FeedBehaviour::Normal);
                Ok(met)
            }
            Kind::HangUp => {
                let took = is_read();
                bed.feeds.misbehave(feed, FeedBehaviour::Normal);
                Ok(took)
            }
            Kind::HangUpAll => {
                let took = bed.feeds.read_now() > 0;
                bed.feeds.hang_up_all();
                Ok(took)
            }
            Kind::Kill
            | Kind::Freeze
            | Kind::Terminate
            | Kind::BootTime
            | Kind::CutFromServers
            | Kind::HalfCut
            | Kind::CutFromSink
            | Kind::CutFromFeeds
            | Kind::Alone
            | Kind::BadWay
            | Kind::DiskFull
            | Kind::SlowSync
            | Kind::FailedSync
            | Kind::WallClock => Ok(false),
        }
    }
}

/// Waits until the feed has had more than `before` connections in total.
async fn next_reader(feeds: &FeedServer, feed: usize, before: usize) {
    while feeds.ledger().visits(feed).len() == before {
        tokio::time::sleep(Duration::from_millis(20)).await;
    }
}

/// Returns, for each kind, the number of faults that were tried and the number that had an effect.
pub(crate) fn counted(done: &[Done]) -> BTreeMap<Kind, (usize, usize)> {
    let mut counts: BTreeMap<Kind, (usize, usize)> = BTreeMap::new();
    for one in done {
        let (drawn, took) = counts.entry(one.kind).or_default();
        *drawn += 1;
        *took += usize::from(one.took);
    }
    counts
}

/// Returns the number of faults that had an effect.
pub(crate) fn effective(done: &[Done]) -> usize {
    done.iter().filter(|fault| fault.took).count()
}

#[cfg(test)]
mod tests {
    use tenure_fleet::feeds::FeedPlan;
    use tokio::{
        io::{AsyncReadExt, AsyncWriteExt},
        net::TcpStream,
        time::timeout,
    };

    use super::*;

    #[tokio::test]
    async fn a_feed_in_flood_mode_sends_a_burst_of_data_to_a_new_connection() {
        let feeds = FeedServer::start(&FeedPlan::new(1)).unwrap();
        feeds.misbehave(0, FeedBehaviour::Flood);
        assert!(timeout(Duration::from_millis(50), next_reader(&feeds, 0, 0)).await.is_err(), "nobody has come");
        let mut reader = TcpStream::connect(feeds.address()).await.unwrap();
        reader.write_all(b"SUBSCRIBE f000 FROM 0\n").await.unwrap();
        next_reader(&feeds, 0, 0).await;
        // At its normal rate, the feed would need minutes to send this much.
        let mut flood = vec![0; 100_000];
        timeout(Duration::from_secs(20), reader.read_exact(&mut flood)).await.unwrap().unwrap();
    }
}
