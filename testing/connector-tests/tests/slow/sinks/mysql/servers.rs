//! Logins, TLS, and servers that are slow, hung or replaced.

use serde_json::json;
use tenure_document::flow::{reason::Code, spec::Secret};
use tenure_sinks::mysql::{MySqlReader, MySqlRow};
use tenure_testbed::{
    certificates::TestCertificates,
    mysql::{MySqlFlavour, MySqlServer},
};

use super::{MARIADB, Schema};
use crate::support::{TIMEOUT, eventually, sinks::*};

on_both_servers!(
    a_health_check_fails_after_the_database_password_changes
    many_databases_share_a_quarter_of_the_servers_connections
    a_table_without_a_key_is_created_on_a_server_that_requires_primary_keys
    a_slow_statement_is_reported_and_not_cancelled
    a_hung_server_fails_the_write_and_a_restarted_one_keeps_the_position
    a_flow_follows_a_failover_and_notices_the_batches_that_the_new_primary_lacks
);

async fn a_health_check_fails_after_the_database_password_changes(schema: Schema<'_>) {
    schema.claim().await;
    let (sink, _) = schema.with_least_privileges().claim().await;
    sink.check().unwrap().await.unwrap();
    schema.sql(&format!("ALTER USER {} IDENTIFIED BY 'changed'", schema.name));
    assert_refuses(&sink.check().unwrap().await.unwrap_err(), "Access denied");
}

async fn a_table_without_a_key_is_created_on_a_server_that_requires_primary_keys(shared: Schema<'_>) {
    let option = match shared.server.flavour {
        MySqlFlavour::MySql => "sql_require_primary_key",
        MySqlFlavour::MariaDb => "innodb_force_primary_key",
    };
    let server = MySqlServer::start(shared.server.flavour, &[]);
    server.sql("mysql", &format!("SET GLOBAL {option} = ON"));
    let schema = Schema::on(&server);
    let (sink, g) = schema.claim().await;
    assert_eq!(write(&sink, &g, 1, with_rejected(rows([7, 7]), "bad")).await, committed(2, 1));
    assert_eq!(schema.sql("SELECT * FROM t"), "7\n7");
    assert_eq!(schema.sql("SELECT count(DISTINCT tenure_row_id) FROM t"), "2");
}

async fn many_databases_share_a_quarter_of_the_servers_connections(shared: Schema<'_>) {
    let (server, node) = (MySqlServer::start(shared.server.flavour, &["--max-connections=40"]), sinks("a/1"));
    let status = |name: &str| {
        let row = server.sql("mysql", &format!("SHOW GLOBAL STATUS LIKE '{name}'"));
        row.split_whitespace().last().unwrap().parse::<usize>().unwrap()
    };
    let (schemas, mut flows) = (Vec::from_iter((0..30).map(|_| Schema::on(&server))), Vec::new());
    for schema in &schemas {
        flows.push(first_claim(schema.handle(&node, "f")).await);
    }
    for (sink, g) in &flows {
        assert_eq!(write(sink, g, 1, rows([1])).await, committed(1, 0));
    }
    // The node has 10 slots for 30 databases. The server also counts connections that are stalled or just closing, and
    // those of the watchdog.
    let peak = status("Max_used_connections");
    assert!((2..=20).contains(&peak), "{peak} connections");
    assert!(schemas.iter().all(|schema| schema.numbers() == [1]));
}

async fn a_slow_statement_is_reported_and_not_cancelled(schema: Schema<'_>) {
    let flow = schema.claim().await;
    // The delay is longer than the watchdog waits for a connection that the server is not working for.
    schema.sql("CREATE TRIGGER slow BEFORE INSERT ON t FOR EACH ROW SET @slept = SLEEP(7)");
    let written = start_write(&flow, 1, rows([1]));
    eventually("the delay is reported", || flow.0.warnings().iter().any(|it| it.code == Code::SinkSlow)).await;
    assert_eq!((written.await.unwrap(), flow.0.warnings(), schema.numbers()), (committed(1, 0), vec![], vec![1]));
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn the_sink_applies_the_tls_options_in_its_url_on_mysql() {
    tls_and_logins(MySqlFlavour::MySql).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn the_sink_applies_the_tls_options_in_its_url_on_mariadb() {
    tls_and_logins(MySqlFlavour::MariaDb).await;
    let plain = Schema::on(&MARIADB);
    let sink = plain.at(format!("{}?ssl-mode=REQUIRED", plain.url)).open(json!({}));
    assert_refuses(&claim_failure(&sink, 1).await, "does not offer it");
}

async fn tls_and_logins(flavour: MySqlFlavour) {
    let (ours, other) = (TestCertificates::generate(), TestCertificates::generate());
    let files = [("ca", &ours.ca), ("cert", &ours.server_cert), ("key", &ours.server_key)];
    let options = files.map(|(name, path)| format!("--ssl-{name}={}", path.display()));
    let server = MySqlServer::start(flavour, &options.each_ref().map(String::as_str));
    let (schema, trusted) = (Schema::on(&server), format!("ssl-mode=VERIFY_IDENTITY&ssl-ca={}", ours.ca.display()));
    let with = |options: &str| schema.at(format!("{}?{options}", schema.url)).open(json!({}));

    schema.sql("ALTER USER tenure REQUIRE SSL");
    for options in ["", "ssl-mode=required", &trusted] {
        first_claim(with(options)).await;
    }
    for (options, error) in [
        ("ssl-mode=DISABLED", "Access denied"),
        ("ssl-mode=VERIFY_IDENTITY", "set ssl-ca"),
        (&format!("ssl-ca={}", other.ca.display()), "set ssl-ca"),
        ("ssl-ca=/no/such.pem", "/no/such.pem"),
    ] {
        assert_refuses(&claim_failure(&with(options), 1).await, error);
    }
    let reason = claim_failure(&schema.at(schema.url.replace("secret", "MISTYPED")).open(json!({})), 1).await;
    assert!(reason.detail.contains("Access denied") && !reason.detail.contains("MISTYPED"), "{reason}");

    schema.sql("ALTER USER tenure REQUIRE X509");
    assert_refuses(&claim_failure(&with(&trusted), 1).await, "Access denied");
    let own = format!("{trusted}&ssl-cert={}&ssl-key={}", ours.client_cert.display(), ours.client_key.display());
    let (sink, g) = first_claim(with(&own)).await;
    assert_eq!(write(&sink, &g, 1, rows([1])).await, committed(1, 0));
}

async fn a_hung_server_fails_the_write_and_a_restarted_one_keeps_the_position(shared: Schema<'_>) {
    let server = MySqlServer::start(shared.server.flavour, &["--innodb-flush-log-at-trx-commit=2"]);
    let schema = Schema::on(&server);
    let (sink, g) = schema.claim().await;
    assert!(
        sink.warnings().iter().any(|it| it.code == Code::CommitsNotDurable && it.detail.contains("innodb_flush_log"))
    );
    let mut resuming = document("r", schema.sink(json!({ "n": "/n" })), json!({ "ndjson": { "position": "/n" } }));
    resuming["source"]["tcp"]["hello"] = "{position}".into();
    let resuming = open(&sinks("a/1"), &crate::support::spec(&resuming.to_string()));
    assert_eq!((resuming.claim(&grant("r", 1, 1)).await, resuming.warnings()), (claimed(0, None), vec![]));
    assert_eq!(write(&sink, &g, 1, at("1", rows([1]))).await, committed(1, 0));
    server.set_frozen(true);
    assert_eq!(failure(write(&sink, &g, 2, rows([2])).await).code, Code::SinkUnreachable);
    server.kill();
    server.resume();
    assert_eq!((sink.claim(&grant("f", 2, 1)).await, schema.numbers()), (claimed(1, Some("1")), vec![1]));
}

async fn a_flow_follows_a_failover_and_notices_the_batches_that_the_new_primary_lacks(shared: Schema<'_>) {
    let primary = MySqlServer::start(shared.server.flavour, &["--log-bin=log", "--server-id=1"]);
    let replica = MySqlServer::start(shared.server.flavour, &["--read-only", "--server-id=2"]);
    let source = format!("MASTER_HOST = '127.0.0.1', MASTER_PORT = {}, MASTER_USER = 'root'", primary.port);
    let change = match primary.flavour {
        MySqlFlavour::MySql => format!("CHANGE REPLICATION SOURCE TO {}", source.replace("MASTER", "SOURCE")),
        MySqlFlavour::MariaDb => format!("CHANGE MASTER TO {source}"),
    };
    replica.sql("mysql", &format!("{change}; START REPLICA"));
    let schema = Schema::on(&primary);
    let schema = schema.at(schema.url.replace('@', &format!("@127.0.0.1:{},", replica.port)));
    let flows = first_claims(&schema, &sinks("a/1"), 2).await;
    let [(current, g), (ahead, h)] = &flows[..] else { unreachable!() };
    assert_eq!(write(ahead, h, 1, at("1", rows([1]))).await, committed(1, 0));
    eventually("the row is replicated", || replica.try_sql(&schema.name, "SELECT n FROM t").is_ok_and(|n| n == "1"))
        .await;
    replica.sql("mysql", "STOP REPLICA");
    assert_eq!(write(ahead, h, 2, at("2", rows([2]))).await, committed(1, 0));
    assert_eq!(port_of_reader(&schema).await, Some(primary.port.into()));

    primary.sql("mysql", "SET GLOBAL read_only = ON");
    assert_eq!(port_of_reader(&schema).await, Some(replica.port.into()));
    replica.sql("mysql", "SET GLOBAL read_only = OFF");
    assert_eq!(write(current, g, 1, rows([10])).await, committed(1, 0));
    assert_eq!(write(ahead, h, 3, at("3", rows([3]))).await, fenced(1), "batch 2 would be missing");
    assert_eq!(ahead.claim(&grant("f1", 2, 1)).await, claimed(1, Some("1")));
    assert_eq!(Schema { server: &replica, ..schema }.numbers(), [1, 10]);
}

/// Returns the port of the server that `tenure verify` and catalogs read from.
async fn port_of_reader(schema: &Schema<'_>) -> Option<i64> {
    let mut reader = MySqlReader::open(&Secret::Value(schema.url.clone()), "test", TIMEOUT).await.unwrap();
    let mut port = None;
    let take = |row: MySqlRow| {
        port = row.integer(0);
        Ok::<_, String>(())
    };
    reader.each("SELECT @@port", take).await.unwrap();
    port
}
