//! A director's settings. They are validated by the same code as a node's.

use std::path::PathBuf;

use clap::Args;
use tenure_document::{base_url::BaseUrl, flow::spec::Span};

use crate::{Config, LogFormat, RawConfig, node::ProcessKind};

/// The default listen address of a director.
pub const DEFAULT_DIRECTOR_ADDRESS: &str = "127.0.0.1:7072";

/// The options of `tenure director up`, before validation.
#[derive(Args, Debug)]
pub struct RawDirector {
    /// The address to listen on.
    #[arg(long, env = "TENURE_LISTEN", value_name = "ADDR", default_value = DEFAULT_DIRECTOR_ADDRESS)]
    listen: String,
    /// The host or URL at which others reach this director. It must identify this director alone, so do not use a name
    /// that several directors share [default: the listen address].
    #[arg(long, env = "TENURE_ADVERTISE", value_name = "HOST|URL")]
    advertise: Option<String>,
    /// The directory in which downtimes are stored. The file in this directory is named after the director's port.
    #[arg(long, env = "TENURE_DATA", value_name = "DIR", default_value = "./tenure-director")]
    data: PathBuf,
    /// A file that contains the secret shared by all directors. Alternatively, set TENURE_SECRET.
    #[arg(long, env = "TENURE_SECRET_FILE", value_name = "FILE")]
    secret_file: Option<PathBuf>,
    /// The TLS certificate (PEM) to present to clients [default: a certificate derived from the secret].
    #[arg(long, env = "TENURE_TLS_CERT", value_name = "FILE")]
    tls_cert: Option<PathBuf>,
    /// The private key (PEM) for --tls-cert.
    #[arg(long, env = "TENURE_TLS_KEY", value_name = "FILE")]
    tls_key: Option<PathBuf>,
    /// Allow the director to run without TLS or authentication, even if other machines can reach it.
    #[arg(long, env = "TENURE_INSECURE")]
    insecure: bool,
    /// Maximum time that a shutdown may take. Open requests finish within this time [default: 25s].
    #[arg(long, env = "TENURE_SHUTDOWN_TIMEOUT", value_name = "SPAN")]
    shutdown_timeout: Option<Span>,
    /// The log filter, such as warn or tenure=debug [default: info].
    #[arg(long, env = "TENURE_LOG", value_name = "FILTER")]
    log: Option<String>,
    /// The format of log lines [default: text].
    #[arg(long, env = "TENURE_LOG_FORMAT", value_name = "FORMAT")]
    log_format: Option<LogFormat>,
}

/// A director's validated settings.
pub struct DirectorConfig {
    /// The settings that a director has in common with a node. `api` is the director's listen address.
    pub process: Config,
    /// The director's advertised URL, if `--advertise` was given as a complete URL.
    pub url: Option<BaseUrl>,
}

impl RawDirector {
    /// Validates all settings.
    ///
    /// # Errors
    /// Returns all problems, each with the name of its setting.
    pub fn check(self, directors: Vec<String>) -> Result<DirectorConfig, Vec<String>> {
        let RawDirector {
            listen, mut advertise, data, secret_file, tls_cert, tls_key, insecure, log, log_format, ..
        } = self;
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
            shutdown_timeout: self.shutdown_timeout,
            ..RawConfig::default()
        };
        let process = raw.with_secret().check_as(ProcessKind::Director, crate::name::address_of_host)?;
        Ok(DirectorConfig { process, url })
    }
}
