//! The `http` source.

mod paging;
pub(super) mod request_body;

use std::{cmp::Ordering, collections::BTreeMap, time::Duration};

use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

pub use self::paging::{CountedUnit, ListedLink, NextPage, PageCounter, PagingEnd};
use super::{
    Compression, FeedEnd, SourceCapabilities, SourceSettings,
    proxy::{check_proxy, proxy_note},
    settings::has_position_placeholder,
};
use crate::{
    flow::{
        broker_position::InvalidPosition,
        guarantees::Replay,
        spec::{
            Codec, Condition, ConnectorInfo, Document, Position, PositionStore, ProblemList, RecordForm, RowField,
            S3Read, SOURCE_METHODS, Secret, Span, Text,
            check::{check_interval, check_method, check_own_certificate, check_reach, check_timeout},
            is_default, placeholders,
            s3_object::check_region,
            server_part,
        },
    },
    moment::Rng,
};

/// The shortest default for `supervision.reconnect` of a source that polls.
const MIN_POLL_IDLE_TIMEOUT: Duration = Duration::from_secs(60);

/// A source that reads the response to an HTTP/1.1 request. Up to five redirects are followed. A response with a
/// `Content-Encoding` of `gzip`, `deflate` or `zstd` is decompressed.
#[derive(Clone, PartialEq, Debug, Default, Serialize, Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
pub struct HttpSource {
    /// The URL, starting with `http://` or `https://`. It may contain `{position}` and parameters. `user:{password}@`
    /// in the URL is sent as basic authorization.
    pub url: String,
    /// A path and query to append to `url`, such as `/files/a.csv?version=2`, as a string or a secret. Placeholders are
    /// not filled in, and percent-escapes are kept as written. The path cannot change the URL's host. Its query is
    /// added to the query of `url`. Default: none.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub path: Option<Text>,
    /// The request method: `GET`, `POST`, `PUT`, `PATCH` or `DELETE`. Default: `POST` if `body` is set, and otherwise
    /// `GET`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub method: Option<String>,
    /// The request body, which may contain `{position}` and parameters. Inserted values are escaped for JSON, a form or
    /// XML. `Content-Type` is derived from the body unless `headers` sets it. The body is never sent to another server
    /// after a redirect. Default: no body.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub body: Option<String>,
    /// Whether the response is a stream of server-sent events. Each event becomes a record with the fields `id`,
    /// `event` and `data`. If the codec's position is `/id`, it is sent as `Last-Event-ID` when reconnecting. Default:
    /// `false`, which reads the body itself as the feed.
    #[serde(default, skip_serializing_if = "is_default")]
    pub events: bool,
    /// The polling interval, such as `10s`, measured from the end of one response to the next request. The minimum is
    /// `1s`. If a poll repeats the same GET request, it sends the previous `ETag` as `If-None-Match`. Default: no
    /// polling; the response is expected to be a long-lived stream.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub every: Option<Span>,
    /// A condition that tests whether another page follows, such as `{ at: /has_more, is: true }`. If the response
    /// matches, the next page is requested immediately, with the new position. After the last page, the flow waits for
    /// `every`, or completes if the source is `finite`. Default: each response is the last page.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub has_more: Option<Box<Condition>>,
    /// How to find the next page: `link` for the `Link` header, a JSON pointer to a URL, one link in an array, or an
    /// offset or a page number. The next page's URL is committed with the records, as the flow's position. It must have
    /// the same host and port as `url`. Requires the codec `ndjson` with `each`. Default: only one page is read.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub next: Option<Box<NextPage>>,
    /// A JSON pointer to the URL in the last page at which the next poll starts, such as `/@odata.deltaLink`. Requires
    /// `next`. Default: the next poll continues at the last page.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub next_poll: Option<Box<str>>,
    /// Whether each poll starts at the first page, unless `next_poll` finds a URL. Set it if the API returns the newest
    /// records first, or if its links or cursors expire. The flow also starts again if a later page gets status 400,
    /// 404, 410 or 422. Default: `false`.
    #[serde(default, skip_serializing_if = "is_default")]
    pub rescan: bool,
    /// Set `empty_page` if the API announces a next page even after its last record. Default: paging ends only with a
    /// page that announces no other.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub until: Option<PagingEnd>,
    /// Whether to ignore signs of further pages, such as a `Link` header or `"has_more": true`. If this is `false` and
    /// the flow reads no pages, such a sign causes a warning, and a `Link` header ends a `finite` flow with the reason
    /// `incomplete`. Default: `false`.
    #[serde(default, skip_serializing_if = "is_default")]
    pub ignore_next_link: bool,
    /// Timeout for the response headers once the connection is made, from `1s` to `1h`. Raise it for a long poll, for
    /// example to `90s`. Default: `10s`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub response_timeout: Option<Span>,
    /// Request headers, such as `Authorization`. Each value is a secret, or a string that may contain `{position}` and
    /// parameters. The headers are not sent if a redirect leads to another server. Default: none.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    pub headers: BTreeMap<String, Text>,
    /// The format of a compressed file that is served without `Content-Encoding`: `gzip`, `deflate` or `zstd`. If a
    /// response has that header, the header applies instead. Default: none.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub compression: Option<Compression>,
    /// The URL of an HTTP or SOCKS5 proxy, such as `http://proxy.example.com:3128`, as a string or a secret.
    /// With `reach`, the listed networks are reached without the proxy. Tenure cannot check a name that only the proxy
    /// resolves, so restrict the proxy too. Default: connect directly.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub proxy: Option<Text>,
    /// Path of a PEM file with additional certificate authorities to trust, or with the server's own certificate.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub tls_ca: Option<String>,
    /// Path of a PEM file with the client certificate, for upstreams that require one.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub tls_cert: Option<String>,
    /// Path of a PEM file with the private key for `tls_cert`. Default: the key is read from the `tls_cert` file.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub tls_key: Option<String>,
    /// Restricts the addresses that the source may connect to, even if the document itself names them. If set,
    /// the source may connect only to public addresses and to the listed networks, such as `10.0.0.0/8`. Public
    /// addresses require https, and the listed networks also allow http. A redirect may lead only to the same server or
    /// to a public https address. Default: only addresses from rows and upstreams are restricted.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub reach: Option<Vec<String>>,
    /// Signs each request for Amazon S3 or a compatible store, so that the URL can be that of a private object. Default:
    /// no signature.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub s3: Option<Box<S3Read>>,
    /// See [`SourceCapabilities::is_history`]. No document can set this.
    #[serde(skip)]
    pub is_history: bool,
}

impl HttpSource {
    pub(super) const INFO: ConnectorInfo = ConnectorInfo {
        key: "http",
        added: &[],
        secret_fields: &["headers.*", "path", "proxy", "s3.keys.*"],
        row_fields: &[
            ("compression", RowField::Plain("gzip")),
            ("events", RowField::TEXT),
            ("every", RowField::SPAN),
            ("response_timeout", RowField::SPAN),
            ("url", RowField::ThroughParam),
            ("body", RowField::ThroughParam),
            ("headers.**", RowField::ThroughParam),
        ],
    };

    /// True if the flow's position is the ID of a server-sent event, which is sent back as `Last-Event-ID`.
    pub fn resumes_by_event_id(&self, codec: &Codec) -> bool {
        let is_id = |position: &Position| position.pointer() == "/id" && position.session().is_none();
        self.events && codec.each().is_none() && codec.position().is_some_and(is_id)
    }

    /// True if each response says whether another page follows.
    pub fn has_pages(&self) -> bool {
        self.has_more.is_some() || self.next.is_some()
    }

    /// Returns what the query parameter of `next` counts, if there is one.
    fn counts(&self) -> Option<CountedUnit> {
        if let NextPage::Counted(counter) = self.next.as_deref()? { Some(counter.counts) } else { None }
    }

    /// True if the request body contains the `{position}` placeholder.
    pub fn has_position_in_body(&self) -> bool {
        self.body.iter().flat_map(|body| placeholders(body)).any(|name| name == "position")
    }

    /// Describes when the flow stores a record again, for `tenure explain`.
    fn repeat_note(&self, document: &Document, replay: Replay) -> Option<&'static str> {
        let is_served = document.sink.capabilities().position == PositionStore::Reader;
        if is_served || document.codec.capabilities().records == RecordForm::Bytes {
            None
        } else if self.resumes_by_event_id(&document.codec) {
            Some(
                "the position is sent as Last-Event-ID; if the upstream no longer knows that ID, it reports no error; \
                 events without an ID of their own may be stored again",
            )
        } else if self.rescan && self.next_poll.is_none() {
            (document.sink.settings().conflicts().on_conflict.is_none() && !document.sink.skips_any_conflicts())
                .then_some(
                    "each poll reads all pages, and stores their records again; a table with a unique key and \
                 `on_conflict` prevents this",
                )
        } else if self.next_poll.is_some() || self.counts() == Some(CountedUnit::Records) {
            None
        } else if self.next.is_some() {
            (!document.sink.skips_conflicts()).then_some(
                "the last page has no link, so each later request reads that page again, and its records are stored \
                 again; a table with a primary key and `on_conflict: skip` prevents this",
            )
        } else if document.codec.position().is_some_and(Position::is_cursor) {
            Some(if document.sink.has_tables() {
                "if the last page has no cursor, a later request reads that page again; use a primary key and \
                 `on_conflict: skip` for such an API"
            } else {
                "if the last page has no cursor, each poll reads that page again, and this sink gets its records again"
            })
        } else {
            (replay == Replay::FireAndForget && !document.sink.skips_conflicts()).then_some(
                "when a response ends, the request is repeated, and records that the upstream sends again are stored again",
            )
        }
    }
}

impl SourceSettings for HttpSource {
    fn capabilities(&self) -> SourceCapabilities {
        let response_timeout = self.response_timeout.map_or(Duration::ZERO, |span| span.0);
        SourceCapabilities {
            has_placeholders: true,
            repeats_requests: true,
            has_pages: self.has_pages(),
            follows_links: self.next.is_some(),
            poll_interval: self.every.map(|every| every.0),
            idle_timeout: (self.every.is_some() || self.has_pages())
                .then(|| response_timeout.max(MIN_POLL_IDLE_TIMEOUT)),
            reads_bodies: !self.events,
            is_history: self.is_history,
            end: FeedEnd::Announced,
            ..SourceCapabilities::STREAM
        }
    }

    fn check(&self, document: &Document, problems: &mut ProblemList) {
        document.check_url("source.http.url", "http", &self.url, problems);
        document.check_template("source.http.url", &self.url, problems);
        check_own_certificate("source.http", self.tls_cert.as_ref(), self.tls_key.as_ref(), problems);
        document.check_headers("source.http", &self.headers, problems);
        check_method("source.http.method", self.method.as_deref(), &SOURCE_METHODS, problems);
        request_body::check_body("source.http.body", self.body.as_deref(), &self.headers, document, problems);
        self.check_paging(document, problems);
        check_reach("source.http.reach", self.reach.as_deref(), problems);
        check_proxy("source.http.proxy", self.proxy.as_ref(), problems);
        if let Some(s3) = &self.s3 {
            check_region("source.http.s3.region", &s3.region, problems);
            if self.body.is_some() || self.method.as_ref().is_some_and(|method| !method.eq_ignore_ascii_case("GET")) {
                problems.add("source.http.s3", "signs only GET requests; remove `body` and `method`");
            }
        }
        if self.compression.is_some() && document.codec.capabilities().records == RecordForm::Bytes {
            let message = "has no effect with the codec bytes, which copies the body unchanged; remove it";
            problems.add("source.http.compression", message);
        }
        if self.path.as_ref().and_then(Text::plain).is_some_and(|path| path.contains(char::is_control)) {
            problems.add("source.http.path", "contains a control character, such as a line break");
        }
        if document.source.finite && self.every.is_some() {
            problems.add(
                "source.finite",
                "cannot be combined with `every`: a finite source is read once, and a polled source never \
                         ends; remove one of them",
            );
        }
        self.every.into_iter().for_each(|every| check_interval("source.http.every".to_owned(), every, problems));
        if let Some(timeout) = self.response_timeout {
            check_timeout("source.http.response_timeout".to_owned(), timeout, problems);
        }
    }

    fn visit_secrets(&mut self, visit: &mut dyn FnMut(&str, &mut Secret)) {
        self.headers.iter_mut().for_each(|(name, value)| value.visit_secret(name, visit));
        self.path.iter_mut().for_each(|path| path.visit_secret("path", visit));
        self.proxy.iter_mut().for_each(|proxy| proxy.visit_secret("proxy", visit));
        self.s3.iter_mut().flat_map(|s3| &mut s3.keys).for_each(|keys| keys.visit_secrets(visit));
    }

    fn uses_aws_credentials(&self) -> bool {
        self.s3.as_ref().is_some_and(|s3| s3.keys.is_none())
    }

    fn proxy(&self) -> Option<&Text> {
        self.proxy.as_ref()
    }

    fn compression(&self) -> Option<Compression> {
        self.compression
    }

    fn files(&self) -> Vec<&str> {
        [&self.tls_ca, &self.tls_cert, &self.tls_key].into_iter().filter_map(Option::as_deref).collect()
    }

    fn request(&self) -> Option<(&str, &BTreeMap<String, Text>)> {
        Some((&self.url, &self.headers))
    }

    fn other_templates(&self) -> Vec<&str> {
        self.body.as_deref().into_iter().collect()
    }

    fn sends_position(&self, codec: &Codec) -> bool {
        has_position_placeholder(self)
            || self.has_position_in_body()
            || self.resumes_by_event_id(codec)
            || self.next.is_some()
    }

    /// A link is valid only for the request that it came from, but that request's server may move.
    fn position_scope(&self) -> Option<String> {
        let parameter = match self.next.as_deref()? {
            NextPage::Counted(counter) => &counter.parameter,
            NextPage::Link(_) | NextPage::Listed(_) => "",
        };
        let (target, path) = (&self.url[server_part(&self.url).len()..], self.path.as_ref().and_then(Text::plain));
        let request =
            [target, path.unwrap_or_default(), self.body.as_deref().unwrap_or_default()].join("\n") + parameter;
        Some(format!("next:{:08x}", Rng::from_seed(1).fork(&request).next_u64() as u32))
    }

    fn check_position(&self, position: &str, _current: Option<&str>) -> Result<Option<Ordering>, InvalidPosition> {
        if self.next.is_some() && !position.starts_with('/') {
            return Err(InvalidPosition::Malformed("must be the path and the query of a page, such as /items?page=2"));
        }
        Ok(None)
    }

    fn position_settings(&self) -> &'static str {
        if self.body.is_some() { "the url, a header or the body" } else { "the url or a header" }
    }

    fn notes(&self, document: &Document, replay: Replay) -> Vec<String> {
        self.repeat_note(document, replay)
            .map(str::to_owned)
            .into_iter()
            .chain(proxy_note(self.proxy.as_ref()))
            .collect()
    }
}
