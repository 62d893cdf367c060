//! Settings as they are given: by flags, by variables, by the file.

use std::{collections::BTreeMap, env::VarError, path::PathBuf};

use clap::Args;
use serde::Deserialize;
use tenure_connect::{access::FlowAccess, bounded, encoding};
use tenure_core::{flow::spec::Span, upstream::Limit};

use super::{LogFormat, RawDps, Role, file};
use crate::identity::secret::{Secrets, VARIABLE};

/// A label as it is given on the command line.
pub(super) const LABEL: &str = "K=V";

/// The file that is read if it is there and no other is named.
const FILE: &str = "tenure.toml";

/// What was given, by flags and variables or by the file; nothing is checked yet.
#[derive(Args, Deserialize, Clone, PartialEq, Debug, Default)]
#[serde(default, deny_unknown_fields, rename_all = "kebab-case")]
pub struct RawConfig {
    /// Read settings from this file; flags and variables go before it [default: tenure.toml, if it is there].
    #[arg(long, env = "TENURE_CONFIG", value_name = "FILE")]
    #[serde(skip)]
    pub config: Option<PathBuf>,
    /// Keep this node's data here [default: ./tenure-data].
    #[arg(long, env = "TENURE_DATA", value_name = "DIR")]
    pub data: Option<PathBuf>,
    /// This node's name in the cluster [default: from the host's name].
    #[arg(long, env = "TENURE_NAME")]
    pub name: Option<String>,
    /// Answer the HTTP API here [default: 127.0.0.1:7070].
    #[arg(long, env = "TENURE_API", value_name = "ADDR")]
    pub api: Option<String>,
    /// Talk to other nodes here [default: 127.0.0.1:7071].
    #[arg(long, env = "TENURE_PEER", value_name = "ADDR")]
    pub peer: Option<String>,
    /// The host under which others reach this node [default: the address it binds to; for 0.0.0.0, what the host's name
    /// leads to].
    #[arg(long, env = "TENURE_ADVERTISE", value_name = "HOST")]
    pub advertise: Option<String>,
    /// Peer addresses of nodes of the cluster to join; may be given several times.
    #[arg(long, env = "TENURE_JOIN", value_name = "ADDR", num_args = 1.., value_delimiter = ',')]
    pub join: Option<Vec<String>>,
    /// Found a cluster when so many fresh servers see each other, all started with the same --join.
    #[arg(long, env = "TENURE_BOOTSTRAP_EXPECT", value_name = "N")]
    pub bootstrap_expect: Option<usize>,
    /// How long an address behind --join must be silent before a new cluster is bootstrapped without it [default: 10m].
    #[arg(long, env = "TENURE_BOOTSTRAP_TIMEOUT", value_name = "SPAN")]
    pub bootstrap_timeout: Option<Span>,
    /// This node's disk ends with it: when it is told to end, it leaves the cluster for ever [default: false].
    #[arg(long, env = "TENURE_EPHEMERAL", num_args = 0..=1, default_missing_value = "true", value_name = "BOOL")]
    pub ephemeral: Option<bool>,
    /// Two of three servers are lost for good, disks and all: found a new cluster from what this one has.
    #[arg(long)]
    #[serde(skip)]
    pub force_new_cluster: bool,
    /// What this node does [default: all].
    #[arg(long, env = "TENURE_ROLE")]
    pub role: Option<Role>,
    /// Where the cluster keeps its truth: embedded, memory, or a database that all nodes reach: postgres://USER@HOST/DATABASE or dynamodb://TABLE [default: embedded].
    #[arg(long, env = "TENURE_STORE", hide_env_values = true)]
    pub store: Option<String>,
    /// Read the password of a PostgreSQL store from this file at each login, so that it can be rotated without a restart.
    #[arg(long, env = "TENURE_STORE_PASSWORD_FILE", value_name = "FILE")]
    pub store_password_file: Option<PathBuf>,
    /// A label of this node, for `placement.require`; may be given several times.
    #[arg(long, env = "TENURE_LABEL", value_name = LABEL, num_args = 1.., value_delimiter = ',')]
    #[serde(deserialize_with = "file::labels")]
    pub label: Option<Vec<String>>,
    /// The most weight this node takes [default: no limit].
    #[arg(long, env = "TENURE_CAPACITY", value_name = "WEIGHT")]
    pub capacity: Option<u64>,
    /// Apply these flow documents at start (files or directories).
    #[arg(long, env = "TENURE_FLOWS", value_name = "FILE", num_args = 1.., value_delimiter = ',')]
    pub flows: Option<Vec<String>>,
    /// Tell these directors which flows run here; a URL with a path is a document that lists some.
    #[arg(long, env = "TENURE_DIRECTORS", value_name = "URL", num_args = 1.., value_delimiter = ',')]
    pub directors: Option<Vec<String>>,
    /// Read the secret that all nodes of the cluster share from this file; or give it in TENURE_SECRET.
    #[arg(long, env = "TENURE_SECRET_FILE", value_name = "FILE")]
    pub secret_file: Option<PathBuf>,
    /// The same from the environment.
    #[arg(skip)]
    #[serde(skip)]
    pub secret: Option<Result<Secrets, String>>,
    /// Show this certificate (PEM) on the API, for browsers [default: one that follows from the secret].
    #[arg(long, env = "TENURE_TLS_CERT", value_name = "FILE")]
    pub tls_cert: Option<PathBuf>,
    /// Its key.
    #[arg(long, env = "TENURE_TLS_KEY", value_name = "FILE")]
    pub tls_key: Option<PathBuf>,
    /// Nodes show each other --tls-cert, too, and take what this authority signed for the name peer.tenure.
    #[arg(long, env = "TENURE_TLS_CA", value_name = "FILE")]
    pub tls_ca: Option<PathBuf>,
    /// Allow addresses that other machines can reach, without any protection.
    #[arg(long, env = "TENURE_INSECURE", num_args = 0..=1, default_missing_value = "true", value_name = "BOOL")]
    pub insecure: Option<bool>,
    /// Which log lines are written, such as warn or tenure=debug [default: info].
    #[arg(long, env = "TENURE_LOG", value_name = "FILTER")]
    pub log: Option<String>,
    /// How log lines are written [default: text].
    #[arg(long, env = "TENURE_LOG_FORMAT", value_name = "FORMAT")]
    pub log_format: Option<LogFormat>,
    /// How many flows this node starts per second [default: 500].
    #[arg(long, env = "TENURE_STARTS_PER_SECOND", value_name = "N")]
    pub starts_per_second: Option<u32>,
    /// How long the cluster waits for a silent node before its flows go elsewhere [default: 5s].
    #[arg(long, env = "TENURE_SESSION_TTL", value_name = "SPAN", help_heading = "Timing")]
    pub session_ttl: Option<Span>,
    /// How long nodes are measured before busy ones trade flows; for trying it out [default: 5m].
    #[arg(long, env = "TENURE_TRADE_EVERY", value_name = "SPAN", help_heading = "Timing")]
    pub trade_every: Option<Span>,
    /// How long a node trusts its last confirmed renewal, counted from its send [default: 3500ms, or up to 0.7 of a
    /// longer --session-ttl].
    #[arg(long, env = "TENURE_SESSION_VALID", value_name = "SPAN", help_heading = "Timing")]
    pub session_valid: Option<Span>,
    /// How often a node renews its session [default: 1s].
    #[arg(long, env = "TENURE_RENEW", value_name = "SPAN", help_heading = "Timing")]
    pub renew: Option<Span>,
    /// How long one call to the store may take [default: 800ms, or up to 0.16 of a longer --session-ttl].
    #[arg(long, env = "TENURE_RPC_TIMEOUT", value_name = "SPAN", help_heading = "Timing")]
    pub rpc_timeout: Option<Span>,
    /// How long a node may take to stop a flow that must not outlive its session [default: 1s].
    #[arg(long, env = "TENURE_STOP_BUDGET", value_name = "SPAN", help_heading = "Timing")]
    pub stop_budget: Option<Span>,
    /// How often the embedded store's leader says that it lives [default: 60ms].
    #[arg(long, env = "TENURE_HEARTBEAT", value_name = "SPAN", help_heading = "Timing")]
    pub heartbeat: Option<Span>,
    /// The embedded store's shortest election timeout [default: 300ms].
    #[arg(long, env = "TENURE_ELECTION_MIN", value_name = "SPAN", help_heading = "Timing")]
    pub election_min: Option<Span>,
    /// The embedded store's longest election timeout [default: 600ms].
    #[arg(long, env = "TENURE_ELECTION_MAX", value_name = "SPAN", help_heading = "Timing")]
    pub election_max: Option<Span>,
    /// Commands that `exec` sources may run; in the file only: `[exec.NAME]`.
    #[arg(skip)]
    pub exec: BTreeMap<String, RawExec>,
    /// How many new connections hosts accept; in the file only: `[connection-limits]`.
    #[arg(skip)]
    pub connection_limits: BTreeMap<String, Limit>,
    /// The variables and directories that flows may use; in the file only: `[flow-access]`.
    #[arg(skip)]
    pub flow_access: FlowAccess,
    /// The data plane for control planes of dataspaces; in the file only: `[dps]`.
    #[arg(skip)]
    pub dps: RawDps,
}

/// The longest `tenure.toml`.
const MAX_FILE_BYTES: usize = 4 * 1024 * 1024;

/// A command that the operator lists.
#[derive(Deserialize, Clone, PartialEq, Eq, Debug)]
#[serde(deny_unknown_fields)]
pub struct RawExec {
    /// The program and its arguments; no shell is involved.
    pub command: Vec<String>,
}

impl RawConfig {
    /// Completes what flags gave with the file and with what only the environment may say.
    ///
    /// # Errors
    /// What is wrong with the file, each with `file:line:column`.
    pub fn with_file(mut self) -> Result<RawConfig, Vec<String>> {
        self = self.with_secret();
        let named = self.config.clone();
        let path = named.clone().unwrap_or_else(|| PathBuf::from(FILE));
        let read = bounded::read_file(&path, MAX_FILE_BYTES);
        match read.and_then(|bytes| {
            encoding::text_of(&bytes).map(String::from).ok_or_else(|| std::io::Error::other("it is not UTF-8 text"))
        }) {
            Ok(text) => Ok(self.or(RawConfig::from_text(&path.display().to_string(), &text)?)),
            Err(error) if named.is_none() && error.kind() == std::io::ErrorKind::NotFound => Ok(self),
            Err(error) => Err(vec![format!("{}: {error}", path.display())]),
        }
    }

    pub(super) fn with_secret(mut self) -> RawConfig {
        self.secret = match std::env::var(VARIABLE) {
            Ok(text) if text.trim().is_empty() => None,
            Ok(text) => Some(Secrets::parse(&text)),
            Err(VarError::NotUnicode(_)) => Some(Err("it is no text".to_owned())),
            Err(VarError::NotPresent) => None,
        };
        self
    }

    /// Reads the text of a `tenure.toml`; `name` is what it is called in complaints.
    ///
    /// # Errors
    /// What is wrong with it, each with `name:line:column`.
    pub fn from_text(name: &str, text: &str) -> Result<RawConfig, Vec<String>> {
        file::read(name, text)
    }

    pub(super) fn or(self, file: RawConfig) -> RawConfig {
        RawConfig {
            config: self.config,
            data: self.data.or(file.data),
            name: self.name.or(file.name),
            api: self.api.or(file.api),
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
            starts_per_second: self.starts_per_second.or(file.starts_per_second),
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
            flow_access: file.flow_access,
            connection_limits: file.connection_limits,
        }
    }
}
