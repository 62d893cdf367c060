//! Detects signs that a flow's records do not match its document, in which case its guarantee may not hold.

use std::time::Duration;

use tenure_api::views::{FlowLine, FlowView};
use tenure_document::{
    flow::{Spec, reason::Code, spec::Column},
    load::LoadedFlow,
};
use tokio::time::timeout;

use super::super::{ClientOptions, client::Client, failure::Failure, with_client};

/// Maximum time to wait for the cluster. After that, the flows are explained from their documents alone.
const CLUSTER_TIMEOUT: Duration = Duration::from_secs(2);

/// Detects a probable typo in the JSON pointer of the position. A typo is likely if no column uses that pointer, but
/// one column uses an almost identical pointer.
fn of_document(spec: &Spec) -> Option<String> {
    let position = spec.codec.position()?.pointer();
    let columns = || spec.sink.columns().map(|it| it.column).filter_map(Column::pointer);
    let is_near = |column: &&str| {
        // Do not treat a name with an extra leading letter as a typo: records often have both an `/id` and a `/uid`.
        let is_longer_name = column.len() > position.len() && position.get(1..).is_some_and(|it| column.ends_with(it));
        column.eq_ignore_ascii_case(position)
            || column.len().max(position.len()) > 3 && strsim::osa_distance(column, position) == 1 && !is_longer_name
    };
    let near = columns().find(is_near).filter(|_| !columns().any(|column| column == position))?;
    Some(format!(
        "no column holds the position at {position:?}, but one holds {near:?}; if the position is mistyped, each \
         reconnect stores records again"
    ))
}

/// A reason why a flow's guarantee may not hold.
pub(super) enum Caveat {
    /// The flow document seems to contain a typo, and no running flow is available to confirm or rule out the typo.
    Suspected(String),
    /// The running flow reports this problem.
    Reported(String),
}

/// Returns for each flow the reason why its guarantee may not hold, if there is one. Also queries the cluster for each
/// flow's status. If the cluster does not respond, only the flow documents are used.
pub(super) fn about(ask: &ClientOptions, flows: &[LoadedFlow]) -> Vec<Option<Caveat>> {
    let mut caveats: Vec<_> = flows.iter().map(|found| of_document(&found.spec).map(Caveat::Suspected)).collect();
    let _no_cluster = with_client(ask, async |client| {
        let all = async {
            for (LoadedFlow { spec, .. }, caveat) in flows.iter().zip(&mut caveats) {
                consult(client, spec.id.as_str(), spec, caveat).await?;
            }
            Ok::<(), Failure>(())
        };
        timeout(CLUSTER_TIMEOUT, all).await.unwrap_or(Ok(()))
    });
    caveats
}

/// Like [`about`], for the catalog `name` and the example flow of its template. Only one of the catalog's flows is
/// examined, preferably one that reports a problem.
pub(super) fn about_catalog(ask: &ClientOptions, name: &str, sample: &Spec) -> Option<Caveat> {
    let mut caveat = of_document(sample).map(Caveat::Suspected);
    let _no_cluster = with_client(ask, async |client| {
        let one = async {
            let (_, flows) = client.flows(&[]).await?;
            let urgency = |flow: &&FlowLine| match flow.reason.as_ref().and_then(|reason| Code::named(&reason.code)) {
                Some(Code::Notice | Code::CountsAnew | Code::Incomplete) => 0,
                Some(Code::BadRecords) => 1,
                _ if flow.last_record_age_ms.is_some() => 2,
                _ => 3,
            };
            let own = flows.iter().filter(|flow| flow.catalog.as_deref() == Some(name));
            let Some(flow) = own.min_by_key(urgency) else { return Ok(()) };
            consult(client, &flow.id, sample, &mut caveat).await?;
            if let Some(Caveat::Reported(why)) = &mut caveat {
                *why = format!("{why} (flow {})", flow.id);
            }
            Ok::<(), Failure>(())
        };
        timeout(CLUSTER_TIMEOUT, one).await.unwrap_or(Ok(()))
    });
    caveat
}

/// Confirms, replaces or clears `caveat`, according to the status of the flow `id` in the cluster.
async fn consult(client: &Client, id: &str, spec: &Spec, caveat: &mut Option<Caveat>) -> Result<(), Failure> {
    match client.get::<FlowView>(&["v1", "flows", id], &[]).await {
        // Use the running flow's status only if that flow has the same codec settings as the document being explained.
        // If they differ, the document may already fix the problem that the running flow reports.
        Ok(view) if serde_json::to_value(&spec.codec).is_ok_and(|it| it == view.spec["codec"]) => {
            caveat.take_if(|_| view.position.is_some());
            *caveat = reported(&view).map(Caveat::Reported).or(caveat.take());
            Ok(())
        }
        Ok(_) | Err(Failure::NotFound(_)) => Ok(()),
        Err(failure) => Err(failure),
    }
}

fn reported(view: &FlowView) -> Option<String> {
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
