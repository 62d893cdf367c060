//! Registers the cluster with a control plane, and registers it again if the control plane loses the registration.
//!
//! The registration is never withdrawn, because the other servers keep running when one shuts down.

use std::{sync::Arc, time::Duration};

use axum::http::{Method, Request, StatusCode};
use serde_json::{Value, json};
use tenure_config::{DpsConfig, RegisterConfig, SignalingApi};
use tenure_control::{
    control_plane::self_registration::{RegistrationOutcome, RegistrationSchedule, RegistrationStep},
    transfer::address::STANDARD_PROFILES,
};
use tenure_document::text::printable;
use tenure_system::secret;
use tracing::{debug, info, warn};

use crate::{
    client::{BoundedClient, with_json},
    control_planes::ControlPlanes,
};

/// How often to check whether this server is the coordinator and a request is due.
const TICK_INTERVAL: Duration = Duration::from_millis(100);
const RESPONSE_TIMEOUT: Duration = Duration::from_secs(10);
/// Maximum size of the control plane's list of data planes.
const MAX_LIST_BYTES: usize = 1024 * 1024;
/// Maximum number of characters of an error response that are logged.
const MAX_LOGGED_CHARS: usize = 300;

/// Keeps the cluster registered as `[dps.register]` specifies. Returns immediately if that section is absent.
pub async fn keep_registered(planes: Arc<ControlPlanes>) {
    let (backend, config) = (&planes.backend, &planes.config);
    let Some(settings) = &config.register else { return };
    let mut registrar = Registrar { config, settings, client: BoundedClient::for_settings(config), can_look_up: true };
    let first = match settings.api {
        // A look-up shows neither labels nor credentials, so it cannot show that they are out of date.
        SignalingApi::Dps => RegistrationStep::Register,
        // After each registration, the control plane starts no transfers until it has checked the data plane.
        SignalingApi::Legacy => RegistrationStep::LookUp,
    };
    let mut schedule = RegistrationSchedule::new(first, settings.interval());
    loop {
        let is_coordinator = backend.read_model().snapshot().records().is_coordinator(backend.me());
        let (action, result) = match schedule.due(backend.now(), is_coordinator) {
            Some(RegistrationStep::LookUp) => ("look up the registration at", registrar.look_up().await),
            Some(RegistrationStep::Register) => ("register with", registrar.register().await),
            None => {
                tokio::time::sleep(TICK_INTERVAL).await;
                continue;
            }
        };
        let delay = schedule.record(backend.now(), *result.as_ref().unwrap_or(&RegistrationOutcome::Failed));
        if let Err(why) = result {
            warn!(url = %settings.url, why, "cannot {action} the control plane; retrying in {delay:?}");
        }
    }
}

struct Registrar<'a> {
    config: &'a DpsConfig,
    settings: &'a RegisterConfig,
    client: BoundedClient,
    /// False while the control plane does not list its data planes. The routine registrations are then not logged.
    can_look_up: bool,
}

impl Registrar<'_> {
    async fn register(&self) -> Result<RegistrationOutcome, String> {
        let method = if self.settings.api == SignalingApi::Dps { Method::PUT } else { Method::POST };
        let message = self.message()?;
        let (status, body) = self.send(method, Some(&message)).await?;
        if !status.is_success() {
            let secrets = [self.config.path.as_deref(), message["authorization"]["clientSecret"].as_str()];
            return Err(format!("{status}: {}", excerpt(&body, secrets.into_iter().flatten())));
        }
        let (id, url) = (&self.config.id, &self.settings.url);
        if self.can_look_up {
            info!(id, %url, profiles = ?self.profiles(), "registered with the control plane");
        } else {
            debug!(id, %url, "repeated the registration with the control plane");
        }
        Ok(RegistrationOutcome::Registered)
    }

    async fn look_up(&mut self) -> Result<RegistrationOutcome, String> {
        let (status, body) = self.send(Method::GET, None).await?;
        let list = serde_json::from_slice::<Vec<Value>>(&body).ok().filter(|_| status.is_success());
        let could_look_up = std::mem::replace(&mut self.can_look_up, list.is_some());
        let Some(list) = list else {
            if could_look_up {
                let interval = self.settings.interval();
                info!(%status, "the control plane does not list its data planes; registering every {interval:?}");
            }
            return Ok(RegistrationOutcome::Missing);
        };
        let Some(entry) = list.iter().find(|entry| self.is_own(entry)) else {
            info!(id = self.config.id, "the control plane has no registration of this data plane; registering");
            return Ok(RegistrationOutcome::Missing);
        };
        let Some(why) = self.difference(entry) else { return Ok(RegistrationOutcome::Registered) };
        warn!(id = self.config.id, why, "the registration at the control plane is not usable; registering again");
        Ok(RegistrationOutcome::Missing)
    }

    fn is_own(&self, entry: &Value) -> bool {
        ["@id", "dataplaneId"].iter().any(|name| entry[name].as_str() == Some(self.config.id.as_str()))
    }

    /// Compares the control plane's entry for this data plane with the settings. Fields that the entry lacks are not
    /// compared.
    fn difference(&self, entry: &Value) -> Option<&'static str> {
        let differs = |name: &str, mut wanted: Vec<String>| {
            wanted.sort();
            wanted.dedup();
            strings(entry, name).is_some_and(|found| found != wanted)
        };
        let has_state = |state: &str| strings(entry, "state").is_some_and(|found| found == [state]);
        let is_legacy = self.settings.api == SignalingApi::Legacy;
        let differences = [
            (differs("url", vec![self.endpoint()]), "it has another endpoint; does another cluster have this dps.id?"),
            (differs("allowedTransferTypes", self.profiles()), "it has other profiles"),
            (is_legacy && differs("allowedSourceTypes", self.source_types()), "it has other source types"),
            (has_state("UNREGISTERED"), "it was withdrawn"),
            (
                has_state("UNAVAILABLE"),
                "the control plane's check failed; check dps.register.endpoint and dps.incoming",
            ),
        ];
        differences.into_iter().find_map(|(applies, why)| applies.then_some(why))
    }

    fn source_types(&self) -> Vec<String> {
        self.settings.source_types(self.config.http_data)
    }

    /// Returns the profiles to register. The older API cannot request the standard profiles.
    fn profiles(&self) -> Vec<String> {
        let is_legacy = self.settings.api == SignalingApi::Legacy;
        let mut names = self.config.profile_names();
        names.retain(|name| !(is_legacy && STANDARD_PROFILES.contains(&name.as_str())));
        names
    }

    /// Returns the URL to which the control plane appends its requests. It contains the secret path.
    fn endpoint(&self) -> String {
        let secret = self.config.path.as_ref().map(|path| format!("/{path}")).unwrap_or_default();
        let version = if self.settings.api == SignalingApi::Legacy { "/v1" } else { "" };
        format!("{}{secret}{version}/dataflows", self.settings.endpoint)
    }

    fn message(&self) -> Result<Value, String> {
        let (id, endpoint, profiles) = (&self.config.id, self.endpoint(), self.profiles());
        if self.settings.api == SignalingApi::Legacy {
            return Ok(json!({
                "@context": { "@vocab": "https://w3id.org/edc/v0.0.1/ns/" }, "@type": "DataPlaneInstance", "@id": id,
                "url": endpoint, "allowedSourceTypes": self.source_types(), "allowedTransferTypes": profiles,
                "destinationProvisionTypes": [],
            }));
        }
        // Release candidate 3 of the specification renamed `transferTypes` to `profiles`.
        let mut message =
            json!({ "dataplaneId": id, "endpoint": endpoint, "profiles": profiles, "transferTypes": profiles });
        if !self.settings.labels.is_empty() {
            message["labels"] = json!(self.settings.labels);
        }
        if let Some(oauth2) = &self.settings.oauth2 {
            let secret = secret::resolve(&oauth2.client_secret).map_err(|reason| reason.detail)?;
            message["authorization"] = json!({
                "type": "oauth2_client_credentials", "tokenEndpoint": oauth2.token_url, "clientId": oauth2.client_id,
                "clientSecret": secret, "jwksUri": oauth2.jwks_url,
            });
        }
        Ok(message)
    }

    /// Sends a request to the configured URL. A response body that is too large is returned as empty.
    async fn send(&self, method: Method, body: Option<&Value>) -> Result<(StatusCode, Vec<u8>), String> {
        let mut request = Request::builder().method(method).uri(self.settings.url.as_str());
        if let Some(header) = &self.settings.header {
            let (name, value) = header.resolve().map_err(|error| error.0)?;
            request = request.header(name, value);
        }
        let (status, body) = self.client.exchange(with_json(request, body)?, RESPONSE_TIMEOUT, MAX_LIST_BYTES).await?;
        Ok((status, body.unwrap_or_default()))
    }
}

/// Returns the sorted strings in a JSON-LD property, whose name may have a prefix. JSON-LD writes a list that has one
/// element as that element.
fn strings<'a>(entry: &'a Value, name: &str) -> Option<Vec<&'a str>> {
    let (_, value) = entry.as_object()?.iter().find(|(key, _)| key.rsplit([':', '/']).next() == Some(name))?;
    let values = value.as_array().map_or(std::slice::from_ref(value), Vec::as_slice);
    let mut strings: Vec<&str> = values.iter().map(Value::as_str).collect::<Option<_>>()?;
    strings.sort_unstable();
    Some(strings)
}

/// Returns the start of an error response for the log, without the secrets that the response may repeat.
fn excerpt<'a>(body: &[u8], secrets: impl Iterator<Item = &'a str>) -> String {
    let text = secrets.fold(String::from_utf8_lossy(body).into_owned(), |text, secret| text.replace(secret, "***"));
    printable(&text.chars().take(MAX_LOGGED_CHARS).collect::<String>()).into_owned()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_property_is_found_regardless_of_its_namespace_prefix() {
        let entry = json!({ "edc:url": "u", "https://w3id.org/edc/v0.0.1/ns/types": ["b", "a"], "state": 1 });
        let read = ["url", "types", "state", "other"].map(|name| strings(&entry, name));
        assert_eq!(read, [Some(vec!["u"]), Some(vec!["a", "b"]), None, None]);
    }

    #[test]
    fn a_logged_response_has_no_secret_and_no_line_break() {
        assert_eq!(excerpt(b"bad url /PATH/dataflows\n", ["PATH"].into_iter()), "bad url /***/dataflows\\n");
    }
}
