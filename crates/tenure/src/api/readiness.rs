//! Readiness means that the node which this one replaces may stop now.

use std::sync::{
    Arc,
    atomic::{AtomicBool, Ordering},
};

use axum::{extract::Query, http::Uri};
use serde::Deserialize;
use tenure_core::{
    fitness::{Failure, SelfCheck},
    text::printable,
};
use tokio::sync::watch;
use utoipa::IntoParams;

use super::problem::Problem;

/// What the rest of the process reports to `/readyz`. Clones share it.
#[derive(Clone, Debug, Default)]
pub struct NodeHealth {
    /// Why the node is not in a cluster yet. Empty if that is not known.
    pub waiting: watch::Sender<String>,
    /// The latest results of the node's checks.
    pub self_check: watch::Sender<Option<SelfCheck>>,
    has_been_ready: Arc<AtomicBool>,
}

#[derive(Deserialize, IntoParams)]
#[into_params(parameter_in = Query)]
pub(super) struct ReadyQuery {
    /// For platforms that replace a container which fails its only health check. Once the node has been ready, only a
    /// fault of the node itself fails the check. An outage of the store does not.
    #[serde(default)]
    once: bool,
}

impl ReadyQuery {
    /// Probes add parameters of their own, so none is an error.
    pub(super) fn of(uri: &Uri) -> ReadyQuery {
        Query::try_from_uri(uri).map_or(ReadyQuery { once: false }, |Query(query)| query)
    }
}

impl NodeHealth {
    /// Combines the node's checks with its standing in the cluster.
    pub(super) fn judge(&self, in_cluster: Result<(), String>, query: &ReadyQuery) -> Result<(), Problem> {
        let self_check = self.self_check.borrow().clone().unwrap_or_default();
        if let Some(failure) = self_check.own_fault() {
            return Err(not_ready(&format!("this node {}", own_fault(failure))));
        }
        let undecided =
            self_check.failures.iter().find(|failure| failure.is_from_start).map(|Failure { flow, reason, .. }| {
                format!("the check of flow {flow} fails on this node ({reason}); waiting for other nodes to repeat it")
            });
        match in_cluster.err().or(undecided) {
            None => self.has_been_ready.store(true, Ordering::Relaxed),
            Some(_) if query.once && self.has_been_ready.load(Ordering::Relaxed) => (),
            Some(why) => return Err(not_ready(&why)),
        }
        Ok(())
    }

    /// The response to every request before the node is in a cluster.
    pub(super) fn not_in_a_cluster(&self) -> Problem {
        match self.waiting.borrow().as_str() {
            "" => not_ready("this node is not in a cluster yet"),
            why => not_ready(&format!("this node is not in a cluster yet: {why}")),
        }
    }
}

/// Describes a node's own fault, after the words that name the node.
pub(super) fn own_fault(Failure { flow, reason, .. }: &Failure) -> String {
    format!("cannot run flow {flow}, although other nodes can ({reason}); it gives back such flows and takes no others")
}

fn not_ready(why: &str) -> Problem {
    Problem::not_now("not_ready", printable(why).into_owned())
}
