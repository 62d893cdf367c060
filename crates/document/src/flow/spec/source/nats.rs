//! The `nats` source.

use std::cmp::Ordering;

use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

use super::{
    BrokerAddress, BrokerStart, OnGap, SourceCapabilities, SourceSettings, TextList,
    broker::{MAX_SERVERS, UrlScheme, check_name, log_notes},
};
use crate::{
    flow::{
        broker_position::{InvalidPosition, nats::check_seek},
        guarantees::Replay,
        spec::{ConnectorInfo, Document, MetaName, ProblemList, RowField, Secret, check::check_tls_files, is_default},
    },
    parse_error::ParseError,
};

const SCHEMES: &[UrlScheme] = &[("nats", false, 4222), ("tls", true, 4222)];

/// A source that reads a NATS JetStream stream.
#[derive(Clone, PartialEq, Debug, Serialize, Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
pub struct NatsSource {
    /// The server, as `nats://host:port`, or as `tls://host:port` to require TLS. The default port is 4222. For a
    /// cluster, give several servers as a list or separated by commas.
    pub url: TextList,
    /// The name of the stream. Its retention policy must be `limits`.
    pub stream: String,
    /// Read only the messages whose subject matches this filter, such as `orders.acme.>`. Default: all messages.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub subject: Option<String>,
    /// The token to log in with, as a secret. Default: none.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub token: Option<Secret>,
    /// The user name. Requires `password`. Default: none.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub user: Option<String>,
    /// The password of `user`, as a secret. Default: none.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub password: Option<Secret>,
    /// The contents of a credentials file with a user's JWT and seed, as a secret, such as `{ file: acme.creds }`.
    /// Default: none.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub credentials: Option<Secret>,
    /// The prefix of the subjects on which the flow receives messages, for a user who may not subscribe to `_INBOX.>`.
    /// Default: `_INBOX`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub inbox_prefix: Option<String>,
    /// Where to start if the flow has no stored position. Default: `earliest`.
    #[serde(default, skip_serializing_if = "is_default")]
    pub start: BrokerStart,
    /// What to do if the broker has deleted messages that the flow has not read. Default: `continue`.
    #[serde(default, skip_serializing_if = "is_default")]
    pub on_gap: OnGap,
    /// Path of a PEM file with additional certificate authorities to trust, or with the broker's own certificate.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub tls_ca: Option<String>,
    /// Path of a PEM file with the client certificate, for brokers that require one.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub tls_cert: Option<String>,
    /// Path of a PEM file with the private key for `tls_cert`. Default: the key is read from the `tls_cert` file.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub tls_key: Option<String>,
}

impl NatsSource {
    pub(super) const INFO: ConnectorInfo = ConnectorInfo {
        key: "nats",
        added: &[],
        secret_fields: &["credentials", "password", "token"],
        row_fields: &[
            ("url.**", RowField::Server("tls://host")),
            ("stream", RowField::TEXT),
            ("subject", RowField::TEXT),
            ("token.value", RowField::Secret),
            ("user", RowField::TEXT),
            ("password.value", RowField::Secret),
            ("credentials.value", RowField::Secret),
            ("inbox_prefix", RowField::TEXT),
            ("start", RowField::Plain("earliest")),
            ("on_gap", RowField::Plain("continue")),
        ],
    };

    /// Returns the servers that `url` names, of which there is at least one.
    ///
    /// # Errors
    /// Returns what is wrong with the URLs, which can happen only before validation.
    pub fn servers(&self) -> Result<Vec<BrokerAddress>, ParseError> {
        let urls = self.url.items().into_iter().map(|url| BrokerAddress::parse(url, SCHEMES));
        let servers: Vec<_> = urls.collect::<Result<_, _>>()?;
        if !(1..=MAX_SERVERS).contains(&servers.len()) {
            return Err(ParseError(format!("must be 1 to {MAX_SERVERS} servers, such as nats://host:4222")));
        }
        if servers.iter().any(|server| server.is_tls != servers[0].is_tls) {
            return Err(ParseError("must use tls:// for all servers or for none".into()));
        }
        Ok(servers)
    }
}

/// True if `token` is a part of a subject, and not a wildcard.
fn is_literal(token: &str) -> bool {
    !token.is_empty() && !token.contains(|c: char| c.is_whitespace() || "*>".contains(c))
}

impl SourceSettings for NatsSource {
    fn capabilities(&self) -> SourceCapabilities {
        let metadata = &[MetaName::Topic, MetaName::Offset, MetaName::Time, MetaName::Headers];
        SourceCapabilities { keeps_position: true, has_headers: true, metadata, ..SourceCapabilities::STREAM }
    }

    fn check(&self, _document: &Document, problems: &mut ProblemList) {
        let servers = self.servers().map_err(|problem| problems.add("source.nats.url", problem.0));
        let switch = servers.is_ok_and(|servers| !servers[0].is_tls).then_some("a tls:// URL");
        check_tls_files("source.nats", [&self.tls_ca, &self.tls_cert, &self.tls_key], switch, problems);
        check_name("source.nats.stream", &self.stream, problems);
        if self.stream.contains(|c: char| c.is_whitespace() || ".*>/\\".contains(c)) {
            let message =
                "is not the name of a stream, which has no spaces or any of . * > / \\; use `subject` for a subject";
            problems.add("source.nats.stream", message);
        }
        if let Some(subject) = &self.subject {
            check_name("source.nats.subject", subject, problems);
            let is_valid =
                |(from_end, token): (usize, &str)| is_literal(token) || token == "*" || token == ">" && from_end == 0;
            if !subject.rsplit('.').enumerate().all(is_valid) {
                let message = format!("{subject:?} is not a subject filter such as orders.*.paid or orders.>");
                problems.add("source.nats.subject", message);
            }
        }
        if let Some(prefix) = &self.inbox_prefix {
            check_name("source.nats.inbox_prefix", prefix, problems);
            if !prefix.split('.').all(is_literal) {
                let message = format!("{prefix:?} is not a subject without wildcards, such as _INBOX_acme");
                problems.add("source.nats.inbox_prefix", message);
            }
        }
        self.user.iter().for_each(|user| check_name("source.nats.user", user, problems));
        match (&self.user, &self.password) {
            (Some(_), None) => problems.add("source.nats.user", "requires `password`"),
            (None, Some(_)) => problems.add("source.nats.password", "requires `user`"),
            (Some(_), Some(_)) | (None, None) => (),
        }
        let logins = [("token", &self.token), ("password", &self.password), ("credentials", &self.credentials)];
        for (name, _) in logins.into_iter().filter(|(_, secret)| secret.is_some()).skip(1) {
            problems.add(format!("source.nats.{name}"), "set only one of `token`, `password` and `credentials`");
        }
    }

    fn visit_secrets(&mut self, visit: &mut dyn FnMut(&str, &mut Secret)) {
        self.token.iter_mut().for_each(|token| visit("token", token));
        self.password.iter_mut().for_each(|password| visit("password", password));
        self.credentials.iter_mut().for_each(|credentials| visit("credentials", credentials));
    }

    fn files(&self) -> Vec<&str> {
        [&self.tls_ca, &self.tls_cert, &self.tls_key].into_iter().filter_map(Option::as_deref).collect()
    }

    fn addresses(&self) -> Vec<String> {
        self.servers().into_iter().flatten().map(|server| server.address).collect()
    }

    fn position_scope(&self) -> Option<String> {
        Some(format!("nats:{}", self.stream))
    }

    fn check_position(&self, position: &str, current: Option<&str>) -> Result<Option<Ordering>, InvalidPosition> {
        check_seek(position, current)
    }

    fn qualifier(&self) -> Option<&'static str> {
        self.servers().ok()?[0].is_tls.then_some("with TLS")
    }

    fn notes(&self, document: &Document, _replay: Replay) -> Vec<String> {
        let mut notes = log_notes(document, self.start, self.on_gap);
        notes.push(
            "a message that a per-subject limit deletes from the middle of the stream is not reported as a gap".into(),
        );
        if self.subject.is_some() {
            notes.push("`subject`: the deletion of other subjects' messages can be reported as a possible gap".into());
        }
        notes
    }
}
