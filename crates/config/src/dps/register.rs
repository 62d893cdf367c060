//! The `[dps.register]` section: how the cluster registers itself with a control plane.

use std::time::Duration;

use serde::Deserialize;
use tenure_document::{
    base_url::BaseUrl,
    flow::spec::{Secret, Span},
};

use super::{
    DpsConfig,
    credentials::{FixedHeader, check_url, require},
};

/// The types of asset address that are registered by default.
pub const DEFAULT_SOURCE_TYPES: [&str; 3] = ["HttpData", "ProxyHttpData", "AmazonS3"];
const DEFAULT_LOOK_UP_INTERVAL: Duration = Duration::from_secs(10);
/// The lower limit of `every`, so that a mistake in the unit cannot flood the control plane.
const MIN_LOOK_UP_INTERVAL: Duration = Duration::from_millis(100);

/// The settings for registering with a control plane.
#[derive(Deserialize, Clone, PartialEq, Debug)]
#[serde(deny_unknown_fields, rename_all = "kebab-case")]
pub struct RegisterConfig {
    /// The URL of the control plane's list of data planes.
    pub url: BaseUrl,
    /// The signalling API that the control plane uses.
    #[serde(default)]
    pub api: SignalingApi,
    /// The URL at which the control plane reaches `dps.listen`, without the secret path.
    pub endpoint: BaseUrl,
    /// A header for the requests to `url`.
    pub header: Option<FixedHeader>,
    /// The labels by which the control plane selects a data plane.
    #[serde(default)]
    pub labels: Vec<String>,
    /// The credentials that the control plane receives with the registration.
    pub oauth2: Option<OfferedOAuth2>,
    source_types: Option<Vec<String>>,
    every: Option<Span>,
}

/// A protocol between control planes and data planes.
#[derive(Deserialize, Clone, Copy, PartialEq, Eq, Debug, Default)]
#[serde(rename_all = "kebab-case")]
pub enum SignalingApi {
    /// Data Plane Signaling.
    #[default]
    Dps,
    /// The older signalling API of Eclipse Dataspace Components.
    Legacy,
}

/// The OAuth 2.0 settings that a control plane needs for its requests to this cluster and for the notifications.
#[derive(Deserialize, Clone, PartialEq, Debug)]
#[serde(deny_unknown_fields, rename_all = "kebab-case")]
pub struct OfferedOAuth2 {
    /// The URL from which the control plane requests its tokens.
    pub token_url: String,
    /// The control plane's client ID.
    pub client_id: String,
    /// The control plane's client secret.
    pub client_secret: Secret,
    /// The URL of the keys with which the control plane verifies this cluster's tokens. It is required, because a
    /// control plane that has no keys accepts any signature.
    pub jwks_url: String,
}

impl RegisterConfig {
    /// Returns the time between two checks that the control plane still has the registration.
    pub fn interval(&self) -> Duration {
        self.every.as_ref().map_or(DEFAULT_LOOK_UP_INTERVAL, |every| every.0)
    }

    /// Returns the types of asset address for which a control plane with the older API selects this cluster. Only
    /// the built-in profiles, which `http_data` enables, can serve other types than `HttpData`.
    pub fn source_types(&self, http_data: bool) -> Vec<String> {
        let default = if http_data { &DEFAULT_SOURCE_TYPES[..] } else { &DEFAULT_SOURCE_TYPES[..1] };
        self.source_types.clone().unwrap_or_else(|| default.iter().map(|name| (*name).to_owned()).collect())
    }

    pub(super) fn check(&self, config: &DpsConfig, check: &mut impl FnMut(&str, Result<(), String>)) {
        let (is_dps, dps_only) = (self.api == SignalingApi::Dps, "requires api = \"dps\"");
        check("register", require(config.listen.is_some(), "set dps.listen, so that the control plane can connect"));
        let fix = "there is no profile to register; add a [dps.profile.NAME] section, or set dps.http-data";
        check("register", require(!config.profile_names().is_empty(), fix));
        check("register.every", require(self.interval() >= MIN_LOOK_UP_INTERVAL, "must be at least 100ms"));
        check("register.labels", require(is_dps || self.labels.is_empty(), dps_only));
        self.header.iter().for_each(|header| check("register.header", header.parsed_name().map(drop)));
        if let Some(types) = &self.source_types {
            check("register.source-types", require(!is_dps, "requires api = \"legacy\""));
            check("register.source-types", require(!types.is_empty(), "must list at least one type, such as HttpData"));
        }
        if let Some(oauth2) = &self.oauth2 {
            check("register.oauth2", require(is_dps, dps_only));
            check("register.oauth2.token-url", check_url(&oauth2.token_url));
            check("register.oauth2.jwks-url", check_url(&oauth2.jwks_url));
        }
    }
}
