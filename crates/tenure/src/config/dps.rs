//! The `[dps]` section of `tenure.toml`: the listeners and transfer profiles of the dataspace data plane.

use std::{collections::BTreeMap, net::SocketAddr};

use serde::Deserialize;
use tenure_connect::secret;
use tenure_core::{
    director::BaseUrl,
    flow::spec::{HttpSink, Secret, Text},
    id::FlowId,
    transfer::{
        ID_PREFIX,
        profile::{OpenEnd, Profile},
    },
};

use super::address;

/// Minimum length of the secret path segment, so that it cannot be guessed.
const MIN_PATH_LENGTH: usize = 16;

/// The `[dps]` section as written, before validation.
#[derive(Deserialize, Clone, PartialEq, Debug, Default)]
#[serde(default, deny_unknown_fields, rename_all = "kebab-case")]
pub struct RawDps {
    listen: Option<String>,
    path: Option<Secret>,
    data: Option<String>,
    url: Option<BaseUrl>,
    reach: Vec<String>,
    tls_ca: Option<String>,
    control_plane: Option<BaseUrl>,
    profile: BTreeMap<String, Profile>,
}

/// The validated settings of the dataspace data plane.
#[derive(Clone, PartialEq, Debug)]
pub struct DpsConfig {
    /// The listen address for requests from control planes.
    pub listen: Option<SocketAddr>,
    /// The secret that control planes must use as the first segment of their request paths.
    pub path: Option<String>,
    /// The listen address for data that other dataspace participants send.
    pub data: Option<SocketAddr>,
    /// The URL at which other dataspace participants reach the `data` listener.
    pub url: Option<BaseUrl>,
    /// Whether the `listen` and `data` listeners use TLS.
    pub is_encrypted: bool,
    /// The private networks that the data plane may connect to when a control plane's message supplies the address.
    pub reach: Vec<String>,
    /// Additional certificate authorities to trust for receivers and control planes.
    pub tls_ca: Option<String>,
    /// The URL to which notifications are sent, overriding any callback address in a message.
    pub control_plane: Option<BaseUrl>,
    /// The transfer profiles, by name.
    pub profiles: BTreeMap<String, Profile>,
}

impl RawDps {
    pub(super) fn check(self, is_encrypted: bool, problems: &mut Vec<String>) -> DpsConfig {
        let RawDps { listen, path, data, url, reach, tls_ca, control_plane, profile: profiles } = self;
        let listen = listen.map(|it| address("dps.listen", Some(&it), ([127, 0, 0, 1], 7074).into(), problems));
        let data = data.map(|it| address("dps.data", Some(&it), ([127, 0, 0, 1], 7075).into(), problems));
        if path.is_none() && listen.is_some_and(|listen| !listen.ip().is_loopback()) {
            problems.push(
                "dps.path: anyone who can reach dps.listen could start transfers; set dps.path to a secret path \
                 segment, such as { env = \"DPS_PATH\" }"
                    .to_owned(),
            );
        }
        let path = path.and_then(|path| segment(&path).map_err(|why| problems.push(format!("dps.path: {why}"))).ok());
        let own = data
            .filter(|data| !data.ip().is_unspecified())
            .map(|data| format!("http{}://{data}", if is_encrypted { "s" } else { "" }));
        let url = url.or_else(|| BaseUrl::new(&own?).ok());
        if listen.is_none() && !profiles.is_empty() {
            problems.push(
                "dps.listen: required when profiles are defined, so that a control plane can reach this node"
                    .to_owned(),
            );
        }
        if (url.is_none() || data.is_none()) && profiles.values().any(|profile| profile.receive.is_some()) {
            problems.push(
                "dps.data: a profile has `receive`, so set dps.data to a listen address, and dps.url to the URL \
                 at which senders reach it"
                    .to_owned(),
            );
        }
        let config = DpsConfig { listen, path, data, url, is_encrypted, reach, tls_ca, control_plane, profiles };
        problems.extend(
            config.profiles.iter().filter_map(|(name, it)| {
                Some(format!("dps.profile.{name}: {}", config.check_profile(name, it).err()?))
            }),
        );
        config
    }
}

fn segment(path: &Secret) -> Result<String, String> {
    let path = secret::resolve(path).map_err(|reason| reason.detail)?;
    let is_good =
        path.len() >= MIN_PATH_LENGTH && path.bytes().all(|b| b.is_ascii_alphanumeric() || b"-_".contains(&b));
    if is_good {
        Ok(path)
    } else {
        Err(format!(
            "must be at least {MIN_PATH_LENGTH} letters and digits; generate a value with `openssl rand -hex 16`"
        ))
    }
}

impl DpsConfig {
    /// Builds the HTTP sink for a data address from a control plane's message. The URL and the authorization header may
    /// contain credentials, so both are marked as secrets and will be sealed.
    pub fn sink(&self, endpoint: String, authorization: Option<String>) -> HttpSink {
        let secret = |text| Text::Secret(Secret::Value(text));
        let headers = authorization.into_iter().map(|value| ("authorization".to_owned(), secret(value))).collect();
        HttpSink { url: secret(endpoint), headers, tls_ca: self.tls_ca.clone(), reach: Some(self.reach.clone()) }
    }

    /// Builds sample flows from a profile, so that errors in it appear at startup rather than on the first transfer.
    fn check_profile(&self, name: &str, profile: &Profile) -> Result<(), String> {
        if !name.to_ascii_lowercase().ends_with("push") || profile.send.is_none() && profile.receive.is_none() {
            return Err(
                "a profile's name must end in `push`, and it must have `send`, `receive` or both; pull transfers \
                 are not supported"
                    .to_owned(),
            );
        }
        let id = FlowId::new(ID_PREFIX).map_err(|wrong| wrong.to_string())?;
        let send = profile.send.iter().map(|_| OpenEnd::To(self.sink(String::new(), None)));
        let receive = profile.receive.iter().map(|_| OpenEnd::From(Secret::Value(String::new())));
        send.chain(receive).try_for_each(|end| profile.flow(id.clone(), end, |_| Some("1".to_owned())).map(drop))
    }
}

#[cfg(test)]
mod tests {
    use crate::config::RawConfig;

    #[test]
    fn what_would_let_strangers_in_or_fail_with_the_first_transfer_is_refused_at_start() {
        let send = |name: &str, source: &str| {
            format!("listen = '127.0.0.1:1'\n[dps.profile.{name}.send]\ncodec.lines = {{}}\nsource = {source}")
        };
        for (text, expected) in [
            ("listen = '0.0.0.0:7074'".to_owned(), "secret path segment"),
            ("path.value = 'short'".to_owned(), "at least 16"),
            (send("a-pull", "{ exec.name = 'x' }"), "pull transfers are not supported"),
            (send("a-push", "{ tcp.address = 'h:1', finite = true }"), "only exec and websocket"),
            (send("a-push", "{ http.url = 'http://{host}/x' }"), "choose the server"),
            (send("a-push", "{ websocket.url = '{url}' }"), "choose the server"),
            ("reach = ['10.0.0.0']\n".to_owned() + &send("a-push", "{ exec.name = 'x' }"), "not a network"),
        ] {
            let problems =
                RawConfig::from_text("t", &format!("[dps]\n{text}")).and_then(RawConfig::check).unwrap_err().join("\n");
            assert!(problems.contains(expected), "{problems}");
        }
    }
}
