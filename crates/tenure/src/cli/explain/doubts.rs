//! Signs that a flow's records do not have what its document says, so that its promise may not hold.

use std::time::Duration;

use tenure_core::flow::{Spec, reason::Code, spec::Column};
use tokio::time::timeout;

use super::super::{Ask, asking};
use crate::{api::views::FlowView, documents::Found};

/// A cluster that takes longer is not waited for.
const CLUSTER_TIMEOUT: Duration = Duration::from_secs(2);

/// A position that no column holds, beside a column whose pointer is almost the same, is probably mistyped.
pub(super) fn of_document(spec: &Spec) -> Option<String> {
    let position = spec.codec.position()?.pointer();
    let columns = || spec.sink.table().into_iter().flat_map(|table| table.columns.values()).filter_map(Column::pointer);
    let is_near = |column: &&str| {
        column.eq_ignore_ascii_case(position)
            || column.len().max(position.len()) > 3 && strsim::osa_distance(column, position) == 1
    };
    let near = columns().find(is_near).filter(|_| !columns().any(|column| column == position))?;
    Some(format!(
        "no column holds the position at {position:?}, but one holds {near:?}; if the position is mistyped, each \
         reconnect stores records again"
    ))
}

/// What a cluster reports against the promises of these flows, by their index. Nothing if no cluster answers.
pub(super) fn of_cluster(ask: &Ask, flows: &[Found]) -> Vec<(usize, String)> {
    let mut doubts = Vec::new();
    let _no_cluster = asking(ask, async |client| {
        let all = async {
            for (at, Found { spec, .. }) in flows.iter().enumerate() {
                match client.get::<FlowView>(&["v1", "flows", spec.id.as_str()], &[]).await {
                    Ok(view) => doubts.extend(reported(spec, &view).map(|doubt| (at, doubt))),
                    Err(super::Failure::NotFound(_)) => (),
                    Err(failure) => return Err(failure),
                }
            }
            Ok(())
        };
        timeout(CLUSTER_TIMEOUT, all).await.unwrap_or(Ok(()))
    });
    doubts
}

fn reported(spec: &Spec, view: &FlowView) -> Option<String> {
    // The file may be a corrected version of what runs.
    serde_json::to_value(&spec.codec).ok().filter(|codec| *codec == view.spec["codec"])?;
    let stores_nothing = view.rates.as_ref().is_none_or(|rates| rates.settled == 0);
    let reason = view.line.reason.as_ref().filter(|reason| match Code::named(&reason.code) {
        Some(Code::Notice | Code::CountsAnew | Code::Incomplete) => true,
        Some(Code::BadRecords) => stores_nothing,
        _ => false,
    });
    let lacks_position = view.position.as_deref() == Some("");
    let no_position = || lacks_position.then(|| "its records have no value at the codec's `position`".to_owned());
    reason.map(|reason| reason.detail.clone()).or_else(no_position)
}
