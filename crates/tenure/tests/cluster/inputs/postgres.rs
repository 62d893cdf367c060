//! Tests of how PostgreSQL sinks handle dates, column types, locked tables, policies and certificate authorities.

use rcgen::{BasicConstraints, CertificateParams, CertifiedIssuer, DnType, IsCa, KeyPair, date_time_ymd};
use reqwest::Method;
use serde_json::{Value, json};
use tenure_testbed::{server::Postgres, upstream::Upstream};

use super::node::{Node, flow, ingest, records};

fn into(url: &str, table: &str, columns: Value) -> Value {
    let mut document = flow(ingest(), json!({}), json!({}));
    document["sink"] = json!({ "postgres": { "url": { "value": url }, "table": table, "columns": columns } });
    document
}

#[tokio::test]
async fn dates_with_dots_are_parsed_as_day_month_year() {
    let postgres = Postgres::start();
    let url = postgres.database();
    let node = Node::running(&into(&url, "t", json!({ "day": { "at": "/day", "type": "date" } }))).await;
    let days = |table: &str| postgres.sql(&url, &format!("SELECT string_agg(day::text, ' ') FROM {table}"));
    assert_eq!(node.post("{\"day\":\"05.01.2026\"}\n{\"day\":\"13.01.2026\"}").await.0, 204);
    assert_eq!(days("t"), "2026-01-05 2026-01-13");
    assert_eq!(node.post(r#"{"day":"05/01/2026"}"#).await.0, 204);
    assert_eq!(node.reports("`date_order: dmy`").await["code"], "notice");

    let columns = json!({ "day": { "at": "/day", "type": "date", "date_order": "dmy" } });
    let node = Node::start().await;
    let other = postgres.database();
    node.apply(&into(&other, "t", columns)).await;
    assert_eq!(node.post(r#"{"day":"05/01/2026"}"#).await.0, 204);
    assert_eq!(postgres.sql(&other, "SELECT day FROM t"), "2026-01-05");
}

#[tokio::test]
async fn day_first_dates_are_parsed_in_arrays_ranges_and_plain_text_lines() {
    let postgres = Postgres::start();
    let url = postgres.database();
    let columns =
        json!({ "days": { "at": "/days", "type": "date[]" }, "stay": { "at": "/stay", "type": "daterange" } });
    let node = Node::running(&into(&url, "t", columns)).await;
    assert_eq!(node.post(r#"{"days": "{05.01.2026}", "stay": "[05.01.2026,06.02.2026)"}"#).await.0, 204);
    assert_eq!(postgres.sql(&url, "SELECT days::text || stay FROM t"), "{2026-01-05}[2026-01-05,2026-02-06)");

    let url = postgres.database();
    let mut document = into(&url, "t", json!({ "day": { "at": "", "type": "date", "date_order": "dmy" } }));
    document["codec"] = json!({ "lines": {} });
    assert_eq!(Node::running(&document).await.post("05/01/2026").await.0, 204);
    assert_eq!(postgres.sql(&url, "SELECT day FROM t"), "2026-01-05");
}

#[tokio::test]
async fn array_types_and_schema_qualified_types_are_accepted_as_column_types() {
    let postgres = Postgres::start();
    let url = postgres.database();
    postgres.sql(&url, "CREATE TYPE public.mood AS ENUM ('calm')");
    let columns =
        json!({ "tags": { "at": "/tags", "type": "text[]" }, "mood": { "at": "/mood", "type": "public.mood" } });
    let node = Node::running(&into(&url, "t", columns)).await;
    assert_eq!(node.post(r#"{"tags": ["a", "b"], "mood": "calm"}"#).await.0, 204);
    assert_eq!(postgres.sql(&url, "SELECT tags[2] || mood FROM t"), "bcalm");
}

#[tokio::test]
async fn a_locked_table_is_reported_and_does_not_block_flows_into_other_tables() {
    let postgres = Postgres::start();
    let url = postgres.database();
    let upstream = Upstream::start(|mut client| {
        for seq in client.position() + 1..=2_000 {
            client.send(records([seq]));
            std::thread::sleep(std::time::Duration::from_millis(50));
        }
    });
    let node = Node::start().await;
    for (id, table) in [("f", "locked"), ("g", "free")] {
        let mut document = into(&url, table, json!({ "seq": "/seq" }));
        (document["id"], document["source"]) = (json!(id), upstream.tcp());
        document["codec"]["ndjson"]["position"] = json!("/seq");
        node.apply(&document).await;
    }
    let count = |table: &str| -> u64 {
        postgres.psql(&url, &format!("SELECT count(*) FROM {table}")).map_or(0, |count| count.parse().unwrap())
    };
    node.until("both flows store rows", async || count("locked") > 0 && count("free") > 0).await;
    let (client, connection) = tokio_postgres::connect(&url, tokio_postgres::NoTls).await.unwrap();
    tokio::spawn(connection);
    client.batch_execute("BEGIN; LOCK TABLE locked").await.unwrap();
    node.reports("is locked by another transaction").await;
    let before = count("free");
    node.until("the other flow goes on", async || count("free") > before + 20).await;
    assert_eq!(node.api.flow("g").await.unwrap()["last_error"], Value::Null);

    client.batch_execute("COMMIT").await.unwrap();
    node.until("the flow catches up", async || count("locked") > before).await;
    assert_eq!(postgres.sql(&url, "SELECT count(*) = max(seq::int) FROM locked"), "t");
}

#[tokio::test]
async fn a_table_with_row_level_security_stores_the_allowed_rows_and_rejects_the_others() {
    let postgres = Postgres::start();
    let url = postgres.database();
    postgres.sql(
        &url,
        "CREATE ROLE writer LOGIN; GRANT CREATE ON SCHEMA public TO writer;
         CREATE TABLE t (seq bigint); GRANT INSERT ON t TO writer;
         CREATE POLICY lucky ON t FOR INSERT WITH CHECK (seq <> 13); ALTER TABLE t ENABLE ROW LEVEL SECURITY",
    );
    let node = Node::running(&into(&url.replace("//postgres@", "//writer@"), "t", json!({ "seq": "/seq" }))).await;
    assert_eq!(node.post(records([12, 13, 14])).await.0, 204);
    assert_eq!(postgres.sql(&url, "SELECT seq FROM t ORDER BY seq"), "12\n14");
    let rejected = "SELECT convert_from(raw, 'UTF8'), error LIKE '%row-level security%' FROM tenure_rejected";
    assert_eq!(postgres.sql(&url, rejected), r#"{"seq":13}|t"#);
}

/// Starts a PostgreSQL server with TLS. Returns the server and the PEM certificate of its certificate authority, which
/// expires at the start of the year `until`.
fn with_authority(until: i32) -> (Postgres, String) {
    let mut authority = CertificateParams::new([]).unwrap();
    authority.distinguished_name.push(DnType::CommonName, format!("authority until {until}"));
    (authority.is_ca, authority.not_after) = (IsCa::Ca(BasicConstraints::Unconstrained), date_time_ymd(until, 1, 1));
    let authority = CertifiedIssuer::self_signed(authority, KeyPair::generate().unwrap()).unwrap();
    let key = KeyPair::generate().unwrap();
    let certificate = CertificateParams::new(["localhost".to_owned()]).unwrap().signed_by(&key, &authority).unwrap();
    (Postgres::start_with_tls(&certificate.pem(), &key.serialize_pem()), authority.pem())
}

async fn apply_verifying(node: &Node, postgres: &Postgres, root: &str) {
    node.write("root.pem", root);
    let port = postgres.port();
    let url = format!("postgres://postgres@localhost:{port}/postgres?sslmode=verify-full&sslrootcert=root.pem");
    node.apply(&into(&url, "t", json!({}))).await;
}

#[tokio::test]
async fn sslrootcert_replaces_the_system_certificate_authorities() {
    let ((postgres, issuer), (_other, unrelated_authority)) = (with_authority(2999), with_authority(2998));
    let system = tempfile::NamedTempFile::new().unwrap();
    std::fs::write(&system, &issuer).unwrap();
    let node = Node::start_with(&[("SSL_CERT_FILE", system.path().to_str().unwrap())], "").await;
    apply_verifying(&node, &postgres, &unrelated_authority).await;
    node.reports("was not issued by a trusted CA").await;

    let node = Node::start().await;
    apply_verifying(&node, &postgres, &issuer).await;
    assert_eq!(node.post("{}").await.0, 204);
}

#[tokio::test]
async fn an_expired_certificate_authority_is_not_trusted() {
    let ((postgres, expired), node) = (with_authority(2020), Node::start().await);
    apply_verifying(&node, &postgres, &expired).await;
    node.reports("has expired or is not valid yet").await;
}

#[tokio::test]
async fn the_remedies_of_a_postgres_flow_name_no_other_sink() {
    let postgres = Postgres::start();
    let node = Node::running(&into(&postgres.database(), "t", json!({ "seq": "/seq" }))).await;
    node.post(records([1]) + "not JSON\n").await;
    node.until("the flow has a rejected record", async || {
        let view = node.view().await;
        view["reason"]["code"] == "bad_records" && view["data_problems"][0]["code"] == "rejected_waiting"
    })
    .await;
    for text in [node.view().await.to_string(), node.cli("flow why f").1] {
        assert!(text.contains("--replay") && text.contains("tenure_rejected"), "{text}");
        for other in ["`s3`", "`http`", "`serve`", "`stdout`", "rejected/"] {
            assert!(!text.contains(other), "{other}: {text}");
        }
    }
}

#[tokio::test]
async fn simultaneous_notices_are_told_apart_by_their_kinds() {
    let postgres = Postgres::start();
    let url = postgres.database();
    postgres.sql(&url, "CREATE UNLOGGED TABLE t (day date)");
    let node = Node::running(&into(&url, "t", json!({ "day": "/day" }))).await;
    assert_eq!(node.post(r#"{"day":"05/01/2026"}"#).await.0, 204);
    let kinds = ["unlogged_table", "ambiguous_date"];
    node.until("the flow has both problems", async || {
        let view = node.view().await;
        view["problems"].as_array().is_some_and(|problems| problems.iter().map(|it| &it["kind"]).eq(kinds))
    })
    .await;

    let (view, why) = (node.view().await, node.cli("flow why f").1);
    assert_eq!(
        (&view["reason"]["code"], &view["reason"]["detail"]),
        (&json!("notice"), &view["problems"][0]["detail"])
    );
    let metrics = node.api.call(Method::GET, "/metrics", None).await.expect("the metrics");
    assert!(metrics.contains(r#"tenure_cluster_flow_reasons{state="running",reason="notice"} 1"#), "{metrics}");
    for kind in kinds {
        let sample = format!(r#"tenure_cluster_flow_problems{{kind="{kind}",reason="notice"}} 1"#);
        assert!(metrics.lines().any(|line| line == sample), "{metrics}");
        assert_eq!(why.matches(&format!("({kind})")).count(), 1, "{why}");
    }
    for (code, is_listed) in [("notice", true), ("ambiguous_date", true), ("foreign_table", false)] {
        let (status, listed) = node.cli(&format!("flow ls --reason {code}"));
        assert_eq!((status, listed.contains("is unlogged")), (0, is_listed), "{listed}");
    }
}
