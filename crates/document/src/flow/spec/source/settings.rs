//! The interface through which a source describes itself to the rest of Tenure.

use std::{any::Any, cmp::Ordering, collections::BTreeMap, time::Duration};

use super::Compression;
use crate::flow::{
    broker_position::InvalidPosition,
    guarantees::Replay,
    spec::{Codec, ControlMessages, Document, Hello, MetaName, ProblemList, Secret, Text, placeholders},
};

/// The settings of one kind of source. Guarantees, supervision, `tenure explain`, catalogs and the handling of secrets
/// all get their knowledge of a source from this trait.
pub trait SourceSettings: Any {
    /// Returns how the source behaves.
    fn capabilities(&self) -> SourceCapabilities;

    /// Adds the problems of these settings, which are part of `document`.
    fn check(&self, document: &Document, problems: &mut ProblemList);

    /// Calls `visit` for each secret in the settings, with the name that replaces the secret in messages. Only these
    /// secrets are sealed, hidden and resolved. A test compares them with the schema, so none can be forgotten.
    fn visit_secrets(&mut self, visit: &mut dyn FnMut(&str, &mut Secret));

    /// Returns the paths of the files that the source reads on the node, other than secrets.
    fn files(&self) -> Vec<&str>;

    /// True if the source logs in with the node's own AWS credentials.
    fn uses_aws_credentials(&self) -> bool {
        false
    }

    /// Returns the name of the node's command that the source runs, if it runs one.
    fn command(&self) -> Option<&str> {
        None
    }

    /// Returns the `host:port` of each of the upstream's servers, if the source connects without an HTTP request.
    fn addresses(&self) -> Vec<String> {
        Vec::new()
    }

    /// Returns the URL and the headers, if the source makes an HTTP request.
    fn request(&self) -> Option<(&str, &BTreeMap<String, Text>)> {
        None
    }

    /// Returns the proxy through which the source connects, if it has one.
    fn proxy(&self) -> Option<&Text> {
        None
    }

    /// Returns the format in which the upstream compresses the feed, if the document names one.
    fn compression(&self) -> Option<Compression> {
        None
    }

    /// Returns the `hello`, `keepalive` and `answers` settings.
    fn control_messages(&self) -> ControlMessages<'_> {
        ControlMessages::default()
    }

    /// Returns the source's templates other than its control messages, its URL and its headers.
    fn other_templates(&self) -> Vec<&str> {
        Vec::new()
    }

    /// True if the source asks the upstream to resume at the stored position. By default, that is the case if the
    /// source keeps its own position, or if the `hello`, the URL or a header contains `{position}`.
    fn sends_position(&self, _codec: &Codec) -> bool {
        self.capabilities().keeps_position || has_position_placeholder(self)
    }

    /// Names what the source's own position refers to, such as a topic. A stored position is discarded when this
    /// changes. It never contains the upstream's address, so that a broker can move.
    fn position_scope(&self) -> Option<String> {
        None
    }

    /// Checks a position that a user wants a source with its own position to resume from. `current` is the flow's
    /// position, if it is known. Returns how the new position compares with that one, if they have an order.
    ///
    /// # Errors
    /// Fails if the source cannot resume from the position.
    fn check_position(&self, _position: &str, _current: Option<&str>) -> Result<Option<Ordering>, InvalidPosition> {
        Ok(None)
    }

    /// Returns a user's position without the parts that only the source itself can know.
    fn requested_position(&self, position: &str) -> String {
        position.to_owned()
    }

    /// Names the settings in which `{position}` can be used, for `tenure explain`.
    fn position_settings(&self) -> &'static str {
        "the hello"
    }

    /// Returns the words that follow the source's key in the first line of `tenure explain`, such as `with TLS`.
    fn qualifier(&self) -> Option<&'static str> {
        None
    }

    /// Returns the notes that `tenure explain` prints about the source, for a flow with the guarantee `replay`.
    fn notes(&self, _document: &Document, _replay: Replay) -> Vec<String> {
        Vec::new()
    }
}

/// True if the source's `hello`, URL or headers contain `{position}`.
pub(super) fn has_position_placeholder<S: SourceSettings + ?Sized>(source: &S) -> bool {
    let hello = source.control_messages().hello.into_iter().flat_map(Hello::texts);
    let request = source.request().into_iter().flat_map(|(url, headers)| {
        let templates =
            headers.values().filter_map(|text| if let Text::Plain(text) = text { Some(&**text) } else { None });
        templates.chain([url])
    });
    hello.chain(request).flat_map(placeholders).any(|name| name == "position")
}

/// How a source behaves.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct SourceCapabilities {
    /// Senders connect to Tenure and post independent request bodies, in any order. There is no upstream to connect to,
    /// and no position to resume from.
    pub is_pushed: bool,
    /// The upstream waits for each message to be acknowledged, and sends it again if it is not.
    pub acknowledges: bool,
    /// The source supplies the feed's position itself, such as a broker's offsets, and resumes from the stored one. The
    /// codec then needs no `position`.
    pub keeps_position: bool,
    /// The broker keeps no messages for a disconnected flow, whatever the two fields above suggest.
    pub drops_unread: bool,
    /// Each message has headers, which `{ header: NAME }` columns can store.
    pub has_headers: bool,
    /// The facts about each message that `{ meta: NAME }` columns can store, other than `received_at`.
    pub metadata: &'static [MetaName],
    /// The source has settings in which placeholders are filled in.
    pub has_placeholders: bool,
    /// The feed is a series of responses. When one is complete, the flow may send the next request.
    pub repeats_requests: bool,
    /// Each response says whether another page follows.
    pub has_pages: bool,
    /// The position is the link to the next page. The source passes it to the codec before each page.
    pub follows_links: bool,
    /// The time between the end of one response and the next request, if the source polls.
    pub poll_interval: Option<Duration>,
    /// The default for `supervision.reconnect`, if the source has one of its own.
    pub idle_timeout: Option<Duration>,
    /// The records are in the bodies of ordinary HTTP responses, which may be error pages.
    pub reads_bodies: bool,
    /// The source delivers a stream of bytes, in which only the codec can find the end of a message.
    pub is_byte_stream: bool,
    /// The source requests a page for a backfill, and yields to the feeds of the same host.
    pub is_history: bool,
    /// Whether the source can tell that its feed is complete.
    pub end: FeedEnd,
}

impl SourceCapabilities {
    /// A source that connects to an upstream and reads from it indefinitely.
    pub const STREAM: SourceCapabilities = SourceCapabilities {
        is_pushed: false,
        acknowledges: false,
        keeps_position: false,
        drops_unread: false,
        has_headers: false,
        metadata: &[],
        has_placeholders: false,
        repeats_requests: false,
        has_pages: false,
        follows_links: false,
        poll_interval: None,
        idle_timeout: None,
        reads_bodies: false,
        is_byte_stream: false,
        is_history: false,
        end: FeedEnd::Unknown,
    };

    /// True if the position comes from the source rather than from the codec.
    pub fn supplies_position(&self) -> bool {
        self.keeps_position || self.follows_links
    }

    /// True if each message must be readable without the earlier ones, so that it needs its own CSV header, for example.
    pub fn has_independent_messages(&self) -> bool {
        self.is_pushed || self.keeps_position
    }
}

/// How a source can tell that its feed is complete. Only a source that can tell may be `finite`.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum FeedEnd {
    /// The connection closes in the same way whether the upstream finished or was killed.
    Unknown,
    /// The protocol marks the end, and the source reports it with the reason `source_ended`.
    Announced,
    /// The source reports the reason `source_closed` only if the upstream finished successfully.
    CleanClose,
}
