//! Converts numbers from text to PostgreSQL's representations. A value is converted to a float only if its column has a
//! floating-point type, so other values lose no precision.

pub(super) fn single(number: f64) -> Option<f32> {
    let short = number as f32;
    let kept = short.is_infinite() == number.is_infinite() && (short == 0.0) == (number == 0.0);
    kept.then_some(short)
}

/// Appends a decimal number to `out` in the binary format of PostgreSQL's `numeric`. The format has these parts, in
/// order:
/// - the number of four-digit groups
/// - the weight of the first group, as a power of 10,000
/// - the sign
/// - the number of digits shown after the decimal point
/// - the groups
pub(super) fn numeric(text: &str, out: &mut Vec<u8>) -> Option<()> {
    let (negative, size) = match text.as_bytes() {
        [b'-', ..] => (true, &text[1..]),
        [b'+', ..] => (false, &text[1..]),
        _ => (false, text),
    };
    if !size.starts_with(|c: char| c.is_ascii_digit() || c == '.') {
        let sign: u16 = match size.to_ascii_lowercase().as_str() {
            "nan" => 0xC000,
            "inf" | "infinity" => {
                if negative {
                    0xF000
                } else {
                    0xD000
                }
            }
            _ => return None,
        };
        [0, 0, sign, 0].iter().for_each(|part| out.extend_from_slice(&part.to_be_bytes()));
        return Some(());
    }
    let (whole, rest) = split_digits(size.as_bytes());
    let (fraction, rest) = rest.strip_prefix(b".").map_or((&[][..], rest), split_digits);
    let mantissa_length = size.len() - rest.len();
    let power = match rest {
        [] => 0,
        [b'e' | b'E', ..] => size[mantissa_length + 1..].parse::<i32>().ok()?,
        _ => return None,
    };
    // `first` is the power of ten of the first digit. Digits are encoded in groups of four, and the first group is
    // padded with leading zeros.
    let first = i32::try_from(whole.len()).ok()?.checked_add(power)?.checked_sub(1)?;
    let scale = i32::try_from(fraction.len()).ok()?.checked_sub(power)?.max(0);
    let weight = i16::try_from(first.div_euclid(4)).ok()?;
    if mantissa_length > MAX_NUMERIC_DIGITS || scale > MAX_NUMERIC_SCALE || whole.len() + fraction.len() == 0 {
        return None;
    }
    let (mut group, mut left) = (0_i16, first.rem_euclid(4) + 1);
    let groups = (4 - left as usize + whole.len() + fraction.len()).div_ceil(4) as i16;
    let sign: i16 = if negative { 0x4000 } else { 0 };
    let head = [groups.to_be_bytes(), weight.to_be_bytes(), sign.to_be_bytes(), (scale as i16).to_be_bytes()];
    out.extend_from_slice(head.as_flattened());
    for digit in size[..mantissa_length].bytes() {
        if digit != b'.' {
            (group, left) = (group * 10 + i16::from(digit - b'0'), left - 1);
        }
        if left == 0 {
            out.extend_from_slice(&group.to_be_bytes());
            (group, left) = (0, 4);
        }
    }
    if left < 4 {
        out.extend_from_slice(&(group * [1, 10, 100, 1000][left as usize]).to_be_bytes());
    }
    Some(())
}

/// Returns the leading ASCII digits, and the rest.
#[inline(always)]
fn split_digits(bytes: &[u8]) -> (&[u8], &[u8]) {
    bytes.split_at(bytes.iter().position(|byte| !byte.is_ascii_digit()).unwrap_or(bytes.len()))
}

/// Maximum total number of digits in a `numeric`. PostgreSQL allows far more, but no feed sends numbers this long.
/// `MAX_NUMERIC_SCALE` is a separate limit, set by PostgreSQL, on the digits after the decimal point.
const MAX_NUMERIC_DIGITS: usize = 16_000;
const MAX_NUMERIC_SCALE: i32 = 16_383;
