//! The time zones of columns with local times.

use jiff::{
    SignedDuration, Timestamp, ZonedDateTime,
    civil::DateTime,
    tz::{AmbiguousOffset, TimeZone, TimeZoneDatabase},
};

/// A zone of the IANA time zone database, which is built in.
#[derive(Clone, Debug)]
pub struct LocalZone(TimeZone);

impl LocalZone {
    /// Finds a zone by its name, such as `Europe/Berlin`, in any letter case.
    pub fn named(name: &str) -> Option<LocalZone> {
        TimeZoneDatabase::bundled().get(name).ok().filter(|zone| !zone.is_unknown()).map(LocalZone)
    }

    pub(in crate::flow::spec) fn at(&self, time: Timestamp) -> ZonedDateTime {
        time.to_zoned_datetime(self.0.clone())
    }

    /// Returns the zone's offset from UTC in seconds. `local` counts the seconds since 1970 on the zone's clocks.
    ///
    /// In an hour that is repeated or skipped, the offset before the change applies, unless `abbreviation` names the
    /// other one. Returns `None` if the zone does not have that abbreviation at this time.
    pub fn offset_at(&self, local: i64, abbreviation: Option<&str>) -> Option<i64> {
        let time = DateTime::constant(1970, 1, 1, 0, 0, 0, 0).saturating_add(SignedDuration::from_secs(local));
        let offsets = match self.0.to_ambiguous_timestamp(time).offset() {
            AmbiguousOffset::Unambiguous { offset } => [offset; 2],
            AmbiguousOffset::Gap { before, after } | AmbiguousOffset::Fold { before, after } => [before, after],
        };
        let offsets = offsets.map(|offset| i64::from(offset.seconds()));
        let Some(wanted) = abbreviation else { return Some(offsets[0]) };
        let times = offsets.into_iter().filter_map(|offset| Timestamp::from_second(local - offset).ok());
        let mut rules = times.map(|time| self.0.to_offset_info(time));
        rules.find(|rule| rule.abbreviation().eq_ignore_ascii_case(wanted)).map(|rule| rule.offset().seconds().into())
    }
}
