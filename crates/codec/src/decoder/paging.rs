//! Decides whether another page follows a response, by the `has_more` condition or the link of an `http` source.

use tenure_document::flow::spec::{HttpSource, Spec, Values};
use tenure_flow_rules::supervisor::PageOutcome;

use super::{
    FrameDecoder, Mark, PositionKind,
    condition::plain,
    ndjson::{PointerTree, ValueTarget},
};

#[derive(Debug)]
pub(super) struct MorePages {
    /// The value that `has_more` tests, or the link in the body. `None` if the link is in a header.
    place: Option<PointerTree>,
    follows_links: bool,
    /// The link that the source has announced for the next message.
    link: Option<String>,
    /// Whether that link is where the next poll starts, so that the message is the last page.
    is_poll_start: bool,
    rescans: bool,
    ends_at_empty_page: bool,
    /// The accepted values. `None` accepts any value except `null`, `false` and an empty string.
    values: Option<Values>,
    /// The result for the last page of the current response.
    pub(super) has_more: Option<bool>,
    empty_pages: u32,
}

/// What the codec found in a message.
#[derive(Clone, Copy)]
pub(super) struct PageContent {
    /// The message has an array of records or a position, which an error message would not have.
    pub(super) is_page: bool,
    pub(super) has_records: bool,
    pub(super) has_cursor: bool,
}

impl FrameDecoder {
    /// Announces that the next message is the last page, and that the next poll starts at `link`.
    pub fn poll_start(&mut self, link: &[u8]) {
        if let Some(pages) = &mut self.records.pages {
            pages.is_poll_start = pages.announce_link(&String::from_utf8_lossy(link));
        }
    }

    /// Returns what the current response says about the next page.
    pub fn page(&self) -> PageOutcome {
        let empty_pages = self.records.pages.as_ref().map_or(0, |pages| pages.empty_pages);
        PageOutcome { has_more: self.has_more(), empty_pages }
    }
}

impl MorePages {
    pub(super) fn of(spec: &Spec) -> Option<Box<MorePages>> {
        let http = spec.source.get::<HttpSource>().filter(|http| http.has_pages())?;
        let tested = http.has_more.as_ref().map(|condition| condition.pointer());
        let pointer = tested.or_else(|| http.next.as_ref()?.pointer());
        let place = pointer.map(|pointer| PointerTree::of(pointer, ValueTarget::Position));
        let values = http.has_more.as_ref().and_then(|condition| condition.is.clone());
        Some(Box::new(MorePages {
            place,
            follows_links: http.next.is_some(),
            link: None,
            is_poll_start: false,
            rescans: http.rescan,
            ends_at_empty_page: http.until.is_some(),
            values,
            has_more: None,
            empty_pages: 0,
        }))
    }

    pub(super) fn start_response(&mut self) {
        (self.has_more, self.link, self.is_poll_start) = (None, None, false);
    }

    /// Returns the empty position if the flow must return to the first page after the current one.
    pub(super) fn restart(&self) -> Option<Mark<'static>> {
        let is_due = self.rescans && self.has_more == Some(false) && !self.is_poll_start;
        is_due.then(|| Mark { kind: PositionKind::Text, text: "".into() })
    }

    /// Keeps a position as the cursor of the next message. Returns false if the source does not follow links.
    pub(super) fn announce_link(&mut self, link: &str) -> bool {
        self.link = self.follows_links.then(|| link.to_owned());
        self.link.is_some()
    }

    /// True if a message must not count as a linked page, because it may be an error. `records` is its value at `each`.
    pub(super) fn is_not_a_page(&self, records: Option<&str>) -> bool {
        // A link in the body shows that the message is a page, but a link in a header does not.
        let has_header_link = self.link.is_some() && self.place.is_none();
        self.follows_links && records.map_or(has_header_link, |records| !records.starts_with('[') && records != "null")
    }

    pub(super) fn take_link(&mut self) -> Option<Mark<'static>> {
        self.link.take().map(|link| Mark { kind: PositionKind::Text, text: link.into() })
    }

    /// Evaluates the condition on a message. A message that is not a page counts only if it has the tested value.
    pub(super) fn note(&mut self, text: &str, content: PageContent) {
        let Ok(raw) = self.place.as_ref().map_or(Ok(None), |place| place.value(text)) else { return };
        if !content.is_page && raw.is_none() {
            return;
        }
        let value = raw.and_then(plain);
        self.empty_pages = if content.has_records { 0 } else { self.empty_pages.saturating_add(1) };
        self.has_more = Some(match &self.values {
            _ if self.ends_at_empty_page && !content.has_records => false,
            None if self.follows_links => content.has_cursor && !self.is_poll_start,
            None => value.is_some_and(|value| !value.is_empty() && value != "false"),
            // If the tested value is missing, its pointer may be wrong. Follow the cursor, so that no page is lost.
            Some(values) => {
                values.include(value.as_deref()) || raw.is_none() && content.has_records && content.has_cursor
            }
        });
    }
}

/// True if a JSON text contains an array whose first element is an object or an array.
pub(super) fn has_array_of_records(json: &str) -> bool {
    let (mut bytes, mut previous) = (json.bytes().filter(|byte| !byte.is_ascii_whitespace()), 0);
    while let Some(byte) = bytes.next() {
        match byte {
            b'{' | b'[' if previous == b'[' => return true,
            b'"' => {
                while let Some(byte) = bytes.next().filter(|byte| *byte != b'"') {
                    if byte == b'\\' {
                        bytes.next();
                    }
                }
            }
            _ => (),
        }
        previous = byte;
    }
    false
}

#[cfg(test)]
mod tests {
    use serde_json::json;
    use tenure_document::flow::Document;

    use crate::record::Batch;

    /// Decodes one response. Returns whether there are more pages, the stored cursor, and the number of rejections.
    fn read(
        has_more: serde_json::Value,
        codec: serde_json::Value,
        page: &str,
    ) -> (Option<bool>, Option<String>, usize) {
        let http = json!({ "url": "http://h/{position}", "every": "1s", "has_more": has_more });
        let flow =
            json!({ "id": "a", "source": { "http": http }, "codec": { "ndjson": codec }, "sink": { "stdout": {} } });
        let spec = serde_json::from_value::<Document>(flow).unwrap().check().unwrap();
        let (mut decoder, mut batch) = (crate::decoder::Decoder::new(&spec, None), Batch::default());
        decoder.next(&mut format!("{page}\n").as_bytes(), &mut batch).unwrap();
        (decoder.frames.page().has_more, batch.position.map(|position| position.0.into()), batch.rejected.len())
    }

    fn with_cursor() -> serde_json::Value {
        json!({ "each": "/items", "position": "^/next" })
    }

    #[test]
    fn a_page_with_records_at_an_unexpected_json_path_is_rejected() {
        let read = |page| read(json!({ "at": "/next" }), with_cursor(), page);
        assert_eq!(read(r#"{"data": [ {"a":1}], "next": "c"}"#), (None, None, 1));
        assert_eq!(read(r#"{"note": "\"[{", "tags": ["x"], "next": "c"}"#), (Some(true), Some("c".to_owned()), 0));
    }

    #[test]
    fn an_empty_or_false_cursor_marks_the_last_page() {
        for next in ["\"\"", "false", "null"] {
            let page = format!(r#"{{"items": [{{"a":1}}], "next": {next}}}"#);
            assert_eq!(read(json!({ "at": "/next" }), with_cursor(), &page), (Some(false), None, 0), "{next}");
        }
    }

    #[test]
    fn an_error_response_is_not_mistaken_for_the_last_page() {
        for codec in [with_cursor(), json!({ "position": "/id" })] {
            assert_eq!(
                read(json!({ "at": "/more", "is": true }), codec, r#"{"error": "slow", "items": null}"#).0,
                None
            );
        }
    }

    #[test]
    fn a_cursor_is_followed_if_the_has_more_field_is_missing() {
        let has_more = |page| read(json!({ "at": "/hasMore", "is": true }), with_cursor(), page).0;
        assert_eq!(has_more(r#"{"items": [{"a":1}], "next": "c", "has_more": true}"#), Some(true));
        assert_eq!(has_more(r#"{"items": [], "next": "c"}"#), Some(false));
    }
}
