//! What a hub's tasks share: the address, the tables that were found, and one connection more for looking and
//! for clearing the way while the others are busy.

use std::{
    collections::BTreeMap,
    sync::{
        Arc, Mutex, PoisonError,
        atomic::{AtomicBool, Ordering},
    },
    time::Duration,
};

use tenure_core::{
    flow::{Reason, reason::Code},
    id::FlowId,
    token::Token,
};
use tokio_postgres::types::Type;
use tracing::{info, warn};

use super::{
    LOOK_MAX, WRITERS,
    address::Address,
    check::check_on,
    fence,
    locked::LockedTables,
    session::{Backend, OwnPids, Purpose, Session, spoken, unreachable},
    table::Layouts,
};
use crate::{sink::rejected::AsideCounts, world::World};

/// A claim or a batch that waits this long for a lock has its way cleared.
const BLOCKED_AFTER: Duration = Duration::from_millis(500);
/// A batch that has no answer after this long is looked after: batches take milliseconds.
const WATCHED_AFTER: Duration = Duration::from_secs(5);
/// And again after this.
const WATCHED_EVERY: Duration = Duration::from_secs(2);
/// To log in has deadlines of its own, for each host; this one is for what is asked right after.
const OPEN_MAX: Duration = Duration::from_secs(20);

/// Ends backends of Tenure (other than this process's own) that stand in a backend's way and wait for a client
/// that does not go on. One that works gets out of the way by itself, and one that waits for a standby has
/// committed already.
const CLEAR: &str = "SELECT a.pid, a.application_name, pg_terminate_backend(a.pid) FROM pg_stat_activity a
    WHERE a.pid = ANY (pg_blocking_pids($1)) AND a.application_name LIKE 'tenure/%' AND a.pid <> ALL ($2)
      AND (a.state IS NULL OR a.wait_event = 'ClientRead')";
/// What a backend does. Other roles' are not told, and not asked for.
const DOES: &str = "SELECT coalesce(wait_event, ''), coalesce(state, '') FROM pg_stat_activity WHERE pid = $1";

/// A backend, seen from outside.
enum Activity {
    /// It does its work, or waits for that.
    Works(String),
    /// It waits for us.
    Idle,
    Gone,
    /// Nobody answers.
    Silence,
    /// We were not let in, or a pooler has no server for us, which says nothing about others.
    Unknown,
}

pub(super) struct Shared {
    pub(super) address: Address,
    application_name: Box<str>,
    pub(super) world: Arc<dyn World>,
    pub(super) layouts: Layouts,
    pub(super) locked: LockedTables,
    own: Arc<OwnPids>,
    /// Opened when needed.
    aside: tokio::sync::Mutex<Option<Session>>,
    told_about_rights: AtomicBool,
    /// What each writer, and the claimer, waits for, if that takes long.
    notes: Mutex<[Option<Reason>; WRITERS + 1]>,
    pub(super) kept: AsideCounts,
}

impl Shared {
    pub(super) fn new(url: &str, application_name: &str, world: Arc<dyn World>) -> Result<Shared, Reason> {
        Ok(Shared {
            address: Address::parse(url)?,
            application_name: application_name.into(),
            world,
            layouts: Layouts::default(),
            locked: LockedTables::default(),
            own: Arc::default(),
            aside: tokio::sync::Mutex::new(None),
            told_about_rights: AtomicBool::new(false),
            notes: Mutex::default(),
            kept: AsideCounts::default(),
        })
    }

    pub(super) fn reason(&self, detail: &str) -> Reason {
        Reason::new(Code::SinkUnreachable, format!("postgres {}: {detail}", self.address))
    }

    /// Why claims are refused by the server as a whole.
    pub(super) fn refusal(&self, detail: &str) -> Reason {
        Reason::new(Code::SinkRefuses, format!("postgres {}: {detail}", self.address))
    }

    pub(super) async fn connect(&self, purpose: Purpose) -> Result<Session, Reason> {
        let opening = Session::open(&self.address, &self.application_name, purpose, &self.own);
        tokio::select! {
            opened = opening => opened,
            () = self.world.sleep(OPEN_MAX) => Err(self.reason("the server lets us in and does not answer")),
        }
    }

    pub(super) fn note(&self, writer: usize, reason: Option<Reason>) {
        self.notes.lock().unwrap_or_else(PoisonError::into_inner)[writer] = reason;
    }

    /// What somebody waits for.
    pub(super) fn noted(&self) -> Option<Reason> {
        self.notes.lock().unwrap_or_else(PoisonError::into_inner).iter().flatten().next().cloned()
    }

    /// While the other side of a select waits for the server: says what it waits for, and ends with the reason
    /// when the server has lost the transaction or does not answer any more. A server that works is waited
    /// for: to cut it off would only give it the same work again.
    pub(super) async fn watch(&self, writer: usize, backend: &Backend) -> Reason {
        self.world.sleep(WATCHED_AFTER).await;
        let (mut waited_for_us, mut was_silent) = (false, false);
        loop {
            let Some(pid) = backend.pid() else { return self.reason("no answer for 5 s") };
            match self.ask_about(pid).await {
                Activity::Silence if was_silent => return self.reason("the server does not answer"),
                Activity::Silence => {
                    was_silent = true;
                    continue;
                }
                Activity::Gone => return self.reason("the server does not know the transaction any more"),
                Activity::Idle if waited_for_us => return self.reason("what was sent does not arrive"),
                Activity::Idle => waited_for_us = true,
                Activity::Unknown => waited_for_us = false,
                Activity::Works(event) => {
                    waited_for_us = false;
                    let detail = match event.as_str() {
                        "SyncRep" => {
                            format!("postgres {} waits for its synchronous standby; is that up?", self.address)
                        }
                        "" => format!("postgres {} is busy with it", self.address),
                        event => format!("postgres {} is busy with it ({event})", self.address),
                    };
                    self.note(writer, Some(Reason::new(Code::SinkSlow, detail)));
                }
            }
            was_silent = false;
            self.world.sleep(WATCHED_EVERY).await;
        }
    }

    /// What that backend does, as another connection sees it.
    async fn ask_about(&self, pid: i32) -> Activity {
        let ask = async {
            let mut aside = self.aside.lock().await;
            let Ok(session) = self.opened(&mut aside).await else { return Activity::Unknown };
            let Ok(rows) = session.query(DOES, &[(&pid, Type::INT4)]).await else {
                *aside = None;
                return Activity::Unknown;
            };
            let Some(row) = rows.first() else { return Activity::Gone };
            let (event, state): (String, String) = (row.get(0), row.get(1));
            if state.starts_with("idle") { Activity::Idle } else { Activity::Works(event) }
        };
        tokio::select! {
            seen = ask => seen,
            () = self.world.sleep(LOOK_MAX) => {
                if self.address.is_anybody_there().await { Activity::Unknown } else { Activity::Silence }
            }
        }
    }

    /// While the other side of a select waits: any session of Tenure that blocks that backend is ended.
    /// Never returns.
    pub(super) async fn clear_the_way(&self, backend: &Backend) {
        loop {
            self.world.sleep(BLOCKED_AFTER).await;
            let Some(pid) = backend.pid() else { continue };
            let cleared = tokio::select! {
                cleared = self.clear_once(pid) => cleared,
                () = self.world.sleep(LOOK_MAX) => continue,
            };
            if let Err(error) = cleared
                && !self.told_about_rights.swap(true, Ordering::Relaxed)
            {
                warn!(sink = %self.address, %error, "could not end the transactions that stand in the way; they end by their own timeout after 2 s. All nodes should use one role, or roles that are members of pg_signal_backend");
            }
        }
    }

    async fn clear_once(&self, pid: i32) -> Result<(), Reason> {
        let mut aside = self.aside.lock().await;
        let session = self.opened(&mut aside).await?;
        let ended = session.query(CLEAR, &[(&pid, Type::INT4), (&self.own.all(), Type::INT4_ARRAY)]).await;
        let ended = ended.map_err(|error| self.reason(&spoken(&error)))?;
        for row in &ended {
            let (whose, pid): (String, i32) = (row.get(1), row.get(0));
            info!(sink = %self.address, whose, pid, "ended a transaction that stood in the way of a claim or a batch");
        }
        Ok(())
    }

    async fn opened<'s>(&self, aside: &'s mut Option<Session>) -> Result<&'s Session, Reason> {
        if aside.as_ref().is_none_or(Session::is_closed) {
            *aside = Some(self.connect(Purpose::Aside).await?);
        }
        aside.as_ref().ok_or_else(|| self.reason("not connected"))
    }

    /// The outer error is that of the login.
    pub(super) async fn check(&self, table: &str) -> Result<Result<(), Reason>, Reason> {
        let mut aside = self.aside.lock().await;
        self.opened(&mut aside).await?;
        // The connection is kept only if the check passes, so that one which hangs is not used again.
        let session = aside.take().ok_or_else(|| self.reason("not connected"))?;
        Ok(check_on(&session, self, table).await.inspect(|()| *aside = Some(session)))
    }

    pub(super) async fn look(&self, flows: &[FlowId]) -> Result<BTreeMap<FlowId, Token>, Reason> {
        let mut aside = self.aside.lock().await;
        let session = self.opened(&mut aside).await?;
        let ids: Vec<&str> = flows.iter().map(FlowId::as_str).collect();
        match session.query(fence::LOOK, &[(&ids, Type::TEXT_ARRAY)]).await {
            Ok(rows) => Ok(fence::stored(&rows).into_iter().map(|(flow, stored)| (flow, stored.token)).collect()),
            Err(error) => {
                // Whatever it was, the next look starts anew.
                *aside = None;
                Err(unreachable(&self.address, &error))
            }
        }
    }
}
