//! Passes a holder's commits to the flow's warm readers, on this node and on another.

use serde::{Deserialize, Serialize};
use tenure_document::id::FlowId;
use tenure_flow_rules::continuity::{Announcement, Compared};

use super::{
    LiveFeeds, Reader,
    window::{Followed, Window},
};
use crate::backlog::Announcing;

/// The first byte of a request and of a response. It changes with their layout, and with the way in which records are
/// identified.
const FORMAT_VERSION: u8 = 1;

/// The response for one flow that has a warm reader.
#[derive(Serialize, Deserialize)]
struct Reply {
    needed: Option<u64>,
    compared: Compared,
}

/// The announcements of several flows, on their way to one node. Writes may wait until this value is dropped.
pub struct Announcements(Vec<(FlowId, Announcing)>);

fn encode(value: &impl Serialize) -> Vec<u8> {
    postcard::to_vec(&(FORMAT_VERSION, value)).expect("the value contains only numbers and strings")
}

fn decode<'b, T: Deserialize<'b>>(bytes: &'b [u8]) -> Option<T> {
    postcard::from_bytes(bytes.strip_prefix(&[FORMAT_VERSION])?).ok()
}

impl Announcements {
    /// Returns the request for the other node's [`LiveFeeds::follow`].
    pub fn request(&self) -> Vec<u8> {
        encode(&Vec::from_iter(self.0.iter().map(|(flow, it)| (flow, &it.announcement))))
    }
}

impl LiveFeeds {
    /// Brings the log of a flow that this node holds up to date, and passes it to the flow's warm reader on this node.
    /// Call this at every [`ANNOUNCEMENT_INTERVAL`](tenure_flow_rules::continuity::ANNOUNCEMENT_INTERVAL).
    pub fn announce_locally(&self, flow: &FlowId) {
        let warm = self.with_window(flow, |window| (window.since(), window.needed));
        self.backlogs().update_log(flow, warm.and_then(|(since, _)| since));
        let announcement = warm.and_then(|(_, needed)| self.backlogs().announcement(flow, needed));
        if let Some(followed) = announcement.and_then(|announcement| self.pass_to_warm_reader(flow, announcement)) {
            self.with_window(flow, |window| window.needed = followed.needed);
        }
    }

    /// Collects the latest commits of flows that have their second connections on the same node.
    pub fn announce(&self, flows: impl IntoIterator<Item = FlowId>) -> Announcements {
        let announce = |flow| self.backlogs().announcement_for_second(&flow).map(|announcing| (flow, announcing));
        Announcements(flows.into_iter().filter_map(announce).collect())
    }

    /// Passes another node's [request](Announcements::request) to the warm readers, and returns the response. Returns
    /// `None` if the request is unreadable.
    pub fn follow(&self, request: &[u8]) -> Option<Vec<u8>> {
        let follow = |(flow, announcement): (FlowId, Announcement)| {
            let Followed { needed, compared, .. } = self.pass_to_warm_reader(&flow, announcement)?;
            Some(Reply { needed, compared })
        };
        Some(encode(&Vec::from_iter(decode::<Vec<_>>(request)?.into_iter().map(follow))))
    }

    /// Applies the `response` to announcements, if there was one, and returns each flow's comparison. That is
    /// the default for all flows if there was no response.
    pub fn announced(&self, sent: Announcements, response: Option<&[u8]>) -> Vec<(FlowId, Compared)> {
        let mut replies = response.and_then(decode::<Vec<Option<Reply>>>).unwrap_or_default().into_iter();
        let apply = |(flow, _): (FlowId, Announcing)| {
            let reply = replies.next().flatten();
            self.backlogs().set_second(&flow, reply.as_ref().and_then(|reply| reply.needed));
            (flow, reply.map(|reply| reply.compared).unwrap_or_default())
        };
        sent.0.into_iter().map(apply).collect()
    }

    fn pass_to_warm_reader(&self, flow: &FlowId, announcement: Announcement) -> Option<Followed> {
        let now = self.backlogs().wall_clock();
        let followed = self.with_window(flow, |window| window.follow(announcement, now))?;
        if let Some(parked) = followed.must_reconnect.then(|| self.warm.get(flow)).flatten() {
            parked.with(Reader::reconnect);
            parked.wake();
        }
        Some(followed)
    }

    fn with_window<T>(&self, flow: &FlowId, work: impl FnOnce(&mut Window) -> T) -> Option<T> {
        self.warm.get(flow)?.with(|reader| reader.window.as_deref_mut().map(work))?
    }
}
