//! Validates a node's settings.

use std::{
    collections::BTreeMap,
    net::{IpAddr, Ipv4Addr, SocketAddr},
    path::{Path, PathBuf},
    time::Duration,
};

use tenure_control::{coordinator::Settings, session::Timing};
use tenure_document::{base_url::BaseUrl, flow::spec::Span, id::NodeName};
use tenure_flow_rules::{
    shutdown::{DEFAULT_SHUTDOWN_TIMEOUT, MAX_SHUTDOWN_TIMEOUT, MIN_SHUTDOWN_TIMEOUT},
    upstream::Limit,
};
use tenure_identity::{
    certificates::CertificateFiles,
    secret::{ClusterSecretError, SecretSource, Secrets, VARIABLE},
};
use tenure_node::metric_labels::MetricLabels;
use tenure_system::{access::FlowAccess, disk::Disk, error::StartError, secret::node_files};

use crate::{
    Network,
    dps::{DpsConfig, RawDps},
    ecs, name,
    notify::{self, NotifySettings},
    raw::DEFAULT_SETTINGS_FILE,
    raw::{LABEL_SYNTAX, RawConfig, RawExec},
    size::ByteSize,
    store::StoreKind,
    values::{DEFAULT_API_ADDRESS, DEFAULT_DATA_DIR, LogFormat, Role, address, log_filter},
};

/// A node's validated settings.
#[derive(Clone, PartialEq, Debug)]
pub struct Config {
    /// The data directory.
    pub data: PathBuf,
    /// The directory of the spool, which keeps the backlogs of live feeds.
    pub spool: PathBuf,
    /// Maximum size of the spool, in bytes. With 0, backlogs are kept only in memory.
    pub spool_limit: u64,
    /// The node's name.
    pub name: NodeName,
    /// The listen address of the HTTP API. Port 0 selects any free port.
    pub api: SocketAddr,
    /// The listen address for traffic between nodes. Port 0 selects any free port.
    pub peer: SocketAddr,
    /// The host that is advertised to other nodes and clients, or `None` to advertise the listen address.
    pub advertise: Option<String>,
    /// Peer addresses (`host:port`) of nodes of the cluster to join.
    pub join: Vec<String>,
    /// The number of new servers that must find each other before they bootstrap a cluster.
    pub bootstrap_expect: Option<usize>,
    /// How long to wait for an unresponsive address in `join` before bootstrapping a new cluster without that server.
    pub bootstrap_timeout: Duration,
    /// Whether the node's disk is deleted when the node shuts down.
    pub ephemeral: bool,
    /// Whether to bootstrap a new cluster from this server's copy of the store.
    pub force_new_cluster: bool,
    /// Whether the node keeps the store, runs flows, or both.
    pub role: Role,
    /// The storage backend for the cluster's state.
    pub store: StoreKind,
    /// The node's labels, which flows select with `placement.require`.
    pub labels: BTreeMap<String, String>,
    /// Maximum total weight of the flows on this node, or `None` for no limit.
    pub capacity: Option<u64>,
    /// Files or directories with flow documents to apply at startup.
    pub flows: Vec<String>,
    /// The URLs of directors, or of documents that list directors.
    pub directors: Vec<BaseUrl>,
    /// The source of the cluster's secret, if it has one.
    pub secret: Option<SecretSource>,
    /// TLS certificate files supplied by the operator.
    pub certificates: Option<CertificateFiles>,
    /// Whether other machines may connect without TLS and authentication.
    pub insecure: bool,
    /// The log filter, such as `info` or `tenure=debug`.
    pub log: String,
    /// The format of log lines.
    pub log_format: LogFormat,
    /// The flow labels that metrics are grouped by, if any.
    pub metric_labels: Option<MetricLabels>,
    /// Maximum number of flows that the node starts per second.
    pub starts_per_second: u32,
    /// The time from the start of a shutdown until the process has exited.
    pub shutdown_timeout: Duration,
    /// The timing of the session protocol, already validated by [`Timing::check`].
    pub timing: Timing,
    /// Commands that `exec` sources may run, by name.
    pub exec: BTreeMap<String, Vec<String>>,
    /// The receivers of messages about incidents, by name. A worker has none.
    pub notify: BTreeMap<String, NotifySettings>,
    /// Rate limits on new connections to upstreams, keyed by `host` or `host:port`.
    pub connection_limits: BTreeMap<String, Limit>,
    /// The environment variables and directories that flows and catalogs may read.
    pub flow_access: FlowAccess,
    /// The private networks in which rows and private upstreams may choose any host.
    pub reach: Vec<Network>,
    /// How long load is measured before busy nodes swap flows with less busy nodes. See [`Settings::swap_interval`].
    pub swap_interval: Duration,
    /// The settings for acting as a data plane in a dataspace (Data Plane Signaling). Workers ignore them.
    pub dps: DpsConfig,
    /// Problems that do not prevent startup, to be logged as warnings.
    pub warnings: Vec<String>,
}

/// The subset of a node's settings that a client on the same machine needs to call its API.
pub struct LocalApiConfig {
    /// The listen address of the HTTP API.
    pub api: SocketAddr,
    /// The source of the cluster's secret, if it has one.
    pub secret: Option<SecretSource>,
    /// Whether the API accepts callers without TLS and an API token.
    pub insecure: bool,
}

/// The subset of a server's settings that decides which assets its data plane accepts.
pub struct LocalDpsConfig {
    /// The `[dps]` section. Its secret path is not the real one.
    pub dps: DpsConfig,
    /// The environment variables and directories that flows may read.
    pub flow_access: FlowAccess,
    /// The ports of the API and of the traffic between nodes.
    pub node_ports: [u16; 2],
}

const DEFAULT_PEER_ADDRESS: SocketAddr = SocketAddr::new(IpAddr::V4(Ipv4Addr::LOCALHOST), 7071);

/// The default of `--bootstrap-timeout`. It is long, because bootstrapping while the old cluster is still alive would
/// create two clusters.
const BOOTSTRAP_TIMEOUT: Duration = Duration::from_secs(10 * 60);

/// The default of `--spool-limit`, and its lowest value other than 0.
const DEFAULT_SPOOL_BYTES: u64 = 1024 * 1024 * 1024;
const MIN_SPOOL_BYTES: u64 = 1024 * 1024;

/// Upper limit for `--starts-per-second`. Pacing has no effect beyond this rate.
const MAX_STARTS_PER_SECOND: u32 = 1_000_000;

/// The kind of process whose settings are validated. It determines the wording of errors.
#[derive(Clone, Copy)]
pub(crate) enum ProcessKind {
    Node,
    Director,
}

impl RawConfig {
    /// Fills in settings from the host's metadata (on Amazon ECS), validates them, and warns about an unsuitable data
    /// directory. From then on, flows cannot read the settings file.
    ///
    /// # Errors
    /// The same as for [`RawConfig::check`].
    pub fn on_this_host(mut self) -> Result<Config, Vec<String>> {
        node_files::protect_file(self.config.as_deref().unwrap_or(DEFAULT_SETTINGS_FILE.as_ref()));
        let unknown = ecs::complete(&mut self).err();
        let mut config = self.check()?;
        config.warnings.extend(unknown);
        if Disk::under(&config.data) == Disk::Network {
            config.warnings.push(format!(
                "data directory {} is on a network file system, which may lose acknowledged writes and may \
                 let two nodes use the same directory; use a local disk",
                config.data.display()
            ));
        }
        Ok(config)
    }

    /// Validates and returns only the settings that a local client needs, ignoring problems with the others.
    ///
    /// # Errors
    /// Returns the problems with those settings.
    pub fn local_api(self) -> Result<LocalApiConfig, Vec<String>> {
        let mut problems = Vec::new();
        let api = address("api", self.api.as_deref(), DEFAULT_API_ADDRESS, &mut problems);
        let secret = secret(self.secret, self.secret_file.as_deref(), &mut problems);
        let insecure = self.insecure.unwrap_or(false);
        if problems.is_empty() { Ok(LocalApiConfig { api, secret, insecure }) } else { Err(problems) }
    }

    /// Validates and returns only the settings that decide which assets the data plane accepts, without reading any
    /// secret. Returns `None` if there is no `[dps]` section.
    ///
    /// # Errors
    /// Returns the problems with those settings.
    pub fn local_dps(self) -> Result<Option<LocalDpsConfig>, Vec<String>> {
        if self.dps == RawDps::default() {
            return Ok(None);
        }
        let mut problems = Vec::new();
        let api = address("api", self.api.as_deref(), DEFAULT_API_ADDRESS, &mut problems);
        let peer = address("peer", self.peer.as_deref(), DEFAULT_PEER_ADDRESS, &mut problems);
        let dps = self.dps.with_sample_secrets().check(self.data_listen, self.tls_cert.is_some(), &mut problems);
        let (flow_access, node_ports) = (flow_access(self.flow_access), [api.port(), peer.port()]);
        if problems.is_empty() { Ok(Some(LocalDpsConfig { dps, flow_access, node_ports })) } else { Err(problems) }
    }

    /// Validates all settings.
    ///
    /// # Errors
    /// Returns all problems at once. Each one names the setting and says how to fix it.
    pub fn check(self) -> Result<Config, Vec<String>> {
        self.check_as(ProcessKind::Node, name::address_of_host)
    }

    /// Validates all settings. `host` supplies the address at which other machines reach this one.
    pub(crate) fn check_as(
        mut self,
        kind: ProcessKind,
        host: impl FnOnce() -> Option<IpAddr>,
    ) -> Result<Config, Vec<String>> {
        let (api_setting, risk, peers) = match kind {
            ProcessKind::Node => ("api", "control the cluster", "nodes"),
            ProcessKind::Director => ("listen", "redirect clients anywhere", "directors"),
        };
        let mut problems = Vec::new();
        let insecure = self.insecure.unwrap_or(false);
        let role = self.role.unwrap_or(Role::All);
        let password_file = self.store_password_file.as_deref().map(expand_tilde);
        let store = or_record_problem(
            StoreKind::parse(self.store.as_deref(), password_file),
            StoreKind::Embedded,
            &mut problems,
        );
        let secret = secret(self.secret.clone(), self.secret_file.as_deref(), &mut problems);
        let api = address(api_setting, self.api.as_deref(), DEFAULT_API_ADDRESS, &mut problems);
        let peer = address("peer", self.peer.as_deref(), DEFAULT_PEER_ADDRESS, &mut problems);
        for (setting, address) in [(api_setting, api), ("peer", peer)] {
            if !address.ip().is_loopback() && !insecure && secret.is_none() {
                problems.push(format!(
                    "{setting}: {address} is reachable from other machines, and anyone who can connect could \
                     {risk}. Give all {peers} the same secret in {VARIABLE} (generate one with \
                     `openssl rand -hex 32`), use a loopback address, or pass --insecure if the network \
                     itself is protected"
                ));
            }
        }
        let certificates = certificates([self.tls_cert.take(), self.tls_key.take(), self.tls_ca.take()], &mut problems);
        if certificates.is_some() && secret.is_none() {
            problems.push(format!(
                "tls-cert: API tokens are signed with the cluster's secret, so also give all {peers} the same \
                 secret in {VARIABLE}"
            ));
        }
        let name = match &self.name {
            Some(given) => NodeName::new(given).map_err(|e| format!("name: {e}")),
            None => Ok(name::from_host()),
        };
        let name = or_record_problem(name, name::from_host(), &mut problems);
        let timing = self.timing();
        problems.extend(timing.check().err().unwrap_or_default());
        let labels = labels(self.label.unwrap_or_default(), self.zone, &mut problems);
        let join = self.join.unwrap_or_default();
        problems.extend(join.iter().filter(|a| !is_host_port(a)).map(|a| format!("join: {a:?} is not host:port")));
        if role == Role::Worker && join.is_empty() && !store.discovers_servers() {
            problems
                .push("role: a worker has no store of its own; specify the cluster's servers with --join".to_owned());
        }
        if store.discovers_servers() {
            let given = [
                // With a database store, `--join` is an error only on a server. A worker may use it to avoid looking up
                // the servers in the database.
                ("join", role != Role::Worker && !join.is_empty()),
                ("bootstrap-expect", self.bootstrap_expect.is_some()),
                ("force-new-cluster", self.force_new_cluster),
            ];
            problems.extend(given.iter().filter(|(_, given)| *given).map(|(setting, _)| {
                format!(
                    "{setting}: not used with a database store, because servers find each other through the \
                     database; remove --{setting}"
                )
            }));
        }
        match self.bootstrap_expect {
            Some(_) if store.discovers_servers() => (),
            Some(0) => {
                problems.push("bootstrap-expect: must be at least 1; set it to the number of servers".to_owned())
            }
            Some(expect) if expect > 1 && join.is_empty() => problems.push(format!(
                "bootstrap-expect: {expect} servers cannot find each other without --join; give every server \
                 the same --join addresses"
            )),
            Some(_) | None => (),
        }
        if self.force_new_cluster && !store.discovers_servers() && (role == Role::Worker || store == StoreKind::Memory)
        {
            problems.push(
                "force-new-cluster: this node has no stored cluster state from which to bootstrap a new cluster"
                    .to_owned(),
            );
        }
        if role == Role::Worker && self.flows.as_ref().is_some_and(|flows| !flows.is_empty()) {
            problems.push(
                "flows: a worker cannot apply flows at startup; use `tenure apply`, or pass --flows to a server"
                    .to_owned(),
            );
        }
        if store == StoreKind::Memory && !join.is_empty() {
            problems.push(
                "store: the memory store supports only a single node; remove --join, or use the embedded store"
                    .to_owned(),
            );
        }
        if self.advertise.as_deref().is_some_and(|host| host.is_empty() || host.contains(['/', ' '])) {
            problems.push("advertise: expected a host name or an IP address, without a port".to_owned());
        }
        if self.advertise.is_none() && (api.ip().is_unspecified() || peer.ip().is_unspecified()) {
            self.advertise = host().map(|address| address.to_string());
            if self.advertise.is_none() {
                problems.push(
                    "advertise: the node listens on all interfaces, and this host's name does not resolve to \
                     an address that others can reach; set --advertise to this node's host name or IP address"
                        .to_owned(),
                );
            }
        }
        let starts_per_second = self.starts_per_second.unwrap_or(500);
        if !(1..=MAX_STARTS_PER_SECOND).contains(&starts_per_second) {
            problems.push(format!(
                "starts-per-second: {starts_per_second} is out of range; it must be 1 to {MAX_STARTS_PER_SECOND}"
            ));
        }
        if self.capacity == Some(0) {
            problems.push(
                "capacity: a node with capacity 0 could not run any flow; use --role server for a node without flows"
                    .to_owned(),
            );
        }
        let log = or_record_problem(log_filter(self.log), String::new(), &mut problems);
        let directors = self.directors.iter().flatten().map(|url| BaseUrl::new(url)).collect::<Result<_, _>>();
        let directors =
            or_record_problem(directors.map_err(|why| format!("directors: {why}")), Vec::new(), &mut problems);
        let metric_labels = MetricLabels::new(self.metric_labels.as_deref().unwrap_or(&[]), self.metric_label_limit);
        let metric_labels = or_record_problem(metric_labels.map_err(|error| error.0), None, &mut problems);
        let swap_interval = self.trade_every.map_or(Settings::default().swap_interval, |span| span.0);
        if swap_interval < Duration::from_secs(2) {
            problems.push(
                "trade-every: must be at least 2s, because load cannot be measured over a shorter time".to_owned(),
            );
        }
        let (dps, data_listen) =
            if role == Role::Worker { (RawDps::default(), None) } else { (self.dps, self.data_listen) };
        let dps = dps.check(data_listen, certificates.is_some(), &mut problems);
        let spool_limit = spool_limit(self.spool_limit, &mut problems);
        let shutdown_timeout = shutdown_timeout(self.shutdown_timeout, &mut problems);
        let exec = commands(self.exec, &mut problems);
        let notify = if role == Role::Worker { BTreeMap::new() } else { self.notify };
        notify::check(&notify, &mut problems);
        if !problems.is_empty() {
            return Err(problems);
        }
        let data = self.data.map_or_else(|| PathBuf::from(DEFAULT_DATA_DIR), |data| expand_tilde(&data));
        Ok(Config {
            spool: self.spool.map_or_else(|| data.join("spool"), |spool| expand_tilde(&spool)),
            spool_limit,
            data,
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
                .map(|path| expand_tilde(path.as_ref()).display().to_string())
                .collect(),
            directors,
            secret,
            certificates,
            insecure,
            log,
            log_format: self.log_format.unwrap_or_default(),
            metric_labels,
            starts_per_second,
            shutdown_timeout,
            timing,
            exec,
            dps,
            swap_interval,
            notify,
            connection_limits: self.connection_limits,
            flow_access: flow_access(self.flow_access),
            reach: self.reach.unwrap_or_default(),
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
        // Set the session validity period (`valid`) first, because the default RPC timeout depends on it.
        timing.valid = or(self.session_valid, timing.default_valid());
        timing.rpc_timeout = or(self.rpc_timeout, timing.default_rpc_timeout());
        timing
    }
}

impl Config {
    /// Returns the `host:port` to advertise for a socket that is bound to `bound`.
    pub fn advertised_address(&self, bound: SocketAddr) -> String {
        match &self.advertise {
            Some(host) if host.contains(':') => format!("[{host}]:{}", bound.port()),
            Some(host) => format!("{host}:{}", bound.port()),
            None => bound.to_string(),
        }
    }

    /// Returns the host names and addresses under which clients may call the node's API.
    pub fn names(&self) -> Vec<String> {
        let own = (!self.api.ip().is_unspecified()).then(|| self.api.ip().to_string());
        let known = self.advertise.iter().cloned().chain(own);
        known.chain([rustix::system::uname().nodename().to_string_lossy().into_owned()]).collect()
    }

    /// Whether the API requires TLS and an API token.
    pub fn is_protected(&self) -> bool {
        self.secret.is_some() && !self.api_is_loopback() && !self.insecure
    }

    /// Returns the URL to advertise to clients for an API that is bound to `bound`.
    ///
    /// # Errors
    /// Fails if the advertised host is not valid in a URL.
    pub fn url(&self, bound: SocketAddr) -> Result<BaseUrl, StartError> {
        let scheme = if self.is_protected() { "https" } else { "http" };
        BaseUrl::new(&format!("{scheme}://{}", self.advertised_address(bound)))
            .map_err(|why| StartError(format!("advertise: {why}")))
    }

    /// Whether the API is reachable only from this machine.
    pub fn api_is_loopback(&self) -> bool {
        self.api.ip().is_loopback()
    }
}

/// Returns the value, or records the problem and returns a fallback, so that validation can continue and report all
/// problems at once.
fn or_record_problem<T>(value: Result<T, String>, fallback: T, problems: &mut Vec<String>) -> T {
    value.unwrap_or_else(|problem| {
        problems.push(problem);
        fallback
    })
}

/// Returns the source of the cluster's secret, after checking that the secret is valid.
pub(crate) fn secret(
    given: Option<Result<Secrets, ClusterSecretError>>,
    file: Option<&Path>,
    problems: &mut Vec<String>,
) -> Option<SecretSource> {
    let source = match (given, file) {
        (None, None) => return None,
        (Some(_), Some(_)) => Err(format!("secret-file: {VARIABLE} is also set; use only one of them")),
        (Some(given), None) => given.map(SecretSource::Variable).map_err(|why| format!("{VARIABLE}: {why}")),
        (None, Some(file)) => {
            let source = SecretSource::File(expand_tilde(file));
            source.read().map(|_| source).map_err(|why| format!("secret-file: {why}"))
        }
    };
    source.map_err(|problem| problems.push(problem)).ok()
}

pub(crate) fn certificates(
    [cert, key, ca]: [Option<PathBuf>; 3],
    problems: &mut Vec<String>,
) -> Option<CertificateFiles> {
    match (cert, key) {
        (Some(cert), Some(key)) => Some(CertificateFiles {
            cert: expand_tilde(&cert),
            key: expand_tilde(&key),
            ca: ca.map(|ca| expand_tilde(&ca)),
        }),
        (None, None) if ca.is_none() => None,
        (_, _) => {
            problems.push(
                "tls-cert: both a certificate and its key are required; pass --tls-cert and --tls-key".to_owned(),
            );
            None
        }
    }
}

/// Expands a leading `~` to the home directory. A shell does this for flags, but not for values in a file or an
/// environment variable.
fn expand_tilde(path: &Path) -> PathBuf {
    match (path.strip_prefix("~"), std::env::var_os("HOME")) {
        (Ok(below), Some(home)) => Path::new(&home).join(below),
        _ => path.to_owned(),
    }
}

fn flow_access(FlowAccess { env, directories }: FlowAccess) -> FlowAccess {
    FlowAccess { env, directories: directories.map(|all| all.iter().map(|dir| expand_tilde(dir)).collect()) }
}

fn spool_limit(given: Option<ByteSize>, problems: &mut Vec<String>) -> u64 {
    let limit = given.map_or(DEFAULT_SPOOL_BYTES, |size| size.0);
    if (1..MIN_SPOOL_BYTES).contains(&limit) {
        problems.push(format!(
            "spool-limit: {limit} bytes is too small; use at least 1MiB, or 0 to keep backlogs only in memory"
        ));
    }
    limit
}

fn labels(given: Vec<String>, zone: Option<String>, problems: &mut Vec<String>) -> BTreeMap<String, String> {
    let mut labels = BTreeMap::from_iter(zone.filter(|zone| !zone.is_empty()).map(|zone| ("zone".to_owned(), zone)));
    for label in given {
        match label.split_once('=').map(|(key, value)| (key.trim(), value.trim())) {
            Some((key, value)) if !key.is_empty() => drop(labels.insert(key.to_owned(), value.to_owned())),
            _ => problems.push(format!("label: {label:?} is not {LABEL_SYNTAX}")),
        }
    }
    labels
}

fn shutdown_timeout(given: Option<Span>, problems: &mut Vec<String>) -> Duration {
    let timeout = given.map_or(DEFAULT_SHUTDOWN_TIMEOUT, |span| span.0);
    if !(MIN_SHUTDOWN_TIMEOUT..=MAX_SHUTDOWN_TIMEOUT).contains(&timeout) {
        problems.push(format!(
            "shutdown-timeout: {timeout:?} is out of range; it must be {MIN_SHUTDOWN_TIMEOUT:?} to {MAX_SHUTDOWN_TIMEOUT:?}"
        ));
    }
    timeout
}

fn commands(given: BTreeMap<String, RawExec>, problems: &mut Vec<String>) -> BTreeMap<String, Vec<String>> {
    for (name, _) in given.iter().filter(|(_, exec)| exec.command.first().is_none_or(String::is_empty)) {
        problems.push(format!("exec.{name}: command is empty; specify the program and its arguments"));
    }
    given.into_iter().map(|(name, exec)| (name, exec.command)).collect()
}

fn is_host_port(address: &str) -> bool {
    address.rsplit_once(':').is_some_and(|(host, port)| !host.is_empty() && port.parse::<u16>().is_ok_and(|p| p > 0))
}
