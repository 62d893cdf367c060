//! The resume position of a flow whose sink has no table to store it in.

use serde::{Deserialize, Serialize};
use tenure_document::token::Token;

use crate::{
    grant::Grant,
    scope::{FormerPosition, ScopeSwitch, Switched},
};

/// The position up to which the sink has accepted a feed's records. A checkpoint may lag behind the sink but is never
/// ahead of it. Records that are in flight when a node fails are therefore sent again.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct Checkpoint {
    /// The fencing token of the holder that wrote the checkpoint.
    pub token: Token,
    /// The sequence number of the last accepted batch.
    pub seq: u64,
    /// A copy of `tenure_control::store_entry::Flow::origin`, the counter that `restart --from-start` increments to
    /// discard the stored position.
    pub origin: u64,
    /// Identifies the record field that contains the position.
    pub about: String,
    /// The position at which the feed resumes.
    pub position: String,
    /// The positions in the record fields that the flow has used before.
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

#[cfg(test)]
mod tests {
    use tenure_document::{flow::OnLeaseLoss, id::FlowId, token::Holder};

    use super::*;
    use crate::grant::Validity;

    #[test]
    fn reverting_a_change_of_the_position_field_restores_the_old_position() {
        let token = Token::first(1, 1);
        let grant = |origin| Grant {
            flow: FlowId::new("a").unwrap(),
            token,
            holder: Holder(1),
            origin,
            on_lease_loss: OnLeaseLoss::Stop,
            validity: Validity::default(),
            context: None,
        };
        let checkpoint = |about: &str, position: &str, former| Checkpoint {
            token,
            seq: 1,
            origin: 0,
            about: about.to_owned(),
            position: position.to_owned(),
            former,
        };
        let Switched { position, former } = checkpoint(" /a", "10", Vec::new()).position_for(&grant(0), " /b").unwrap();
        assert_eq!(position, None);
        let second = checkpoint(" /b", "20", former);
        let resumed = |origin, about: &str| second.position_for(&grant(origin), about).unwrap().position;
        assert_eq!([resumed(0, " /a"), resumed(0, " /b")], [Some("10".to_owned()), Some("20".to_owned())]);
        assert_eq!([resumed(5, " /a"), resumed(5, " /b")], [None, None]);
    }
}
