//! The `source` section of a flow document.

use std::collections::BTreeMap;

use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

use super::{AnswerRule, ControlMessages, Hello, Keepalive, Secret, Span, Text, is_default, placeholders};

/// The source that a feed is read from. Set exactly one of `tcp`, `websocket`, `http`, `ingest` and `exec`.
#[derive(Clone, PartialEq, Debug, Default, Serialize, Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
pub struct Source {
    /// Read the feed from a TCP connection, with or without TLS, that Tenure opens.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub tcp: Option<Tcp>,
    /// Read the feed from a WebSocket that Tenure opens. The end of a message also ends a record.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub websocket: Option<Box<WebSocket>>,
    /// Read the feed from the response to an HTTP request: an event stream, a stream of lines, a file, or a URL that is
    /// polled.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub http: Option<Box<HttpSource>>,
    /// Receive records in POST requests to `/data/FLOW` on any server. The response is sent once the records are
    /// stored.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub ingest: Option<Ingest>,
    /// Read the feed from the standard output of a command that the operator has configured in `tenure.toml`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub exec: Option<Exec>,
    /// How many connections the upstream allows per feed. With `one`, the flow is strict by default: the next node
    /// connects only after the previous node has disconnected. Default: `many`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub readers: Option<Readers>,
    /// Whether the flow completes when its feed ends, that is, when the command exits with status 0, the WebSocket
    /// closes with code 1000, or the HTTP response is complete. The flow is then `terminated` with the reason
    /// `completed`. With a `serve` sink, only the reader's response ends. Only for `exec`, `websocket` and `http`.
    /// Default: `false`, which reconnects when the feed ends.
    #[serde(default, skip_serializing_if = "is_default")]
    pub finite: bool,
}

/// A reference to the settings of one kind of source. The whole `source` section of a flow document is a [`Source`],
/// which adds the `readers` and `finite` settings.
#[derive(Clone, Copy, Debug)]
pub enum SourceKind<'s> {
    /// The `tcp` source.
    Tcp(&'s Tcp),
    /// The `websocket` source.
    WebSocket(&'s WebSocket),
    /// The `http` source.
    Http(&'s HttpSource),
    /// The `ingest` source.
    Ingest(&'s Ingest),
    /// The `exec` source.
    Exec(&'s Exec),
}

impl<'s> SourceKind<'s> {
    fn key(self) -> &'static str {
        match self {
            SourceKind::Tcp(_) => "tcp",
            SourceKind::WebSocket(_) => "websocket",
            SourceKind::Http(_) => "http",
            SourceKind::Ingest(_) => "ingest",
            SourceKind::Exec(_) => "exec",
        }
    }

    /// Returns the URL and the headers, if the source makes an HTTP request.
    fn request(self) -> Option<(&'s str, &'s BTreeMap<String, Text>)> {
        match self {
            SourceKind::WebSocket(ws) => Some((&ws.url, &ws.headers)),
            SourceKind::Http(http) => Some((&http.url, &http.headers)),
            SourceKind::Tcp(_) | SourceKind::Ingest(_) | SourceKind::Exec(_) => None,
        }
    }

    fn control_messages(self) -> Option<ControlMessages<'s>> {
        match self {
            SourceKind::Tcp(Tcp { hello, keepalive, answers, .. })
            | SourceKind::WebSocket(WebSocket { hello, keepalive, answers, .. }) => {
                Some(ControlMessages { hello: hello.as_ref(), keepalive: keepalive.as_ref(), answers })
            }
            SourceKind::Exec(exec) => {
                Some(ControlMessages { hello: exec.hello.as_ref(), ..ControlMessages::default() })
            }
            SourceKind::Http(_) | SourceKind::Ingest(_) => None,
        }
    }
}

impl Source {
    /// Returns the paths of the source's certificate and key files.
    pub fn tls_files(&self) -> impl Iterator<Item = &String> {
        let tcp = self.tcp.iter().flat_map(|it| [&it.tls_ca, &it.tls_cert, &it.tls_key]);
        let websocket = self.websocket.iter().flat_map(|it| [&it.tls_ca, &it.tls_cert, &it.tls_key]);
        let http = self.http.iter().flat_map(|it| [&it.tls_ca, &it.tls_cert, &it.tls_key]);
        tcp.chain(websocket).chain(http).flatten()
    }

    /// Returns all sources that are set. A validated document has exactly one.
    pub fn given(&self) -> impl Iterator<Item = SourceKind<'_>> {
        let Source { tcp, websocket, http, ingest, exec, readers: _, finite: _ } = self;
        let all = [
            tcp.as_ref().map(SourceKind::Tcp),
            websocket.as_deref().map(SourceKind::WebSocket),
            http.as_deref().map(SourceKind::Http),
            ingest.as_ref().map(SourceKind::Ingest),
            exec.as_ref().map(SourceKind::Exec),
        ];
        all.into_iter().flatten()
    }

    /// Returns the key that selects this source in a flow document.
    pub fn kind(&self) -> &'static str {
        self.given().next().map_or("", SourceKind::key)
    }

    /// Returns the source's `hello`, `keepalive` and `answers` settings.
    pub fn control_messages(&self) -> ControlMessages<'_> {
        self.given().find_map(SourceKind::control_messages).unwrap_or_default()
    }

    /// Returns the source's URL, if it makes an HTTP request.
    pub fn url(&self) -> Option<&str> {
        self.given().find_map(SourceKind::request).map(|(url, _)| url)
    }

    /// Returns the headers of the source's HTTP request.
    pub fn headers(&self) -> impl Iterator<Item = (&String, &Text)> {
        self.given().filter_map(SourceKind::request).flat_map(|(_, headers)| headers)
    }

    pub(super) fn headers_mut(&mut self) -> impl Iterator<Item = &mut Text> {
        let Source { tcp: _, websocket, http, ingest: _, exec: _, readers: _, finite: _ } = self;
        let all = websocket.iter_mut().map(|it| &mut it.headers).chain(http.iter_mut().map(|it| &mut it.headers));
        all.flat_map(BTreeMap::values_mut)
    }

    /// True if any request header contains the `{position}` placeholder.
    pub fn has_position_in_a_header(&self) -> bool {
        self.headers()
            .any(|(_, text)| matches!(text, Text::Plain(text) if placeholders(text).any(|name| name == "position")))
    }
}

/// A source that reads from a TCP connection, with or without TLS.
#[derive(Clone, PartialEq, Debug, Default, Serialize, Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
pub struct Tcp {
    /// The upstream's address as `host:port`, for example `feed.example.com:9001`.
    pub address: String,
    /// Sent on every connection: a string, which is sent as written, or a list of `send` and `expect` steps.
    /// `{position}` is the last committed position. It is empty on the first connection unless you give a default, as
    /// in `{position|0}`. `{name}` is the parameter with that name. Connecting and all steps must finish within 10
    /// seconds. Default: nothing is sent.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub hello: Option<Hello>,
    /// A message that is sent periodically so that the upstream keeps the connection open. For TCP, `send` is required.
    /// Default: none.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub keepalive: Option<Keepalive>,
    /// Automatic replies to messages within the feed, such as application-level pings. A matching message is not stored
    /// as a record. Requires the `ndjson` codec. Default: none.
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
}

/// A source that reads from a WebSocket. Compression is not supported.
#[derive(Clone, PartialEq, Debug, Default, Serialize, Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
pub struct WebSocket {
    /// The URL, starting with `ws://` or `wss://`. It may contain `{position}` and parameters. `user:{password}@` in
    /// the URL is sent as basic authorization.
    pub url: String,
    /// Sent on every connection: a text message, or a list of `send` and `expect` steps. It may contain `{position}`,
    /// `{position|DEFAULT}` and parameters. Connecting and all steps must finish within 10 seconds. Default: nothing is
    /// sent.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub hello: Option<Hello>,
    /// A message that is sent periodically so that the upstream keeps the connection open. Without `send`, a WebSocket
    /// ping is sent. Default: none.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub keepalive: Option<Keepalive>,
    /// Automatic replies to messages within the feed, such as application-level pings. A matching message is not stored
    /// as a record. WebSocket ping frames are always answered and need no entry. Requires the `ndjson` codec. Default:
    /// none.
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

/// A source that receives records in POST requests to `/data/FLOW`. A request body may be up to 16 MiB.
#[derive(Clone, PartialEq, Debug, Serialize, Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
pub struct Ingest {
    /// The secret that senders must present as `Authorization: Bearer TOKEN`.
    pub token: Secret,
}

/// A source that runs a command and reads its standard output.
#[derive(Clone, PartialEq, Debug, Default, Serialize, Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
pub struct Exec {
    /// The name of the command, as configured by `[exec.NAME]` in the `tenure.toml` of every node that may run the
    /// flow.
    pub name: String,
    /// Written to the command's standard input when it starts: a string, or a list of `send` and `expect` steps. It may
    /// contain `{position}`, `{position|DEFAULT}` and parameters. Default: nothing is written.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub hello: Option<Hello>,
}

/// How many connections the upstream allows per feed.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "snake_case")]
pub enum Readers {
    /// Only one connection per feed. The upstream would refuse a second connection, or would switch the feed over to
    /// it.
    One,
    /// Any number of connections.
    Many,
}
