//! Reads times and dates.

use tenure_codec::{
    dates,
    dates::Reading,
    record::Cell,
    timestamp::{DAY_MICROS, EPOCH_DAYS, timestamp},
};
use time::{OffsetDateTime, format_description::well_known::Rfc2822};

use super::{ALLOW_ROUNDING, is_not, shown, text, trimmed_text};

/// Reads a time as microseconds since 2000. `zoned` has the same meaning as for [`timestamp`].
pub(crate) fn instant(cell: Cell<'_>, zoned: bool) -> Result<i64, String> {
    let expected = "a time such as 2026-01-31T12:00:00Z; for another notation, set the column's `format` or `epoch`";
    let text = trimmed_text(cell).ok_or_else(|| is_not(cell, &expected))?;
    let iso = |text: &str| {
        let text = text.strip_suffix("UTC").or_else(|| text.strip_suffix("GMT")).unwrap_or(text);
        timestamp(text, zoned).filter(|micros| ![i64::MIN, i64::MAX].contains(micros))
    };
    if let Some(micros) = iso(text) {
        return Ok(micros);
    }
    let micros = match (dates::read(text, None), OffsetDateTime::parse(text, &Rfc2822)) {
        (_, Ok(time)) => {
            let offset = if zoned { 0 } else { time.offset().whole_seconds() };
            Some((time.unix_timestamp() + i64::from(offset)) * 1_000_000 - EPOCH_DAYS * DAY_MICROS)
        }
        (Some(Reading::Iso(text)), _) => iso(&text),
        (Some(Reading::Ambiguous), _) => {
            return Err(format!("{} is ambiguous; set the column's `date_order` to dmy or mdy", shown(cell)));
        }
        (Some(Reading::Impossible) | None, _) => iso(&text.replacen('/', "-", 2)),
    };
    micros.ok_or_else(|| is_not(cell, &expected))
}

/// Reads a date as days since 2000. A time of day other than midnight is an error, because it would be lost.
pub(crate) fn day(cell: Cell<'_>) -> Result<i64, String> {
    match instant(cell, false)? {
        micros if micros % DAY_MICROS == 0 && second_places(text(cell)) == 0 => Ok(micros / DAY_MICROS),
        _ => Err(format!("{} has a time of day, which a date column would drop; {ALLOW_ROUNDING}", shown(cell))),
    }
}

/// Counts the decimal places of the seconds in a time, without trailing zeros.
pub(crate) fn second_places(time: &str) -> usize {
    let fraction = time.bytes().skip_while(|byte| *byte != b':').skip_while(|byte| !b".,".contains(byte)).skip(1);
    (1..).zip(fraction.take_while(u8::is_ascii_digit)).filter(|(_, digit)| *digit != b'0').last().map_or(0, |it| it.0)
}
