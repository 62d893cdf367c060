//! Reports what applying documents does to the positions of flows.

use std::collections::BTreeMap;

use tenure_api::views::PositionChangeView;
use tenure_flow_rules::scope::PositionEffect;

use crate::commands::{
    failure::{Failure, note, warning},
    show,
    show::{count, printable},
};

/// Returns whether the flow may read its feed again from the start.
pub(in crate::commands) fn may_start_again(change: &PositionChangeView) -> bool {
    ![PositionEffect::Kept, PositionEffect::ResumesEarlier].map(PositionEffect::as_str).contains(&&*change.effect)
}

/// Returns whether `--keep-positions` would prevent any flow from starting again.
pub(super) fn can_keep(changes: &[&PositionChangeView]) -> bool {
    changes.iter().any(|change| change.can_keep)
}

/// Prints the changes to standard output, as part of a dry run's result.
pub(in crate::commands) fn print(changes: &[&PositionChangeView]) -> Result<(), Failure> {
    lines(changes, "would").into_iter().try_for_each(|(_, line)| show::line(line))
}

/// Prints the changes to standard error.
pub(in crate::commands) fn warn(changes: &[&PositionChangeView]) {
    for (is_warning, line) in lines(changes, "will") {
        if is_warning { warning(&line) } else { note(&line) }
    }
}

/// Prints to standard error that the positions of a catalog's flows could not be checked.
pub(super) fn warn_unchecked(catalog: &str, why: &str) {
    let (catalog, why) = (printable(catalog), printable(why));
    warning(&format!("cannot check whether the flows of {catalog} keep their positions: {why}"));
}

/// Returns one line for each effect and cause, which names all flows that have them, and whether that line is a warning.
fn lines(changes: &[&PositionChangeView], will: &str) -> Vec<(bool, String)> {
    let mut groups: BTreeMap<(&str, &str), Vec<&PositionChangeView>> = BTreeMap::new();
    for &change in changes {
        groups.entry((change.effect.as_str(), change.detail.as_str())).or_default().push(change);
    }
    let mut lines = Vec::new();
    for ((effect, detail), group) in groups {
        let what = match effect {
            _ if effect == PositionEffect::StartsAgain.as_str() => format!("{will} start again without a position"),
            _ if effect == PositionEffect::Kept.as_str() => format!("{will} continue from the current position"),
            _ if effect == PositionEffect::ResumesEarlier.as_str() => {
                format!("{will} resume from an earlier position, unless the table is now empty")
            }
            _ => "may lose the position".to_owned(),
        };
        let ids: Vec<&str> = group.iter().map(|change| change.flow.as_str()).collect();
        let line = format!("{} {what} ({}): {}", count(ids.len(), "flow"), printable(detail), ids.join(", "));
        lines.push((may_start_again(group[0]), line));
    }
    lines
}
