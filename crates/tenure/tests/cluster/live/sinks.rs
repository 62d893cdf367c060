//! Stops, freezes and locks each kind of sink. One node writes to all of them, and their outages run concurrently.

use std::{
    io::{BufRead as _, BufReader, Write as _},
    process::{Child, Command, Stdio},
    sync::{Arc, Mutex},
    thread,
    time::{Duration, Instant},
};

use futures_util::TryStreamExt as _;
use mongodb::bson::{Document, doc};
use rustix::process::Signal;
use serde_json::{Value, json};
use tenure_testbed::{
    minio::{ACCESS_KEY, Minio, SECRET_KEY},
    mongodb::MongoDb,
    mysql::{MySqlFlavour, MySqlServer},
    port::free_port,
    size::size,
    upstream::Upstream,
};
use tokio::runtime::Handle;

use super::{LiveBed, LivePlan, Tally, tally::parse_rows};
use crate::support::cluster::{LONG_SESSIONS, TIMEOUT, figure, until};

/// Exceeds the time after which a database sink gives up on a server that does not respond.
const DATABASE_HANG_SECONDS: usize = 16;
/// Exceeds the request timeouts of the `s3` and `http` sinks.
const REQUEST_HANG_SECONDS: usize = 45;
/// Exceeds the five seconds for which a sink retries a write.
const FAILURE_SECONDS: usize = 7;

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn no_record_is_lost_during_an_outage_of_any_type_of_sink() {
    let sinks: [fn(Flow<'_>); 6] = [postgres, mysql, mongodb, sqlite, s3, http];
    let plan = LivePlan { arguments: LONG_SESSIONS, feeds: sinks.len(), rate: 10.0, ..LivePlan::default() };
    let live = &LiveBed::without_flows(plan).await;
    thread::scope(|scope| {
        for (feed, test) in sinks.into_iter().enumerate() {
            let runtime = Handle::current();
            scope.spawn(move || test(Flow { live, feed, runtime }));
        }
    });
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_backlog_is_handed_over_at_shutdown_even_if_an_upload_to_s3_hangs() {
    let plan = LivePlan { roles: &["server", "worker"], feeds: 1, ..LivePlan::default() };
    let (mut live, server) = (LiveBed::without_flows(plan).await, Minio::start());
    let bucket = server.bucket();
    let mut document = live.document(0);
    document["sink"] = json!({ "s3": s3_sink(&server, &bucket) });
    live.apply(&[document]).await;
    live.bed.even().await;
    live.wait_for_records(40).await;
    server.set_frozen(true);
    live.wait_for_records(40).await;
    live.feeds.stop_production();
    live.bed.add("worker").await;
    live.bed.end(1, Signal::TERM).await;
    live.bed.discard(1);
    server.set_frozen(false);
    let tally = || Tally::of(&live.feeds.counts(), s3_rows(&server, &bucket));
    until("the backlog is stored", TIMEOUT, || async { tally().lost() == 0 }).await;
    Tally { reconnects: 0, ..tally() }.assert_intact();
}

struct Flow<'l> {
    live: &'l LiveBed,
    feed: usize,
    runtime: Handle,
}

struct WritingFlow<'l, R> {
    flow: Flow<'l>,
    kind: &'static str,
    /// Returns the `feed` and `seq` of each stored row, in the order of storage.
    rows: R,
}

impl<'l> Flow<'l> {
    /// Applies the flow with this sink, and waits until it has stored records.
    fn start<R: Fn() -> Vec<(u64, u64)>>(self, kind: &'static str, sink: Value, rows: R) -> WritingFlow<'l, R> {
        let mut document = self.live.document(self.feed);
        document["sink"] = json!({ kind: sink });
        let api = self.live.bed.fleet.api(0).with_timeout(TIMEOUT);
        self.runtime.block_on(api.put(&document)).expect("the flow is applied");
        self.until("has stored a record", || self.view()["state"] == "running" && !rows().is_empty());
        WritingFlow { flow: self, kind, rows }
    }

    fn view(&self) -> Value {
        self.runtime.block_on(self.live.bed.fleet.api(0).flow(&format!("f{:03}", self.feed))).unwrap_or_default()
    }

    fn until(&self, what: &str, mut condition: impl FnMut() -> bool) {
        let start = Instant::now();
        while !condition() {
            assert!(start.elapsed() < TIMEOUT, "timed out waiting until the flow {what}: {}", self.view());
            thread::sleep(Duration::from_millis(500));
        }
    }
}

impl<R: Fn() -> Vec<(u64, u64)>> WritingFlow<'_, R> {
    /// Lets a fault that has just begun last for `seconds`, or for 30 in a long test. Then calls `repair`, and checks all
    /// records that were sent until then.
    fn survives(&self, fault: &str, seconds: usize, repair: impl FnOnce()) {
        let WritingFlow { flow, kind, rows } = self;
        let (start, mut reason) = (Instant::now(), Value::Null);
        thread::sleep(Duration::from_secs(size(seconds, seconds.max(30)) as u64));
        flow.until("reports the fault", || {
            reason = flow.view()["reason"]["code"].take();
            !reason.is_null()
        });
        let outage = start.elapsed();
        repair();
        let (sent, mut stored) = (flow.live.feeds.counts()[flow.feed].sent, Vec::new());
        flow.until("has caught up", || {
            stored = rows();
            stored.iter().any(|(_, seq)| *seq > sent)
        });
        stored.retain(|(_, seq)| *seq <= sent);
        let tally = Tally { sent, ..Tally::of(&[flow.live.feeds.counts()[flow.feed]], stored) };
        figure(format!("{kind} {fault} for {outage:.0?} ({reason}): {tally}"));
        // The `http` sink delivers at least once.
        Tally { doubled: if *kind == "http" { 0 } else { tally.doubled }, ..tally }.assert_intact();
    }
}

fn columns(integer: &str) -> Value {
    json!({ "feed": { "at": "/feed", "type": integer }, "seq": { "at": "/seq", "type": integer } })
}

/// Runs `sql` in a database client, which keeps its locks until its input is closed.
fn hold_locks(client: &mut Command, sql: &str) -> Child {
    let mut client = client.stdin(Stdio::piped()).stdout(Stdio::piped()).spawn().expect("the client runs");
    writeln!(client.stdin.as_mut().unwrap(), "{sql}; SELECT 'locked';").unwrap();
    assert!(BufReader::new(client.stdout.as_mut().unwrap()).lines().any(|line| line.unwrap() == "locked"));
    client
}

fn release_locks(mut client: Child) {
    assert!(client.wait().expect("the client exits").success());
}

fn postgres(flow: Flow<'_>) {
    let (live, server) = (flow.live, &flow.live.bed.postgres);
    let sink = live.document(flow.feed)["sink"]["postgres"].take();
    let flow = flow.start("postgres", sink, || parse_rows(&live.sql("SELECT feed, seq FROM trades ORDER BY n")));
    server.stop();
    flow.survives("stopped", FAILURE_SECONDS, || server.start_again());
    server.freeze();
    flow.survives("hung", DATABASE_HANG_SECONDS, || server.thaw());
    let client = hold_locks(server.psql_command(&live.admin_url, "BEGIN").args(["-f", "-"]), "LOCK TABLE trades");
    flow.survives("locked", FAILURE_SECONDS, || release_locks(client));
    server.put("standby.signal", "");
    server.restart();
    flow.survives("read-only", FAILURE_SECONDS, || server.promote());
    live.sql("ALTER ROLE writer NOLOGIN");
    live.sql("SELECT pg_terminate_backend(pid) FROM pg_stat_activity WHERE usename = 'writer'");
    flow.survives("rejecting the login", FAILURE_SECONDS, || drop(live.sql("ALTER ROLE writer LOGIN")));
}

fn mysql(flow: Flow<'_>) {
    let server = MySqlServer::start_durable(MySqlFlavour::MySql, &[]);
    let name = server.database();
    server.sql(&name, "CREATE TABLE trades (n bigint AUTO_INCREMENT PRIMARY KEY, feed bigint, seq bigint)");
    let sink = json!({ "url": { "value": server.url(&name) }, "table": "trades", "columns": columns("bigint") });
    let flow = flow.start("mysql", sink, || parse_rows(&server.sql(&name, "SELECT feed, seq FROM trades ORDER BY n")));
    server.kill();
    flow.survives("stopped", FAILURE_SECONDS, || server.resume());
    server.set_frozen(true);
    flow.survives("hung", DATABASE_HANG_SECONDS, || server.set_frozen(false));
    let client = hold_locks(&mut server.client(&name), "LOCK TABLES trades WRITE");
    flow.survives("locked", FAILURE_SECONDS, || release_locks(client));
}

fn mongodb(flow: Flow<'_>) {
    let (mut server, runtime) = (MongoDb::replica_set(), flow.runtime.clone());
    // The driver spawns tasks when its values are dropped.
    let _context = runtime.enter();
    let client = runtime.block_on(mongodb::Client::with_uri_str(server.url())).unwrap();
    let trades = client.database("feeds").collection::<Document>("trades");
    let url = format!("{}/feeds", server.url());
    let sink = json!({ "url": { "value": url }, "collection": "trades", "fields": columns("long") });
    let flow = flow.start("mongodb", sink, || {
        // Crash recovery changes the natural order. The IDs increase in the order in which the node sent the documents.
        let query = trades.find(doc! {}).sort(doc! { "_id": 1 });
        let found = runtime.block_on(async { query.await?.try_collect::<Vec<_>>().await });
        let row = |it: &Document| (it.get_i64("feed").unwrap() as u64, it.get_i64("seq").unwrap() as u64);
        // The query fails until a restarted server has become the primary.
        found.unwrap_or_default().iter().map(row).collect()
    });
    server.kill();
    flow.survives("stopped", FAILURE_SECONDS, || server.resume());
    server.signal(Signal::STOP);
    flow.survives("hung", DATABASE_HANG_SECONDS, || server.signal(Signal::CONT));
    let admin = client.database("admin");
    let run = |command| drop(runtime.block_on(admin.run_command(command).into_future()).unwrap());
    run(doc! { "fsync": 1, "lock": true });
    flow.survives("locked", FAILURE_SECONDS, || run(doc! { "fsyncUnlock": 1 }));
}

/// SQLite has no server that could stop or hang.
fn sqlite(flow: Flow<'_>) {
    let path = flow.live.bed.fleet.dir().join("feeds.db");
    let file = rusqlite::Connection::open(&path).unwrap();
    file.busy_timeout(TIMEOUT).unwrap();
    let sink = json!({ "path": path, "table": "trades", "columns": { "feed": "/feed", "seq": "/seq" } });
    let flow = flow.start("sqlite", sink, || {
        let mut query = file.prepare("SELECT feed, seq FROM trades ORDER BY rowid").unwrap();
        let rows = query.query_map([], |row| Ok((row.get::<_, u32>(0)?.into(), row.get::<_, u32>(1)?.into())));
        rows.unwrap().map(Result::unwrap).collect()
    });
    file.execute_batch("BEGIN EXCLUSIVE").unwrap();
    flow.survives("locked", DATABASE_HANG_SECONDS, || file.execute_batch("COMMIT").unwrap());
}

fn s3_sink(server: &Minio, bucket: &str) -> Value {
    json!({
        "url": format!("s3://{bucket}/trades"), "endpoint": server.endpoint(), "every": "1s", "columns": columns("bigint"),
        "access_key": { "value": ACCESS_KEY }, "secret_key": { "value": SECRET_KEY },
    })
}

fn s3_rows(server: &Minio, bucket: &str) -> Vec<(u64, u64)> {
    // A flow has no file until it has stored a row.
    if !server.keys(bucket).iter().any(|key| key.ends_with(".parquet")) {
        return Vec::new();
    }
    parse_rows(&server.query(bucket, "SELECT feed, seq FROM 'trades/*/*.parquet'"))
}

fn s3(flow: Flow<'_>) {
    let server = Minio::start();
    let bucket = server.bucket();
    let flow = flow.start("s3", s3_sink(&server, &bucket), || s3_rows(&server, &bucket));
    server.kill();
    flow.survives("stopped", FAILURE_SECONDS, || server.resume());
    server.set_frozen(true);
    flow.survives("hung", REQUEST_HANG_SECONDS, || server.set_frozen(false));
}

fn http(flow: Flow<'_>) {
    /// Less than the backlog after the receiver has hung.
    const MAX_BODY_BYTES: usize = 6000;
    let (address, accepted) = (format!("127.0.0.1:{}", free_port()), Arc::new(Mutex::new(Vec::new())));
    let listen = || {
        let accepted = Arc::clone(&accepted);
        Upstream::start_at(&address, move |mut client| {
            let (_, body) = client.request_with_body();
            if body.len() > MAX_BODY_BYTES {
                return client.respond("413 Content Too Large", "");
            }
            let records = body.lines().map(|line| serde_json::from_str::<Value>(line).unwrap());
            let rows = records.map(|record| (record["feed"].as_u64().unwrap(), record["seq"].as_u64().unwrap()));
            accepted.lock().unwrap().extend(rows);
            client.respond("200 OK", "");
        })
    };
    let mut receiver = Some(listen());
    let flow = flow.start("http", json!({ "url": format!("http://{address}/") }), || accepted.lock().unwrap().clone());
    drop(receiver.take());
    flow.survives("stopped", FAILURE_SECONDS, || drop(receiver.replace(listen())));
    let blocked = accepted.lock().unwrap();
    flow.survives("hung", REQUEST_HANG_SECONDS, || drop(blocked));
}
