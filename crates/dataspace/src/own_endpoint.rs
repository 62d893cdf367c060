//! The address at which this data plane receives data as a consumer, or serves it as a provider.

use serde_json::{Value, json};
use tenure_config::DpsConfig;
use tenure_control::transfer::gateway::Gateway;
use tenure_document::{flow::spec::Secret, id::FlowId};

use crate::{
    gateway::REFRESH_PATH,
    message::{EDC_NAMESPACE, TRACTUS_X_NAMESPACE},
    tokens::TokenSigner,
};

/// The type of an endpoint reference in the older API, and in Catena-X.
pub(crate) const HTTP_ENDPOINT_TYPE: &str = "https://w3id.org/idsa/v4.1/HTTP";

/// The URL at which the other participant sends or reads the data of a transfer, and its credentials for that URL.
pub(crate) struct OwnEndpoint {
    url: String,
    /// The names and values of the endpoint's properties.
    properties: Vec<(&'static str, String)>,
    /// The further properties that Catena-X defines, which are in the namespace of Tractus-X.
    catena_x: Vec<(&'static str, String)>,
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
        let Some((gateway, participants)) = gateway.and_then(|it| Some((it, it.renewal.as_ref()?))) else {
            let properties = vec![("authorization", secret.clone()), bearer];
            return Some(OwnEndpoint { url, properties, catena_x: Vec::new() });
        };
        let (signer, ttl) = (TokenSigner::new(flow, secret, gateway), config.tokens.ttl());
        let mut properties = vec![("authorization", signer.access_token(ttl)), bearer];
        let mut renewal = vec![
            ("refreshToken", signer.refresh_token()),
            ("expiresIn", ttl.as_secs().to_string()),
            ("refreshEndpoint", format!("{base}{REFRESH_PATH}")),
        ];
        match gateway.is_catena_x {
            true => renewal.push(("refreshAudience", participants.provider.clone())),
            false => properties.append(&mut renewal),
        }
        Some(OwnEndpoint { url, properties, catena_x: renewal })
    }

    /// Returns all properties, including the URL, with the namespaces in their names.
    pub(crate) fn with_full_names(&self) -> impl Iterator<Item = (String, String)> {
        let location = [("endpoint", self.url.clone()), ("endpointType", HTTP_ENDPOINT_TYPE.to_owned())];
        let in_namespace = |namespace: &'static str| move |(name, value)| (format!("{namespace}{name}"), value);
        let of_edc = location.into_iter().chain(self.properties.clone()).map(in_namespace(EDC_NAMESPACE));
        of_edc.chain(self.catena_x.clone().into_iter().map(in_namespace(TRACTUS_X_NAMESPACE)))
    }

    /// Returns the endpoint as a data address of Data Plane Signaling. In Catena-X, the token also keeps its short name,
    /// under which earlier releases sent it.
    pub(crate) fn data_address(&self, profile: &str) -> Value {
        let is_catena_x = !self.catena_x.is_empty();
        let short = self.properties.iter().map(|(name, value)| ((*name).to_owned(), value.clone()));
        let all = short.chain(self.with_full_names().filter(|_| is_catena_x));
        let all = Vec::from_iter(
            all.map(|(name, value)| json!({ "@type": "EndpointProperty", "name": name, "value": value })),
        );
        let kind = if is_catena_x { HTTP_ENDPOINT_TYPE } else { profile };
        json!({ "@type": "DataAddress", "endpointType": kind, "endpoint": self.url, "endpointProperties": all })
    }
}
