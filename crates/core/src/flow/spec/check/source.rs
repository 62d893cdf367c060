//! Validates the source of a flow document.

use std::collections::BTreeMap;

use super::{
    ProblemList, check_pointer,
    http::{check_method, check_reach},
};
use crate::flow::spec::{
    Codec, ControlMessages, Document, Hello, Keepalive, MIN_REPEAT_INTERVAL, SOURCE_METHODS, Source, SourceKind, Span,
    Step, Subprotocols, Text, leading, placeholders,
};

/// Maximum number of placeholders in a flow. This limits the size of outgoing messages, because each placeholder can
/// expand to a long parameter.
const MAX_PLACEHOLDERS: usize = 500;
/// Maximum number of `{/pointer}` placeholders in one reply. This limits the size of the reply, because each
/// placeholder copies a part of the upstream's message.
const MAX_ANSWER_POINTERS: usize = 8;

impl Document {
    pub(super) fn check_source(&self, problems: &mut ProblemList) {
        let Source { websocket, http, exec, finite, .. } = &self.source;
        let given = self.source.given().count();
        if given != 1 {
            problems.add("source", format!("set exactly one of tcp, websocket, http, ingest and exec; found {given}"));
        }
        if *finite && exec.is_none() && websocket.is_none() && http.is_none() {
            problems.add(
                "source.finite",
                "only exec, websocket and http sources can be finite: other connections close in the same way whether \
                 the upstream finished or was killed",
            );
        }
        self.source.given().for_each(|source| self.check_settings(source, given == 1, problems));
    }

    fn check_settings(&self, source: SourceKind<'_>, is_alone: bool, problems: &mut ProblemList) {
        match source {
            SourceKind::Tcp(tcp) => {
                if !is_host_port(&tcp.address) {
                    let scheme = tcp.address.split_once("://").map_or("", |_| "; remove the scheme and ://");
                    problems.add("source.tcp.address", format!("{:?} is not host:port{scheme}", tcp.address));
                }
                for (name, given) in [("tls_ca", &tcp.tls_ca), ("tls_cert", &tcp.tls_cert), ("tls_key", &tcp.tls_key)] {
                    if given.is_some() && !tcp.tls {
                        problems.add(format!("source.tcp.{name}"), "has no effect without tls: true");
                    }
                }
                check_own_certificate("source.tcp", tcp.tls_cert.as_ref(), tcp.tls_key.as_ref(), problems);
                self.check_control_messages("source.tcp", problems);
                if tcp.keepalive.as_ref().is_some_and(|keepalive| keepalive.send.is_none()) {
                    problems.add("source.tcp.keepalive", "requires `send`; only a WebSocket has built-in pings");
                }
            }
            SourceKind::WebSocket(ws) => {
                self.check_url("source.websocket.url", "ws", &ws.url, problems);
                self.check_template("source.websocket.url", &ws.url, problems);
                check_own_certificate("source.websocket", ws.tls_cert.as_ref(), ws.tls_key.as_ref(), problems);
                self.check_control_messages("source.websocket", problems);
                self.check_headers("source.websocket", &ws.headers, problems);
                for name in ws.subprotocol.iter().flat_map(Subprotocols::names) {
                    self.check_template("source.websocket.subprotocol", name, problems);
                    if !name.bytes().all(|b| b.is_ascii_graphic()) {
                        problems.add("source.websocket.subprotocol", "is not a valid subprotocol name");
                    }
                }
            }
            SourceKind::Http(http) => {
                self.check_url("source.http.url", "http", &http.url, problems);
                self.check_template("source.http.url", &http.url, problems);
                check_own_certificate("source.http", http.tls_cert.as_ref(), http.tls_key.as_ref(), problems);
                self.check_headers("source.http", &http.headers, problems);
                check_method("source.http.method", http.method.as_deref(), &SOURCE_METHODS, problems);
                check_reach("source.http.reach", http.reach.as_deref(), problems);
                if http.path.as_ref().and_then(Text::plain).is_some_and(|path| path.contains(char::is_control)) {
                    problems.add("source.http.path", "contains a control character, such as a line break");
                }
                if self.source.finite && http.every.is_some() {
                    problems.add(
                        "source.finite",
                        "cannot be combined with `every`: a finite source is read once, and a polled source never \
                         ends; remove one of them",
                    );
                }
                http.every
                    .into_iter()
                    .for_each(|every| check_interval("source.http.every".to_owned(), every, problems));
                if let Some(timeout) = http.response_timeout.filter(|it| !(1..=3600).contains(&it.0.as_secs())) {
                    problems
                        .add("source.http.response_timeout", format!("{timeout} is out of range; it must be 1s to 1h"));
                }
            }
            SourceKind::Ingest(_) => (),
            SourceKind::Exec(exec) => {
                if exec.name.is_empty()
                    || !exec.name.bytes().all(|b| b.is_ascii_alphanumeric() || b == b'_' || b == b'-')
                {
                    problems
                        .add("source.exec.name", format!("{:?} is not the name of an [exec.NAME] table", exec.name));
                }
                if is_alone {
                    self.check_control_messages("source.exec", problems);
                }
            }
        }
    }

    /// Validates a URL's scheme and port. A URL that starts with a placeholder is a special case:
    ///
    /// - If the placeholder names a `{ text: }` parameter, the parameter's value is validated instead.
    /// - If the placeholder names a secret, the URL is not validated until the flow connects.
    pub(super) fn check_url(&self, path: &str, scheme: &str, url: &str, problems: &mut ProblemList) {
        let (path, url) = match leading(url).and_then(|(name, _)| self.params.get_key_value(name)) {
            Some((_, Text::Secret(_))) => return,
            Some((name, Text::Literal { text })) => (format!("params.{name}"), text.as_str()),
            Some((_, Text::Plain(_))) | None => (path.to_owned(), url),
        };
        if !url.strip_prefix(scheme).is_some_and(|rest| rest.starts_with("://") || rest.starts_with("s://")) {
            problems.add(&path, format!("{url:?} must start with {scheme}:// or {scheme}s://"));
        }
        if !has_good_port(url) {
            problems.add(path, format!("{url:?} has an invalid port"));
        }
    }

    fn check_control_messages(&self, source: &str, problems: &mut ProblemList) {
        let ControlMessages { hello, keepalive, answers } = self.source.control_messages();
        match hello {
            Some(Hello::Text(text)) => self.check_template(&format!("{source}.hello"), text, problems),
            Some(Hello::Steps(steps)) => {
                for (at, step) in steps.iter().enumerate() {
                    let path = format!("{source}.hello.{at}");
                    match step {
                        Step::Send(text) => self.check_template(&path, text, problems),
                        Step::Expect(condition) => check_pointer(&path, &condition.at, problems),
                    }
                }
            }
            None => {}
        }
        if let Some(Keepalive { every, send }) = keepalive {
            self.check_template(&format!("{source}.keepalive.send"), send.as_deref().unwrap_or_default(), problems);
            check_interval(format!("{source}.keepalive.every"), *every, problems);
        }
        for (at, rule) in answers.iter().enumerate() {
            let path = format!("{source}.answers.{at}");
            check_pointer(&path, &rule.to.at, problems);
            self.check_template(&path, rule.send.as_deref().unwrap_or_default(), problems);
            if rule.send.as_ref().is_some_and(|send| send.matches("{/").count() > MAX_ANSWER_POINTERS) {
                problems.add(
                    &path,
                    format!("uses more than {MAX_ANSWER_POINTERS} values from the message that it replies to"),
                );
            }
            if matches!(self.codec, Codec::Lines(_)) {
                problems.add(&path, "requires JSON records; use the codec ndjson");
            }
        }
    }

    pub(super) fn check_headers(&self, owner: &str, headers: &BTreeMap<String, Text>, problems: &mut ProblemList) {
        for (name, value) in headers {
            let path = format!("{owner}.headers.{name}");
            let is_token = |b: u8| b.is_ascii_alphanumeric() || b"!#$%&'*+-.^_`|~".contains(&b);
            if name.is_empty() || !name.bytes().all(is_token) {
                problems.add(&path, "is not a valid header name");
            }
            let lower = name.to_ascii_lowercase();
            if matches!(&*lower, "host" | "connection" | "upgrade" | "content-length")
                || lower.starts_with("sec-websocket-")
            {
                let why = match owner {
                    "source.websocket" => {
                        "is set by the WebSocket handshake and cannot be overridden; to request a \
                         subprotocol, use `subprotocol`"
                    }
                    _ => "is set by the connection itself and cannot be overridden",
                };
                problems.add(&path, why);
            }
            if let Text::Plain(value) = value {
                self.check_template(&path, value, problems);
                if value.contains(['\r', '\n', '\0']) {
                    problems.add(&path, "contains a line break or a NUL character");
                }
            }
        }
    }

    fn check_template(&self, path: &str, template: &str, problems: &mut ProblemList) {
        for name in placeholders(template) {
            problems.1 += 1;
            if problems.1 > MAX_PLACEHOLDERS {
                return problems.add(path, format!("the flow has more than {MAX_PLACEHOLDERS} placeholders"));
            }
            let is_session = name == "session" && self.codec.position().is_some_and(|it| it.session().is_some());
            if name != "position" && !is_session && !self.params.contains_key(name) {
                let known: Vec<&str> = self.params.keys().map(String::as_str).take(50).collect();
                problems.add(
                    path,
                    format!("{{{name}}} is neither {{position}} nor a parameter; params has [{}]", known.join(", ")),
                );
            }
        }
    }
}

fn check_interval(path: String, every: Span, problems: &mut ProblemList) {
    if every.0 < MIN_REPEAT_INTERVAL {
        problems
            .add(path, format!("{every} is too short; the interval must be at least {}", Span(MIN_REPEAT_INTERVAL)));
    }
}

fn check_own_certificate(source: &str, certificate: Option<&String>, key: Option<&String>, problems: &mut ProblemList) {
    if certificate.is_none() && key.is_some() {
        problems.add(format!("{source}.tls_key"), "has no effect without tls_cert");
    }
}

/// Whether `address` has the form `host:port`. Brackets around an IPv6 address are optional.
fn is_host_port(address: &str) -> bool {
    let is_host = |host: &str| {
        let bare = host.strip_prefix('[').and_then(|host| host.strip_suffix(']')).unwrap_or(host);
        let is_v6 = bare.split('%').next().is_some_and(|address| {
            address.matches(':').count() > 1 && address.bytes().all(|b| b.is_ascii_hexdigit() || b":.".contains(&b))
        });
        is_v6 || !host.is_empty() && !host.contains(|c: char| c.is_whitespace() || c == ':' || c == '/')
    };
    address.rsplit_once(':').is_some_and(|(host, port)| is_host(host) && port.parse::<u16>().is_ok_and(|p| p > 0))
}

/// Whether the URL's port is valid. Also true if the URL has no port, or if the port is a placeholder.
fn has_good_port(url: &str) -> bool {
    let place = url.split_once("://").map_or(url, |(_, rest)| rest);
    let host = place.split(['/', '?', '#']).next().unwrap_or_default().trim_end();
    let host = host.rsplit_once('@').map_or(host, |(_, host)| host);
    let port = host.rsplit_once(']').map_or(host, |(_, rest)| rest).rsplit_once(':').map(|(_, port)| port);
    port.is_none_or(|port| port.is_empty() || port.contains('}') || port.parse::<u16>().is_ok_and(|port| port > 0))
}
