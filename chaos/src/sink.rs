//! The PostgreSQL database that the flows write to. A trigger logs every change of a fence row to an audit table, in
//! the transaction that makes the change. Another trigger logs the entries of packed commits in the same way. The test
//! can therefore tell which rows were written with each batch.

use std::{
    collections::{BTreeMap, BTreeSet},
    io,
    net::Ipv4Addr,
    path::PathBuf,
    sync::Arc,
    time::Duration,
};

use futures_util::TryStreamExt;
use tenure_document::{
    id::FlowId,
    token::{Holder, Token},
};
use tenure_fleet::{balance::RowCounter, documents::TABLE};
use tenure_flow_rules::gap::reasons;
use tenure_sim::{event::Event, time::Time};
use tenure_testbed::server::Postgres;
use tokio_postgres::{Client, NoTls, SimpleQueryMessage};

use crate::record::Record;

/// The table that the flows write to. The columns `came` and `by` record the order of insertion and the inserting
/// transaction. Tenure does not know about these columns.
const OWN_TABLE: &str = "CREATE TABLE trades (feed text, seq bigint, at bigint, price numeric,
    came bigserial, by xid8 NOT NULL DEFAULT pg_current_xact_id())";

/// Creates the audit table, which has one row for each change of a fence. The row is inserted in the same transaction,
/// so a change that is rolled back leaves no row. For any one flow, the order of `id` is the commit order, because the
/// fence row stays locked until the commit.
///
/// A change that only copies a packed batch into its fence is `folded`, or `raised` if it is part of a claim.
///
/// Tenure does not pack commits while the fence table has a trigger that it does not know, unless that is an internal
/// trigger. The last statement therefore declares the audit's trigger as internal.
const AUDIT: &str = "
CREATE TABLE chaos_audit (id bigserial PRIMARY KEY, by xid8 NOT NULL, what text NOT NULL,
    flow text NOT NULL, lineage bigint NOT NULL, epoch bigint NOT NULL, attempt bigint NOT NULL,
    holder text NOT NULL, seq bigint NOT NULL, position text, origin bigint NOT NULL);
CREATE INDEX ON chaos_audit (flow, seq) WHERE what = 'packed';
CREATE TABLE chaos_began AS SELECT pg_current_xact_id() AS by;
CREATE FUNCTION chaos_audit() RETURNS trigger LANGUAGE plpgsql AS $$ DECLARE
    fence tenure_flow_fence := CASE TG_OP WHEN 'DELETE' THEN OLD ELSE NEW END;
    change text := CASE WHEN TG_OP = 'DELETE' THEN 'deleted'
        WHEN TG_OP = 'INSERT' OR NEW.seq = OLD.seq THEN 'raised'
        WHEN NOT EXISTS (SELECT FROM chaos_audit WHERE what = 'packed' AND flow = NEW.flow AND seq = NEW.seq) THEN 'moved'
        WHEN (NEW.lineage, NEW.epoch, NEW.attempt, NEW.holder) = (OLD.lineage, OLD.epoch, OLD.attempt, OLD.holder)
        THEN 'folded' ELSE 'raised' END;
BEGIN
    -- A flow that joins a writer of packed commits first updates its fence without changing it.
    IF NEW IS NOT DISTINCT FROM OLD THEN RETURN NULL; END IF;
    INSERT INTO chaos_audit (by, what, flow, lineage, epoch, attempt, holder, seq, position, origin)
    VALUES (pg_current_xact_id(), change,
        fence.flow, fence.lineage, fence.epoch, fence.attempt, fence.holder, fence.seq, fence.position,
        fence.origin);
    RETURN NULL;
END $$;
CREATE TRIGGER chaos_audit AFTER INSERT OR UPDATE OR DELETE ON tenure_flow_fence
    FOR EACH ROW EXECUTE FUNCTION chaos_audit();
UPDATE pg_trigger SET tgisinternal = true WHERE tgname = 'chaos_audit';";

/// Adds a row to the audit table for each packed batch. An entry has no token, so the row gets the token that the flow
/// had when it was given its slot. The fence's current token would hide an entry of a former holder.
const PACKED_AUDIT: &str = "
CREATE TABLE chaos_slots (writer bigint, slot bigint, LIKE tenure_flow_fence, PRIMARY KEY (writer, slot));
CREATE FUNCTION chaos_slot() RETURNS trigger LANGUAGE plpgsql AS $$ BEGIN
    INSERT INTO chaos_slots SELECT NEW.writer, NEW.slot, * FROM tenure_flow_fence WHERE flow = NEW.flow;
    RETURN NULL;
END $$;
CREATE TRIGGER chaos_slot AFTER INSERT ON tenure_packed_slots FOR EACH ROW EXECUTE FUNCTION chaos_slot();
CREATE FUNCTION chaos_entry() RETURNS trigger LANGUAGE plpgsql AS $$ BEGIN
    INSERT INTO chaos_audit (by, what, flow, lineage, epoch, attempt, holder, seq, position, origin)
    SELECT pg_current_xact_id(), 'packed', s.flow, s.lineage, s.epoch, s.attempt, s.holder, e.seq,
           coalesce(e.position, s.position), s.origin
      FROM unnest(NEW.slots, NEW.seqs, NEW.positions) AS e(slot, seq, position),
           LATERAL (SELECT * FROM chaos_slots WHERE writer = NEW.writer AND slot = e.slot LIMIT 1) s;
    RETURN NULL;
END $$;
CREATE TRIGGER chaos_entry AFTER INSERT ON tenure_packed_entries FOR EACH ROW EXECUTE FUNCTION chaos_entry();";

/// Selects the audit rows with their commit timestamps. The database server uses the same wall clock as the test.
const HISTORY: &str = "SELECT (extract(epoch FROM pg_xact_commit_timestamp(xid(by))) * 1000000)::bigint,
    by::text, what, flow, lineage, epoch, attempt, holder, seq, position, origin FROM chaos_audit ORDER BY id";

/// Selects the rows that were written since the audit began, with their transactions, in order of insertion.
/// Transactions with a lower ID are excluded, because they may have updated their fence before the trigger existed.
const ROWS: &str = "SELECT by::text, feed, seq FROM trades WHERE by > (SELECT by FROM chaos_began) ORDER BY came";

/// The statements that `--sabotage` runs, each in its own transaction. Feeds 0 to 2 are resumable, and feeds 5 and 8
/// are live.
///
/// 1. Duplicate a row of feed 0.
/// 2. Lower the fence of feed 0.
/// 3. Delete and reinsert a row of feed 1, so that nothing is missing but the transaction updates no fence.
/// 4. Delete the fence row of feed 2.
/// 5. Delete the rows of feed 5.
/// 6. Duplicate a row of feed 8.
const DAMAGE: [&str; 6] = [
    "INSERT INTO trades (feed, seq, at, price) SELECT feed, seq, at, price FROM trades
        WHERE feed = 'f000' ORDER BY seq LIMIT 1",
    "UPDATE tenure_flow_fence SET lineage = lineage - 1 WHERE flow = 'f000'",
    "WITH gone AS (DELETE FROM trades WHERE ctid =
            (SELECT ctid FROM trades WHERE feed = 'f001' ORDER BY seq LIMIT 1) RETURNING feed, seq, at, price)
        INSERT INTO trades (feed, seq, at, price) SELECT * FROM gone",
    "DELETE FROM tenure_flow_fence WHERE flow = 'f002'",
    "DELETE FROM trades WHERE feed = 'f005'",
    "INSERT INTO trades (feed, seq, at, price) SELECT feed, seq, at, price FROM trades WHERE feed = 'f008' LIMIT 1",
];

/// Maximum number of examples in the message of a violation.
const NAMED_MAX: usize = 5;

/// The test's PostgreSQL database. Clones share the same server.
#[derive(Clone)]
pub(crate) struct Sink {
    postgres: Arc<Postgres>,
    url: String,
}

/// For each flow and position, the time, token and sequence number of the commit that made the position durable.
pub(crate) type Durable = BTreeMap<String, BTreeMap<u64, (Time, Token, u64)>>;

/// One change of a fence row, or one packed batch.
pub(crate) struct FenceChange {
    pub(crate) at: Time,
    pub(crate) event: Event,
    /// Whether the event is a batch that has added an entry instead of updating its fence.
    pub(crate) is_packed: bool,
    /// The position in the fence row after the change.
    pub(crate) position: Option<u64>,
}

/// The positions of a row in the gap ledger.
pub(crate) struct LedgerRow {
    pub(crate) before: Option<u64>,
    pub(crate) after: Option<u64>,
    /// Whether the ledger claims that the gap's records were only delayed.
    pub(crate) is_delayed: bool,
}

/// The contents of the audit table, matched with the stored rows.
#[derive(Default)]
pub(crate) struct Account {
    /// Every change of a fence, with the records that came in the same transaction.
    pub(crate) changes: Vec<FenceChange>,
    /// Violations that the audit has found, such as rows that were written without an update of their fence.
    pub(crate) accusations: Vec<String>,
}

impl Sink {
    /// Starts a dedicated PostgreSQL server. If `at` is set, the server also listens on that address.
    pub(crate) fn start(at: Option<Ipv4Addr>) -> Sink {
        let postgres = match at {
            Some(address) => Postgres::start_at(address.into()),
            None => Postgres::start(),
        };
        let url = postgres.database();
        postgres.sql(&url, "ALTER SYSTEM SET track_commit_timestamp = on");
        postgres.restart();
        postgres.sql(&url, OWN_TABLE);
        Sink { postgres: Arc::new(postgres), url }
    }

    /// Returns the connection URL that the nodes use.
    pub(crate) fn url(&self) -> &str {
        &self.url
    }

    /// Starts auditing the fences and the packed batches. Tenure's tables must already exist. Earlier changes are not
    /// recorded.
    pub(crate) fn audit(&self) {
        self.postgres.sql(&self.url, AUDIT);
        self.postgres.sql(&self.url, PACKED_AUDIT);
    }

    /// True once Tenure has made its tables, including those of packed commits.
    pub(crate) fn has_fences(&self) -> bool {
        self.postgres.sql(&self.url, "SELECT to_regclass('tenure_flow_progress') IS NOT NULL") == "t"
    }

    /// Kills every process of the server and starts it again.
    pub(crate) async fn crash(&self) -> io::Result<()> {
        let postgres = Arc::clone(&self.postgres);
        let crashed = move || {
            postgres.kill9();
            postgres.start_again();
        };
        tokio::task::spawn_blocking(crashed).await.map_err(io::Error::other)
    }

    /// Locks the flows' table against writers for `span`.
    pub(crate) async fn lock_table(&self, span: Duration) -> Result<bool, tokio_postgres::Error> {
        self.hold("LOCK TABLE trades IN SHARE MODE", span).await?;
        Ok(true)
    }

    /// Locks a flow's fence row for `span`. Returns false if the row does not exist.
    pub(crate) async fn lock_fence(&self, flow: &str, span: Duration) -> Result<bool, tokio_postgres::Error> {
        let lock = format!("SELECT 1 FROM tenure_flow_fence WHERE flow = '{flow}' FOR UPDATE");
        Ok(self.hold(&lock, span).await? > 0)
    }

    /// Runs the statement `lock`, and holds its locks for `span`. Returns the number of rows that the statement
    /// selected.
    async fn hold(&self, lock: &str, span: Duration) -> Result<usize, tokio_postgres::Error> {
        let client = self.client().await?;
        client.batch_execute("BEGIN; SET LOCAL lock_timeout = '3s'").await?;
        let locked = client.simple_query(lock).await?;
        tokio::time::sleep(span).await;
        client.batch_execute("ROLLBACK").await?;
        Ok(locked.iter().filter(|said| matches!(said, SimpleQueryMessage::Row(_))).count())
    }

    /// Deliberately corrupts the data with [`DAMAGE`]. The checks must detect each corruption.
    pub(crate) async fn damage(&self) -> Result<(), tokio_postgres::Error> {
        let client = self.client().await?;
        for sql in DAMAGE {
            client.batch_execute(sql).await?;
        }
        Ok(())
    }

    async fn client(&self) -> Result<Client, tokio_postgres::Error> {
        let (client, connection) = tokio_postgres::connect(&self.url, NoTls).await?;
        // The connection's task ends when the client is dropped.
        tokio::spawn(connection);
        Ok(client)
    }

    /// Compares the stored rows of the given feeds with the number of records that each feed has produced.
    pub(crate) async fn count(&self, produced: &BTreeMap<String, u64>) -> Result<RowCounter, tokio_postgres::Error> {
        let mut count = RowCounter::of(produced);
        let client = self.client().await?;
        let rows = client.query_raw::<_, i64, _>(&format!("SELECT feed, seq FROM {TABLE}"), []).await?;
        let mut rows = std::pin::pin!(rows);
        while let Some(row) = rows.try_next().await? {
            let feed: &str = row.get(0);
            if produced.contains_key(feed) {
                count.row(feed, row.get(1));
            }
        }
        Ok(count)
    }

    /// Returns a flow's records that are stored or rejected, and the number that its backlogs have dropped.
    pub(crate) async fn kept_and_dropped(&self, flow: &str) -> Result<(BTreeSet<u64>, u64), tokio_postgres::Error> {
        const KEPT: &str = r#"SELECT seq FROM trades WHERE feed = $1 UNION ALL
            SELECT substring(encode(raw, 'escape') FROM '"seq":(\d+),')::bigint FROM tenure_rejected WHERE flow = $1"#;
        const DROPPED: &str =
            "SELECT coalesce(sum(missing), 0)::bigint FROM tenure_gaps WHERE flow = $1 AND reason = ANY($2)";
        let client = self.client().await?;
        let kept = client.query(KEPT, &[&flow]).await?;
        let reasons = [reasons::BACKLOG_FULL, reasons::SPOOL_DAMAGED, reasons::BACKLOG_DISCARDED].as_slice();
        let dropped: i64 = client.query_one(DROPPED, &[&flow, &reasons]).await?.get(0);
        Ok((kept.iter().filter_map(|row| Some(row.get::<_, Option<i64>>(0)? as u64)).collect(), dropped as u64))
    }

    /// Returns the time at which each of a flow's rows was committed.
    pub(crate) async fn commit_times(
        &self,
        flow: &str,
        record: &Record,
    ) -> Result<BTreeMap<u64, Time>, tokio_postgres::Error> {
        const TIMES: &str = "SELECT seq, (extract(epoch FROM pg_xact_commit_timestamp(xid(by))) * 1000000)::bigint
            FROM trades WHERE feed = $1";
        let rows = self.client().await?.query(TIMES, &[&flow]).await?;
        let time = |micros: Option<i64>| record.at_wall(micros.unwrap_or(0) as u64);
        Ok(rows.iter().map(|row| (row.get::<_, i64>(0) as u64, time(row.get(1)))).collect())
    }

    /// Returns a flow's gaps, oldest first.
    pub(crate) async fn ledger(&self, flow: &str) -> Result<Vec<LedgerRow>, tokio_postgres::Error> {
        const GAPS: &str = "SELECT position_before, position_after, records IS NOT DISTINCT FROM 'delayed'
            FROM tenure_gaps WHERE flow = $1 ORDER BY lineage, epoch, attempt, seq, part";
        let rows = self.client().await?.query(GAPS, &[&flow]).await?;
        let position = |text: Option<String>| text?.parse::<u64>().ok();
        let gaps = rows.iter().map(|row| LedgerRow {
            before: position(row.get(0)),
            after: position(row.get(1)),
            is_delayed: row.get(2),
        });
        Ok(gaps.collect())
    }

    /// Returns a flow's records that have more than one row.
    pub(crate) async fn duplicates(&self, flow: &str) -> Result<Vec<u64>, tokio_postgres::Error> {
        const DUPLICATES: &str = "SELECT seq FROM trades WHERE feed = $1 GROUP BY seq HAVING count(*) > 1 ORDER BY seq";
        let rows = self.client().await?.query(DUPLICATES, &[&flow]).await?;
        Ok(rows.iter().map(|row| row.get::<_, i64>(0) as u64).collect())
    }

    /// Exports a table as CSV.
    pub(crate) async fn csv(&self, table: &str) -> Result<Vec<u8>, tokio_postgres::Error> {
        let client = self.client().await?;
        let rows = client.copy_out(&format!("COPY {table} TO STDOUT (FORMAT csv, HEADER)")).await?;
        rows.try_fold(Vec::new(), async |mut text, more| {
            text.extend_from_slice(&more);
            Ok(text)
        })
        .await
    }

    /// Where the server's log is.
    pub(crate) fn log(&self) -> PathBuf {
        self.postgres.data_dir().with_file_name("log")
    }

    /// Returns the number of rejected records.
    pub(crate) async fn rejected(&self) -> Result<i64, tokio_postgres::Error> {
        let client = self.client().await?;
        Ok(client.query_one("SELECT count(*) FROM tenure_rejected", &[]).await?.get(0))
    }

    /// Reads the audit table. Returns every change of a fence, and a violation if rows were written without one.
    pub(crate) async fn account(&self, record: &Record) -> Result<Account, tokio_postgres::Error> {
        let client = self.client().await?;
        let mut rows_of = rows(&client).await?;
        let changes = client.query_raw::<_, i64, _>(HISTORY, []).await?;
        let mut changes = std::pin::pin!(changes);
        let mut account = Account::default();
        while let Some(row) = changes.try_next().await? {
            let number = |column: usize| row.get::<_, i64>(column) as u64;
            let name: &str = row.get(3);
            let at = record.at_wall(number(0));
            let Ok(flow) = FlowId::new(name) else {
                account.accusations.push(format!("fences_are_of_flows: {at} {name:?} is no flow's id"));
                continue;
            };
            let token = Token { lineage: number(4), epoch: number(5), attempt: number(6) as u32 };
            let holder = Holder(u128::from_str_radix(row.get(7), 16).unwrap_or(0));
            let (sink, seq) = (0, number(8));
            let position = row.get::<_, Option<String>>(9).and_then(|position| position.parse().ok());
            let what: &str = row.get(2);
            let event = match what {
                "folded" => continue,
                "raised" => Event::Claimed { sink, flow, token, holder, seq, position, origin: number(10) },
                "moved" | "packed" => {
                    let records = rows_of.remove(&(row.get::<_, String>(1), flow.to_string())).unwrap_or_default();
                    Event::Committed { sink, flow, token, holder, seq, records, position }
                }
                _ => {
                    account
                        .accusations
                        .push(format!("fence_is_kept: {at} the fence row of {flow} {token} was deleted"));
                    continue;
                }
            };
            account.changes.push(FenceChange { at, event, is_packed: what == "packed", position });
        }
        account.accusations.extend(stale(&rows_of));
        Ok(account)
    }
}

/// The records that each transaction wrote for each feed, in order of insertion.
type RowsOf = BTreeMap<(String, String), Vec<u64>>;

async fn rows(client: &Client) -> Result<RowsOf, tokio_postgres::Error> {
    let rows = client.query_raw::<_, i64, _>(ROWS, []).await?;
    let mut rows = std::pin::pin!(rows);
    let mut of = RowsOf::new();
    while let Some(row) = rows.try_next().await? {
        of.entry((row.get(0), row.get(1))).or_default().push(row.get::<_, i64>(2) as u64);
    }
    Ok(of)
}

/// Returns a violation if rows remain after every batch was matched with its rows. Such rows have bypassed the fence.
fn stale(left: &RowsOf) -> Option<String> {
    let some: Vec<String> = left
        .iter()
        .take(NAMED_MAX)
        .map(|((by, feed), records)| format!("{feed} {records:?} by transaction {by}"))
        .collect();
    (!left.is_empty()).then(|| {
        format!(
            "stale_row: Every row comes in a transaction that moves its flow's fence or adds its entry. {} did not: {}",
            left.values().map(Vec::len).sum::<usize>(),
            some.join("; ")
        )
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn rows_written_outside_any_batch_are_reported_as_a_violation() {
        assert_eq!(stale(&RowsOf::new()), None);
        let left = RowsOf::from([(("77".to_owned(), "f001".to_owned()), vec![3, 4])]);
        let said = stale(&left).unwrap();
        assert!(said.contains("2 did not") && said.contains("f001 [3, 4] by transaction 77"), "{said}");
    }
}
