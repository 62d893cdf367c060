//! Runs a range of seeds in every simulator and scenario.

use std::{
    ops::Range,
    time::{SystemTime, UNIX_EPOCH},
};

use crate::steps::{self, Failed};

/// The scenarios of the cluster simulator, in the order of their seeds.
const SCENARIOS: [&str; 11] = [
    "faults and recovery",
    "catalogs",
    "transfers",
    "faulty nodes",
    "replays, seeks and gaps",
    "acknowledgements",
    "takeovers",
    "live feeds",
    "continuity",
    "gateways",
    "database failovers",
];
/// The further behaviours that are checked by the rules of the last scenario. They share the following seeds.
const BEHAVIOURS: [&str; 18] = [
    "lost fences",
    "restarted numbering",
    "odd positions",
    "short replays",
    "lost disks",
    "replaced nodes",
    "moves during a failover",
    "late channels",
    "silent connections",
    "refused subscriptions",
    "counters in records",
    "one connection per second",
    "vanishing packets",
    "quiet feeds",
    "repeated lines",
    "edits during an outage",
    "backfills",
    "hang-ups during moves",
];
const SEEDS_PER_BEHAVIOUR: u64 = 100_000;
/// The numbers of scenarios in the simulators of the stores.
const EMBEDDED_SCENARIOS: u64 = 4;
const JOURNAL_SCENARIOS: u64 = 3;
/// The number of consecutive seeds that select the same scenario.
const SEEDS_PER_SCENARIO: u64 = 1_000_000;
/// The number of seeds in the range `today`. The ranges repeat after more than five years.
const SEEDS_PER_DAY: u64 = 500;
const SIMULATORS: [&str; 4] = ["tenure-sim", "tenure-sim-embedded", "tenure-sim-journal", "tenure-sim-directors"];

/// Runs `seeds`, which is `FIRST..END` or `today`. Determinism is checked too, because a failing seed is useless if it
/// cannot be reproduced.
pub(crate) fn run(seeds: &str) -> Result<(), Failed> {
    let day = SystemTime::now().duration_since(UNIX_EPOCH).unwrap_or_default().as_secs() / 86_400;
    let Range { start, end } = parse(seeds, day).ok_or_else(|| {
        Failed(format!("{seeds:?} is neither `today` nor a range within 0..{SEEDS_PER_SCENARIO}, such as 200..400"))
    })?;
    let packages = SIMULATORS.map(|name| ["-p", name]).concat();
    steps::run("simulators", "cargo", &[&["build", "--release", "--locked"], &packages[..]].concat())?;

    let [cluster, embedded, journal, directors] =
        SIMULATORS.map(|name| format!("{}/{name}", steps::target_dir("release")));
    let up_to =
        |index: u64, end| format!("{}..{}", index * SEEDS_PER_SCENARIO + start, index * SEEDS_PER_SCENARIO + end);
    let mut results =
        vec![steps::run("regression seeds", &cluster, &["run", "--file", "sim/seeds.txt", "--seeds", "0"])];
    for (index, scenario) in (0..).zip(SCENARIOS) {
        let first_ten = up_to(index, end.min(start + 10));
        results.push(steps::run(&format!("determinism of {scenario}"), &cluster, &["twice", "--seeds", &first_ten]));
        results.push(steps::run(scenario, &cluster, &["run", "--seeds", &up_to(index, end)]));
    }
    for (index, behaviour) in (0..).zip(BEHAVIOURS) {
        let base = SCENARIOS.len() as u64 * SEEDS_PER_SCENARIO + index * SEEDS_PER_BEHAVIOUR;
        let first = start % SEEDS_PER_BEHAVIOUR;
        let seeds = format!("{}..{}", base + first, base + (first + end - start).min(SEEDS_PER_BEHAVIOUR));
        results.push(steps::run(behaviour, &cluster, &["run", "--seeds", &seeds]));
    }
    for (step, program, scenarios) in
        [("embedded store", &embedded, EMBEDDED_SCENARIOS), ("journal store", &journal, JOURNAL_SCENARIOS)]
    {
        results.extend((0..scenarios).map(|index| steps::run(step, program, &["run", "--seeds", &up_to(index, end)])));
    }
    results.push(steps::run("directors", &directors, &["--seeds", &up_to(0, end)]));
    steps::all(results)
}

fn parse(seeds: &str, day: u64) -> Option<Range<u64>> {
    if seeds == "today" {
        let start = day * SEEDS_PER_DAY % SEEDS_PER_SCENARIO;
        return Some(start..start + SEEDS_PER_DAY);
    }
    let (start, end) = seeds.split_once("..")?;
    Some(start.parse().ok()?..end.parse().ok()?).filter(|it| !it.is_empty() && it.end <= SEEDS_PER_SCENARIO)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn each_day_selects_a_different_range_of_seeds() {
        let days = [21_998, 21_999, 22_000].map(|day| parse("today", day).unwrap());
        assert_eq!(days, [999_000..999_500, 999_500..1_000_000, 0..500]);
    }

    #[test]
    fn a_seed_range_is_rejected_if_it_is_empty_or_spans_two_scenarios() {
        assert_eq!(["2..4", "4..4", "0..1000001", "7"].map(|seeds| parse(seeds, 0)), [Some(2..4), None, None, None]);
    }
}
