//! Sinks for the `tenure verify` tests: real SQLite files and a real PostgreSQL server, filled by Tenure's own writers.

use std::{
    io::{self, BufRead, BufReader, Write},
    net::TcpListener,
    ops::RangeInclusive,
    process::{Child, ChildStdout, Command, Output, Stdio},
    sync::{Arc, LazyLock},
    time::Instant,
};

use serde_json::{Value, json};
use tempfile::NamedTempFile;
use tenure_codec::record::{Batch, Cell, Position, Rejected};
use tenure_connector::sink::{FlowSink, Written};
use tenure_document::{
    flow::{Document, OnLeaseLoss},
    id::FlowId,
    moment::Moment,
    token::{Holder, Token},
};
use tenure_flow_rules::grant::{Grant, Validity};
use tenure_node::runtime::tokio_world::TokioWorld;
use tenure_sinks::registry::Sinks;
use tenure_testbed::{pooler::PgBouncer, server::Postgres};

use crate::support::cluster::TIMEOUT;

/// A test sink with a table `t` that has the columns `feed` and `n`.
pub(crate) trait Bed {
    /// Returns the `sink` section of a flow document that writes to this sink.
    fn sink(&self) -> Value;
    /// Returns the arguments that point `tenure verify` at this sink, for use when no flow documents are given.
    fn address(&self) -> Vec<&str>;
    /// Runs SQL directly against the sink, as an operator would.
    fn run(&self, sql: &str);
    /// Returns SQL that can be run later to reset a flow's fence row to the contents that it has now.
    fn fence_of(&self, flow: &str) -> String;
    /// Returns SQL that disables the audit trigger, so that the audit trail misses further changes.
    fn audit_off(&self) -> &'static str;

    /// Writes a file with a flow document for each of `flows`. Each document uses this sink, declares that positions
    /// increase, and resumes from the stored position.
    fn documents(&self, flows: &[&str]) -> NamedTempFile {
        let all: Vec<(&str, Value)> = flows.iter().map(|flow| (*flow, self.sink())).collect();
        documents_of(&all)
    }
}

/// Writes a file with a document for each (flow ID, sink) pair.
pub(crate) fn documents_of(flows: &[(&str, Value)]) -> NamedTempFile {
    let mut file = NamedTempFile::with_suffix(".ndjson").unwrap();
    for (flow, sink) in flows {
        writeln!(file, "{}", document(flow, sink)).unwrap();
    }
    file
}

pub(crate) fn document(flow: &str, sink: &Value) -> Value {
    json!({
        "id": flow, "source": { "tcp": { "address": "127.0.0.1:1", "hello": "FROM {position}\n" } },
        "codec": { "ndjson": { "position": { "at": "/n", "order": "increasing" } } }, "sink": sink,
    })
}

/// Returns an empty sink of each kind.
pub(crate) fn each() -> impl Iterator<Item = Box<dyn Bed>> {
    let make: [fn() -> Box<dyn Bed>; 2] = [|| Box::new(Db::new()), || Box::new(File::new())];
    make.into_iter().map(|make| make())
}

/// A PostgreSQL database on a server that all tests in this process share.
pub(crate) struct Db {
    url: String,
    secret: NamedTempFile,
}

fn server() -> &'static Postgres {
    static SERVER: LazyLock<Postgres> = LazyLock::new(Postgres::start);
    &SERVER
}

impl Db {
    pub(crate) fn new() -> Db {
        Db::at(server().database())
    }

    fn at(url: String) -> Db {
        let mut secret = NamedTempFile::new().unwrap();
        secret.write_all(url.as_bytes()).unwrap();
        Db { url, secret }
    }

    /// Starts PgBouncer in front of this database, with one server connection for all clients. Returns the pooler and a
    /// `Db` that connects through it.
    pub(crate) fn pooled(&self) -> (PgBouncer, Db) {
        let pooler = PgBouncer::start(server(), 1);
        let url = pooler.url(&self.url);
        (pooler, Db::at(url))
    }

    /// Claims the flow `a` with `commits: packed`, and stores the numbers 1 to 30 in three batches.
    pub(crate) async fn fill_packed(&self) -> Held {
        let mut sink = self.sink();
        sink["postgres"]["commits"] = json!("packed");
        let held = held_with(document("a", &sink), 1).await;
        held.write(1, 1..=10).await;
        // A failed fold leaves the entries in place.
        self.run(
            "CREATE OR REPLACE FUNCTION tenure_packed_fold_v1(w bigint, b bigint) RETURNS void LANGUAGE plpgsql
             AS $$ BEGIN RAISE EXCEPTION 'no fold in this test'; END $$",
        );
        held.write(2, 11..=20).await;
        held.write(3, 21..=30).await;
        assert_eq!(self.query("SELECT position FROM tenure_flow_fence WHERE flow = 'a'"), "10");
        held
    }

    /// Runs SQL as an unrelated client and returns the output.
    pub(crate) fn query(&self, sql: &str) -> String {
        server().sql(&self.url, sql)
    }

    pub(crate) async fn session(&self) -> tokio_postgres::Client {
        let (client, connection) = tokio_postgres::connect(&self.url, tokio_postgres::NoTls).await.unwrap();
        tokio::spawn(connection);
        client
    }

    fn path(&self) -> &str {
        self.secret.path().to_str().unwrap()
    }
}

impl Bed for Db {
    fn sink(&self) -> Value {
        let columns = json!({ "feed": "/feed", "n": { "at": "/n", "type": "bigint" } });
        json!({ "postgres": { "url": { "file": self.path() }, "table": "t", "columns": columns } })
    }

    fn address(&self) -> Vec<&str> {
        vec!["--url-file", self.path()]
    }

    fn run(&self, sql: &str) {
        server().sql(&self.url, sql);
    }

    fn fence_of(&self, flow: &str) -> String {
        let row = server().sql(
            &self.url,
            &format!("SELECT quote_literal(to_json(f)) FROM tenure_flow_fence f WHERE flow = '{flow}'"),
        );
        format!(
            "DELETE FROM tenure_flow_fence WHERE flow = '{flow}';
             INSERT INTO tenure_flow_fence SELECT * FROM json_populate_record(NULL::tenure_flow_fence, {row})"
        )
    }

    fn audit_off(&self) -> &'static str {
        "ALTER TABLE tenure_flow_fence DISABLE TRIGGER tenure_fence_audit"
    }
}

/// An SQLite file.
pub(crate) struct File {
    // Held so that the directory is only deleted when the test ends.
    _dir: tempfile::TempDir,
    path: String,
}

impl File {
    pub(crate) fn new() -> File {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("feeds.db").to_str().unwrap().to_owned();
        File { _dir: dir, path }
    }

    fn db(&self) -> rusqlite::Connection {
        rusqlite::Connection::open(&self.path).unwrap()
    }
}

impl Bed for File {
    fn sink(&self) -> Value {
        json!({ "sqlite": { "path": self.path, "table": "t", "columns": { "feed": "/feed", "n": "/n" } } })
    }

    fn address(&self) -> Vec<&str> {
        vec!["--sqlite", &self.path]
    }

    fn run(&self, sql: &str) {
        self.db().execute_batch(sql).unwrap();
    }

    fn fence_of(&self, flow: &str) -> String {
        let columns = ["flow", "lineage", "epoch", "attempt", "holder", "seq", "nonce", "position", "origin", "at"];
        let quoted = columns.map(|c| format!("quote({c})")).join(" || ',' || ");
        let sql = format!("SELECT {quoted} FROM tenure_flow_fence WHERE flow = '{flow}'");
        let row: String = self.db().query_row(&sql, [], |row| row.get(0)).unwrap();
        let columns = columns.join(", ");
        format!(
            "DELETE FROM tenure_flow_fence WHERE flow = '{flow}';
             INSERT INTO tenure_flow_fence ({columns}) VALUES ({row})"
        )
    }

    fn audit_off(&self) -> &'static str {
        "DROP TRIGGER tenure_fence_audit_update"
    }
}

/// A test's handle for writing to the sink as the holder of a flow. The flow's fence is already claimed.
pub(crate) struct Held {
    flow: String,
    grant: Grant,
    sink: Arc<dyn FlowSink>,
    // Keeps the sink registry alive for the whole test. This is not needed to keep the database connection open,
    // because `sink` does that.
    _sinks: Sinks,
}

/// Claims a flow's fence as the holder with the given epoch.
pub(crate) async fn held(bed: &dyn Bed, flow: &str, epoch: u64) -> Held {
    held_with(document(flow, &bed.sink()), epoch).await
}

/// Like [`held`], for any flow document.
pub(crate) async fn held_with(document: Value, epoch: u64) -> Held {
    let spec = serde_json::from_value::<Document>(document).unwrap().check().unwrap();
    let flow = spec.id.as_str();
    let sinks =
        Sinks::new(&format!("tenure/test-{flow}/{epoch}"), Arc::new(TokioWorld::on(tokio::runtime::Handle::current())));
    let sink = sinks.handle(&spec).unwrap();
    let grant = Grant {
        flow: FlowId::new(flow).unwrap(),
        token: Token::first(7, epoch),
        holder: Holder(epoch.into()),
        origin: 0,
        context: None,
        on_lease_loss: OnLeaseLoss::RideThrough,
        validity: Validity::until(Moment(0)),
    };
    sink.claim(&grant).await.unwrap();
    Held { flow: flow.to_owned(), grant, sink, _sinks: sinks }
}

impl Held {
    /// Stores the records with the given numbers as one batch.
    pub(crate) async fn write(&self, seq: u64, numbers: RangeInclusive<i64>) {
        self.store(seq, numbers, None).await;
    }

    /// Stores the records with the given numbers as one batch. Record number `refused` is stored as a rejected record.
    pub(crate) async fn write_with_one_refused(&self, seq: u64, numbers: RangeInclusive<i64>, refused: i64) {
        self.store(seq, numbers, Some(refused)).await;
    }

    async fn store(&self, seq: u64, numbers: RangeInclusive<i64>, refused: Option<i64>) {
        let rejected = |n: i64| {
            let raw = json!({ "feed": self.flow, "n": n }).to_string();
            Rejected::new("bad", raw.as_bytes())
        };
        let kept: Vec<String> = numbers.clone().filter(|n| Some(*n) != refused).map(|n| n.to_string()).collect();
        let batch = Batch {
            position: Some(Position(numbers.end().to_string().into())),
            rows: kept.iter().map(|n| [Cell::Text(self.flow.as_str()), Cell::Number(n)]).collect(),
            rejected: refused.into_iter().map(rejected).collect(),
            ..Batch::default()
        };
        self.commit(seq, batch).await;
    }

    pub(crate) async fn commit(&self, seq: u64, batch: Batch) {
        let written = self.sink.write(self.grant.permit(Moment(0)).unwrap(), seq, batch).await;
        assert!(matches!(written, Written::Committed { .. }), "{written:?}");
    }
}

fn verify(args: &[&str]) -> Command {
    let mut command = Command::new(env!("CARGO_BIN_EXE_tenure"));
    command.arg("verify").args(args).env_remove("TENURE_SERVER").env_remove("TENURE_OUTPUT");
    command
}

/// Runs `tenure verify` and returns its exit code and JSON output.
pub(crate) fn check(args: &[&str]) -> (i32, Value) {
    let Output { status, stdout, stderr } = verify(args).args(["--output", "json"]).output().unwrap();
    let report = serde_json::from_slice(&stdout).unwrap_or_else(|_| json!(String::from_utf8_lossy(&stderr)));
    (status.code().unwrap(), report)
}

/// Runs `tenure verify` and returns its exit code and human-readable output.
pub(crate) fn check_text(args: &[&str]) -> (i32, String) {
    let Output { status, stdout, stderr } = verify(args).output().unwrap();
    (status.code().unwrap(), String::from_utf8([stdout, stderr].concat()).unwrap())
}

/// A running `tenure verify --watch` process, which is killed when dropped.
pub(crate) struct Watch {
    child: Child,
    lines: BufReader<ChildStdout>,
}

impl Watch {
    pub(crate) fn start(args: &[&str]) -> Watch {
        let watch = ["--watch", "60s", "--every", "20ms", "--output", "ndjson"];
        let mut child = verify(args).args(watch).stdout(Stdio::piped()).spawn().unwrap();
        let lines = BufReader::new(child.stdout.take().unwrap());
        Watch { child, lines }
    }

    /// Returns the result of the next check that `tenure verify --watch` prints.
    pub(crate) fn next(&mut self) -> Value {
        let mut line = String::new();
        self.lines.read_line(&mut line).unwrap();
        serde_json::from_str(&line).unwrap_or_else(|error| panic!("{error}: {line:?}"))
    }

    /// Reads the results that `tenure verify --watch` prints until one satisfies `predicate`, and returns that result.
    pub(crate) fn until(&mut self, predicate: impl Fn(&Value) -> bool) -> Value {
        let start = Instant::now();
        loop {
            let poll = self.next();
            if predicate(&poll) {
                return poll;
            }
            assert!(start.elapsed() < TIMEOUT, "timed out waiting for a matching poll; the last one was: {poll:#}");
        }
    }

    /// Stops the process with SIGINT, as Ctrl-C does, and returns its exit code.
    pub(crate) fn end(mut self) -> i32 {
        let sent = Command::new("kill").args(["-INT", &self.child.id().to_string()]).status().unwrap();
        assert!(sent.success());
        io::copy(&mut self.lines, &mut io::sink()).unwrap();
        self.child.wait().unwrap().code().unwrap()
    }
}

impl Drop for Watch {
    fn drop(&mut self) {
        let _gone = self.child.kill();
        let _status = self.child.wait();
    }
}

/// Returns a file that holds the URL of an unreachable PostgreSQL server.
pub(crate) fn unreachable_url_file() -> NamedTempFile {
    let port = TcpListener::bind("127.0.0.1:0").unwrap().local_addr().unwrap().port();
    let mut file = NamedTempFile::new().unwrap();
    write!(file, "postgres://u@127.0.0.1:{port}/d").unwrap();
    file
}
