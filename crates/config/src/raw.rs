//! A node's settings before validation, as given by flags, environment variables or `tenure.toml`.

use std::{collections::BTreeMap, env::VarError, io, path::PathBuf};

use clap::Args;
use serde::{Deserialize, Deserializer};
use tenure_document::flow::spec::Span;
use tenure_flow_rules::upstream::Limit;
use tenure_identity::secret::{ClusterSecretError, Secrets, VARIABLE};
use tenure_system::{access::FlowAccess, bounded, encoding, secret};

use crate::{ByteSize, LogFormat, Network, RawDps, Role, file};

/// The syntax of a label on the command line.
pub(crate) const LABEL_SYNTAX: &str = "K=V";

/// The settings file that is read by default, if it exists.
pub(crate) const DEFAULT_SETTINGS_FILE: &str = "tenure.toml";

/// A node's settings before validation, from flags and environment variables or from the settings file.
#[derive(Args, Deserialize, Clone, PartialEq, Debug, Default)]
#[serde(default, deny_unknown_fields, rename_all = "kebab-case")]
pub struct RawConfig {
    /// The settings file, or env:NAME for an environment variable with its contents. Flags and environment variables
    /// take precedence over the file [default: tenure.toml, if it exists].
    #[arg(long, env = "TENURE_CONFIG", value_name = "FILE")]
    #[serde(skip)]
    pub config: Option<PathBuf>,
    /// The node's data directory. Use a local disk, and a separate directory for each node [default: ./tenure-data].
    #[arg(long, env = "TENURE_DATA", value_name = "DIR")]
    pub data: Option<PathBuf>,
    /// The directory for backlogs. A streaming feed's records wait here while the sink is unavailable. Use a
    /// separate directory for each node [default: spool in the data directory].
    #[arg(long, env = "TENURE_SPOOL", value_name = "DIR")]
    pub spool: Option<PathBuf>,
    /// Maximum size of the spool, such as 500MB or 20GiB. At least 1MiB, or 0 to keep waiting records only in memory
    /// [default: 1GiB].
    #[arg(long, env = "TENURE_SPOOL_LIMIT", value_name = "SIZE")]
    pub spool_limit: Option<ByteSize>,
    /// The node's name. It must be unique in the cluster, and should stay the same across restarts [default: derived
    /// from the host name].
    #[arg(long, env = "TENURE_NAME")]
    pub name: Option<String>,
    /// The listen address of the HTTP API and the dashboard [default: 127.0.0.1:7070].
    #[arg(long, env = "TENURE_API", value_name = "ADDR")]
    pub api: Option<String>,
    /// The listen address of a server's data port, which serves /data/FLOW but not the API. Expose this port to senders
    /// outside your network. It uses HTTPS only with --tls-cert. The same setting as `data` in `[dps]`.
    #[arg(long, env = "TENURE_DATA_LISTEN", value_name = "ADDR")]
    pub data_listen: Option<String>,
    /// The listen address for traffic between nodes [default: 127.0.0.1:7071].
    #[arg(long, env = "TENURE_PEER", value_name = "ADDR")]
    pub peer: Option<String>,
    /// The host name or IP address, without a port, at which other nodes and clients reach this node. A node that
    /// listens on 0.0.0.0 defaults to the address that its host name resolves to [default: the listen address].
    #[arg(long, env = "TENURE_ADVERTISE", value_name = "HOST")]
    pub advertise: Option<String>,
    /// The peer addresses (host:port) of nodes in the cluster to join. Can be repeated. With the embedded store, a new
    /// node without this setting bootstraps its own cluster.
    #[arg(long, env = "TENURE_JOIN", value_name = "ADDR", num_args = 1.., value_delimiter = ',')]
    pub join: Option<Vec<String>>,
    /// Bootstrap a new cluster once this many new servers have found each other. Start all of them with the same --join
    /// addresses.
    #[arg(long, env = "TENURE_BOOTSTRAP_EXPECT", value_name = "N")]
    pub bootstrap_expect: Option<usize>,
    /// How long a --join address must be unresponsive before a new cluster is bootstrapped without it [default: 10m].
    #[arg(long, env = "TENURE_BOOTSTRAP_TIMEOUT", value_name = "SPAN")]
    pub bootstrap_timeout: Option<Span>,
    /// Declare that the node's disk is deleted when the node stops, so that it leaves the cluster permanently on
    /// shutdown. Detected automatically on Amazon ECS [default: false].
    #[arg(long, env = "TENURE_EPHEMERAL", num_args = 0..=1, default_missing_value = "true", value_name = "BOOL")]
    pub ephemeral: Option<bool>,
    /// Bootstrap a new cluster from this server's copy of the store. Use this only for disaster recovery, when a
    /// majority of the servers (such as two of three) and their disks are permanently lost. The server refuses if
    /// another server reports that the cluster is alive, or has a different secret.
    #[arg(long)]
    #[serde(skip)]
    pub force_new_cluster: bool,
    /// Whether the node keeps the store, runs flows, or does both [default: all].
    #[arg(long, env = "TENURE_ROLE")]
    pub role: Option<Role>,
    /// Where the cluster's state is stored. `embedded` replicates it between the servers' data directories. `memory`
    /// keeps it on a single node, and loses it on exit. To use a database that all nodes can reach, give
    /// postgres://USER@HOST/DATABASE or dynamodb://TABLE [default: embedded].
    #[arg(long, env = "TENURE_STORE", hide_env_values = true)]
    pub store: Option<String>,
    /// A file that contains the password of a PostgreSQL store. It is read at each login, so the password can be
    /// rotated without a restart. A byte order mark and final line breaks are ignored, but spaces are not. The store's
    /// URL must have no password.
    #[arg(long, env = "TENURE_STORE_PASSWORD_FILE", value_name = "FILE")]
    pub store_password_file: Option<PathBuf>,
    /// A label for this node, such as zone=eu, which flows can select with `placement.require`. Can be repeated.
    #[arg(long, env = "TENURE_LABEL", value_name = LABEL_SYNTAX, num_args = 1.., value_delimiter = ',')]
    #[serde(deserialize_with = "labels")]
    pub label: Option<Vec<String>>,
    /// The node's availability zone. It becomes the label `zone`, unless it is empty or --label sets that label.
    #[arg(long, env = "TENURE_ZONE", value_name = "NAME")]
    pub zone: Option<String>,
    /// Maximum total weight of the flows on this node. A flow has weight 1 unless it sets `placement.weight` [default:
    /// no limit].
    #[arg(long, env = "TENURE_CAPACITY", value_name = "WEIGHT")]
    pub capacity: Option<u64>,
    /// Files or directories with flow and catalog documents to apply at startup. Not available on workers.
    #[arg(long, env = "TENURE_FLOWS", value_name = "FILE", num_args = 1.., value_delimiter = ',')]
    pub flows: Option<Vec<String>>,
    /// The URLs of directors to which this node advertises its flows. If a URL has a path, the node fetches a list of
    /// directors from it.
    #[arg(long, env = "TENURE_DIRECTORS", value_name = "URL", num_args = 1.., value_delimiter = ',')]
    pub directors: Option<Vec<String>>,
    /// A file that contains the secret shared by all nodes of the cluster. Alternatively, set TENURE_SECRET. Unless
    /// --insecure is set, a secret is required to listen on an address other than loopback.
    #[arg(long, env = "TENURE_SECRET_FILE", value_name = "FILE")]
    pub secret_file: Option<PathBuf>,
    /// The cluster's secret from the `TENURE_SECRET` environment variable, or the error from parsing it.
    #[arg(skip)]
    #[serde(skip)]
    pub secret: Option<Result<Secrets, ClusterSecretError>>,
    /// The TLS certificate (PEM) that the API presents, for example one that browsers trust [default: a certificate
    /// derived from the cluster's secret].
    #[arg(long, env = "TENURE_TLS_CERT", value_name = "FILE")]
    pub tls_cert: Option<PathBuf>,
    /// The private key (PEM) for --tls-cert.
    #[arg(long, env = "TENURE_TLS_KEY", value_name = "FILE")]
    pub tls_key: Option<PathBuf>,
    /// A CA certificate (PEM) for traffic between nodes. If set, nodes also present --tls-cert to each other. They
    /// accept any certificate that this CA has signed for the name peer.tenure.
    #[arg(long, env = "TENURE_TLS_CA", value_name = "FILE")]
    pub tls_ca: Option<PathBuf>,
    /// Allow the node to run without TLS or authentication, even if other machines can reach it. Use this only on a
    /// protected network [default: false].
    #[arg(long, env = "TENURE_INSECURE", num_args = 0..=1, default_missing_value = "true", value_name = "BOOL")]
    pub insecure: Option<bool>,
    /// The log filter, such as warn or tenure=debug [default: info,openraft=off].
    #[arg(long, env = "TENURE_LOG", value_name = "FILTER")]
    pub log: Option<String>,
    /// The format of log lines [default: text].
    #[arg(long, env = "TENURE_LOG_FORMAT", value_name = "FORMAT")]
    pub log_format: Option<LogFormat>,
    /// Private networks, such as 10.8.0.0/16 for a VPN, in which a catalog's row may choose any host. A private
    /// upstream may also redirect to them. Use the same value on every node.
    #[arg(long, env = "TENURE_REACH", value_name = "NETWORK", num_args = 1.., value_delimiter = ',')]
    pub reach: Option<Vec<Network>>,
    /// The names of flow labels, such as customer. /metrics then also counts flows, records and stale feeds for each
    /// value of these labels. Use the same value on every node.
    #[arg(long, env = "TENURE_METRIC_LABELS", value_name = "NAME", num_args = 1.., value_delimiter = ',')]
    pub metric_labels: Option<Vec<String>>,
    /// Each combination of --metric-labels values gets its own series, up to this limit (1 to 100000). Flows with any
    /// further combination are counted together, with the label overflow="true" [default: 1000].
    #[arg(long, env = "TENURE_METRIC_LABEL_LIMIT", value_name = "N")]
    pub metric_label_limit: Option<usize>,
    /// Maximum number of flows that this node starts per second, from 1 to 1000000 [default: 500].
    #[arg(long, env = "TENURE_STARTS_PER_SECOND", value_name = "N")]
    pub starts_per_second: Option<u32>,
    /// The time after SIGTERM by which the process has exited, from 5s to 1h. The node uses it only while flows or
    /// backlogs are waiting for other nodes. Set it a few seconds below the platform's stop timeout [default: 25s].
    #[arg(long, env = "TENURE_SHUTDOWN_TIMEOUT", value_name = "SPAN")]
    pub shutdown_timeout: Option<Span>,
    /// How long a node's lease lasts without a renewal. After this time, the flows of an unresponsive node move to
    /// other nodes [default: 5s].
    #[arg(long, env = "TENURE_SESSION_TTL", value_name = "SPAN", help_heading = "Timing")]
    pub session_ttl: Option<Span>,
    /// How long load is measured before high-traffic flows are swapped off busy nodes. At least 2s; lower it only for
    /// testing [default: 5m].
    #[arg(long, env = "TENURE_TRADE_EVERY", value_name = "SPAN", help_heading = "Timing")]
    pub trade_every: Option<Span>,
    /// How long a node considers its lease valid. The time is counted from when the node sent its last successful
    /// renewal. When the time runs out, the node stops its strict flows. If --session-ttl is above 5s, the default
    /// increases, up to 70% of --session-ttl [default: 3500ms].
    #[arg(long, env = "TENURE_SESSION_VALID", value_name = "SPAN", help_heading = "Timing")]
    pub session_valid: Option<Span>,
    /// The interval at which a node renews its lease [default: 1s].
    #[arg(long, env = "TENURE_RENEW", value_name = "SPAN", help_heading = "Timing")]
    pub renew: Option<Span>,
    /// The timeout for one request to the store. If --session-ttl is above 5s, the default increases, up to 16% of
    /// --session-ttl [default: 800ms].
    #[arg(long, env = "TENURE_RPC_TIMEOUT", value_name = "SPAN", help_heading = "Timing")]
    pub rpc_timeout: Option<Span>,
    /// The time that a node is allowed for stopping a strict flow. A strict flow must stop before the node's lease
    /// expires [default: 1s].
    #[arg(long, env = "TENURE_STOP_BUDGET", value_name = "SPAN", help_heading = "Timing")]
    pub stop_budget: Option<Span>,
    /// The interval between Raft heartbeats from the embedded store's leader [default: 60ms].
    #[arg(long, env = "TENURE_HEARTBEAT", value_name = "SPAN", help_heading = "Timing")]
    pub heartbeat: Option<Span>,
    /// The minimum Raft election timeout of the embedded store [default: 300ms].
    #[arg(long, env = "TENURE_ELECTION_MIN", value_name = "SPAN", help_heading = "Timing")]
    pub election_min: Option<Span>,
    /// The maximum Raft election timeout of the embedded store [default: 600ms].
    #[arg(long, env = "TENURE_ELECTION_MAX", value_name = "SPAN", help_heading = "Timing")]
    pub election_max: Option<Span>,
    /// The commands that `exec` sources may run. Set only in the settings file, as `[exec.NAME]`.
    #[arg(skip)]
    pub exec: BTreeMap<String, RawExec>,
    /// The webhooks that receive messages about incidents. Set only in the settings file, as `[notify.NAME]`.
    #[arg(skip)]
    pub notify: BTreeMap<String, crate::NotifySettings>,
    /// Rate limits on new connections to upstream hosts. Set only in the settings file, as `[connection-limits]`.
    #[arg(skip)]
    pub connection_limits: BTreeMap<String, Limit>,
    /// The environment variables and directories that flows may read. Set only in the settings file, as
    /// `[flow-access]`.
    #[arg(skip)]
    pub flow_access: FlowAccess,
    /// The data plane that dataspace control planes call. Set only in the settings file, as `[dps]`.
    #[arg(skip)]
    pub dps: RawDps,
}

/// Maximum size of `tenure.toml`.
const MAX_FILE_BYTES: usize = 4 * 1024 * 1024;

/// A command that the operator allows `exec` sources to run.
#[derive(Deserialize, Clone, PartialEq, Eq, Debug)]
#[serde(deny_unknown_fields)]
pub struct RawExec {
    /// The program and its arguments. The program is run directly, without a shell.
    pub command: Vec<String>,
}

impl RawConfig {
    /// Adds the settings from the settings file, and the secret from the environment, to those from flags.
    ///
    /// # Errors
    /// Returns the problems with the file, each prefixed with `file:line:column`.
    pub fn with_file(mut self) -> Result<RawConfig, Vec<String>> {
        self = self.with_secret();
        let named = self.config.clone();
        let path = named.clone().unwrap_or_else(|| PathBuf::from(DEFAULT_SETTINGS_FILE));
        let name = path.display().to_string();
        let read = match secret::variable_for_file(&name) {
            Some(variable) => secret::resolve(&variable).map_err(|reason| io::Error::other(reason.detail)),
            None => bounded::read_file(&path, MAX_FILE_BYTES).and_then(|bytes| {
                let text = encoding::text_of(&bytes).map(String::from);
                text.ok_or_else(|| io::Error::other("the file is not UTF-8 text"))
            }),
        };
        match read {
            Ok(text) => Ok(self.or(RawConfig::from_text(&name, &text)?)),
            Err(error) if named.is_none() && error.kind() == io::ErrorKind::NotFound => Ok(self),
            // Do not quote settings that were given instead of a path, because they may contain a password.
            Err(_) if name.contains(['\n', '=']) => Err(vec![
                "config: cannot read the settings file, whose path looks like settings; put the settings in an \
                 environment variable, and write env:NAME instead of the path"
                    .to_owned(),
            ]),
            Err(error) => Err(vec![format!("{name}: {error}")]),
        }
    }

    pub(crate) fn with_secret(mut self) -> RawConfig {
        self.secret = match std::env::var(VARIABLE) {
            Ok(text) if text.trim().is_empty() => None,
            Ok(text) => Some(Secrets::parse(&text)),
            Err(VarError::NotUnicode(_)) => Some(Err(ClusterSecretError::NotUtf8)),
            Err(VarError::NotPresent) => None,
        };
        self
    }

    /// Parses the text of a `tenure.toml`. `name` identifies the file in error messages.
    ///
    /// # Errors
    /// Returns the problems with the text, each prefixed with `name:line:column`.
    pub fn from_text(name: &str, text: &str) -> Result<RawConfig, Vec<String>> {
        file::read(name, text)
    }

    pub(crate) fn or(self, file: RawConfig) -> RawConfig {
        RawConfig {
            config: self.config,
            data: self.data.or(file.data),
            spool: self.spool.or(file.spool),
            spool_limit: self.spool_limit.or(file.spool_limit),
            name: self.name.or(file.name),
            api: self.api.or(file.api),
            data_listen: self.data_listen.or(file.data_listen),
            peer: self.peer.or(file.peer),
            advertise: self.advertise.or(file.advertise),
            join: self.join.or(file.join),
            bootstrap_expect: self.bootstrap_expect.or(file.bootstrap_expect),
            bootstrap_timeout: self.bootstrap_timeout.or(file.bootstrap_timeout),
            ephemeral: self.ephemeral.or(file.ephemeral),
            force_new_cluster: self.force_new_cluster,
            role: self.role.or(file.role),
            store: self.store.or(file.store),
            store_password_file: self.store_password_file.or(file.store_password_file),
            label: self.label.or(file.label),
            zone: self.zone.or(file.zone),
            capacity: self.capacity.or(file.capacity),
            flows: self.flows.or(file.flows),
            directors: self.directors.or(file.directors),
            secret_file: self.secret_file.or(file.secret_file),
            secret: self.secret,
            tls_cert: self.tls_cert.or(file.tls_cert),
            tls_key: self.tls_key.or(file.tls_key),
            tls_ca: self.tls_ca.or(file.tls_ca),
            insecure: self.insecure.or(file.insecure),
            log: self.log.or(file.log),
            log_format: self.log_format.or(file.log_format),
            reach: self.reach.or(file.reach),
            metric_labels: self.metric_labels.or(file.metric_labels),
            metric_label_limit: self.metric_label_limit.or(file.metric_label_limit),
            starts_per_second: self.starts_per_second.or(file.starts_per_second),
            shutdown_timeout: self.shutdown_timeout.or(file.shutdown_timeout),
            session_ttl: self.session_ttl.or(file.session_ttl),
            trade_every: self.trade_every.or(file.trade_every),
            session_valid: self.session_valid.or(file.session_valid),
            renew: self.renew.or(file.renew),
            rpc_timeout: self.rpc_timeout.or(file.rpc_timeout),
            stop_budget: self.stop_budget.or(file.stop_budget),
            heartbeat: self.heartbeat.or(file.heartbeat),
            election_min: self.election_min.or(file.election_min),
            election_max: self.election_max.or(file.election_max),
            dps: file.dps,
            exec: file.exec,
            notify: file.notify,
            flow_access: file.flow_access,
            connection_limits: file.connection_limits,
        }
    }
}

/// Deserialises labels from either a table, `{ zone = "eu" }`, or a list, `["zone=eu"]`.
pub(crate) fn labels<'de, D: Deserializer<'de>>(deserializer: D) -> Result<Option<Vec<String>>, D::Error> {
    #[derive(Deserialize)]
    #[serde(untagged, expecting = "labels must be a table such as { zone = \"eu\" }, or a list such as [\"zone=eu\"]")]
    enum Labels {
        List(Vec<String>),
        Table(BTreeMap<String, String>),
    }
    Ok(Some(match Labels::deserialize(deserializer)? {
        Labels::List(list) => list,
        Labels::Table(table) => table.into_iter().map(|(key, value)| format!("{key}={value}")).collect(),
    }))
}
