//! What a node is told at start: flags, then `TENURE_<NAME>` variables, then `tenure.toml`, then
//! defaults. [`RawConfig`] is as given; [`Config`] can only be right.

mod director;
mod dps;
mod ecs;
mod file;
mod name;
mod raw;
mod store;

use std::{
    collections::BTreeMap,
    net::{IpAddr, Ipv4Addr, SocketAddr, SocketAddrV4},
    path::{Path, PathBuf},
    time::Duration,
};

use clap::ValueEnum;
use serde::Deserialize;
use tenure_connect::{access::FlowAccess, disk::Disk};
use tenure_core::{
    coordinator::Settings, director::BaseUrl, flow::spec::Span, id::NodeName, session::Timing, upstream::Limit,
};

use self::raw::LABEL;
pub use self::{
    director::{DIRECTOR, DirectorConfig, RawDirector},
    dps::{DpsConfig, RawDps},
    raw::{RawConfig, RawExec},
    store::{DatabaseKind, DynamoDbStore, JournalDatabase, PostgresStore, StoreKind, schema},
};
use crate::identity::{
    certificates::Files,
    secret::{SecretSource, Secrets, VARIABLE},
};

/// What a node does.
#[derive(Clone, Copy, PartialEq, Eq, Debug, ValueEnum, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum Role {
    /// Keeps the cluster's truth and runs flows.
    All,
    /// Keeps the cluster's truth, runs no flows.
    Server,
    /// Runs flows; uses the store through any server, and never votes.
    Worker,
}

/// How log lines are written.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default, ValueEnum, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum LogFormat {
    /// For people.
    #[default]
    Text,
    /// One JSON object per line.
    Json,
}

/// A configuration that can only be right.
#[derive(Clone, PartialEq, Debug)]
pub struct Config {
    /// The data directory.
    pub data: PathBuf,
    /// The node's name.
    pub name: NodeName,
    /// Where the HTTP API answers; port 0 means any free one.
    pub api: SocketAddr,
    /// Where peers are answered; port 0 means any free one.
    pub peer: SocketAddr,
    /// The host that others are told; none: the address that is bound to.
    pub advertise: Option<String>,
    /// Peer addresses (`host:port`) of nodes of the cluster to join.
    pub join: Vec<String>,
    /// So many fresh servers found a cluster.
    pub bootstrap_expect: Option<usize>,
    /// How long an address in `join` must be silent before a new cluster is bootstrapped without it.
    pub bootstrap_timeout: Duration,
    /// True if the node's disk ends with it.
    pub ephemeral: bool,
    /// True if a new cluster is to be founded from what this server has.
    pub force_new_cluster: bool,
    /// What the node does.
    pub role: Role,
    /// Where the cluster keeps its truth.
    pub store: StoreKind,
    /// For `placement.require`.
    pub labels: BTreeMap<String, String>,
    /// The most weight it takes; none means no limit.
    pub capacity: Option<u64>,
    /// Files or directories of flow documents that are applied at start.
    pub flows: Vec<String>,
    /// Directors, and documents that list some.
    pub directors: Vec<BaseUrl>,
    /// Where the cluster's secret is, if it has one.
    pub secret: Option<SecretSource>,
    /// Certificates that people made themselves.
    pub certificates: Option<Files>,
    /// True if addresses that other machines can reach were allowed.
    pub insecure: bool,
    /// Which log lines are written.
    pub log: String,
    /// How they are written.
    pub log_format: LogFormat,
    /// How many flows it starts per second.
    pub starts_per_second: u32,
    /// The numbers of the session protocol; T1 to T3 hold.
    pub timing: Timing,
    /// Commands that `exec` sources may run, by name.
    pub exec: BTreeMap<String, Vec<String>>,
    /// How many new connections the flows' upstreams accept, by `host` or `host:port`.
    pub connection_limits: BTreeMap<String, Limit>,
    /// The variables and directories that flows and catalogs may use.
    pub flow_access: FlowAccess,
    /// See [`Settings::trade_every`].
    pub trade_every: Duration,
    /// The data plane; servers only heed it.
    pub dps: DpsConfig,
    /// What the node's operator should know, though it can run.
    pub warnings: Vec<String>,
}

/// Where a node's API is, and what callers need.
pub struct OwnApi {
    /// Where it listens.
    pub api: SocketAddr,
    /// Where the cluster's secret is, if it has one.
    pub secret: Option<SecretSource>,
    /// True if callers without it are taken, too.
    pub insecure: bool,
}

/// Where the API answers unless asked otherwise.
const API: SocketAddr = SocketAddr::V4(SocketAddrV4::new(Ipv4Addr::LOCALHOST, 7070));
/// Where data are kept unless asked otherwise.
const DATA: &str = "./tenure-data";
/// What is logged unless asked otherwise: the consensus library tells of itself what concerns nobody.
const LOG: &str = "info,openraft=off";
/// The default of `--bootstrap-timeout`. It is long, because bootstrapping beside a live cluster makes two clusters.
const BOOTSTRAP_TIMEOUT: Duration = Duration::from_secs(10 * 60);
/// The most starts per second that make sense; beyond it pacing does nothing.
const STARTS_MAX: u32 = 1_000_000;

impl RawConfig {
    /// Completes it with what the host knows of itself, and checks everything.
    ///
    /// # Errors
    /// As [`RawConfig::check`].
    pub fn on_this_host(mut self) -> Result<Config, Vec<String>> {
        let unknown = ecs::complete(&mut self).err();
        let mut config = self.check()?;
        config.warnings.extend(unknown);
        if Disk::under(&config.data) == Disk::Network {
            config.warnings.push(format!(
                "data directory {} is on a network file system, which may lose what it has confirmed, and lets two nodes have one directory; \
                 use a local disk",
                config.data.display()
            ));
        }
        Ok(config)
    }

    /// Only what others than the node need, if the rest is its own affair.
    ///
    /// # Errors
    /// What is wrong with that.
    pub fn own_api(self) -> Result<OwnApi, Vec<String>> {
        let mut wrong = Vec::new();
        let api = address("api", self.api.as_deref(), API, &mut wrong);
        let secret = secret(self.secret, self.secret_file.as_deref(), &mut wrong);
        let insecure = self.insecure.unwrap_or(false);
        if wrong.is_empty() { Ok(OwnApi { api, secret, insecure }) } else { Err(wrong) }
    }

    /// Checks everything.
    ///
    /// # Errors
    /// All complaints at once, each naming the setting and what would be right.
    pub fn check(self) -> Result<Config, Vec<String>> {
        self.check_at(name::address_of_host)
    }

    /// The same on a host that others find where `host` says.
    fn check_at(mut self, host: impl FnOnce() -> Option<IpAddr>) -> Result<Config, Vec<String>> {
        let mut wrong = Vec::new();
        let insecure = self.insecure.unwrap_or(false);
        let role = self.role.unwrap_or(Role::All);
        let password_file = self.store_password_file.as_deref().map(at_home);
        let store = noted(StoreKind::parse(self.store.as_deref(), password_file), StoreKind::Embedded, &mut wrong);
        let secret = secret(self.secret.clone(), self.secret_file.as_deref(), &mut wrong);
        let api = address("api", self.api.as_deref(), API, &mut wrong);
        let peer = address("peer", self.peer.as_deref(), ([127, 0, 0, 1], 7071).into(), &mut wrong);
        for (setting, address) in [("api", api), ("peer", peer)] {
            if !address.ip().is_loopback() && !insecure && secret.is_none() {
                wrong.push(format!(
                    "{setting}: {address} can be reached from other machines, and whoever reaches it commands the cluster. Give all nodes \
                     one secret in {VARIABLE} (`openssl rand -hex 32` makes one), use a loopback address, or say --insecure if the network \
                     itself is protected"
                ));
            }
        }
        let certificates = certificates([self.tls_cert.take(), self.tls_key.take(), self.tls_ca.take()], &mut wrong);
        if certificates.is_some() && secret.is_none() {
            wrong.push(format!(
                "tls-cert: tokens are signed with the cluster's secret, so give all nodes one in {VARIABLE}, too"
            ));
        }
        let name = match &self.name {
            Some(given) => NodeName::new(given).map_err(|e| format!("name: {e}")),
            None => Ok(name::from_host()),
        };
        let name = noted(name, name::from_host(), &mut wrong);
        let timing = self.timing();
        wrong.extend(timing.check().err().unwrap_or_default());
        let labels = labels(self.label.unwrap_or_default(), &mut wrong);
        let join = self.join.unwrap_or_default();
        wrong.extend(join.iter().filter(|a| !is_host_port(a)).map(|a| format!("join: {a:?} is not host:port")));
        if role == Role::Worker && join.is_empty() && !store.names_servers() {
            wrong.push("role: a worker keeps no store of its own; name servers with --join".to_owned());
        }
        if store.names_servers() {
            let given = [
                // A worker that is told where servers are need not ask the database.
                ("join", role != Role::Worker && !join.is_empty()),
                ("bootstrap-expect", self.bootstrap_expect.is_some()),
                ("force-new-cluster", self.force_new_cluster),
            ];
            wrong.extend(given.iter().filter(|(_, given)| *given).map(|(setting, _)| {
                format!("{setting}: servers that keep their store in a database find each other there; leave --{setting} out")
            }));
        }
        match self.bootstrap_expect {
            Some(_) if store.names_servers() => (),
            Some(0) => wrong.push("bootstrap-expect: no server founds no cluster; give the number of servers".to_owned()),
            Some(expect) if expect > 1 && join.is_empty() => wrong.push(format!(
                "bootstrap-expect: {expect} servers cannot find each other; name them with --join, on each of them alike"
            )),
            Some(_) | None => (),
        }
        if self.force_new_cluster && !store.names_servers() && (role == Role::Worker || store == StoreKind::Memory) {
            wrong.push("force-new-cluster: this node keeps nothing that a cluster could go on from".to_owned());
        }
        if role == Role::Worker && self.flows.as_ref().is_some_and(|flows| !flows.is_empty()) {
            wrong.push(
                "flows: a worker keeps no flows of its own; `tenure apply` them, or give them to a server".to_owned(),
            );
        }
        if store == StoreKind::Memory && !join.is_empty() {
            wrong.push(
                "store: the memory store is one process alone; drop --join, or use the embedded store".to_owned(),
            );
        }
        if self.advertise.as_deref().is_some_and(|host| host.is_empty() || host.contains(['/', ' '])) {
            wrong.push("advertise: give a host name or an IP address, without a port".to_owned());
        }
        if self.advertise.is_none() && (api.ip().is_unspecified() || peer.ip().is_unspecified()) {
            self.advertise = host().map(|address| address.to_string());
            if self.advertise.is_none() {
                wrong.push(
                    "advertise: an address that means every interface cannot be told to others, and this host's name leads to none; say the \
                     host under which they reach this node"
                        .to_owned(),
                );
            }
        }
        let starts_per_second = self.starts_per_second.unwrap_or(500);
        if !(1..=STARTS_MAX).contains(&starts_per_second) {
            wrong.push(format!("starts-per-second: {starts_per_second} is out of range; it must be 1 to {STARTS_MAX}"));
        }
        if self.capacity == Some(0) {
            wrong.push("capacity: 0 would take no flow at all; use --role server for that".to_owned());
        }
        let log = self.log.map_or_else(|| LOG.to_owned(), |log| levels(&log));
        if let Err(error) = tracing_subscriber::EnvFilter::try_new(&log) {
            wrong.push(format!("log: {log:?} is not a filter such as info or tenure=debug: {error}"));
        }
        let directors = self.directors.iter().flatten().map(|url| BaseUrl::new(url)).collect::<Result<_, _>>();
        let directors = noted(directors.map_err(|why| format!("directors: {why}")), Vec::new(), &mut wrong);
        let trade_every = self.trade_every.map_or(Settings::default().trade_every, |span| span.0);
        if trade_every < Duration::from_secs(2) {
            wrong.push("trade-every: nothing can be measured in less than 2s".to_owned());
        }
        let dps =
            if role == Role::Worker { RawDps::default() } else { self.dps }.check(certificates.is_some(), &mut wrong);
        let exec = commands(self.exec, &mut wrong);
        if !wrong.is_empty() {
            return Err(wrong);
        }
        Ok(Config {
            data: self.data.map_or_else(|| PathBuf::from(DATA), |data| at_home(&data)),
            name,
            api,
            peer,
            advertise: self.advertise,
            join,
            bootstrap_expect: self.bootstrap_expect,
            bootstrap_timeout: self.bootstrap_timeout.map_or(BOOTSTRAP_TIMEOUT, |span| span.0),
            ephemeral: self.ephemeral.unwrap_or(false),
            force_new_cluster: self.force_new_cluster,
            role,
            store,
            labels,
            capacity: self.capacity,
            flows: self
                .flows
                .unwrap_or_default()
                .iter()
                .map(|path| at_home(path.as_ref()).display().to_string())
                .collect(),
            directors,
            secret,
            certificates,
            insecure,
            log,
            log_format: self.log_format.unwrap_or_default(),
            starts_per_second,
            timing,
            exec,
            dps,
            trade_every,
            connection_limits: self.connection_limits,
            flow_access: FlowAccess {
                directories: self.flow_access.directories.map(|all| all.iter().map(|dir| at_home(dir)).collect()),
                env: self.flow_access.env,
            },
            warnings: Vec::new(),
        })
    }

    fn timing(&self) -> Timing {
        let known = Timing::default();
        let or = |given: Option<Span>, known: Duration| given.map_or(known, |span| span.0);
        let mut timing = Timing {
            ttl: or(self.session_ttl, known.ttl),
            renew: or(self.renew, known.renew),
            stop_budget: or(self.stop_budget, known.stop_budget),
            heartbeat: or(self.heartbeat, known.heartbeat),
            election_min: or(self.election_min, known.election_min),
            election_max: or(self.election_max, known.election_max),
            ..known
        };
        // In this order, because the default RPC timeout depends on the validity.
        timing.valid = or(self.session_valid, timing.default_valid());
        timing.rpc_timeout = or(self.rpc_timeout, timing.default_rpc_timeout());
        timing
    }
}

impl Config {
    /// The address (`host:port`) that others are told for one that was bound here.
    pub fn told(&self, bound: SocketAddr) -> String {
        match &self.advertise {
            Some(host) if host.contains(':') => format!("[{host}]:{}", bound.port()),
            Some(host) => format!("{host}:{}", bound.port()),
            None => bound.to_string(),
        }
    }

    /// The hosts as which others may call its API.
    pub fn names(&self) -> Vec<String> {
        let own = (!self.api.ip().is_unspecified()).then(|| self.api.ip().to_string());
        let known = self.advertise.iter().cloned().chain(own);
        known.chain([rustix::system::uname().nodename().to_string_lossy().into_owned()]).collect()
    }

    /// True if callers of its API need TLS and a token.
    pub fn is_protected(&self) -> bool {
        self.secret.is_some() && !self.api_is_loopback() && !self.insecure
    }

    /// The URL that clients are sent to, for an API that was bound there.
    ///
    /// # Errors
    /// The advertised host is none.
    pub fn url(&self, bound: SocketAddr) -> Result<BaseUrl, String> {
        let scheme = if self.is_protected() { "https" } else { "http" };
        BaseUrl::new(&format!("{scheme}://{}", self.told(bound))).map_err(|why| format!("advertise: {why}"))
    }

    /// True if the API's address can be reached from this machine alone.
    pub fn api_is_loopback(&self) -> bool {
        self.api.ip().is_loopback()
    }
}

/// Takes the value, or notes the complaint and goes on with a stand-in, so that all complaints
/// are told at once.
fn noted<T>(value: Result<T, String>, stand_in: T, wrong: &mut Vec<String>) -> T {
    value.unwrap_or_else(|complaint| {
        wrong.push(complaint);
        stand_in
    })
}

fn address(setting: &str, given: Option<&str>, default: SocketAddr, wrong: &mut Vec<String>) -> SocketAddr {
    let Some(given) = given else { return default };
    // `localhost` is what people write; anything else is an address, so that no resolver decides
    // which machines can reach this node.
    let Ok(address) = given.replace("localhost:", "127.0.0.1:").parse::<SocketAddr>() else {
        wrong.push(format!("{setting}: {given:?} is not an address such as {default}"));
        return default;
    };
    address
}

/// Where the secret is, once it has been seen to be a good one.
fn secret(
    given: Option<Result<Secrets, String>>,
    file: Option<&Path>,
    wrong: &mut Vec<String>,
) -> Option<SecretSource> {
    let source = match (given, file) {
        (None, None) => return None,
        (Some(_), Some(_)) => Err(format!("secret-file: {VARIABLE} is set, too; say the secret in one place")),
        (Some(given), None) => given.map(SecretSource::Variable).map_err(|why| format!("{VARIABLE}: {why}")),
        (None, Some(file)) => {
            let source = SecretSource::File(at_home(file));
            source.read().map(|_| source).map_err(|why| format!("secret-file: {why}"))
        }
    };
    source.map_err(|complaint| wrong.push(complaint)).ok()
}

fn certificates([cert, key, ca]: [Option<PathBuf>; 3], wrong: &mut Vec<String>) -> Option<Files> {
    match (cert, key) {
        (Some(cert), Some(key)) => {
            Some(Files { cert: at_home(&cert), key: at_home(&key), ca: ca.map(|ca| at_home(&ca)) })
        }
        (None, None) if ca.is_none() => None,
        (_, _) => {
            wrong.push("tls-cert: a certificate and its key go together; give --tls-cert and --tls-key".to_owned());
            None
        }
    }
}

/// `~` at the start of a path: a shell fills that in, but not within a file or a variable.
fn at_home(path: &Path) -> PathBuf {
    match (path.strip_prefix("~"), std::env::var_os("HOME")) {
        (Ok(below), Some(home)) => Path::new(&home).join(below),
        _ => path.to_owned(),
    }
}

/// A filter in which `warning` is a level, too. It would be the name of a module, and log nothing.
fn levels(filter: &str) -> String {
    let directive = |text: &str| {
        let (target, level) = text.split_at(text.rfind('=').map_or(0, |at| at + 1));
        if level.trim().eq_ignore_ascii_case("warning") { format!("{target}warn") } else { text.to_owned() }
    };
    filter.split(',').map(directive).collect::<Vec<_>>().join(",")
}

fn labels(given: Vec<String>, wrong: &mut Vec<String>) -> BTreeMap<String, String> {
    let mut labels = BTreeMap::new();
    for label in given {
        match label.split_once('=').map(|(key, value)| (key.trim(), value.trim())) {
            Some((key, value)) if !key.is_empty() => drop(labels.insert(key.to_owned(), value.to_owned())),
            _ => wrong.push(format!("label: {label:?} is not {LABEL}")),
        }
    }
    labels
}

fn commands(given: BTreeMap<String, RawExec>, wrong: &mut Vec<String>) -> BTreeMap<String, Vec<String>> {
    for (name, _) in given.iter().filter(|(_, exec)| exec.command.first().is_none_or(String::is_empty)) {
        wrong.push(format!("exec.{name}: command is empty; give the program and its arguments"));
    }
    given.into_iter().map(|(name, exec)| (name, exec.command)).collect()
}

fn is_host_port(address: &str) -> bool {
    address.rsplit_once(':').is_some_and(|(host, port)| !host.is_empty() && port.parse::<u16>().is_ok_and(|p| p > 0))
}

#[cfg(test)]
mod tests;
