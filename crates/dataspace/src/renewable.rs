//! Reads the properties with which the token in a provider's address can be renewed.

use tenure_control::transfer::{
    InvalidTransfer,
    renewal::{RenewableToken, TokenGrant, TokenSecrets},
};
use tenure_document::flow::spec::Secret;
use url::Url;

use crate::{
    data_address::DataAddress,
    message::{Message, hashed},
    plane::DataPlane,
};

const PLACE: &str = "dataAddress.endpointProperties: ";
/// The lifetime of a token whose address has no `expiresIn`.
const DEFAULT_LIFETIME_SECONDS: u64 = 300;
/// The names of the refresh token in an address from Tractus-X.
const TRACTUS_X_NAMES: [&str; 2] = ["https://w3id.org/tractusx/auth/refreshToken", "tx-auth:refreshToken"];

/// The renewal properties of an address.
#[derive(Debug)]
struct RefreshProperties {
    refresh_token: String,
    endpoint: Url,
    lifetime_seconds: u64,
    is_tractus_x: bool,
}

impl Message {
    /// Whether the message's data address has a refresh token.
    pub(crate) fn has_refresh_token(&self) -> bool {
        self.address_properties().is_some_and(|it| it.property("refreshToken").is_some_and(|it| !it.trim().is_empty()))
    }

    fn address_properties(&self) -> Option<Message> {
        self.object("dataAddress", "dataAddress.").ok()??.endpoint_properties(PLACE).ok()
    }
}

impl DataPlane {
    /// Returns what makes the token of `address` renewable. Returns `None` if the message has no refresh token, or if
    /// this data plane has no key to renew with.
    pub(crate) async fn renewable(
        &self,
        message: &Message,
        address: &DataAddress,
    ) -> Option<Result<RenewableToken, InvalidTransfer>> {
        let can_renew = self.config.tokens.key().is_some() && message.has_refresh_token();
        let properties = message.address_properties().filter(|_| can_renew)?;
        Some(self.read_renewable(&properties, address).await.map_err(InvalidTransfer))
    }

    async fn read_renewable(&self, properties: &Message, address: &DataAddress) -> Result<RenewableToken, String> {
        let RefreshProperties { refresh_token, endpoint, lifetime_seconds, is_tractus_x } =
            RefreshProperties::read(properties, &address.url)?;
        let authorization = address.authorization().ok_or(format!("{PLACE}refreshToken requires authorization"))?;
        self.builder().check_address(&format!("{PLACE}refreshEndpoint"), endpoint.as_str()).await?;
        let digest = hashed(&format!("{authorization}\n{refresh_token}\n{endpoint}"));
        Ok(RenewableToken {
            is_encrypted: endpoint.scheme() == "https",
            grant: TokenGrant { digest, lifetime_seconds, is_form_in_query: is_tractus_x, failure: None },
            secrets: TokenSecrets {
                authorization: Secret::Value(authorization.to_owned()),
                refresh_token: Secret::Value(refresh_token),
                endpoint: Secret::Value(endpoint.into()),
            },
        })
    }
}

impl RefreshProperties {
    /// Reads the properties in any namespace. `data_url` is the default for the refresh endpoint.
    fn read(properties: &Message, data_url: &str) -> Result<RefreshProperties, String> {
        let local = properties.with_local_names();
        let not_a_url = || format!("{PLACE}refreshEndpoint must be a URL that starts with https:// or http://");
        let mut endpoint = Url::parse(local.given("refreshEndpoint")?.unwrap_or(data_url)).map_err(|_| not_a_url())?;
        endpoint.set_fragment(None);
        let is_tractus_x = TRACTUS_X_NAMES.iter().any(|name| properties.member(name).is_some());
        // The address from Tractus-X may have only the base URL of its refresh API.
        if is_tractus_x && !endpoint.path().ends_with("/token") {
            endpoint.path_segments_mut().map_err(|()| not_a_url())?.pop_if_empty().push("token");
        }
        let lifetime = local.property("expiresIn").map_or(Ok(DEFAULT_LIFETIME_SECONDS), |text| text.trim().parse());
        Ok(RefreshProperties {
            refresh_token: local.required(&["refreshToken"])?.to_owned(),
            endpoint,
            lifetime_seconds: lifetime.map_err(|_| format!("{PLACE}expiresIn must be a whole number of seconds"))?,
            is_tractus_x,
        })
    }
}

#[cfg(test)]
mod tests {
    use serde_json::{Value, json};

    use super::*;

    fn read(properties: &Value) -> Result<Value, String> {
        let it = RefreshProperties::read(&Message::parse(properties.to_string().as_bytes())?, "https://h/data")?;
        Ok(json!([it.refresh_token, it.endpoint.as_str(), it.lifetime_seconds, it.is_tractus_x]))
    }

    #[test]
    fn the_renewal_properties_are_read_in_any_namespace_and_have_defaults() {
        for (properties, expected) in [
            (json!({ "refreshToken": "r" }), json!(["r", "https://h/data", 300, false])),
            (
                json!({ "edc:refreshToken": "r", "https://a.example/ns#expiresIn": 60, "refreshEndpoint": "https://i/r" }),
                json!(["r", "https://i/r", 60, false]),
            ),
            (
                json!({ TRACTUS_X_NAMES[0]: "r", "tx-auth:expiresIn": "5", "tx-auth:refreshEndpoint": "https://i/api/" }),
                json!(["r", "https://i/api/token", 5, true]),
            ),
        ] {
            assert_eq!(read(&properties), Ok(expected));
        }
    }

    #[test]
    fn an_invalid_renewal_property_is_named_in_the_error() {
        for (name, value) in [("expiresIn", "-1"), ("refreshEndpoint", "/refresh"), ("refreshToken", "a\nb")] {
            let mut properties = json!({ "refreshToken": "r" });
            properties[name] = value.into();
            assert!(read(&properties).unwrap_err().contains(name), "{name}");
        }
    }
}
