//! Removes a seek, a replay or a request to keep the position from a flow's record once the flow's pipeline has carried
//! it out.
//!
//! This is best effort. A request that stays in the record has no further effect, and the flow's next run clears it.

use std::{
    sync::{Arc, atomic::Ordering},
    time::Duration,
};

use tenure_connector::world::World;
use tenure_control::store_entry::{Desired, Flow};
use tenure_document::{id::FlowId, token::Token};
use tenure_store::Store;
use tracing::debug;

use super::{super::calls, Shell};
use crate::{
    backend::BackendError,
    records::{keys, requests},
};

/// How often a pipeline with an unfinished request is checked.
const REQUEST_CHECK_INTERVAL: Duration = Duration::from_millis(200);

impl Shell {
    /// Watches the pipeline that was just started for `record`, if the record has a request.
    pub(super) fn clear_requests_when_done(&self, flow: FlowId, token: Token, record: &Flow) {
        let (mut seek, mut replay) = (record.seek.as_ref().map(|_| record.origin), record.replay.as_deref().copied());
        let mut carried = record.carried().to_vec();
        if seek.is_none() && replay.is_none() && carried.is_empty() {
            return;
        }
        let Some((_, gauge)) = self.pipelines.gauge(&flow) else { return };
        let (store, pipelines) = (Arc::clone(&self.store), self.pipelines.clone());
        let world: Arc<dyn World> = self.world.clone();
        self.world.spawn(Box::pin(async move {
            let mut is_running = true;
            while is_running && (seek.is_some() || replay.is_some() || !carried.is_empty()) {
                world.sleep(REQUEST_CHECK_INTERVAL).await;
                is_running = pipelines.gauge(&flow).is_some_and(|(runs, _)| runs == token);
                let has_position = gauge.is_seek_done.load(Ordering::Relaxed);
                let origin = seek.filter(|_| has_position);
                let taken = if has_position { carried.clone() } else { Vec::new() };
                let replayed = replay.filter(|_| gauge.is_replay_done.load(Ordering::Relaxed));
                if origin.is_none() && replayed.is_none() && taken.is_empty() {
                    continue;
                }
                match clear(&*world, &*store, &flow, origin, replayed, &taken).await {
                    Ok(true) => {
                        (seek, replay) = (seek.xor(origin), replay.xor(replayed));
                        if has_position {
                            carried.clear();
                        }
                    }
                    Ok(false) => (),
                    Err(error) => debug!(%flow, %error, "cannot clear a finished request; retrying"),
                }
            }
        }));
    }
}

/// Returns false if the flow is being stopped. The pipeline may continue nevertheless, if the flow is resumed before
/// this node receives the order to stop it.
async fn clear(
    world: &dyn World,
    store: &dyn Store,
    flow: &FlowId,
    origin: Option<u64>,
    replayed: Option<Token>,
    carried: &[String],
) -> Result<bool, BackendError> {
    let Some(stored) = calls::read::<Flow>(world, store, keys::flow(flow)).await? else { return Ok(true) };
    let Some(cleared) = stored.value.without_finished_requests(origin, replayed, carried) else {
        return Ok(stored.value.desired == Desired::Run);
    };
    calls::commit(world, store, requests::put_flow(flow, Some(stored.modified), &cleared)).await.map(|_| true)
}

#[cfg(test)]
mod tests {
    use tenure_store::memory::Memory;
    use tokio::runtime::Handle;

    use super::*;
    use crate::runtime::tokio_world::TokioWorld;

    #[tokio::test]
    async fn a_finished_replay_request_is_not_removed_while_the_flow_is_suspended() {
        let (world, store, through) = (TokioWorld::on(Handle::current()), Memory::new(), Token::first(1, 1));
        let document = r#"{"id":"a","source":{"tcp":{"address":"h:1"}},"codec":{"lines":{}},"sink":{"stdout":{}}}"#;
        let flow = Flow { replay: Some(Box::new(through)), ..Flow::new(serde_json::from_str(document).unwrap()) };
        let (id, mut seen) = (flow.document.id.clone(), None);
        for (desired, is_cleared) in [(Desired::Suspended, false), (Desired::Run, true)] {
            let put = requests::put_flow(&id, seen, &Flow { desired, ..flow.clone() });
            seen = Some(calls::commit(&world, &store, put).await.unwrap());
            assert_eq!(clear(&world, &store, &id, None, Some(through), &[]).await.unwrap(), is_cleared);
            let stored = calls::read::<Flow>(&world, &store, keys::flow(&id)).await.unwrap().unwrap();
            assert_eq!(stored.value.replay.is_none(), is_cleared);
        }
    }
}
