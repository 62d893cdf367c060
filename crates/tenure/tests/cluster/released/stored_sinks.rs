//! This release continues from the tables and files that earlier releases left in each sink.

use serde_json::Value;
use tenure_testbed::{
    minio::{ACCESS_KEY, Minio, SECRET_KEY},
    mysql::{MySqlFlavour, MySqlServer},
    server::Postgres,
};

use crate::support::{
    recorded_flow::{RecordedFlow, assert_each_record_once},
    upgraded::WITH_CONNECTOR_FIXTURES,
};

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_flow_resumes_from_tables_written_by_earlier_versions_on_postgresql() {
    let server = Postgres::start();
    for version in WITH_CONNECTOR_FIXTURES {
        let (flow, url) = (RecordedFlow::extract(version, "postgres"), server.database());
        server.sql(&url, &flow.read("database.sql"));
        flow.assert_continues(&[("PG_URL", &url)], |sql| server.sql(&url, sql)).await;
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_flow_resumes_from_a_packed_commit_of_format_version_1_written_by_0_4_0() {
    continue_from_packed_commit("0.4.0").await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_flow_resumes_from_a_packed_commit_of_format_version_2_written_by_0_5_0() {
    continue_from_packed_commit("0.5.0").await;
}

async fn continue_from_packed_commit(version: &str) {
    let (flow, server) = (RecordedFlow::extract(version, "packed"), Postgres::start());
    let url = server.database();
    let query = |sql: &str| server.sql(&url, sql);
    query(&flow.read("database.sql"));
    let position = |table: &str| query(&format!("SELECT max(position) FROM {table}"));
    assert_eq!([position("tenure_flow_fence"), position("tenure_flow_progress")], ["20", "40"]);

    let _node = flow.start_node(&[("PG_URL", &url)]).await;
    assert_each_record_once(&query).await;
    assert_eq!(position("tenure_flow_progress"), "60");
    assert!(query("SELECT obj_description('tenure_flow_progress'::regclass)").ends_with("Format version 2."));
}

async fn continue_from_dumps(connector: &str, flavour: MySqlFlavour) {
    let server = MySqlServer::start(flavour, &[]);
    for version in WITH_CONNECTOR_FIXTURES {
        let (flow, database) = (RecordedFlow::extract(version, connector), server.database());
        server.sql(&database, &flow.read("database.sql"));
        flow.assert_continues(&[("MYSQL_URL", &server.url(&database))], |sql| server.sql(&database, sql)).await;
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_flow_resumes_from_tables_written_by_earlier_versions_on_mariadb() {
    continue_from_dumps("mariadb", MySqlFlavour::MariaDb).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_flow_resumes_from_tables_written_by_earlier_versions_on_mysql() {
    continue_from_dumps("mysql", MySqlFlavour::MySql).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_flow_resumes_from_s3_files_of_format_version_1_written_by_0_3_0() {
    continue_from_bucket("0.3.0", 1).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_flow_resumes_from_s3_files_of_format_version_2_written_by_0_4_0() {
    continue_from_bucket("0.4.0", 2).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_flow_resumes_from_s3_files_of_format_version_2_written_by_0_5_0() {
    continue_from_bucket("0.5.0", 2).await;
}

async fn continue_from_bucket(version: &str, recorded_format: u64) {
    let (flow, server) = (RecordedFlow::extract(version, "s3"), Minio::start());
    let bucket = server.bucket();
    for key in flow.read("keys").lines() {
        let file = flow.path("bucket").join(key);
        server.request(&["--upload-file", &file.to_string_lossy()], &format!("{bucket}/{key}"));
    }
    let format_version = || {
        let state = server.request(&[], &format!("{bucket}/trades/_tenure/f/newest.json"));
        state.parse::<Value>().expect("JSON")["version"].take()
    };
    assert_eq!(format_version(), recorded_format);

    flow.set_address(&format!("127.0.0.1:{}", server.port));
    let query = |sql: &str| server.query(&bucket, &format!("CREATE VIEW trades AS FROM 'trades/*/*.parquet'; {sql}"));
    flow.assert_continues(&[("MINIO_ROOT_USER", ACCESS_KEY), ("MINIO_ROOT_PASSWORD", SECRET_KEY)], query).await;
    assert_eq!(format_version(), 2);
}
