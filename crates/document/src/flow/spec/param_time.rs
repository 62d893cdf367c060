//! Parameters whose value is a formatted time.

use jiff::{Timestamp, fmt::strtime};
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

use super::{Document, LocalZone, ProblemList, Span, is_default, placeholders};

/// Maximum length of a format, in bytes.
const MAX_FORMAT_BYTES: usize = 128;

/// A time that is formatted for each connection or request, as in `{ time: { offset: -1d, format: "%Y%m%d%H00" } }`.
#[derive(Clone, PartialEq, Debug, Serialize, Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
pub struct TimeParam {
    /// The time to start from. Default: `now`.
    #[serde(default, skip_serializing_if = "is_default")]
    pub from: TimeOrigin,
    /// A duration to add, such as `2h`, `-30m` or `-1d`. A day has 24 hours. Default: none.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub offset: Option<String>,
    /// A `strftime` format, such as `%Y-%m-%d`. `%s` gives the seconds since 1970, and `%3f` the milliseconds of the
    /// second. Default: `%Y-%m-%dT%H:%M:%SZ`, or with `time_zone`, `%Y-%m-%dT%H:%M:%S%:z`. A time in a gap also keeps its
    /// fraction of a second.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub format: Option<String>,
    /// The IANA name of the zone in which the time is written, such as `Europe/Berlin`. Default: `UTC`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub time_zone: Option<String>,
}

/// The time from which a `time` parameter starts.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "snake_case")]
pub enum TimeOrigin {
    /// The time of the request.
    #[default]
    Now,
    /// The flow's position, which is a time in ISO 8601 or a number since 1970. While the flow has no position, the time
    /// of the request is used.
    Position,
    /// The value of `{gap.position}`, in the request of a `backfill`.
    #[serde(rename = "gap.position")]
    GapPosition,
    /// The value of `{gap.end}`, in the request of a `backfill`.
    #[serde(rename = "gap.end")]
    GapEnd,
}

impl TimeParam {
    /// Formats a time, which is in milliseconds since 1970. Returns `None` if the time or a setting is invalid.
    pub fn formatted(&self, unix_millis: i64) -> Option<String> {
        let time = Timestamp::from_millisecond(unix_millis.checked_add(self.offset_millis()?)?).ok()?;
        let zone = LocalZone::named(self.time_zone.as_deref().unwrap_or("UTC"))?;
        // A backfill that pages backward would skip the rest of a second.
        let fraction = if matches!(self.from, TimeOrigin::GapPosition | TimeOrigin::GapEnd) { "%.f" } else { "" };
        let usual = format!("%Y-%m-%dT%H:%M:%S{fraction}{}", if self.time_zone.is_some() { "%:z" } else { "Z" });
        strtime::format(self.format.as_deref().unwrap_or(&usual), &zone.at(time)).ok()
    }

    fn offset_millis(&self) -> Option<i64> {
        let Some(offset) = self.offset.as_deref() else { return Some(0) };
        let length = i64::try_from(Span::period(offset.trim_start_matches(['-', '+'])).ok()?.0.as_millis()).ok()?;
        Some(if offset.starts_with('-') { -length } else { length })
    }

    pub(super) fn check(&self, document: &Document, name: &str, problems: &mut ProblemList) {
        let (field, problem) = if self.offset_millis().is_none() {
            ("offset", "is not a duration; write one such as -1d, -30m or 2h")
        } else if self.time_zone.as_deref().is_some_and(|name| LocalZone::named(name).is_none()) {
            ("time_zone", "is not a time zone; write a name such as Europe/Berlin")
        } else if self.format.as_ref().is_some_and(|it| it.len() > MAX_FORMAT_BYTES || !it.contains('%'))
            || self.formatted(0).is_none()
        {
            ("format", "is not a strftime format of at most 128 bytes; write one such as %Y-%m-%dT%H:%M:%SZ")
        } else if self.from == TimeOrigin::Position && document.codec.position().is_none() {
            ("from", "requires a position; set the codec's `position` to the field that has each record's time")
        } else if matches!(self.from, TimeOrigin::GapPosition | TimeOrigin::GapEnd)
            && (document.backfill.is_none() || document.source_templates().flat_map(placeholders).any(|it| it == name))
        {
            ("from", "is known only in the request of a `backfill`")
        } else {
            return;
        };
        problems.add(format!("params.{name}.time.{field}"), problem);
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn a_time_is_shifted_and_written_in_its_zone() {
        // 2026-03-29T01:30:15.250Z, half an hour after the start of summer time in Berlin.
        let now = 1_774_747_815_250;
        for (settings, expected) in [
            (json!({}), Some("2026-03-29T01:30:15Z")),
            (json!({ "offset": "-1d", "format": "%Y%m%d%H00" }), Some("202603280100")),
            (json!({ "offset": "+90m", "format": "%s%3f" }), Some("1774753215250")),
            (json!({ "time_zone": "Europe/Berlin" }), Some("2026-03-29T03:30:15+02:00")),
            (json!({ "offset": "1 day" }), None),
            (json!({ "format": "%" }), None),
        ] {
            let param: TimeParam = serde_json::from_value(settings.clone()).unwrap();
            assert_eq!(param.formatted(now).as_deref(), expected, "{settings}");
        }
    }
}
