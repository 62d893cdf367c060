//! The directors that somebody knows. None is forgotten because it fails: a set that shrinks by failure ends in an
//! outage. It is only asked less often.

use std::{collections::BTreeMap, time::Duration};

use super::{BaseUrl, Bookmark, FORGET_AFTER};
use crate::moment::Moment;

/// How often a director asks each other one.
pub const ASK_EVERY: Duration = Duration::from_secs(1);
/// A second name of a director may come to mean another one.
const ALIAS_EVERY: Duration = Duration::from_secs(60);
/// The pause after failures doubles up to this.
const PAUSE_MAX: Duration = Duration::from_secs(8);

/// For directors and for services alike: configured ones stay, learned ones for an hour after anybody heard them.
#[derive(Debug, Default)]
pub struct DirectorSet(BTreeMap<BaseUrl, Peer>);

#[derive(Debug, Default)]
struct Peer {
    is_configured: bool,
    /// When anybody heard a director whose own URL this is.
    heard: Option<Moment>,
    /// When the question went out that is under way.
    asked: Option<Moment>,
    due: Moment,
    failures: u32,
    bookmark: Option<Bookmark>,
}

impl DirectorSet {
    /// These are the configured ones from now on.
    pub fn configure(&mut self, urls: &[BaseUrl]) {
        self.0.values_mut().for_each(|peer| peer.is_configured = false);
        urls.iter().for_each(|url| self.0.entry(url.clone()).or_default().is_configured = true);
    }

    /// Somebody heard that director then.
    pub fn learn(&mut self, url: BaseUrl, heard: Moment) {
        let peer = self.0.entry(url).or_default();
        peer.heard = peer.heard.max(Some(heard));
    }

    /// Drops those that nobody has heard for an hour.
    pub fn forget(&mut self, now: Moment) {
        self.0.retain(|_, peer| {
            peer.heard = peer.heard.filter(|heard| now.since(*heard) < FORGET_AFTER);
            peer.is_configured || peer.heard.is_some() || peer.asked.is_some()
        });
    }

    /// Everything that is called, second names included.
    pub fn urls(&self) -> impl Iterator<Item = &BaseUrl> {
        self.0.keys()
    }

    /// The directors by their own URLs, and how long ago each was heard.
    pub fn heard(&self, now: Moment) -> impl Iterator<Item = (&BaseUrl, Duration)> {
        self.0.iter().filter_map(move |(url, peer)| Some((url, now.since(peer.heard?))))
    }

    /// Who asks is back, whatever became of the last questions to it.
    pub(super) fn called_by(&mut self, now: Moment, url: BaseUrl) {
        let peer = self.0.entry(url).or_default();
        peer.heard = Some(now);
        if peer.failures > 0 {
            peer.due = now;
        }
    }

    /// Who is asked now; one question at a time each.
    pub(super) fn due(&mut self, now: Moment) -> Vec<(BaseUrl, Option<Bookmark>)> {
        self.forget(now);
        let ask = |(url, peer): (&BaseUrl, &mut Peer)| {
            peer.asked = Some(now);
            (url.clone(), peer.bookmark)
        };
        self.0.iter_mut().filter(|(_, peer)| peer.asked.is_none() && now >= peer.due).map(ask).collect()
    }

    pub(super) fn asked(&self, url: &BaseUrl) -> Option<Moment> {
        self.0.get(url)?.asked
    }

    /// A second name rests while its director answers under its `own`.
    pub(super) fn answered(&mut self, url: &BaseUrl, own: &BaseUrl, bookmark: Option<Bookmark>) {
        let is_spare = url != own && self.0.get(own).is_some_and(|peer| peer.failures == 0 && peer.bookmark.is_some());
        self.rest(url, if is_spare { ALIAS_EVERY } else { ASK_EVERY }, bookmark);
    }

    /// It may be the name that all directors share, and the only way to the others.
    pub(super) fn is_oneself(&mut self, url: &BaseUrl) {
        let is_alone = self.0.values().all(|peer| peer.heard.is_none());
        self.rest(url, if is_alone { PAUSE_MAX } else { ALIAS_EVERY }, None);
    }

    fn rest(&mut self, url: &BaseUrl, span: Duration, bookmark: Option<Bookmark>) {
        if let Some(peer) = self.0.get_mut(url)
            && let Some(asked) = peer.asked.take()
        {
            (peer.due, peer.failures, peer.bookmark) = (asked.after(span), 0, bookmark);
        }
    }

    /// True for the first failure in a row.
    pub(super) fn failed(&mut self, now: Moment, url: &BaseUrl) -> bool {
        let Some(peer) = self.0.get_mut(url) else { return false };
        (peer.asked, peer.due) = (None, now.after(PAUSE_MAX.min(ASK_EVERY * (1 << peer.failures.min(8)))));
        peer.failures += 1;
        peer.failures == 1
    }
}
