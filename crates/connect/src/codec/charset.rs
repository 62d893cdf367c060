//! Converts the bytes of a record to text.

use std::borrow::Cow;

use encoding_rs::Encoding;

/// The character encoding of a flow's records.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Charset {
    /// The encoding that the source declared, if any.
    pub(super) declared: Option<&'static Encoding>,
}

impl Charset {
    /// Decodes `bytes` as UTF-8, and falls back to the declared charset. UTF-8 is tried first because servers often
    /// declare a legacy encoding but send UTF-8, whereas legacy text is hardly ever valid UTF-8.
    pub(crate) fn decode(self, bytes: &[u8]) -> Result<Cow<'_, str>, String> {
        std::str::from_utf8(bytes).map(Cow::Borrowed).or_else(|error| {
            let text = self.declared.and_then(|it| it.decode_without_bom_handling_and_without_replacement(bytes));
            text.ok_or_else(|| format!("not UTF-8: {error}"))
        })
    }
}
