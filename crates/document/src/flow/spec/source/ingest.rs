//! The `ingest` source.

use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

use super::{SourceCapabilities, SourceSettings};
use crate::flow::spec::{ConnectorInfo, Document, ProblemList, RowField, Secret, check::is_header_name};

/// Maximum length of a signature's header name, and of its prefix.
const MAX_NAME_BYTES: usize = 128;

/// A source that receives records in POST requests to `/data/FLOW`. A request body may be up to 16 MiB, both before and
/// after decompression. Set exactly one of `token` and `signature`.
#[derive(Clone, PartialEq, Debug, Serialize, Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
pub struct Ingest {
    /// The secret that senders must present as `Authorization: Bearer TOKEN`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub token: Option<Secret>,
    /// Authenticate each request by a signature of its body, as webhook senders such as GitHub and Shopify require.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub signature: Option<IngestSignature>,
}

/// The signature that each request must carry: the HMAC-SHA256 of the body, exactly as it was sent.
#[derive(Clone, PartialEq, Debug, Serialize, Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
pub struct IngestSignature {
    /// The name of the request header that contains the signature, such as `X-Hub-Signature-256`.
    pub header: String,
    /// The text that precedes the signature in the header, such as `sha256=`. Default: none.
    #[serde(default, skip_serializing_if = "String::is_empty")]
    pub prefix: String,
    /// The key that the sender signs with.
    pub secret: Secret,
    /// How the signature is written. Default: `hex`.
    #[serde(default, skip_serializing_if = "crate::flow::spec::is_default")]
    pub encoding: IngestSignatureEncoding,
}

/// How a signature is written in its header.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "snake_case")]
pub enum IngestSignatureEncoding {
    /// Hexadecimal digits, in either letter case.
    #[default]
    Hex,
    /// Base64 with the standard alphabet, with or without padding.
    Base64,
}

impl Ingest {
    pub(super) const INFO: ConnectorInfo = ConnectorInfo {
        key: "ingest",
        added: &[],
        secret_fields: &["token", "signature.secret"],
        row_fields: &[
            ("token.value", RowField::Secret),
            ("signature.secret.value", RowField::Secret),
            ("signature.header", RowField::TEXT),
            ("signature.prefix", RowField::TEXT),
        ],
    };
}

impl IngestSignature {
    fn check(&self, problems: &mut ProblemList) {
        if self.header.len() > MAX_NAME_BYTES || !is_header_name(&self.header) {
            problems.add(
                "source.ingest.signature.header",
                "is not a valid header name; give only the name, such as X-Hub-Signature-256",
            );
        }
        let is_printable = self.prefix.bytes().all(|byte| byte == b' ' || byte.is_ascii_graphic());
        if self.prefix.len() > MAX_NAME_BYTES || !is_printable || self.prefix.starts_with(' ') {
            problems.add(
                "source.ingest.signature.prefix",
                format!(
                    "must be at most {MAX_NAME_BYTES} printable ASCII characters, such as sha256=, and cannot start \
                     with a space"
                ),
            );
        }
    }
}

impl SourceSettings for Ingest {
    fn capabilities(&self) -> SourceCapabilities {
        SourceCapabilities { is_pushed: true, acknowledges: true, has_headers: true, ..SourceCapabilities::STREAM }
    }

    fn check(&self, _document: &Document, problems: &mut ProblemList) {
        if self.token.is_some() == self.signature.is_some() {
            problems.add(
                "source.ingest",
                "set exactly one of token and signature: token if the sender can set an Authorization header, or \
                 signature if it signs each body",
            );
        }
        self.signature.iter().for_each(|signature| signature.check(problems));
    }

    fn visit_secrets(&mut self, visit: &mut dyn FnMut(&str, &mut Secret)) {
        self.token.iter_mut().for_each(|token| visit("token", token));
        self.signature.iter_mut().for_each(|signature| visit("signature.secret", &mut signature.secret));
    }

    fn files(&self) -> Vec<&str> {
        Vec::new()
    }
}
