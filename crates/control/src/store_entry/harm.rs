//! The ways in which a change of a catalog can harm its flows.

use std::{fmt, str::FromStr};

use serde::{Deserialize, Serialize};
use tenure_document::{id::FlowId, parse_error::ParseError};

/// A way in which a changed flow no longer stores what it stored before.
#[derive(Clone, PartialEq, Eq, PartialOrd, Ord, Debug, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Harm {
    /// The flow writes to another table. No record can show whether that table is the right one.
    OtherTable,
    /// The flow takes its positions from another field or topic, so it reads its feed again.
    OtherPosition,
    /// The flow may lose or repeat records in a move, in a way that it did not before.
    WeakerGuarantee,
    /// No node has the labels that the flow requires, so it cannot fail over.
    NoEligibleNode,
    /// The flow used to resume its feed without a loss, and has lost records since the change.
    LostRecords,
    /// The flow has stored records from before the position at which it resumed.
    PositionWentBack,
    /// A column used to have recent times, and now has only times that are more than a year from the clock.
    TimeJump,
    /// The flow rejects a much larger share of its records.
    Rejections,
    /// This column used to have values, and has none now or is no longer listed. In an approval, an empty name stands
    /// for every column.
    EmptyColumn(String),
    /// The flow filters out a much larger share of its records.
    Filtered,
    /// The flow stores no records, or far fewer.
    FewerRecords,
    /// The flow is not running.
    Down,
}

impl Harm {
    /// Stands for every empty column in an approval.
    pub(crate) const ANY_EMPTY_COLUMN: Harm = Harm::EmptyColumn(String::new());
    /// The harms that a user can accept in advance.
    const ACCEPTABLE: [Harm; 11] = [
        Harm::OtherTable,
        Harm::OtherPosition,
        Harm::WeakerGuarantee,
        Harm::NoEligibleNode,
        Harm::LostRecords,
        Harm::PositionWentBack,
        Harm::TimeJump,
        Harm::Rejections,
        Harm::ANY_EMPTY_COLUMN,
        Harm::Filtered,
        Harm::FewerRecords,
    ];

    /// Returns the name that the API uses for this kind of harm.
    pub fn code(&self) -> &'static str {
        match self {
            Harm::OtherTable => "other_table",
            Harm::OtherPosition => "other_position",
            Harm::WeakerGuarantee => "weaker_guarantee",
            Harm::NoEligibleNode => "no_eligible_node",
            Harm::LostRecords => "lost_records",
            Harm::PositionWentBack => "position_went_back",
            Harm::TimeJump => "time_jump",
            Harm::Rejections => "rejections",
            Harm::EmptyColumn(_) => "empty_column",
            Harm::Filtered => "filtered",
            Harm::FewerRecords => "fewer_records",
            Harm::Down => "down",
        }
    }

    /// Returns the value of `--accept` that approves exactly this harm.
    pub fn argument(&self) -> String {
        match self {
            Harm::EmptyColumn(name) if !name.is_empty() => format!("{}:{name}", self.code()),
            _ => self.code().to_owned(),
        }
    }

    /// True if an approval of `self` also approves `harm`. A stricter filter also means fewer records, and a weaker
    /// guarantee means losses.
    pub fn covers(&self, harm: &Harm) -> bool {
        match (self, harm) {
            (Harm::EmptyColumn(name), Harm::EmptyColumn(_)) if name.is_empty() => true,
            (Harm::Filtered, Harm::FewerRecords) | (Harm::WeakerGuarantee, Harm::LostRecords) => true,
            _ => self == harm,
        }
    }

    /// True if the harm is attributed to the change. A feed may also go quiet on its own, and it then sends only
    /// heartbeats, which are filtered out.
    pub(crate) fn is_due_to_change(&self) -> bool {
        !matches!(self, Harm::Filtered | Harm::FewerRecords)
    }
}

impl FromStr for Harm {
    type Err = ParseError;

    /// Reads a value of `--accept`.
    fn from_str(text: &str) -> Result<Harm, ParseError> {
        let (code, column) = text.trim().split_once(':').map_or((text.trim(), None), |(code, name)| (code, Some(name)));
        let code = code.to_ascii_lowercase().replace('-', "_");
        match (Harm::ACCEPTABLE.into_iter().find(|harm| harm.code() == code), column) {
            (Some(harm), None) => Ok(harm),
            (Some(Harm::EmptyColumn(_)), Some(name)) if !name.is_empty() => Ok(Harm::EmptyColumn(name.to_owned())),
            _ => {
                let codes = Harm::ACCEPTABLE.each_ref().map(Harm::code).join(", ");
                Err(ParseError(format!(
                    "{text:?} is not a harm that can be accepted; use one of {codes}, or empty_column:NAME"
                )))
            }
        }
    }
}

/// The flows that have the same harm. It is displayed as a clause, such as `4 flows are not running`.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
#[serde(from = "StoredHarmedFlows")]
pub struct HarmedFlows {
    /// The harm.
    pub harm: Harm,
    /// The number of flows.
    pub count: usize,
    /// The first of the flows.
    pub example: FlowId,
}

/// [`HarmedFlows`] as any release has stored it.
#[derive(Deserialize)]
struct StoredHarmedFlows {
    harm: Harm,
    count: usize,
    example: FlowId,
    /// Release 0.5.0 stored some harms here, and a similar one in `harm`.
    exact: Option<Harm>,
}

impl From<StoredHarmedFlows> for HarmedFlows {
    fn from(StoredHarmedFlows { harm, count, example, exact }: StoredHarmedFlows) -> HarmedFlows {
        HarmedFlows { harm: exact.unwrap_or(harm), count, example }
    }
}

impl HarmedFlows {
    /// Joins the clauses of a wave's harms.
    pub fn summary(harms: &[HarmedFlows]) -> String {
        Vec::from_iter(harms.iter().map(ToString::to_string)).join("; ")
    }

    /// Describes what an edit does to the flows, before any record has shown its effect.
    pub fn as_effect(&self) -> String {
        let effect = match &self.harm {
            Harm::OtherTable => "another table",
            Harm::OtherPosition => "another position, so records may be stored twice",
            Harm::WeakerGuarantee => "a weaker guarantee, so records may be lost or stored twice",
            Harm::NoEligibleNode => "a placement that no node satisfies, which prevents a failover",
            Harm::EmptyColumn(name) => return format!("removes the column {name} from {}", self.flows()),
            Harm::Filtered => "another filter",
            Harm::LostRecords
            | Harm::PositionWentBack
            | Harm::TimeJump
            | Harm::Rejections
            | Harm::FewerRecords
            | Harm::Down => self.harm.code(),
        };
        format!("gives {} {effect}", self.flows())
    }

    fn flows(&self) -> String {
        format!("{} flow{}", self.count, if self.count == 1 { "" } else { "s" })
    }
}

impl fmt::Display for HarmedFlows {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let (flows, (s, are, have)) =
            (self.flows(), if self.count == 1 { ("s", "is", "has") } else { ("", "are", "have") });
        match &self.harm {
            Harm::OtherTable => write!(f, "{flows} now write{s} to another table"),
            Harm::OtherPosition => write!(f, "{flows} now use{s} another position, and may store records twice"),
            Harm::WeakerGuarantee => write!(f, "{flows} now {have} a weaker guarantee, and may lose or repeat records"),
            Harm::NoEligibleNode => write!(f, "{flows} now require{s} labels that no node has, and cannot fail over"),
            Harm::LostRecords => write!(f, "{flows} {have} lost records"),
            Harm::PositionWentBack => {
                write!(f, "{flows} {have} gone back to an earlier position, and may store records twice")
            }
            Harm::TimeJump => write!(f, "{flows} now store{s} times that are more than a year from today"),
            Harm::Rejections => write!(f, "{flows} reject{s} far more records than before"),
            Harm::EmptyColumn(name) => write!(f, "{flows} no longer fill{s} the column {name}"),
            Harm::Filtered => write!(f, "{flows} filter{s} out far more records than before"),
            Harm::FewerRecords => write!(f, "{flows} store{s} no records, or far fewer than before"),
            Harm::Down => write!(f, "{flows} {are} not running"),
        }
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn a_harm_is_accepted_by_its_code_and_a_column_also_by_its_name() {
        let price = Harm::EmptyColumn("price".to_owned());
        for harm in Harm::ACCEPTABLE.into_iter().chain([price.clone()]) {
            assert_eq!(harm.argument().parse(), Ok(harm));
        }
        let covers = |text: &str| text.parse::<Harm>().map(|accepted| accepted.covers(&price)).ok();
        let texts = ["Empty-Column", "empty_column:price", "empty_column:size", "down", "filtered:price"];
        assert_eq!(texts.map(covers), [Some(true), Some(true), Some(false), None, None]);
    }

    #[test]
    fn a_harm_that_version_0_5_0_stored_with_a_substitute_is_read_exactly() {
        let stored = json!({ "harm": "down", "count": 2, "example": "a", "exact": "no_eligible_node" });
        let flows: HarmedFlows = serde_json::from_value(stored).unwrap();
        assert_eq!(json!(flows), json!({ "harm": "no_eligible_node", "count": 2, "example": "a" }));
    }
}
