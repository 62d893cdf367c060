//! The built-in profiles, with which a provider passes on the bytes from an asset's address.

use serde_json::Value;
use tenure_control::transfer::{
    address::HTTP_PULL_PROFILE,
    gateway::{Gateway, Participants},
    profile::{Profile, TransferDirection},
};
use tenure_document::flow::spec::Text;

use crate::{
    asset::Asset,
    builder::{Environment, TransferBuilder},
    create::{ProvidedAsset, TransferRequest},
    data_address::{DataAddress, without_namespace},
    did,
    message::Message,
};

impl<E: Environment> TransferBuilder<'_, E> {
    /// Returns the profile for the asset in a request.
    pub(crate) async fn built_in(
        &self,
        name: &str,
        direction: TransferDirection,
        request: &TransferRequest<'_>,
    ) -> Result<(Profile, ProvidedAsset), String> {
        let configured = self.config.profiles.get(name);
        let default = configured.and_then(|profile| default_asset(profile, request)).transpose()?;
        let asset = Asset::read(default.as_ref().unwrap_or(&request.asset), request.asset_type)?;
        for (field, url) in asset.urls() {
            self.check_address(field, url).await?;
            if default.is_none() && asset.uses_node_credentials() {
                self.check_trusted(field, url)?;
            }
        }
        let renewal = match direction {
            TransferDirection::Pull if name == HTTP_PULL_PROFILE => Some(self.participants(request).await?),
            TransferDirection::Pull => self.catena_x_participants(request).await?,
            TransferDirection::Push => None,
        };
        let is_catena_x = renewal.is_some() && name != HTTP_PULL_PROFILE;
        let gateway =
            Gateway { forwarded: asset.forwarded, is_transparent: asset.is_transparent, renewal, is_catena_x };

        let is_non_finite = asset.is_non_finite && direction == TransferDirection::Push;
        let provided = ProvidedAsset {
            gateway: (direction == TransferDirection::Pull).then_some(gateway),
            name: asset.name.clone(),
            is_non_finite,
        };
        let (mut source, params) = asset.source(self.config, self.environment).await?;
        if let Some(number) = &request.partner_number {
            let headers = [("edc-bpn", number.as_str()), ("edc-contract-agreement-id", request.agreement)];
            source.headers.extend(headers.map(|(name, text)| (name.to_owned(), Text::Literal { text: text.into() })));
        }
        let answer = configured.map(|profile| profile.answer).unwrap_or_default();
        let profile = Profile { answer, ..Profile::copying(source, params, direction) };
        Ok((profile, provided))
    }

    /// Returns the participants of an `HttpData-PULL` transfer if its tokens expire.
    async fn catena_x_participants(&self, request: &TransferRequest<'_>) -> Result<Option<Participants>, String> {
        let expires = !self.config.tokens.permanent;
        let Some(consumer) = request.consumer_did.as_deref().filter(|_| expires) else { return Ok(None) };
        let url = did::document_url(consumer, self.config.tokens.did_over_http);
        let url = url.ok_or("the consumer's did:web identifier is not valid")?;
        let fix = "if consumers do not renew their tokens, set dps.tokens.permanent = true";
        self.check_address("the consumer's DID document", &url).await.map_err(|why| format!("{why}; {fix}"))?;
        let provider = request.participant.filter(|id| !id.is_empty()).unwrap_or(consumer);
        Ok(Some(Participants { provider: provider.to_owned(), consumer: consumer.to_owned() }))
    }

    /// Returns the participants of a transfer with the standard profile, and checks that the consumer's keys may be fetched.
    async fn participants(&self, request: &TransferRequest<'_>) -> Result<Participants, String> {
        let is_encrypted = self.config.url.as_ref().is_some_and(|url| url.as_str().starts_with("https://"));
        if !is_encrypted && !self.config.tokens.did_over_http {
            let fix = "in a test dataspace, set dps.tokens.did-over-http instead";
            return Err(format!("this transfer profile requires dps.url to start with https://; {fix}"));
        }
        let provider = request.participant.filter(|id| !id.is_empty()).ok_or("participantId is missing")?;
        let url = did::document_url(request.counterparty, self.config.tokens.did_over_http).ok_or(
            "counterPartyId must be a did:web identifier, because the consumer renews its tokens with a key in that \
             identifier's document; for other consumers, HttpData-PULL has tokens that do not expire",
        )?;
        self.check_address("counterPartyId", &url).await?;
        Ok(Participants { provider: provider.to_owned(), consumer: request.counterparty.to_owned() })
    }
}

/// Returns the address in the profile's settings, unless the message has an address of its own.
fn default_asset(profile: &Profile, request: &TransferRequest<'_>) -> Option<Result<Message, String>> {
    let members = profile.asset.clone().filter(|_| !request.asset.has_location())?;
    Some(for_dataset(Message { members, place: "the profile's asset." }, request.dataset))
}

/// Fills in `{dataset}`, and moves the path into the base URL, so that it confines the consumer even with `proxyPath`.
fn for_dataset(asset: Message, dataset: &str) -> Result<Message, String> {
    let mut asset = without_namespace(&asset);
    let Some(Value::String(path)) = asset.members.remove("path") else { return Ok(asset) };
    let mut location = Message { members: Default::default(), place: asset.place };
    location.members.extend(asset.members.remove_entry("baseUrl"));
    location.members.insert("path".to_owned(), path.replace("{dataset}", dataset).into());
    asset.members.insert("baseUrl".to_owned(), DataAddress::of_http_data(&location)?.url.into());
    Ok(asset)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_path_of_a_profiles_asset_confines_a_consumer_to_its_dataset() {
        let asset = br#"{"baseUrl": "https://h/api", "path": "sets/{dataset}", "proxyPath": true}"#;
        let url = |dataset| {
            let asset = Asset::read(&for_dataset(Message::parse(asset)?, dataset)?, None)?;
            Ok::<_, String>(asset.address.url)
        };
        assert_eq!(url("a b").unwrap(), "https://h/api/sets/a%20b");
        assert!(url("..").unwrap_err().contains("must not contain"));
    }
}
