use super::*;
use crate::{
    fence::tests::fence,
    target::{DocumentedFlow, Sequence, TableRole},
};

/// An empty map, for tests in which no fence row records the table that its position refers to.
static NO_SUBJECTS: BTreeMap<String, String> = BTreeMap::new();

static NO_GAPS: BTreeMap<String, Vec<RecordedGap>> = BTreeMap::new();

/// An `origin` that a seek has set.
const AFTER_SEEK: i64 = 1_800_000_000_000;

fn table(per: Option<&str>, flows: &[&str]) -> CheckedTable {
    let known = |id: &&str| DocumentedFlow {
        id: (*id).to_owned(),
        params: vec![format!("feed-{id}"), "all".to_owned()],
        position: Some("n".to_owned()),
        about: "t /n".to_owned(),
        rises: true,
        resumes: true,
        has_position: true,
        skips: false,
        broker: None,
        role: TableRole::Only,
    };
    CheckedTable {
        name: "t".into(),
        sequence: Some(Sequence { column: "n".into(), pointer: Some("/seq".into()), gapless: true }),
        per: per.map(str::to_owned),
        flows: flows.iter().map(known).collect(),
    }
}

/// Builds a `Tally` from sequence numbers in ascending order.
pub(crate) fn tally(numbers: &[i64]) -> Tally {
    let mut tally = Tally::default();
    for same in numbers.chunk_by(|a, b| a == b) {
        let copies = same.len() as i64;
        tally.add(&Run { group: None, span: Some((same[0], same[0])), rows: copies, copies }, true);
    }
    tally
}

/// Returns a fence for flow `f` at the given position.
fn at(position: i64) -> Fences {
    [("f".to_owned(), Fence { position: Some(position.to_string()), ..fence("f", 1, 3) })].into()
}

fn judged(table: &CheckedTable, numbers: &[i64], fences: &Fences, rejected: RejectedRecords) -> Vec<Finding> {
    let tallies = [(None, tally(numbers))].into();
    let rejected = [("f".to_owned(), rejected)].into();
    CheckedRows {
        table,
        tallies: &tallies,
        fences,
        rejected: &rejected,
        has_other_writers: false,
        gaps: &NO_GAPS,
        about: &NO_SUBJECTS,
    }
    .judge()
}

fn found(numbers: &[i64], fences: &Fences, rejected: RejectedRecords) -> Vec<(&'static str, bool, String)> {
    let all = judged(&table(None, &["f"]), numbers, fences, rejected);
    all.into_iter().map(|f| (f.code, f.is_violation(), f.what)).collect()
}

fn kept(count: i64, numbers: &[i64]) -> RejectedRecords {
    RejectedRecords { numbers: numbers.to_vec(), ..RejectedRecords::counted(count, 0) }
}

/// Returns the rejected records that have these complete texts.
fn rejected_texts(texts: &[&str]) -> RejectedRecords {
    let (mut records, sequence) = (RejectedRecords::counted(texts.len() as i64, 0), table(None, &[]).sequence.unwrap());
    for text in texts {
        records.read(text.as_bytes(), text.len() as i64, &sequence);
    }
    records
}

/// Describes each finding by its kind, its code and its ranges.
fn outline(findings: &[Finding]) -> Vec<String> {
    let describe = |it: &Finding| {
        let note = if it.is_unchecked { "unchecked" } else { "note" };
        let kind = if it.is_violation() { "violation" } else { note };
        let ranges = it.ranges.iter().map(|&(first, last)| span(first, last));
        Vec::from_iter([kind.to_owned(), it.code.to_owned()].into_iter().chain(ranges)).join(" ")
    };
    findings.iter().map(describe).collect()
}

/// Checks a table that has one row for each number of each range in `stored`. The ledger has the flow's first start,
/// and then `gaps`, each written as `REASON BEFORE AFTER RECORDS` with `-` for NULL.
fn after_gaps(
    table: &CheckedTable,
    stored: &[(i64, i64)],
    (position, origin): (i64, i64),
    gaps: &[&str],
) -> Vec<String> {
    let mut numbers: Vec<i64> = stored.iter().flat_map(|&(first, last)| first..=last).collect();
    numbers.sort_unstable();
    let parse = |gap: &&str| {
        let mut words = gap.split(' ');
        RecordedGap::new(std::array::from_fn(|_| words.next().filter(|word| *word != "-").map(str::to_owned)))
    };
    let ledger: Vec<RecordedGap> = ["first_start - 1 -"].iter().chain(gaps).map(parse).collect();
    let mut fences = at(position);
    fences.get_mut("f").unwrap().origin = origin;
    let rows = CheckedRows {
        table,
        tallies: &[(None, tally(&numbers))].into(),
        fences: &fences,
        rejected: &BTreeMap::new(),
        gaps: &[("f".to_owned(), ledger)].into(),
        about: &NO_SUBJECTS,
        has_other_writers: false,
    };
    outline(&rows.judge())
}

#[test]
fn consecutive_rows_that_end_at_the_fence_position_pass_the_check() {
    assert_eq!(found(&[1, 2, 3], &at(3), kept(0, &[])), []);
    assert_eq!(found(&[901, 902], &at(902), kept(0, &[])), [], "older rows may have been deleted");
}

#[test]
fn missing_sequence_numbers_are_reported_with_their_ranges_and_count() {
    let what = "missing: 2, 5..6, 9 and 1 more hole (5 numbers)".to_owned();
    assert_eq!(found(&[1, 3, 4, 7, 8, 10, 12], &at(12), kept(0, &[])), [("hole", true, what)]);
}

#[test]
fn missing_sequence_numbers_are_reported_even_if_they_span_the_entire_i64_range() {
    let findings = found(&[i64::MIN, i64::MAX], &at(i64::MAX), kept(1, &[0]));
    assert_eq!(findings.iter().filter(|(code, violation, _)| *code == "hole" && *violation).count(), 1, "{findings:?}");
}

#[test]
fn a_rejected_record_does_not_count_as_a_missing_row() {
    let findings = found(&[1, 3, 4, 8], &at(8), kept(2, &[6, 2]));
    assert_eq!(findings[0], ("kept_aside", false, "2 numbers are missing here".to_owned()));
    assert_eq!(findings[1], ("hole", true, "missing: 5, 7 (2 numbers)".to_owned()));
    assert_eq!(found(&[1, 3], &at(3), kept(1, &[2])).len(), 1, "the hole is explained");
    assert!(found(&[1, 4], &at(4), kept(1_000, &[]))[0].1, "error messages explain nothing");
    assert!(!found(&[1, 4], &at(4), kept(100_000, &[]))[0].1, "older rejected records may have been deleted");
}

#[test]
fn a_rejected_record_without_a_sequence_number_does_not_explain_a_missing_row() {
    let holes = |rejected| outline(&judged(&table(None, &["f"]), &[1, 6], &at(6), rejected));
    assert_eq!(holes(rejected_texts(&["invalid api key"; 40])), ["violation hole 2..5"]);
    assert_eq!(holes(rejected_texts(&[r#"{"error":"invalid api key"}"#; 40])), ["violation hole 2..5"]);
    assert_eq!(
        holes(rejected_texts(&[r#"{"seq":2,"pri"#, "3,acme,4.5"])),
        ["unchecked hole 2..3", "violation hole 4..5"]
    );
    assert_eq!(holes(RejectedRecords { cut: 4, ..kept(4, &[]) }), ["unchecked hole 2..5"]);
    assert_eq!(holes(RejectedRecords { cut: 3, ..kept(3, &[]) }), ["violation hole 2..5"]);
}

#[test]
fn missing_rows_are_allowed_if_their_rejected_records_may_have_been_pruned() {
    let thousand: Vec<i64> = (6..1_006).collect();
    let is_violation = |numbers: &[i64]| {
        let findings = found(numbers, &at(*numbers.last().unwrap()), kept(1_000, &thousand));
        findings.iter().any(|(code, violation, _)| *code == "hole" && *violation)
    };
    assert!(!is_violation(&[1, 4, 1_006]), "2, 3 and 5 may have been rejected earlier");
    assert!(is_violation(&[1, 4, 1_006, 1_009]), "1007 and 1008 are newer than what is kept");
}

#[test]
fn duplicate_rows_are_reported_with_their_count_and_first_sequence_number() {
    let what = "3 duplicate rows, the first at 2".to_owned();
    assert_eq!(found(&[1, 2, 2, 2, 3, 3], &at(3), kept(0, &[])), [("duplicate", true, what)]);
}

#[test]
fn a_row_past_the_fence_position_is_a_violation() {
    let what = "the rows go up to 4, but the fence's position is 3".to_owned();
    assert_eq!(found(&[1, 2, 3, 4], &at(3), kept(0, &[])), [("past_the_fence", true, what)]);
}

#[test]
fn a_missing_last_row_is_a_violation_unless_its_record_was_rejected() {
    let what = "the rows end at 2, but the fence's position is 3".to_owned();
    assert_eq!(found(&[1, 2], &at(3), kept(0, &[])), [("short_of_the_fence", true, what)]);
    assert_eq!(found(&[1, 2], &at(3), kept(1, &[3])), []);
    assert!(found(&[1, 2], &at(3), kept(1, &[]))[0].1, "an unreadable record does not advance the position");
    assert!(
        !found(&[1, 2], &at(3), RejectedRecords { cut: 1, ..kept(1, &[]) })[0].1,
        "a rejected row may be truncated"
    );
}

#[test]
fn rows_missing_at_the_end_of_a_table_are_a_violation_unless_all_were_rejected() {
    let is_violation = |end: i64, rejected: RejectedRecords| {
        let findings = found(&[1, 2], &at(end), rejected);
        findings.iter().any(|(code, violation, _)| *code == "short_of_the_fence" && *violation)
    };
    assert!(is_violation(9, kept(1, &[9])), "3 to 8 are unaccounted for");
    assert!(is_violation(9, kept(7, &[9])), "records without a number explain nothing");
    assert!(!is_violation(4, rejected_texts(&["3,acme", "4,acme"])));
    assert!(!is_violation(5, kept(3, &[3, 4, 5])));
    let thousand = |first: i64| kept(1_000, &(first..first + 1_000).collect::<Vec<_>>());
    assert!(is_violation(2_000, thousand(3)), "deleted rejected records are older than these");
    assert!(!is_violation(2_000, thousand(1_001)), "3 to 1000 may have been rejected and deleted");
}

#[test]
fn a_feed_that_may_skip_sequence_numbers_passes_the_check_if_its_last_record_was_rejected() {
    let (mut derived, mut untold) = (table(None, &["f"]), table(None, &["f"]));
    derived.sequence.as_mut().unwrap().gapless = false;
    untold.flows[0].resumes = false;
    for table in [derived, untold] {
        assert_eq!(judged(&table, &[1, 2], &at(9), kept(1, &[9])), []);
        assert_eq!(weights(&judged(&table, &[1, 2], &at(9), kept(1, &[7]))), [("short_of_the_fence", true)]);
    }
}

/// Returns the findings for a table that has one row for each value in `groups`. The fence of flow `f` is at
/// `position`.
fn left(
    table: &CheckedTable,
    groups: &[&str],
    position: &str,
    rejected: RejectedRecords,
    about: Option<&str>,
) -> Vec<Finding> {
    let tallies = groups.iter().map(|group| (Some((*group).to_owned()), tally(&[1]))).collect();
    let mut fences = at(0);
    fences.get_mut("f").unwrap().position = Some(position.to_owned());
    fences.insert("g".to_owned(), Fence { position: Some("1".to_owned()), ..fence("g", 1, 1) });
    let rejected = [("f".to_owned(), rejected)].into();
    let about = about.map(|about| ("f".to_owned(), about.to_owned())).into_iter().collect();
    CheckedRows {
        table,
        tallies: &tallies,
        fences: &fences,
        rejected: &rejected,
        about: &about,
        has_other_writers: false,
        gaps: &NO_GAPS,
    }
    .judge()
}

#[test]
fn a_flow_with_a_position_but_no_rows_is_a_violation() {
    let table = table(Some("feed"), &["f", "g"]);
    let findings = left(&table, &["g"], "60", kept(0, &[]), None);
    assert_eq!(weights(&findings), [("short_of_the_fence", true)]);
    assert_eq!(
        (findings[0].flow.as_deref(), &*findings[0].what),
        (Some("f"), "the flow has no rows, but the fence's position is 60")
    );
    let alone = CheckedTable { per: None, ..table.clone() };
    assert_eq!(weights(&left(&alone, &[], "60", kept(0, &[]), None)), [("short_of_the_fence", true); 2]);
    assert_eq!(weights(&left(&table, &["g"], "x", kept(0, &[]), None)), [("short_of_the_fence", true)]);
}

#[test]
fn a_flow_whose_records_were_all_rejected_may_have_no_rows() {
    let table = table(Some("feed"), &["f", "g"]);
    let findings = |groups: &[&str], rejected, about| weights(&left(&table, groups, "60", rejected, about));
    assert_eq!(
        findings(&["g"], kept(3, &[58, 59, 60]), None),
        [("short_of_the_fence", false)],
        "every row was refused"
    );
    assert_eq!(
        findings(&["g"], kept(2, &[59, 60]), None),
        [("short_of_the_fence", true)],
        "three batches had at least three records"
    );
    assert_eq!(findings(&["g"], kept(3, &[58]), None), [("short_of_the_fence", true)], "but not the last");
    assert_eq!(findings(&["g"], kept(0, &[]), Some("t2 /n")), [], "it is a position in another table");
    assert_eq!(findings(&["g"], kept(0, &[]), Some("t /time")), [], "it is a time, not a number");
    assert_eq!(findings(&["g"], kept(0, &[]), Some("t /n")), [("short_of_the_fence", true)]);
    let findings = left(&table, &["x", "y"], "60", kept(0, &[]), None);
    let lost: Vec<&Finding> = findings.iter().filter(|finding| finding.code == "short_of_the_fence").collect();
    assert!(lost.len() == 1 && !lost[0].is_violation(), "--per may be the wrong column: {findings:?}");
}

#[test]
fn a_note_explains_why_rows_were_not_compared_with_the_fence_position() {
    let complete = table(Some("feed"), &["f", "g"]);
    let findings = |table: &CheckedTable, position: &str| {
        let found = left(table, &["f", "g"], position, kept(0, &[]), None);
        found.into_iter().map(|finding| (finding.code, finding.what, finding.remedy)).collect::<Vec<_>>()
    };
    let note = |flows: &str, why: &str| {
        ("not_compared", format!("rows were not compared with the fence's position: {flows}"), why.to_owned())
    };
    assert_eq!(findings(&complete, "1"), []);
    assert_eq!(findings(&complete, "x"), [note("f", "only integer positions can be compared")]);
    let mut other = complete.clone();
    other.sequence.as_mut().unwrap().column = "m".into();
    assert_eq!(
        findings(&other, "1"),
        [note("f, g", "--sequence names a different column than the position; also run the check without it")]
    );
    let different = CheckedTable { sequence: None, ..complete.clone() };
    assert_eq!(
        findings(&different, "1"),
        [note("f, g", "the table's flows keep their positions in different columns")]
    );
    let mut nowhere = complete;
    nowhere.flows.iter_mut().for_each(|known| known.position = None);
    assert_eq!(findings(&nowhere, "1"), [note("f, g", "no column holds the position")]);
}

#[test]
fn duplicates_after_a_position_reset_cannot_be_checked_without_the_gap_ledger() {
    let mut fences = at(2);
    fences.get_mut("f").unwrap().origin = 8;
    let findings = judged(&table(None, &["f"]), &[1, 1, 2, 2, 3], &fences, kept(0, &[]));
    assert_eq!(outline(&findings), ["unchecked duplicate 1..2", "unchecked past_the_fence"]);
}

#[test]
fn duplicate_rows_caused_by_a_backward_seek_are_not_a_violation() {
    let table = table(None, &["f"]);
    for gap in ["seek 155 51 replayed", "seek 155 51 unknown"] {
        let check = |stored: &[(i64, i64)], position: i64| after_gaps(&table, stored, (position, AFTER_SEEK), &[gap]);
        assert_eq!(check(&[(1, 155), (51, 600)], 600), ["note duplicate 51..155"]);
        assert_eq!(
            check(&[(1, 155), (51, 600), (50, 50), (60, 61), (500, 520)], 600),
            ["violation duplicate 50 60..61 500..520", "note duplicate 51..155"]
        );
        assert_eq!(check(&[(1, 155), (51, 70)], 70), ["note duplicate 51..70", "note past_the_fence"]);
        assert_eq!(
            check(&[(1, 156), (51, 71)], 70),
            ["violation duplicate 71", "note duplicate 51..70", "violation past_the_fence"]
        );
    }
}

#[test]
fn rows_skipped_by_a_forward_seek_are_not_a_violation() {
    let table = table(None, &["f"]);
    let check = |stored: &[(i64, i64)], gaps: &[&str]| after_gaps(&table, stored, (30, AFTER_SEEK), gaps);
    assert_eq!(check(&[(1, 9), (21, 30)], &["seek 10 21 missing"]), ["note hole 11..20", "violation hole 10"]);
    assert_eq!(check(&[(1, 10), (21, 30)], &["source_closed 10 21 missing"]), ["violation hole 11..20"]);
    assert_eq!(
        check(&[(1, 10), (21, 25), (17, 30), (18, 18)], &["seek 10 21 missing", "seek 25 16 replayed"]),
        ["violation duplicate 18", "note duplicate 21..25", "note hole 11..15", "violation hole 16"]
    );
    assert_eq!(check(&[(1, 10)], &["seek 10 - -"]), ["unchecked short_of_the_fence"]);
}

#[test]
fn duplicate_rows_caused_by_a_flow_update_are_a_violation() {
    let table = table(None, &["f"]);
    let check = |origin: i64, gap: &str| after_gaps(&table, &[(1, 20), (1, 30)], (30, origin), &[gap]);
    assert_eq!(check(1, "updated 20 1 replayed"), ["violation duplicate 1..20"]);
    assert_eq!(check(1, "suspended 20 1 replayed"), ["violation duplicate 1..20"]);
    for gap in ["updated 20 1 replayed", "suspended 20 1 replayed", "source_closed 20 1 replayed"] {
        assert_eq!(check(AFTER_SEEK, gap), ["unchecked duplicate 1..20"], "a seek may be in the gap {gap}");
    }
}

#[test]
fn duplicates_are_reported_as_unchecked_if_the_range_of_a_seek_is_unknown() {
    let mut table = table(None, &["f"]);
    let check = |table: &CheckedTable, gaps: &[&str]| after_gaps(table, &[(1, 30), (11, 21)], (30, AFTER_SEEK), gaps);
    assert_eq!(check(&table, &["seek 20 - unknown"]), ["violation duplicate 21", "unchecked duplicate 11..20"]);
    assert_eq!(check(&table, &[]), ["unchecked duplicate 11..21"], "the ledger has lost the seek");
    table.flows[0].position = Some("time".to_owned());
    assert_eq!(check(&table, &["seek 20 11 replayed"]), ["unchecked duplicate 11..21", "unchecked not_compared"]);
}

/// Returns each finding's code and whether it is a violation.
fn weights(found: &[Finding]) -> Vec<(&'static str, bool)> {
    found.iter().map(|finding| (finding.code, finding.is_violation())).collect()
}

#[test]
fn duplicates_are_not_a_violation_if_positions_are_unordered() {
    let mut table = table(None, &["f"]);
    table.flows[0].rises = false;
    let findings = judged(&table, &[1, 2, 2, 3, 5], &at(3), kept(0, &[]));
    assert_eq!(weights(&findings), [("duplicate", false), ("hole", true), ("past_the_fence", false)]);
    assert!(findings[0].remedy.contains("order: increasing"), "{}", findings[0]);
    let lost = judged(&table, &[1, 2], &at(3), kept(0, &[]));
    assert_eq!(weights(&lost), [("short_of_the_fence", true)], "the row of the position was there once");
}

#[test]
fn missing_rows_are_not_a_violation_if_the_feed_has_no_positions() {
    let mut table = table(None, &["f"]);
    let known = &mut table.flows[0];
    (known.position, known.rises, known.resumes, known.has_position) = (None, false, false, false);
    let fences = [("f".to_owned(), Fence { position: None, ..fence("f", 1, 3) })].into();
    assert_eq!(weights(&judged(&table, &[1, 2, 5], &fences, kept(0, &[]))), [("hole", false)]);
}

#[test]
fn a_fence_without_a_position_is_a_violation_if_the_flow_has_stored_rows() {
    for position in [None, Some(String::new())] {
        let fences = [("f".to_owned(), Fence { position, seq: 9, ..fence("f", 1, 3) })].into();
        assert_eq!(weights(&judged(&table(None, &["f"]), &[1, 2], &fences, kept(0, &[]))), [("no_position", true)]);
    }
}

#[test]
fn the_sequence_column_is_checked_for_missing_and_duplicate_rows_even_without_flow_documents() {
    let findings = judged(&table(None, &[]), &[1, 1, 3], &at(3), kept(0, &[]));
    assert_eq!(weights(&findings), [("duplicate", true), ("hole", true)]);
}

#[test]
fn rows_that_a_flow_left_in_a_previous_table_are_not_compared_with_the_fence_position() {
    let (table, rejected) = (table(Some("feed"), &["g"]), BTreeMap::new());
    let tallies = [(Some("f".to_owned()), tally(&[1, 2, 5]))].into();
    let rows = CheckedRows {
        table: &table,
        tallies: &tallies,
        fences: &at(1000),
        rejected: &rejected,
        has_other_writers: true,
        gaps: &NO_GAPS,
        about: &NO_SUBJECTS,
    };
    assert_eq!(weights(&rows.judge()), [("hole", false)], "no document covers these rows");
}

#[test]
fn rows_of_a_flow_without_a_fence_row_are_a_violation() {
    let findings = found(&[1], &Fences::new(), kept(0, &[]));
    assert_eq!((findings[0].0, findings[0].1), ("no_fence_row", true));
}

#[test]
fn rows_without_an_integer_in_the_sequence_column_are_reported() {
    let mut tallies = Tallies::new();
    let run = Run { rows: 2, ..Run::default() };
    tallies.entry(None).or_default().add(&run, true);
    let (table, rejected) = (table(None, &["f"]), BTreeMap::new());
    let rows = CheckedRows {
        table: &table,
        tallies: &tallies,
        fences: &at(3),
        rejected: &rejected,
        has_other_writers: false,
        gaps: &NO_GAPS,
        about: &NO_SUBJECTS,
    };
    assert_eq!(rows.judge()[0].what, "2 rows without an integer value");
    let mut derived = table.clone();
    derived.sequence.as_mut().unwrap().gapless = false;
    let findings = CheckedRows { table: &derived, ..rows }.judge();
    assert_eq!(weights(&findings), [("not_compared", false)], "positions need not be numbers");
}

#[test]
fn rows_in_a_shared_table_are_matched_to_flows_by_flow_id_or_parameter_value() {
    let (table, rejected) = (table(Some("feed"), &["f", "g"]), BTreeMap::new());
    let names = ["f", "feed-g", "h", "all", "x"].map(|name| Some(name.to_owned()));
    let tallies: Tallies = names.into_iter().chain([None]).map(|name| (name, tally(&[1, 2, 3]))).collect();
    let mut fences = at(3);
    fences.extend(["g", "h"].map(|flow| (flow.to_owned(), fence(flow, 1, 1))));
    let rows = CheckedRows {
        table: &table,
        tallies: &tallies,
        fences: &fences,
        rejected: &rejected,
        has_other_writers: true,
        gaps: &NO_GAPS,
        about: &NO_SUBJECTS,
    };
    let of = |name| rows.flow_of(Some(name));
    assert_eq!([of("f"), of("feed-g"), of("h"), of("all"), of("x")], [Some("f"), Some("g"), Some("h"), None, None]);
    let nobodys = rows.judge().into_iter().filter(|f| f.code == "rows_of_no_flow").count();
    assert_eq!(nobodys, 2, "one note for all and x, and one for the rows without a name");
}

#[test]
fn the_rejected_records_of_another_flow_do_not_explain_missing_rows() {
    let (table, fences) = (table(Some("feed"), &[]), at(5));
    let tallies = [(Some("feed-g".to_owned()), tally(&[1, 3, 5]))].into();
    let rejected = [("f".to_owned(), kept(2, &[2, 4]))].into();
    let (table, tallies, fences, rejected) = (&table, &tallies, &fences, &rejected);
    let rows =
        CheckedRows { table, tallies, fences, rejected, has_other_writers: true, gaps: &NO_GAPS, about: &NO_SUBJECTS };
    assert!(rows.judge().iter().find(|finding| finding.code == "hole").unwrap().is_violation());
}

#[test]
fn duplicates_in_a_shared_table_are_not_a_violation_if_rows_cannot_be_matched_to_flows() {
    let rejected = BTreeMap::new();
    let tallies = [(None, tally(&[1, 1, 9]))].into();
    let two = table(None, &["f", "g"]);
    let rows = CheckedRows {
        table: &two,
        tallies: &tallies,
        fences: &at(3),
        rejected: &rejected,
        has_other_writers: false,
        gaps: &NO_GAPS,
        about: &NO_SUBJECTS,
    };
    assert_eq!(rows.judge().iter().map(|f| f.code).collect::<Vec<_>>(), ["shared_table"]);
    let mut one = table(None, &["f"]);
    let rows = CheckedRows {
        table: &one,
        tallies: &tallies,
        fences: &at(3),
        rejected: &rejected,
        has_other_writers: true,
        gaps: &NO_GAPS,
        about: &NO_SUBJECTS,
    };
    assert_eq!(weights(&rows.judge()), [("duplicate", false), ("hole", false), ("shared_table", false)]);
    one.sequence.as_mut().unwrap().gapless = false;
    let rows = CheckedRows {
        table: &one,
        tallies: &tallies,
        fences: &at(3),
        rejected: &rejected,
        has_other_writers: true,
        gaps: &NO_GAPS,
        about: &NO_SUBJECTS,
    };
    assert_eq!(rows.judge().iter().map(|f| f.code).collect::<Vec<_>>(), ["shared_table"]);
}

#[test]
fn the_sequence_number_of_a_rejected_record_is_read_by_column_name_or_json_pointer() {
    assert_eq!(rejected_texts(&[r#"{"n":7}"#, r#"{"seq":"8"}"#, "{\"seq\":", "9"]).numbers, [7, 8]);
}
