//! The address at which this data plane receives data as a consumer, or serves it as a provider.

use serde_json::{Value, json};
use tenure_config::DpsConfig;
use tenure_control::transfer::gateway::Gateway;
use tenure_document::{flow::spec::Secret, id::FlowId};

use crate::{gateway::REFRESH_PATH, tokens::TokenSigner};

/// The URL at which the other participant sends or reads the data of a transfer, and its credentials for that URL.
pub(crate) struct OwnEndpoint {
    pub(crate) url: String,
    /// The names and values of the endpoint's properties.
    pub(crate) properties: Vec<(&'static str, String)>,
}

impl OwnEndpoint {
    /// Returns the endpoint of a transfer, given its decrypted token. An expiring token is valid from now.
    pub(crate) fn of(
        config: &DpsConfig,
        flow: &FlowId,
        token: Option<&Secret>,
        gateway: Option<&Gateway>,
    ) -> Option<OwnEndpoint> {
        let (Some(base), Some(Secret::Value(secret))) = (&config.url, token) else { return None };
        let url = match gateway {
            Some(_) => format!("{base}{}", config.gateway_path),
            None => format!("{base}/data/{flow}"),
        };
        let bearer = ("authType", "bearer".to_owned());
        if gateway.is_none_or(|gateway| gateway.renewal.is_none()) {
            return Some(OwnEndpoint { url, properties: vec![("authorization", secret.clone()), bearer] });
        }
        let (signer, ttl) = (TokenSigner::new(flow, secret), config.tokens.ttl());
        let properties = vec![
            ("authorization", signer.access_token(ttl)),
            bearer,
            ("refreshToken", signer.refresh_token()),
            ("expiresIn", ttl.as_secs().to_string()),
            ("refreshEndpoint", format!("{base}{REFRESH_PATH}")),
        ];
        Some(OwnEndpoint { url, properties })
    }

    /// Returns the endpoint as a data address of Data Plane Signaling.
    pub(crate) fn data_address(&self, profile: &str) -> Value {
        let property =
            |(name, value): &(_, String)| json!({ "@type": "EndpointProperty", "name": name, "value": value });
        let properties: Vec<_> = self.properties.iter().map(property).collect();
        json!({ "@type": "DataAddress", "endpointType": profile, "endpoint": self.url, "endpointProperties": properties })
    }
}
