//! Decides whether flows fail because of their node, or for a reason that all nodes share.
//!
//! A *check* of a flow reads its secrets and queries its sink. It writes nothing and does not connect to the upstream. A
//! node checks a sample of the cluster's flows before it opens its first session, and later those of its own flows that
//! fail.
//!
//! ```text
//!   a check fails here --> published in the node's record, with up to three witnesses
//!                            |  the witnesses repeat the check, and publish their results
//!                            |-- one gets further, and the check keeps failing here --> the node is unfit
//!                            '-- none gets further --> a shared failure: nothing moves
//! ```
//!
//! An unfit node is not ready, takes no more flows and gives back those that fail, until the check passes.

mod inspector;
#[cfg(test)]
mod tests;

use std::collections::{BTreeMap, BTreeSet};

use serde::{Deserialize, Serialize};

pub use self::inspector::{CheckResult, Inspector, Subject};
use crate::{
    flow::{
        Document, Reason,
        reason::Code,
        spec::{Database, HasSecrets, Secret},
    },
    id::{FlowId, NodeName},
    moment::Dice,
};

/// The most checks of its own that a node follows at a time. A node that is at fault for all of them gives back every
/// flow, because examining the rest would take too long.
pub const MAX_FAILURES: usize = 16;

/// A digest of what a flow needs from its node: variables, files, a command and a database. One check stands for all
/// flows with the same needs.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug, Serialize, Deserialize)]
#[serde(transparent)]
pub struct Needs(u64);

/// What a node publishes about its own health, in its record. Nodes of release 0.2.0 publish none.
#[derive(Clone, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
#[serde(default)]
pub struct SelfCheck {
    /// The checks that fail on this node.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub failures: Vec<Failure>,
    /// Its results as a witness for other nodes.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub testimonies: Vec<Testimony>,
    /// An address behind its `--join` that belongs to another cluster.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub other_cluster: Option<String>,
    /// When its own TLS certificate expires, in Unix seconds.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub certificate_expires: Option<u64>,
}

/// A check that fails on a node.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct Failure {
    /// The flow that was checked.
    pub flow: FlowId,
    /// Its needs.
    pub needs: Needs,
    /// The error.
    pub reason: Reason,
    /// The nodes that are asked to repeat the check. Empty once the node is at fault.
    pub witnesses: Vec<NodeName>,
    /// The check has failed since the node started.
    pub is_from_start: bool,
    /// A witness got further, so the node is at fault.
    pub is_own_fault: bool,
}

/// The result of a check that another node asked for.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct Testimony {
    /// The needs that were checked.
    pub needs: Needs,
    /// How far the check got.
    pub progress: CheckStage,
}

/// How far a check got. A missing secret is a node's own fault even while the database is down for all nodes.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum CheckStage {
    /// A secret, file or command is missing.
    NotConfigured,
    /// The sink cannot be reached, or refuses the node.
    NoSink,
    /// The check passed.
    Passed,
}

impl CheckStage {
    fn of(error: &Reason) -> CheckStage {
        match error.code {
            Code::SinkUnreachable | Code::SinkRefuses => CheckStage::NoSink,
            _ => CheckStage::NotConfigured,
        }
    }
}

/// True if a flow that fails with this code is worth a check.
pub fn may_be_local(code: Code) -> bool {
    matches!(code, Code::SecretMissing | Code::ExecNotListed | Code::SinkUnreachable | Code::SinkRefuses)
}

impl Needs {
    /// The needs of a flow.
    pub fn of(document: &Document) -> Needs {
        // Sealed secrets all need the same keys, but each may name another database.
        let database = match document.sink.database() {
            Some(Database::Sqlite(path)) => path,
            Some(Database::Postgres(url) | Database::MongoDb(url)) => match url {
                Secret::Env(text) | Secret::File(text) | Secret::Value(text) => text,
                Secret::Sealed(sealed) => sealed.0,
            },
            None => String::new(),
        };
        let mut parts = BTreeSet::from([format!("{} {database}", document.sink.kind())]);
        document.clone().change_secrets(&mut |secret| parts.extend([format!("secret {}", secret.origin())]));
        parts.extend(document.source.exec.iter().map(|exec| format!("command {}", exec.name)));
        parts.extend(document.source.tls_files().map(|path| format!("file {path}")));
        Needs(parts.iter().fold(Dice::from_seed(1), |digest, part| digest.fork(part)).roll())
    }
}

impl SelfCheck {
    /// The first failure for which the node is at fault.
    pub fn own_fault(&self) -> Option<&Failure> {
        self.failures.iter().find(|failure| failure.is_own_fault)
    }

    /// True unless the node is at fault, or it is still unknown whether a failure at its start is its fault.
    pub fn takes_flows(&self) -> bool {
        !self.failures.iter().any(|failure| failure.is_own_fault || failure.is_from_start)
    }

    /// True if the node should give back this flow.
    pub fn gives_back(&self, document: &Document) -> bool {
        let faults: Vec<Needs> = self.failures.iter().filter(|it| it.is_own_fault).map(|it| it.needs).collect();
        !faults.is_empty() && (faults.len() >= MAX_FAILURES || faults.contains(&Needs::of(document)))
    }
}

/// One flow for each of the needs among these flows, the most common needs first.
pub fn representatives<'d>(documents: impl Iterator<Item = &'d Document>) -> Vec<(Needs, &'d Document)> {
    let mut groups: BTreeMap<Needs, (usize, &Document)> = BTreeMap::new();
    for document in documents {
        let (count, chosen) = groups.entry(Needs::of(document)).or_insert((0, document));
        *count += 1;
        // The store is read by prefix, and a long id is the prefix of few others.
        if document.id.as_str().len() > chosen.id.as_str().len() {
            *chosen = document;
        }
    }
    let mut groups: Vec<_> = groups.into_iter().collect();
    groups.sort_by_key(|(_, (count, _))| std::cmp::Reverse(*count));
    groups.into_iter().map(|(needs, (_, document))| (needs, document)).collect()
}
