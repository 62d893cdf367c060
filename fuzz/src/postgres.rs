//! The PostgreSQL sink without a server: cells in binary, times, connection strings.

use tenure_codec::record::Cell;
use tenure_sinks::postgres::fuzz;

use crate::draw::Draw;

/// Object ids of the types that are sent in binary, with a modifier for `varchar(4)`.
const TYPES: [(u32, i32); 14] = [
    (16, -1),
    (21, -1),
    (23, -1),
    (20, -1),
    (700, -1),
    (701, -1),
    (1700, -1),
    (25, -1),
    (1043, 8),
    (114, -1),
    (3802, -1),
    (1114, -1),
    (1184, -1),
    (2950, -1),
];

/// A row of any cells for columns of any types.
pub(crate) fn postgres_row(data: &[u8]) {
    let mut draw = Draw::new(data);
    let (mut values, mut types) = (Vec::new(), Vec::new());
    while !draw.is_empty() && values.len() < 8 {
        types.push(TYPES[draw.below(TYPES.len())]);
        values.push(value(&mut draw));
    }
    let row: Vec<Cell<'_>> = values.iter().map(|(kind, text)| kind(text)).collect();
    let binary = fuzz::binary_row(&row, &types).expect("all of these are sent in binary");
    // But for times in other words, which the server gets to read.
    let is_left = |(column, _): &(usize, String)| matches!((types[*column].0, row[*column]), (1114 | 1184, Cell::Text(text)) if text.contains(|c: char| c.is_ascii_digit()));
    if !binary.as_ref().is_err_and(is_left) {
        assert_eq!(fuzz::text_row(&row, &types).err(), binary.clone().err(), "both forms take the same");
    }
    match binary {
        Ok(bytes) => read_back(&bytes, &row, &types),
        Err((column, wrong)) => {
            assert!(column < row.len() && !wrong.is_empty());
            assert!(row[column] != Cell::Null, "nothing fits everywhere");
            let wide = matches!(types[column].0, 25 | 114 | 3802);
            assert!(!wide || wrong.contains("NUL"), "text and JSON take everything but NUL: {wrong}");
        }
    }
    as_text(&row);
}

/// What kind of cell a text is.
type Makes = fn(&str) -> Cell<'_>;

/// A cell's text, and what makes the cell of it.
fn value(draw: &mut Draw<'_>) -> (Makes, String) {
    let number = |text: String| -> (Makes, String) { (|text| Cell::Number(text), text) };
    match draw.below(7) {
        0 => (|_| Cell::Null, String::new()),
        1 if draw.chance(128) => (|_| Cell::Bool(true), String::new()),
        1 => (|_| Cell::Bool(false), String::new()),
        2 => number((i64::from(draw.u32()) << draw.below(33)).to_string()),
        3 => number(format!("{}.{}", i64::from(draw.byte()) - 128, draw.u32())),
        4 => {
            let real = f64::from_bits(u64::from(draw.u32()) << 32 | u64::from(draw.u32()));
            // JSON has no other.
            if real.is_finite() { number(format!("{real:e}")) } else { (|_| Cell::Null, String::new()) }
        }
        5 => (|text| Cell::Text(text), draw.text()),
        _ => (|text| Cell::Json(text), serde_json::Value::from(draw.text()).to_string()),
    }
}

/// Reads a row as the server would.
fn read_back(bytes: &[u8], row: &[Cell<'_>], types: &[(u32, i32)]) {
    let mut rest = bytes;
    let mut next = |length: usize| {
        let (taken, behind) = rest.split_at(length);
        rest = behind;
        taken
    };
    assert_eq!(next(2), (row.len() as u16).to_be_bytes());
    for (cell, (oid, _)) in row.iter().zip(types) {
        let length = i32::from_be_bytes(next(4).try_into().expect("four bytes"));
        assert_eq!(length == -1, *cell == Cell::Null, "{cell:?}");
        if let Ok(length) = usize::try_from(length) {
            column_holds(next(length), cell, *oid);
        }
    }
    assert!(rest.is_empty());
}

/// The value is the cell's own.
fn column_holds(value: &[u8], cell: &Cell<'_>, oid: u32) {
    let whole = || match value.len() {
        2 => i64::from(i16::from_be_bytes(value.try_into().expect("two"))),
        4 => i64::from(i32::from_be_bytes(value.try_into().expect("four"))),
        _ => i64::from_be_bytes(value.try_into().expect("eight")),
    };
    let length = match oid {
        16 => Some(1),
        21 => Some(2),
        23 | 700 => Some(4),
        20 | 701 | 1114 | 1184 => Some(8),
        2950 => Some(16),
        _ => None,
    };
    assert!(length.is_none_or(|length| value.len() == length), "{oid} in {} bytes", value.len());
    match (oid, cell) {
        (16, Cell::Bool(b)) => assert_eq!(value, [u8::from(*b)]),
        (21 | 23 | 20, Cell::Number(n) | Cell::Text(n)) => {
            assert!(n.trim().parse() == Ok(whole()) || double(n.trim()) == whole() as f64, "{n}");
        }
        (701, Cell::Number(n)) => assert_eq!(value, double(n).to_be_bytes()),
        // PostgreSQL has no infinite numbers in JSON, and no feed can mean one where it wrote digits.
        (700, Cell::Number(n)) => {
            let stored = f32::from_be_bytes(value.try_into().expect("four"));
            assert!(stored.is_finite(), "{n} became {stored}");
        }
        (1700, Cell::Number(n)) => assert_eq!(decimal(value), double(n), "{n}"),
        (25 | 1043, Cell::Text(t)) => {
            assert_eq!(value, t.as_bytes());
            assert!(oid == 25 || t.trim_end_matches(' ').chars().count() <= 4, "{t:?} in varchar(4)");
        }
        (114, _) => is_json(value),
        (3802, _) => {
            assert_eq!(value.first(), Some(&1));
            is_json(&value[1..]);
        }
        _ => {}
    }
}

fn double(number: &str) -> f64 {
    number.parse().expect("a number")
}

/// A `numeric` in binary, as the nearest float: groups of four digits, the first of which stands for
/// so many powers of ten thousand.
fn decimal(value: &[u8]) -> f64 {
    let parts: Vec<i16> = value.as_chunks::<2>().0.iter().map(|two| i16::from_be_bytes(*two)).collect();
    let [groups, weight, sign, _scale, digits @ ..] = &parts[..] else { panic!("{value:?} has no head") };
    assert_eq!(digits.len(), *groups as usize);
    assert!(digits.iter().all(|group| (0..10_000).contains(group)));
    let digits: String = digits.iter().map(|group| format!("{group:04}")).collect();
    let power = (i32::from(*weight) + 1) * 4 - digits.len() as i32;
    double(&format!("{}{digits}0e{}", if *sign == 0 { "" } else { "-" }, power - 1))
}

fn is_json(value: &[u8]) {
    serde_json::from_slice::<serde_json::Value>(value).expect("JSON");
}

/// COPY's text format: as many cells as there are, and one line.
fn as_text(row: &[Cell<'_>]) {
    // `inet` is a type that only the server can read.
    let types: Vec<(u32, i32)> = (0..row.len()).map(|column| (if column % 2 == 1 { 114 } else { 869 }, -1)).collect();
    let Ok(line) = fuzz::text_row(row, &types) else {
        assert!(row.iter().any(|cell| matches!(cell, Cell::Text(text) if text.contains('\0'))));
        return;
    };
    assert_eq!(line.iter().filter(|b| **b == b'\n').count(), 1);
    assert_eq!(line.iter().filter(|b| **b == b'\t').count(), row.len().saturating_sub(1));
    let cells: Vec<&[u8]> = line[..line.len() - 1].split(|b| *b == b'\t').collect();
    for (column, (cell, written)) in row.iter().zip(cells).enumerate() {
        assert_eq!(*written == b"\\N"[..], *cell == Cell::Null);
        if let (Cell::Text(text), 869) = (cell, types[column].0) {
            assert_eq!(unescaped(written), text.as_bytes());
        }
    }
    let columns: Vec<Box<str>> = (0..row.len()).map(|column| format!("c{column}").into()).collect();
    let aside = fuzz::readable(&columns, row);
    let plain = matches!(row, [Cell::Json(_)]);
    assert!(plain || row.is_empty() || serde_json::from_str::<serde_json::Value>(&aside).is_ok(), "{aside}");
}

fn unescaped(written: &[u8]) -> Vec<u8> {
    let mut out = Vec::new();
    let mut bytes = written.iter();
    while let Some(byte) = bytes.next() {
        out.push(match byte {
            b'\\' => match bytes.next() {
                Some(b'n') => b'\n',
                Some(b'r') => b'\r',
                Some(b't') => b'\t',
                other => *other.expect("something is escaped"),
            },
            other => *other,
        });
    }
    out
}

/// A time or a date.
pub(crate) fn postgres_time(data: &[u8]) {
    let Ok(text) = std::str::from_utf8(data) else { return };
    // PostgreSQL's own limits are far outside of four digits of a year.
    const MOST: i64 = 8_000 * 366 * 86_400_000_000;
    for zoned in [false, true] {
        if let Some(micros) = fuzz::timestamp(text, zoned).filter(|_| !is_endless(text)) {
            assert!(micros.abs() <= MOST, "{text}: {micros}");
        }
    }
    if let Some(days) = fuzz::date(text).filter(|_| !is_endless(text)) {
        if text.len() > 10 {
            return assert_eq!(fuzz::date(&text[..10]), Some(days), "a time behind the day is ignored");
        }
        assert_eq!(fuzz::timestamp(text, false), Some(i64::from(days) * 86_400_000_000), "midnight");
        assert_eq!(fuzz::timestamp(&format!("{text}T00:00:00Z"), true), fuzz::timestamp(text, true));
        assert_eq!(
            fuzz::timestamp(&format!("{text} 00:00:00+01"), true),
            Some((i64::from(days) * 24 - 1) * 3_600_000_000)
        );
        assert_eq!(written(days), text, "the day before and after this one are others");
    }
}

/// Before or after all time.
fn is_endless(text: &str) -> bool {
    text.to_ascii_lowercase().ends_with("infinity")
}

/// A day as it is written, by counting years and months.
fn written(days: i32) -> String {
    let leap = |year: i32| year % 4 == 0 && (year % 100 != 0 || year % 400 == 0);
    let mut left = days + 730_119;
    let mut year = 1;
    while left >= 365 + i32::from(leap(year)) {
        left -= 365 + i32::from(leap(year));
        year += 1;
    }
    let lengths = [31, 28 + i32::from(leap(year)), 31, 30, 31, 30, 31, 31, 30, 31, 30, 31];
    let mut month = 0;
    while left >= lengths[month] {
        left -= lengths[month];
        month += 1;
    }
    format!("{year:04}-{:02}-{:02}", month + 1, left + 1)
}

/// A connection string: what is shown of it, or of what is wrong with it, never holds the password.
pub(crate) fn postgres_address(data: &[u8]) {
    let Ok(text) = std::str::from_utf8(data) else { return };
    let shown = |text: &str| fuzz::address(text).map_or_else(|wrong| wrong.0, |understood| understood.shown);
    if let Ok(understood) = fuzz::address(text) {
        let asks = ["require", "verify-", "ssl=true", "system"].iter().any(|word| text.contains(word));
        let spelled_otherwise = text.contains(['%', '\\']);
        assert!(asks || spelled_otherwise || !understood.encrypted, "nobody insisted on TLS");
    }
    // With a password that stands out, before and around anything.
    for secret in [
        format!("postgres://u:hunter2@{text}"),
        format!("password=hunter2 {text}"),
        format!("postgres://u:hunter2{text}hunter2@h/d"),
    ] {
        let shown = shown(&secret);
        assert!(!shown.is_empty());
        assert!(text.contains("hunter") || !shown.contains("hunter"), "{secret} is shown as {shown}");
    }
}

pub(crate) fn row_seeds() -> Vec<Vec<u8>> {
    vec![
        b"\x00\x01\x01\x01\x02\x07\x00\x00\x00\x00\x03\x03\x80\x06\x05gr\xc3\xbc\xc3\x9f\0\x07\x05abcde\0\x08\x06x\0".to_vec(),
        b"\x0a\x052026-01-31T12:00:00Z\0\x0b\x052026-01-31 12:00:00.5+02:00\0\x0c\x0500000000-0000-0000-0000-000000000001\0".to_vec(),
        b"\x04\x04\x00\x00\xf0\x7f\x01\x00\x00\x00\x05\x04\x00\x00\x00\x40\x00\x00\x00\x00\x06\x00\x09\x05a\tb\\\n\0".to_vec(),
        b"\x01\x05 7 \0\x00\x05yes\0\x03\x04\x00\x00\x00\x43\x00\x00\x00\x00".to_vec(),
    ]
}

pub(crate) fn time_seeds() -> Vec<Vec<u8>> {
    [
        "2000-02-29",
        "2026-11-21T10:20:30.123456789Z",
        "1999-12-31 18:30:00-0530",
        "2000-01-01T24:00",
        "0001-01-01T00:00:60+15:59",
    ]
    .map(|text| text.as_bytes().to_vec())
    .to_vec()
}

pub(crate) fn address_seeds() -> Vec<Vec<u8>> {
    [
        "h:5432/d?sslmode=prefer&connect_timeout=1",
        "postgres://u:p@h:1234/d?sslmode=disable",
        "host=h user=u password='p q' sslmode=prefer",
        "postgresql:///d?host=/run",
        "[::1]/d?options=-c%20a%3Db",
        "u:p%40@h1,h2:1,2/d",
        "h1:1,h2/d?sslmode=verify-full&sslrootcert=%2Fca.pem&target_session_attrs=primary",
    ]
    .map(|text| text.as_bytes().to_vec())
    .to_vec()
}
