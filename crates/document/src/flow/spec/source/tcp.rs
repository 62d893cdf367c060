//! The `tcp` source.

use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

use super::{
    Compression, SourceCapabilities, SourceSettings,
    proxy::{check_proxy, proxy_note},
};
use crate::flow::{
    guarantees::Replay,
    spec::{
        AnswerRule, ConnectorInfo, ControlMessages, Document, Hello, Keepalive, ProblemList, RowField, Secret, Span,
        Text,
        check::{check_tls_files, is_host_port},
        is_default,
    },
};

/// A source that reads from a TCP connection, with or without TLS.
#[derive(Clone, PartialEq, Debug, Default, Serialize, Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
pub struct Tcp {
    /// The upstream's address as `host:port`, for example `feed.example.com:9001`.
    pub address: String,
    /// What to send on each new connection: a string, or a list of steps. A string is sent as
    /// written. `{position}` is the last committed position. It is empty on the first connection unless you give a
    /// default, as in `{position|0}`. `{name}` is the parameter with that name. Default: nothing is sent.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub hello: Option<Hello>,
    /// Timeout for all steps of `hello` once the connection is made, from `1s` to `1h`. Default: `10s`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub hello_timeout: Option<Span>,
    /// A message that is sent periodically so that the upstream keeps the connection open. For TCP, `send` is required.
    /// Default: none.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub keepalive: Option<Keepalive>,
    /// Automatic replies to messages within the feed, such as application-level pings. A matching message is stored
    /// only with `then: store`. Requires the `ndjson` codec. Default: none.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub answers: Vec<AnswerRule>,
    /// Whether to encrypt the connection with TLS. The server's certificate is verified against the system's
    /// certificate authorities and `tls_ca`. Default: `false`.
    #[serde(default, skip_serializing_if = "is_default")]
    pub tls: bool,
    /// Path of a PEM file with additional certificate authorities to trust, or with the server's own certificate.
    /// Requires `tls: true`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub tls_ca: Option<String>,
    /// Path of a PEM file with the client certificate, for upstreams that require one. Requires `tls: true`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub tls_cert: Option<String>,
    /// Path of a PEM file with the private key for `tls_cert`. Default: the key is read from the `tls_cert` file.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub tls_key: Option<String>,
    /// The format in which the upstream compresses everything that it sends: `gzip`, `deflate` or `zstd`. The stream is
    /// decompressed before `expect` and `answers` see it. What Tenure sends is not compressed. Default: none.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub compression: Option<Compression>,
    /// The proxy to connect through, as a string or a secret: `http://host:port` or `socks5://host:port`, with
    /// `user:password@` before the host if the proxy requires a login. An HTTP proxy must allow `CONNECT` to the
    /// upstream's port. Default: none; variables such as `HTTPS_PROXY` are used only if named, as in
    /// `{ env: HTTPS_PROXY }`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub proxy: Option<Text>,
}

impl Tcp {
    pub(super) const INFO: ConnectorInfo = ConnectorInfo {
        key: "tcp",
        added: &[],
        secret_fields: &["hello.*.request.headers.*", "proxy"],
        row_fields: &[
            ("compression", RowField::Plain("gzip")),
            ("address", RowField::Server("1")),
            ("tls", RowField::TEXT),
            ("keepalive.every", RowField::SPAN),
            ("keepalive.timeout", RowField::SPAN),
            ("answers.*.then", RowField::Plain("discard")),
            ("hello_timeout", RowField::SPAN),
            ("hello.*.expect.**", RowField::TEXT),
            ("answers.*.to.**", RowField::TEXT),
            ("hello.**", RowField::ThroughParam),
            ("keepalive.**", RowField::ThroughParam),
            ("answers.**", RowField::ThroughParam),
        ],
    };
}

impl SourceSettings for Tcp {
    fn capabilities(&self) -> SourceCapabilities {
        SourceCapabilities {
            has_placeholders: true,
            is_byte_stream: true,
            acknowledges: self.control_messages().acknowledges(),
            ..SourceCapabilities::STREAM
        }
    }

    fn check(&self, document: &Document, problems: &mut ProblemList) {
        if !is_host_port(&self.address) {
            let scheme = self.address.split_once("://").map_or("", |_| "; remove the scheme and ://");
            problems.add("source.tcp.address", format!("{:?} is not host:port{scheme}", self.address));
        }
        let files = [&self.tls_ca, &self.tls_cert, &self.tls_key];
        check_tls_files("source.tcp", files, (!self.tls).then_some("tls: true"), problems);
        check_proxy("source.tcp.proxy", self.proxy.as_ref(), problems);
        document.check_control_messages("source.tcp", self.control_messages(), problems);
        if self.keepalive.as_ref().is_some_and(|keepalive| keepalive.send.is_none()) {
            problems.add("source.tcp.keepalive", "requires `send`; only a WebSocket has built-in pings");
        }
    }

    fn visit_secrets(&mut self, visit: &mut dyn FnMut(&str, &mut Secret)) {
        self.hello.iter_mut().for_each(|hello| hello.visit_secrets(visit));
        self.proxy.iter_mut().for_each(|proxy| proxy.visit_secret("proxy", visit));
    }

    fn files(&self) -> Vec<&str> {
        [&self.tls_ca, &self.tls_cert, &self.tls_key].into_iter().filter_map(Option::as_deref).collect()
    }

    fn addresses(&self) -> Vec<String> {
        vec![self.address.clone()]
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

    fn qualifier(&self) -> Option<&'static str> {
        self.tls.then_some("with TLS")
    }

    fn notes(&self, _document: &Document, _replay: Replay) -> Vec<String> {
        proxy_note(self.proxy.as_ref()).into_iter().collect()
    }
}
