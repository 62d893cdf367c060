//! Runs a flow whose sink has a [`FlowDriver`].

use std::{future::poll_fn, pin::pin, sync::Arc, task::Poll};

use futures_util::future::select;
use tenure_connector::{
    sink::driver::{DrivenFlow, FlowDriver, lease_unconfirmed},
    stop::StopSignal,
    world::validity_ended,
};
use tenure_flow_rules::supervisor::Exit;

use super::{Parts, run};

/// Runs `driver` until it ends, the flow is asked to stop, or the node's session may have expired.
pub(crate) async fn drive(driver: Arc<dyn FlowDriver>, parts: Parts) -> Exit {
    parts.gauge.set_sink(parts.sink.clone());
    let parts = Arc::new(parts);
    let flow = driven_flow(Arc::clone(&parts));
    let stopped = poll_fn(|cx| parts.stop.watch(cx).map_or(Poll::Pending, |_| Poll::Ready(Exit::Stopped)));
    let expired = pin!(async {
        validity_ended(&*parts.world, Some(&parts.grant.validity)).await;
        lease_unconfirmed()
    });
    // `select` polls its first argument first, so the driver sends nothing once either condition holds.
    let interrupted = pin!(async { select(stopped, expired).await.factor_first().0 });
    select(interrupted, driver.run(&flow)).await.factor_first().0
}

fn driven_flow(parts: Arc<Parts>) -> DrivenFlow {
    DrivenFlow {
        grant: parts.grant.clone(),
        spec: Arc::clone(&parts.spec),
        opener: Arc::clone(&parts.opener),
        world: Arc::clone(&parts.world),
        gauge: Arc::clone(&parts.gauge),
        on_phase: Arc::clone(&parts.on_phase),
        run_pipeline: Box::new(move |sink, on_phase| {
            Box::pin(run(Parts {
                grant: parts.grant.clone(),
                spec: Arc::clone(&parts.spec),
                sink,
                opener: Arc::clone(&parts.opener),
                world: Arc::clone(&parts.world),
                memory: parts.memory.clone(),
                // This signal is never raised. The pipeline is dropped instead, so that a stop does not wait for the sink.
                stop: StopSignal::new(),
                gauge: Arc::clone(&parts.gauge),
                on_phase,
            }))
        }),
    }
}
