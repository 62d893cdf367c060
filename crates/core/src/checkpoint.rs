//! The position of a flow whose sink has no table to keep it in.

use serde::{Deserialize, Serialize};

use crate::{grant::Grant, token::Token};

/// How far a receiver has accepted a feed. It may lag, and is never ahead: so what is lost with a node is sent again.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct Checkpoint {
    /// Under which token.
    pub token: Token,
    /// The number of the batch.
    pub seq: u64,
    /// See [`crate::record::Flow::origin`].
    pub origin: u64,
    /// Where in the records the position stands.
    pub about: String,
    /// Where the feed goes on.
    pub position: String,
}

impl Checkpoint {
    /// True if it may replace that one.
    pub fn is_after(&self, other: &Checkpoint) -> bool {
        (self.token, self.seq) > (other.token, other.seq)
    }

    /// Where a holder goes on; none if the flow is to begin anew.
    ///
    /// # Errors
    /// The token of a later holder.
    pub fn position_for(&self, grant: &Grant, about: &str) -> Result<Option<&str>, Token> {
        if self.token > grant.token {
            return Err(self.token);
        }
        Ok((self.origin >= grant.origin && self.about == about).then_some(&self.position))
    }
}
