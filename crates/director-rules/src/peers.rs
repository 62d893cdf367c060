//! The set of known directors. If requests to a director fail, that director is polled less often but stays in the set.
//! If failures removed directors, the set would keep shrinking and eventually cause an outage.

use std::{collections::BTreeMap, time::Duration};

use tenure_document::{base_url::BaseUrl, moment::Moment};

use crate::{Bookmark, RETENTION_PERIOD};

/// Interval at which a director polls each of its peers.
pub const SYNC_INTERVAL: Duration = Duration::from_secs(1);
/// Interval for polling an alias, which is a second URL of a known director. It is still polled because it may later
/// resolve to a different director.
const ALIAS_SYNC_INTERVAL: Duration = Duration::from_secs(60);
/// Maximum backoff after failed requests. The delay doubles up to this.
const MAX_SYNC_BACKOFF: Duration = Duration::from_secs(8);

/// The set of directors that one director or service knows about. Configured directors are always kept. Discovered
/// directors are kept for an hour after they were last seen.
#[derive(Debug, Default)]
pub struct DirectorSet(BTreeMap<BaseUrl, Peer>);

#[derive(Debug, Default)]
struct Peer {
    is_configured: bool,
    /// When the director was last seen, by this process or by another director. `None` if this entry's URL is only an
    /// alias for the director.
    last_seen: Option<Moment>,
    /// When the request in flight was sent, if there is one.
    sent_at: Option<Moment>,
    due: Moment,
    failures: u32,
    bookmark: Option<Bookmark>,
}

impl DirectorSet {
    /// Replaces the set of configured directors.
    pub fn configure(&mut self, urls: &[BaseUrl]) {
        self.0.values_mut().for_each(|peer| peer.is_configured = false);
        urls.iter().for_each(|url| self.0.entry(url.clone()).or_default().is_configured = true);
    }

    /// Records that the director at `url` was seen at the given time.
    pub fn learn(&mut self, url: BaseUrl, last_seen: Moment) {
        let peer = self.0.entry(url).or_default();
        peer.last_seen = peer.last_seen.max(Some(last_seen));
    }

    /// Drops the discovered directors that have not been seen for an hour.
    pub fn forget(&mut self, now: Moment) {
        self.0.retain(|_, peer| {
            peer.last_seen = peer.last_seen.filter(|last_seen| now.since(*last_seen) < RETENTION_PERIOD);
            peer.is_configured || peer.last_seen.is_some() || peer.sent_at.is_some()
        });
    }

    /// Returns all URLs that are polled, including aliases.
    pub fn urls(&self) -> impl Iterator<Item = &BaseUrl> {
        self.0.keys()
    }

    /// Returns the URL that each director reports for itself, and the time since that director was last seen.
    pub fn last_seen(&self, now: Moment) -> impl Iterator<Item = (&BaseUrl, Duration)> {
        self.0.iter().filter_map(move |(url, peer)| Some((url, now.since(peer.last_seen?))))
    }

    /// Records an incoming request from `url`. This shows that the peer is up, so any backoff ends.
    pub(super) fn called_by(&mut self, now: Moment, url: BaseUrl) {
        let peer = self.0.entry(url).or_default();
        peer.last_seen = Some(now);
        if peer.failures > 0 {
            peer.due = now;
        }
    }

    /// Returns the peers to poll now. Each peer has at most one request in flight.
    pub(super) fn due(&mut self, now: Moment) -> Vec<(BaseUrl, Option<Bookmark>)> {
        self.forget(now);
        let start_request = |(url, peer): (&BaseUrl, &mut Peer)| {
            peer.sent_at = Some(now);
            (url.clone(), peer.bookmark)
        };
        self.0.iter_mut().filter(|(_, peer)| peer.sent_at.is_none() && now >= peer.due).map(start_request).collect()
    }

    pub(super) fn sent_at(&self, url: &BaseUrl) -> Option<Moment> {
        self.0.get(url)?.sent_at
    }

    /// Records a response from `url`. `own` is the URL that the responding director reports for itself. If the two URLs
    /// differ, `url` is an alias. An alias is polled less often while requests to `own` succeed.
    pub(super) fn responded(&mut self, url: &BaseUrl, own: &BaseUrl, bookmark: Option<Bookmark>) {
        let is_spare = url != own && self.0.get(own).is_some_and(|peer| peer.failures == 0 && peer.bookmark.is_some());
        self.schedule_next(url, if is_spare { ALIAS_SYNC_INTERVAL } else { SYNC_INTERVAL }, bookmark);
    }

    /// Records that `url` resolved to this director itself. The URL is still polled, because it may be a host name that
    /// all directors share. Polling it may then be the only way to find the other directors.
    pub(super) fn resolved_to_self(&mut self, url: &BaseUrl) {
        let is_alone = self.0.values().all(|peer| peer.last_seen.is_none());
        self.schedule_next(url, if is_alone { MAX_SYNC_BACKOFF } else { ALIAS_SYNC_INTERVAL }, None);
    }

    fn schedule_next(&mut self, url: &BaseUrl, span: Duration, bookmark: Option<Bookmark>) {
        if let Some(peer) = self.0.get_mut(url)
            && let Some(sent_at) = peer.sent_at.take()
        {
            (peer.due, peer.failures, peer.bookmark) = (sent_at.after(span), 0, bookmark);
        }
    }

    /// Records a failed request and backs off. Returns true unless the previous request also failed.
    pub(super) fn failed(&mut self, now: Moment, url: &BaseUrl) -> bool {
        let Some(peer) = self.0.get_mut(url) else { return false };
        (peer.sent_at, peer.due) =
            (None, now.after(tenure_backoff::delay(SYNC_INTERVAL, MAX_SYNC_BACKOFF, peer.failures)));
        peer.failures += 1;
        peer.failures == 1
    }
}
