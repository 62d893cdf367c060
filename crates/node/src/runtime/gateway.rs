//! Registers this server's gateway, and reports each stop of a pull transfer that the server has seen. The rules are in
//! [`tenure_control::transfer::gateway`].

use std::{sync::Arc, time::Duration};

use tenure_control::transfer::gateway::due_record;
use tenure_store::Txn;

use super::{backend::ServerBackend, calls};
use crate::records::transfers::put_gateway;

/// Maximum time between two checks. The session can become valid again without any change to the store.
const CHECK_INTERVAL: Duration = Duration::from_millis(250);
/// Timeout for one attempt. It limits the wait for a request that was sent to a store leader that has since failed.
const ATTEMPT_TIMEOUT: Duration = Duration::from_secs(1);
const RETRY_DELAY: Duration = Duration::from_millis(50);

/// Keeps the gateway's record current until the process exits. Writes nothing before the first transfer that needs it.
pub(crate) async fn keep_registered(server: Arc<ServerBackend>) {
    let (world, mut revisions) = (&server.world, server.read_model.revisions());
    loop {
        revisions.mark_unchanged();
        let Some(txn) = due(&server) else {
            let _either = world.timeout(CHECK_INTERVAL, revisions.changed()).await;
            continue;
        };
        let timeout = server.store.scale_timeout(ATTEMPT_TIMEOUT);
        match world.timeout(timeout, calls::commit(&**world, &*server.store, txn)).await {
            Some(Ok(at)) => drop(world.timeout(timeout, revisions.wait_for(|now| *now >= at)).await),
            Some(Err(_)) | None => world.sleep(RETRY_DELAY).await,
        }
    }
}

fn due(server: &ServerBackend) -> Option<Txn> {
    let known = server.read_model.snapshot();
    let record = due_record(known.records(), known.revision(), &server.me, known.required_of_gateways()?)?;
    put_gateway(known.records(), &server.me, server.node.valid_session(server.world.now())?, record)
}
