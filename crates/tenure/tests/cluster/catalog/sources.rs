//! Every kind of catalog source yields the same rows, and reports an error when it cannot read the complete list.

use std::sync::Arc;

use rustls::{ServerConfig, pki_types::PrivateKeyDer};
use serde_json::{Value, json};
use tenure_fleet::feeds::FeedPlan;
use tenure_net::{
    http::{HttpClient, Route},
    reach::Reach,
};
use tokio::{
    io::{AsyncRead, AsyncReadExt, AsyncWrite, AsyncWriteExt},
    net::TcpListener,
};
use tokio_rustls::TlsAcceptor;

use crate::support::{
    cluster::Bed,
    person::{
        MARKER, assert_same_rows, assert_sealed, assert_unreadable, becomes, customers, rows, run_from_a_file, says,
        shows, write,
    },
};

const ROWS: usize = 5;

/// Starts a web service that handles one request, and returns its port. The service sends `response` if the request has
/// the expected path and bearer token, and a 401 otherwise.
async fn serve(response: String, tls: Option<TlsAcceptor>) -> u16 {
    async fn respond(mut stream: impl AsyncRead + AsyncWrite + Unpin, response: &str) -> std::io::Result<()> {
        let mut head = String::new();
        while !head.ends_with("\r\n\r\n") {
            head.push(stream.read_u8().await?.into());
        }
        let is_right = head.starts_with("GET /feeds?all HTTP/1.1") && head.contains(&format!("Bearer {MARKER}"));
        stream.write_all(if is_right { response } else { "HTTP/1.1 401 No\r\n\r\n" }.as_bytes()).await?;
        stream.shutdown().await
    }
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let port = listener.local_addr().unwrap().port();
    tokio::spawn(async move {
        let (stream, _) = listener.accept().await?;
        match tls {
            Some(tls) => respond(tls.accept(stream).await?, &response).await,
            None => respond(stream, &response).await,
        }
    });
    port
}

fn ok(headers: &str, body: impl ToString) -> String {
    let body = body.to_string();
    format!("HTTP/1.1 200 OK\r\n{headers}content-length: {}\r\n\r\n{body}", body.len())
}

async fn http(response: String, tls: Option<TlsAcceptor>) -> Value {
    let scheme = if tls.is_some() { "https" } else { "http" };
    let url = format!("{scheme}://127.0.0.1:{}/feeds?all", serve(response, tls).await);
    json!({ "http": { "url": url, "bearer": { "value": MARKER } } })
}

fn lines(bed: &Bed, line: impl Fn(&Value) -> String) -> String {
    rows(bed, ROWS).iter().map(|row| line(row) + "\n").collect()
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_catalog_reads_the_same_rows_from_a_file_a_command_or_a_query() {
    let bed = &mut Bed::with_roles(&[], &FeedPlan::new(ROWS)).await;
    let ndjson = write(bed, "rows.ndjson", lines(bed, Value::to_string));
    let commands =
        format!("[exec.all]\ncommand = ['cat', '{ndjson}']\n[exec.half]\ncommand = ['cat', '{ndjson}', 'none']");
    let (node, config) = (bed.plan("all"), write(bed, "node.toml", commands));
    bed.fleet.plan_mut(node).extra.extend(["--config".to_owned(), config]);
    bed.start(node).await;
    run_from_a_file(bed, ROWS).await;

    let table = lines(bed, |row| format!("{};{};{};{}", row["feed_id"], row["feed"], row["host"], row["api_key"]));
    let csv = write(bed, "rows.CSV", format!("Feed_ID;Feed;Host;API_Key\n{table}"));
    for path in [ndjson, csv, write(bed, "rows.yaml", lines(bed, |row| format!("- {row}")))] {
        assert_same_rows(bed, json!({ "file": { "path": path } }));
    }
    assert_unreadable(bed, json!({ "file": { "path": "none.csv" } }), "none.csv: No such file");
    assert_same_rows(bed, json!({ "exec": { "name": "all" } }));
    assert_unreadable(bed, json!({ "exec": { "name": "half" } }), "exit status: 1");
    assert_unreadable(bed, json!({ "exec": { "name": "other" } }), "add [exec.other]");

    let columns = "feed_id numeric, feed text, host inet, api_key text, r int";
    let table =
        format!("CREATE TABLE feeds AS SELECT * FROM json_to_recordset('{}') AS r ({columns})", json!(rows(bed, ROWS)));
    bed.database().await.batch_execute(&table).await.unwrap();
    let query = |query: &str| json!({ "postgres": { "url": { "env": "PG_URL" }, "query": query } });
    assert_same_rows(bed, query("select * from feeds -- all"));
    assert_same_rows(bed, query("table feeds;\n"));
    assert_unreadable(bed, query("select * from feeds for update"), "read-only transaction");
    assert_unreadable(bed, query("select *, 1 / (feed_id - 4) from feeds"), "division by zero");
    assert_sealed(bed);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_catalog_accepts_only_a_complete_list_from_a_web_service() {
    let bed = &mut Bed::new(1, 0, &FeedPlan::new(ROWS)).await;
    run_from_a_file(bed, ROWS).await;
    let (all, ndjson) = (json!(rows(bed, ROWS)), "content-type: application/x-ndjson\r\n");
    let from = http(ok(ndjson, lines(bed, Value::to_string)), None).await;
    assert_same_rows(bed, from);
    for (response, why) in [
        ("HTTP/1.1 503 No\r\ncontent-length: 2\r\n\r\n[]".to_owned(), "returned 503"),
        ("HTTP/1.1 302 No\r\nlocation: /\r\n\r\n".to_owned(), "redirects are not followed"),
        ("HTTP/1.1 200 OK\r\ncontent-length: 9\r\n\r\n[]".to_owned(), "was cut off"),
        (format!("HTTP/1.1 200 OK\r\n{ndjson}\r\n{{}}\n"), "without Content-Length"),
        (ok("x-next-page: 2\r\n", &all), "one page of several"),
        (ok("", "<html>"), "not JSON"),
    ] {
        assert_unreadable(bed, http(response, None).await, why);
    }

    let own = rcgen::generate_simple_self_signed(["127.0.0.1".to_owned()]).unwrap();
    let key = PrivateKeyDer::Pkcs8(own.signing_key.serialize_der().into());
    let config = ServerConfig::builder_with_provider(tenure_system::tls::provider().into())
        .with_safe_default_protocol_versions();
    let config = config.unwrap().with_no_client_auth().with_single_cert(vec![own.cert.der().clone()], key).unwrap();
    let tls = Some(TlsAcceptor::from(Arc::new(config)));
    assert_unreadable(bed, http(ok("", &all), tls.clone()).await, "TLS handshake with 127.0.0.1");
    let wrapped: Vec<Value> = rows(bed, ROWS).iter().map(|row| json!({ "doc": row })).collect();
    let mut from = http(ok("", json!({ "rows": wrapped })), tls).await;
    for (key, value) in [("items", "/rows"), ("item", "/doc"), ("tls_ca", &write(bed, "ca.pem", own.cert.pem()))] {
        from["http"][key] = json!(value);
    }
    assert_same_rows(bed, from);
}

#[tokio::test]
async fn the_http_client_does_not_connect_outside_the_allowed_networks() {
    let url = format!("http://localhost:{}/", serve(String::new(), None).await);
    let call = async |network: &str| {
        let request = axum::http::Request::get(&url).body(Default::default()).unwrap();
        let route = Route::direct(Reach::public_and(&[network.to_owned()]), None);
        let response = HttpClient::default().pool(route).send(request, None).await;
        response.map(|response| response.status().as_u16()).map_err(|reason| reason.detail)
    };
    assert!(call("127.0.0.2/32").await.unwrap_err().contains("outside the allowed networks"));
    assert_eq!(call("127.0.0.1/32").await, Ok(401), "the blocked request did not use up the server's only connection");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_recreated_catalog_can_adopt_its_old_flows_without_restarting_them() {
    let bed = &mut Bed::new(1, 0, &FeedPlan::new(ROWS + 1)).await;
    run_from_a_file(bed, ROWS).await;
    says(bed, "apply -f customers.json", 0, "customers unchanged");
    write(bed, "rows.json", "[");
    says(bed, "catalog read customers", 1, "not JSON");
    let path = write(bed, "rows.json", json!(rows(bed, ROWS + 1)));
    shows(bed, json!({ "running": ROWS + 1, "error": null })).await;
    let mut catalog = customers(bed, json!({ "file": { "path": path } }));
    write(bed, "other.json", catalog.to_string().replace("c.${", "d.${"));
    says(bed, "apply -f other.json", 1, "cannot change flow.id");
    write(bed, "other.json", catalog.to_string().replacen('{', r#"{"where": {"enabeld": true},"#, 1));
    says(bed, "catalog check other.json", 1, "no row has the column enabeld");

    says(bed, "catalog rm customers", 0, "its flows keep running");
    let token = becomes(bed, "/v1/flows/c.1", json!({ "catalog": null, "state": "running" })).await["token"].clone();
    says(bed, "catalog check customers.json", 1, "set `adopt: true` to take it over");
    says(bed, "catalog show customers", 3, "no catalog");
    catalog["adopt"] = json!(true);
    write(bed, "customers.json", catalog);
    says(bed, "apply -f customers.json", 0, "created");
    becomes(bed, "/v1/flows/c.1", json!({ "catalog": "customers", "token": token })).await;
    says(bed, "catalog rm customers --with-flows", 0, "removing the catalog and its flows");
    becomes(bed, "/v1/flows", json!({ "flows": [] })).await;
    becomes(bed, "/v1/catalogs", json!({ "catalogs": [] })).await;
}
