//! A director: it hears services, asks the other directors what is new, and says where a path or a flow is.
//!
//! Nothing is agreed on. Ads have one order, the greater one wins wherever two meet, and everything is repeated until
//! it is right. Times travel as ages, so no two clocks are compared; an age needs room before `now`, so the clock that
//! is handed in must not begin near zero.

mod ad;
mod ads;
mod choose;
mod downtimes;
mod page;
mod peers;
mod prefix;

use std::time::Duration;

pub use ad::{ADVERTISE_EVERY, Ad, BaseUrl};
pub use ads::{AdRecord, AdRefusal};
pub use choose::{Choice, Withheld};
pub use downtimes::{DOWNTIME_MAX, Downtime};
pub use page::{Bookmark, PageEntry, Question, SyncPage};
pub use peers::{ASK_EVERY, DirectorSet};
pub use prefix::Prefix;

use self::{ads::Ads, downtimes::Downtimes};
use crate::{id::ServiceName, moment::Moment};

/// What nobody has heard for so long is forgotten, by all at about the same time. So there are no tombstones.
pub const FORGET_AFTER: Duration = Duration::from_secs(3600);
/// A director that has listened for so long has heard every service.
pub const SETTLE_AFTER: Duration = Duration::from_secs(15);
/// A process that had no tick for so long has slept, and begins anew.
const SLEPT: Duration = Duration::from_secs(10);

/// One life of one director.
#[derive(Debug)]
pub struct Director {
    id: u64,
    url: BaseUrl,
    ads: Ads,
    downtimes: Downtimes,
    peers: DirectorSet,
    /// From when on what it does not know is not there.
    settles: Moment,
    ticked: Moment,
    swept: Moment,
}

impl Director {
    /// One that knows nothing yet. `id` is random, and `url` is where others reach it.
    pub fn new(now: Moment, id: u64, url: BaseUrl) -> Director {
        let (ads, downtimes, peers) = Default::default();
        Director { id, url, ads, downtimes, peers, settles: now.after(SETTLE_AFTER), ticked: now, swept: now }
    }

    /// These are asked for as long as they are configured.
    pub fn configure(&mut self, urls: &[BaseUrl]) {
        self.peers.configure(urls);
    }

    /// A service speaks for itself.
    ///
    /// # Errors
    /// Why the ad is not taken.
    pub fn hear(&mut self, now: Moment, name: ServiceName, ad: Ad) -> Result<(), AdRefusal> {
        if ad.url.is_below(&self.url) || self.peers.urls().any(|director| ad.url.is_below(director)) {
            return Err(AdRefusal::Circles);
        }
        self.ads.hear(now, name, ad)
    }

    /// Takes a service out for that long from now; zero ends its downtime. `hint` is the time of day: it ranks this word
    /// above earlier ones that this director has not heard of.
    pub fn set_downtime(&mut self, now: Moment, name: ServiceName, span: Duration, reason: String, hint: u64) {
        self.downtimes.set(now, name, span, reason, (hint, self.id));
    }

    /// The downtimes, as they are told to others and written down; ended ones, too.
    pub fn downtimes(&self, now: Moment) -> Vec<Downtime> {
        self.downtimes.told(now)
    }

    /// Rises with each change of a downtime.
    pub fn downtimes_version(&self) -> u64 {
        self.downtimes.version
    }

    /// Takes in downtimes that were written down at that moment.
    pub fn restore(&mut self, written: Moment, downtimes: Vec<Downtime>) {
        self.downtimes.merge(written, downtimes);
    }

    /// Who is to be asked what now. Each question ends in [`Director::merge`] or [`Director::failed`].
    pub fn tick(&mut self, now: Moment) -> Vec<(BaseUrl, Question)> {
        if now.since(self.ticked) > SLEPT {
            self.settles = now.after(SETTLE_AFTER);
        }
        self.ticked = now;
        if now.since(self.swept) > SLEPT {
            self.swept = now;
            self.downtimes.forget(now);
            self.ads.retain(|name, record| self.downtimes.keeps(now, name, record.heard));
        }
        let due = self.peers.due(now).into_iter();
        due.map(|(url, after)| (url, Question { who: self.id, url: self.url.clone(), after })).collect()
    }

    /// What is new for the caller. None if that is another director with this one's URL: the two would never meet.
    pub fn page(&mut self, now: Moment, question: Question) -> Option<SyncPage> {
        let upto = Bookmark { of: self.id, ads: self.ads.number, downtimes: self.downtimes.version };
        let after = if question.who == self.id {
            upto
        } else if question.url == self.url {
            return None;
        } else {
            self.peers.called_by(now, question.url);
            // Numbers belong to one life of one director.
            question.after.filter(|after| after.of == self.id).unwrap_or_default()
        };
        Some(SyncPage {
            url: self.url.clone(),
            upto,
            is_settled: self.is_settled(now),
            ads: self.ads.after(now, after.ads),
            downtimes: if upto.downtimes > after.downtimes { self.downtimes(now) } else { Vec::new() },
            directors: self.directors(now).map(|(url, age)| (url.clone(), age.as_millis() as u64)).collect(),
        })
    }

    /// Takes in the answer to the question to `from`. Its ages count from that question, or each slow hop would make a
    /// dead service younger.
    pub fn merge(&mut self, now: Moment, from: &BaseUrl, page: SyncPage) {
        let Some(asked) = self.peers.asked(from) else { return };
        if page.upto.of == self.id {
            return self.peers.is_oneself(from);
        }
        self.downtimes.merge(asked, page.downtimes);
        let mut is_whole = true;
        for PageEntry(name, digest, age, ad) in page.ads {
            let heard = asked.before(Duration::from_millis(age));
            if self.downtimes.keeps(now, &name, heard) {
                is_whole &= self.ads.merge(name, digest, heard, ad);
            }
        }
        for (url, age) in page.directors.into_iter().filter(|(url, _)| *url != self.url) {
            self.peers.learn(url, asked.before(Duration::from_millis(age)));
        }
        self.peers.answered(from, &page.url, is_whole.then_some(page.upto));
        if page.is_settled && is_whole && now.since(asked) < SLEPT {
            self.settles = now;
        }
    }

    /// The question to `url` has no answer. True if the one before had.
    pub fn failed(&mut self, now: Moment, url: &BaseUrl) -> bool {
        self.peers.failed(now, url)
    }

    /// True while a question is under way.
    pub fn is_asking(&self) -> bool {
        self.peers.urls().any(|url| self.peers.asked(url).is_some())
    }

    /// True if it may say that something is not there.
    pub fn is_settled(&self, now: Moment) -> bool {
        now >= self.settles && now.since(self.ticked) <= SLEPT
    }

    /// Itself first, then the others, each with how long ago anybody heard it.
    pub fn directors(&self, now: Moment) -> impl Iterator<Item = (&BaseUrl, Duration)> {
        std::iter::once((&self.url, Duration::ZERO)).chain(self.peers.heard(now))
    }

    /// Every service that it knows, offered or not.
    pub fn ads(&self) -> impl Iterator<Item = (&ServiceName, &AdRecord)> {
        self.ads.records.iter()
    }
}

#[cfg(test)]
mod tests;
