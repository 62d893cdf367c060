//! The director. It receives advertisements (ads) from services, polls the other directors for updates, and looks up
//! which service has a path or a flow.
//!
//! Directors do not use consensus. Instead, ads have a total order, and a merge always keeps the higher of two ads.
//! Directors resend their state until they all converge.
//!
//! Directors exchange ages instead of timestamps, so their clocks are never compared. A received age is subtracted from
//! `now`, so the clock that the caller passes in must not start near zero.

mod ad;
mod ads;
mod choose;
mod downtimes;
mod node_names;
mod page;
mod peers;
mod prefix;
mod redirect;
mod requested_url;
mod role;

use std::time::Duration;

use tenure_document::{base_url::BaseUrl, id::ServiceName, moment::Moment};

pub use ad::{ADVERTISE_INTERVAL, Ad, InvalidAd, RETENTION_PERIOD};
pub use ads::{AdRecord, AdRejection};
pub use choose::{Choice, Withheld};
pub use downtimes::{Downtime, MAX_DOWNTIME_PERIOD};
pub use node_names::{NODE_INSTANCE_PREFIX, NODE_SUFFIX, node_name};
pub use page::{Bookmark, DirectorSyncRequest, SyncPage};
pub use peers::{DirectorSet, SYNC_INTERVAL};
pub use prefix::Prefix;
pub use redirect::RedirectHeaders;
pub use requested_url::RequestedUrl;
pub use role::{EligibleRoles, ServiceRole};

pub use self::ads::PageEntry;
use self::{ads::Ads, downtimes::Downtimes};

/// After running for this long, a director has received an advertisement from every live service.
pub const WARM_UP_PERIOD: Duration = Duration::from_secs(15);
/// If this much time passes between two ticks, the process was probably suspended. The director then repeats its
/// warm-up, because it may have missed advertisements.
const SUSPEND_THRESHOLD: Duration = Duration::from_secs(10);

/// The state of one director process.
#[derive(Debug)]
pub struct Director {
    id: u64,
    url: BaseUrl,
    ads: Ads,
    downtimes: Downtimes,
    peers: DirectorSet,
    /// The time at which the warm-up ends. From then on, this director assumes that it has received an advertisement
    /// from every live service.
    warm_at: Moment,
    ticked: Moment,
    swept: Moment,
}

impl Director {
    /// Creates a director with no data. `id` must be random, and `url` is the address at which others reach it.
    pub fn new(now: Moment, id: u64, url: BaseUrl) -> Director {
        let (ads, downtimes, peers) = Default::default();
        Director { id, url, ads, downtimes, peers, warm_at: now.after(WARM_UP_PERIOD), ticked: now, swept: now }
    }

    /// Sets the configured peers, which are polled for as long as they stay configured.
    pub fn configure(&mut self, urls: &[BaseUrl]) {
        self.peers.configure(urls);
    }

    /// Processes an advertisement received directly from a service.
    ///
    /// # Errors
    /// Returns the reason if the ad is rejected.
    pub fn receive(&mut self, now: Moment, name: ServiceName, ad: Ad) -> Result<(), AdRejection> {
        if ad.url.is_below(&self.url) || self.peers.urls().any(|director| ad.url.is_below(director)) {
            return Err(AdRejection::RedirectLoop);
        }
        if name.as_str().ends_with(NODE_SUFFIX) {
            return Err(AdRejection::ReservedName);
        }
        self.ads.receive(now, name.clone(), ad)?;
        self.downtimes.note_paths_of(now, &name, &self.ads);
        Ok(())
    }

    /// Starts a downtime of length `span` for a service, or ends its downtime if `span` is zero. `hint` is the
    /// wall-clock time, which is used as the change's sequence number. The change therefore overrides earlier changes,
    /// even those that this director has not seen yet.
    pub fn set_downtime(&mut self, now: Moment, name: ServiceName, span: Duration, reason: String, hint: u64) {
        self.downtimes.set(now, name.clone(), span, reason, (hint, self.id));
        self.downtimes.note_paths_of(now, &name, &self.ads);
    }

    /// Returns all downtimes, including ended ones, in the form in which they are sent to peers and stored.
    pub fn downtimes(&self, now: Moment) -> Vec<Downtime> {
        self.downtimes.snapshot(now)
    }

    /// Returns a counter that increases with every change to a downtime.
    pub fn downtimes_version(&self) -> u64 {
        self.downtimes.version
    }

    /// Restores downtimes that were stored at the moment `written`.
    pub fn restore(&mut self, written: Moment, downtimes: Vec<Downtime>) {
        self.downtimes.merge(written, downtimes);
    }

    /// Advances time and returns the sync requests to send now. The caller must report the result of each request to
    /// [`Director::merge`] or [`Director::failed`].
    pub fn tick(&mut self, now: Moment) -> Vec<(BaseUrl, DirectorSyncRequest)> {
        if now.since(self.ticked) > SUSPEND_THRESHOLD {
            self.warm_at = now.after(WARM_UP_PERIOD);
        }
        self.ticked = now;
        if now.since(self.swept) > SUSPEND_THRESHOLD {
            self.swept = now;
            self.downtimes.forget(now);
            self.ads.retain(|name, record| self.downtimes.keeps(now, name, record.last_seen));
        }
        let due = self.peers.due(now).into_iter();
        due.map(|(url, after)| (url, DirectorSyncRequest { who: self.id, url: self.url.clone(), after })).collect()
    }

    /// Responds to a sync request with the updates that the requesting director lacks. Returns `None` if the request
    /// comes from another director that uses this director's URL, because the two could never synchronise.
    pub fn page(&mut self, now: Moment, request: DirectorSyncRequest) -> Option<SyncPage> {
        let upto = Bookmark { of: self.id, ads: self.ads.number, downtimes: self.downtimes.version };
        let after = if request.who == self.id {
            upto
        } else if request.url == self.url {
            return None;
        } else {
            self.peers.called_by(now, request.url);
            // `request.after` is a cursor that marks how far the requester has synchronised. Ignore the cursor if a
            // different director process issued it.
            request.after.filter(|after| after.of == self.id).unwrap_or_default()
        };
        Some(SyncPage {
            url: self.url.clone(),
            upto,
            is_settled: self.is_warm(now),
            ads: self.ads.after(now, after.ads),
            downtimes: if upto.downtimes > after.downtimes { self.downtimes(now) } else { Vec::new() },
            directors: self.directors(now).map(|(url, age)| (url.clone(), age.as_millis() as u64)).collect(),
        })
    }

    /// Merges the response to a sync request that was sent to the director at `from`.
    ///
    /// Each age in the response is subtracted from the time at which the request was sent. Using the arrival time
    /// instead would make a dead service appear more recently seen after every slow exchange.
    pub fn merge(&mut self, now: Moment, from: &BaseUrl, page: SyncPage) {
        let Some(sent_at) = self.peers.sent_at(from) else { return };
        if page.upto.of == self.id {
            return self.peers.resolved_to_self(from);
        }
        self.downtimes.merge(sent_at, page.downtimes);
        let mut is_complete = true;
        for PageEntry(name, digest, age, ad) in page.ads {
            let last_seen = sent_at.before(Duration::from_millis(age));
            if self.downtimes.keeps(now, &name, last_seen) {
                is_complete &= self.ads.merge(name, digest, last_seen, ad);
            }
        }
        self.downtimes.note_paths(now, &self.ads);
        for (url, age) in page.directors.into_iter().filter(|(url, _)| *url != self.url) {
            self.peers.learn(url, sent_at.before(Duration::from_millis(age)));
        }
        self.peers.responded(from, &page.url, is_complete.then_some(page.upto));
        if page.is_settled && is_complete && now.since(sent_at) < SUSPEND_THRESHOLD {
            self.warm_at = now;
        }
    }

    /// Records that the sync request to `url` failed. Returns true if this is a new failure, and false if the previous
    /// request also failed.
    pub fn failed(&mut self, now: Moment, url: &BaseUrl) -> bool {
        self.peers.failed(now, url)
    }

    /// True while any sync request is in flight.
    pub fn is_syncing(&self) -> bool {
        self.peers.urls().any(|url| self.peers.sent_at(url).is_some())
    }

    /// Returns true if the director has finished warming up. It then knows all services, and may report that a path
    /// does not exist.
    pub fn is_warm(&self, now: Moment) -> bool {
        now >= self.warm_at && now.since(self.ticked) <= SUSPEND_THRESHOLD
    }

    /// Returns this director followed by its peers, each with the time since any director last saw it.
    pub fn directors(&self, now: Moment) -> impl Iterator<Item = (&BaseUrl, Duration)> {
        std::iter::once((&self.url, Duration::ZERO)).chain(self.peers.last_seen(now))
    }

    /// Returns every known service, whether or not it is offered to clients.
    pub fn ads(&self) -> impl Iterator<Item = (&ServiceName, &AdRecord)> {
        self.ads.records.iter()
    }
}

#[cfg(test)]
mod tests;
