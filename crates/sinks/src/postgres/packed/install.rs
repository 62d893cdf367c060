//! Creates the tables and functions of packed commits, and checks that the sink's role can use them.

use std::time::Duration;

use tenure_document::moment::Moment;
use tenure_postgres::{
    error::error_message,
    sqlstate::{ErrorClass, error_class},
};
use tokio_postgres::Error;
use tracing::debug;

use super::{Packing, restore};
use crate::postgres::{
    session::Session,
    sql::{SCHEMA_LOCK, SCHEMA_LOCK_TIMEOUT_SQL},
};

const SCHEMA: &str = concat!(include_str!("tables.sql"), include_str!("progress.sql"), include_str!("schema.sql"));
/// Changes format version 1 to version 2. Unlike [`SCHEMA`], it takes no lock that delays other nodes' commits.
const UPDATE: &str = include_str!("progress.sql");
/// Creates everything next to the fence table. The functions keep this path, so no caller can redirect them.
const SET_SEARCH_PATH: &str = "SELECT set_config('search_path', relnamespace::regnamespace || ', pg_temp', true)
    FROM pg_class WHERE oid = 'tenure_flow_fence'::regclass;";
/// How long claims do not try the installation again after it has failed, because each attempt may wait for a lock.
const RETRY_DELAY: Duration = Duration::from_secs(30);

/// Query for the fields of [`Found`]. Objects count only if they belong to the schema of the fence table.
const SELECT_FOUND: &str = "SELECT triggers = 2 AND has_tables, is_granted, enabled = 2, fence.relrowsecurity,
           coalesce(obj_description(to_regclass('tenure_flow_progress'), 'pg_class') LIKE '%Format version%', false)
    FROM pg_class fence, LATERAL (
        SELECT count(*) FILTER (WHERE 'search_path=' || fence.relnamespace::regnamespace || ', pg_temp' = ANY (proconfig))
                   AS triggers,
               count(*) FILTER (WHERE tgenabled = 'A'
                   OR tgenabled = 'O' AND current_setting('session_replication_role') <> 'replica') AS enabled
          FROM pg_trigger JOIN pg_proc ON pg_proc.oid = tgfoid
         WHERE tgrelid = fence.oid AND tgname IN ('tenure_packed_revoke', 'tenure_packed_truncate')) AS triggers,
    LATERAL (
        SELECT bool_and(c.oid IS NOT NULL) AS has_tables,
               bool_and(coalesce(has_table_privilege(c.oid, privilege), false)) AS is_granted
          FROM unnest('{tenure_flow_fence, tenure_flow_progress, tenure_packed_writers, tenure_packed_slots,
                        tenure_packed_entries}'::text[]) AS name
               LEFT JOIN pg_class c ON c.oid = to_regclass(name) AND c.relnamespace = fence.relnamespace,
               unnest('{SELECT, INSERT, UPDATE, DELETE}'::text[]) AS privilege
         WHERE privilege = 'SELECT' OR name <> 'tenure_flow_progress') AS tables
    WHERE fence.oid = to_regclass('tenure_flow_fence')";

/// Query that returns a row if packed commits have ever been used with the fence table's schema.
const SELECT_SLOTS_TABLE: &str = "SELECT FROM pg_class fence JOIN pg_class slots USING (relnamespace)
    WHERE fence.oid = to_regclass('tenure_flow_fence') AND slots.relname = 'tenure_packed_slots'";
const SELECT_ANY_SLOT: &str = "SELECT FROM tenure_packed_slots WHERE revoked_after IS NULL LIMIT 1";

/// Retires writers until no flow has a slot. It fails like a lock timeout if that takes too many attempts.
const RETIRE_ALL: &str = "DO $tenure$ BEGIN
    FOR attempt IN 1..1000 LOOP
        IF NOT EXISTS (SELECT FROM tenure_packed_slots WHERE revoked_after IS NULL) THEN RETURN; END IF;
        PERFORM tenure_packed_retire_v1('0 s');
    END LOOP;
    RAISE EXCEPTION 'tenure: enable the triggers of tenure_flow_fence' USING ERRCODE = 'lock_not_available';
END $tenure$";

/// Returns the statements that install packed commits. They must run in one transaction.
pub(in crate::postgres) fn script() -> String {
    format!("{SET_SEARCH_PATH}\n{SCHEMA}\n{}", restore::accept())
}

/// The result of the latest check.
#[derive(Default)]
pub(super) struct Status {
    /// `None` until a flow with the option has been claimed, or a connection has found the triggers missing.
    found: Option<Found>,
    /// The time and the error of the latest installation, if that failed.
    failure: Option<(Moment, String)>,
}

#[derive(Clone, Copy)]
struct Found {
    is_installed: bool,
    is_granted: bool,
    /// Whether the triggers fire in this node's sessions.
    is_enabled: bool,
    /// Whether the fence table has row-level security, which could hide a fence from a fold.
    has_policies: bool,
    /// False if the view and the functions are those of format version 1, which ignore the hash of a flow's last record.
    keeps_hashes: bool,
}

impl Found {
    async fn read(session: &Session) -> Result<Found, Error> {
        let rows = session.query(SELECT_FOUND, &[]).await?;
        let flag = |at: usize| rows.first().is_some_and(|row| row.get(at));
        let [is_installed, is_granted, is_enabled, has_policies, keeps_hashes] = std::array::from_fn(flag);
        Ok(Found { is_installed, is_granted, is_enabled, has_policies, keeps_hashes })
    }

    fn is_current(self) -> bool {
        self.is_installed && self.keeps_hashes
    }
}

impl Status {
    /// Returns why a flow's commits cannot be packed, followed by the remedy.
    pub(super) fn obstacle(&self, needs_hash: bool) -> Option<String> {
        let Found { is_installed, is_granted, is_enabled, has_policies, keeps_hashes } = self.found?;
        if has_policies {
            Some("tenure_flow_fence has row-level security; disable that".to_owned())
        } else if !is_installed || needs_hash && !keeps_hashes {
            let error = self.failure.as_ref().map_or("they were dropped", |(_, error)| error);
            Some(format!(
                "its tables or triggers are missing or outdated ({error}); run one flow with the option as the owner of \
                 tenure_flow_fence"
            ))
        } else if !is_granted {
            let remedy = "grant SELECT, INSERT, UPDATE and DELETE on tenure_flow_fence, tenure_packed_writers, \
                tenure_packed_slots and tenure_packed_entries, and SELECT on tenure_flow_progress";
            Some(format!("the sink's role lacks privileges; {remedy}"))
        } else {
            (!is_enabled).then(|| "the triggers of tenure_flow_fence are disabled; enable them".to_owned())
        }
    }
}

impl Packing {
    /// Returns whether the latest check found that commits can be packed.
    pub(in crate::postgres) fn is_available(&self, needs_hash: bool) -> bool {
        let status = self.status.lock();
        status.found.is_some() && status.obstacle(needs_hash).is_none()
    }

    /// Returns whether the latest check found that [`PROGRESS_VIEW`](super::PROGRESS_VIEW) can be read.
    pub(in crate::postgres) fn has_view(&self) -> bool {
        self.status.lock().found.is_some_and(|found| found.is_granted)
    }

    /// Checks the database before flows with the option are claimed. With `may_install`, creates or updates
    /// the tables and functions, and adds the marker that [`restore`] describes.
    pub(in crate::postgres) async fn prepare(
        &self,
        session: &Session,
        may_install: bool,
        now: Moment,
    ) -> Result<(), Error> {
        let mut found = Found::read(session).await?;
        let has_just_failed = self.status.lock().failure.as_ref().is_some_and(|(at, _)| now.since(*at) < RETRY_DELAY);
        if !found.is_current() && !found.has_policies && may_install && !has_just_failed {
            let changes = if found.is_installed { UPDATE } else { SCHEMA };
            let script = format!(
                "{SCHEMA_LOCK_TIMEOUT_SQL} SELECT pg_advisory_xact_lock({SCHEMA_LOCK}); {SET_SEARCH_PATH} {changes}"
            );
            let failure = match session.execute(&script).await {
                Err(error) if matches!(error_class(&error), ErrorClass::Lost | ErrorClass::Server) => {
                    return Err(error);
                }
                installed => installed.err().map(|error| (now, error_message(&error))),
            };
            self.status.lock().failure = failure;
            found = Found::read(session).await?;
        }
        // Another node may have installed the tables since this node failed to.
        self.status.lock().failure.take_if(|_| found.is_current());
        // Without the trigger, a claim would miss the entries, and leave the previous holder its slot.
        if found.is_granted && !found.is_enabled {
            session.execute(RETIRE_ALL).await?;
        }
        if may_install && found.is_granted && !found.has_policies {
            match restore::mark(session).await {
                Err(error) if matches!(error_class(&error), ErrorClass::Lost | ErrorClass::Server) => {
                    return Err(error);
                }
                Err(error) => {
                    debug!(error = %error_message(&error), "cannot mark the packed tables; retrying at the next claim")
                }
                Ok(()) => {}
            }
        }
        self.status.lock().found = Some(found);
        Ok(())
    }

    /// Repairs a database whose packed positions a claim would miss, such as a restored dump of selected tables. Flows
    /// without the option need this too. Returns whether claims are safe.
    pub(in crate::postgres) async fn recover(&self, session: &Session, now: Moment) -> Result<bool, Error> {
        if !lacks_triggers(session).await? {
            return Ok(true);
        }
        // Repair the triggers even if no flow has a slot, because a role that may not read the slots relies on them.
        self.prepare(session, true, now).await?;
        Ok(!lacks_triggers(session).await? || session.query(SELECT_ANY_SLOT, &[]).await?.is_empty())
    }

    /// Returns the error of the latest installation, if that failed.
    pub(in crate::postgres) fn installation_error(&self) -> Option<String> {
        self.status.lock().failure.as_ref().map(|(_, error)| error.clone())
    }
}

/// Returns whether the table of slots exists, although no trigger would revoke a slot.
async fn lacks_triggers(session: &Session) -> Result<bool, Error> {
    Ok(!session.query(SELECT_SLOTS_TABLE, &[]).await?.is_empty() && !Found::read(session).await?.is_enabled)
}
