//! The resume position of a flow whose sink has no table to store it in.

use serde::{Deserialize, Serialize};

use crate::{
    flow::scope::{FormerPosition, ScopeSwitch, Switched},
    grant::Grant,
    token::Token,
};

/// The position up to which the sink has accepted a feed's records. A checkpoint may lag behind the sink but is never
/// ahead of it. Records that are in flight when a node fails are therefore sent again.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct Checkpoint {
    /// The fencing token of the holder that wrote the checkpoint.
    pub token: Token,
    /// The sequence number of the last accepted batch.
    pub seq: u64,
    /// A copy of [`crate::record::Flow::origin`], the counter that `restart --from-start` increments to discard the
    /// stored position.
    pub origin: u64,
    /// Identifies the record field that contains the position.
    pub about: String,
    /// The position at which the feed resumes.
    pub position: String,
    /// The positions in the record fields that the flow has used before. Release 0.3.0 drops them.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub former: Vec<FormerPosition>,
}

impl Checkpoint {
    /// Returns true if this checkpoint is newer than `other` and may therefore replace it.
    pub fn is_after(&self, other: &Checkpoint) -> bool {
        (self.token, self.seq) > (other.token, other.seq)
    }

    /// Returns the position at which the holder of `grant` resumes in the scope `about`, and the former positions that
    /// belong in its checkpoints.
    ///
    /// # Errors
    /// Returns the checkpoint's fencing token if a later holder wrote the checkpoint.
    pub fn position_for(&self, grant: &Grant, about: &str) -> Result<Switched, Token> {
        if self.token > grant.token {
            return Err(self.token);
        }
        let (position, is_reset) = (Some(self.position.as_str()), self.origin < grant.origin);
        let switch = ScopeSwitch { from: &self.about, position, to: about, carried: grant.carried(), is_reset };
        Ok(switch.decide(self.former.clone()))
    }
}
