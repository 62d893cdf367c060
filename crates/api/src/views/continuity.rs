//! API types for the second connection of a flow with `continuity`.

use serde::{Deserialize, Serialize};
use tenure_control::store_entry::UpstreamFacts;
use tenure_flow_rules::continuity::{ConnectionLimit, Delivery};
use tenure_node::{events::Events, read_model::ObservedFlow};
use utoipa::ToSchema;

use super::ReasonView;

/// A flow's standby: a second node that reads the feed, and takes over if the holder fails.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize, ToSchema)]
pub struct StandbyView {
    /// The node's name.
    pub node: String,
    /// True if the node is alive and its connection is established.
    pub ready: bool,
}

/// The details of the second connection of a flow with `continuity`.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize, ToSchema)]
pub struct ContinuityView {
    /// The warning `no_standby` or `one_connection`, even if the flow has a more serious `reason`.
    pub warning: Option<ReasonView>,
    /// `mirrored` if the upstream sends every record to both connections, or `split` if it sends each record to only
    /// one of them or the records differ by connection; null if that is not known.
    pub delivery: Option<String>,
    /// `refuses_second` or `drops_first` if the upstream allows only one connection; otherwise null.
    pub connection_limit: Option<String>,
    /// The target of a requested move that has not begun yet.
    pub requested_node: Option<String>,
    /// True while the flow keeps running on its holder until the target of a move delivers every record.
    pub waits_for_overlap: bool,
    /// Why the holder has recently cancelled a move; null if it has not.
    pub cancelled_move: Option<String>,
}

impl StandbyView {
    pub(crate) fn of(flow: &ObservedFlow<'_>) -> Option<StandbyView> {
        let status = flow.continuity?;
        Some(StandbyView { node: status.standby()?.node.to_string(), ready: status.is_second_ready() })
    }
}

impl ContinuityView {
    pub(crate) fn of(flow: &ObservedFlow<'_>, events: &Events) -> Option<ContinuityView> {
        let status = flow.continuity?;
        let UpstreamFacts { delivery, limit, .. } = status.connections().map(|it| it.upstream).unwrap_or_default();
        let delivery = delivery.map(|delivery| match delivery {
            Delivery::Mirrored => "mirrored",
            Delivery::Split => "split",
        });
        let limit = limit.map(|limit| match limit {
            ConnectionLimit::RefusesSecond => "refuses_second",
            ConnectionLimit::DropsFirst => "drops_first",
        });
        let is_request_open = flow.assignment.is_none_or(|assignment| assignment.generation < flow.record.modified);
        let requested_node = flow.record.value.requested_node.as_ref().filter(|_| is_request_open);
        let is_pinned = flow.held().is_some() && status.connections().is_some_and(|it| it.is_pinned);
        let without_cause = || "a move was cancelled, because its target did not receive the feed".to_owned();
        Some(ContinuityView {
            warning: flow.continuity_warning.as_ref().map(ReasonView::from),
            delivery: delivery.map(str::to_owned),
            connection_limit: limit.map(str::to_owned),
            requested_node: requested_node.map(ToString::to_string),
            waits_for_overlap: status.overlapping_holder().is_some(),
            cancelled_move: is_pinned.then(|| events.cancelled_move(flow.id).unwrap_or_else(without_cause)),
        })
    }
}
