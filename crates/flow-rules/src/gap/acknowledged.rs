//! The losses that an operator has acknowledged.

use serde::{Deserialize, Serialize};

use super::{Gap, GapKey};

/// Stands for a flow's losses up to one gap. It is stored in the flow's record, so the gaps keep their verdicts.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct AcknowledgedLoss {
    /// The latest gap that had a loss.
    through: GapKey,
    /// That gap's number of missing records at the time. Later losses can be merged into the same gap.
    missing: Option<u64>,
}

impl AcknowledgedLoss {
    /// Returns the value that covers all losses in a flow's gaps, which are ordered by key, if there is any loss.
    pub fn of(gaps: &[Gap]) -> Option<AcknowledgedLoss> {
        gaps.iter().rfind(|gap| gap.is_loss()).map(|gap| AcknowledgedLoss { through: gap.key, missing: gap.missing })
    }

    /// Returns the part of a gap that `acknowledged` does not cover, if there is one.
    pub fn remainder(acknowledged: Option<AcknowledgedLoss>, gap: Gap) -> Option<Gap> {
        let Some(AcknowledgedLoss { through, missing }) = acknowledged.filter(|it| gap.key <= it.through) else {
            return Some(gap);
        };
        let known = missing.filter(|_| gap.key == through)?;
        let missing = gap.missing.map(|count| count.saturating_sub(known));
        (missing != Some(0)).then_some(Gap { missing, ..gap })
    }
}
