//! Text that is not UTF-8.

use std::borrow::Cow;

use encoding_rs::{Encoding, UTF_8};

/// A body converted to UTF-8, if its byte order mark or `named` says that it is in another encoding. None if it is to
/// be used as it is. Senders often name a legacy encoding and send UTF-8, which legacy text hardly ever is.
pub fn to_utf8(bytes: &[u8], named: Option<&'static Encoding>) -> Option<String> {
    let is_plausible = |named: &&'static Encoding| !named.is_ascii_compatible() || std::str::from_utf8(bytes).is_err();
    let (encoding, mark) = Encoding::for_bom(bytes).or_else(|| Some((named.filter(is_plausible)?, 0)))?;
    let text =
        (encoding != UTF_8).then(|| encoding.decode_without_bom_handling_and_without_replacement(&bytes[mark..]));
    text.flatten().map(Cow::into_owned)
}

/// The text of a file: UTF-8, or UTF-16 with a byte order mark. The mark is removed. None if it is neither.
pub fn text_of(bytes: &[u8]) -> Option<Cow<'_, str>> {
    let (encoding, mark) = Encoding::for_bom(bytes).unwrap_or((UTF_8, 0));
    encoding.decode_without_bom_handling_and_without_replacement(&bytes[mark..])
}

#[cfg(test)]
mod tests {
    use encoding_rs::WINDOWS_1252;

    use super::*;

    #[test]
    fn a_named_encoding_counts_unless_the_text_is_utf8() {
        assert_eq!(to_utf8(b"K\xf6ln", Some(WINDOWS_1252)).as_deref(), Some("Köln"));
        assert_eq!(to_utf8("Köln".as_bytes(), Some(WINDOWS_1252)), None);
        assert_eq!(to_utf8(b"K\xf6ln", None), None);
        assert_eq!(to_utf8(b"\xff\xfeK\0\xf6\0", None).as_deref(), Some("Kö"));
    }
}
