//! Runs one seed, checks its invariants, and shrinks the run if it fails.

use std::thread;

use crate::{chaos::Drawn, coverage::Coverage, entropy, history::History, invariant::Violation, panics, trace};

/// The definition of a simulator.
#[derive(Clone, Copy, Debug)]
pub struct Simulation {
    /// The Cargo package that contains the simulator's binary.
    pub package: &'static str,
    /// The description that `--help` shows.
    pub about: &'static str,
    /// Runs a seed on the current thread, whose random numbers must already be derived from that seed. If the faults of
    /// an earlier run are given, they are replayed. Otherwise, the seed determines the faults.
    pub live: fn(u64, Option<Vec<Drawn>>) -> History,
    /// Checks a history, and returns its violations and its coverage.
    pub judge: fn(&History) -> (Vec<Violation>, Coverage),
}

/// The result of running one seed.
#[derive(Debug)]
pub struct Trial {
    simulation: Simulation,
    /// The seed.
    pub seed: u64,
    /// The numbers of the faults that were left out.
    pub without: Vec<usize>,
    /// The violations of invariants. The run passed if there are none.
    pub violations: Vec<Violation>,
    /// The counts of the faults and events that occurred.
    pub coverage: Coverage,
    /// The history of the run.
    pub history: History,
}

/// The stack size of a simulation thread. The cluster, its engine and its log need deep stacks in unoptimised builds.
const STACK: usize = 64 * 1024 * 1024;

impl Simulation {
    /// Runs a seed on a new thread, so that no thread-local state remains from earlier runs. If `trace` is given, every
    /// log line is written to it.
    pub fn run(self, seed: u64, trace: Option<trace::Sink>) -> Trial {
        self.judged(seed, trace, move || (self.live)(seed, None))
    }

    /// Runs a seed without some of its faults, which are identified by their numbers in the complete run. The other
    /// faults are injected at their original times and with their original RNG states.
    pub fn without(self, seed: u64, without: &[usize]) -> Trial {
        let whole = self.run(seed, None);
        if without.is_empty() { whole } else { whole.without(without) }
    }

    pub(crate) fn judged(
        self,
        seed: u64,
        trace: Option<trace::Sink>,
        live: impl FnOnce() -> History + Send + 'static,
    ) -> Trial {
        let body = move || {
            entropy::seed_this_thread(seed);
            panics::record_on_this_thread();
            let mut history = trace::with(trace, live);
            // Collect the panics that the run itself did not check, such as those of processes it no longer monitored.
            history.found.extend(panics::take().into_iter().map(|panic| ("panics", panic.what)));
            history
        };
        let thread = thread::Builder::new().name(format!("seed {seed}")).stack_size(STACK).spawn(body);
        let (history, violations, coverage) = match thread.expect("one more thread").join() {
            Ok(history) => {
                let (violations, coverage) = (self.judge)(&history);
                (history, violations, coverage)
            }
            Err(panic) => {
                let what = panic.downcast_ref::<String>().cloned();
                let what = what.or_else(|| panic.downcast_ref::<&str>().map(|what| (*what).to_owned()));
                let what = format!("the simulation itself: {}", what.as_deref().unwrap_or("without a word"));
                (History::default(), vec![Violation { invariant: "panics", what }], Coverage::default())
            }
        };
        Trial { simulation: self, seed, without: Vec::new(), violations, coverage, history }
    }
}

impl Trial {
    /// Repeats this run without some of its faults. `self` must be a complete run, with no faults left out.
    fn without(&self, without: &[usize]) -> Trial {
        let left = self.history.faults.iter().enumerate().filter(|(number, _)| !without.contains(number));
        let left: Vec<Drawn> = left.map(|(_, fault)| fault.clone()).collect();
        let (simulation, seed) = (self.simulation, self.seed);
        let again = simulation.judged(seed, None, move || (simulation.live)(seed, Some(left)));
        Trial { without: without.to_vec(), ..again }
    }

    /// Shrinks a complete run by removing the faults that are not needed to violate the same invariant. Tries to remove
    /// half of the faults at a time, then a quarter, and so on down to single faults. A run without violations is
    /// returned unchanged.
    pub fn shrunk(self) -> Trial {
        let Some(rule) = self.violations.first().map(|violation| violation.invariant) else { return self };
        let mut left: Vec<usize> = (0..self.history.faults.len()).collect();
        let mut least = None;
        let mut size = left.len().div_ceil(2);
        while size > 0 {
            let mut at = 0;
            while at < left.len() {
                let end = (at + size).min(left.len());
                let kept = [&left[..at], &left[end..]].concat();
                let out: Vec<usize> = (0..self.history.faults.len()).filter(|number| !kept.contains(number)).collect();
                let tried = self.without(&out);
                if tried.violations.iter().any(|violation| violation.invariant == rule) {
                    (left, least) = (kept, Some(tried));
                } else {
                    at = end;
                }
            }
            size /= 2;
        }
        least.unwrap_or(self)
    }

    /// Formats a report of the run: its result, one line per event, the violations, and a command that replays the run.
    pub fn story(&self) -> String {
        let verdict = self.violations.first().map_or_else(|| "all is well".to_owned(), Violation::to_string);
        let mut lines = vec![format!("seed {}: {verdict}", self.seed)];
        lines.extend(self.history.lines.iter().map(|(at, text)| format!("{at}  {text}")));
        lines.extend(self.violations.iter().map(|violation| format!("VIOLATED  {violation}")));
        let without: Vec<String> = self.without.iter().map(ToString::to_string).collect();
        let without = if without.is_empty() { String::new() } else { format!(" --without {}", without.join(",")) };
        let package = self.simulation.package;
        lines.push(format!("replay: cargo run -p {package} -- run --seeds {} --story{without}", self.seed));
        lines.join("\n")
    }

    /// How long it took after the last fault until everything worked again, in milliseconds.
    pub fn healing_ms(&self) -> Option<u64> {
        Some(self.history.healed?.ms() - self.history.peace?.ms())
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::{
        SIMULATION,
        clock::{Pulse, Time},
        host::Host,
    };

    #[test]
    fn a_panic_in_a_simulated_task_is_a_violation() {
        let trial = SIMULATION.judged(7, None, || {
            let mut host = Host::boot("s9", 7, Time(0), Pulse::default(), 0);
            host.spawn(async {
                tokio::time::sleep(std::time::Duration::from_millis(3)).await;
                panic!("of a task");
            });
            host.step(Time(0), Time(5_000));
            History::default()
        });
        let [Violation { invariant: "panics", what }] = &trial.violations[..] else { panic!("{:?}", trial.violations) };
        assert!(what.contains("of a task") && what.contains("0.003") && what.contains(" s9 "), "{what}");
    }

    #[test]
    fn faults_can_be_excluded_when_a_simulation_is_rerun() {
        let whole = SIMULATION.run(3, None);
        let faults = whole.history.faults.len();
        assert!(faults > 5, "only {faults}");
        assert_eq!(whole.without(&[]).history.lines, whole.history.lines);
        let calm = whole.without(&(0..faults).collect::<Vec<_>>());
        assert!(calm.coverage.faults.values().all(|times| *times == 0), "{}", calm.coverage);
        assert!(calm.story().contains("--story --without 0,1,2,"), "{}", calm.story());
    }

    #[test]
    fn a_panic_of_the_simulation_is_a_violation() {
        let trial = SIMULATION.judged(7, None, || panic!("of the world"));
        assert!(matches!(&trial.violations[..], [Violation { invariant: "panics", .. }]), "{:?}", trial.violations);
    }
}
