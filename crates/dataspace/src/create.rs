//! Builds a new transfer from a request of either signalling API and the configured profile.

use tenure_config::HTTP_DATA_PROFILES;
use tenure_control::transfer::{
    TransferApi,
    address::{RemoteAddress, S3_PUSH_PROFILE},
    gateway::{Gateway, Participants},
    profile::{AnswerWhen, OpenEnd, TransferDirection},
    renewal::TokenRenewal,
    rules::NewTransfer,
};
use tenure_document::{
    base_url::BaseUrl,
    flow::spec::{Secret, Sink},
};

use crate::{
    builder::{Environment, TransferBuilder},
    data_address::DataAddress,
    message::{Message, flow_id},
    tokens,
};

/// A request to create a transfer, in terms that both APIs share.
pub(crate) struct TransferRequest<'m> {
    pub(crate) api: TransferApi,
    pub(crate) id: &'m str,
    pub(crate) profile: String,
    /// True if this data plane is the provider.
    pub(crate) provides: bool,
    pub(crate) dataset: &'m str,
    pub(crate) agreement: &'m str,
    pub(crate) counterparty: &'m str,
    /// The ID of this data plane's own participant, if the message has it.
    pub(crate) participant: Option<&'m str>,
    /// The consumer's business partner number, if the message has it.
    pub(crate) partner_number: Option<String>,
    /// The consumer's `did:web` identifier, if the message has one.
    pub(crate) consumer_did: Option<String>,
    /// The type of the asset's data address, if the message has it outside the address's properties.
    pub(crate) asset_type: Option<&'m str>,
    /// The asset's metadata, or the properties of its data address.
    pub(crate) asset: Message,
    /// The address to push to.
    pub(crate) destination: Option<DataAddress>,
    pub(crate) callback: Option<&'m str>,
    /// True if notifications have an address even without `callback`.
    pub(crate) has_endpoint: bool,
}

/// What an asset contributes to its transfer.
#[derive(Default)]
pub(crate) struct ProvidedAsset {
    /// How the gateways serve the transfer, if they do.
    pub(crate) gateway: Option<Gateway>,
    /// The name of the asset's object in a destination that names none.
    pub(crate) name: Option<String>,
    /// Whether a push stays started after it has sent the asset.
    pub(crate) is_non_finite: bool,
}

impl<E: Environment> TransferBuilder<'_, E> {
    pub(crate) async fn new_transfer(&self, request: TransferRequest<'_>) -> Result<NewTransfer, String> {
        let TransferRequest { api, id, provides, dataset, agreement, counterparty, .. } = request;
        if matches!(id, "." | "..") {
            return Err("the transfer's ID cannot be used as a URL path segment".to_owned());
        }
        let (name, direction) = self.profile_name(&request.profile)?;
        let (profile, ProvidedAsset { gateway, name: asset_name, is_non_finite }) =
            match self.config.profiles.get(&name) {
                _ if provides && self.config.is_built_in(&name) => self.built_in(&name, direction, &request).await?,
                Some(configured) => (configured.clone(), ProvidedAsset::default()),
                None => {
                    return Err(format!(
                        "the built-in profile {name} is for providers; to consume, add [dps.profile.{name:?}.receive]"
                    ));
                }
            };
        let end = match (direction, provides, request.destination) {
            (TransferDirection::Push, true, Some(address)) => {
                let mut sink = self.remote_address(address).await?.in_profile(&name).map_err(|error| error.0)?.sink;
                match &mut sink.s3 {
                    Some(object) if object.name.is_empty() => object.name = asset_name.unwrap_or(dataset.to_owned()),
                    None if name == S3_PUSH_PROFILE && self.config.is_built_in(&name) => {
                        return Err(format!("the profile {name} requires a destination of the type AmazonS3"));
                    }
                    Some(_) | None => (),
                }
                OpenEnd::PushTo(sink)
            }
            (TransferDirection::Push, true, None) => {
                let field = if api == TransferApi::Dps { "dataAddress" } else { "destinationDataAddress" };
                return Err(format!("{field} is missing; a push transfer requires one"));
            }
            (TransferDirection::Pull, true, Some(_)) => {
                return Err("dataAddress is not allowed when a pull transfer starts".to_owned());
            }
            (TransferDirection::Pull, true, None) if gateway.is_some() => {
                OpenEnd::Serve(Secret::Value(tokens::new_secret(&flow_id(id))?))
            }
            (TransferDirection::Pull, true, None) => OpenEnd::Serve(Secret::Value(tokens::random()?)),
            (TransferDirection::Push, false, _) => OpenEnd::Ingest(Secret::Value(tokens::random()?)),
            (TransferDirection::Pull, false, _) => OpenEnd::Pull,
        };
        let pulls = matches!(end, OpenEnd::Pull);
        let own = [("dataset", dataset), ("agreement", agreement), ("counterparty", counterparty), ("transfer", id)];
        let value = |name: &str| {
            own.iter()
                .find(|(it, _)| *it == name)
                .map(|(_, it)| (*it).to_owned())
                .or_else(|| request.asset.property(name))
        };
        let document = profile.flow(flow_id(id), end, value).map_err(|error| error.0)?;
        // The older API has no asynchronous answer.
        let answer = if api == TransferApi::Dps { profile.answer } else { AnswerWhen::Stored };
        let notifies =
            answer == AnswerWhen::Running || document.source.finite && !matches!(document.sink, Sink::Serve(_));
        let callback = match request.callback {
            _ if !notifies || self.config.control_plane.is_some() => None,
            Some(url) if request.has_endpoint => self.callback(url).await.ok(),
            Some(url) => Some(self.callback(url).await?),
            None if request.has_endpoint => None,
            None => {
                return Err(
                    "there is no address for the notifications about this transfer: set dps.control-plane, or \
                            register the control plane with PUT /controlplanes"
                        .to_owned(),
                );
            }
        };
        let is_required = pulls && profile.requires_renewal();
        let renewal = request.participant.filter(|id| pulls && !id.is_empty()).map(|consumer| {
            let participants = Participants { provider: counterparty.to_owned(), consumer: consumer.to_owned() };
            TokenRenewal { participants, is_required, grant: None }
        });
        if is_required && renewal.is_none() {
            return Err("participantId is missing; the transfer profile requires it to renew tokens".to_owned());
        }
        Ok(NewTransfer {
            id: id.to_owned(),
            profile: name,
            callback,
            document,
            pulls,
            answer,
            gateway,
            renewal,
            is_non_finite,
        })
    }

    /// Checks that the data plane may connect to an address, and returns the sink and the source for it.
    pub(crate) async fn remote_address(&self, address: DataAddress) -> Result<RemoteAddress, String> {
        self.check_address(&address.field, &address.url).await?;
        address.connectors(self.config)
    }

    /// Finds the configured name of a profile. Letter case matters only if several names differ in nothing else.
    fn profile_name(&self, wanted: &str) -> Result<(String, TransferDirection), String> {
        let names = self.config.profile_names();
        let exact = names.iter().find(|name| *name == wanted);
        let found = exact.or_else(|| names.iter().find(|name| name.eq_ignore_ascii_case(wanted)));
        found.and_then(|name| Some((name.clone(), TransferDirection::of(name)?))).ok_or_else(|| {
            let fix = match HTTP_DATA_PROFILES.contains(&wanted) {
                true if self.config.http_data && wanted == S3_PUSH_PROFILE => {
                    "; that one needs a build with the feature s3"
                }
                true if self.config.http_data => "; the built-in pull profile needs dps.data and dps.url",
                true => "; set dps.http-data = true for the built-in profile",
                false => "",
            };
            format!("profile: unknown profile {wanted:?}; the configured profiles are {names:?}{fix}")
        })
    }

    async fn callback(&self, url: &str) -> Result<BaseUrl, String> {
        let url = BaseUrl::new(url).map_err(|why| format!("callbackAddress: {why}"))?;
        self.check_address("callbackAddress", url.as_str()).await.map(|()| url)
    }
}
