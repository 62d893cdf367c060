//! Proof of coordinator leadership.

use std::fmt;

use tenure_document::id::{NodeName, Revision, SessionId};

use crate::cluster_state::{CoordinatorRecord, Stored};

/// Proof that this node was elected coordinator, and at which revision. It can only be built from the store's record of
/// the election. Every coordinator commit is guarded by it, so a deposed coordinator cannot write.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct Leadership {
    created: Revision,
    session: SessionId,
}

impl Leadership {
    /// Returns the proof of leadership if `record` names this node and this session.
    pub(crate) fn won(record: &Stored<CoordinatorRecord>, me: &NodeName, session: SessionId) -> Option<Leadership> {
        let ours = record.value.node == *me && record.value.session == session;
        ours.then_some(Leadership { created: record.created, session })
    }

    /// Returns the revision at which the coordinator record was created. Every commit is guarded by this revision.
    pub fn created(&self) -> Revision {
        self.created
    }

    /// Returns the session that was elected.
    pub fn session(&self) -> SessionId {
        self.session
    }
}

impl fmt::Display for Leadership {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "leadership {}", self.created)
    }
}
