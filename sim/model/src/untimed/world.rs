//! The state of the untimed model: the store, two coordinators, two nodes, the sink, and the messages in flight between
//! them. The types are small, comparable and hashable. The module `facts` converts these records to and from those of
//! `tenure_control`.

use tenure_document::{
    id::{Revision, SessionId},
    token::Token,
};

use super::history::History;

/// One of the two nodes: 0 or 1.
pub type Node = usize;
/// One of the two coordinators: 0 or 1.
pub type Seat = usize;
/// Identifies a process to the sink, by its node and that node's restart count. This replaces
/// [`tenure_document::token::Holder`].
pub type Process = (Node, u8);

/// The complete state of the model.
#[derive(Clone, PartialEq, Eq, Hash, Debug)]
pub struct World {
    /// The coordination store.
    pub store: Store,
    /// A copy of the store that may be restored.
    pub backup: Option<Box<Store>>,
    /// Each coordinator's write that is in flight to the store.
    pub coordinators: [Option<Proposal>; 2],
    /// The processes that run flows.
    pub nodes: [Body; 2],
    /// The database that the flow writes to.
    pub sink: Sink,
    /// How many more times each limited event may happen.
    pub left: Left,
    /// The past events that the properties depend on.
    pub history: History,
}

/// The store's records and counters. Tenure has one revision counter for all keys, but the model has one for each kind
/// of record. Only revisions of the same record are ever compared, so separate counters avoid exploring equivalent
/// states twice.
#[derive(Clone, PartialEq, Eq, Hash, Debug)]
pub struct Store {
    /// [`tenure_control::store_entry::ClusterRecord::lineage`].
    pub lineage: u64,
    /// The flow's record.
    pub flow: Wanted,
    /// The session that each node has.
    pub nodes: [Option<SessionId>; 2],
    /// The current coordinator, and the revision at which it acquired the leadership.
    pub office: Option<(Seat, Revision)>,
    /// The flow's assignment, and the revision of its last write.
    pub assignment: Option<(Assigned, Revision)>,
    /// The flow's stop record.
    pub verdict: Option<Judged>,
    /// The last ID or revision that was issued for each kind of record.
    pub last: Last,
}

/// The counters of the [`Store`].
#[derive(Clone, PartialEq, Eq, Hash, Debug)]
pub struct Last {
    /// The last session ID.
    pub session: u64,
    /// The revision of the last leadership term.
    pub office: u64,
    /// The revision of the last write of the flow record.
    pub flow: u64,
    /// The revision of the last write of the assignment.
    pub assignment: u64,
}

/// The flow record, which holds the state that the user has requested.
#[derive(Clone, PartialEq, Eq, Hash, Debug)]
pub struct Wanted {
    /// True if the flow should be suspended, and false if it should run.
    pub stop: bool,
    /// The node that the user has asked to move the flow to.
    pub requested_node: Option<Node>,
    /// The revision of this record's last write.
    pub modified: Revision,
}

/// [`tenure_control::store_entry::Assignment`], without the fields that affect no decision about a single flow.
#[derive(Clone, PartialEq, Eq, Hash, Debug)]
pub struct Assigned {
    /// The holder.
    pub node: Node,
    /// The holder's session.
    pub session: SessionId,
    /// The holder's fencing token.
    pub token: Token,
    /// True if the holder must only raise the fence, and not run the flow.
    pub closes: bool,
    /// The phase of the assignment.
    pub phase: Phase,
    /// The revision of the flow record that this assignment is based on.
    pub generation: Revision,
    /// True if the flow is on this node because a user requested it.
    pub asked: bool,
}

/// The model's version of [`tenure_control::store_entry::Phase`].
#[derive(Clone, Copy, PartialEq, Eq, Hash, Debug)]
pub enum Phase {
    /// The holder runs the flow.
    Held,
    /// The holder must hand the flow over.
    Leaving {
        /// The target node.
        to: Node,
        /// The target node's session.
        session: SessionId,
        /// True if a user requested the move.
        asked: bool,
    },
    /// The holder must stop the flow.
    Stopping,
    /// The holder has released the flow.
    Released,
}

/// The model's version of [`tenure_control::store_entry::StopRecord`]. The model has no forced stops.
#[derive(Clone, PartialEq, Eq, Hash, Debug)]
pub struct Judged {
    /// The revision of the flow record that requested the stop.
    pub generation: Revision,
    /// The sink accepts no more writes with this token or a lower one.
    pub token: Token,
}

/// A coordinator's write on its way to the store.
#[derive(Clone, PartialEq, Eq, Hash, Debug)]
pub struct Proposal {
    /// The leadership term that must still be current for the write to succeed.
    pub office: Revision,
    /// The write's other preconditions.
    pub grounds: Grounds,
    /// What is written.
    pub change: Change,
}

/// The preconditions of one write. They correspond to [`tenure_control::coordinator::Precondition`].
#[derive(Clone, PartialEq, Eq, Hash, Debug)]
pub struct Grounds {
    /// The flow record must still have this revision.
    pub flow: Revision,
    /// The assignment must still have this revision. `None` means that there must be no assignment.
    pub assignment: Option<Revision>,
    /// This session of this node must still be open.
    pub live: Option<(Node, SessionId)>,
    /// This session of this node must have ended.
    pub over: Option<(Node, SessionId)>,
}

/// What a coordinator's write changes.
#[derive(Clone, PartialEq, Eq, Hash, Debug)]
pub enum Change {
    /// Writes the assignment.
    Assign(Assigned),
    /// Writes the stop record, and optionally the released assignment in the same commit.
    Judge(Judged, Option<Assigned>),
}

/// A node's process.
#[derive(Clone, PartialEq, Eq, Hash, Debug)]
pub struct Body {
    /// The number of times that the process has restarted.
    pub life: u8,
    /// The session that the node considers open. The store may already have ended it.
    pub session: Option<SessionId>,
    /// The last order that the node received, and the revision of that order.
    pub order: Option<(Assigned, Revision)>,
    /// The token for the node's next claim. It applies only if it belongs to the epoch of the current order.
    pub next: Option<Token>,
    /// The token to which the node has raised the fence for a stop, and the revision of the order to stop.
    pub closed: Option<(Token, Revision)>,
    /// The flow's current activity on this node.
    pub stage: Stage,
    /// The node's write that is in flight to the store.
    pub mail: Option<Mail>,
}

/// The flow's current activity on a node.
#[derive(Clone, PartialEq, Eq, Hash, Debug)]
pub enum Stage {
    /// Nothing is running.
    Idle,
    /// The node has sent a claim in order to start the flow, and is waiting for the response.
    Claiming {
        /// The token of the claim.
        token: Token,
        /// The position at which the source was opened, if that happened before the claim. The real protocol never sets
        /// this.
        opened: Option<u64>,
    },
    /// The source is open, and the node is not waiting for a batch.
    Reading(Reader),
    /// The node has sent a batch, and has not received a response.
    Writing {
        /// The reader's state when the batch was sent.
        reader: Reader,
        /// True if an attempt got no response, so that the batch may already be committed.
        doubt: bool,
    },
    /// The node is raising the fence for a stop.
    Closing {
        /// The token to which the fence is being raised.
        token: Token,
        /// The revision of the order to stop.
        order: Revision,
    },
    /// The sink has rejected the raise of the fence for a stop. The node waits for a new order.
    Resting {
        /// The revision of the order to stop.
        order: Revision,
    },
    /// The sink has rejected the node's token. The flow does not restart until the node gets a token of another epoch.
    Parked {
        /// The rejected token.
        token: Token,
    },
}

/// A pipeline with an open source.
#[derive(Clone, PartialEq, Eq, Hash, Debug)]
pub struct Reader {
    /// The pipeline's fencing token.
    pub token: Token,
    /// The sequence number of the pipeline's last durable batch, or the number that its claim found in the fence row.
    pub seq: u64,
    /// The next position to read from the source.
    pub position: u64,
    /// How the pipeline learned that its last batch is durable.
    pub settled: Settled,
}

/// How a pipeline learned that its last batch is durable.
#[derive(Clone, Copy, PartialEq, Eq, Hash, Debug)]
pub enum Settled {
    /// The first attempt got a response, or the pipeline has not written a batch yet.
    Plainly,
    /// An attempt got no response, but the fence row showed that the batch had been committed.
    ByProof,
    /// An attempt got no response, and a retry was the first attempt to commit.
    ByRepeating,
}

/// A node's write that is in flight to the store. It is conditional on the order's revision and the node's session.
#[derive(Clone, PartialEq, Eq, Hash, Debug)]
pub struct Mail {
    /// The assignment must still have this revision.
    pub order: Revision,
    /// The sender's session, which must still be open.
    pub session: SessionId,
    /// For a handover, the target node and its session, which must still be open.
    pub to: Option<(Node, SessionId)>,
    /// The new assignment.
    pub assignment: Assigned,
    /// The stop record, if this write confirms a stop.
    pub verdict: Option<Judged>,
}

/// The sink's single fence row, and the requests that are in flight or being processed.
#[derive(Clone, PartialEq, Eq, Hash, Debug)]
pub struct Sink {
    /// The committed row.
    pub fence: Option<Fence>,
    /// Two slots for each node: the request that the node is waiting for, and a request that it has abandoned.
    pub requests: [[Option<Request>; 2]; 2],
}

/// The slot in [`Sink::requests`] of the request that a node is waiting for.
pub const AWAITED: usize = 0;
/// The slot in [`Sink::requests`] of the request that a node has abandoned.
pub const STRAY: usize = 1;

/// The fence row.
#[derive(Clone, PartialEq, Eq, Hash, Debug)]
pub struct Fence {
    /// The greatest token claimed.
    pub token: Token,
    /// The process that claimed the token.
    pub process: Process,
    /// The number of the last durable batch.
    pub seq: u64,
    /// The position up to which the source's data is durable.
    pub position: u64,
    /// The token of the pipeline that wrote the last batch. This represents the real row's nonce. All attempts to write
    /// one batch carry the same rows, so the model does not need to distinguish them.
    pub by: Option<Token>,
}

/// A request that is in flight to the sink, or that the sink is processing.
#[derive(Clone, PartialEq, Eq, Hash, Debug)]
pub enum Request {
    /// Raises the fence.
    Claim {
        /// The token to raise the fence to.
        token: Token,
        /// The process that sent the claim.
        process: Process,
    },
    /// Writes a batch.
    Write(Batch),
    /// A batch whose transaction has passed the fence check, but has not committed yet.
    Open(Batch),
}

/// One transaction that writes the rows `position..position + 1`, and updates the position in the fence row.
#[derive(Clone, PartialEq, Eq, Hash, Debug)]
pub struct Batch {
    /// The writer's fencing token.
    pub token: Token,
    /// The process that sent the batch.
    pub process: Process,
    /// The batch's sequence number.
    pub seq: u64,
    /// The position in the source at which the batch begins.
    pub position: u64,
}

/// The remaining budget for each kind of event that no other part of the state limits.
#[derive(Clone, PartialEq, Eq, Hash, Debug)]
pub struct Left {
    /// Remaining user requests to stop the flow.
    pub stops: u8,
    /// Remaining user requests to resume the flow.
    pub resumes: u8,
    /// Remaining user requests to move the flow.
    pub moves: u8,
    /// Remaining restores of the store.
    pub restores: u8,
    /// Remaining times that a coordinator may wrongly assume that an open session has ended.
    pub suspicions: u8,
    /// Remaining process crashes.
    pub crashes: u8,
}
