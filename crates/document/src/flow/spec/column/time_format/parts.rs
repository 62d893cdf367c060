//! Collects the parts of one time while its text is read, and combines them.

use jiff::{
    SignedDuration,
    civil::Date,
    fmt::strtime::{BrokenDownTime, Meridiem},
};

use super::{Item, LocalZone, TimeMismatch};

/// The names of UTC. Other time zone names are ambiguous: `CST` is used in the USA, China and Cuba.
const UTC_NAMES: [&str; 4] = ["UTC", "GMT", "UT", "Z"];
const UNIX_EPOCH: Date = Date::constant(1970, 1, 1);
/// Maximum number of years between a time without a year and its arrival. Only 29 February needs more than one.
const MAX_YEAR_DISTANCE: i16 = 4;
const MAX_FRACTION_DIGITS: usize = 32;

#[derive(Default)]
pub(super) struct TimeParts<'t> {
    year: Option<i16>,
    month: i8,
    day: i8,
    day_of_year: Option<i16>,
    /// The time of day. It may reach 24:00:00 through a leap second or the hour 24.
    seconds: i64,
    nanos: u32,
    is_end_of_day: bool,
    /// The offset from UTC, in seconds.
    offset: Option<i64>,
    zone_name: Option<&'t str>,
}

/// Reads a directive from at most `max` bytes at the start of `text`. Returns the value and its length.
fn parse(directive: &str, text: &str, max: usize) -> Option<(BrokenDownTime, usize)> {
    BrokenDownTime::parse_prefix(directive, &text.as_bytes()[..max.min(text.len())]).ok()
}

/// Like [`parse`], for a name in full or as three letters.
fn parse_name([full, short]: [&str; 2], text: &str) -> Option<(BrokenDownTime, usize)> {
    let is_long = text.as_bytes().get(3).is_some_and(u8::is_ascii_alphabetic);
    is_long.then(|| parse(full, text, text.len())).flatten().or_else(|| parse(short, text, 3))
}

fn length_of(text: &str, is_part: impl Fn(char) -> bool) -> usize {
    text.len() - text.trim_start_matches(is_part).len()
}

fn starts_with(text: &str, prefix: &str) -> bool {
    text.get(..prefix.len()).is_some_and(|start| start.eq_ignore_ascii_case(prefix))
}

fn utc_name_length(text: &str) -> Option<usize> {
    UTC_NAMES.iter().find(|name| starts_with(text, name)).map(|name| name.len())
}

/// Some zones have names such as `+04`.
fn zone_name_length(text: &str) -> Option<usize> {
    Some(length_of(text, |c| c.is_ascii_alphanumeric() || "+-/_".contains(c))).filter(|length| *length > 0)
}

impl<'t> TimeParts<'t> {
    /// Reads an item from the start of `text`, and returns its length. `neighbours` are the items before and after it.
    pub(super) fn read(&mut self, item: Item, neighbours: [Option<Item>; 2], text: &str) -> Option<usize> {
        let digits = |text: &str| length_of(text, |c| c.is_ascii_digit());
        // Leading zeros are optional only between separators. Otherwise `%H%M%S` would read 12345 as 12:34:05.
        let is_padded =
            matches!(item, Item::Year | Item::ShortYear) || neighbours.iter().flatten().any(|it| it.is_digits());
        let number = |directive, width| {
            let sign = usize::from(item == Item::Year && text.starts_with(['+', '-']));
            let fits = digits(&text[sign..]) >= if is_padded { width } else { 1 };
            fits.then(|| parse(directive, text, sign + width)).flatten()
        };
        let (time, length) = match item {
            Item::Literal(c) => return starts_with(text, c.encode_utf8(&mut [0; 4])).then_some(c.len_utf8()),
            // Recent versions of Java and of browsers write a no-break space before AM and PM.
            Item::Space => {
                let is_space = |c: char| c.is_ascii_whitespace() || matches!(c, '\u{a0}' | '\u{202f}');
                let is_literal = |c| neighbours[1] == Some(Item::Literal(c));
                return Some(length_of(text, |c| is_space(c) && !is_literal(c))).filter(|length| *length > 0);
            }
            Item::Year => number("%Y", 4)?,
            Item::ShortYear => number("%y", 2)?,
            Item::Month => number("%m", 2)?,
            Item::MonthName => {
                let (time, length) = parse_name(["%B", "%b"], text)?;
                let is_sept = length == 3
                    && starts_with(text, "sept")
                    && !text[4..].starts_with(|c: char| c.is_ascii_alphabetic())
                    && !matches!(neighbours[1], Some(Item::Literal('t' | 'T')));
                (time, length + usize::from(is_sept))
            }
            Item::Day => number("%d", 2)?,
            Item::DayOfYear => number("%j", 3)?,
            Item::Weekday => parse_name(["%A", "%a"], text)?,
            Item::Hour if text.starts_with("24") => {
                self.is_end_of_day = true;
                return Some(2);
            }
            Item::Hour => number("%H", 2)?,
            Item::Hour12 => number("%I", 2)?,
            Item::Period => parse("%p", text, 2)?,
            Item::Minute => number("%M", 2)?,
            Item::Second => number("%S", 2)?,
            Item::Fraction => (parse("%f", text, digits(text))?.0, digits(text).min(MAX_FRACTION_DIGITS)),
            Item::OptionalFraction => {
                let fraction = text.strip_prefix('.').and_then(|rest| self.read(Item::Fraction, neighbours, rest));
                return Some(fraction.map_or(0, |length| length + 1));
            }
            Item::Offset if utc_name_length(text).is_some() => {
                self.offset = Some(0);
                return utc_name_length(text);
            }
            Item::Offset => [("%z", 5), ("%:z", 6), ("%:::z", 3)].iter().find_map(|it| parse(it.0, text, it.1))?,
            // The offset determines the time, so the name is only skipped.
            Item::ZoneName => return zone_name_length(text),
        };
        self.add(item, &time, text).map(|()| length)
    }

    fn add(&mut self, item: Item, time: &BrokenDownTime, text: &str) -> Option<()> {
        match item {
            Item::Year => self.year = time.year(),
            // Years with two digits are 1970 to 2069, as in PostgreSQL.
            Item::ShortYear => self.year = time.year().map(|year| if year == 1969 { 2069 } else { year }),
            Item::Month | Item::MonthName => self.month = time.month()?,
            Item::Day => self.day = time.day()?,
            Item::DayOfYear => self.day_of_year = time.day_of_year(),
            Item::Hour => self.seconds += i64::from(time.hour()?) * 3_600,
            Item::Hour12 => self.seconds += i64::from(time.hour()? % 12) * 3_600,
            Item::Period => self.seconds += if time.meridiem()? == Meridiem::PM { 12 * 3_600 } else { 0 },
            Item::Minute => self.seconds += i64::from(time.minute()?) * 60,
            // A leap second rolls over into the next minute, as in PostgreSQL.
            Item::Second => self.seconds += i64::from(time.second()?) + i64::from(text.starts_with("60")),
            Item::Fraction => self.nanos = time.subsec_nanosecond()?.unsigned_abs(),
            Item::Offset => self.offset = Some(time.offset()?.seconds().into()),
            Item::Literal(_) | Item::Space | Item::Weekday | Item::OptionalFraction | Item::ZoneName => (),
        }
        Some(())
    }

    /// Reads the name of a time zone in a format without an offset, and returns its length.
    pub(super) fn read_zone(&mut self, text: &'t str, has_local_zone: bool) -> Option<usize> {
        if let Some(length) = utc_name_length(text) {
            self.offset = Some(0);
            return Some(length);
        }
        self.zone_name = Some(&text[..zone_name_length(text).filter(|_| has_local_zone)?]);
        self.zone_name.map(str::len)
    }

    /// See [`TimeFormat::read`](super::TimeFormat::read).
    pub(super) fn unix_time(&self, zone: Option<&LocalZone>, arrived: i64) -> Result<(i64, u32), TimeMismatch> {
        let nearest = || {
            let year = UNIX_EPOCH.checked_add(SignedDuration::from_secs(arrived)).ok()?.year();
            let years = |distance| (year - distance..=year + distance).filter_map(|year| self.local_seconds(year));
            let nearest = |distance| years(distance).min_by_key(|local| local.abs_diff(arrived));
            nearest(1).or_else(|| nearest(MAX_YEAR_DISTANCE))
        };
        let local = self.year.map_or_else(nearest, |year| self.local_seconds(year)).ok_or(TimeMismatch::NoSuchDate)?;
        let offset = match (self.offset, zone) {
            (None, Some(zone)) => zone.offset_at(local, self.zone_name).ok_or(TimeMismatch::UnknownZone)?,
            (offset, _) => offset.unwrap_or(0),
        };
        Ok((local - offset, self.nanos))
    }

    /// Returns the seconds since 1970 without any offset, or `None` if the time does not exist in that year.
    fn local_seconds(&self, year: i16) -> Option<i64> {
        let date = match self.day_of_year {
            Some(day) => Date::new(year, 1, 1).ok()?.with().day_of_year(day).build(),
            None => Date::new(year, self.month, self.day),
        };
        let is_valid = !self.is_end_of_day || (self.seconds, self.nanos) == (0, 0);
        let seconds = if self.is_end_of_day { 24 * 3_600 } else { self.seconds };
        Some(date.ok().filter(|_| is_valid)?.duration_since(UNIX_EPOCH).as_secs() + seconds)
    }
}
