//! Tracks the past events that the properties depend on, and the first property that was violated. Each property is
//! checked when an event happens, so a state needs only a few numbers instead of a log of all events.

use tenure_document::{
    id::{Revision, SessionId},
    token::Token,
};

use super::{
    facts,
    world::{Assigned, Batch, Phase, Store},
};

/// The properties that the model checks. The labels, such as S1, are those of the project's invariants.
#[derive(Clone, Copy, PartialEq, Eq, Hash, Debug)]
#[repr(u8)]
pub enum Claim {
    /// S1: Fencing tokens only increase, and no two sessions get the same token.
    TokensRise,
    /// S2: A flow is assigned only to a node whose session is open.
    SessionsAreOpen,
    /// S2: A coordinator writes only while it holds the leadership.
    OfficesFollow,
    /// S2: A holder that was not asked to release its flow loses the flow only if its session has ended.
    NoneIsRobbed,
    /// S3: The fencing tokens of the sink's commits never decrease.
    CommitsFollowTokens,
    /// S4: The batches in the sink have no gaps and do not overlap.
    OneHistory,
    /// S6: If the source was notified that data is durable, the sink has committed that data.
    SettledIsCommitted,
    /// S9: A session that has ended performs no more actions, and never becomes valid again.
    LostIsFinal,
    /// P-STOP: After a flow has stopped, nothing more is written to its sink.
    StoppedIsStill,
}

impl Claim {
    /// All properties.
    pub const ALL: [Claim; 9] = [
        Claim::TokensRise,
        Claim::SessionsAreOpen,
        Claim::OfficesFollow,
        Claim::NoneIsRobbed,
        Claim::CommitsFollowTokens,
        Claim::OneHistory,
        Claim::SettledIsCommitted,
        Claim::LostIsFinal,
        Claim::StoppedIsStill,
    ];

    /// Returns the property's label and description.
    pub fn name(self) -> &'static str {
        match self {
            Claim::TokensRise => "S1 tokens strictly rise and none is issued to two sessions",
            Claim::SessionsAreOpen => "S2 whoever is given the flow has an open session",
            Claim::OfficesFollow => "S2 a coordinator's write is of the office in force",
            Claim::NoneIsRobbed => "S2 a holder loses its flow unasked only with its session",
            Claim::CommitsFollowTokens => "S3 in the sink's order of commits tokens never fall",
            Claim::OneHistory => "S4 batches are numbered without a gap and begin where the last one ended",
            Claim::SettledIsCommitted => "S6 what the source was told is durable is committed",
            Claim::LostIsFinal => "S9 a session that ended neither acts nor comes back",
            Claim::StoppedIsStill => {
                "P-STOP nothing enters while the flow is stopped, nor ever after under the stopped epoch or below"
            }
        }
    }
}

/// A summary of the past events that the properties depend on.
#[derive(Clone, PartialEq, Eq, Hash, Debug)]
pub struct History {
    /// The last token that was issued.
    issued: Option<Token>,
    /// The greatest token that the sink has seen, in a claim or a commit.
    seen: Option<Token>,
    /// The number of the last durable batch.
    seq: u64,
    /// The position up to which the source's data is durable.
    position: u64,
    /// The position that was reported to the source as durable.
    told: u64,
    /// The highest token in any stop record.
    stopped: Option<Token>,
    /// The latest leadership term in which a coordinator wrote.
    office: Revision,
    /// The last session that was opened.
    session: SessionId,
    /// The first property that was violated. No further steps are explored after a violation.
    broken: Option<Claim>,
}

impl History {
    /// Returns an empty history.
    pub fn new() -> History {
        History {
            issued: None,
            seen: None,
            seq: 0,
            position: 0,
            told: 0,
            stopped: None,
            office: Revision(0),
            session: SessionId(0),
            broken: None,
        }
    }

    /// Returns the first property that was violated, if any.
    pub fn broken(&self) -> Option<Claim> {
        self.broken
    }

    fn claim(&mut self, claim: Claim, holds: bool) {
        if !holds && self.broken.is_none() {
            self.broken = Some(claim);
        }
    }

    /// Records that a node has opened a session.
    pub(super) fn opened(&mut self, session: SessionId) {
        self.claim(Claim::LostIsFinal, session > self.session);
        self.session = self.session.max(session);
    }

    /// Checks that a node acts only on an order for its own session.
    pub(super) fn acts(&mut self, own: Option<SessionId>, order: SessionId) {
        self.claim(Claim::LostIsFinal, own == Some(order));
    }

    /// Checks that the holder's session was still open when the store applied the holder's write. `in_store` is the
    /// node's session in the store at that time.
    pub(super) fn holder_wrote(&mut self, session: SessionId, in_store: Option<SessionId>) {
        self.claim(Claim::LostIsFinal, in_store == Some(session));
    }

    /// Records that the store has applied a coordinator's write, and checks that the coordinator held the leadership.
    pub(super) fn coordinator_wrote(&mut self, office: Revision, store: &Store) {
        let in_force = store.office.map(|(_, since)| since) == Some(office);
        self.claim(Claim::OfficesFollow, in_force && office >= self.office);
        self.office = self.office.max(office);
    }

    /// Checks that a coordinator's write does not take the flow from a holder whose session is open, unless that holder
    /// was asked to release the flow.
    pub(super) fn taken(&mut self, before: &Assigned, next: &Assigned, store: &Store) {
        let keeps = before.phase == Phase::Held && !before.closes && next.token != before.token;
        let robbed = keeps && store.nodes[before.node] == Some(before.session);
        self.claim(Claim::NoneIsRobbed, !robbed);
    }

    /// Records a write of the assignment. If the token or session changes, checks that the session is open and that the
    /// token has increased.
    pub(super) fn assigned(&mut self, before: Option<&Assigned>, next: &Assigned, store: &Store) {
        let is_same = before.is_some_and(|b| (b.token, b.session) == (next.token, next.session));
        if is_same {
            return;
        }
        self.claim(Claim::SessionsAreOpen, store.nodes[next.node] == Some(next.session));
        self.claim(Claim::TokensRise, self.issued.is_none_or(|issued| next.token > issued));
        self.issued = self.issued.max(Some(next.token));
    }

    /// Records that a stop record was written.
    pub(super) fn judged(&mut self, token: Token) {
        self.stopped = self.stopped.max(Some(token));
    }

    /// Records that the fence was raised, and checks that its token has not decreased.
    pub(super) fn claimed(&mut self, token: Token) {
        self.claim(Claim::CommitsFollowTokens, self.seen.is_none_or(|seen| token >= seen));
        self.seen = self.seen.max(Some(token));
    }

    /// Records a committed batch, and checks properties S3, S4 and P-STOP.
    pub(super) fn committed(&mut self, batch: &Batch, store: &Store) {
        self.claim(Claim::CommitsFollowTokens, self.seen.is_none_or(|seen| batch.token >= seen));
        let is_still = self.stopped.is_none_or(|at| batch.token > at && !batch.token.same_owner(at));
        self.claim(Claim::StoppedIsStill, is_still && !facts::is_stopped(store));
        self.claim(Claim::OneHistory, (batch.seq, batch.position) == (self.seq + 1, self.position));
        self.seen = self.seen.max(Some(batch.token));
        (self.seq, self.position) = (batch.seq, batch.position + 1);
    }

    /// Records and checks a notification to the source that everything before `position` is durable.
    pub(super) fn settled(&mut self, position: u64) {
        self.claim(Claim::SettledIsCommitted, position <= self.position);
        self.told = self.told.max(position);
    }
}

impl Default for History {
    fn default() -> History {
        History::new()
    }
}
