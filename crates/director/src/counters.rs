//! A director's metrics.

use prometheus_client::{
    metrics::{counter::Counter, family::Family, gauge::ConstGauge},
    registry::Registry,
};
use tenure_director_rules::{ADVERTISE_INTERVAL, Director};

use crate::clocks::now;

/// The metrics of a director.
#[derive(Default)]
pub struct Counters {
    pub(crate) pages: Counter,
    pub(crate) page_bytes: Counter,
    pub(crate) sync_requests: Counter,
    responses: Family<[(&'static str, u16); 1], Counter>,
}

impl Counters {
    /// Counts a response to a client by its status code.
    pub fn count_response(&self, status: u16) {
        self.responses.get_or_create(&[("status", status)]).inc();
    }

    /// Returns a metrics registry with these counters, and with gauges for the director's current state.
    pub fn registry(&self, table: &Director) -> Registry {
        let (mut all, now) = (Registry::with_prefix("tenure_director"), now());
        all.register("answers", "Number of responses to clients, by HTTP status", self.responses.clone());
        all.register("questions", "Number of sync requests sent to other directors", self.sync_requests.clone());
        all.register("pages", "Number of sync responses sent to other directors", self.pages.clone());
        all.register(
            "page_bytes",
            "Total size of the sync responses sent to other directors, in bytes",
            self.page_bytes.clone(),
        );
        let offered = table.ads().filter(|(name, it)| it.ad.offers() && table.withheld(now, name).is_none()).count();
        let recently_seen = table.directors(now).filter(|(_, age)| *age < ADVERTISE_INTERVAL).count();
        for (name, help, value) in [
            ("services", "Number of services that this director knows", table.ads().count()),
            ("offered", "Number of services that clients are currently redirected to", offered),
            ("directors", "Number of directors seen within the last ten seconds, including this one", recently_seen),
            (
                "settled",
                "1 if this director's table of services is complete, otherwise 0",
                usize::from(table.is_warm(now)),
            ),
        ] {
            all.register(name, help, ConstGauge::new(value as i64));
        }
        all
    }
}
