//! A director's metrics.

use prometheus_client::{
    metrics::{counter::Counter, family::Family, gauge::ConstGauge},
    registry::Registry,
};
use tenure_core::director::{ADVERTISE_EVERY, Director};

use super::now;

#[derive(Default)]
pub(crate) struct Counters {
    pub(crate) pages: Counter,
    pub(crate) page_bytes: Counter,
    pub(super) questions: Counter,
    answers: Family<[(&'static str, u16); 1], Counter>,
}

impl Counters {
    pub(crate) fn answered(&self, status: u16) {
        self.answers.get_or_create(&[("status", status)]).inc();
    }

    /// These, and what the table holds now.
    pub(crate) fn beside(&self, table: &Director) -> Registry {
        let (mut all, now) = (Registry::with_prefix("tenure_director"), now());
        all.register("answers", "Answers to clients, by status", self.answers.clone());
        all.register("questions", "Questions to other directors", self.questions.clone());
        all.register("pages", "Answers to other directors", self.pages.clone());
        all.register("page_bytes", "The size of those", self.page_bytes.clone());
        let offered = table.ads().filter(|(name, it)| it.ad.offers() && table.withheld(now, name).is_none()).count();
        let heard = table.directors(now).filter(|(_, age)| *age < ADVERTISE_EVERY).count();
        for (name, help, value) in [
            ("services", "Services that are known", table.ads().count()),
            ("offered", "Services that clients are sent to", offered),
            ("directors", "Directors that were heard within ten seconds, with this one", heard),
            ("settled", "1 if it knows every service", usize::from(table.is_settled(now))),
        ] {
            all.register(name, help, ConstGauge::new(value as i64));
        }
        all
    }
}
