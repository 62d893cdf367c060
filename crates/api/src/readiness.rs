//! The readiness check. During a rolling update, a new node reports ready only when it is safe to stop the node that it
//! replaces.

use std::sync::{
    Arc,
    atomic::{AtomicBool, Ordering},
};

use axum::{extract::Query, http::Uri};
use serde::Deserialize;
use tenure_control::{
    cluster_state::ClusterState,
    fitness::{Failure, SelfCheck},
};
use tenure_document::text::printable;
use tenure_node::backend::NotReady;
use tokio::sync::watch;
use utoipa::IntoParams;

use crate::{open_requests::OpenRequests, problem::Problem};

/// The health information that the rest of the process publishes for `/readyz`. Clones share the same state.
#[derive(Clone, Debug, Default)]
pub struct NodeHealth {
    /// The reason why the node has not joined a cluster yet, or an empty string if it is unknown.
    pub waiting: watch::Sender<String>,
    /// The latest results of the node's self-checks.
    pub self_check: watch::Sender<Option<SelfCheck>>,
    /// The requests for which a shutdown waits. The node is not ready during that shutdown.
    pub requests: OpenRequests,
    has_been_ready: Arc<AtomicBool>,
}

#[derive(Deserialize, IntoParams)]
#[into_params(parameter_in = Query)]
pub(crate) struct ReadyQuery {
    /// If true, a store outage does not fail the check once the node has been ready. Only a fault in the node does. Use
    /// this on platforms that have a single health check and replace any container that fails it.
    #[serde(default)]
    once: bool,
}

impl ReadyQuery {
    /// Parses the query string. Falls back to the defaults instead of failing, because health probes add parameters of
    /// their own.
    pub(crate) fn of(uri: &Uri) -> ReadyQuery {
        Query::try_from_uri(uri).map_or(ReadyQuery { once: false }, |Query(query)| query)
    }

    /// Fails if the server cannot read a record. With `once`, a record that no node can read is ignored, because the
    /// platform would otherwise replace all servers again and again.
    pub(crate) fn check_records(&self, records: &ClusterState) -> Result<(), NotReady> {
        let record = records.unreadable.iter().find(|record| !self.once || record.stops_deployment(records));
        record.map_or(Ok(()), |record| Err(NotReady(format!("this node {record}"))))
    }
}

impl NodeHealth {
    /// Decides whether the node is ready, from its self-checks and its cluster membership.
    pub(crate) fn check_ready(&self, in_cluster: Result<(), NotReady>, query: &ReadyQuery) -> Result<(), Problem> {
        self.requests.check_ready()?;
        let self_check = self.self_check.borrow().clone().unwrap_or_default();
        if let Some(failure) = self_check.own_fault() {
            return Err(not_ready(&format!("this node {}", own_fault(failure))));
        }
        let undecided = self_check.blocker().map(|Failure { flow, reason, .. }| {
            format!(
                "the self-check for flow {flow} fails on this node ({reason}); waiting for other nodes \
                     to run the same check, to find out whether the fault is in this node"
            )
        });
        let unreadable = self_check.unreadable_order.as_ref().map(|order| format!("this node {order}"));
        match in_cluster.err().map(|it| it.0).or(unreadable).or(undecided) {
            None => self.has_been_ready.store(true, Ordering::Relaxed),
            Some(_) if query.once && self.has_been_ready.load(Ordering::Relaxed) => (),
            Some(why) => return Err(not_ready(&why)),
        }
        Ok(())
    }

    /// Returns the error that every request gets until the node has joined a cluster.
    pub(crate) fn not_in_a_cluster(&self) -> Problem {
        match self.waiting.borrow().as_str() {
            "" => not_ready("this node is not in a cluster yet"),
            why => not_ready(&format!("this node is not in a cluster yet: {why}")),
        }
    }
}

/// Describes a fault in a node, as a phrase to follow the node's name.
pub(crate) fn own_fault(Failure { flow, reason, .. }: &Failure) -> String {
    format!(
        "cannot run flow {flow}, although other nodes can ({reason}); it releases the affected flows and accepts \
         no new ones"
    )
}

/// Returns the error for a caller who may not see why the node is not ready.
pub(crate) fn without_reason() -> Problem {
    not_ready("this node is not ready").hint("to see the reason, run `tenure health --ready` on the node")
}

fn not_ready(why: &str) -> Problem {
    Problem::retry_later("not_ready", printable(why).into_owned())
}
