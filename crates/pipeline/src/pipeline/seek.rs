//! Starts a flow from the position that `flow seek` has requested, or that its source has chosen.

use std::{pin::pin, sync::atomic::Ordering};

use tenure_codec::record::{Batch, Position};
use tenure_connector::sink::{Claimed, Written, driver::lease_unconfirmed};
use tenure_flow_rules::supervisor::Exit;

use super::Parts;

/// Puts the requested position in place of the stored one, which the claim has discarded. If the claim did return a
/// position, an earlier run has already carried out the seek.
pub(super) async fn apply(parts: &Parts, claimed: &mut Claimed, seek: Option<&str>) -> Result<(), Exit> {
    if let Some(position) = seek.filter(|_| claimed.position.is_none()) {
        claimed.position = Some(Position(position.into()));
        // A sink that is not a database stores its position some time after a commit. Only a later claim shows that it
        // has, so the request must stay in the flow's record until then.
        if parts.spec.sink.database().is_none() {
            return Ok(());
        }
        // Store the position at once, so that it outlives the cluster even if the feed sends nothing.
        store(parts, claimed).await?;
    }
    parts.gauge.is_seek_done.store(true, Ordering::Relaxed);
    Ok(())
}

/// Stores the `position` at which a source has opened, if it differs from the stored one. Otherwise, the next holder of
/// a flow with `start: latest` would choose a later position, and skip the messages in between.
pub(super) async fn store_start(parts: &Parts, claimed: &mut Claimed, position: Option<Position>) -> Result<(), Exit> {
    if let Some(position) = position.filter(|it| !it.0.is_empty() && claimed.position.as_ref() != Some(it)) {
        claimed.position = Some(position.clone());
        store(parts, claimed).await?;
        parts.gauge.set_position(position);
    }
    Ok(())
}

/// Writes `claimed.position` in a batch without rows.
pub(super) async fn store(parts: &Parts, claimed: &mut Claimed) -> Result<(), Exit> {
    let permit = parts.grant.permit(parts.world.now()).ok_or_else(lease_unconfirmed)?;
    let batch = Batch { position: claimed.position.clone(), ..Batch::default() };
    let seq = claimed.seq + 1;
    // The write must not start if the pipeline is stopping already.
    match parts.unless_stopped(pin!(async { parts.sink.write(permit, seq, batch).await })).await? {
        Written::Committed { .. } => claimed.seq = seq,
        Written::Fenced { by } => return Err(Exit::Fenced { by }),
        Written::Failed(reason) => return Err(Exit::Failed(reason)),
    }
    Ok(())
}
