//! A rate of records, such as `50/s`.

use std::{fmt, num::NonZeroU32, str::FromStr, time::Duration};

use schemars::JsonSchema;
use serde::{Deserialize, Deserializer, Serialize, de::Error as _};

use crate::parse_error::ParseError;

/// The spellings of each unit, and its length in seconds. The first spelling is the one that Tenure writes.
const UNITS: [(&[&str], u32); 3] =
    [(&["s", "sec", "second"], 1), (&["m", "min", "minute"], 60), (&["h", "hour"], 3600)];

/// A number of records for each second, minute or hour, such as `50/s`, `600/m` or `10000/h`.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, JsonSchema)]
#[serde(into = "String")]
#[schemars(with = "String")]
pub struct RecordRate {
    records: NonZeroU32,
    seconds: u32,
}

impl RecordRate {
    /// Returns the time that this many records take.
    pub fn time_for(self, records: u32) -> Duration {
        Duration::from_secs(self.seconds.into()) * records / self.records.get()
    }

    /// Returns the records of one second, or 1 for a lower rate.
    pub fn per_second(self) -> u32 {
        (self.records.get() / self.seconds).max(1)
    }
}

impl FromStr for RecordRate {
    type Err = ParseError;

    fn from_str(text: &str) -> Result<RecordRate, ParseError> {
        let parsed = text.split_once('/').and_then(|(records, unit)| {
            let is_unit = |names: &[&str]| names.iter().any(|name| name.eq_ignore_ascii_case(unit.trim()));
            Some(RecordRate {
                records: records.trim().parse().ok()?,
                seconds: UNITS.iter().find(|it| is_unit(it.0))?.1,
            })
        });
        parsed.ok_or_else(|| {
            ParseError(format!(
                "{text:?} is not a rate; write a whole number above 0 and a unit, such as 50/s, 600/m or 1000/h"
            ))
        })
    }
}

/// Implemented by hand, so that the error for a number without a unit can suggest the units.
impl<'de> Deserialize<'de> for RecordRate {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<RecordRate, D::Error> {
        let value = serde_json::Value::deserialize(deserializer)?;
        value.as_str().map_or_else(|| value.to_string().parse(), str::parse).map_err(D::Error::custom)
    }
}

impl fmt::Display for RecordRate {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let unit = UNITS.iter().find(|(_, seconds)| *seconds == self.seconds).map_or("s", |(names, _)| names[0]);
        write!(f, "{}/{unit}", self.records)
    }
}

impl From<RecordRate> for String {
    fn from(rate: RecordRate) -> String {
        rate.to_string()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_rate_has_a_positive_number_and_a_unit() {
        let rate: RecordRate = "120 / Min".parse().unwrap();
        assert_eq!(
            (rate.to_string().as_str(), rate.per_second(), rate.time_for(3)),
            ("120/m", 2, Duration::from_millis(1500))
        );
        for bad in ["50", "0/s", "-1/s", "0.5/s", "5/d", "/s"] {
            assert!(bad.parse::<RecordRate>().is_err(), "{bad}");
        }
    }
}
