//! The checks that several sources share: addresses, URLs, headers, templates and control messages.

use std::collections::BTreeMap;

use super::is_header_name;
use crate::flow::guarantees::sends_position;
use crate::flow::spec::{
    AnswerAction, CLOCK_PLACEHOLDERS, ControlMessages, Document, Hello, Keepalive, MIN_REPEAT_INTERVAL, Param,
    RecordForm, Span, Step, Text, leading, placeholders, problems::ProblemList,
};

/// Maximum number of placeholders in a flow. This limits the size of outgoing messages, because each placeholder can
/// expand to a long parameter.
const MAX_PLACEHOLDERS: usize = 500;
/// Maximum number of `{/pointer}` placeholders in one reply. This limits the size of the reply, because each
/// placeholder copies a part of the upstream's message.
const MAX_ANSWER_POINTERS: usize = 8;

impl Document {
    /// Validates a URL's scheme and port. A URL that starts with a placeholder is a special case:
    ///
    /// - If the placeholder names a `{ text: }` parameter, the parameter's value is validated instead.
    /// - If the placeholder names a secret or a saved value, the URL is not validated until the flow connects.
    pub(in crate::flow::spec) fn check_url(&self, path: &str, scheme: &str, url: &str, problems: &mut ProblemList) {
        if leading(url).is_some_and(|(name, _)| self.source.saved_names().any(|saved| saved == name)) {
            return;
        }
        let (path, url) = match leading(url).and_then(|(name, _)| self.params.get_key_value(name)) {
            Some((_, Param::Text(Text::Secret(_)))) => return,
            Some((name, Param::Text(Text::Literal { text }))) => (format!("params.{name}"), text.as_str()),
            Some((_, Param::Text(Text::Plain(_)) | Param::Login(_) | Param::List(_) | Param::Time { .. })) | None => {
                (path.to_owned(), url)
            }
        };
        if !url.strip_prefix(scheme).is_some_and(|rest| rest.starts_with("://") || rest.starts_with("s://")) {
            problems.add(&path, format!("{url:?} must start with {scheme}:// or {scheme}s://"));
        }
        if url.split('/').nth(2).is_some_and(|server| server.contains("{position?")) {
            problems.add(&path, "{position?...} must not be part of the host; put a `/` before it");
        }
        if !has_good_port(url) {
            problems.add(path, format!("{url:?} has an invalid port"));
        }
    }

    pub(in crate::flow::spec) fn check_control_messages(
        &self,
        source: &str,
        messages: ControlMessages<'_>,
        problems: &mut ProblemList,
    ) {
        let ControlMessages { hello, hello_timeout, keepalive, answers } = messages;
        match hello {
            Some(Hello::Text(text)) => self.check_template(&format!("{source}.hello"), text, problems),
            Some(Hello::Steps(steps)) => {
                for (at, step) in steps.iter().enumerate() {
                    let path = format!("{source}.hello.{at}");
                    match step {
                        Step::Send(text) => self.check_template(&path, text, problems),
                        Step::Expect(condition) => condition.check_expected(&path, problems),
                        Step::Request(request) => request.check(&format!("{path}.request"), self, problems),
                    }
                }
            }
            None => {}
        }
        if let Some(timeout) = hello_timeout {
            let path = format!("{source}.hello_timeout");
            if hello.is_none() {
                problems.add(path, "requires `hello`");
            } else {
                check_timeout(path, timeout, problems);
            }
        }
        if let Some(Keepalive { every, send, timeout }) = keepalive {
            self.check_template(&format!("{source}.keepalive.send"), send.as_deref().unwrap_or_default(), problems);
            check_interval(format!("{source}.keepalive.every"), *every, problems);
            timeout
                .iter()
                .for_each(|timeout| check_interval(format!("{source}.keepalive.timeout"), *timeout, problems));
        }
        if messages.acknowledges() && self.codec.position().is_some_and(|it| it.increases()) && !sends_position(self) {
            problems.add(
                format!("codec.{}.position.order", self.codec.kind()),
                "would drop an unacknowledged message that the upstream repeats after later ones; remove `order`, and \
                 use a unique key with `on_conflict: skip`",
            );
        }
        for (at, rule) in answers.iter().enumerate() {
            let path = format!("{source}.answers.{at}");
            rule.to.check(&path, problems);
            self.check_template(&path, rule.send.as_deref().unwrap_or_default(), problems);
            if rule.send.as_ref().is_some_and(|send| send.matches("{/").count() > MAX_ANSWER_POINTERS) {
                problems.add(
                    &path,
                    format!("uses more than {MAX_ANSWER_POINTERS} values from the message that it replies to"),
                );
            }
            if rule.then == AnswerAction::Reconnect && rule.send.is_some() {
                problems.add(&path, "cannot send a reply with `then: reconnect`; remove `send`");
            }
            if self.codec.capabilities().records != RecordForm::Json {
                problems.add(&path, "requires JSON records; use the codec ndjson");
            }
        }
    }

    pub(in crate::flow::spec) fn check_headers(
        &self,
        owner: &str,
        headers: &BTreeMap<String, Text>,
        problems: &mut ProblemList,
    ) {
        for (name, value) in headers {
            let path = format!("{owner}.headers.{name}");
            if !is_header_name(name) {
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

    pub(in crate::flow::spec) fn check_template(&self, path: &str, template: &str, problems: &mut ProblemList) {
        for name in placeholders(template) {
            problems.1 += 1;
            if problems.1 > MAX_PLACEHOLDERS {
                return problems.add(path, format!("the flow has more than {MAX_PLACEHOLDERS} placeholders"));
            }
            let is_session = name == "session" && self.codec.position().is_some_and(|it| it.session().is_some());
            if name != "position"
                && !is_session
                && !CLOCK_PLACEHOLDERS.contains(&name)
                && !self.params.contains_key(name)
                && self.source.saved_names().all(|saved| saved != name)
            {
                let known: Vec<&str> = self.params.keys().map(String::as_str).take(50).collect();
                problems.add(
                    path,
                    format!("{{{name}}} is neither {{position}} nor a parameter; params has [{}]", known.join(", ")),
                );
            }
        }
    }
}

pub(in crate::flow::spec) fn check_interval(path: String, every: Span, problems: &mut ProblemList) {
    if every.0 < MIN_REPEAT_INTERVAL {
        problems
            .add(path, format!("{every} is too short; the interval must be at least {}", Span(MIN_REPEAT_INTERVAL)));
    }
}

pub(in crate::flow::spec) fn check_timeout(path: String, timeout: Span, problems: &mut ProblemList) {
    if !(1..=3600).contains(&timeout.0.as_secs()) {
        problems.add(path, format!("{timeout} is out of range; it must be 1s to 1h"));
    }
}

pub(in crate::flow::spec) fn check_own_certificate(
    source: &str,
    certificate: Option<&String>,
    key: Option<&String>,
    problems: &mut ProblemList,
) {
    if certificate.is_none() && key.is_some() {
        problems.add(format!("{source}.tls_key"), "has no effect without tls_cert");
    }
}

/// Checks a source's `tls_ca`, `tls_cert` and `tls_key`. If TLS is off, `switch` names the setting that turns it on.
pub(in crate::flow::spec) fn check_tls_files(
    source: &str,
    [ca, certificate, key]: [&Option<String>; 3],
    switch: Option<&str>,
    problems: &mut ProblemList,
) {
    for (name, given) in [("tls_ca", ca), ("tls_cert", certificate), ("tls_key", key)] {
        if let (Some(_), Some(switch)) = (given, switch) {
            problems.add(format!("{source}.{name}"), format!("has no effect without {switch}"));
        }
    }
    check_own_certificate(source, certificate.as_ref(), key.as_ref(), problems);
}

/// Whether `address` has the form `host:port`. Brackets around an IPv6 address are optional.
pub(in crate::flow::spec) fn is_host_port(address: &str) -> bool {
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
