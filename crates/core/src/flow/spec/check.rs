//! What is wrong with a document, all of it at once.

use super::{
    Codec, Document, FRESHNESS_MIN, Hello, KEEPALIVE_MIN, Keepalive, Ndjson, Placement, Sink, Source, Span, Spec,
    SpecProblem, Step, Talk, Text, WEIGHT_MAX, WHERE_MAX, WebSocket, around, leading, placeholders,
};
use crate::flow::promise::{Fencing, OnLeaseLoss, promise};

impl Document {
    /// Turns the document into a spec, or names everything that is wrong with it.
    pub fn check(self) -> Result<Spec, Vec<SpecProblem>> {
        let mut wrong = Complaints::default();
        self.check_source(&mut wrong);
        self.check_codec(&mut wrong);
        self.check_sink(&mut wrong);
        self.check_placement(&mut wrong);
        self.check_freshness(&mut wrong);
        let promise = promise(&self);
        let on_lease_loss = match (self.supervision.on_lease_loss, promise.fencing) {
            (Some(OnLeaseLoss::RideThrough), Fencing::LeaseOnly) => {
                wrong.add("supervision.on_lease_loss", "ride_through needs a sink that enforces the fence (postgres or sqlite); this sink is protected by the lease alone, so use stop");
                OnLeaseLoss::Stop
            }
            (Some(chosen), _) => chosen,
            (None, _) => promise.on_lease_loss,
        };
        if wrong.0.is_empty() { Ok(Spec { document: self, on_lease_loss }) } else { Err(wrong.0) }
    }

    fn check_source(&self, wrong: &mut Complaints) {
        let Source { tcp, websocket, exec, readers: _ } = &self.source;
        let given = usize::from(tcp.is_some()) + usize::from(websocket.is_some()) + usize::from(exec.is_some());
        if given != 1 {
            wrong.add("source", format!("give exactly one of tcp, websocket and exec; {given} were given"));
        }
        if let Some(tcp) = tcp {
            if !is_host_port(&tcp.address) {
                let scheme = tcp.address.split_once("://").map_or("", |_| "; leave out what comes before ://");
                wrong.add("source.tcp.address", format!("{:?} is not host:port{scheme}", tcp.address));
            }
            for (name, given) in [("tls_ca", &tcp.tls_ca), ("tls_cert", &tcp.tls_cert), ("tls_key", &tcp.tls_key)] {
                if given.is_some() && !tcp.tls {
                    wrong.add(format!("source.tcp.{name}"), "has no effect without tls: true");
                }
            }
            check_own_certificate("source.tcp", tcp.tls_cert.as_ref(), tcp.tls_key.as_ref(), wrong);
            self.check_talk("source.tcp", wrong);
            if tcp.keepalive.as_ref().is_some_and(|keepalive| keepalive.send.is_none()) {
                wrong.add("source.tcp.keepalive", "has nothing to send; only a WebSocket has pings of its own");
            }
        }
        if let Some(ws) = websocket {
            self.check_url(&ws.url, wrong);
            self.check_template("source.websocket.url", &ws.url, wrong);
            check_own_certificate("source.websocket", ws.tls_cert.as_ref(), ws.tls_key.as_ref(), wrong);
            self.check_talk("source.websocket", wrong);
            self.check_headers(ws, wrong);
        }
        if let Some(exec) = exec {
            if exec.name.is_empty() || !exec.name.bytes().all(|b| b.is_ascii_alphanumeric() || b == b'_' || b == b'-') {
                wrong.add("source.exec.name", format!("{:?} is not the name of an [exec.NAME] table", exec.name));
            }
            if given == 1 {
                self.check_talk("source.exec", wrong);
            }
        }
    }

    /// A `{ text: }` or a secret that begins a URL is that beginning. A secret one is judged when it is dialed.
    fn check_url(&self, url: &str, wrong: &mut Complaints) {
        let (path, url) = match leading(url).and_then(|(name, _)| self.params.get_key_value(name)) {
            Some((_, Text::Secret(_))) => return,
            Some((name, Text::Literal { text })) => (format!("params.{name}"), text.as_str()),
            Some((_, Text::Plain(_))) | None => ("source.websocket.url".to_owned(), url),
        };
        if !(url.starts_with("ws://") || url.starts_with("wss://")) {
            wrong.add(&path, format!("{url:?} must start with ws:// or wss://"));
        }
        if !has_good_port(url) {
            wrong.add(path, format!("{url:?} has a port that there cannot be"));
        }
    }

    fn check_talk(&self, source: &str, wrong: &mut Complaints) {
        let Talk { hello, keepalive, answers } = self.source.talk();
        match hello {
            Some(Hello::Text(text)) => self.check_template(&format!("{source}.hello"), text, wrong),
            Some(Hello::Steps(steps)) => {
                for (at, step) in steps.iter().enumerate() {
                    let path = format!("{source}.hello.{at}");
                    match step {
                        Step::Send(text) => self.check_template(&path, text, wrong),
                        Step::Expect(condition) => check_pointer(&path, &condition.at, wrong),
                    }
                }
            }
            None => {}
        }
        if let Some(Keepalive { every, send }) = keepalive {
            self.check_template(&format!("{source}.keepalive.send"), send.as_deref().unwrap_or_default(), wrong);
            if every.0 < KEEPALIVE_MIN {
                let message = format!("{every} is too often; it must be at least {}", Span(KEEPALIVE_MIN));
                wrong.add(format!("{source}.keepalive.every"), message);
            }
        }
        for (at, answer) in answers.iter().enumerate() {
            let path = format!("{source}.answers.{at}");
            check_pointer(&path, &answer.to.at, wrong);
            self.check_template(&path, answer.send.as_deref().unwrap_or_default(), wrong);
            if matches!(self.codec, Codec::Lines(_)) {
                wrong.add(&path, "needs records that are JSON: use the codec ndjson");
            }
        }
    }

    fn check_headers(&self, ws: &WebSocket, wrong: &mut Complaints) {
        for (name, value) in &ws.headers {
            let path = format!("source.websocket.headers.{name}");
            let is_token = |b: u8| b.is_ascii_alphanumeric() || b"!#$%&'*+-.^_`|~".contains(&b);
            if name.is_empty() || !name.bytes().all(is_token) {
                wrong.add(&path, "is not the name of a header");
            }
            let lower = name.to_ascii_lowercase();
            if matches!(&*lower, "host" | "connection" | "upgrade" | "content-length")
                || lower.starts_with("sec-websocket-")
            {
                wrong.add(&path, "belongs to the WebSocket itself; a subprotocol is asked for by `subprotocol`");
            }
            if let Text::Plain(value) = value {
                self.check_template(&path, value, wrong);
                if value.contains(['\r', '\n', '\0']) {
                    wrong.add(&path, "holds a line break");
                }
            }
        }
        if ws.subprotocol.as_ref().is_some_and(|name| !name.bytes().all(|b| b.is_ascii_graphic())) {
            wrong.add("source.websocket.subprotocol", "is not the name of a subprotocol");
        }
    }

    fn check_template(&self, path: &str, template: &str, wrong: &mut Complaints) {
        for name in placeholders(template) {
            let is_session = name == "session" && self.codec.position().is_some_and(|it| it.session().is_some());
            if name != "position" && !is_session && !self.params.contains_key(name) {
                let known: Vec<&str> = self.params.keys().map(String::as_str).collect();
                wrong.add(
                    path,
                    format!("{{{name}}} is neither {{position}} nor a parameter; params has [{}]", known.join(", ")),
                );
            }
        }
    }

    fn check_codec(&self, wrong: &mut Complaints) {
        let (name, max_line) = match &self.codec {
            Codec::Ndjson(c) => {
                if let Some(position) = &c.position {
                    check_pointer("codec.ndjson.position", position.pointer(), wrong);
                    if let Some(session) = position.session() {
                        check_pointer("codec.ndjson.position.session", session, wrong);
                    }
                }
                if let Some(each) = &c.each {
                    check_pointer("codec.ndjson.each", each, wrong);
                }
                c.only.keys().for_each(|place| self.check_place("codec.ndjson.where", place, wrong));
                if c.only.len() > WHERE_MAX {
                    wrong.add("codec.ndjson.where", format!("names more than {WHERE_MAX} places"));
                }
                ("ndjson", c.max_line)
            }
            Codec::Lines(c) => ("lines", c.max_line),
        };
        if max_line.is_some_and(|n| !(1..=64 * 1024 * 1024).contains(&n)) {
            wrong.add(format!("codec.{name}.max_line"), "must be 1 to 67108864 bytes");
        }
    }

    /// A place in a record, or in the message around it.
    fn check_place(&self, path: &str, place: &str, wrong: &mut Complaints) {
        let has_messages = matches!(&self.codec, Codec::Ndjson(Ndjson { each: Some(_), .. }));
        if around(place).is_some() && !has_messages {
            wrong.add(path, format!("{place:?} is in the message around a record, which takes `each` in codec.ndjson"));
        } else {
            check_pointer(path, around(place).unwrap_or(place), wrong);
        }
    }

    fn check_sink(&self, wrong: &mut Complaints) {
        let (name, table, columns) = match &self.sink {
            Sink::Postgres(s) => ("postgres", &s.table, &s.columns),
            Sink::Sqlite(s) => {
                if s.path.is_empty() {
                    wrong.add("sink.sqlite.path", "must not be empty");
                }
                ("sqlite", &s.table, &s.columns)
            }
            Sink::Stdout(_) => return,
        };
        let parts: Vec<&str> = table.split('.').collect();
        let parts_max = if name == "postgres" { 2 } else { 1 };
        if parts.len() > parts_max || !parts.iter().all(|p| is_sql_name(p)) {
            wrong.add(format!("sink.{name}.table"), format!("{table:?} is not a table name: letters, digits and '_', not starting with a digit, at most 63 characters"));
        }
        if parts.last().is_some_and(|t| t.starts_with("tenure_")) {
            wrong.add(format!("sink.{name}.table"), "tables that start with tenure_ are Tenure's own");
        }
        for (column, value) in columns {
            let path = format!("sink.{name}.columns.{column}");
            if !is_sql_name(column) {
                wrong.add(
                    &path,
                    "is not a column name: letters, digits and '_', not starting with a digit, at most 63 characters",
                );
            }
            value.pointer().into_iter().for_each(|place| self.check_place(&path, place, wrong));
            match value.param().map(|name| (name, self.params.get(name))) {
                Some((name, None)) => wrong.add(&path, format!("there is no parameter {name}; add it under params")),
                Some((name, Some(Text::Secret(_)))) => wrong.add(&path, format!("the parameter {name} is a secret")),
                Some((_, Some(_))) | None => (),
            }
            if value.sql_type().is_some_and(|t| !is_sql_type(t)) {
                wrong.add(
                    format!("{path}.type"),
                    "is not a type name such as bigint, double precision or numeric(10,2)",
                );
            }
        }
    }

    fn check_freshness(&self, wrong: &mut Complaints) {
        if let Some(freshness) = self.supervision.freshness
            && freshness.0 < FRESHNESS_MIN
        {
            let message = format!("{freshness} is too short to be judged; it must be at least {}", Span(FRESHNESS_MIN));
            wrong.add("supervision.freshness", message);
        }
        if let Some(reconnect) = self.supervision.reconnect
            && !reconnect.0.is_zero()
            && reconnect.0 < self.supervision.freshness.map_or(FRESHNESS_MIN, |freshness| freshness.0)
        {
            let message = format!("{reconnect} must be at least as long as freshness; 0s is never");
            wrong.add("supervision.reconnect", message);
        }
    }

    fn check_placement(&self, wrong: &mut Complaints) {
        let Placement { weight, require: _, spread } = &self.placement;
        if !(1..=WEIGHT_MAX).contains(weight) {
            wrong.add("placement.weight", format!("{weight} is out of range; it must be 1 to {WEIGHT_MAX}"));
        }
        if let Some(label) = spread
            && !self.labels.contains_key(label)
        {
            wrong.add(
                "placement.spread",
                format!("the flow has no label {label:?}; add it under labels, or drop spread"),
            );
        }
    }
}

#[derive(Default)]
struct Complaints(Vec<SpecProblem>);

impl Complaints {
    fn add(&mut self, path: impl Into<String>, message: impl Into<String>) {
        self.0.push(SpecProblem { path: path.into(), message: message.into() });
    }
}

fn check_own_certificate(source: &str, certificate: Option<&String>, key: Option<&String>, wrong: &mut Complaints) {
    if certificate.is_none() && key.is_some() {
        wrong.add(format!("{source}.tls_key"), "has no effect without tls_cert");
    }
}

fn check_pointer(path: &str, pointer: &str, wrong: &mut Complaints) {
    if !(pointer.is_empty() || pointer.starts_with('/')) {
        wrong.add(
            path,
            format!("{pointer:?} is not a JSON pointer; write one such as /seq, or \"\" for the whole record"),
        );
    } else if pointer.contains('\0') {
        wrong.add(path, "holds a NUL character, which a database cannot keep");
    }
}

/// An IPv6 address need not stand in brackets.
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

/// True also for a URL without a port, and for one that is filled in later.
fn has_good_port(url: &str) -> bool {
    let place = url.split_once("://").map_or(url, |(_, rest)| rest);
    let host = place.split(['/', '?', '#']).next().unwrap_or_default().trim_end();
    let host = host.rsplit_once('@').map_or(host, |(_, host)| host);
    let port = host.rsplit_once(']').map_or(host, |(_, rest)| rest).rsplit_once(':').map(|(_, port)| port);
    port.is_none_or(|port| port.is_empty() || port.contains('}') || port.parse::<u16>().is_ok_and(|port| port > 0))
}

fn is_sql_name(name: &str) -> bool {
    name.len() <= 63
        && name.bytes().next().is_some_and(|b| b.is_ascii_alphabetic() || b == b'_')
        && name.bytes().all(|b| b.is_ascii_alphanumeric() || b == b'_')
}

fn is_sql_type(name: &str) -> bool {
    name.len() <= 63
        && name.bytes().next().is_some_and(|b| b.is_ascii_alphabetic())
        && name.bytes().all(|b| b.is_ascii_alphanumeric() || matches!(b, b'_' | b' ' | b'(' | b')' | b','))
}
