//! Decides where a flow resumes when the scope of its position changes.

use serde::{Deserialize, Serialize};

use super::{MQTT_FIELD, overlap, remainder, split, tables_in};

/// Maximum number of former positions of one flow. The oldest is forgotten first.
pub const MAX_FORMER_POSITIONS: usize = 8;
/// Maximum size of a flow's former positions as JSON. They must fit into a `text` column of MySQL.
const MAX_FORMER_BYTES: usize = 60_000;

/// The position at which a flow left a scope.
#[derive(Clone, PartialEq, Eq, Hash, Debug, Serialize, Deserialize)]
pub struct FormerPosition {
    /// The scope that the flow left.
    pub about: String,
    /// The last position in that scope.
    pub position: String,
    /// Identifies the last time that the table was found empty before the flow left it.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub emptied: Option<String>,
    /// Whether the scope was part of one with several tables. `emptied` is unknown then.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub was_listed: bool,
}

/// A claim that has found the position of another scope. Equal tables must be spelled alike in all fields.
#[derive(Clone, Copy, Debug)]
pub struct ScopeSwitch<'s> {
    /// The stored scope.
    pub from: &'s str,
    /// The stored position.
    pub position: Option<&'s str>,
    /// The flow's scope.
    pub to: &'s str,
    /// See [`ScopeHistory::carried`](super::ScopeHistory::carried).
    pub carried: &'s [String],
    /// Whether a seek or a restart from the start has discarded the position, and no position has been stored since. The
    /// request may have been made under either scope, so it applies to both.
    pub is_reset: bool,
}

/// The result of a [`ScopeSwitch`].
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Switched {
    /// The position from which the flow resumes.
    pub position: Option<String>,
    /// The positions to remember, newest first.
    pub former: Vec<FormerPosition>,
}

impl ScopeSwitch<'_> {
    /// Remembers the stored position, and takes the position of the new scope from `former`. A flow that keeps one of
    /// its tables also keeps its position.
    pub fn decide(self, mut former: Vec<FormerPosition>) -> Switched {
        let ScopeSwitch { from, position, to, carried, is_reset } = self;
        forget(&mut former, from);
        if from == to || is_reset {
            forget(&mut former, to);
            return Switched { position: position.filter(|_| !is_reset).map(str::to_owned), former };
        }
        // An empty position means that the records had none.
        if let Some((position, about)) = position.filter(|position| !position.is_empty()).zip(remainder(from, to)) {
            let (position, was_listed) = (position.to_owned(), tables_in(from).count() > 1);
            former.insert(0, FormerPosition { about, position, emptied: None, was_listed });
        }
        let found = former.iter().find(|it| carried.iter().any(|scope| overlap(scope, &it.about)));
        let found = found.or_else(|| former.iter().find(|it| overlap(&it.about, to))).map(|it| it.position.as_str());
        let position = if overlap(from, to) { position } else { found }.map(str::to_owned);
        forget(&mut former, to);
        former.retain(|it| split(&it.about).1 != MQTT_FIELD);
        former.truncate(MAX_FORMER_POSITIONS);
        while serde_json::to_vec(&former).is_ok_and(|json| json.len() > MAX_FORMER_BYTES) {
            former.pop();
        }
        Switched { position, former }
    }
}

/// Removes the positions in the tables of `scope`.
fn forget(former: &mut Vec<FormerPosition>, scope: &str) {
    former.retain_mut(|it| remainder(&it.about, scope).map(|rest| it.about = rest).is_some());
}

#[cfg(test)]
mod tests {
    use super::*;

    fn switch<'s>(from: &'s str, position: &'s str, to: &'s str) -> ScopeSwitch<'s> {
        ScopeSwitch { from, position: Some(position), to, carried: &[], is_reset: false }
    }

    fn scopes(switched: &Switched) -> Vec<&str> {
        switched.former.iter().map(|it| it.about.as_str()).collect()
    }

    #[test]
    fn a_flow_that_returns_to_an_earlier_table_resumes_at_its_position_in_that_table() {
        let second = switch("a /n", "10", "b /n").decide(Vec::new());
        let third = switch("b /n", "20", "c /n").decide(second.former);
        assert_eq!((second.position, third.position), (None, None));
        let back = switch("c /n", "30", "a /n").decide(third.former);
        assert_eq!((back.position.as_deref(), scopes(&back)), (Some("10"), vec!["c /n", "b /n"]));
    }

    #[test]
    fn resetting_the_position_while_switching_tables_discards_the_positions_in_both_tables() {
        let second = switch("a /n", "10", "b /n").decide(Vec::new());
        let third = switch("b /n", "20", "c /n").decide(second.former);
        let carried = ["c /n".to_owned()];
        let back = ScopeSwitch { is_reset: true, carried: &carried, ..switch("c /n", "30", "a /n") };
        let back = back.decide(third.former);
        assert_eq!((back.position.as_deref(), scopes(&back)), (None, vec!["b /n"]));
    }

    #[test]
    fn a_flow_can_keep_its_current_position_when_it_returns_to_an_earlier_table() {
        let (second, carried) = (switch("a /n", "10", "b /n").decide(Vec::new()), ["b /n".to_owned()]);
        let back = ScopeSwitch { carried: &carried, ..switch("b /n", "20", "a /n") }.decide(second.former);
        assert_eq!(back.position.as_deref(), Some("20"));
    }

    #[test]
    fn the_positions_saved_for_earlier_tables_are_limited_in_number_and_size() {
        let next = |former, n: usize| switch(&format!("t{n} /n"), "1", "z /n").decide(former).former;
        let former = (0..20).fold(Vec::new(), next);
        assert_eq!((former.len(), former[0].about.as_str()), (MAX_FORMER_POSITIONS, "t19 /n"));
        assert!(switch("a /n", &"9".repeat(MAX_FORMER_BYTES), "b /n").decide(Vec::new()).former.is_empty());
    }

    #[test]
    fn a_flow_keeps_its_position_as_long_as_it_keeps_a_table() {
        let mut former = Vec::new();
        for (from, position, to, expected) in [
            ("a /n", "10", "a$b /n", Some("10")),
            ("a$b /n", "20", "b$c /n", Some("20")),
            ("b$c /n", "30", "d$e /n", None),
            ("d$e /n", "5", "c /n", Some("30")),
            ("c /n", "40", "a /n", Some("20")),
            ("a /n", "50", "a$b /n", Some("50")),
            ("a$b /n", "60", "c /n", Some("40")),
            ("c /n", "70", "b /n", Some("60")),
            ("b /n", "80", "a$b /id", None),
        ] {
            let switched = switch(from, position, to).decide(former);
            assert_eq!(switched.position.as_deref(), expected, "{from} to {to}");
            former = switched.former;
        }
    }

    #[test]
    fn the_position_of_an_mqtt_flow_is_not_saved_when_its_table_changes() {
        assert!(switch("a mqtt", "{}", "b mqtt").decide(Vec::new()).former.is_empty());
    }
}
