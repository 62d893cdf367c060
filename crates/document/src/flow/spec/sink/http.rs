//! The `http` sink.

use std::collections::BTreeMap;

use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

use super::{PositionStore, SinkCapabilities, SinkSettings};
use crate::flow::spec::{
    ConnectorInfo, Document, ProblemList, RecordForm, RowField, S3Write, SINK_METHODS, Secret, Text,
    check::{check_method, check_reach},
    enabled, is_default, is_enabled, is_s3_object_name, placeholders,
    s3_object::check_region,
    source::check_proxy,
};

/// A sink that sends records in POST requests, by default one request per batch with one record per line. Any 2xx
/// response counts as success. After 408, 425, 429, 5xx or a lost connection, the request is sent again with the same
/// `Idempotency-Key`. With the `bytes` codec, the source's entire response body is sent as one request.
#[derive(Clone, PartialEq, Debug, Serialize, Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
pub struct HttpSink {
    /// The receiver's URL, starting with `http://` or `https://`, as a string or a secret. Placeholders are not
    /// supported, and redirects are not followed.
    pub url: Text,
    /// The request method: `POST`, `PUT` or `PATCH`. Default: `POST`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub method: Option<String>,
    /// How records are put into requests. Not supported with the `bytes` codec. Default: `lines`.
    #[serde(default, skip_serializing_if = "is_default")]
    pub body: BodyLayout,
    /// Whether a body of unknown length may be sent with chunked encoding. Set this to `false` if the receiver requires
    /// a `Content-Length`. Such a body is then written to the node's disk first, so the source must be `finite`. Only
    /// affects the `bytes` codec, because the requests of other codecs always have a length. Default: `true`.
    #[serde(default = "enabled", skip_serializing_if = "is_enabled")]
    pub chunked: bool,
    /// Headers to send with each request, such as `Authorization`. Each value is a string or a secret. Placeholders are
    /// not supported. Default: none.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    pub headers: BTreeMap<String, Text>,
    /// Path of a PEM file with certificate authorities to trust in addition to the system's.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub tls_ca: Option<String>,
    /// Restricts the addresses that the sink may connect to. Use this if the URL comes from an external party. If set,
    /// the sink may connect only to public addresses and to the listed networks, such as `10.0.0.0/8`. Public addresses
    /// require https, and the listed networks also allow http. Default: no restriction.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub reach: Option<Vec<String>>,
    /// The URL of an HTTP or SOCKS5 proxy for a receiver with a public address, as a string or a secret. Private
    /// networks, and those in `reach`, are reached without the proxy. Default: connect directly.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub proxy: Option<Text>,
    /// Stores the body as an object in Amazon S3 or a compatible store. `url` is then the URL of the bucket, or of a
    /// folder in it. Requires the `bytes` codec and a `finite` source. Default: an ordinary request.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub s3: Option<Box<S3Write>>,
}

/// How an `http` sink puts records into requests. In `array` and `record`, a text record becomes a JSON string.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "snake_case")]
pub enum BodyLayout {
    /// One request per batch, with one record per line.
    #[default]
    Lines,
    /// One request per batch, with the records in a JSON array.
    Array,
    /// One request per record, with the record as JSON. The requests are sent in order, one at a time.
    Record,
}

impl HttpSink {
    /// True if each record is sent in a request of its own, so that a batch can be delivered in part.
    pub fn sends_single_records(&self) -> bool {
        self.body == BodyLayout::Record
    }

    pub(super) const INFO: ConnectorInfo = ConnectorInfo {
        key: "http",
        added: &[],
        secret_fields: &["headers.*", "proxy", "s3.keys.*", "url"],
        row_fields: &[("url.value", RowField::Connection)],
    };
}

impl SinkSettings for HttpSink {
    fn capabilities(&self) -> SinkCapabilities {
        SinkCapabilities { position: PositionStore::Checkpoint, takes_bytes: true }
    }

    fn check(&self, document: &Document, problems: &mut ProblemList) {
        self.url.plain().into_iter().for_each(|url| document.check_url("sink.http.url", "http", url, problems));
        document.check_headers("sink.http", &self.headers, problems);
        let has_name = |text: &Text| matches!(text, Text::Plain(text) if placeholders(text).next().is_some());
        if self.headers.values().chain([&self.url]).any(has_name) {
            problems.add(
                "sink.http",
                "placeholders are not supported in a sink's url and headers; write the complete value, or use a secret",
            );
        }
        if self.body != BodyLayout::Lines && document.codec.capabilities().records == RecordForm::Bytes {
            problems.add("sink.http.body", "is not supported with the codec bytes, which has no records; remove it");
        }
        if !self.chunked && document.is_upload() && !document.source.finite {
            problems.add(
                "sink.http.chunked",
                "`false` requires a source that ends, because the request cannot start before its length is known; \
                 set `source.finite: true`, or remove `chunked`",
            );
        }
        check_method("sink.http.method", self.method.as_deref(), &SINK_METHODS, problems);
        check_reach("sink.http.reach", self.reach.as_deref(), problems);
        check_proxy("sink.http.proxy", self.proxy.as_ref(), problems);
        let Some(s3) = &self.s3 else { return };
        check_region("sink.http.s3.region", &s3.region, problems);
        if !is_s3_object_name(&s3.name) {
            problems
                .add("sink.http.s3.name", "must have no control character, and no segment that is empty, `.` or `..`");
        }
        if !(document.is_upload() && document.source.finite) || self.method.is_some() || !self.headers.is_empty() {
            problems.add(
                "sink.http.s3",
                "requires the codec bytes and a finite source, and allows no `method` or `headers`",
            );
        }
    }

    fn visit_secrets(&mut self, visit: &mut dyn FnMut(&str, &mut Secret)) {
        self.headers.iter_mut().for_each(|(name, value)| value.visit_secret(name, visit));
        self.url.visit_secret("url", visit);
        self.proxy.iter_mut().for_each(|proxy| proxy.visit_secret("proxy", visit));
        self.s3.iter_mut().for_each(|s3| s3.keys.visit_secrets(visit));
    }

    fn files(&self) -> Vec<&str> {
        self.tls_ca.as_deref().into_iter().collect()
    }

    fn fencing_reason(&self) -> &'static str {
        "an HTTP receiver does not check the fencing token"
    }

    fn notes(&self, _: &Document) -> Vec<String> {
        let rejected = "records that the codec cannot read are not sent, and are kept in `rejected/` in the data \
            directory of the node";
        vec![rejected.to_owned()]
    }
}
