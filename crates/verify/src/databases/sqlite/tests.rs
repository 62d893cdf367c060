//! A property test that damages a SQLite table at random, and compares the findings with a model.
//!
//! The model counts what happens to each single number. It never reads the ledger or the rejected records, and uses no
//! ranges, so it shares no logic with the checks.

use std::{
    collections::{BTreeMap, BTreeSet},
    time::Duration,
};

use rusqlite::{Connection, params};
use tenure_document::moment::Rng;

use super::File;
use crate::{
    finding::Finding,
    moment::judge,
    target::{CheckedSink, Claims, tests::specs},
};

const SEEDS: u64 = 300;
const FLOWS: [&str; 3] = ["a", "b", "c"];
/// The feed's first number. Its record is always stored, because no check can detect a loss before the first row.
const FIRST: i64 = 1_000;
const TABLES: &str = "PRAGMA synchronous = off; BEGIN;
    CREATE TABLE t (feed, n);
    CREATE TABLE tenure_flow_fence (flow, lineage, epoch, attempt, holder, seq, nonce, position, origin, about, at);
    CREATE TABLE tenure_rejected (flow, error, raw, length);
    CREATE TABLE tenure_gaps (flow, lineage, epoch, attempt, seq, part,
        reason, position_before, position_after, records)";

/// What has happened to the record with one number.
#[derive(Clone, Copy, Default)]
struct RecordHistory {
    /// How often the feed has sent the record.
    sent: i64,
    rows: i64,
    is_rejected: bool,
    /// Whether the record was rejected in a form that cannot be parsed.
    is_garbled: bool,
    /// Whether the flow first passed the number with a seek.
    is_skipped: bool,
}

/// The damage in one flow's rows.
#[derive(PartialEq, Debug, Default)]
struct Damage {
    missing: BTreeSet<i64>,
    /// The holes that are neither explained nor a violation.
    unchecked: BTreeSet<i64>,
    duplicated: BTreeSet<i64>,
    duplicate_rows: i64,
    is_past_the_fence: bool,
}

/// A flow that writes to the sink as Tenure would, and remembers what happened.
struct ModelFlow<'d> {
    id: &'static str,
    db: &'d Connection,
    rng: Rng,
    records: BTreeMap<i64, RecordHistory>,
    position: i64,
    highest: i64,
    gaps: i64,
    has_seek: bool,
}

impl<'d> ModelFlow<'d> {
    fn run(id: &'static str, db: &'d Connection, rng: Rng) -> ModelFlow<'d> {
        let records = BTreeMap::from([(FIRST, RecordHistory { sent: 1, ..RecordHistory::default() })]);
        let mut flow = ModelFlow { id, db, rng, records, position: FIRST, highest: FIRST, gaps: 0, has_seek: false };
        flow.record_gap("first_start", None, None);
        flow.insert(FIRST);
        flow.read();
        for _ in 0..flow.below(8) {
            flow.interrupt();
            flow.read();
        }
        for _ in 0..flow.below(4) {
            flow.damage();
        }
        let origin: i64 = if flow.has_seek { 1_800_000_000_000 } else { 0 };
        let fence = "INSERT INTO tenure_flow_fence VALUES (?, 7, 1, 0, ?, 1, 1, ?, ?, NULL, datetime('now'))";
        db.execute(fence, params![id, "0".repeat(32), flow.position.to_string(), origin]).unwrap();
        flow
    }

    fn below(&mut self, limit: i64) -> i64 {
        self.rng.below(limit as u64) as i64
    }

    fn record(&mut self, number: i64) -> &mut RecordHistory {
        self.records.entry(number).or_default()
    }

    fn insert(&mut self, number: i64) {
        self.record(number).rows += 1;
        self.db.execute("INSERT INTO t VALUES (?, ?)", params![self.id, number]).unwrap();
    }

    fn reject(&self, raw: &str) {
        let sql = "INSERT INTO tenure_rejected VALUES (?, 'bad', ?, ?)";
        self.db.execute(sql, params![self.id, raw, raw.len() as i64]).unwrap();
    }

    /// Adds a gap to the ledger, after which the feed continues with the record that follows `self.position`.
    fn record_gap(&mut self, reason: &str, before: Option<i64>, records: Option<&str>) {
        let (before, after) = (before.map(|it| it.to_string()), (self.position + 1).to_string());
        let sql = "INSERT INTO tenure_gaps VALUES (?, 7, 1, ?, 0, 0, ?, ?, ?, ?)";
        self.db.execute(sql, params![self.id, self.gaps, reason, before, after, records]).unwrap();
        self.gaps += 1;
    }

    /// Reads at least one record.
    fn read(&mut self) {
        for _ in 0..=self.below(20) {
            self.position += 1;
            let number = self.position;
            self.record(number).sent += 1;
            match self.below(20) {
                0 => {
                    self.reject(&format!(r#"{{"n":{number}}}"#));
                    self.record(number).is_rejected = true;
                }
                1 => {
                    self.reject(&format!(r#"{{"n":{number},"pri"#));
                    self.record(number).is_garbled = true;
                }
                _ => self.insert(number),
            }
        }
        self.highest = self.highest.max(self.position);
    }

    fn interrupt(&mut self) {
        let before = self.position;
        let (reason, records) = match self.below(6) {
            0..=2 => {
                self.position = FIRST - 1 + self.below(before - FIRST + 1);
                self.has_seek = true;
                ("seek", "replayed")
            }
            3 => {
                self.position = before + 1 + self.below(15);
                self.has_seek = true;
                for number in self.highest + 1..=self.position {
                    self.record(number).is_skipped = true;
                }
                ("seek", "missing")
            }
            // The upstream loses records.
            4 => {
                self.position = before + 1 + self.below(5);
                ("source_closed", "missing")
            }
            _ => {
                for _ in 0..self.below(40) {
                    self.reject("invalid api key");
                }
                ("source_closed", "replayed")
            }
        };
        self.record_gap(reason, Some(before), Some(records));
    }

    /// Deletes the rows of some consecutive numbers, or adds one row for each.
    fn damage(&mut self) {
        let first = FIRST + 1 + self.below(self.highest - FIRST + 2);
        let (last, is_deletion) = (first + self.below(8), self.below(2) == 0);
        for number in first..=last {
            if is_deletion {
                self.record(number).rows = 0;
                self.db.execute("DELETE FROM t WHERE feed = ? AND n = ?", params![self.id, number]).unwrap();
            } else {
                self.insert(number);
            }
        }
    }

    fn unexplained_damage(&self) -> Damage {
        let last_row = self.records.iter().filter(|(_, it)| it.rows > 0).map(|(number, _)| *number).max().unwrap();
        let mut damage = Damage { is_past_the_fence: last_row > self.highest, ..Damage::default() };
        for number in FIRST..=last_row.max(self.position) {
            let record = self.records.get(&number).copied().unwrap_or_default();
            let surplus = record.rows - record.sent.max(1);
            if surplus > 0 {
                damage.duplicated.insert(number);
                damage.duplicate_rows += surplus;
            }
            let is_explained = record.is_rejected || record.is_skipped && record.sent == 0;
            if record.rows > 0 || is_explained {
                continue;
            }
            if !record.is_garbled {
                damage.missing.insert(number);
            } else if number < last_row {
                damage.unchecked.insert(number);
            }
        }
        damage
    }
}

/// Collects the damage that the findings report for one flow.
fn reported_damage(findings: &[Finding], flow: &str, seed: u64) -> Damage {
    let mut damage = Damage::default();
    for finding in findings.iter().filter(|it| it.flow.as_deref() == Some(flow)) {
        let numbers = finding.ranges.iter().flat_map(|&(first, last)| first..=last);
        match (finding.code, finding.is_violation(), finding.is_unchecked) {
            ("hole" | "short_of_the_fence", true, _) => damage.missing.extend(numbers),
            ("hole", false, true) => damage.unchecked.extend(numbers),
            ("duplicate", true, _) => {
                damage.duplicated.extend(numbers);
                damage.duplicate_rows += finding.what.split(' ').next().unwrap().parse::<i64>().unwrap();
            }
            ("past_the_fence", true, _) => damage.is_past_the_fence = true,
            ("short_of_the_fence", false, true) | (_, false, false) => (),
            _ => panic!("seed {seed}: unexpected finding: {finding}"),
        }
    }
    damage
}

/// Prints the seed if the test panics, wherever that happens.
struct SeedPrinter(u64);

impl Drop for SeedPrinter {
    fn drop(&mut self) {
        if std::thread::panicking() {
            eprintln!("the failing seed is {}", self.0);
        }
    }
}

#[test]
fn verify_reports_exactly_the_expected_violations_in_a_randomly_damaged_table() {
    let document = |id: &str| {
        format!(
            "id: {id}\nsource: {{ tcp: {{ address: \"h:1\", hello: \"FROM {{position}}\" }} }}\n\
             codec: {{ ndjson: {{ position: {{ at: /n, order: increasing }} }} }}\n\
             sink: {{ sqlite: {{ path: f.db, table: t, columns: {{ feed: /feed, n: /n }} }} }}\n---\n"
        )
    };
    let documents = specs(&FLOWS.map(document).concat());
    let target = |sequence: Option<&str>| {
        let claims = Claims { sequence: sequence.map(str::to_owned), per: Some("feed".to_owned()), table: None };
        CheckedSink::of(&documents, &claims).remove(0)
    };
    let (with_sequence, without_sequence) = (target(Some("n")), target(None));
    let (mut intact, mut damaged) = (0, 0);
    for seed in 0..SEEDS {
        let _printer = SeedPrinter(seed);
        let file = tempfile::NamedTempFile::new().unwrap();
        let db = Connection::open(file.path()).unwrap();
        db.execute_batch(TABLES).unwrap();
        let flows = FLOWS.map(|id| ModelFlow::run(id, &db, Rng::from_seed(seed).fork(id)));
        db.execute_batch("COMMIT").unwrap();

        let sink = File::open(file.path().to_str().unwrap(), Duration::from_secs(60)).unwrap();
        let check = |target: &CheckedSink| judge(target, &sink.read_facts(target).unwrap(), None).findings;
        let (all, basic) = (check(&with_sequence), check(&without_sequence));
        assert!(all.iter().all(|it| it.flow.is_some()), "seed {seed}: {all:#?}");
        for flow in &flows {
            let expected = flow.unexplained_damage();
            assert_eq!(reported_damage(&all, flow.id, seed), expected, "seed {seed}, flow {}: {all:#?}", flow.id);
            // Without `--sequence`, another query finds the same duplicates.
            let Damage { duplicated, duplicate_rows, .. } = reported_damage(&basic, flow.id, seed);
            assert_eq!((&duplicated, duplicate_rows), (&expected.duplicated, expected.duplicate_rows), "seed {seed}");
            if expected == Damage::default() {
                intact += 1;
            } else {
                damaged += 1;
            }
        }
    }
    assert!(intact >= 20 && damaged >= 200, "the seeds cover {intact} intact and {damaged} damaged flows");
}
