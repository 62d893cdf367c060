//! The `mqtt` source.

use std::{cmp::Ordering, time::Duration};

use schemars::JsonSchema;
use serde::{Deserialize, Deserializer, Serialize, de::Error as _};

use super::{
    BrokerAddress, BrokerStart, SourceCapabilities, SourceSettings, TextList,
    broker::{UrlScheme, check_name},
};
use crate::{
    flow::{
        broker_position::InvalidPosition,
        guarantees::{Replay, repeats_interrupted_batches},
        spec::{
            Codec, ConnectorInfo, Document, MetaName, PositionStore, ProblemList, RowField, Secret, Span,
            check::check_tls_files, is_default,
        },
    },
    id::FlowId,
    parse_error::ParseError,
};

const SCHEMES: &[UrlScheme] =
    &[("mqtt", false, 1883), ("mqtts", true, 8883), ("tcp", false, 1883), ("ssl", true, 8883), ("tls", true, 8883)];
const WEBSOCKET_SCHEMES: &[UrlScheme] = &[("ws", false, 80), ("wss", true, 443)];
/// Default for `session_expiry`.
const DEFAULT_SESSION_TTL: Duration = Duration::from_secs(7 * 24 * 3600);
/// Maximum number of topic filters in one flow. Each message is compared with all of them.
const MAX_TOPIC_FILTERS: usize = 256;

/// A source that subscribes to topics of an MQTT broker, by default with QoS 1 and a persistent session.
#[derive(Clone, PartialEq, Debug, Serialize, Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
pub struct MqttSource {
    /// The broker, as `mqtt://host:port`, or as `mqtts://host:port` for TLS. The default ports are 1883 and 8883. For
    /// MQTT over WebSocket, use `ws://` or `wss://` with the broker's path, which is often `/mqtt`.
    pub url: String,
    /// The topic filters, such as `meters/+/power` or `alarms/#`, as a list or separated by commas. They must not
    /// overlap.
    pub topics: TextList,
    /// The user name. Default: none.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub user: Option<String>,
    /// The password, as a secret. Requires `user`. Default: none.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub password: Option<Secret>,
    /// The client ID, which identifies the session. No other client of the broker may use it. Default: `tenure-` and
    /// the flow's ID.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub client_id: Option<String>,
    /// How long the broker keeps the session after the flow disconnects, such as `12h` or `30d`. The broker queues
    /// messages during that time. Only for version 5. Default: `7d`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub session_expiry: Option<String>,
    /// The quality of service, `0` or `1`. Use `0` only for a broker that grants nothing else: the flow then has no
    /// session, and loses the messages that are published while it is disconnected. Default: `1`.
    #[serde(default, skip_serializing_if = "is_default")]
    #[schemars(with = "u8")]
    pub qos: MqttQos,
    /// The version of the protocol. Default: `5`.
    #[serde(default, skip_serializing_if = "is_default")]
    pub version: MqttVersion,
    /// With `earliest`, a new subscription starts with the retained message of each topic. With `latest`, retained
    /// messages are not stored. Default: `earliest`.
    #[serde(default, skip_serializing_if = "is_default")]
    pub start: BrokerStart,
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

/// A version of the MQTT protocol.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default, Serialize, JsonSchema)]
pub enum MqttVersion {
    /// MQTT 5.
    #[default]
    #[serde(rename = "5")]
    V5,
    /// MQTT 3.1.1, which has no headers. The broker decides how many messages may be unacknowledged.
    #[serde(rename = "3.1.1")]
    V311,
}

/// Implemented by hand, because YAML reads `version: 5` as a number.
impl<'de> Deserialize<'de> for MqttVersion {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<MqttVersion, D::Error> {
        match serde_json::Value::deserialize(deserializer)?.to_string().trim_matches('"') {
            "5" | "5.0" => Ok(MqttVersion::V5),
            "3.1.1" => Ok(MqttVersion::V311),
            _ => Err(D::Error::custom("the MQTT version must be 5 or 3.1.1")),
        }
    }
}

/// The quality of service with which a flow subscribes.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default, Serialize)]
#[serde(into = "u8")]
pub enum MqttQos {
    /// QoS 0, with a clean session.
    AtMostOnce,
    /// QoS 1, with a persistent session.
    #[default]
    AtLeastOnce,
}

impl From<MqttQos> for u8 {
    fn from(qos: MqttQos) -> u8 {
        qos as u8
    }
}

/// Implemented by hand, because a catalog's row gives the number as text.
impl<'de> Deserialize<'de> for MqttQos {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<MqttQos, D::Error> {
        match serde_json::Value::deserialize(deserializer)?.to_string().trim_matches('"') {
            "0" => Ok(MqttQos::AtMostOnce),
            "1" => Ok(MqttQos::AtLeastOnce),
            _ => Err(D::Error::custom("qos must be 0 or 1; QoS 1 also receives the messages that have QoS 2")),
        }
    }
}

impl MqttSource {
    /// Removes the prefix of a shared subscription, which is not part of the topics that the filter matches.
    pub fn unshared(filter: &str) -> &str {
        let after_group = filter.strip_prefix("$share/").and_then(|rest| rest.split_once('/')).map(|(_, rest)| rest);
        after_group.or(filter.strip_prefix("$queue/")).unwrap_or(filter)
    }

    pub(super) const INFO: ConnectorInfo = ConnectorInfo {
        key: "mqtt",
        added: &[],
        secret_fields: &["password"],
        row_fields: &[
            ("url", RowField::Server("mqtts://host")),
            ("topics.**", RowField::TEXT),
            ("user", RowField::TEXT),
            ("password.value", RowField::Secret),
            ("client_id", RowField::TEXT),
            ("session_expiry", RowField::SPAN),
            ("qos", RowField::Plain("1")),
            ("version", RowField::Plain("5")),
            ("start", RowField::Plain("earliest")),
        ],
    };

    /// Returns the broker that `url` names.
    ///
    /// # Errors
    /// Returns what is wrong with the URL, which can happen only before validation.
    pub fn server(&self) -> Result<BrokerAddress, ParseError> {
        let Some(url) = self.websocket_url() else {
            return BrokerAddress::parse(&self.url, SCHEMES);
        };
        let (scheme, rest) = url.split_once("://").unwrap_or_default();
        let (server, path) = rest.split_at(rest.find(['/', '?']).unwrap_or(rest.len()));
        if path.contains('?') {
            return Err(ParseError(
                "cannot have a query, in which a token would not stay secret; use `user` and `password`".into(),
            ));
        }
        if !path.bytes().all(|byte| byte.is_ascii_graphic() && !b"#\"<>\\`{}".contains(&byte)) {
            return Err(ParseError("has a space or a special character in its path; use percent-encoding".into()));
        }
        BrokerAddress::parse(&format!("{scheme}://{server}"), WEBSOCKET_SCHEMES)
    }

    /// Returns `url` if it is that of a WebSocket. The scheme must be in lower case.
    pub fn websocket_url(&self) -> Option<&str> {
        let (url, (scheme, _)) = (self.url.trim(), self.url.trim().split_once("://")?);
        WEBSOCKET_SCHEMES.iter().any(|it| it.0 == scheme).then_some(url)
    }

    /// Returns the client ID, with the default applied.
    pub fn client_id(&self, flow: &FlowId) -> String {
        self.client_id.clone().unwrap_or_else(|| format!("tenure-{flow}"))
    }

    /// Returns `session_expiry` with the default applied, or `None` if the flow has no session.
    pub fn session_ttl(&self) -> Option<Duration> {
        let given = self.session_expiry.as_deref().and_then(|text| Span::period(text).ok());
        (self.qos == MqttQos::AtLeastOnce).then(|| given.map_or(DEFAULT_SESSION_TTL, |it| it.0))
    }

    fn check_topics(&self, problems: &mut ProblemList) {
        let (path, filters) = ("source.mqtt.topics", self.topics.items());
        if !(1..=MAX_TOPIC_FILTERS).contains(&filters.len()) {
            problems.add(path, format!("must have 1 to {MAX_TOPIC_FILTERS} topic filters, such as meters/+/power"));
        }
        for (index, filter) in filters.iter().enumerate().take(MAX_TOPIC_FILTERS) {
            if let Some(other) = filters[..index].iter().find(|other| overlap(other, filter)) {
                let effect = "so the broker could deliver a message twice; use filters that do not overlap";
                problems.add(path, format!("{other:?} and {filter:?} can match the same topic, {effect}"));
            }
            check_name(path, filter, problems);
            let is_valid = |(from_end, level): (usize, &str)| {
                level == "+" || level == "#" && from_end == 0 || !level.contains(['+', '#'])
            };
            if !filter.rsplit('/').enumerate().all(is_valid) {
                let rule = "+ must be an entire level, and # must be the entire last level";
                problems.add(path, format!("{filter:?} is not a topic filter: {rule}"));
            }
        }
    }
}

/// True if some topic matches both filters.
fn overlap(a: &str, b: &str) -> bool {
    let (a, b) = (MqttSource::unshared(a), MqttSource::unshared(b));
    // A leading wildcard does not match a topic that starts with `$`.
    if a.starts_with('$') != b.starts_with('$') {
        return false;
    }
    let (mut a, mut b) = (a.split('/'), b.split('/'));
    loop {
        match (a.next(), b.next()) {
            (None, None) | (Some("#"), _) | (_, Some("#")) => return true,
            (Some(a), Some(b)) if a == b || a == "+" || b == "+" => (),
            _ => return false,
        }
    }
}

impl SourceSettings for MqttSource {
    fn capabilities(&self) -> SourceCapabilities {
        let has_headers = self.version == MqttVersion::V5;
        let metadata: &[_] = if has_headers { &[MetaName::Topic, MetaName::Headers] } else { &[MetaName::Topic] };
        SourceCapabilities {
            acknowledges: true,
            keeps_position: true,
            drops_unread: self.qos == MqttQos::AtMostOnce,
            has_headers,
            metadata,
            ..SourceCapabilities::STREAM
        }
    }

    fn check(&self, _document: &Document, problems: &mut ProblemList) {
        let server = self.server().map_err(|problem| problems.add("source.mqtt.url", problem.0));
        let switch = server.is_ok_and(|server| !server.is_tls).then_some("an mqtts:// or wss:// URL");
        check_tls_files("source.mqtt", [&self.tls_ca, &self.tls_cert, &self.tls_key], switch, problems);
        self.check_topics(problems);
        self.user.iter().for_each(|user| check_name("source.mqtt.user", user, problems));
        self.client_id.iter().for_each(|id| check_name("source.mqtt.client_id", id, problems));
        if self.password.is_some() && self.user.is_none() {
            problems.add("source.mqtt.password", "requires `user`");
        }
        let path = "source.mqtt.session_expiry";
        match self.session_expiry.as_deref().map(Span::period) {
            Some(Err(problem)) => problems.add(path, problem.0),
            Some(Ok(_)) if self.qos == MqttQos::AtMostOnce => problems.add(path, "has no effect with `qos: 0`"),
            Some(Ok(_)) if self.version == MqttVersion::V311 => {
                problems.add(path, "requires version 5; with 3.1.1, the broker decides how long it keeps a session")
            }
            Some(Ok(span)) if span.0.as_secs() == 0 => {
                problems.add(path, "must be at least 1s, or messages would be lost at every reconnect")
            }
            Some(Ok(_)) | None => (),
        }
    }

    fn visit_secrets(&mut self, visit: &mut dyn FnMut(&str, &mut Secret)) {
        self.password.iter_mut().for_each(|password| visit("password", password));
    }

    fn files(&self) -> Vec<&str> {
        [&self.tls_ca, &self.tls_cert, &self.tls_key].into_iter().filter_map(Option::as_deref).collect()
    }

    fn addresses(&self) -> Vec<String> {
        self.server().into_iter().map(|server| server.address).collect()
    }

    /// The position only records that a session exists. The broker decides which messages it sends.
    fn sends_position(&self, _codec: &Codec) -> bool {
        false
    }

    fn position_scope(&self) -> Option<String> {
        Some("mqtt".to_owned())
    }

    fn check_position(&self, _position: &str, _current: Option<&str>) -> Result<Option<Ordering>, InvalidPosition> {
        Err(InvalidPosition::Mqtt)
    }

    fn qualifier(&self) -> Option<&'static str> {
        self.server().ok()?.is_tls.then_some("with TLS")
    }

    fn notes(&self, document: &Document, _replay: Replay) -> Vec<String> {
        let unique_id = format!("no other client may use the client ID {:?}", self.client_id(&document.id));
        if self.qos == MqttQos::AtMostOnce {
            return vec![unique_id];
        }
        let mut notes = vec![
            "the guarantee covers only messages that are published with QoS 1 or 2; brokers do not queue QoS 0".into(),
            "if the flow is disconnected or slow, the broker drops the messages that exceed its queue without \
             reporting it; Mosquitto queues 1,000 by default (max_queued_messages)"
                .into(),
            unique_id,
        ];
        notes.push(match document.sink.capabilities().position {
            PositionStore::Fenced | PositionStore::Checkpoint => {
                "if the broker loses the session, the flow reports `gap`, unless its next login is interrupted".into()
            }
            PositionStore::Nowhere | PositionStore::Reader => "with this sink, a lost session is not detected".into(),
        });
        if document.sink.settings().writes_files() {
            notes.push("each acknowledgement waits for an upload, so a busy topic can fill the broker's queue".into());
        } else if document.sink.database().is_some() {
            notes
                .push("a unique key and `on_conflict: skip` drop the records that are repeated after a failure".into());
        }
        if repeats_interrupted_batches(document) {
            notes.push(
                "with `body: record`, an interrupted batch is sent again; this includes a planned move if the \
                 receiver cannot accept the batch within five seconds"
                    .into(),
            );
        }
        if self.version == MqttVersion::V311 {
            notes.push("with version 3.1.1, Mosquitto sends only 20 messages per commit by default; prefer 5".into());
        }
        notes
    }
}
