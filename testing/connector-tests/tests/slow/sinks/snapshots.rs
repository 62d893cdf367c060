//! Tests the PostgreSQL sink while another client keeps an old snapshot, as a backup does.

use std::time::{Duration, Instant};

use tenure_codec::record::Batch;
use tenure_document::flow::reason::Code;
use tenure_testbed::server::Postgres;

use super::database::Db;
use crate::support::sinks::{Database, committed, first_claim, rows, sinks, write};

/// Allows for several reviews of the load, on a busy machine.
const TIMEOUT: Duration = Duration::from_secs(90);

#[tokio::test(flavor = "multi_thread")]
async fn expensive_fences_make_flows_commit_less_often_and_name_the_snapshot_until_it_ends() {
    // The transactions of other tests would hold back the snapshots of a shared server.
    let server = Postgres::start();
    let (admin, sinks) = (Db::at(&server.database()), sinks("a/1"));
    server.sql(&admin.url, "CREATE ROLE ordinary LOGIN; GRANT CREATE ON SCHEMA public TO ordinary");
    let db = Db::at(&admin.url.replace("//postgres@", "//ordinary@"));
    let (sink, grant) = first_claim(db.handle(&sinks, "f")).await;
    let backup = admin.session("pg_dump").await;
    backup.batch_execute("BEGIN ISOLATION LEVEL REPEATABLE READ").await.unwrap();
    let pid: i32 = backup.query_one("SELECT pg_backend_pid()", &[]).await.unwrap().get(0);
    // A busy machine would take too long to leave this many old versions by commits alone.
    admin.sql("DO $$ BEGIN FOR i IN 1..2000 LOOP UPDATE tenure_flow_fence SET at = at; END LOOP; END $$");

    let mut seq = 0;
    let mut write_until = async |is_limited: bool| {
        let start = Instant::now();
        while sink.pacing().min_write_interval().is_zero() == is_limited {
            assert!(start.elapsed() < TIMEOUT, "the interval is still {:?}", sink.pacing().min_write_interval());
            seq += 1;
            assert_eq!(write(&sink, &grant, seq, Batch { may_wait: true, ..rows([1]) }).await, committed(1, 0));
        }
    };
    write_until(true).await;
    let notice = sink.warnings().remove(0);
    let blocker = format!("the open transaction of process {pid} (pg_dump, role postgres)");
    assert!(notice.code == Code::OldSnapshot && notice.detail.contains(&blocker), "{notice}");
    assert!(notice.detail.contains("commits less often") && notice.detail.contains("`commits: packed`"), "{notice}");

    backup.batch_execute("COMMIT").await.unwrap();
    write_until(false).await;
    assert_eq!(sink.warnings(), []);
}
