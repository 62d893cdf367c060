//! Moves a leftover backlog to another node, in parcels. Each parcel becomes a stretch on its receiver.
//!
//! The sender notes a parcel in its spool before it sends it. If the response is lost, the same process gets the same
//! parcel again, and recognises it. Any other receiver gets those entries marked as possible duplicates.

use std::sync::{Arc, atomic::Ordering};

use tenure_codec::decoder::ConnectionContext;
use tenure_document::{id::FlowId, token::Holder};
use tenure_flow_rules::backlog::has_room;

use super::{
    flow::FlowBacklog,
    node::{Backlogs, SaveScope},
    stored::{Offered, RecordHead, RecordKind, StretchKey, StretchState},
    stretch::{BLOCK_BYTES, Found, Stretch, drops_in},
};
use crate::{
    entries::FeedEntry,
    spool::{
        SegmentId,
        format::{self, SPOOL_FORMAT_VERSIONS},
    },
};

/// A parcel takes no further blocks once it has this size.
const PARCEL_BYTES: usize = 512 * 1024;
/// A parcel is framed like a record of this segment.
const PARCEL_SEGMENT: SegmentId = SegmentId(0);

/// The oldest part of a leftover backlog. Drop it if it is unknown whether the receiver has accepted it.
pub struct Parcel {
    /// The bytes for the receiver's [`Backlogs::accept`].
    pub bytes: Vec<u8>,
    /// The number of records in the parcel.
    pub records: u64,
    flow: FlowId,
    key: StretchKey,
    offered: Offered,
    /// The latest time of arrival in the parcel.
    arrived: i64,
    /// The header and the encoding at the end of the parcel. The next parcel may go to another node.
    context: ConnectionContext,
    /// Whether an earlier attempt may have delivered this parcel.
    is_repeat: bool,
}

/// Why a node has not accepted a parcel.
#[derive(Clone, Copy, PartialEq, Eq, Debug, thiserror::Error)]
pub enum ParcelRefusal {
    /// The parcel is damaged, or has the format of a later release.
    #[error("the node cannot read this backlog")]
    Unreadable,
    /// The sender should try again later.
    #[error("the node has no room for this backlog at the moment")]
    Busy,
}

impl FlowBacklog {
    fn leftover(&mut self) -> Option<&mut Stretch> {
        let is_left = self.holding.is_none() && self.writer.is_none();
        self.stretches.iter_mut().find(|stretch| is_left && !stretch.is_open && !stretch.is_empty())
    }
}

impl Backlogs {
    /// Returns the flows that have a backlog on this node, although no pipeline of this node is meant to store it.
    pub fn leftovers(&self) -> Vec<FlowId> {
        let flows = self.0.flows.lock();
        flows.iter().filter(|(_, flow)| flow.lock().leftover().is_some()).map(|(id, _)| id.clone()).collect()
    }

    /// Returns the process that may have accepted the flow's next parcel without confirming it.
    pub fn unconfirmed_receiver(&self, flow: &FlowId) -> Option<Holder> {
        Some(self.known(flow)?.lock().leftover()?.state.offered.as_ref()?.to)
    }

    /// Returns the next parcel of a leftover backlog. It must be given only to the process `to`, and a flow must have
    /// only one parcel under way.
    pub async fn pack(&self, id: &FlowId, to: Holder) -> Option<Parcel> {
        let flow = self.known(id)?;
        let (key, head, earlier) = {
            let mut flow = flow.lock();
            let stretch = flow.leftover()?;
            if stretch.state.offered.as_ref().is_some_and(|offered| offered.to != to) {
                stretch.withdraw_offer();
            }
            (stretch.key, stretch.state.head.clone(), stretch.state.offered.as_deref().copied())
        };
        let (mut entries, mut through, mut arrived) = (Vec::new(), head.offset, head.arrived);
        let mut context = head.context.clone();
        while earlier.map_or(entries.len() < PARCEL_BYTES, |earlier| through.bytes < earlier.through.bytes) {
            let found = flow.lock().stretch(key)?.find(through);
            let mut more = match found {
                Found::Entries(more) => more,
                Found::OnDisk(blocks) => self.clone().load(Arc::clone(&flow), key, through, blocks).await,
                Found::End => break,
                // The receiver finds and reports the hole, because the parcel's entries end too early.
                Found::Hole(end) => {
                    through = end;
                    break;
                }
            };
            more.truncate(earlier.map_or(usize::MAX, |earlier| earlier.through.since(through).bytes as usize));
            for (entry, _) in FeedEntry::all(&more) {
                through = through.after(&entry, 0);
                match entry {
                    FeedEntry::Arrival(time) => arrived = time,
                    FeedEntry::Opened(charset) => context = ConnectionContext::at_start(charset),
                    FeedEntry::Header(text) => context.set_header(text),
                    _ => (),
                }
            }
            through = through.plus(more.len(), 0);
            entries.extend(more);
        }
        let offered = earlier.unwrap_or_else(|| Offered { to, parcel: self.0.rng.lock().next_u64(), through });
        let state = {
            let mut flow = flow.lock();
            let state = flow.leftover().filter(|it| it.key == key && it.state.head.offset == head.offset)?.change();
            state.offered = Some(Box::new(offered));
            Box::new(StretchState { end: offered.through, dropped: 0, offered: None, ..state.clone() })
        };
        self.save(vec![flow], SaveScope::States).await;
        let (record, mut bytes) =
            (RecordHead { flow: id.clone(), key, kind: RecordKind::Parcel(offered.parcel, state) }, Vec::new());
        let payload = record.payload(&entries);
        format::write(PARCEL_SEGMENT, &payload, &mut bytes);
        let records = offered.through.since(head.offset).records;
        Some(Parcel { bytes, records, flow: record.flow, key, offered, arrived, context, is_repeat: earlier.is_some() })
    }

    /// Releases the entries of a parcel that its receiver has accepted.
    pub fn delivered(&self, parcel: &Parcel) {
        self.end_offer(parcel, |stretch| {
            stretch.skip_to(parcel.offered.through);
            stretch.state.head.arrived = parcel.arrived;
            // Only the receiver of this parcel finds out at which position the next one starts.
            if stretch.is_requested() {
                stretch.state.head.position = None;
            }
            stretch.state.head.context.clone_from(&parcel.context);
        });
    }

    /// Notes that this attempt has certainly not delivered the parcel.
    pub fn refused(&self, parcel: &Parcel) {
        if !parcel.is_repeat {
            self.end_offer(parcel, |_| ());
        }
    }

    fn end_offer(&self, parcel: &Parcel, then: impl FnOnce(&mut Stretch)) {
        if let Some(flow) = self.known(&parcel.flow)
            && let Some(stretch) = flow.lock().stretch(parcel.key)
            && stretch.change().offered.take_if(|offered| **offered == parcel.offered).is_some()
        {
            then(stretch);
        }
    }

    /// Adds a parcel from another node to this node's backlogs, whether or not this node holds the flow. Completes once
    /// the parcel is in the spool, if the spool can take it.
    ///
    /// # Errors
    /// The parcel was not added, and remains the sender's.
    pub async fn accept(&self, bytes: &[u8]) -> Result<(), ParcelRefusal> {
        let payload =
            format::read(PARCEL_SEGMENT, bytes).filter(|(version, _)| SPOOL_FORMAT_VERSIONS.contains(version));
        let Some((RecordHead { flow, key, kind: RecordKind::Parcel(parcel, state) }, entries)) =
            payload.and_then(|(_, payload)| RecordHead::parse(payload))
        else {
            return Err(ParcelRefusal::Unreadable);
        };
        let flow = self.flow(&flow);
        self.unpack(&mut flow.lock(), parcel, StretchKey { start: state.head.offset.bytes, ..key }, *state, entries)?;
        self.save(vec![flow], SaveScope::StatesAndEntries).await;
        Ok(())
    }

    fn unpack(
        &self,
        flow: &mut FlowBacklog,
        parcel: u64,
        key: StretchKey,
        state: StretchState,
        entries: &[u8],
    ) -> Result<(), ParcelRefusal> {
        if flow.parcels.contains(&parcel) {
            return Ok(());
        }
        if state.end.since(state.head.offset).bytes < entries.len() as u64 {
            return Err(ParcelRefusal::Unreadable);
        }
        // A backlog that returns to its first node must wait until the spool has forgotten the earlier copy.
        flow.remove_finished();
        if self.0.is_recovering.load(Ordering::Relaxed)
            || flow.stretch(key).is_some()
            || self.memory_used() >= self.0.memory_limit
            || !flow.is_empty() && !has_room(flow.appended_bytes(), self.free_bytes())
        {
            return Err(ParcelRefusal::Busy);
        }
        let end = state.end;
        let mut stretch = Stretch::new(key, StretchState { end: state.head.offset, ..state }, &self.0.memory);
        stretch.drops = drops_in(entries, stretch.state.end).collect();
        let (mut rest, mut length, mut records) = (entries, 0, 0);
        for (entry, more) in FeedEntry::all(entries) {
            (length, records) = (length + more, records + u64::from(matches!(entry, FeedEntry::Frame(_))));
            // A parcel ends where a block ends, and must not separate a frame from the entry that describes it.
            if length >= BLOCK_BYTES && !matches!(entry, FeedEntry::Header(_) | FeedEntry::Broker(_))
                || length == rest.len()
            {
                stretch.push(rest[..length].to_vec(), records);
                (rest, length, records) = (&rest[length..], 0, 0);
            }
        }
        stretch.state.end = stretch.state.end.max(end);
        flow.insert(stretch);
        flow.parcels.push(parcel);
        Ok(())
    }
}
