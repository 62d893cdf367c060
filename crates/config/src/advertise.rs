//! The settings of `tenure director advertise`.

use std::{ops::RangeInclusive, time::Duration};

use clap::Args;
use reqwest::Url;
use tenure_director_rules::{Ad, Prefix, ServiceRole};
use tenure_document::{base_url::BaseUrl, flow::spec::Span, id::ServiceName};
use tenure_identity::access::cluster_of;
use tenure_system::error::InvalidSetting;

use crate::{DEFAULT_DIRECTOR_ADDRESS, LogFormat, values::log_filter};

/// The allowed interval and timeout of a health check.
const HEALTH_SPAN_RANGE: RangeInclusive<Duration> = Duration::from_millis(100)..=Duration::from_secs(600);

/// The options of `tenure director advertise`, before validation.
#[derive(Args, Debug)]
pub struct RawAdvertise {
    /// The name of the service, such as files-eu. Give each copy of a service its own name.
    service: ServiceName,
    /// The service's base URL. Clients are redirected to this URL followed by the path that they requested.
    #[arg(long, value_name = "URL", value_parser = BaseUrl::new)]
    url: BaseUrl,
    /// A path that the service serves, together with all paths below it. Can be repeated.
    #[arg(long, value_name = "PATH", required = true, value_parser = Prefix::new)]
    serves: Vec<Prefix>,
    /// The service's role. An origin stores the data. A cache keeps copies, and receives only reads.
    #[arg(long, value_name = "origin|cache", default_value = "origin")]
    role: ServiceRole,
    /// Report that the service requires a token. Pelican's clients send their token only then.
    #[arg(long)]
    require_token: bool,
    /// The health check: a path below --url, or a complete URL. The check passes if a GET request returns a status from
    /// 200 to 299 [default: check that the host and port of --url accept a connection].
    #[arg(long, value_name = "PATH|URL")]
    health: Option<String>,
    /// The time between health checks.
    #[arg(long, value_name = "SPAN", default_value = "2s")]
    health_interval: Span,
    /// The time after which a health check fails.
    #[arg(long, value_name = "SPAN", default_value = "2s")]
    health_timeout: Span,
    /// The number of consecutive failed health checks after which directors stop redirecting to the service.
    #[arg(long, value_name = "N", default_value_t = 2, value_parser = clap::value_parser!(u32).range(1..))]
    health_failures: u32,
    /// How long directors keep redirecting to the service if this command is killed or cannot reach them.
    #[arg(long, value_name = "SPAN", default_value = "30s")]
    ttl: Span,
    /// The log filter, such as warn or tenure=debug [default: info].
    #[arg(long, env = "TENURE_LOG", value_name = "FILTER")]
    log: Option<String>,
    /// The format of log lines [default: text].
    #[arg(long, env = "TENURE_LOG_FORMAT", value_name = "FORMAT")]
    log_format: Option<LogFormat>,
}

/// The validated settings of `tenure director advertise`.
pub struct AdvertiseConfig {
    /// The name of the service.
    pub name: ServiceName,
    /// The advertisement that is sent while the service is healthy.
    pub ad: Ad,
    /// The URLs of directors, or of documents that list directors. Never empty.
    pub directors: Vec<BaseUrl>,
    /// The API token for directors that have a secret.
    pub token: Option<String>,
    /// The service's health check.
    pub health: ServiceCheck,
    /// The log filter.
    pub log: String,
    /// The format of log lines.
    pub log_format: LogFormat,
}

impl RawAdvertise {
    /// Validates all settings. `token` is the value of `TENURE_TOKEN`.
    ///
    /// # Errors
    /// Returns the first problem, with the name of its setting.
    pub fn check(self, mut directors: Vec<String>, token: Option<String>) -> Result<AdvertiseConfig, InvalidSetting> {
        directors.extend(directors.is_empty().then(|| format!("http://{DEFAULT_DIRECTOR_ADDRESS}")));
        let directors: Result<_, _> = directors.iter().map(|url| BaseUrl::new(url)).collect();
        let token = token.map(|token| token.trim().to_owned()).filter(|token| !token.is_empty());
        if token.as_deref().is_some_and(|token| cluster_of(token).is_none()) {
            return Err(InvalidSetting(
                "TENURE_TOKEN does not contain a token; create one with `tenure token NAME --serves PATH`".into(),
            ));
        }
        for (flag, span) in [("--health-interval", self.health_interval), ("--health-timeout", self.health_timeout)] {
            if !HEALTH_SPAN_RANGE.contains(&span.0) {
                let (least, most) = (Span(*HEALTH_SPAN_RANGE.start()), Span(*HEALTH_SPAN_RANGE.end()));
                return Err(InvalidSetting(format!("{flag}: {span} is not between {least} and {most}")));
            }
        }
        let health = ServiceCheck {
            probe: probe(&self.url, self.health.as_deref()).map_err(InvalidSetting)?,
            interval: self.health_interval.0,
            timeout: self.health_timeout.0,
            failures: self.health_failures,
        };
        let ad = Ad {
            ttl: self.ttl,
            role: self.role,
            require_token: self.require_token,
            ..Ad::new(self.url, self.serves.into_iter().collect())
        };
        ad.check().map_err(|error| InvalidSetting(error.to_string()))?;
        if ad.is_unhealthy() {
            return Err(InvalidSetting(
                "--ttl: a service is never offered with a ttl of 0s; use at least 10s".to_owned(),
            ));
        }
        Ok(AdvertiseConfig {
            name: self.service,
            ad,
            directors: directors.map_err(|why| InvalidSetting(format!("--directors: {why}")))?,
            token,
            health,
            log: log_filter(self.log).map_err(InvalidSetting)?,
            log_format: self.log_format.unwrap_or_default(),
        })
    }
}

fn probe(service: &BaseUrl, health: Option<&str>) -> Result<HealthProbe, String> {
    let url = Url::parse(service.as_str()).map_err(|error| format!("--url: {service} is not a valid URL: {error}"))?;
    let Some(health) = health else {
        let (host, port) = (url.host_str().unwrap_or_default(), url.port_or_known_default().unwrap_or_default());
        return Ok(HealthProbe::Connect(format!("{host}:{port}")));
    };
    let complete = if health.starts_with('/') { format!("{service}{health}") } else { health.to_owned() };
    let url = Url::parse(&complete).ok().filter(|url| matches!(url.scheme(), "http" | "https"));
    url.map(HealthProbe::Get).ok_or_else(|| {
        "--health: write a path such as /healthz, or a URL such as http://127.0.0.1:9000/healthz".to_owned()
    })
}

/// What a health check tests.
#[derive(Debug)]
pub enum HealthProbe {
    /// The service accepts a TCP connection at this `HOST:PORT`.
    Connect(String),
    /// The service responds to a GET request for this URL with a status from 200 to 299.
    Get(Url),
}

/// The settings of a health check.
#[derive(Debug)]
pub struct ServiceCheck {
    /// What the check tests.
    pub probe: HealthProbe,
    /// The time between the end of one check and the start of the next.
    pub interval: Duration,
    /// The time after which a check fails.
    pub timeout: Duration,
    /// The number of consecutive failed checks after which a healthy service counts as unhealthy. At least 1.
    pub failures: u32,
}
