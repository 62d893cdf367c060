//! Checks that every record is accounted for: received = stored + rejected + filtered + true duplicates + in flight.
//!
//! Each seed generates a flow, a feed, and the points at which the feed's data is split into chunks. It also generates
//! a series of attempts to run the flow. Each attempt ends with a broken connection, a failed write or a node crash.
//! The attempts use the real pipeline and a model of the sink.

use std::{
    collections::{BTreeSet, HashMap},
    ops::Range,
    sync::{Arc, atomic::Ordering},
};

use tenure_document::{
    flow::{OnLeaseLoss::RideThrough, Spec},
    moment::Rng,
};
use tenure_pipeline::pipeline::memory::MemoryBudget;
use tenure_testbed::size::size;

use self::feed::{Kind, Record, Shape, SimulatedFeed};
use super::{
    model::{Log, ModelSink},
    stage::{FeedAction, Stage},
};
use crate::support::grant;

mod feed;
mod live;

/// How an attempt ends.
#[derive(Clone, Copy, PartialEq, Debug)]
enum Ending {
    /// The connection breaks, and everything that was read is written.
    Break,
    /// A write fails, perhaps after it was committed.
    FailedWrite,
    /// The node crashes, and the next attempt runs on another node.
    Death,
}

/// The state of the run for one seed.
struct Case {
    rng: Rng,
    spec: Arc<Spec>,
    feed: SimulatedFeed,
    sink: ModelSink,
    node: MemoryBudget,
    /// Index of the first message that is not known to be stored. A message is known to be stored if it was sent during
    /// an attempt that wrote everything it read.
    confirmed: usize,
    /// Index of a message that the test drops on purpose, to prove that the checks detect a loss. The message is
    /// counted as received, but never reaches the pipeline.
    withheld: Option<usize>,
    totals: Totals,
}

/// Record counts by outcome, summed over many runs.
#[derive(Clone, Copy, Default, Debug)]
struct Totals {
    received: u64,
    stored: u64,
    rejected: u64,
    filtered: u64,
    repeats: u64,
    in_flight: u64,
}

impl Case {
    fn run(
        seed: u64,
        specs: &mut HashMap<Shape, Arc<Spec>>,
        withholds: bool,
        totals: Totals,
    ) -> Result<Totals, String> {
        let mut rng = Rng::from_seed(seed);
        let shape = Shape::draw(&mut rng);
        let spec = Arc::clone(specs.entry(shape).or_insert_with(|| shape.spec()));
        let (feed, sink) = (SimulatedFeed::draw(shape, &mut rng), ModelSink::new(Log::default()));
        let withheld = withholds.then(|| rng.below(feed.messages.len() as u64) as usize);
        let mut case = Case { rng, spec, feed, sink, node: MemoryBudget::default(), confirmed: 0, withheld, totals };
        let attempts = 1 + case.rng.below(5);
        for attempt in 1..=attempts {
            case.attempt(attempt, attempt == attempts)
                .map_err(|error| format!("seed {seed}, {shape:?}, attempt {attempt}: {error}"))?;
        }
        Ok(case.totals)
    }

    fn attempt(&mut self, number: u64, is_last: bool) -> Result<(), String> {
        let (spec, grant) = (Arc::clone(&self.spec), grant(RideThrough, number));
        let position = self.sink.position(&grant.flow);
        let mut stage = Stage::on_node(spec, grant, Log::default(), self.sink.clone(), self.node.clone());
        // Each attempt starts a new fake clock, but the node still holds timestamps from the previous attempt. Advance
        // the clock past those timestamps.
        stage.clock.step(number * 100_000);
        let start = self.feed.resumes_at(position.as_ref().map(|it| &*it.0), self.confirmed, &mut self.rng);
        let mut end = self.feed.messages.len();
        let mut ending = Ending::Break;
        if !is_last {
            end = start + self.rng.below((end - start + 1) as u64) as usize;
            ending = [Ending::Break, Ending::FailedWrite, Ending::Death][self.rng.below(3) as usize];
        }
        let (kept_before, rows_before) = (self.kept(), self.sink.rows().len());
        self.sink.hold(true);
        self.send(&mut stage, start..end);
        let has_written_all = self.end(&mut stage, ending);
        if has_written_all {
            self.confirmed = self.confirmed.max(end);
        }

        let received: Vec<&Record> = self.feed.messages[start..end].iter().flatten().collect();
        let gauge = &stage.gauge;
        let [stored, rejected, filtered, repeats] =
            [&gauge.committed, &gauge.rejected, &gauge.filtered, &gauge.repeated].map(|it| it.load(Ordering::Relaxed));
        let in_flight = (received.len() as u64).checked_sub(stored + rejected + filtered + repeats);
        let Some(in_flight) = in_flight.filter(|in_flight| *in_flight == 0 || !has_written_all) else {
            return Err(format!(
                "received {}, but stored {stored}, rejected {rejected}, filtered {filtered}, repeats {repeats}",
                received.len()
            ));
        };
        if has_written_all {
            self.audit(&received, &kept_before, rows_before + stored as usize, filtered)?;
        }
        let totals = &mut self.totals;
        totals.received += received.len() as u64;
        totals.stored += stored;
        totals.rejected += rejected;
        totals.filtered += filtered;
        totals.repeats += repeats;
        totals.in_flight += in_flight;
        Ok(())
    }

    /// Sends messages, and at random points completes a pending write or advances the clock.
    fn send(&mut self, stage: &mut Stage, messages: Range<usize>) {
        let texts = messages.filter(|at| Some(*at) != self.withheld).map(|at| self.feed.text(at).into_bytes());
        let mut acts = Vec::new();
        if self.feed.shape.has_messages() {
            acts.extend(texts.map(FeedAction::SendsMessage));
        } else {
            let mut bytes: Vec<u8> = texts.flatten().collect();
            while !bytes.is_empty() {
                let size = (1 + self.rng.below(120) as usize).min(bytes.len());
                acts.push(FeedAction::Sends(bytes.drain(..size).collect()));
            }
        }
        assert_eq!(stage.run(), None);
        for act in acts {
            stage.script.then(act);
            match self.rng.below(4) {
                0 if self.sink.waiting() > 0 => assert!(self.sink.reply()),
                1 => stage.clock.step(100),
                _ => (),
            }
            assert_eq!(stage.run(), None);
        }
    }

    /// Ends the attempt in the given way. Returns true if every record that was read has been written.
    fn end(&mut self, stage: &mut Stage, ending: Ending) -> bool {
        if ending == Ending::Death {
            self.node = MemoryBudget::default();
            if self.sink.waiting() > 0 && self.rng.below(2) == 0 {
                self.sink.reply();
            }
            self.sink.drop_waiting();
            return false;
        }
        if ending == Ending::FailedWrite && self.sink.waiting() > 0 {
            self.sink.fail(self.rng.below(2) == 0);
            assert!(stage.run().is_some());
            return false;
        }
        stage.script.then(FeedAction::Breaks);
        while stage.run().is_none() {
            assert!(self.sink.reply());
        }
        true
    }

    /// Checks what happened to each record. Comparing totals is not enough, because two errors could cancel each other
    /// out.
    fn audit(&self, received: &[&Record], before: &BTreeSet<u64>, rows: usize, filtered: u64) -> Result<(), String> {
        let (kept, stored) = (self.kept(), self.sink.rows());
        if let Some(lost) = received.iter().find(|it| it.kind != Kind::Filtered && !kept.contains(&it.id)) {
            return Err(format!("{lost:?} is neither stored nor rejected"));
        }
        if received.iter().filter(|record| record.kind == Kind::Filtered).count() as u64 != filtered {
            return Err(format!("{filtered} records are counted as filtered"));
        }
        if stored.len() != rows {
            return Err(format!("the sink has {} rows, and {rows} are counted", stored.len()));
        }
        let stored_ids: BTreeSet<u64> = stored.iter().map(|row| feed::id_in(row)).collect();
        if self.feed.shape.stores_once() && stored_ids.len() != stored.len() {
            return Err("a record is stored twice".to_owned());
        }
        let is_owed = |record: &&&Record| record.kind == Kind::Good && !before.contains(&record.id);
        match received.iter().filter(is_owed).find(|record| !stored_ids.contains(&record.id)) {
            Some(record) if self.feed.is_in_order => Err(format!("{record:?} is rejected without a cause")),
            _ => Ok(()),
        }
    }

    /// Returns the IDs of the records in the sink, whether stored as rows or as rejected records.
    fn kept(&self) -> BTreeSet<u64> {
        self.sink.rows().iter().chain(&self.sink.rejected()).map(|text| feed::id_in(text)).collect()
    }
}

#[test]
fn every_record_is_accounted_for() {
    let cases = size(1_000, 100_000) as u64;
    let (mut specs, mut totals) = (HashMap::new(), Totals::default());
    for seed in 0..cases {
        totals = Case::run(seed, &mut specs, false, totals).unwrap_or_else(|error| panic!("{error}"));
    }
    println!("{cases} cases, {} kinds of flow: {totals:?}", specs.len());
    let Totals { stored, rejected, filtered, repeats, in_flight, .. } = totals;
    assert!([stored, rejected, filtered, repeats, in_flight].iter().all(|count| *count > 0), "{totals:?}");
}

#[test]
fn the_accounting_checks_detect_a_dropped_record() {
    let mut specs = HashMap::new();
    let noticed = (0..100).filter(|seed| Case::run(*seed, &mut specs, true, Totals::default()).is_err()).count();
    // The checks cannot detect every dropped record. They miss a record that was in flight when an attempt ended, if
    // the upstream never sent it again.
    assert!(noticed >= 70, "noticed in {noticed} of 100 cases");
}
