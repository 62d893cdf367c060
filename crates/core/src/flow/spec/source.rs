//! Where the data comes from, as a person writes it.

use std::collections::BTreeMap;

use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

use super::{AnswerRule, Hello, Keepalive, Secret, Span, Talk, Text, is_default, placeholders};

/// Exactly one of `tcp`, `websocket`, `http`, `ingest` and `exec`.
#[derive(Clone, PartialEq, Debug, Default, Serialize, Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
pub struct Source {
    /// A TCP or TLS connection that Tenure opens.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub tcp: Option<Tcp>,
    /// A WebSocket that Tenure opens. The end of a message ends a record.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub websocket: Option<WebSocket>,
    /// A GET whose answer is the feed: an event stream, or lines.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub http: Option<HttpSource>,
    /// POSTs to `/data/FLOW` of any server, each answered when its records are stored.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub ingest: Option<Ingest>,
    /// A command that the operator listed in `tenure.toml`; its standard output is the feed.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub exec: Option<Exec>,
    /// `one` if the upstream allows one connection per feed.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub readers: Option<Readers>,
    /// The end of the feed is the end of the flow: a command's exit status 0, or a WebSocket's close code 1000.
    #[serde(default, skip_serializing_if = "is_default")]
    pub finite: bool,
}

/// One source with its settings. [`Source`] is the form of the document, where `readers` and `finite` stand beside it.
#[derive(Clone, Copy, Debug)]
pub enum SourceKind<'s> {
    /// `tcp`
    Tcp(&'s Tcp),
    /// `websocket`
    WebSocket(&'s WebSocket),
    /// `http`
    Http(&'s HttpSource),
    /// `ingest`
    Ingest(&'s Ingest),
    /// `exec`
    Exec(&'s Exec),
}

impl<'s> SourceKind<'s> {
    fn word(self) -> &'static str {
        match self {
            SourceKind::Tcp(_) => "tcp",
            SourceKind::WebSocket(_) => "websocket",
            SourceKind::Http(_) => "http",
            SourceKind::Ingest(_) => "ingest",
            SourceKind::Exec(_) => "exec",
        }
    }

    /// The URL and the headers, if it asks by HTTP.
    fn request(self) -> Option<(&'s str, &'s BTreeMap<String, Text>)> {
        match self {
            SourceKind::WebSocket(ws) => Some((&ws.url, &ws.headers)),
            SourceKind::Http(http) => Some((&http.url, &http.headers)),
            SourceKind::Tcp(_) | SourceKind::Ingest(_) | SourceKind::Exec(_) => None,
        }
    }

    fn talk(self) -> Option<Talk<'s>> {
        match self {
            SourceKind::Tcp(Tcp { hello, keepalive, answers, .. })
            | SourceKind::WebSocket(WebSocket { hello, keepalive, answers, .. }) => {
                Some(Talk { hello: hello.as_ref(), keepalive: keepalive.as_ref(), answers })
            }
            SourceKind::Exec(exec) => Some(Talk { hello: exec.hello.as_ref(), ..Talk::default() }),
            SourceKind::Http(_) | SourceKind::Ingest(_) => None,
        }
    }
}

impl Source {
    /// The certificate and key files that it names.
    pub fn tls_files(&self) -> impl Iterator<Item = &String> {
        let tcp = self.tcp.iter().flat_map(|it| [&it.tls_ca, &it.tls_cert, &it.tls_key]);
        let websocket = self.websocket.iter().flat_map(|it| [&it.tls_ca, &it.tls_cert, &it.tls_key]);
        let http = self.http.iter().flat_map(|it| [&it.tls_ca, &it.tls_cert, &it.tls_key]);
        tcp.chain(websocket).chain(http).flatten()
    }

    /// All that are given; a checked document has one.
    pub fn given(&self) -> impl Iterator<Item = SourceKind<'_>> {
        let Source { tcp, websocket, http, ingest, exec, readers: _, finite: _ } = self;
        let all = [
            tcp.as_ref().map(SourceKind::Tcp),
            websocket.as_ref().map(SourceKind::WebSocket),
            http.as_ref().map(SourceKind::Http),
            ingest.as_ref().map(SourceKind::Ingest),
            exec.as_ref().map(SourceKind::Exec),
        ];
        all.into_iter().flatten()
    }

    /// Its word in a document.
    pub fn kind(&self) -> &'static str {
        self.given().next().map_or("", SourceKind::word)
    }

    /// What is said to it, and what is waited for.
    pub fn talk(&self) -> Talk<'_> {
        self.given().find_map(SourceKind::talk).unwrap_or_default()
    }

    /// The URL that it asks for, if it asks by HTTP.
    pub fn url(&self) -> Option<&str> {
        self.given().find_map(SourceKind::request).map(|(url, _)| url)
    }

    /// The headers of that request.
    pub fn headers(&self) -> impl Iterator<Item = (&String, &Text)> {
        self.given().filter_map(SourceKind::request).flat_map(|(_, headers)| headers)
    }

    pub(super) fn headers_mut(&mut self) -> impl Iterator<Item = &mut Text> {
        let Source { tcp: _, websocket, http, ingest: _, exec: _, readers: _, finite: _ } = self;
        let all = websocket.iter_mut().map(|it| &mut it.headers).chain(http.iter_mut().map(|it| &mut it.headers));
        all.flat_map(BTreeMap::values_mut)
    }

    /// True if one of these headers tells the position.
    pub fn has_position_in_a_header(&self) -> bool {
        self.headers()
            .any(|(_, text)| matches!(text, Text::Plain(text) if placeholders(text).any(|name| name == "position")))
    }
}

/// A TCP source.
#[derive(Clone, PartialEq, Debug, Default, Serialize, Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
pub struct Tcp {
    /// `host:port`.
    pub address: String,
    /// Sent on each (re)connect: a text, or steps. `{position}` is the last settled position (empty at first,
    /// or what follows a bar, as in `{position|0}`); `{name}` is the parameter of that name.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub hello: Option<Hello>,
    /// What the client says every so often, so that the upstream does not close the connection.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub keepalive: Option<Keepalive>,
    /// Answers to what the upstream asks within the data, such as pings. What is answered is no record.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub answers: Vec<AnswerRule>,
    /// Encrypt with TLS and check the server's certificate against the system's roots.
    #[serde(default, skip_serializing_if = "is_default")]
    pub tls: bool,
    /// A PEM file with further certificate authorities to trust.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub tls_ca: Option<String>,
    /// A PEM file with this client's certificate, for upstreams that ask for one.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub tls_cert: Option<String>,
    /// A PEM file with the key to it. Default: the same file.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub tls_key: Option<String>,
}

/// A WebSocket source.
#[derive(Clone, PartialEq, Debug, Default, Serialize, Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
pub struct WebSocket {
    /// `ws://` or `wss://`; may use `{position}` and parameters.
    pub url: String,
    /// Sent on each (re)connect: a text message, or steps; may use `{position}` and parameters.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub hello: Option<Hello>,
    /// What the client says every so often, so that the upstream does not close the connection.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub keepalive: Option<Keepalive>,
    /// Answers to what the upstream asks within the data, such as pings. What is answered is no record.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub answers: Vec<AnswerRule>,
    /// Headers of the request that opens the WebSocket, such as `authorization`; may use `{position}` and
    /// parameters.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    pub headers: BTreeMap<String, Text>,
    /// The subprotocol to ask for, or several to offer; may use parameters.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub subprotocol: Option<Subprotocols>,
    /// A PEM file with further certificate authorities to trust.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub tls_ca: Option<String>,
    /// A PEM file with this client's certificate, for upstreams that ask for one.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub tls_cert: Option<String>,
    /// A PEM file with the key to it. Default: the same file.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub tls_key: Option<String>,
}

/// The subprotocols that a WebSocket offers.
#[derive(Clone, PartialEq, Debug, Serialize, Deserialize, JsonSchema)]
#[serde(untagged, expecting = "a name, or a list of names")]
#[schemars(inline)]
pub enum Subprotocols {
    /// One name, or several with commas between them.
    Text(String),
    /// Several names.
    List(Vec<String>),
}

impl Subprotocols {
    /// Each name, in the order of preference.
    pub fn names(&self) -> impl Iterator<Item = &str> {
        let texts = match self {
            Subprotocols::Text(text) => std::slice::from_ref(text),
            Subprotocols::List(texts) => texts,
        };
        texts.iter().flat_map(|text| text.split(',')).map(str::trim).filter(|name| !name.is_empty())
    }
}

/// An HTTP source.
#[derive(Clone, PartialEq, Debug, Default, Serialize, Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
pub struct HttpSource {
    /// `http://` or `https://`; may use `{position}` and parameters.
    pub url: String,
    /// The answer is an event stream (server-sent events). Each event is a record, `{"id", "event", "data"}`. A position
    /// at `/id` is sent as `Last-Event-ID`.
    #[serde(default, skip_serializing_if = "is_default")]
    pub events: bool,
    /// Ask again so long after the end of each answer, such as `10s`; at least `1s`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub every: Option<Span>,
    /// How long to wait for the response headers once connected, such as `90s` for a long poll; `1s` to `1h`. Default
    /// `10s`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub response_timeout: Option<Span>,
    /// Headers of the request, such as `authorization`; may use `{position}` and parameters.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    pub headers: BTreeMap<String, Text>,
    /// A PEM file with further certificate authorities to trust.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub tls_ca: Option<String>,
    /// A PEM file with this client's certificate, for upstreams that ask for one.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub tls_cert: Option<String>,
    /// A PEM file with the key to it. Default: the same file.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub tls_key: Option<String>,
}

/// A source that is sent its records.
#[derive(Clone, PartialEq, Debug, Serialize, Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
pub struct Ingest {
    /// What senders show, as `Authorization: Bearer TOKEN`.
    pub token: Secret,
}

/// A command source.
#[derive(Clone, PartialEq, Debug, Default, Serialize, Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
pub struct Exec {
    /// The NAME of `[exec.NAME]` in `tenure.toml`.
    pub name: String,
    /// Written to the command's standard input at start: a text, or steps; may use `{position}` and parameters.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub hello: Option<Hello>,
}

/// How many connections the upstream allows per feed.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "snake_case")]
pub enum Readers {
    /// One: a second connection would be refused or would steal the feed.
    One,
    /// Any number.
    Many,
}
