//! Finds the assets that the built-in profiles would refuse, without a cluster. Each asset goes through the code that
//! handles a start request, once for a push and once for a pull.

mod list;
mod machine;

use std::collections::BTreeSet;

use futures_util::{StreamExt as _, stream};
use serde::Serialize;
use serde_json::Map;
use tenure_config::{DEFAULT_SOURCE_TYPES, DpsConfig, HTTP_DATA_PROFILES, LocalDpsConfig, RawConfig, SignalingApi};
use tenure_control::transfer::{TransferApi, profile::TransferDirection};
use tenure_system::access::FlowAccess;

pub use self::list::{AssetList, AssetListError};
use self::{
    list::ListedAsset,
    machine::{LocalMachine, SAMPLE_HOST},
};
use crate::{
    builder::TransferBuilder,
    create::TransferRequest,
    data_address::{DataAddress, without_namespace},
    message::Message,
};

/// The number of assets that EDC returns if a request has no `limit`.
const DEFAULT_PAGE_LENGTH: usize = 50;
/// Maximum number of assets that are checked at once, so that slow DNS queries overlap.
const MAX_CONCURRENT_CHECKS: usize = 16;
/// The profiles to check. The standard pull profile reads an asset in the same way.
const PROFILES: [&str; 2] = [HTTP_DATA_PROFILES[0], HTTP_DATA_PROFILES[1]];
/// What is assumed if the servers' settings are unknown. Nothing listens on these addresses.
const ASSUMED_SETTINGS: &str = "[dps]\nhttp-data = true\nlisten = '127.0.0.1:0'\ndata = '127.0.0.1:1'\n";

/// The result of checking a list of assets.
#[derive(Debug, Serialize)]
pub struct AssetReport {
    /// The result for each asset, in the order of the list.
    pub assets: Vec<CheckedAsset>,
    /// What could not be checked, and the signs that the list is incomplete.
    pub warnings: Vec<String>,
}

/// The result for one asset.
#[derive(Debug, Serialize)]
pub struct CheckedAsset {
    /// The asset's ID.
    pub id: String,
    /// What would happen to the asset's transfers.
    pub result: AssetResult,
    /// The first obstacle, unless the asset is accepted. It never contains a credential.
    pub reason: Option<String>,
}

/// What would happen to the transfers of an asset.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize)]
#[serde(rename_all = "snake_case")]
pub enum AssetResult {
    /// Tenure would start the transfers.
    Accepted,
    /// The control plane could choose Tenure, and the transfer would then fail.
    Refused,
    /// The control plane would not choose Tenure.
    OtherDataPlane,
}

/// The error for settings with which every asset would be refused.
#[derive(Debug, thiserror::Error)]
#[error("the settings do not offer the built-in profiles, so every asset would be refused; set dps.http-data = true")]
pub struct NoBuiltInProfile;

/// Checks every asset against the servers' settings. Without them, checks only what does not depend on settings.
///
/// With settings, this resolves the assets' hosts and reads the secrets' files. It never connects to those hosts.
///
/// # Errors
/// Fails if the settings do not offer the built-in profiles.
pub async fn check_assets(
    list: &AssetList,
    settings: Option<&LocalDpsConfig>,
) -> Result<AssetReport, NoBuiltInProfile> {
    let assumed = RawConfig::from_text("", ASSUMED_SETTINGS).and_then(RawConfig::local_dps);
    let assumed = assumed.ok().flatten().expect("the assumed settings are valid");
    let LocalDpsConfig { dps: config, flow_access, .. } = settings.unwrap_or(&assumed);
    if !config.http_data {
        return Err(NoBuiltInProfile);
    }
    let machine = LocalMachine::new(settings);
    let checker = AssetChecker { builder: TransferBuilder { config, environment: &machine }, flow_access };
    let checks = stream::iter(&list.assets).map(|asset| checker.check(asset));
    let assets = checks.buffered(MAX_CONCURRENT_CHECKS).collect().await;
    let mut warnings = [list_warnings(list), unchecked(settings.map(|settings| &settings.dps), &machine)].concat();
    if config.register.is_none() && list.assets.iter().any(|asset| asset.apis(None) == [TransferApi::Legacy]) {
        warnings.push(
            "the older signalling API is assumed for the assets that have only a dataAddress; a control plane with Data \
             Plane Signaling needs their address in dataplaneMetadata.properties"
                .to_owned(),
        );
    }
    Ok(AssetReport { assets, warnings })
}

struct AssetChecker<'a> {
    builder: TransferBuilder<'a, LocalMachine<'a>>,
    flow_access: &'a FlowAccess,
}

impl AssetChecker<'_> {
    async fn check(&self, asset: &ListedAsset) -> CheckedAsset {
        let checked = |result, reason| CheckedAsset { id: asset.id.clone(), result, reason };
        let register = self.builder.config.register.as_ref();
        let types = register.map_or(DEFAULT_SOURCE_TYPES.map(str::to_owned).into(), |it| it.source_types(true));
        let apis = asset.apis(register.map(|register| register.api));
        let other_type = asset.address_type(apis[0]).filter(|kind| !types.contains(kind));
        // With Data Plane Signaling, the control plane chooses a data plane only by the type of the transfer.
        if let Some(kind) = other_type.as_ref().filter(|_| apis == [TransferApi::Legacy]) {
            let reason = format!("Tenure does not register the address type {kind:?}, only {}", types.join(", "));
            return checked(AssetResult::OtherDataPlane, Some(reason));
        }
        for api in apis.into_iter().filter(|api| *api == TransferApi::Dps || other_type.is_none()) {
            for profile in PROFILES.into_iter().filter(|name| self.builder.config.is_built_in(name)) {
                if let Err(why) = self.start(asset, api, profile).await {
                    let reason = match other_type.filter(|_| !asset.has_url_for(api)) {
                        Some(kind) => format!(
                            "the address type {kind:?} is not supported, but with Data Plane Signaling, the control \
                             plane can choose Tenure for any {profile} transfer"
                        ),
                        None => why + asset.misplaced_address_hint(api),
                    };
                    return checked(AssetResult::Refused, Some(reason));
                }
            }
        }
        checked(AssetResult::Accepted, None)
    }

    /// Builds the flow that a start request would create, and checks that a node would run it.
    async fn start(&self, asset: &ListedAsset, api: TransferApi, profile: &str) -> Result<(), String> {
        let is_push = TransferDirection::of(profile) == Some(TransferDirection::Push);
        let destination = Map::from_iter([("baseUrl".to_owned(), format!("https://{SAMPLE_HOST}").into())]);
        let destination = DataAddress::of_http_data(&Message { members: destination, place: "" })?;
        let place = if api == TransferApi::Dps { "dataplaneMetadata.properties: " } else { "dataAddress: " };
        let request = TransferRequest {
            api,
            id: "check",
            profile: profile.to_owned(),
            provides: true,
            dataset: &asset.id,
            agreement: "agreement",
            counterparty: "consumer",
            participant: None,
            partner_number: None,
            consumer_did: None,
            asset_type: None,
            asset: asset.sent_with(api).cloned().unwrap_or_else(|| Message { place, ..Message::default() }),
            destination: is_push.then_some(destination),
            callback: None,
            has_endpoint: true,
        };
        let transfer = self.builder.new_transfer(request).await?;
        self.flow_access.check_source(&transfer.document).map_err(|reason| reason.detail)
    }
}

impl ListedAsset {
    fn sent_with(&self, api: TransferApi) -> Option<&Message> {
        if api == TransferApi::Dps { self.metadata.as_ref() } else { self.address.as_ref() }
    }

    fn has_url_for(&self, api: TransferApi) -> bool {
        self.sent_with(api).is_some_and(Message::has_location)
    }

    /// Returns the APIs with which a transfer could be started, at least one. Unless the settings name the API, it is
    /// inferred from where the asset has its address.
    fn apis(&self, configured: Option<SignalingApi>) -> Vec<TransferApi> {
        match configured {
            Some(SignalingApi::Legacy) => vec![TransferApi::Legacy],
            Some(SignalingApi::Dps) => vec![TransferApi::Dps],
            None if self.address.is_none() && self.metadata.is_some() => vec![TransferApi::Dps],
            None if self.has_url_for(TransferApi::Dps) => vec![TransferApi::Legacy, TransferApi::Dps],
            None => vec![TransferApi::Legacy],
        }
    }

    /// Returns the type of the asset's address. The metadata for Data Plane Signaling needs no type.
    fn address_type(&self, api: TransferApi) -> Option<String> {
        let kind = |properties: &Message| Some(without_namespace(properties).given("type").ok()??.to_owned());
        let of_address = || self.address.as_ref().filter(|_| !self.has_url_for(api)).and_then(kind);
        self.sent_with(api).and_then(kind).or_else(of_address)
    }

    /// Returns the end of an error for an asset that has its address where only the other API finds it.
    fn misplaced_address_hint(&self, api: TransferApi) -> &'static str {
        match (api, self.has_url_for(TransferApi::Legacy), self.has_url_for(TransferApi::Dps)) {
            (TransferApi::Dps, true, false) => "; with Data Plane Signaling, copy the properties of dataAddress there",
            (TransferApi::Legacy, false, true) => "; the older signalling API does not send dataplaneMetadata",
            _ => "",
        }
    }
}

/// Returns the signs that a list does not have all of a control plane's assets.
fn list_warnings(list: &AssetList) -> Vec<String> {
    let mut warnings = Vec::new();
    if list.last_page_length() == DEFAULT_PAGE_LENGTH {
        warnings.push(format!(
            "the list ends with a page of exactly {DEFAULT_PAGE_LENGTH} assets, which is EDC's default page size, so \
             there may be more; fetch the list with a higher `limit`"
        ));
    }
    let mut ids = BTreeSet::new();
    if let Some(ListedAsset { id, .. }) = list.assets.iter().find(|asset| !ids.insert(&asset.id)) {
        warnings.push(format!(
            "the list has the asset {id:?} more than once, so its pages may overlap and omit other assets; fetch the \
             list as one page, with a higher `limit`"
        ));
    }
    warnings
}

/// Describes what was not checked.
fn unchecked(config: Option<&DpsConfig>, machine: &LocalMachine<'_>) -> Vec<String> {
    let (hosts, secrets) = (machine.unchecked_hosts().join(", "), machine.unchecked_secrets().join(", "));
    let (has_hosts, trusted) = (!hosts.is_empty(), machine.assumed_trusted().join(", "));
    let warnings = match config {
        None => vec![
            Some(format!(
                "dps.reach, dps.secrets.dir and dps.register.source-types were not checked, because no settings file \
                 with a [dps] section was found; pass the servers' settings with --config. The address types {} are \
                 assumed",
                DEFAULT_SOURCE_TYPES.join(", ")
            )),
            has_hosts
                .then(|| format!("dps.reach must cover these hosts, unless they are public and use HTTPS: {hosts}")),
            (!secrets.is_empty()).then(|| format!("dps.secrets.dir must have these files: {secrets}")),
            (!trusted.is_empty()).then(|| format!("dps.trusted-hosts must have these hosts: {trusted}")),
        ],
        Some(config) => vec![
            has_hosts.then(|| {
                format!(
                    "dps.reach was not checked for the hosts that this machine cannot resolve; run the check on a \
                     server to include them: {hosts}"
                )
            }),
            (!config.is_built_in(PROFILES[1])).then(|| {
                "only push transfers were checked; to offer pull transfers, set dps.data and dps.url".to_owned()
            }),
            config.register.is_none().then(|| {
                let types = DEFAULT_SOURCE_TYPES.join(", ");
                format!("the settings have no [dps.register] section, so the address types {types} are assumed")
            }),
        ],
    };
    warnings.into_iter().flatten().collect()
}
