//! The `http` source.

use std::{collections::BTreeMap, time::Duration};

use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

use super::{FeedEnd, SourceCapabilities, SourceSettings, settings::has_position_placeholder};
use crate::{
    flow::{
        guarantees::Replay,
        spec::{
            Codec, ConnectorInfo, Document, Position, PositionStore, ProblemList, RecordForm, RowField, SOURCE_METHODS,
            Secret, Span, Text,
            check::{check_interval, check_method, check_own_certificate, check_reach},
            is_default,
        },
    },
    version::Release,
};

/// The shortest default for `supervision.reconnect` of a source that polls.
const MIN_POLL_IDLE_TIMEOUT: Duration = Duration::from_secs(60);

/// A source that reads the response to an HTTP/1.1 request. Up to five redirects are followed. Compression and
/// proxies are not supported.
#[derive(Clone, PartialEq, Debug, Default, Serialize, Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
pub struct HttpSource {
    /// The URL, starting with `http://` or `https://`. It may contain `{position}` and parameters. `user:{password}@`
    /// in the URL is sent as basic authorization.
    pub url: String,
    /// A path and query to append to `url`, such as `/files/a.csv?version=2`, as a string or a secret. Placeholders are
    /// not filled in, and percent-escapes are kept as written. The path cannot change the URL's host. Default: none.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub path: Option<Text>,
    /// The request method: `GET`, `POST`, `PUT`, `PATCH` or `DELETE`. The request has no body. Default: `GET`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub method: Option<String>,
    /// Whether the response is a stream of server-sent events. Each event becomes a record with the fields `id`,
    /// `event` and `data`. If the codec's position is `/id`, it is sent as `Last-Event-ID` when reconnecting. Default:
    /// `false`, which reads the body itself as the feed.
    #[serde(default, skip_serializing_if = "is_default")]
    pub events: bool,
    /// Polls the URL: the delay between the end of one response and the next request, such as `10s`. At least `1s`. The
    /// previous response's `ETag` is sent as `If-None-Match`. Default: no polling; the response is expected to be a
    /// long-lived stream.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub every: Option<Span>,
    /// Timeout for the response headers once the connection is made, from `1s` to `1h`. Raise it for a long poll, for
    /// example to `90s`. Default: `10s`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub response_timeout: Option<Span>,
    /// Request headers, such as `Authorization`. Each value is a secret, or a string that may contain `{position}` and
    /// parameters. The headers are not sent if a redirect leads to another server. Default: none.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    pub headers: BTreeMap<String, Text>,
    /// Path of a PEM file with additional certificate authorities to trust, or with the server's own certificate.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub tls_ca: Option<String>,
    /// Path of a PEM file with the client certificate, for upstreams that require one.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub tls_cert: Option<String>,
    /// Path of a PEM file with the private key for `tls_cert`. Default: the key is read from the `tls_cert` file.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub tls_key: Option<String>,
    /// Restricts the addresses that the source may connect to. Use this if the URL comes from an external party. If set,
    /// the source may connect only to public addresses and to the listed networks, such as `10.0.0.0/8`. Public
    /// addresses require https, and the listed networks also allow http. A redirect may lead only to the same server or
    /// to a public https address. Default: no restriction.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub reach: Option<Vec<String>>,
}

impl HttpSource {
    pub(super) const INFO: ConnectorInfo = ConnectorInfo {
        key: "http",
        added: &[
            ("source.http", Release(0, 2, 0)),
            ("source.http.method", Release(0, 3, 0)),
            ("source.http.path", Release(0, 3, 0)),
            ("source.http.reach", Release(0, 3, 0)),
            ("source.http.response_timeout", Release(0, 3, 0)),
            ("source.finite with source.http", Release(0, 3, 0)),
        ],
        row_fields: &[
            ("events", RowField::TEXT),
            ("every", RowField::SPAN),
            ("response_timeout", RowField::SPAN),
            ("url", RowField::ThroughParam),
            ("headers.**", RowField::ThroughParam),
        ],
    };

    /// True if the flow's position is the ID of a server-sent event, which is sent back as `Last-Event-ID`.
    pub fn resumes_by_event_id(&self, codec: &Codec) -> bool {
        let is_id = |position: &Position| position.pointer() == "/id" && position.session().is_none();
        self.events && codec.each().is_none() && codec.position().is_some_and(is_id)
    }
}

impl SourceSettings for HttpSource {
    fn capabilities(&self) -> SourceCapabilities {
        let response_timeout = self.response_timeout.map_or(Duration::ZERO, |span| span.0);
        SourceCapabilities {
            repeats_requests: true,
            poll_interval: self.every.map(|every| every.0),
            idle_timeout: self.every.map(|_| response_timeout.max(MIN_POLL_IDLE_TIMEOUT)),
            reads_bodies: !self.events,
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
        check_reach("source.http.reach", self.reach.as_deref(), problems);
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
        if let Some(timeout) = self.response_timeout.filter(|it| !(1..=3600).contains(&it.0.as_secs())) {
            problems.add("source.http.response_timeout", format!("{timeout} is out of range; it must be 1s to 1h"));
        }
    }

    fn visit_secrets(&mut self, visit: &mut dyn FnMut(&str, &mut Secret)) {
        self.headers.iter_mut().for_each(|(name, value)| value.visit_secret(name, visit));
        self.path.iter_mut().for_each(|path| path.visit_secret("path", visit));
    }

    fn files(&self) -> Vec<&str> {
        [&self.tls_ca, &self.tls_cert, &self.tls_key].into_iter().filter_map(Option::as_deref).collect()
    }

    fn request(&self) -> Option<(&str, &BTreeMap<String, Text>)> {
        Some((&self.url, &self.headers))
    }

    fn sends_position(&self, codec: &Codec) -> bool {
        has_position_placeholder(self) || self.resumes_by_event_id(codec)
    }

    fn position_settings(&self) -> &'static str {
        "the url or a header"
    }

    fn notes(&self, document: &Document, replay: Replay) -> Vec<String> {
        let is_served = document.sink.capabilities().position == PositionStore::Reader;
        let note = if is_served || document.codec.capabilities().records == RecordForm::Bytes {
            return Vec::new();
        } else if self.resumes_by_event_id(&document.codec) {
            "the position is sent as Last-Event-ID; if the upstream no longer knows that ID, it reports no error; \
             events without an ID of their own may be stored again"
        } else if replay == Replay::FireAndForget {
            "when a response ends, the request is repeated, and records that the upstream sends again are stored again"
        } else {
            return Vec::new();
        };
        vec![note.to_owned()]
    }
}
