//! Tests of a director's responses to clients, as they are sent on the connection.

use serde_json::json;
use tokio::{
    io::{AsyncReadExt, AsyncWriteExt},
    net::TcpStream,
};

use crate::support::{
    cluster::figure,
    federation::{Federation, ad, summarise},
};

/// Sends a request exactly as it is given, and returns the complete response. An HTTP client would tidy the path.
async fn send(all: &Federation, method_and_target: &str, headers: &str) -> String {
    let mut socket = TcpStream::connect(all.fleet.plan_of(0).api).await.unwrap();
    let request = format!("{method_and_target} HTTP/1.1\r\n{headers}\r\nconnection: close\r\n\r\n");
    socket.write_all(request.as_bytes()).await.unwrap();
    let mut response = String::new();
    socket.read_to_string(&mut response).await.unwrap();
    response
}

const HOST: &str = "host: 127.0.0.1";

fn values<'r>(response: &'r str, header: &str) -> Vec<&'r str> {
    response.lines().filter_map(|line| line.strip_prefix(header)?.strip_prefix(": ")).collect()
}

/// Starts a director at which six services serve `/data/eu`, and another serves `/data`.
async fn six_services() -> Federation {
    let all = Federation::planned(1).started().await;
    for (name, path) in (0..6).map(|n| (format!("s{n}"), "/data/eu")).chain([("parent".to_owned(), "/data")]) {
        assert!(all.advertise(0, &name, &ad(&name, path)).await.starts_with("200"));
    }
    all
}

#[tokio::test(flavor = "multi_thread")]
async fn the_link_header_of_a_redirect_lists_the_chosen_service_first() {
    let all = six_services().await;
    let response = send(&all, "GET /data/eu/a.csv", HOST).await;
    let [link] = values(&response, "link")[..] else { panic!("{response}") };
    assert!(link.starts_with(&format!("<{}>; rel=duplicate; pri=1, <", values(&response, "location")[0])));
    assert!(link.ends_with("; pri=6") && link.split(',').count() == 6, "{link}");
    assert_eq!(values(&response, "x-pelican-namespace"), ["namespace=/data/eu, require-token=false"]);

    let mut largest = 0;
    for length in (0..3400).step_by(17) {
        let target = format!("/data/eu/a.csv?authz={}", "t".repeat(length));
        let response = send(&all, &format!("GET {target}"), HOST).await;
        assert!(values(&response, "location")[0].ends_with(&target) && response.contains("pri=1"), "{response}");
        largest = largest.max(response.len());
    }
    figure(format!("{response}with tokens of up to 3,400 bytes, the largest head has {largest} bytes"));
    assert!(largest <= 4096);
}

#[tokio::test(flavor = "multi_thread")]
async fn equivalent_spellings_of_a_url_path_are_redirected_to_the_same_service() {
    let all = six_services().await;
    let service = async |path: String| {
        let response = send(&all, &format!("PUT {path}"), HOST).await;
        values(&response, "location").concat().split(".example").next().unwrap().to_owned()
    };
    for file in 0..30 {
        let plain = service(format!("/data/eu/{file}")).await;
        assert!(plain.starts_with("http://s"));
        for directory in ["//data/eu", "/data//eu", "/data/./eu", "/data/%2E/eu", "/data/us/%2e%2e/eu"] {
            assert_eq!(service(format!("{directory}/{file}")).await, plain, "{directory}/{file}");
        }
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn cors_is_allowed_for_redirects_but_not_for_the_api() {
    let all = six_services().await;
    let from_a_page = format!("{HOST}\r\norigin: https://app.example");
    let preflight = format!("{from_a_page}\r\naccess-control-request-method: PUT");
    for (request, headers, status, allowed) in [
        ("GET /data/a", &from_a_page, "307", &["*"][..]),
        ("OPTIONS /data/a", &preflight, "204", &["*"]),
        ("OPTIONS /data/a", &from_a_page, "307", &["*"]),
        ("OPTIONS /v1/ads/a", &preflight, "405", &[]),
        ("GET /v1/ads", &from_a_page, "200", &[]),
    ] {
        let response = send(&all, request, headers).await;
        assert_eq!((&response[9..12], &values(&response, "access-control-allow-origin")[..]), (status, allowed));
    }
    let response = send(&all, "OPTIONS /data/a", &preflight).await;
    assert_eq!(values(&response, "access-control-allow-methods"), ["*"]);
    assert_eq!(values(&response, "access-control-allow-headers"), ["*, Authorization"]);
    assert_eq!(values(&send(&all, "GET /nothing", &from_a_page).await, "access-control-allow-origin"), ["*"]);
}

#[tokio::test(flavor = "multi_thread")]
async fn a_director_returns_an_error_instead_of_redirecting_a_client_to_itself() {
    let mut all = Federation::planned(1);
    all.restart(0).await;
    let name = format!("localhost:{}", all.fleet.plan_of(0).api.port());
    let wrong = json!({ "url": format!("http://{name}"), "serves": ["/data"] });
    let by_that_name = all.http.put(format!("http://{name}/v1/ads/files")).json(&wrong);
    let rejected = summarise(by_that_name.send().await.unwrap()).await;
    assert!(rejected.starts_with("422") && rejected.contains("redirect loop"), "{rejected}");

    // By another name, the director cannot know. It finds out when the client follows the redirect.
    assert!(all.advertise(0, "files", &wrong).await.starts_with("200"));
    let following = tenure_identity::http::plain().build().unwrap();
    let response = summarise(following.get(format!("{}/data/a", all.urls[0])).send().await.unwrap()).await;
    assert!(response.starts_with("508") && response.contains("redirect_loop"), "{response}");
    figure(response);

    all.advertise(0, "proxied", &json!({ "url": "https://data.example", "serves": ["/proxied"] })).await;
    assert!(send(&all, "GET /proxied", "host: data.example").await.starts_with("HTTP/1.1 307"));
    let behind_a_proxy = format!("{HOST}\r\nx-forwarded-host: data.example\r\nx-forwarded-proto: https");
    assert!(send(&all, "GET /proxied", &behind_a_proxy).await.starts_with("HTTP/1.1 508"));
}

#[tokio::test(flavor = "multi_thread")]
async fn a_director_that_has_just_started_responds_with_429_only_to_pelicans_command_line_client() {
    let mut all = Federation::planned(1);
    all.restart(0).await;
    for (agent, status, server) in
        [("pelican-client/7.20.0 project/a", "429", &["pelican/compatible (Tenure)"][..]), ("curl/8.5.0", "503", &[])]
    {
        let response = send(&all, "GET /data/a", &format!("{HOST}\r\nuser-agent: {agent}")).await;
        assert_eq!((&response[9..12], &values(&response, "server")[..]), (status, server));
        assert_eq!(values(&response, "retry-after"), ["1"]);
        assert!(response.contains(&format!(r#""status":{status},"code":"not_settled""#)), "{response}");
    }
}
