//! Oversized input is rejected, and the node keeps responding.

use std::{io::Write as _, net::TcpStream};

use reqwest::Method;
use serde_json::json;
use tenure_testbed::upstream::Upstream;

use super::{
    node::{Node, flow, ingest, program, records},
    rows::write_rows,
};
use crate::support::cluster::{TIMEOUT, released};

#[tokio::test]
async fn an_upgraded_node_starts_even_if_a_flow_from_release_0_2_0_is_no_longer_valid() {
    let mut node = Node::start_as(released("0.2.0")).await;
    node.apply(&flow(ingest(), json!({}), json!({ "a": "/a".repeat(200) }))).await;

    node.restart_as(program()).await;
    node.reports("at most 127 levels deep").await;
    node.apply(&flow(ingest(), json!({}), json!({ "a": "/seq" }))).await;
    assert_eq!((node.post(records([7])).await.0, node.select("a", "t")), (204, vec!["7".to_owned()]));
}

#[tokio::test]
async fn a_message_whose_rows_would_fill_the_memory_is_rejected() {
    let message = json!({ "m": "x".repeat(30_000), "r": vec![1; 30_000] });
    let upstream = Upstream::sending(format!("{message}\n{{\"m\":\"y\",\"r\":[2]}}\n"));
    let node = Node::running(&flow(upstream.tcp(), json!({ "each": "/r" }), json!({ "a": "", "m": "^/m" }))).await;
    assert_eq!(node.rows("a", 1).await[0], "2");
    assert!(node.rejected()[0].starts_with("the rows of this message would use more than"));
    assert!(node.peak_memory() < 300, "{} MiB", node.peak_memory());
}

#[tokio::test]
async fn a_catalog_whose_template_expands_to_gigabytes_is_rejected() {
    let node = Node::limited("--as=1073741824").await;
    let mut catalog =
        write_rows(&node, "rows.csv", (0..20_000).fold("id".to_owned(), |rows, n| format!("{rows}\n{n}")));
    catalog["flow"]["source"] = json!({ "tcp": { "address": "127.0.0.1:1", "hello": "x".repeat(200_000) } });
    node.write("catalog.json", catalog.to_string());
    let (_, output) = node.cli("catalog check catalog.json");
    assert!(output.contains("exceed 160 MiB"), "{output:.500}");
}

/// Under this limit, mimalloc would reserve 1 GiB at once, and further address space for each thread.
#[tokio::test]
async fn a_node_with_an_address_space_limit_reserves_less_than_1_gib() {
    let node = Node::limited("--as=4294967296").await;
    let reserved_mib = node.process_status("VmSize:") / 1024;
    assert!(reserved_mib < 1024, "{reserved_mib} MiB");
    assert_eq!(node.process_status("THP_enabled:"), 0);
}

#[tokio::test]
async fn a_huge_secret_file_is_refused() {
    let node = Node::start().await;
    node.write("token", "x".repeat(1 << 20));
    node.apply(&flow(json!({ "ingest": { "token": { "file": node.path("token") } } }), json!({}), json!({}))).await;
    node.reports("longer than 64 KiB").await;
}

#[tokio::test]
async fn an_api_response_lists_at_most_1000_invalid_documents() {
    let node = Node::start().await;
    let body = Some(("application/x-ndjson", "{}\n".repeat(100_000)));
    let response = node.api.call(Method::POST, "/v1/flows", body).await.unwrap();
    let response: serde_json::Value = serde_json::from_str(&response).unwrap();
    assert_eq!(
        (response["failed"].as_u64(), response["outcomes"].as_array().map(Vec::len)),
        (Some(100_000), Some(1_000))
    );
}

#[tokio::test]
async fn many_large_unfinished_requests_do_not_exhaust_the_memory_of_a_node() {
    let node = Node::limited("--as=1073741824").await;
    let head = "POST /v1/flows HTTP/1.1\r\nhost: localhost\r\ncontent-type: application/json\r\ncontent-length: 60000000\r\n\r\n";
    let body = [head.as_bytes(), &vec![b' '; 59_000_000]].concat();
    let send = |_| {
        let mut stream = TcpStream::connect(node.plan.api).unwrap();
        // Ignore a write error, because the node may reject the request partway through its body.
        drop(stream.write_all(&body));
        stream
    };
    let _open: Vec<TcpStream> = (0..8).map(send).collect();
    assert!(node.api.is_ready().await && node.peak_memory() < 350, "{} MiB", node.peak_memory());
}

#[tokio::test]
async fn idle_connections_do_not_block_other_api_clients() {
    let node = Node::limited("--nofile=300").await;
    for greeting in ["", "GET /healthz HTTP/1.1\r\n", "GET /healthz HTTP/1.1\r\nhost: localhost\r\n\r\n"] {
        let connect = |_| {
            let mut stream = TcpStream::connect_timeout(&node.plan.api, TIMEOUT).unwrap();
            drop(stream.write_all(greeting.as_bytes()));
            stream
        };
        let _idle: Vec<TcpStream> = (0..320).map(connect).collect();
        let (code, output) = node.cli("flow ls");
        assert_eq!(code, 0, "{greeting:?}: {output}");
    }
}

#[tokio::test]
async fn validating_very_large_files_stays_within_cpu_and_memory_limits() {
    // The kernel kills the node if it uses more than 30 seconds of CPU time.
    let node = Node::limited("--cpu=30").await;
    node.write("flows.yaml", (0..25_000).map(|n| format!("- {{ id: a{n}, sourc: 1 }}\n")).collect::<String>());
    let (code, output) = node.cli("check flows.yaml");
    assert!(code > 0 && output.contains("sourc"), "{code}: {output:.500}");

    let names: String = (1..99_000).map(|n| format!(",column{n}")).collect();
    write_rows(&node, "rows.csv", format!("id{names}\n1{}\n", ",x".repeat(98_999)));
    assert_eq!(node.cli("catalog check catalog.json").0, 0);
    write_rows(&node, "rows.yaml", "- { id: 1, name: a }\n".repeat(1_000_000));
    let (_, output) = node.cli("catalog check catalog.json");
    assert!(output.contains("more than 100000 rows"), "{output}");
    assert!(node.peak_memory() < 300, "{} MiB", node.peak_memory());
}
