//! The settings for serving assets, and for tokens that expire: `dps.gateway-path`, `[dps.secrets]` and `[dps.tokens]`.

use std::{path::PathBuf, time::Duration};

use serde::Deserialize;
use tenure_document::flow::spec::{Secret, Span};

use super::{DpsConfig, credentials::require};

/// The path below which the gateway answers by default. A load balancer that forwards only `/data/` still reaches it,
/// and no flow's ID can start with an underscore.
pub(super) const DEFAULT_GATEWAY_PATH: &str = "/data/_public";
pub(super) const CAN_WRITE_TO_S3: bool = cfg!(feature = "s3");
const DEFAULT_TOKEN_TTL: Duration = Duration::from_secs(300);
/// A token's lifetime is announced in whole seconds.
const MIN_TOKEN_TTL: Duration = Duration::from_secs(1);

/// Where the secrets are that assets name.
#[derive(Deserialize, Clone, PartialEq, Debug)]
#[serde(deny_unknown_fields)]
pub struct AssetSecrets {
    /// A directory with one file for each secret.
    pub dir: PathBuf,
}

/// The settings for tokens that expire and are renewed.
#[derive(Deserialize, Clone, PartialEq, Debug, Default)]
#[serde(default, deny_unknown_fields, rename_all = "kebab-case")]
pub struct TokenSettings {
    ttl: Option<Span>,
    /// Whether the DID documents of consumers are fetched over plain HTTP, as in test dataspaces.
    pub did_over_http: bool,
    /// Whether `HttpData-PULL` issues tokens that never expire even to consumers that have a DID.
    pub permanent: bool,
    key: Option<Secret>,
    key_id: Option<String>,
}

impl TokenSettings {
    /// Returns the lifetime of an access token that this cluster issues.
    pub fn ttl(&self) -> Duration {
        self.ttl.as_ref().map_or(DEFAULT_TOKEN_TTL, |ttl| ttl.0)
    }

    /// Returns the private key with which this cluster renews tokens as a consumer, and its ID in the DID document.
    pub fn key(&self) -> Option<(&Secret, &str)> {
        self.key.as_ref().zip(self.key_id.as_deref().filter(|id| !id.is_empty()))
    }
}

impl DpsConfig {
    pub(super) fn check_gateway(&self, problems: &mut Vec<String>) {
        let is_segment = |segment: &str| {
            segment.chars().any(|c| c != '.')
                && segment.bytes().all(|byte| byte.is_ascii_alphanumeric() || b"-._~".contains(&byte))
        };
        let path = self.gateway_path.as_str();
        let is_path = path.strip_prefix('/').is_some_and(|segments| segments.split('/').all(is_segment));
        let is_taken = path != DEFAULT_GATEWAY_PATH && matches!(path.split('/').nth(1), Some("data" | "healthz"));
        let is_absolute = self.secrets.as_ref().is_none_or(|secrets| secrets.dir.is_absolute());
        let is_key_complete = self.tokens.key().is_some() || self.tokens.key.is_none() && self.tokens.key_id.is_none();
        let checks = [
            ("gateway-path", require(is_path, "must be a path such as /api/public")),
            ("gateway-path", require(!is_taken, "must not be below /data or /healthz, which have other routes")),
            ("secrets.dir", require(is_absolute, "must be an absolute path, because every node reads it")),
            ("tokens.ttl", require(self.tokens.ttl() >= MIN_TOKEN_TTL, "must be at least 1s")),
            ("tokens", require(is_key_complete, "`key` and `key-id` must be set together")),
        ];
        problems.extend(checks.into_iter().filter_map(|(key, check)| Some(format!("dps.{key}: {}", check.err()?))));
    }
}
