//! A JSON scanner that validates and skips values without building them.
//!
//! It accepts exactly the same input as `serde_json`. A property test compares the two.

use std::borrow::Cow;

/// Maximum nesting depth. Deeper JSON is rejected.
const MAX_DEPTH: u8 = 127;

/// A word in which every byte is 1.
const ONES: u64 = u64::MAX / 255;

/// A cursor over JSON text.
pub(super) struct Scan<'t> {
    text: &'t str,
    at: usize,
    depth: u8,
    escapes: usize,
}

/// The unparsed text of a JSON value.
#[derive(Clone, Copy)]
pub(super) struct Raw<'t> {
    pub(super) text: &'t str,
    /// True if any string in the value contains escapes.
    pub(super) escaped: bool,
}

/// The name of an object member.
pub(super) struct Name<'t> {
    /// The name, including its quotes.
    pub(super) raw: Raw<'t>,
    /// All text between the previous value (or the opening brace) and this member's value.
    pub(super) lead: &'t str,
}

/// The scanning methods return `None` if the text is not valid JSON.
impl<'t> Scan<'t> {
    pub(super) fn new(text: &'t str) -> Scan<'t> {
        Scan { text, at: 0, depth: 0, escapes: 0 }
    }

    /// True if the text is exactly one valid JSON value.
    pub(super) fn parses_as_one_value(mut self) -> bool {
        self.value().is_some() && self.peek().is_none()
    }

    /// Skips white space and returns the next byte without consuming it.
    #[inline(always)]
    pub(super) fn peek(&mut self) -> Option<u8> {
        loop {
            match self.byte()? {
                b' ' | b'\t' | b'\r' | b'\n' => self.at += 1,
                byte => return Some(byte),
            }
        }
    }

    /// Runs `read` and returns the text that it consumed.
    #[inline(always)]
    pub(super) fn raw(&mut self, read: impl FnOnce(&mut Scan<'t>) -> Option<()>) -> Option<Raw<'t>> {
        self.peek();
        let (start, escapes) = (self.at, self.escapes);
        read(self)?;
        Some(Raw { text: self.text.get(start..self.at)?, escaped: self.escapes > escapes })
    }

    /// Consumes one value of any type, and returns its text.
    #[inline(always)]
    pub(super) fn raw_value(&mut self) -> Option<Raw<'t>> {
        // A function that is passed by name would not be inlined.
        self.raw(
            #[inline(always)]
            |scan| scan.value(),
        )
    }

    /// Consumes one value of any type.
    #[inline(always)]
    pub(super) fn value(&mut self) -> Option<()> {
        match self.peek()? {
            b'"' => self.string(),
            b'-' | b'0'..=b'9' => self.number(),
            first => self.rarer_value(first),
        }
    }

    /// Consumes a value that starts with the byte `first`, and is neither a string nor a number.
    fn rarer_value(&mut self, first: u8) -> Option<()> {
        match first {
            b'{' => self.members(),
            b'[' => self.items(|_, scan| scan.value()),
            b't' => self.word("true"),
            b'f' => self.word("false"),
            b'n' => self.word("null"),
            _ => None,
        }
    }

    fn members(&mut self) -> Option<()> {
        self.enter()?;
        let mut first = true;
        while self.name(first)?.is_some() {
            self.value()?;
            first = false;
        }
        Some(())
    }

    /// Consumes an array. `each` is called with the index of each element, and must consume that element.
    pub(super) fn items(&mut self, mut each: impl FnMut(usize, &mut Scan<'t>) -> Option<()>) -> Option<()> {
        self.enter()?;
        let mut index = 0;
        while self.has_next(index == 0, b']')? {
            each(index, self)?;
            index += 1;
        }
        Some(())
    }

    /// Consumes the opening bracket of an object or an array.
    pub(super) fn enter(&mut self) -> Option<()> {
        self.at += 1;
        self.depth += 1;
        (self.depth <= MAX_DEPTH).then_some(())
    }

    /// Consumes the name of the next member and stops before its value. If there are no more members, consumes the
    /// closing brace and returns `Some(None)`.
    pub(super) fn name(&mut self, first: bool) -> Option<Option<Name<'t>>> {
        let start = self.at;
        if !self.has_next(first, b'}')? {
            return Some(None);
        }
        let raw = self.raw(Scan::string)?;
        self.expect(b':')?;
        Some(Some(Name { raw, lead: self.text.get(start..self.at)? }))
    }

    /// Returns the entire text, and the offset of the part that has not been consumed yet.
    #[inline(always)]
    pub(super) fn cursor(&self) -> (&'t str, usize) {
        (self.text, self.at)
    }

    /// Returns the text that has not been consumed yet.
    #[inline(always)]
    pub(super) fn rest(&self) -> &'t [u8] {
        &self.text.as_bytes()[self.at..]
    }

    /// Consumes `length` bytes that the caller has validated.
    #[inline(always)]
    pub(super) fn advance(&mut self, length: usize) {
        self.at += length;
    }

    /// Consumes the comma before the next item and returns true, or consumes the closing bracket and returns false.
    #[inline(always)]
    fn has_next(&mut self, first: bool, end: u8) -> Option<bool> {
        if self.peek()? == end {
            self.at += 1;
            self.depth -= 1;
            return Some(false);
        }
        if !first {
            self.expect(b',')?;
        }
        Some(true)
    }

    #[inline(always)]
    fn string(&mut self) -> Option<()> {
        self.expect(b'"')?;
        loop {
            self.at = end_of_plain_text(self.text.as_bytes(), self.at);
            let byte = self.byte()?;
            self.at += 1;
            match byte {
                b'"' => return Some(()),
                b'\\' => self.escape()?,
                _ => return None,
            }
        }
    }

    fn escape(&mut self) -> Option<()> {
        self.escapes += 1;
        let byte = self.byte()?;
        self.at += 1;
        match byte {
            b'"' | b'\\' | b'/' | b'b' | b'f' | b'n' | b'r' | b't' => Some(()),
            b'u' => (0..4).try_for_each(|_| {
                let hex = self.byte()?.is_ascii_hexdigit();
                self.at += 1;
                hex.then_some(())
            }),
            _ => None,
        }
    }

    fn word(&mut self, word: &str) -> Option<()> {
        let there = self.rest().starts_with(word.as_bytes());
        self.at += word.len();
        there.then_some(())
    }

    #[inline(always)]
    fn number(&mut self) -> Option<()> {
        self.at = end_of_number(self.text.as_bytes(), self.at)?;
        Some(())
    }

    #[inline(always)]
    fn expect(&mut self, byte: u8) -> Option<()> {
        let there = self.peek()? == byte;
        self.at += 1;
        there.then_some(())
    }

    #[inline(always)]
    fn byte(&self) -> Option<u8> {
        self.text.as_bytes().get(self.at).copied()
    }
}

/// Returns the offset after the number that starts at `at`.
#[inline(always)]
pub(super) fn end_of_number(bytes: &[u8], mut at: usize) -> Option<usize> {
    let after_digits = |at: usize| Some(end_of_digits(bytes, at)).filter(|end| *end > at);
    at += usize::from(*bytes.get(at)? == b'-');
    at = if *bytes.get(at)? == b'0' { at + 1 } else { after_digits(at)? };
    if bytes.get(at) == Some(&b'.') {
        at = after_digits(at + 1)?;
    }
    if matches!(bytes.get(at), Some(b'e' | b'E')) {
        at = after_digits(at + 1 + usize::from(matches!(bytes.get(at + 1), Some(b'+' | b'-'))))?;
    }
    Some(at)
}

/// Returns the offset of the first quote, backslash or control character from `at` on, or else the length. Tests eight
/// bytes at a time, because most of a feed's bytes pass through here.
#[inline(always)]
pub(super) fn end_of_plain_text(bytes: &[u8], at: usize) -> usize {
    // Finds the first (lowest) byte of `word` that is less than `limit`, and sets that byte's high bit in the result.
    // Later bytes may be marked wrongly, so only the lowest marked byte is reliable.
    let below = |word: u64, limit: u64| word.wrapping_sub(ONES * limit) & !word;
    // Flipping the second bit turns a quote into 0x20, and a control character into another one.
    find_byte(bytes, at, |word| below(word ^ (ONES * 2), 0x21) | below(word ^ (ONES * u64::from(b'\\')), 1))
}

/// Returns the offset of the first byte from `at` on that is not an ASCII digit, or else the length.
#[inline(always)]
pub(super) fn end_of_digits(bytes: &[u8], at: usize) -> usize {
    // The XOR turns digits into 0 to 9. Any other value has its high bit set either before or after the addition.
    find_byte(bytes, at, |word| {
        let values = word ^ (ONES * u64::from(b'0'));
        values | values.wrapping_add(ONES * (0x80 - 10))
    })
}

/// Returns the offset of the first matching byte from `at` on, or else the length. `marks` tests eight bytes at once. It
/// must set the high bit of the lowest matching byte, and of no byte below it. A zero byte must match.
#[inline(always)]
fn find_byte(bytes: &[u8], mut at: usize, marks: impl Fn(u64) -> u64) -> usize {
    let offset = |word: u64| (marks(word) & (ONES << 7)).trailing_zeros() as usize / 8;
    let Some(last) = bytes.last_chunk::<8>() else {
        return at + offset(bytes[at..].iter().rev().fold(0, |word, byte| word << 8 | u64::from(*byte)));
    };
    let last_at = bytes.len() - 8;
    while at <= last_at {
        let word = u64::from_le_bytes(bytes[at..at + 8].try_into().expect("the slice has eight bytes"));
        if marks(word) & (ONES << 7) != 0 {
            return at + offset(word);
        }
        at += 8;
    }
    at + offset(u64::from_le_bytes(*last).unbounded_shr(8 * (at - last_at) as u32))
}

/// Returns the contents of a JSON string. Borrows them if the string has no escapes.
#[inline(always)]
pub(super) fn unquoted(raw: Raw<'_>) -> Option<Cow<'_, str>> {
    if raw.escaped {
        return serde_json::from_str(raw.text).ok().map(Cow::Owned);
    }
    raw.text.get(1..raw.text.len() - 1).map(Cow::Borrowed)
}

/// Calls `each` for every element of an already validated array. Any other value except `null` is treated as a single
/// element.
pub(super) fn elements<'t>(value: Raw<'t>, mut each: impl FnMut(&'t str)) {
    elements_while(value, |element| {
        each(element);
        true
    });
}

/// Calls `each` for the elements of an already validated array, as `elements` does, but stops when `each` returns
/// false.
pub(super) fn elements_while<'t>(value: Raw<'t>, mut each: impl FnMut(&'t str) -> bool) {
    let mut scan = Scan::new(value.text);
    match value.text.as_bytes().first() {
        Some(b'[') => drop(scan.items(|_, scan| each(scan.raw_value()?.text).then_some(()))),
        Some(b'n') | None => {}
        Some(_) => drop(each(value.text)),
    }
}

/// Calls `each` with the name and the value of every member of an already validated object, until `each` returns false.
/// Any other value has no members.
pub(super) fn members_while<'t>(object: &'t str, mut each: impl FnMut(Raw<'t>, Raw<'t>) -> bool) {
    let (mut scan, mut is_first) = (Scan::new(object), true);
    if scan.peek() == Some(b'{') && scan.enter().is_some() {
        while let Some(Some(name)) = scan.name(std::mem::take(&mut is_first))
            && scan.raw_value().is_some_and(|value| each(name.raw, value))
        {}
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_search_finds_each_byte_at_each_offset() {
        for (length, byte) in [1, 7, 8, 9, 20].into_iter().flat_map(|it| (0..=u8::MAX).map(move |byte| (it, byte))) {
            for (from, at) in (0..=length).flat_map(|from| (0..length).map(move |at| (from, at))) {
                let mut bytes = b"90817263549081726354"[..length].to_vec();
                bytes[at] = byte;
                let end = |is_match: bool| if is_match && at >= from { at } else { length };
                let found = (end_of_digits(&bytes, from), end_of_plain_text(&bytes, from));
                let expected = (end(!byte.is_ascii_digit()), end(matches!(byte, b'"' | b'\\' | ..0x20)));
                assert_eq!(found, expected, "{bytes:?} from {from}");
            }
        }
    }
}
