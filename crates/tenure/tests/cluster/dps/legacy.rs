//! EDC's older signalling API, with messages as EDC 0.15.1 sends them, and the built-in `HttpData` profiles.

use axum::{
    Router,
    http::{HeaderMap, StatusCode},
    routing::get,
};
use serde_json::{Value, json};
use tenure_fleet::feeds::FeedPlan;
use tenure_testbed::upstream::Upstream;
use tokio::net::TcpListener;

use crate::support::plane::{ControlPlane, data_plane};

const FILE: &str = "a;b\r\n1;ä";
const EDC: &str = "https://w3id.org/edc/v0.0.1/ns/";

/// Starts a server that has one file behind a key, and returns the server's URL.
async fn asset_server() -> String {
    let file = async |headers: HeaderMap| match headers.get("x-key").is_some_and(|key| key == "MARKER") {
        true => Ok(([("content-type", "text/csv")], FILE)),
        false => Err(StatusCode::FORBIDDEN),
    };
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let url = format!("http://{}", listener.local_addr().unwrap());
    tokio::spawn(axum::serve(listener, Router::new().route("/files/a.csv", get(file))).into_future());
    url
}

fn address(properties: &[(&str, &str)]) -> Value {
    let property = |(name, value): &(&str, &str)| {
        let name = if name.contains(':') { (*name).to_owned() } else { format!("{EDC}{name}") };
        json!({ "@type": "dspace:EndpointProperty", "dspace:name": name, "dspace:value": value })
    };
    let properties = match properties {
        [one] => property(one),
        all => all.iter().map(property).collect(),
    };
    json!({ "@type": "dspace:DataAddress", "dspace:endpointType": "HttpData", "dspace:endpointProperties": properties })
}

fn asset(server: &str, key: &str) -> Value {
    address(&[("baseUrl", &format!("{server}/files")), ("path", "a.csv"), ("authKey", "X-Key"), ("authCode", key)])
}

fn start(plane: &ControlPlane, id: &str, profile: &str, source: Value) -> Value {
    let (destination, flow_type) = profile.split_once('-').unwrap();
    let receiver = format!("{}/{id}", plane.partner.url);
    json!({
        "@type": "DataFlowStartMessage", "processId": id, "agreementId": "c1", "datasetId": "a1",
        "participantId": "consumer", "transferTypeDestination": destination, "flowType": flow_type, "properties": {},
        "callbackAddress": format!("{}/control", plane.partner.url), "sourceDataAddress": source,
        "destinationDataAddress":
            address(&[("baseUrl", &receiver), ("authKey", "X-Token"), ("authCode", "t"), ("header:X-Tag", "{a}")]),
        "@context": { "@vocab": EDC, "dspace": "https://w3id.org/dspace/2025/1/" },
    })
}

/// Sends a request to `/v1/dataflows`, as a GET if there is no message.
async fn call(plane: &ControlPlane, path: &str, message: Option<&Value>) -> (u16, Value) {
    let url = plane.urls[0].0.replace("/dataflows", "/v1/dataflows") + path;
    let request = message.map_or_else(|| plane.http.get(&url), |message| plane.http.post(&url).json(message));
    let response = request.send().await.unwrap();
    (response.status().as_u16(), response.json().await.unwrap_or_default())
}

async fn stop(plane: &ControlPlane, path: &str) {
    assert_eq!(call(plane, path, Some(&json!({ "@context": { "@vocab": EDC } }))).await, (204, Value::Null), "{path}");
}

#[tokio::test]
async fn a_suspended_push_transfer_resumes_on_a_new_start_request() {
    let (bed, plane) = data_plane(&["all"], &FeedPlan::new(1), false).await;
    assert_eq!(call(&plane, "/check", None).await.0, 204);
    let start = start(&plane, "t", "feed-PUSH", address(&[("topic", bed.server.name(0))]));
    let (status, response) = call(&plane, "/start", Some(&start)).await;
    assert_eq!((status, &response["provisioning"], &response["dataAddress"]), (200, &json!(false), &Value::Null));
    let headers = plane.partner.gets("t", 1).await.remove(0).0;
    assert!(headers["x-token"] == "t" && headers["x-tag"] == "{a}", "{headers:?}");

    stop(&plane, "/t/suspend").await;
    assert_eq!(call(&plane, "/t/state", None).await.1["state"], "SUSPENDED");
    let sent = plane.partner.posts("t").len();
    assert_eq!(call(&plane, "", Some(&start)).await, (status, response));
    plane.partner.gets("t", sent + 1).await;
    stop(&plane, "/t/terminate").await;
    let numbers = plane.partner.numbers("t");
    assert_eq!(numbers, Vec::from_iter(1..=numbers.len() as i64));
    assert_eq!(call(&plane, "/start", Some(&start)).await.0, 409);
}

#[tokio::test]
async fn a_push_transfer_of_a_file_reports_its_success_or_failure_to_the_control_plane() {
    let ((mut bed, plane), server) = (data_plane(&["all"], &FeedPlan::new(1), false).await, asset_server().await);
    for (id, key) in [("good", "MARKER"), ("bad", "wrong")] {
        let (status, response) =
            call(&plane, "/start", Some(&start(&plane, id, "HttpData-PUSH", asset(&server, key)))).await;
        assert_eq!(status, 200, "{response}");
    }
    plane.partner.gets("control/transferprocess/good/complete", 1).await;
    let [(headers, body)] = &plane.partner.posts("good")[..] else { panic!("the file was not sent in one request") };
    assert_eq!((headers["content-type"].to_str().unwrap(), body.as_str()), ("text/csv", FILE));
    assert!(!bed.api().flow("dps.good").await.unwrap().to_string().contains("MARKER"));
    stop(&plane, "/good/terminate").await;

    let failure = &plane.partner.gets("control/transferprocess/bad/fail", 1).await[0].1;
    assert!(failure.contains("errorMessage") && failure.contains("source_failed"), "{failure}");
    assert_eq!(call(&plane, "/bad/state", None).await.1["state"], "TERMINATED");
    assert!(bed.api().flow("dps.bad").await.unwrap()["reason"].to_string().contains("403"));
    assert!(plane.partner.posts("bad").is_empty());
}

#[tokio::test]
async fn a_chunked_asset_reaches_a_destination_that_needs_a_length_and_has_foreign_properties() {
    let (_bed, plane) = data_plane(&["all"], &FeedPlan::new(1), false).await;
    let server = Upstream::start(|mut client| {
        client.request();
        client.send("HTTP/1.1 200 OK\r\ntransfer-encoding: chunked\r\n\r\n2\r\nab\r\n1\r\nc\r\n0\r\n\r\n");
    });
    let mut start = start(&plane, "t", "HttpData-PUSH", address(&[("baseUrl", &server.url("http"))]));
    let url = format!("{}/t", plane.partner.url);
    start["destinationDataAddress"] =
        address(&[("baseUrl", &url), ("nonChunkedTransfer", "true"), ("https://example.com/ns/other", "1")]);
    assert_eq!(call(&plane, "/start", Some(&start)).await.0, 200);
    let (headers, body) = plane.partner.gets("t", 1).await.remove(0);
    assert_eq!((headers["content-length"].to_str().unwrap(), body.as_str()), ("3", "abc"));
}

#[tokio::test]
async fn a_consumer_can_download_a_file_only_while_its_pull_transfer_is_active() {
    let ((_bed, plane), server) = (data_plane(&["all"], &FeedPlan::new(1), false).await, asset_server().await);
    let start = start(&plane, "t", "HttpData-PULL", asset(&server, "MARKER"));
    let response = call(&plane, "/start", Some(&start)).await.1;
    assert_eq!(response["@context"]["dspace"], start["@context"]["dspace"], "{response}");
    let properties = response["dataAddress"]["dspace:endpointProperties"].as_array().unwrap();
    let property = |name: &str| {
        let found = properties.iter().find(|it| it["dspace:name"] == format!("{EDC}{name}")).unwrap();
        found["dspace:value"].as_str().unwrap()
    };
    let read = async || {
        let request = plane.http.get(property("endpoint")).header("authorization", property("authorization"));
        let response = request.send().await.unwrap();
        let (status, content_type) = (response.status().as_u16(), response.headers()["content-type"].clone());
        (status, content_type == "text/csv" && response.text().await.unwrap() == FILE)
    };
    assert_eq!(read().await, (200, true));
    stop(&plane, "/t/suspend").await;
    assert_eq!(read().await, (403, false));
    assert_eq!(call(&plane, "/start", Some(&start)).await.1, response);
    assert_eq!(read().await, (200, true));
    stop(&plane, "/t/terminate").await;
    assert_eq!(read().await, (410, false));
}

#[tokio::test]
async fn a_start_request_with_an_unsupported_property_or_a_forbidden_address_is_rejected() {
    let ((_bed, plane), server) = (data_plane(&["all"], &FeedPlan::new(1), false).await, asset_server().await);
    let unlisted = crate::support::partner::Partner::at("127.0.0.2").await;
    let with_source = |properties: &[(&str, &str)]| start(&plane, "t", "HttpData-PUSH", address(properties));
    let mut to_unlisted = with_source(&[("baseUrl", &server)]);
    to_unlisted["destinationDataAddress"] = address(&[("baseUrl", &unlisted.url)]);
    let mut to_secret = with_source(&[("baseUrl", &server)]);
    to_secret["destinationDataAddress"] = address(&[("baseUrl", &server), ("authKey", "X-Key"), ("secretName", "s")]);
    for (message, words) in [
        (with_source(&[("baseUrl", &server), ("authKey", "X-Key"), ("secretName", "s")]), "set dps.secrets.dir"),
        (with_source(&[("baseUrl", &server), ("isNonFinite", "often")]), "isNonFinite"),
        (to_secret, "only an asset may name"),
        (with_source(&[("baseUrl", &unlisted.url)]), "sourceDataAddress: baseUrl: 127.0.0.2 is not allowed"),
        (to_unlisted, "destinationDataAddress: baseUrl: 127.0.0.2 is not allowed"),
        (start(&plane, "t", "AzureStorage-PUSH", asset(&server, "")), "unknown profile"),
    ] {
        let (status, response) = call(&plane, "/start", Some(&message)).await;
        assert!(status == 400 && response.to_string().contains(words), "{status} {response}");
    }
    assert_eq!((call(&plane, "/t/state", None).await.0, unlisted.state().connections), (404, 0));
}
