//! The invariants: rules that must hold under all faults.
//!
//! Each invariant is stated in one sentence. Each invariant that is checked event by event has its own file. It
//! receives all events of the run in order, and reports a violation when an event breaks its rule.

use std::fmt;

use crate::{event::Event, time::Time};

mod checkpoint_grows;
mod claims;
mod latecomers;
mod claims_are_fresh;
mod claims_are_own;
mod doubt_comes_in_time;
mod few_moves;
mod orphans_notice;
mod rooms_are_respected;
mod starts_are_paced;
mod verdicts_are_true;
mod writes_are_guarded;
mod epoch_grows;
mod fence_grows;
mod fence_before_reading;
mod gaps_are_true;
mod history_is_linear;
mod lost_is_final;
mod no_overlap;
mod nobody_gives_up;
mod one_office;
mod one_writer;
mod only_commits_are_acknowledged;
mod replays_are_exact;
mod seconds;
mod seconds_only_read;
mod session_outlives_validity;
mod settled_is_kept;
mod stopped_is_silent;
mod stops_are_answered;
mod stops_close_seconds;
mod tokens_are_for_the_living;
mod watch_is_whole;
mod moves_are_explained;
#[cfg(test)]
mod test_events;

pub use latecomers::excused_for;

/// A violation of an invariant.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Violation {
    /// The name of the violated invariant.
    pub rule: &'static str,
    /// A description of what went wrong.
    pub detail: String,
}

impl fmt::Display for Violation {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}: {}", self.rule, self.detail)
    }
}

/// The names and rules of the invariants that no single event can violate. Most are checked only at the end of a run.
pub const AT_THE_END: &[(&str, &str)] = &[
    ("exactly_once", "After peace every record of a feed that can be resumed is in the sink once, in order."),
    ("every_flow_runs", "After peace every flow runs within the bound, and people are told so."),
    ("plan_is_stable", "After peace there is nothing left to move."),
    ("suspicions_end", "After peace nobody who lives is suspected."),
    ("reasons_are_given", "At any time a flow that is to run and does not has a reason that people are told."),
    ("nothing_panics", "Nothing panics, whether or not somebody catches it."),
    (
        "removals_are_allowed",
        "A catalog removes a flow only after three reads and its time, within its share or approved.",
    ),
    ("bad_rows_touch_themselves", "No flow is made of a bad row, or of a read with too many of them."),
    ("people_are_heeded", "A catalog keeps what people said of a flow, and neither takes the other's flows."),
    ("rows_run", "Once the source tells the truth, exactly the rows run, as they stand there."),
    ("changes_go_in_waves", "A wrong port in every row reaches four flows, whoever reads."),
    ("at_rest_nothing_is_written", "Rows that stay as they are cause no commit."),
    ("secrets_stay_sealed", "No record holds a secret in clear."),
    ("faulty_nodes_give_back", "A node without a route to a sink is reported, and that sink's flows run elsewhere."),
    ("faulty_nodes_take_nothing", "Such a node is given no flow of that sink, and none at all if it starts that way."),
    ("repaired_nodes_are_fit", "When its route is back, the node is fit again."),
    ("shared_failures_move_nothing", "A database that is down for all nodes makes none unfit, and moves no flow."),
    ("suspend_always_fences", "A suspension raises the fence even if the flow was never placed."),
    ("everything_is_acknowledged", "Once the faults and the feeds have ended, every message is acknowledged."),
    ("live_records_are_kept", "A record that a surviving node or disk has received is stored, rejected or counted."),
    ("live_records_are_unique", "No record of a live feed is stored twice."),
    ("live_records_keep_order", "The records of one connection to a live feed are stored in order."),
    ("outages_are_harmless", "A sink outage closes no connection, rejects nothing, and drops nothing that has room."),
    ("drops_are_exact", "The nodes and the gap ledger report exactly the records that a full backlog has dropped."),
    ("backlogs_drain", "Once the faults and the feeds have ended, all backlogs and spools become empty."),
    ("covered_events_lose_nothing", "A flow with `continuity` loses no record in an event that its mode covers."),
    ("repeats_are_dropped", "A record that two connections deliver is neither stored twice nor needlessly rejected."),
    ("split_records_are_kept", "A second connection discards no record of an upstream that splits its records."),
    ("delayed_gaps_are_complete", "No record of a gap that is marked as delayed is lost."),
    ("losses_are_in_gaps", "Each lost record of a flow with `continuity` is in a gap that is not marked as delayed."),
    ("second_connections_are_bounded", "An upstream that allows one connection sees only a few second ones."),
    (
        "standbys_are_placed",
        "In a calm cluster, each standby is ready, in another zone, and within its node's capacity.",
    ),
    ("orders_match_assignments", "Exactly the holder and the second of a flow have an order, with its assignment."),
    ("received_records_are_kept", "A record that has reached a surviving node is stored or rejected."),
    (
        "missing_records_are_in_gaps",
        "Each missing record is in a gap that is `missing`, or `unknown` if no node knew it.",
    ),
    ("complete_gaps_lack_nothing", "No record of a gap that is `replayed` or `delayed` is missing."),
    ("backfills_are_complete", "A flow whose history has all records lacks none, and has no gap left to fill."),
    ("alarms_are_true", "The ledger counts no stored record as missing, and has no needless `unknown` gap."),
    ("duplicates_are_reported", "No record is stored twice without a warning."),
    ("stopped_is_not_served", "Once the stop of a pull transfer is confirmed, no server admits it until a resume."),
    ("gateways_serve", "Once the faults have ended, every server admits every running pull transfer."),
    ("gateways_confirm_stops", "The stop of a pull transfer is confirmed in time, even if one server is cut off."),
    ("replays_finish", "Once the faults have ended, a requested replay covers all of its records and is cleared."),
    ("seeks_are_exact", "After a seek, each record after the position is stored once more, and the seek is cleared."),
];

/// A rule that is checked against each event of a run.
pub trait Invariant: Send {
    /// Returns the name under which violations are reported.
    fn rule(&self) -> &'static str;

    /// Returns the rule as a human-readable sentence.
    fn sentence(&self) -> &'static str;

    /// Checks the event that has just happened.
    ///
    /// # Errors
    /// Returns a description of how the event violates the rule.
    fn check(&mut self, now: Time, event: &Event) -> Result<(), String>;
}

impl dyn Invariant {
    /// Checks the event that has just happened, and adds the invariant's name to any error.
    ///
    /// # Errors
    /// Returns the violation if the event breaks the rule.
    pub fn see(&mut self, now: Time, event: &Event) -> Result<(), Violation> {
        let rule = self.rule();
        self.check(now, event).map_err(|detail| Violation { rule, detail })
    }
}

/// Returns a new instance of every invariant that checks events.
pub fn all() -> Vec<Box<dyn Invariant>> {
    vec![
        Box::<epoch_grows::EpochGrows>::default(),
        Box::<tokens_are_for_the_living::TokensAreForTheLiving>::default(),
        Box::<one_office::OneOffice>::default(),
        Box::<fence_grows::FenceGrows>::default(),
        Box::<one_writer::OneWriter>::default(),
        Box::<history_is_linear::HistoryIsLinear>::default(),
        Box::<checkpoint_grows::CheckpointGrows>::default(),
        Box::<settled_is_kept::SettledIsKept>::default(),
        Box::<session_outlives_validity::SessionOutlivesValidity>::default(),
        Box::<no_overlap::NoOverlap>::default(),
        Box::<nobody_gives_up::NobodyGivesUp>::default(),
        Box::<fence_before_reading::FenceBeforeReading>::default(),
        Box::<lost_is_final::LostIsFinal>::default(),
        Box::<stopped_is_silent::StoppedIsSilent>::default(),
        Box::<watch_is_whole::WatchIsWhole>::default(),
        Box::<moves_are_explained::MovesAreExplained>::default(),
        Box::<claims_are_fresh::ClaimsAreFresh>::default(),
        Box::<claims_are_own::ClaimsAreOwn>::default(),
        Box::<doubt_comes_in_time::DoubtComesInTime>::default(),
        Box::<few_moves::FewMoves>::default(),
        Box::<orphans_notice::OrphansNotice>::default(),
        Box::<rooms_are_respected::RoomsAreRespected>::default(),
        Box::<starts_are_paced::StartsArePaced>::default(),
        Box::<verdicts_are_true::VerdictsAreTrue>::default(),
        Box::<writes_are_guarded::WritesAreGuarded>::default(),
        Box::<stops_are_answered::StopsAreAnswered>::default(),
        Box::<replays_are_exact::ReplaysAreExact>::default(),
        Box::<gaps_are_true::GapsAreTrue>::default(),
        Box::<only_commits_are_acknowledged::OnlyCommitsAreAcknowledged>::default(),
        Box::<seconds_only_read::SecondsOnlyRead>::default(),
        Box::<stops_close_seconds::StopsCloseSeconds>::default(),
    ]
}
