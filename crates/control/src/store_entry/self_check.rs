//! The results of a node's self-checks, as stored in its record. See [`fitness`](crate::fitness) for how they are used.

use std::{collections::BTreeSet, ops::Not};

use serde::{Deserialize, Serialize};
use tenure_document::{
    flow::{
        Document, Reason,
        reason::Code,
        spec::{Database, DatabaseAddress, HasSecrets, Secret, fill, server_part},
    },
    id::{FlowId, NodeName},
    moment::Rng,
    release::Release,
};

/// Maximum number of failed checks of one kind that a node tracks at a time. If this many fail through the node's own
/// fault, the node gives up all of its flows, because checking the remaining flows would take too long.
pub const MAX_FAILURES: usize = 16;

/// What a check examines.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug, Default, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum CheckKind {
    /// A flow's environment variables, files, command and database.
    #[default]
    Resources,
    /// The route to a flow's upstream.
    Upstream,
}

/// A hash of what one kind of check examines for a flow. One check covers all flows with the same needs.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug, Serialize, Deserialize)]
#[serde(transparent)]
pub struct Needs(u64);

/// The health information that a node publishes in its record.
#[derive(Clone, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
#[serde(default)]
pub struct SelfCheck {
    /// The checks that fail on this node.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub failures: Vec<Failure>,
    /// The results of repeating, on this node, the health checks that failed on other nodes.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub testimonies: Vec<Testimony>,
    /// An address from the node's `--join` option that belongs to a different cluster.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub other_cluster: Option<String>,
    /// The expiry time of the node's TLS certificate, in Unix seconds.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub certificate_expires: Option<u64>,
    /// The nodes whose connections this server has recently refused, because their release is too old.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub refused: Vec<RefusedNode>,
    /// Describes an entry in the node's inbox that the node cannot decode, and the fix.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub unreadable_order: Option<String>,
    /// Whether the node has recently lost a session. It then gets only the flows that no other node can take.
    #[serde(skip_serializing_if = "Not::not")]
    pub is_on_probation: bool,
    /// Whether the node has recently joined a cluster that already had flows, so that it may be replacing another node.
    #[serde(skip_serializing_if = "Not::not")]
    pub is_newcomer: bool,
}

/// A node whose connection a server has refused. A handshake does not contain the node's name.
#[derive(Clone, PartialEq, Eq, PartialOrd, Ord, Debug, Serialize, Deserialize)]
pub struct RefusedNode {
    /// The IP address from which the node connected.
    pub address: String,
    /// The node's release.
    pub release: Release,
}

/// A health check that is failing on a node.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct Failure {
    /// The flow that was checked.
    pub flow: FlowId,
    /// What was checked. The stored record of a stopped node of release 0.4.0 lacks this field.
    #[serde(default)]
    pub kind: CheckKind,
    /// Identifies the check.
    pub needs: Needs,
    /// The error with which the check failed.
    pub reason: Reason,
    /// The nodes that should repeat the check. Empty once this node is known to be at fault.
    pub witnesses: Vec<NodeName>,
    /// Whether the check has been failing ever since the node started.
    pub is_from_start: bool,
    /// Whether the failure is this node's fault. True if another node ran the same health check and reached a later
    /// stage.
    pub is_own_fault: bool,
    /// Whether the failure keeps only the flows with these needs off the node, because they are a small share of all
    /// flows.
    #[serde(default, skip_serializing_if = "Not::not")]
    pub is_minor: bool,
}

/// The result of repeating, on this node, a health check that failed on another node.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct Testimony {
    /// Identifies the check.
    pub needs: Needs,
    /// How far the check got.
    pub progress: CheckStage,
    /// Whether this node is connected to the checked upstream, and none of that upstream's flows fails here.
    #[serde(default, skip_serializing_if = "Not::not")]
    pub is_read: bool,
    /// Whether a flow of the checked upstream fails on this node.
    #[serde(default, skip_serializing_if = "Not::not")]
    pub is_failing: bool,
}

/// The stage that a health check reached. Nodes compare stages rather than just success or failure. This way, a node
/// that lacks a secret is found to be at fault even while the database is down for all nodes.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum CheckStage {
    /// A secret, file or command is missing, or the upstream is unreachable.
    NotConfigured,
    /// The sink is unreachable or too slow, or rejects the node.
    NoSink,
    /// The check passed.
    Passed,
}

impl CheckStage {
    pub(crate) fn of(error: &Reason) -> CheckStage {
        match error.code {
            Code::SinkUnreachable | Code::SinkRefuses | Code::SinkSlow => CheckStage::NoSink,
            _ => CheckStage::NotConfigured,
        }
    }
}

impl CheckKind {
    /// All kinds.
    pub const ALL: [CheckKind; 2] = [CheckKind::Resources, CheckKind::Upstream];

    /// Returns what this kind of check examines for a flow, unless it does not apply.
    pub fn needs(self, document: &Document) -> Option<Needs> {
        match self {
            CheckKind::Resources => Some(Needs::of(document)),
            CheckKind::Upstream => Needs::of_upstream(document),
        }
    }
}

impl Needs {
    /// Returns the needs of every kind of check that applies to a flow.
    pub(crate) fn all(document: &Document) -> impl Iterator<Item = Needs> {
        CheckKind::ALL.into_iter().filter_map(|kind| kind.needs(document))
    }

    /// Hashes the server that a flow connects to, and its proxy. Returns `None` if the flow connects to no server.
    pub fn of_upstream(document: &Document) -> Option<Needs> {
        let source = &document.source;
        let param = |name: &str| {
            let param = document.params.get(name)?;
            param.plain().map(str::to_owned).or_else(|| serde_json::to_string(param).ok())
        };
        // A parameter at the start of the URL may also supply the path.
        let of_url = || Some(server_part(&fill(server_part(source.url()?), param)).to_owned());
        let server = source.settings()?.addresses().into_iter().next().or_else(of_url)?;
        let proxy = source.proxy().and_then(|proxy| serde_json::to_string(proxy).ok()).unwrap_or_default();
        Some(Needs(Rng::from_seed(2).fork(&server).fork(&proxy).next_u64()))
    }

    /// Hashes the secrets, files, command and database that a flow needs on its node.
    pub fn of(document: &Document) -> Needs {
        // For a sealed URL, hash the ciphertext. All sealed secrets need the same decryption keys, but different sealed
        // URLs may point to different databases.
        let database = document.sink.database();
        let database = match database.as_ref().map(Database::address) {
            Some(DatabaseAddress::Plain(address)) => address,
            Some(DatabaseAddress::Secret(Secret::Env(text) | Secret::File(text) | Secret::Value(text))) => text,
            Some(DatabaseAddress::Secret(Secret::Sealed(sealed))) => &sealed.0,
            None => "",
        };
        let mut parts = BTreeSet::from([format!("{} {database}", document.sink.kind())]);
        document.clone().change_secrets(&mut |secret| parts.extend([format!("secret {}", secret.origin())]));
        parts.extend(document.source.command().map(|name| format!("command {name}")));
        parts.extend(document.source_files().iter().map(|path| format!("file {path}")));
        Needs(parts.iter().fold(Rng::from_seed(1), |digest, part| digest.fork(part)).next_u64())
    }
}

impl SelfCheck {
    /// Returns the first failure that makes the node unfit: the node is at fault, and the failure is not minor.
    pub fn own_fault(&self) -> Option<&Failure> {
        self.major().find(|failure| failure.is_own_fault)
    }

    /// Returns the first minor failure for which the node is at fault.
    pub fn minor_fault(&self) -> Option<&Failure> {
        self.failures.iter().find(|failure| failure.is_minor && failure.is_own_fault)
    }

    /// Returns the first failure that keeps all new flows off the node. Either the node is at fault, or the check
    /// failed at startup and it is not yet known whether the node is at fault.
    pub fn blocker(&self) -> Option<&Failure> {
        self.major().find(|failure| failure.is_own_fault || failure.is_from_start)
    }

    /// Returns true if the node may be assigned flows, except for those that are [excluded](SelfCheck::excluded).
    pub fn takes_flows(&self) -> bool {
        self.blocker().is_none()
    }

    /// Returns the needs of the flows that should run on other nodes because of a minor failure.
    pub fn excluded(&self) -> impl Iterator<Item = Needs> {
        self.failures.iter().filter(|failure| failure.is_minor).map(|failure| failure.needs)
    }

    /// Returns true if this flow is [excluded](SelfCheck::excluded).
    pub fn excludes(&self, document: &Document) -> bool {
        self.excluded().any(|excluded| Needs::all(document).any(|needs| needs == excluded))
    }

    /// Returns true if the node is unfit, and should give up this flow so that it runs elsewhere.
    pub fn gives_back(&self, document: &Document) -> bool {
        let faults: Vec<Needs> = self.major().filter(|it| it.is_own_fault).map(|it| it.needs).collect();
        !faults.is_empty()
            && (faults.len() >= MAX_FAILURES || Needs::all(document).any(|needs| faults.contains(&needs)))
    }

    /// Returns the upstreams that other nodes can read, but this node cannot.
    pub fn unreadable_upstreams(&self) -> impl Iterator<Item = Needs> {
        self.failures.iter().filter(|it| it.is_own_fault && it.kind == CheckKind::Upstream).map(|it| it.needs)
    }

    fn major(&self) -> impl Iterator<Item = &Failure> {
        self.failures.iter().filter(|failure| !failure.is_minor)
    }
}
