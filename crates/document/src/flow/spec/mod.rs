//! Flow documents. A [`Document`] is what the user wrote, and a [`Spec`] is a document that has passed validation.

mod backfill;
mod check;
mod codec;
mod column;
mod connector;
mod continuity;
mod input_format;
mod keys;
mod login;
mod param;
mod param_list;
mod param_time;
mod pool;
mod problems;
mod record_rate;
mod renewable_token;
mod row_host;
mod s3_object;
mod secret;
mod sink;
mod source;
mod span;
mod messages;
mod template;
mod values;

use std::{collections::BTreeMap, fmt, ops::Deref, time::Duration};

pub use backfill::{BackfillDirection, BackfillScale, BackfillSettings, GapValue};
pub use check::ContinuityObstacle;
pub use codec::*;
pub use column::*;
pub use connector::{Additions, ConnectorInfo, RowField};
pub use continuity::{ContinuityMode, ContinuityRepeats, ContinuitySettings, DEFAULT_SETTLE, DEFAULT_STANDBY_WINDOW};
pub use input_format::InputFormat;
pub use login::{BinaryEncoding, ClientAuth, HmacLogin, LoginParam, OAuth2Login};
pub use messages::{AnswerAction, AnswerRule, Condition, ControlMessages, Hello, Keepalive, Step};
pub use param::{CLOCK_PLACEHOLDERS, Param};
pub use param_list::{ITEM_SEPARATOR, ParamItem};
pub use param_time::{TimeOrigin, TimeParam};
pub use pool::DocumentPool;
pub use record_rate::RecordRate;
pub use renewable_token::{ACCESS_TOKEN_HEADER, REFRESH_TOKEN_PARAM, REFRESH_URL_PARAM};
pub(crate) use row_host::ConnectionKind;
pub use row_host::{CredentialUse, HostField, RowHost, database_hosts};
pub use s3_object::{S3Keys, S3Read, S3Write, is_s3_object_name, is_s3_region};
use schemars::JsonSchema;
pub use secret::{HIDDEN, HasSecrets, Sealed, Secret};
use serde::{Deserialize, Serialize};
pub use sink::*;
pub use source::*;
pub use span::Span;
pub use template::{MessageKind, MessageValue, fill, fill_message, leading, placeholders, server_part};
pub use values::{Value, Values};

pub use self::{problems::ProblemList, secret::Text};
use super::guarantees::{OnLeaseLoss, stops_on_lease_loss};
use crate::{id::FlowId, sharing::Shared};

/// Maximum size of a flow document, in bytes of JSON.
pub const MAX_DOCUMENT_BYTES: usize = 256 * 1024;
/// Default for a codec's `max_line`, in bytes.
pub const DEFAULT_MAX_LINE_BYTES: u32 = 1024 * 1024;
/// Maximum bytes in a message that contains several records. If the flow's `max_line` is higher, `max_line` is the
/// limit instead.
pub const DEFAULT_MAX_MESSAGE_BYTES: u32 = 16 * 1024 * 1024;
/// Minimum value of `supervision.freshness`. A holder checks the freshness of its flows only about once a second.
pub const MIN_FRESHNESS_THRESHOLD: Duration = Duration::from_secs(1);
/// Minimum for the `every` of a keepalive or of an HTTP poll.
pub const MIN_REPEAT_INTERVAL: Duration = Duration::from_secs(1);
/// Maximum number of conditions in a codec's `where`.
pub const MAX_WHERE_CONDITIONS: usize = 64;
/// Maximum number of parts in a JSON pointer, which is also the maximum nesting depth of a record.
pub const MAX_POINTER_PARTS: usize = 127;
/// Maximum number of columns or fields in a sink. This is SQLite's limit; PostgreSQL allows only 1,600.
pub const MAX_COLUMNS: usize = 2_000;
/// The request methods that an `http` source may use.
pub const SOURCE_METHODS: [&str; 5] = ["GET", "POST", "PUT", "PATCH", "DELETE"];
/// The request methods that an `http` sink may use.
pub const SINK_METHODS: [&str; 3] = ["POST", "PUT", "PATCH"];
/// Maximum for `placement.weight`.
pub const MAX_WEIGHT: i64 = 1_000_000;

/// A flow document, in YAML or JSON. It defines where a feed comes from, how it is split into records, and where the
/// records go. Unknown keys are errors. A document may be at most 256 KiB as JSON.
#[derive(Clone, PartialEq, Debug, Serialize, Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
#[schemars(title = "flow")]
pub struct Document {
    /// The flow's unique ID: 1 to 128 lower-case letters, digits, `.`, `_` or `-`, starting with a letter or a digit.
    /// Positions are stored by ID, so a different ID is a different flow.
    #[schemars(with = "String")]
    pub id: FlowId,
    /// Your own key-value labels, for example `{ customer: acme }`. You can select flows by label with `--label`, and
    /// refer to a label in `placement.spread`. Default: none.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    pub labels: BTreeMap<String, String>,
    /// Named values. Use one as `{name}` in a source's `url`, `headers` and outgoing messages, or as `{ param: NAME }`
    /// in a sink's columns. A value is a string, a list, `{ text: TEXT }` or a secret. A list is inserted as an array
    /// into JSON, and joined with commas anywhere else. Use `{ text: TEXT }` for text that must be escaped or percent-
    /// encoded. The secrets `{ env: NAME }` and `{ file: PATH }` are read on the node that runs the flow. The secret
    /// `{ value: SECRET }` is stored sealed (encrypted). `{ oauth2: ... }` is an access token, `{ hmac: ... }` is a
    /// signature, and `{ time: ... }` is a formatted time. `{now}` and `{now_ms}` need no parameter: they are the time of
    /// the connection or request, in seconds and in milliseconds since 1970. Default: none.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    pub params: BTreeMap<String, Param>,
    /// The source that the feed is read from.
    pub source: Source,
    /// The codec that splits the feed into records and finds their position.
    pub codec: Codec,
    /// The sink that the records are written to.
    pub sink: Sink,
    /// Constraints on which nodes may run the flow. Default: any node, with weight 1.
    #[serde(default, skip_serializing_if = "is_default")]
    pub placement: Placement,
    /// Timeouts for an idle feed, and the behaviour when the node loses contact with the cluster.
    #[serde(default, skip_serializing_if = "is_default")]
    pub supervision: Supervision,
    /// A second connection, for a feed that cannot resume. Default: the flow has one connection, and misses what the
    /// upstream sends while the flow moves or reconnects.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub continuity: Option<Box<ContinuitySettings>>,
    /// An HTTP endpoint with the feed's history, from which the flow fills its gaps. Default: gaps are only recorded.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub backfill: Option<Box<BackfillSettings>>,
    /// The servers that a catalog's row has chosen. Users cannot write this field, and the store keeps it beside the
    /// document.
    #[serde(skip)]
    pub row_hosts: Box<[RowHost]>,
}

fn is_default<T: Default + PartialEq>(value: &T) -> bool {
    *value == T::default()
}

fn enabled() -> bool {
    true
}

fn is_enabled(setting: &bool) -> bool {
    *setting
}

/// Constraints on which nodes may run the flow, and how much of a node's capacity it uses.
#[derive(Clone, PartialEq, Debug, Serialize, Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
pub struct Placement {
    /// How much of a node's `--capacity` the flow uses, from 1 to 1,000,000. Default: 1.
    #[serde(default = "one", skip_serializing_if = "is_one")]
    pub weight: i64,
    /// Labels that a node must have to run the flow, for example `{ zone: eu }`. Default: none.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    pub require: BTreeMap<String, String>,
    /// The name of one of this flow's `labels`. Flows with the same value for that label are spread across the nodes.
    /// Default: none.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub spread: Option<String>,
}

impl Default for Placement {
    fn default() -> Placement {
        Placement { weight: one(), require: BTreeMap::new(), spread: None }
    }
}

fn one() -> i64 {
    1
}

fn is_one(weight: &i64) -> bool {
    *weight == 1
}

/// Timeouts for an idle feed, a limit for a busy one, and the behaviour when the node loses contact with the cluster.
/// Changing one of these settings restarts the flow.
#[derive(Clone, PartialEq, Debug, Default, Serialize, Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
pub struct Supervision {
    /// If no record arrives for this long, the flow reports the reason `quiet`. For example `30s`. The minimum is `1s`.
    /// Default: an idle feed is not reported.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub freshness: Option<Span>,
    /// If no record arrives for this long, the connection is closed and reopened. The value must be at least
    /// `freshness` and at least `1s`. Set `0s` to disable this timeout. If the flow has a `position` and `freshness`,
    /// the default is four times `freshness`, but at least one minute. For an `http` source with `every`, the default
    /// is one minute or `response_timeout`, whichever is longer. Other flows have no timeout by default.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub reconnect: Option<Span>,
    /// Whether the flow keeps running when its node cannot renew its session with the cluster. Default: `ride_through`
    /// if the sink is a database and the source does not have `readers: one`; otherwise `stop`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub on_lease_loss: Option<OnLeaseLoss>,
    /// If the timestamps in the records are too old when the sink stores them, the flow reports the reason `lagging`.
    /// For example `{ at: /ts, max: 1m }`. Default: lag is not reported.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub lag: Option<Box<LagLimit>>,
    /// The highest rate at which the flow stores records, such as `50/s`, `600/m` or `10000/h`. Further records wait at
    /// the upstream or in the flow's backlog. Default: no limit.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub max_rate: Option<RecordRate>,
}

/// The field that holds a record's timestamp, and how old that timestamp may be.
#[derive(Clone, PartialEq, Debug, Serialize, Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
pub struct LagLimit {
    /// A JSON pointer to the time, such as `/ts`. The value is in ISO 8601, or is a number of seconds, milliseconds,
    /// microseconds or nanoseconds since 1970. If a column has the same pointer, its `epoch`, `format` or `date_order`
    /// applies.
    pub at: String,
    /// How old a record may be when the sink stores it, for example `1m`. The minimum is `1s`.
    pub max: Span,
}

impl Document {
    /// True if the flow has `continuity` with `mode: standby`.
    pub fn is_standby_mode(&self) -> bool {
        self.continuity.as_ref().is_some_and(|settings| settings.standby_window().is_some())
    }

    /// Returns how long the holder may delay a commit, if the flow has a standby.
    pub fn max_standby_delay(&self) -> Option<std::time::Duration> {
        Some(self.continuity.as_ref()?.standby_window()?.saturating_sub(continuity::MIN_STANDBY_WINDOW))
    }

    /// True if a running flow must be restarted when `new` replaces this document. A pipeline never sees an edit, so this
    /// must hold for every setting that a pipeline, a source or a sink reads.
    pub fn needs_restart(&self, new: &Document) -> bool {
        // Destructure every field, so that a new field does not compile until it is handled here.
        let Supervision { freshness, reconnect, on_lease_loss: _, lag: _, max_rate } = self.supervision;
        !self.same_pipeline(new)
            || (freshness, reconnect) != (new.supervision.freshness, new.supervision.reconnect)
            || max_rate != new.supervision.max_rate
            || self.changes_approval(new)
            || stops_on_lease_loss(self) != stops_on_lease_loss(new)
    }

    /// True if both documents read and store the same records, so that what one pipeline has learned about the feed also
    /// holds for the other.
    pub fn same_pipeline(&self, other: &Document) -> bool {
        // Destructure every field, so that a new field does not compile until it is handled here.
        let Document {
            id,
            labels: _,
            params,
            source,
            codec,
            sink,
            placement: _,
            supervision,
            continuity,
            backfill,
            row_hosts: _,
        } = self;
        (id, params, source, codec, sink) == (&other.id, &other.params, &other.source, &other.codec, &other.sink)
            && supervision.lag == other.supervision.lag
            && (continuity, backfill) == (&other.continuity, &other.backfill)
    }

    /// True if the flow has a position, which either its codec or its source supplies.
    pub fn has_position(&self) -> bool {
        self.codec.position().is_some() || self.source.capabilities().supplies_position()
    }

    /// True if the flow's position is the ID of a server-sent event, which is sent back as `Last-Event-ID`.
    pub fn resumes_by_event_id(&self) -> bool {
        self.source.get::<HttpSource>().is_some_and(|http| http.resumes_by_event_id(&self.codec))
    }

    /// True if the flow passes the body of its source's response to its sink, and so has no records.
    pub fn copies_body(&self) -> bool {
        matches!(self.codec, Codec::Bytes(_)) && self.sink.capabilities().takes_bytes
    }

    /// True if the flow copies the body of its source's response to an `http` sink, in one request.
    pub fn is_upload(&self) -> bool {
        matches!((&self.codec, &self.sink), (Codec::Bytes(_), Sink::Http(_)))
    }

    /// Returns the idle timeout after which the connection is reopened, if there is one. For a polled source, the
    /// default is at least a minute. A streaming flow without positions has no default timeout, because it could not
    /// detect records that the feed sends again after a reconnect.
    pub fn reconnects_after(&self) -> Option<Duration> {
        let Supervision { freshness, reconnect, .. } = self.supervision;
        let usual = || freshness.filter(|_| self.has_position()).map(|span| (span.0 * 4).max(Duration::from_secs(60)));
        reconnect
            .map(|span| span.0)
            .or(self.source.capabilities().idle_timeout)
            .or_else(usual)
            .filter(|after| !after.is_zero())
    }
}

/// One problem in a document, and its location.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct SpecProblem {
    /// The path of keys, such as `placement.weight`; empty for the document as a whole.
    pub path: String,
    /// A description of the problem and how to fix it.
    pub message: String,
}

impl fmt::Display for SpecProblem {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        if self.path.is_empty() { write!(f, "{}", self.message) } else { write!(f, "{}: {}", self.path, self.message) }
    }
}

/// A validated flow document, obtained from [`Document::check`].
#[derive(Clone, PartialEq, Debug)]
pub struct Spec {
    document: Shared<Document>,
    on_lease_loss: OnLeaseLoss,
}

impl Deref for Spec {
    type Target = Document;
    fn deref(&self) -> &Document {
        &self.document
    }
}

/// Changing a secret keeps the spec valid, because no check depends on a secret's value.
impl HasSecrets for Spec {
    fn change_secrets(&mut self, change: &mut dyn FnMut(&mut Secret)) {
        self.document.change_secrets(change);
    }
}

impl Spec {
    /// Returns the underlying document.
    pub fn into_document(self) -> Document {
        self.document.into_inner()
    }

    /// Replaces the document with one that differs only in what no check depends on.
    pub(crate) fn with_equivalent(&self, document: Document) -> Spec {
        Spec { document: document.into(), on_lease_loss: self.on_lease_loss }
    }

    /// Returns a reference to the underlying document.
    pub fn document(&self) -> &Document {
        &self.document
    }

    /// Returns the flow's `on_lease_loss` setting, with the default applied.
    pub fn on_lease_loss(&self) -> OnLeaseLoss {
        self.on_lease_loss
    }

    /// Returns the flow's placement weight.
    pub fn weight(&self) -> u64 {
        self.document.placement.weight as u64
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn document(json: &str) -> Document {
        serde_json::from_str(json).unwrap()
    }

    const GOOD: &str = r#"{
        "id": "acme.trades", "labels": {"customer": "acme"}, "params": {"channel": "BTC-USD"},
        "source": {"tcp": {"address": "127.0.0.1:9001", "hello": "SUBSCRIBE {channel} FROM {position}\n"}},
        "codec": {"ndjson": {"position": "/seq"}},
        "sink": {"postgres": {"url": {"env": "PG_URL"}, "table": "trades",
                 "columns": {"seq": {"at": "/seq", "type": "bigint"}, "raw": ""}}},
        "placement": {"spread": "customer"}, "supervision": {"freshness": "30s"}}"#;

    #[test]
    fn a_valid_flow_document_survives_a_json_round_trip() {
        let good = document(GOOD);
        let again: Document = serde_json::from_value(serde_json::to_value(&good).unwrap()).unwrap();
        assert_eq!(good, again);
        let spec = good.check().unwrap();
        assert_eq!(spec.on_lease_loss(), OnLeaseLoss::RideThrough);
        assert_eq!(spec.weight(), 1);
    }

    #[test]
    fn all_validation_errors_of_a_document_are_reported_together() {
        let bad = document(
            r#"{"id": "a", "source": {"tcp": {"address": "nowhere", "hello": "{chanel}"}, "exec": {"name": "../x"}},
                "codec": {"ndjson": {"position": "seq"}}, "sink": {"stdout": {}},
                "placement": {"weight": -1, "spread": "customer"}, "supervision": {"on_lease_loss": "ride_through", "freshness": "999ms"}}"#,
        );
        let paths: Vec<String> = bad.check().unwrap_err().into_iter().map(|p| p.path).collect();
        assert_eq!(
            paths,
            [
                "source",
                "source.tcp.address",
                "source.tcp.hello",
                "source.exec.name",
                "codec.ndjson.position",
                "placement.weight",
                "placement.spread",
                "supervision.freshness",
                "supervision.on_lease_loss"
            ]
        );
    }

    #[test]
    fn a_column_can_point_to_the_outer_message_only_if_the_codec_splits_messages() {
        let outer = GOOD.replace(r#"{"at": "/seq", "type": "bigint"}"#, r#""^/seq""#);
        let wrong = document(&outer).check().unwrap_err();
        assert_eq!((wrong.len(), &*wrong[0].path), (1, "sink.postgres.columns.seq"));
        assert!(document(&outer.replace(r#"{"position""#, r#"{"each": "", "position""#)).check().is_ok());
    }

    #[test]
    fn an_unknown_field_in_a_flow_document_is_rejected() {
        let error = serde_json::from_str::<Document>(&GOOD.replace("\"spread\"", "\"spraed\"")).unwrap_err();
        assert!(error.to_string().contains("unknown field `spraed`"), "{error}");
    }

    fn is_good(source: &str) -> bool {
        let rest = r#""codec": {"lines": {}}, "sink": {"stdout": {}}"#;
        document(&format!(r#"{{"id": "a", "source": {source}, {rest}}}"#)).check().is_ok()
    }

    /// Returns the paths of the problems in a document with these sections.
    fn wrong_paths(source: &str, codec: &str, sink: &str) -> Vec<String> {
        let text = format!(r#"{{"id": "a", "source": {source}, "codec": {{"{codec}": {{}}}}, "sink": {sink}}}"#);
        document(&text).check().err().into_iter().flatten().map(|problem| problem.path).collect()
    }

    const SERVE: &str = r#"{"serve": {"token": {"value": "reader-token"}}}"#;

    #[test]
    fn the_bytes_codec_is_rejected_with_an_unsupported_source_or_sink() {
        let (file, put) = (r#"{"http": {"url": "http://h"}}"#, r#"{"http": {"url": "http://r", "method": "put"}}"#);
        assert!(wrong_paths(file, "bytes", put).is_empty() && wrong_paths(file, "bytes", SERVE).is_empty());
        assert_eq!(wrong_paths(file, "bytes", r#"{"stdout": {}}"#), ["codec.bytes"]);
        assert_eq!(wrong_paths(r#"{"tcp": {"address": "h:1"}}"#, "bytes", put), ["codec.bytes"]);
        let feed = r#"{"http": {"url": "http://h/{position}", "events": true, "every": "5s"}}"#;
        assert_eq!(wrong_paths(feed, "bytes", put), ["source.http.events", "source.http.every", "source.http"]);
    }

    #[test]
    fn invalid_options_of_an_http_source_or_sink_are_rejected() {
        let source = r#"{"finite": true, "http": {"url": "http://h", "method": "CONNECT", "reach": ["h"],
                         "path": "/a\nb", "every": "5s"}}"#;
        assert_eq!(
            wrong_paths(source, "lines", r#"{"http": {"url": "http://r", "method": "GET"}}"#),
            ["source.http.method", "source.http.reach", "source.http.path", "source.finite", "sink.http.method"]
        );
    }

    #[test]
    fn a_flow_with_a_serve_sink_cannot_use_the_position_in_the_upstream_host_name() {
        let wrong = |url: &str| wrong_paths(&format!(r#"{{"http": {{"url": "{url}"}}}}"#), "ndjson", SERVE);
        assert_eq!(wrong("http://h{position}/"), ["source.http.url"]);
        assert!(wrong("http://h/{position}").is_empty() && wrong("http://h?after={position|0}").is_empty());
        assert_eq!(wrong_paths(r#"{"ingest": {"token": {"env": "T"}}}"#, "ndjson", SERVE), ["sink.serve"]);
    }

    #[test]
    fn an_upload_without_chunked_encoding_requires_a_finite_source() {
        let sink = r#"{"http": {"url": "http://h", "chunked": false}}"#;
        let source = |finite: bool| format!(r#"{{"http": {{"url": "http://h"}}, "finite": {finite}}}"#);
        assert_eq!(wrong_paths(&source(false), "bytes", sink), ["sink.http.chunked"]);
        assert!(wrong_paths(&source(true), "bytes", sink).is_empty());
        assert!(wrong_paths(&source(false), "ndjson", sink).is_empty());
    }

    #[test]
    fn secret_paths_and_tokens_are_redacted_when_a_flow_document_is_shown() {
        let source = r#"{"http": {"url": "http://h", "path": {"value": "/private-path"}}}"#;
        let flow = document(&format!(r#"{{"id":"a", "source":{source}, "codec":{{"bytes":{{}}}}, "sink":{SERVE}}}"#));
        let shown = serde_json::to_string(&flow.hidden()).unwrap();
        assert!(!shown.contains("private-path") && !shown.contains("reader-token"), "{shown}");
    }

    #[test]
    fn a_url_with_an_invalid_port_is_rejected() {
        let wrong = |url: &str| !is_good(&format!(r#"{{"websocket": {{"url": "{url}"}}}}"#));
        assert!(wrong("ws://host:99999") && wrong("wss://host:0/x") && wrong("ws://[::1]:x/"));
        for good in ["ws://host", "wss://host:443/a:b", "ws://[::1]/", "ws://[::1]:9?x=:0", "ws://user:secret@host/"] {
            assert!(!wrong(good), "{good}");
        }
    }

    #[test]
    fn a_tcp_address_must_be_a_host_name_or_ip_address_with_a_port() {
        let good = |address: &str| is_good(&format!(r#"{{"tcp": {{"address": "{address}"}}}}"#));
        for address in ["host:1", "127.0.0.1:9001", "[::1]:9001", "::1:9001", "fe80::1%eth0:9001"] {
            assert!(good(address), "{address}");
        }
        for address in ["host", "host:0", "host:1:2", ":1", "tcp://host:1", "ho st:1"] {
            assert!(!good(address), "{address}");
        }
    }

    #[test]
    fn a_freshness_limit_enables_reconnecting_to_a_silent_feed_if_the_flow_has_positions() {
        let after = |codec: &str, supervision: &str| {
            let text = format!(
                r#"{{"id": "a", "source": {{"tcp": {{"address": "h:1"}}}}, "codec": {codec}, "sink": {{"stdout": {{}}}}, "supervision": {supervision}}}"#
            );
            document(&text).reconnects_after().map(|after| after.as_secs())
        };
        let with_positions = r#"{"ndjson": {"position": "/seq"}}"#;
        assert_eq!(after(with_positions, r#"{"freshness": "30s"}"#), Some(120));
        assert_eq!(after(with_positions, r#"{"freshness": "1s"}"#), Some(60));
        assert_eq!(after(with_positions, "{}"), None);
        assert_eq!(after(with_positions, r#"{"freshness": "30s", "reconnect": "0s"}"#), None);
        assert_eq!(after(r#"{"ndjson": {}}"#, r#"{"freshness": "30s"}"#), None);
        assert_eq!(after(r#"{"lines": {}}"#, r#"{"reconnect": "5s"}"#), Some(5));
    }

    #[test]
    fn only_well_formed_durations_can_be_parsed() {
        for text in ["500ms", "30s", "5m", "2h", "0s"] {
            assert_eq!(text.parse::<Span>().unwrap().to_string(), text);
        }
        for bad in ["", "5", "s", "5 s", "1d", "99999999999999999999h"] {
            assert!(bad.parse::<Span>().is_err(), "{bad}");
        }
    }

    fn problems(codec: &str, table: &str, columns: &str) -> Vec<String> {
        let text = format!(
            r#"{{"id": "a", "source": {{"tcp": {{"address": "h:1"}}}}, "codec": {codec},
                 "sink": {{"sqlite": {{"path": "f", "table": "{table}", "columns": {columns}}}}}}}"#
        );
        document(&text).check().err().unwrap_or_default().iter().map(ToString::to_string).collect()
    }

    #[test]
    fn a_pointer_that_is_too_deep_is_rejected_in_codec_options_and_columns() {
        for (parts, is_refused) in [(MAX_POINTER_PARTS, false), (MAX_POINTER_PARTS + 1, true), (30_000, true)] {
            let pointer = "/a".repeat(parts);
            let codec = format!(
                r#"{{"ndjson": {{"position": "{pointer}", "each": "{pointer}", "where": {{"^{pointer}": 1}}}}}}"#
            );
            let found = problems(&codec, "t", &format!(r#"{{"c": "{pointer}"}}"#));
            assert_eq!(found.len(), if is_refused { 4 } else { 0 }, "{parts}");
            assert!(found.iter().all(|problem| problem.ends_with("at most 127 levels deep")));
        }
    }

    #[test]
    fn a_lag_limit_requires_a_valid_pointer_to_a_timestamp_field() {
        let with = |codec: &str, at: &str, max: &str| {
            document(&format!(
                r#"{{"id": "a", "source": {{"tcp": {{"address": "h:1"}}}}, "codec": {codec}, "sink": {{"stdout": {{}}}},
                     "supervision": {{"lag": {{"at": "{at}", "max": "{max}"}}}}}}"#
            ))
        };
        let (json, csv) = (r#"{"ndjson": {}}"#, r#"{"csv": {"fields": ["t"]}}"#);
        assert!(with(json, "/ts", "1s").check().is_ok() && with(csv, "/t", "1m").check().is_ok());
        for (codec, at) in [(json, ""), (json, "ts"), (json, "^/ts"), (csv, "/ts"), (r#"{"lines": {}}"#, "/ts")] {
            assert_eq!(with(codec, at, "1m").check().unwrap_err()[0].path, "supervision.lag.at", "{codec} {at}");
        }
        assert_eq!(with(json, "/ts", "0s").check().unwrap_err()[0].path, "supervision.lag.max");
        assert!(!with(json, "/ts", "1m").same_pipeline(&with(json, "/t", "1m")));
    }

    #[test]
    fn an_edit_of_any_field_except_labels_and_placement_restarts_the_flow() {
        use serde_json::json;
        let old = json!({
            "id": "a", "source": { "tcp": { "address": "h:1" } }, "codec": { "ndjson": {} },
            "sink": { "sqlite": { "path": "x", "table": "t" } },
        });
        let edits = json!({
            "id": "b", "labels": { "a": "b" }, "params": { "a": "b" }, "source": { "tcp": { "address": "h:2" } },
            "codec": { "lines": {} }, "sink": { "sqlite": { "path": "x", "table": "u" } }, "placement": { "weight": 2 },
            "continuity": { "mode": "overlap" }, "backfill": { "http": { "url": "http://h/" }, "codec": { "lines": {} } },
        });
        let supervision = json!({ "freshness": "5s", "reconnect": "5s", "on_lease_loss": "stop", "lag": { "at": "/t", "max": "1m" }, "max_rate": "5/s" });
        let restarts = |field: &str, value: serde_json::Value| {
            let mut new = old.clone();
            new[field] = value;
            document(&old.to_string()).needs_restart(&document(&new.to_string()))
        };
        let fields = |schema: schemars::Schema| schema.as_value()["properties"].as_object().unwrap().clone();
        for field in fields(schemars::schema_for!(Document)).keys().filter(|field| *field != "supervision") {
            let is_for_the_cluster = ["labels", "placement"].contains(&field.as_str());
            assert_eq!(restarts(field, edits[field].clone()), !is_for_the_cluster, "{field}");
        }
        for field in fields(schemars::schema_for!(Supervision)).keys() {
            assert!(restarts("supervision", json!({ field: supervision[field] })), "supervision.{field}");
        }
        assert!(!restarts("supervision", json!({ "on_lease_loss": "ride_through" })), "this is the default");
    }

    #[test]
    fn a_hello_timeout_requires_a_hello_and_a_value_within_its_range() {
        for (kind, target) in
            [("tcp", r#""address": "h:1""#), ("websocket", r#""url": "ws://h""#), ("exec", r#""name": "x""#)]
        {
            let problem = |settings: &str| {
                let source = format!(r#"{{"{kind}": {{{target}, {settings}}}}}"#);
                let flow = format!(
                    r#"{{"id": "a", "source": {source}, "codec": {{"lines": {{}}}}, "sink": {{"stdout": {{}}}}}}"#
                );
                document(&flow).check().err().map(|problems| problems[0].to_string())
            };
            let path = format!("source.{kind}.hello_timeout");
            assert_eq!(problem(r#""hello": "x", "hello_timeout": "1h""#), None);
            assert_eq!(problem(r#""hello_timeout": "1h""#), Some(format!("{path}: requires `hello`")));
            let too_short = format!("{path}: 999ms is out of range; it must be 1s to 1h");
            assert_eq!(problem(r#""hello": "x", "hello_timeout": "999ms""#), Some(too_short));
        }
    }

    #[test]
    fn too_many_columns_are_reported_as_a_single_error() {
        let columns: Vec<String> = (0..=MAX_COLUMNS).map(|n| format!(r#""c{n}": """#)).collect();
        let found = problems(r#"{"ndjson": {}}"#, "t", &format!("{{{}}}", columns.join(",")));
        assert_eq!(found, ["sink.sqlite: has 2001 columns; the limit is 2000"]);
    }

    #[test]
    fn a_column_cannot_point_to_a_field_with_the_lines_codec() {
        let found = problems(r#"{"lines": {}}"#, "t", r#"{"lat": "/lat", "raw": ""}"#);
        assert!(matches!(&found[..], [only] if only.contains("lat") && only.contains("ndjson")), "{found:?}");
    }

    #[test]
    fn tenures_own_sqlite_tables_are_refused_in_any_letter_case() {
        assert!(problems(r#"{"lines": {}}"#, "TENURE_FLOW_FENCE", "{}")[0].contains("Tenure's own"));
    }
}
