//! The `websocket` source.

use std::collections::BTreeMap;

use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

use super::{
    Compression, FeedEnd, SourceCapabilities, SourceSettings,
    proxy::{check_proxy, proxy_note},
};
use crate::flow::{
    guarantees::Replay,
    spec::{
        AnswerRule, ConnectorInfo, ControlMessages, Document, Hello, Keepalive, ProblemList, RowField, Secret, Span,
        Text, check::check_own_certificate,
    },
};

/// A source that reads from a WebSocket. The extension `permessage-deflate` is not supported.
#[derive(Clone, PartialEq, Debug, Default, Serialize, Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
pub struct WebSocket {
    /// The URL, starting with `ws://` or `wss://`. It may contain `{position}` and parameters. `user:{password}@` in
    /// the URL is sent as basic authorization.
    pub url: String,
    /// What to send on each new connection: a text message, or a list of steps. It may contain
    /// `{position}`, `{position|DEFAULT}` and parameters. Default: nothing is sent.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub hello: Option<Hello>,
    /// Timeout for all steps of `hello` once the connection is made, from `1s` to `1h`. Default: `10s`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub hello_timeout: Option<Span>,
    /// A message that is sent periodically so that the upstream keeps the connection open. Without `send`, a WebSocket
    /// ping is sent. Default: none.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub keepalive: Option<Keepalive>,
    /// Automatic replies to messages within the feed, such as application-level pings. A matching message is stored
    /// only with `then: store`. WebSocket ping frames are always answered and need no entry. Requires the `ndjson`
    /// codec. Default: none.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub answers: Vec<AnswerRule>,
    /// Headers for the request that opens the WebSocket, such as `Authorization`. Each value is a secret, or a string
    /// that may contain `{position}` and parameters. `Host`, `Connection`, `Upgrade`, `Content-Length` and
    /// `Sec-WebSocket-*` cannot be set. Default: none.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    pub headers: BTreeMap<String, Text>,
    /// The subprotocol to request, or a list of subprotocols to offer. A name may contain parameters. Default: none.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub subprotocol: Option<Subprotocols>,
    /// Path of a PEM file with additional certificate authorities to trust, or with the server's own certificate.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub tls_ca: Option<String>,
    /// Path of a PEM file with the client certificate, for upstreams that require one.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub tls_cert: Option<String>,
    /// Path of a PEM file with the private key for `tls_cert`. Default: the key is read from the `tls_cert` file.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub tls_key: Option<String>,
    /// The format in which the upstream compresses each message: `gzip`, `deflate` or `zstd`. Messages are decompressed
    /// before `expect` and `answers` see them. Plain text messages are read unchanged. A message is rejected if it is
    /// corrupt, or too large after decompression. What Tenure sends is not compressed. Default: none.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub compression: Option<Compression>,
    /// The proxy to connect through, as a string or a secret: `http://host:port` or `socks5://host:port`, with
    /// `user:password@` before the host if the proxy requires a login. An HTTP proxy must allow `CONNECT` to the
    /// upstream's port. Default: none; variables such as `HTTPS_PROXY` are used only if named, as in
    /// `{ env: HTTPS_PROXY }`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub proxy: Option<Text>,
}

impl WebSocket {
    pub(super) const INFO: ConnectorInfo = ConnectorInfo {
        key: "websocket",
        added: &[],
        secret_fields: &["headers.*", "hello.*.request.headers.*", "proxy"],
        row_fields: &[
            ("compression", RowField::Plain("gzip")),
            ("keepalive.every", RowField::SPAN),
            ("keepalive.timeout", RowField::SPAN),
            ("answers.*.then", RowField::Plain("discard")),
            ("hello_timeout", RowField::SPAN),
            ("hello.*.expect.**", RowField::TEXT),
            ("answers.*.to.**", RowField::TEXT),
            ("hello.**", RowField::ThroughParam),
            ("keepalive.**", RowField::ThroughParam),
            ("answers.**", RowField::ThroughParam),
            ("url", RowField::ThroughParam),
            ("headers.**", RowField::ThroughParam),
        ],
    };
}

impl SourceSettings for WebSocket {
    fn capabilities(&self) -> SourceCapabilities {
        let acknowledges = self.control_messages().acknowledges();
        SourceCapabilities {
            acknowledges,
            has_placeholders: true,
            end: FeedEnd::Announced,
            ..SourceCapabilities::STREAM
        }
    }

    fn check(&self, document: &Document, problems: &mut ProblemList) {
        document.check_url("source.websocket.url", "ws", &self.url, problems);
        document.check_template("source.websocket.url", &self.url, problems);
        check_own_certificate("source.websocket", self.tls_cert.as_ref(), self.tls_key.as_ref(), problems);
        check_proxy("source.websocket.proxy", self.proxy.as_ref(), problems);
        document.check_control_messages("source.websocket", self.control_messages(), problems);
        document.check_headers("source.websocket", &self.headers, problems);
        for name in self.other_templates() {
            document.check_template("source.websocket.subprotocol", name, problems);
            if !name.bytes().all(|b| b.is_ascii_graphic()) {
                problems.add("source.websocket.subprotocol", "is not a valid subprotocol name");
            }
        }
    }

    fn visit_secrets(&mut self, visit: &mut dyn FnMut(&str, &mut Secret)) {
        self.headers.iter_mut().for_each(|(name, value)| value.visit_secret(name, visit));
        self.hello.iter_mut().for_each(|hello| hello.visit_secrets(visit));
        self.proxy.iter_mut().for_each(|proxy| proxy.visit_secret("proxy", visit));
    }

    fn files(&self) -> Vec<&str> {
        [&self.tls_ca, &self.tls_cert, &self.tls_key].into_iter().filter_map(Option::as_deref).collect()
    }

    fn request(&self) -> Option<(&str, &BTreeMap<String, Text>)> {
        Some((&self.url, &self.headers))
    }

    fn proxy(&self) -> Option<&Text> {
        self.proxy.as_ref()
    }

    fn compression(&self) -> Option<Compression> {
        self.compression
    }

    fn control_messages(&self) -> ControlMessages<'_> {
        ControlMessages {
            hello: self.hello.as_ref(),
            hello_timeout: self.hello_timeout,
            keepalive: self.keepalive.as_ref(),
            answers: &self.answers,
        }
    }

    fn other_templates(&self) -> Vec<&str> {
        self.subprotocol.iter().flat_map(Subprotocols::names).collect()
    }

    fn position_settings(&self) -> &'static str {
        "the url or the hello"
    }

    fn notes(&self, _document: &Document, _replay: Replay) -> Vec<String> {
        proxy_note(self.proxy.as_ref()).into_iter().collect()
    }
}

/// The subprotocols to offer in the WebSocket handshake, in order of preference.
#[derive(Clone, PartialEq, Debug, Serialize, Deserialize, JsonSchema)]
#[serde(untagged, expecting = "expected a name, or a list of names")]
#[schemars(inline)]
pub enum Subprotocols {
    /// One name, or several names separated by commas.
    Text(String),
    /// A list of names.
    List(Vec<String>),
}

impl Subprotocols {
    /// Returns the subprotocol names in order of preference.
    pub fn names(&self) -> impl Iterator<Item = &str> {
        let texts = match self {
            Subprotocols::Text(text) => std::slice::from_ref(text),
            Subprotocols::List(texts) => texts,
        };
        texts.iter().flat_map(|text| text.split(',')).map(str::trim).filter(|name| !name.is_empty())
    }
}
