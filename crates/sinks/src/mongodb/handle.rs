//! One flow's handle to its collections.

use std::{sync::Arc, time::Duration};

use futures_util::{TryFutureExt as _, future::BoxFuture};
use tenure_connector::sink::{ClaimError, Claimed, Pacing, PendingWrite, archive::Archive, ledger::Ledger};
use tenure_document::{
    flow::{Reason, reason::Code},
    id::FlowId,
};
use tenure_flow_rules::grant::{Grant, Permit};
use tokio::sync::oneshot;

use super::{
    MongoDbHub,
    archive::MongoDbArchive,
    claims::{Claim, Progress},
    encoded::{Documents, Shape},
};
use crate::{handle::FlowTable, load::NewLoad};

pub(super) struct Collection {
    pub(super) hub: Arc<MongoDbHub>,
    pub(super) shapes: Box<[Arc<Shape>]>,
}

impl FlowTable for Collection {
    fn raise(self: Arc<Self>, grant: &Grant, will_write: bool) -> BoxFuture<'static, Result<Claimed, ClaimError>> {
        let shapes = if will_write { self.shapes.clone() } else { Box::default() };
        let (reply, receiver) = oneshot::channel();
        let (grant, ledger) = (grant.clone(), self.hub.ledger.clone());
        drop(self.hub.claims.send(Claim { grant, shapes, ledger, reply, progress: Progress::default() }));
        let gone = |_| {
            Err(ClaimError::Failed(Reason::new(
                Code::SinkUnreachable,
                "mongodb: the sink's background task has exited",
            )))
        };
        Box::pin(receiver.unwrap_or_else(gone))
    }

    fn write(self: &Arc<Self>, permit: Permit<'_>, seq: u64, load: NewLoad) -> PendingWrite {
        let load = load.with(|index, cells, batch| Documents::of(&batch.rows, cells, Arc::clone(&self.shapes[index])));
        self.hub.group.write(permit, seq, load.target(), load)
    }

    fn ledger(&self) -> &Ledger {
        &self.hub.ledger
    }

    fn archive(&self) -> Arc<dyn Archive> {
        Arc::new(MongoDbArchive(Arc::clone(&self.hub.shared)))
    }

    fn check(self: Arc<Self>) -> Option<BoxFuture<'static, Result<(), Reason>>> {
        Some(Box::pin(Arc::clone(&self.hub.shared).check()))
    }

    fn warnings(&self) -> Vec<Reason> {
        Vec::from_iter(self.hub.shared.slow_reason())
    }
}

impl Pacing for Collection {
    fn hurry(&self, flow: &FlowId) {
        self.hub.group.hurry(flow);
    }

    fn time_for_rows(&self, took: Duration) -> Duration {
        took.saturating_sub(self.hub.group.table_allowance())
    }
}
