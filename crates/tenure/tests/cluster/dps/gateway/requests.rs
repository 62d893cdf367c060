//! What the gateway passes on in each direction.

use std::convert::Infallible;

use axum::body::Bytes;
use futures_util::{StreamExt as _, stream};
use reqwest::{Body, Method};
use serde_json::{Value, json};
use tokio::{
    io::{AsyncReadExt as _, AsyncWriteExt as _},
    net::{TcpListener, TcpStream},
};

use super::backend::{Backend, MIB};
use crate::support::{
    cluster::{TIMEOUT, until},
    gateways::{Access, Gateways, PUBLIC_URL, start_message},
};

fn all_options() -> Value {
    json!({ "proxyPath": "true", "proxyQueryParams": "true", "proxyMethod": "true", "proxyBody": "true" })
}

/// Sends a request without the URL library of a client, which would normalise the path.
async fn raw(gateways: &Gateways, access: &Access, line: &str) -> String {
    let mut socket = TcpStream::connect(gateways.urls[0].1.trim_start_matches("http://")).await.unwrap();
    let line = line.replace("ENDPOINT", &access.path);
    let request = format!("{line} HTTP/1.1\r\nhost: h\r\nconnection: close\r\nauthorization: {}\r\n\r\n", access.token);
    socket.write_all(request.as_bytes()).await.unwrap();
    let mut response = String::new();
    socket.read_to_string(&mut response).await.unwrap();
    response
}

#[tokio::test]
async fn a_request_is_forwarded_unchanged_as_far_as_the_proxy_options_allow() {
    let (gateways, backend) = (Gateways::start(1).await, Backend::start().await);
    let open = gateways.pull(0, "open", backend.asset("/api?key=1", all_options())).await;
    let fixed = gateways.pull(0, "fixed", backend.asset("/api", json!({ "queryParams": "since=00%3A00" }))).await;
    assert_eq!(open.path, fixed.path, "the token selects the transfer");

    for (rest, target) in [
        ("", "/api?key=1"),
        ("/", "/api?key=1"),
        ("/1/a%2Fb/", "/api/1/a%2Fb/?key=1"),
        ("/submodel/$value?a=1&a=%3A+&e=", "/api/submodel/$value?key=1&a=1&a=%3A+&e="),
    ] {
        assert_eq!(gateways.get(0, &open, rest).await, (200, format!("GET {target} ")));
        assert_eq!(gateways.get(0, &fixed, rest).await, (200, "GET /api?since=00%3A00 ".to_owned()));
    }
    assert_eq!(backend.state().connections, 1, "the connection is reused");
    let smuggling = gateways.request(0, &open, Method::GET, "").body("GET /admin HTTP/1.1\r\n\r\n");
    assert_eq!(smuggling.send().await.unwrap().text().await.unwrap(), "GET /api?key=1 ");
    let multipart = "--b\r\ncontent-type: text/plain\r\n\r\nä\r\n--b--\r\n";
    for (method, body) in [(Method::POST, multipart), (Method::POST, ""), (Method::DELETE, "")] {
        let request = gateways.request(0, &open, method.clone(), "/a").header("content-type", "multipart/mixed");
        let response = request.header("edc-bpn", "forged").body(body).send().await.unwrap();
        assert_eq!(response.text().await.unwrap(), format!("{method} /api/a?key=1 {body}"));
        assert_eq!(backend.header("content-length"), Some(body.len().to_string()));
        assert_eq!([backend.header("edc-bpn"), backend.header("authorization")], [None, None]);
    }

    for access in [&open, &fixed] {
        let head = gateways.request(0, access, Method::HEAD, "").send().await.unwrap();
        assert!(head.status() == 200 && head.headers()["content-length"] != "0", "{head:?}");
    }
    let no_body = gateways.pull(0, "no-body", backend.asset("/api", json!({ "proxyMethod": "true" }))).await;
    let sent = backend.state().requests.len();
    for (access, method, status) in
        [(&fixed, Method::POST, 405), (&no_body, Method::POST, 400), (&open, Method::TRACE, 405)]
    {
        assert_eq!(gateways.request(0, access, method, "").body("a").send().await.unwrap().status(), status);
    }
    assert_eq!(backend.state().requests.len(), sent);
}

#[tokio::test]
async fn a_consumer_cannot_leave_the_base_url_with_a_path_a_query_or_a_redirect() {
    let (gateways, backend, other) = (Gateways::start(1).await, Backend::start().await, Backend::start().await);
    let open = gateways.pull(0, "open", backend.asset("/api", all_options())).await;
    let tenant = gateways.pull(0, "tenant", backend.asset("/api?tenant=a", all_options())).await;
    for path in ["/../admin", "//%2e%2e/admin", "/a%2F..%2F..%2Fadmin", "/..;/admin", "/%252e%252e/admin", "/..\\admin"]
    {
        let response = raw(&gateways, &open, &format!("GET ENDPOINT{path}")).await;
        assert!(response.starts_with("HTTP/1.1 400") && response.contains("bad_path"), "{path}: {response}");
    }
    assert_eq!(gateways.get(0, &tenant, "?tenant=b").await.0, 400);
    assert_eq!(backend.state().requests.len(), 0);
    let absolute = raw(&gateways, &open, &format!("GET {}ENDPOINT//a", other.url)).await;
    assert!(absolute.ends_with("GET /api/a "), "{absolute}");

    assert_eq!(gateways.get(0, &open, "/redirect?/api/b").await, (200, "GET /api/b ".to_owned()));
    for place in ["/admin", "/api/../admin", &other.url] {
        assert_eq!(gateways.get(0, &open, &format!("/redirect?{place}")).await.0, 502, "{place}");
    }
    assert!(backend.state().requests.iter().all(|request| request.uri.path().starts_with("/api/")));

    // The provider's own request may be redirected, but not to another host in a private network.
    let moved = gateways.pull(0, "moved", backend.asset("/api/redirect?/files/a", json!({}))).await;
    assert_eq!(gateways.get(0, &moved, "").await, (200, "GET /files/a ".to_owned()));
    let away = gateways.pull(0, "away", backend.asset(&format!("/api/redirect?{}", other.url), json!({}))).await;
    assert_eq!((gateways.get(0, &away, "").await.0, other.state().connections), (502, 0));
}

#[tokio::test]
async fn a_response_keeps_its_status_but_only_a_transparent_asset_shows_errors_and_headers() {
    let (gateways, backend) = (Gateways::start(1).await, Backend::start().await);
    let masked = gateways.pull(0, "masked", backend.asset("/api", json!({ "proxyPath": true }))).await;
    let properties = json!({ "proxyPath": true, "type": "ProxyHttpData" });
    let transparent = gateways.pull(0, "transparent", backend.asset("/api", properties)).await;
    for (status, masked_status) in [(201, 201), (202, 202), (204, 204), (404, 404), (422, 422), (401, 502), (500, 502)]
    {
        let get = |access| gateways.request(0, access, Method::GET, &format!("/status/{status}")).send();
        let response = get(&masked).await.unwrap();
        assert_eq!((response.status().as_u16(), response.headers().get("x-next-page")), (masked_status, None));
        assert_eq!(response.text().await.unwrap().contains("internals"), matches!(status, 201 | 202));

        let response = get(&transparent).await.unwrap();
        let values = |name| Vec::from_iter(response.headers().get_all(name).iter().map(|it| it.to_str().unwrap()));
        assert_eq!(["content-type", "x-next-page", "set-cookie"].map(values), [vec!["text/x-own"], vec!["2"], vec![]]);
        assert_eq!(response.status(), status);
        assert_eq!(response.text().await.unwrap(), if status == 204 { "" } else { "internals" });
    }
    let broken = gateways.request(0, &masked, Method::GET, "/broken").send().await.unwrap();
    assert!(broken.text().await.is_err(), "an incomplete body must not look complete");
}

#[tokio::test]
async fn a_link_leads_to_the_gateway_and_the_headers_via_and_allow_are_sent() {
    let (gateways, backend) = (Gateways::start(1).await, Backend::start().await);
    let asset = backend.asset("/api", json!({ "proxyPath": true, "type": "ProxyHttpData" }));
    let access = gateways.pull(0, "t", asset).await;
    let page = gateways.request(0, &access, Method::GET, "/paged").send().await.unwrap();
    assert_eq!(page.headers()["link"], format!("<{PUBLIC_URL}{}/paged?page=2>; rel=next", access.path));
    assert_eq!(backend.header("via").unwrap(), "1.1 tenure");
    let refused = gateways.request(0, &access, Method::DELETE, "").send().await.unwrap();
    assert_eq!((refused.status().as_u16(), refused.headers()["allow"].to_str().unwrap()), (405, "GET, HEAD"));
}

#[tokio::test]
async fn a_server_that_never_responds_causes_a_gateway_timeout() {
    let (gateways, silent) = (Gateways::start(1).await, TcpListener::bind("127.0.0.1:0").await.unwrap());
    let access = gateways.pull(0, "t", json!({ "baseUrl": format!("http://{}", silent.local_addr().unwrap()) })).await;
    assert_eq!(gateways.get(0, &access, "").await.0, 504);
}

#[tokio::test]
async fn a_consumer_with_too_many_open_requests_does_not_lock_out_another() {
    let (gateways, backend) = (Gateways::start(1).await, Backend::start().await);
    let pull = |id| gateways.pull(0, id, backend.asset("/silent", json!({})));
    let greedy = [pull("first").await, pull("second").await];
    let mut other = start_message("other", backend.asset("/api", json!({})));
    other["counterPartyId"] = "another consumer".into();
    let other = gateways.started(0, &other).await;
    let open = |number: usize| gateways.request(0, &greedy[number % 2], Method::GET, "").send();
    let responses: Vec<_> = stream::iter(0..256).map(open).buffered(32).collect().await;
    assert!(responses.iter().all(|response| response.as_ref().unwrap().status() == 200));
    assert_eq!((open(0).await.unwrap().status().as_u16(), gateways.get(0, &other, "").await.0), (503, 200));
    drop(responses);
    until("the closed requests no longer count", TIMEOUT, async || open(0).await.unwrap().status() == 200).await;
}

#[tokio::test]
async fn the_flow_shows_the_bytes_and_the_failures_of_a_gateway_on_another_server() {
    let (gateways, backend) = (Gateways::start(3).await, Backend::start().await);
    let access = gateways.pull(0, "t", backend.asset("/api", json!({ "proxyPath": true }))).await;
    let flow = async || gateways.fleet.api(0).flow("dps.t").await.unwrap();
    until("the flow runs", TIMEOUT, async || flow().await["reason"]["code"] == "no_reader").await;
    let other = (gateways.fleet.number(flow().await["node"].as_str().unwrap()).unwrap() + 1) % 3;
    until("the bytes are counted", TIMEOUT, async || {
        assert_eq!(gateways.get(other, &access, "/a").await.0, 200);
        flow().await["rates"]["bytes"].as_u64() > Some(0)
    })
    .await;
    let expected = format!("500 Internal Server Error (in the gateway of {})", gateways.fleet.name(other));
    until("the failure is shown", TIMEOUT, async || {
        assert_eq!(gateways.get(other, &access, "/status/500").await.0, 502);
        flow().await["reason"].to_string().contains(&expected)
    })
    .await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn large_bodies_are_streamed_in_both_directions_in_bounded_memory() {
    const MEBIBYTES: usize = 256;
    let (mut gateways, backend) = (Gateways::start(1).await, Backend::start().await);
    let access = gateways.pull(0, "t", backend.asset("/api", all_options())).await;
    let node = gateways.fleet.process(0).unwrap().id();
    let peak = || {
        let status = std::fs::read_to_string(format!("/proc/{node}/status")).unwrap();
        let line = status.lines().find_map(|line| line.strip_prefix("VmHWM:")).unwrap();
        line.trim().trim_end_matches(" kB").parse::<usize>().unwrap() / 1024
    };
    assert_eq!(gateways.get(0, &access, "").await.0, 200);
    let before = peak();

    let chunks = stream::repeat(Ok::<_, Infallible>(Bytes::from(vec![b'x'; MIB]))).take(MEBIBYTES);
    let upload = gateways.request(0, &access, Method::PUT, "/count").body(Body::wrap_stream(chunks));
    assert_eq!(upload.send().await.unwrap().text().await.unwrap(), (MEBIBYTES * MIB).to_string());
    let download = gateways.request(0, &access, Method::GET, &format!("/mebibytes/{MEBIBYTES}"));
    let chunks = download.send().await.unwrap().bytes_stream();
    assert_eq!(chunks.fold(0, async |count, chunk| count + chunk.unwrap().len()).await, MEBIBYTES * MIB);
    assert!(peak() - before < 64, "the node grew from {before} to {} MiB", peak());
}
