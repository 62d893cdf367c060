//! One flow's handle to its tables.

use std::{
    sync::{
        Arc,
        atomic::{AtomicU64, Ordering},
    },
    time::Duration,
};

use futures_util::{TryFutureExt as _, future::BoxFuture};
use tenure_connector::{
    committer::RETRY_TIMEOUT,
    sink::{ClaimError, Claimed, Pacing, PendingWrite, Written, archive::Archive, ledger::Ledger},
};
use tenure_document::{
    flow::{Reason, reason::Code},
    id::FlowId,
    moment::Moment,
};
use tenure_flow_rules::grant::{Grant, Permit, Validity};
use tokio::sync::oneshot;

use super::{
    MySqlHub,
    archive::MySqlArchive,
    claims::{Claim, Progress},
    error::or_empty,
    load::{Destination, TableLoad},
    table::Shape,
};
use crate::{handle::FlowTable, load::NewLoad, retry::Retries};

pub(super) struct MySqlTable {
    pub(super) hub: Arc<MySqlHub>,
    pub(super) tables: Box<[Destination]>,
    pub(super) about: Arc<str>,
    /// Whether the flow reads its records again if the server loses a commit.
    pub(super) resumes: bool,
}

impl MySqlTable {
    fn queue_claim(
        &self,
        grant: &Grant,
        will_write: bool,
    ) -> impl Future<Output = Result<Claimed, ClaimError>> + use<> {
        let ((reply, receiver), ledger) = (oneshot::channel(), self.hub.ledger.clone());
        let tables = if will_write { self.tables.clone() } else { Box::default() };
        let (about, progress) = (will_write.then(|| Arc::clone(&self.about)), Progress::default());
        drop(self.hub.claims.send(Claim { grant: grant.clone(), tables, about, ledger, reply, progress }));
        let gone = || Reason::new(Code::SinkUnreachable, "mysql: the sink's background task has exited");
        receiver.unwrap_or_else(move |_| Err(ClaimError::Failed(gone())))
    }

    pub(super) fn is_past(&self, deadline: Moment) -> bool {
        self.hub.pool.world.now() >= deadline
    }

    fn submit(self: &Arc<Self>, permit: Permit<'_>, seq: u64, load: NewLoad, deadline: Moment) -> PendingWrite {
        let load = load.with(|index, _, _| TableLoad {
            table: self.tables[index].clone(),
            invalid: AtomicU64::new(0),
            handle: Arc::downgrade(self),
            deadline,
        });
        self.hub.group.write(permit, seq, load.target(), load)
    }

    pub(super) fn submit_when_unlocked(
        self: &Arc<Self>,
        permit: Permit<'_>,
        seq: u64,
        load: NewLoad,
        deadline: Moment,
    ) -> PendingWrite {
        if !self.tables.iter().any(|table| table.shape.is_locked.load(Ordering::Relaxed)) {
            return self.submit(permit, seq, load, deadline);
        }
        let (grant, until) = (permit.grant.clone(), permit.until.cloned());
        PendingWrite::after(Arc::clone(self).submit_later(grant, until, seq, load, deadline))
    }

    async fn submit_later(
        self: Arc<Self>,
        grant: Grant,
        until: Option<Validity>,
        seq: u64,
        load: NewLoad,
        deadline: Moment,
    ) -> PendingWrite {
        let (until, is_late) = (until.as_ref(), || self.is_past(deadline));
        for table in &self.tables {
            if let Err(locked) = self.wait_for_table(&table.shape, &load.retries, until, is_late).await {
                return PendingWrite::done(load.retries.end(Written::Failed(locked)));
            }
        }
        self.submit(Permit { grant: &grant, until }, seq, load, deadline)
    }

    /// Waits until the table is no longer known to be locked, or until the flow must stop. A write waits here, because
    /// each retry in the committer would delay other tables by a second.
    async fn wait_for_table(
        &self,
        shape: &Shape,
        retries: &Retries,
        until: Option<&Validity>,
        is_late: impl Fn() -> bool,
    ) -> Result<(), Reason> {
        let pool = &self.hub.pool;
        let may_wait = || !retries.is_stopping() && until.is_none_or(|it| pool.world.now() < it.get());
        while shape.is_locked.load(Ordering::Relaxed) && may_wait() {
            let locked = pool.locked_reason(&shape.target);
            if !retries.continue_after(&locked, is_late()) {
                return Err(locked);
            }
            Box::pin(shape.test_lock(pool)).await;
        }
        Ok(())
    }
}

impl FlowTable for MySqlTable {
    fn raise(self: Arc<Self>, grant: &Grant, will_write: bool) -> BoxFuture<'static, Result<Claimed, ClaimError>> {
        let (raised, grant) = (self.queue_claim(grant, will_write), grant.clone());
        if !will_write {
            return Box::pin(raised);
        }
        Box::pin(async move {
            let (first, wanted) = (raised.await, self.tables.iter().map(|it| &it.shape.wanted).collect());
            self.hub.column_adder.complete_claim(wanted, first, || self.queue_claim(&grant, true)).await
        })
    }

    fn write(self: &Arc<Self>, permit: Permit<'_>, seq: u64, load: NewLoad) -> PendingWrite {
        self.submit_when_unlocked(permit, seq, load, self.hub.pool.world.now().after(RETRY_TIMEOUT))
    }

    fn ledger(&self) -> &Ledger {
        &self.hub.ledger
    }

    fn archive(&self) -> Arc<dyn Archive> {
        Arc::new(MySqlArchive(Arc::clone(&self.hub.pool)))
    }

    fn check(self: Arc<Self>) -> Option<BoxFuture<'static, Result<(), Reason>>> {
        let pool = Arc::clone(&self.hub.pool);
        let login =
            Box::pin(async move { pool.in_background(pool.check_login()).await.map_err(|it| pool.reason(&it)) });
        let login = self.hub.check_login.join_or(login);
        Some(Box::pin(async move {
            login.await?;
            let pool = &self.hub.pool;
            for table in &self.tables {
                or_empty(pool.in_background(table.shape.check(pool)).await).map_err(|it| pool.reason(&it))?;
            }
            Ok(())
        }))
    }

    fn warnings(&self) -> Vec<Reason> {
        let pool = &self.hub.pool;
        pool.slow_reason().into_iter().chain(pool.durability_notice().filter(|_| !self.resumes)).collect()
    }
}

impl Pacing for MySqlTable {
    fn hurry(&self, flow: &FlowId) {
        self.hub.group.hurry(flow);
    }

    fn time_for_rows(&self, took: Duration) -> Duration {
        took.saturating_sub(self.hub.group.table_allowance())
    }
}
