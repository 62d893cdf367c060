//! The `[dps]` section of `tenure.toml`: the listeners and transfer profiles of the dataspace data plane.

mod credentials;
mod gateway;
mod register;

use std::{collections::BTreeMap, net::SocketAddr, time::Duration};

use serde::Deserialize;
use tenure_control::transfer::{
    ID_PREFIX,
    address::{HTTP_PULL_PROFILE, HTTP_PUSH_PROFILE, S3_PUSH_PROFILE},
    monitor::DEFAULT_FAIL_AFTER,
    profile::{OpenEnd, Profile, TransferDirection},
};
use tenure_document::{
    base_url::BaseUrl,
    flow::spec::{BodyLayout, HttpSink, ProxyUrl, Secret, Span, Text},
    host::Host,
    id::FlowId,
};
use tenure_system::secret;

pub use self::{
    credentials::{FixedHeader, IncomingCredentials, OAuth2Client, OutgoingCredentials, TrustedIssuer},
    gateway::{AssetSecrets, TokenSettings},
    register::{DEFAULT_SOURCE_TYPES, OfferedOAuth2, RegisterConfig, SignalingApi},
};
use crate::values::address;

const DEFAULT_ID: &str = "tenure";
/// Minimum length of the secret path segment, so that it cannot be guessed.
const MIN_PATH_LENGTH: usize = 16;
/// The names of the built-in profiles, which pass on an asset's bytes.
pub const HTTP_DATA_PROFILES: [&str; 5] =
    ["HttpData-PUSH", "HttpData-PULL", HTTP_PULL_PROFILE, HTTP_PUSH_PROFILE, S3_PUSH_PROFILE];

/// The `[dps]` section as written, before validation.
#[derive(Deserialize, Clone, PartialEq, Debug, Default)]
#[serde(default, deny_unknown_fields, rename_all = "kebab-case")]
pub struct RawDps {
    id: Option<String>,
    listen: Option<String>,
    path: Option<Secret>,
    data: Option<String>,
    url: Option<BaseUrl>,
    reach: Vec<String>,
    trusted_hosts: Vec<String>,
    proxy: Option<Text>,
    tls_ca: Option<String>,
    control_plane: Option<BaseUrl>,
    incoming: Option<IncomingCredentials>,
    outgoing: Option<OutgoingCredentials>,
    register: Option<RegisterConfig>,
    http_data: bool,
    gateway_path: Option<String>,
    secrets: Option<AssetSecrets>,
    tokens: TokenSettings,
    fail_after: Option<Span>,
    profile: BTreeMap<String, Profile>,
}

/// The validated settings of the dataspace data plane.
#[derive(Clone, PartialEq, Debug)]
pub struct DpsConfig {
    /// The ID under which the cluster registers, and the default audience of control planes' tokens.
    pub id: String,
    /// The listen address for requests from control planes.
    pub listen: Option<SocketAddr>,
    /// The secret that control planes must use as the first segment of their request paths.
    pub path: Option<String>,
    /// The listen address for data that other dataspace participants send.
    pub data: Option<SocketAddr>,
    /// The name of the setting that `data` comes from, for error messages.
    pub data_setting: &'static str,
    /// The URL at which other dataspace participants reach the `data` listener.
    pub url: Option<BaseUrl>,
    /// Whether the `listen` and `data` listeners use TLS.
    pub is_encrypted: bool,
    /// The private networks that the data plane may connect to when a control plane's message supplies the address.
    pub reach: Vec<String>,
    /// The hosts to which an asset may have the data plane's own credentials sent.
    pub trusted_hosts: Vec<Host>,
    /// The proxy for the addresses that are neither private nor in `reach`.
    pub proxy: Option<DpsProxy>,
    /// Additional certificate authorities to trust for receivers and control planes.
    pub tls_ca: Option<String>,
    /// The URL to which notifications are sent, overriding any callback address in a message.
    pub control_plane: Option<BaseUrl>,
    /// The credentials that control planes must present.
    pub incoming: Option<IncomingCredentials>,
    /// The credentials for notifications to `control_plane`.
    pub outgoing: Option<OutgoingCredentials>,
    /// How the cluster registers itself with a control plane.
    pub register: Option<RegisterConfig>,
    /// Whether the built-in profiles are offered.
    pub http_data: bool,
    /// The path on the `data` listener below which the gateway answers. It does not end with a slash.
    pub gateway_path: String,
    /// Where the secrets are that assets name.
    pub secrets: Option<AssetSecrets>,
    /// The settings for tokens that expire.
    pub tokens: TokenSettings,
    /// How long a transfer that should start or complete may keep failing before the control plane is notified.
    pub fail_after: Duration,
    /// The transfer profiles that the operator has defined, by name.
    pub profiles: BTreeMap<String, Profile>,
}

/// The value of `dps.proxy`.
#[derive(Clone, PartialEq, Debug)]
pub struct DpsProxy {
    /// The parts of the URL.
    pub url: ProxyUrl,
    /// The URL for a transfer's flow, in which it is sealed. A worker therefore needs no setting of its own.
    pub secret: Secret,
}

impl DpsProxy {
    fn of(setting: &Text) -> Result<DpsProxy, String> {
        let text = match setting {
            Text::Plain(text) | Text::Literal { text } => text.clone(),
            Text::Secret(place) => secret::resolve(place).map_err(|reason| reason.detail)?,
        };
        Ok(DpsProxy { url: ProxyUrl::parse(&text)?, secret: Secret::Value(text) })
    }
}

impl RawDps {
    /// Replaces the secrets, so that the section can be validated on a machine that does not have them.
    pub(crate) fn with_sample_secrets(self) -> RawDps {
        let proxy = self.proxy.filter(|proxy| proxy.plain().is_some());
        RawDps { path: self.path.map(|_| Secret::Value("0".repeat(MIN_PATH_LENGTH))), proxy, ..self }
    }

    /// Validates the section. `data_listen` is the value of `--data-listen`, which takes precedence over `data`.
    pub(crate) fn check(
        self,
        data_listen: Option<String>,
        is_encrypted: bool,
        problems: &mut Vec<String>,
    ) -> DpsConfig {
        let RawDps { id, incoming, outgoing, register, http_data, fail_after, profile: profiles, .. } = self;
        let RawDps { listen, path, data, url, reach, tls_ca, control_plane, gateway_path, secrets, tokens, .. } = self;
        let listen = listen.map(|it| address("dps.listen", Some(&it), ([127, 0, 0, 1], 7074).into(), problems));
        let setting = if data_listen.is_some() { "data-listen" } else { "dps.data" };
        let data = data_listen.or(data).map(|it| address(setting, Some(&it), ([127, 0, 0, 1], 7075).into(), problems));
        if path.is_none() && incoming.is_none() && listen.is_some_and(|listen| !listen.ip().is_loopback()) {
            problems.push(
                "dps.path: anyone who can reach dps.listen could start transfers; set dps.path to a secret path \
                 segment, such as { env = \"DPS_PATH\" }, or require credentials with [dps.incoming]"
                    .to_owned(),
            );
        }
        let path = path.and_then(|path| segment(&path).map_err(|why| problems.push(format!("dps.path: {why}"))).ok());
        let proxy =
            self.proxy.and_then(|it| DpsProxy::of(&it).map_err(|why| problems.push(format!("dps.proxy: {why}"))).ok());
        let own = data
            .filter(|data| !data.ip().is_unspecified())
            .map(|data| format!("http{}://{data}", if is_encrypted { "s" } else { "" }));
        let url = url.or_else(|| BaseUrl::new(&own?).ok());
        if listen.is_none() && (http_data || !profiles.is_empty()) {
            problems.push(
                "dps.listen: required when profiles are defined, so that a control plane can reach this node"
                    .to_owned(),
            );
        }
        let is_called = |(name, profile): (&String, &Profile)| match TransferDirection::of(name) {
            Some(TransferDirection::Pull) => profile.send.is_some(),
            Some(TransferDirection::Push) | None => profile.receive.is_some(),
        };
        if (url.is_none() || data.is_none()) && profiles.iter().any(is_called) {
            problems.push(
                "dps.data: other participants connect to a push profile with `receive` and to a pull profile with \
                 `send`, so set dps.data to a listen address, and dps.url to the URL at which they reach it"
                    .to_owned(),
            );
        }
        let trusted =
            |host: &String| host.parse().map_err(|why| problems.push(format!("dps.trusted-hosts: {why}"))).ok();
        let trusted_hosts = self.trusted_hosts.iter().filter_map(trusted).collect();
        let config = DpsConfig {
            id: id.unwrap_or_else(|| DEFAULT_ID.to_owned()),
            listen,
            path,
            data,
            data_setting: setting,
            url,
            is_encrypted,
            reach,
            trusted_hosts,
            proxy,
            tls_ca,
            control_plane,
            incoming,
            outgoing,
            register,
            http_data,
            gateway_path: gateway_path
                .map_or(gateway::DEFAULT_GATEWAY_PATH.into(), |it| it.trim_end_matches('/').into()),
            secrets,
            tokens,
            fail_after: fail_after.map_or(DEFAULT_FAIL_AFTER, |span| span.0),
            profiles,
        };
        config.check_credentials(problems);
        config.check_gateway(problems);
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
    /// Returns the names of all profiles, including the built-in ones.
    pub fn profile_names(&self) -> Vec<String> {
        let built_in = HTTP_DATA_PROFILES.iter().filter(|it| self.is_built_in(it) && !self.profiles.contains_key(**it));
        self.profiles.keys().cloned().chain(built_in.map(|name| (*name).to_owned())).collect()
    }

    /// Whether the provider's side of the named profile is the built-in one. The pull profiles are offered only if other
    /// participants can connect to this data plane.
    pub fn is_built_in(&self, name: &str) -> bool {
        let is_reachable = self.data.is_some() && self.url.is_some();
        self.http_data
            && HTTP_DATA_PROFILES.contains(&name)
            && (name != S3_PUSH_PROFILE || gateway::CAN_WRITE_TO_S3)
            && (is_reachable || TransferDirection::of(name) == Some(TransferDirection::Push))
            && self.profiles.get(name).is_none_or(|profile| profile.send.is_none())
    }

    /// Builds sample flows from a profile, so that errors in it appear at startup rather than on the first transfer.
    fn check_profile(&self, name: &str, profile: &Profile) -> Result<(), String> {
        let is_built_in = self.http_data && HTTP_DATA_PROFILES.contains(&name);
        let has_flow = is_built_in || profile.send.is_some() || profile.receive.is_some();
        let direction = TransferDirection::of(name)
            .filter(|_| has_flow)
            .ok_or("a profile's name must end in `push` or `pull`, and it must have `send`, `receive` or both")?;
        // Earlier releases had fewer built-in profiles, so the operator's own ones of the other names take precedence.
        if is_built_in && profile.send.is_some() && name.starts_with("HttpData-") {
            return Err("dps.http-data already defines `send` for this profile; remove one of the two".to_owned());
        }
        if profile.asset.is_some() && !self.is_built_in(name) {
            return Err("`asset` is only for the built-in profiles; set dps.http-data, and remove `send`".to_owned());
        }
        if profile.requires_renewal() && self.tokens.key().is_none() {
            return Err("`require_renewal` needs a key to renew with; set dps.tokens.key and key-id".to_owned());
        }
        let id = FlowId::new(ID_PREFIX).map_err(|wrong| wrong.to_string())?;
        let secret = || Secret::Value(String::new());
        let (send, receive) = match direction {
            TransferDirection::Push => (OpenEnd::PushTo(self.sample_sink()), OpenEnd::Ingest(secret())),
            TransferDirection::Pull => (OpenEnd::Serve(secret()), OpenEnd::Pull),
        };
        let ends = [profile.send.as_ref().map(|_| send), profile.receive.as_ref().map(|_| receive)];
        let check = |end| profile.flow(id.clone(), end, |_| Some("1".to_owned())).map(drop);
        ends.into_iter().flatten().try_for_each(check).map_err(|error| error.0)
    }

    fn sample_sink(&self) -> HttpSink {
        let (url, reach) = (Text::Secret(Secret::Value(String::new())), Some(self.reach.clone()));
        HttpSink {
            url,
            method: None,
            headers: BTreeMap::new(),
            tls_ca: self.tls_ca.clone(),
            reach,
            body: BodyLayout::Lines,
            chunked: true,
            proxy: None,
            s3: None,
        }
    }
}

#[cfg(test)]
mod tests {
    use crate::RawConfig;

    #[test]
    fn insecure_or_unusable_dps_settings_are_rejected_at_startup() {
        let send = |name: &str, source: &str| {
            format!("listen = '127.0.0.1:1'\n[dps.profile.{name}.send]\ncodec.lines = {{}}\nsource = {source}")
        };
        for (text, expected) in [
            ("listen = '0.0.0.0:7074'".to_owned(), "secret path segment"),
            ("path.value = 'short'".to_owned(), "at least 16"),
            ("gateway-path = 'api/public'".to_owned(), "such as /api/public"),
            ("gateway-path = '/'".to_owned(), "such as /api/public"),
            ("gateway-path = '/data'".to_owned(), "other routes"),
            ("secrets.dir = 'secrets'".to_owned(), "absolute path"),
            ("proxy = 'ftp://proxy'".to_owned(), "dps.proxy: must start with http://"),
            ("tokens.ttl = '5ms'".to_owned(), "at least 1s"),
            ("tokens.key.env = 'KEY'".to_owned(), "must be set together"),
            (
                "[dps.profile.a-pull.receive]\npull.require_renewal = true\ncodec.lines = {}\nsink.stdout = {}"
                    .to_owned(),
                "set dps.tokens.key",
            ),
            (send("a-push", "{ exec.name = 'x' }\n[dps.profile.a-push.asset]"), "only for the built-in"),
            (send("a-poll", "{ exec.name = 'x' }"), "must end in `push` or `pull`"),
            (send("a-pull", "{ exec.name = 'x' }"), "set dps.data"),
            (send("a-push", "{ exec.name = 'x' }\npull.finite = true"), "only in the `receive` section"),
            ("http-data = true\n".to_owned() + &send("HttpData-PUSH", "{ exec.name = 'x' }"), "already defines"),
            (send("a-push", "{ tcp.address = 'h:1', finite = true }"), "can be finite"),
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
