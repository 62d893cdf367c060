//! What a director is told at start. It is checked as a node's settings are.

use std::path::PathBuf;

use clap::Args;
use tenure_core::director::BaseUrl;

use super::{Config, LogFormat, RawConfig};

/// Where a director answers unless asked otherwise.
pub const DIRECTOR: &str = "127.0.0.1:7072";

/// As it is given.
#[derive(Args, Debug)]
pub struct RawDirector {
    /// Answer here.
    #[arg(long, env = "TENURE_LISTEN", value_name = "ADDR", default_value = DIRECTOR)]
    listen: String,
    /// The host or the URL under which others reach this director: its own, never a name that several share [default:
    /// the address it binds to].
    #[arg(long, env = "TENURE_ADVERTISE", value_name = "HOST|URL")]
    advertise: Option<String>,
    /// Keep downtimes here, in a file named by the port.
    #[arg(long, env = "TENURE_DATA", value_name = "DIR", default_value = "./tenure-director")]
    data: PathBuf,
    /// Read the secret that all directors share from this file; or give it in TENURE_SECRET.
    #[arg(long, env = "TENURE_SECRET_FILE", value_name = "FILE")]
    secret_file: Option<PathBuf>,
    /// Show this certificate (PEM) to clients [default: one that follows from the secret].
    #[arg(long, env = "TENURE_TLS_CERT", value_name = "FILE")]
    tls_cert: Option<PathBuf>,
    /// Its key.
    #[arg(long, env = "TENURE_TLS_KEY", value_name = "FILE")]
    tls_key: Option<PathBuf>,
    /// Allow an address that other machines can reach, without any protection.
    #[arg(long, env = "TENURE_INSECURE")]
    insecure: bool,
    /// Which log lines are written [default: info].
    #[arg(long, env = "TENURE_LOG", value_name = "FILTER")]
    log: Option<String>,
    /// How log lines are written [default: text].
    #[arg(long, env = "TENURE_LOG_FORMAT", value_name = "FORMAT")]
    log_format: Option<LogFormat>,
}

/// A director's configuration, which can only be right.
pub struct DirectorConfig {
    /// What it has as a node has it; `api` is where it listens.
    pub process: Config,
    /// Where others reach it, if that was given whole.
    pub url: Option<BaseUrl>,
}

impl RawDirector {
    /// Checks everything.
    ///
    /// # Errors
    /// The complaints, each naming its setting.
    pub fn check(self, directors: Vec<String>) -> Result<DirectorConfig, Vec<String>> {
        let RawDirector { listen, mut advertise, data, secret_file, tls_cert, tls_key, insecure, log, log_format } =
            self;
        let url = advertise.as_deref().filter(|it| it.contains("://")).map(BaseUrl::new).transpose();
        let url = url.map_err(|why| vec![format!("advertise: {why}")])?;
        if let Some(url) = &url {
            let parsed = reqwest::Url::parse(url.as_str()).ok().filter(|_| !url.has_path());
            let host = parsed.as_ref().and_then(|url| url.host_str());
            let host =
                host.ok_or_else(|| vec![format!("advertise: {url} must be a host and a port, without a path")])?;
            advertise = Some(host.trim_matches(['[', ']']).to_owned());
        }
        let (api, data, insecure, directors) = (Some(listen), Some(data), Some(insecure), Some(directors));
        let raw = RawConfig {
            api,
            advertise,
            data,
            directors,
            secret_file,
            tls_cert,
            tls_key,
            insecure,
            log,
            log_format,
            ..RawConfig::default()
        };
        let own_words = |it: &String| {
            it.replacen("api:", "listen:", 1)
                .replace("commands the cluster", "sends clients anywhere")
                .replace("all nodes", "all directors")
        };
        let process = raw.with_secret().check().map_err(|all| Vec::from_iter(all.iter().map(own_words)))?;
        Ok(DirectorConfig { process, url })
    }
}
