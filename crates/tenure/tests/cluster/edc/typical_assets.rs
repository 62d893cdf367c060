//! Transfers 14 assets whose addresses are typical of EDC's samples, Tractus-X and Catena-X, and checks what the assets'
//! server and the consumer receive. `tenure dps check` must accept all of them.

use std::{
    collections::BTreeMap,
    fs,
    path::Path,
    process::Command,
    sync::{Arc, Mutex},
    time::Instant,
};

use axum::{
    Json, Router,
    extract::{self, State},
    http::{HeaderMap, Method, StatusCode, Uri},
    response::{IntoResponse as _, Response},
    routing::{any, post},
};
use futures_util::future::join_all;
use serde_json::{Value, json};
use tokio::net::TcpListener;

use super::{
    control_plane::{Side, text},
    dataspace::{ASSET_SECRET, Dataspace, RECEIVER_KEY},
    rig::{self, data_plane::SECRET_PATH},
    transfer::{Case, Transfer, endpoint_reference},
};
use crate::support::cluster::{TIMEOUT, figure, program, until};

const PUSH: Case = Case { profile: "HttpData-PUSH", is_finite: true, driver: Side::Consumer };
const PULL: Case = Case { profile: "HttpData-PULL", ..PUSH };
const CONTENT_TYPE: &str = "application/x-typical";
/// The body of a consumer's POST request.
const NOTIFICATION: &str = "{\"text\":\r\n\"Köln\"}";
/// The headers that are compared. The asset's server must not receive any of them unless a case expects it.
const WATCHED_HEADERS: [&str; 4] = ["authorization", "content-type", "x-api-key", "x-site"];

/// Returns the `HttpData` assets that are transferred once. In an address, `BACKEND` stands for the URL of the asset's server. `request` is what the
/// consumer of a pull sends below the endpoint, and `seen` is what the asset's server must receive.
fn working_assets() -> Value {
    let with_oauth2 = |mut address: Value| {
        address["oauth2:tokenUrl"] = "BACKEND/token".into();
        address["oauth2:clientId"] = "edc".into();
        address["oauth2:clientSecretKey"] = ASSET_SECRET.0.into();
        address
    };
    json!({
        "sample-push": { "address": { "name": "n", "proxyPath": "true" }, "seen": "GET /api" },
        "sample-pull": { "address": { "name": "n", "proxyPath": "true" }, "request": "GET /1", "seen": "GET /api/1" },
        "mvd": { "address": { "proxyPath": "true", "proxyQueryParams": "true" }, "request": "GET ", "seen": "GET /api" },
        "oauth2-push": { "address": with_oauth2(json!({})), "seen": "GET /api; authorization: Bearer for-oauth2-push" },
        "plain-pull": { "address": { "contentType": "application/json" }, "request": "GET ", "seen": "GET /api" },
        "plain-push": { "address": { "name": "n", "contentType": "application/json" }, "seen": "GET /api" },
        "walkthrough": {
            "address": with_oauth2(json!({
                "proxyQueryParams": "true", "proxyPath": "false", "proxyMethod": "true", "header:X-Site": "a",
            })),
            "request": "GET ?q=1",
            "seen": "GET /api?q=1; authorization: Bearer for-walkthrough; x-site: a",
        },
        "tutorial": { "address": {}, "request": "GET ", "seen": "GET /api" },
        "twin-registry": {
            "address": with_oauth2(json!({ "proxyQueryParams": "true", "proxyPath": "true", "proxyMethod": "false" })),
            "request": "GET /lookup/shells?assetIds=YQ",
            "seen": "GET /api/lookup/shells?assetIds=YQ; authorization: Bearer for-twin-registry",
        },
        "submodel": {
            "address": with_oauth2(json!({ "proxyQueryParams": "false", "proxyPath": "true", "proxyMethod": "false" })),
            "request": "GET /submodel/$value",
            "seen": "GET /api/submodel/$value; authorization: Bearer for-submodel",
        },
        "notification": {
            "address": {
                "proxyPath": "true", "proxyQueryParams": "false", "proxyMethod": "true", "proxyBody": "true",
                "authKey": "x-api-key", "authCode": "made-up",
            },
            "request": "POST ",
            "seen": format!("POST /api; content-type: application/json; x-api-key: made-up; {NOTIFICATION}"),
        },
        "proxy-type": {
            "address": { "type": "ProxyHttpData", "contentType": "application/json" },
            "request": "GET ",
            "seen": "GET /api",
        },
    })
}

/// Runs the assets on a provider that has no other assets yet.
pub(super) async fn run(dir: &Path, space: &Dataspace) {
    let (start, backend, working) = (Instant::now(), Backend::start().await, working_assets());
    let working = working.as_object().expect("assets by name");
    let repeated = json!({ "name": "n", "contentType": "application/json", "isNonFinite": "true" });
    let http = working.iter().map(|(name, asset)| (name.as_str(), asset["address"].clone()));
    for (name, mut address) in http.chain([("repeated-push", repeated)]) {
        address["baseUrl"] = "BACKEND/api".into();
        let address = address.to_string().replace("BACKEND", &format!("{}/{name}", backend.url));
        space.provider.add_asset(name, serde_json::from_str(&address).expect("JSON")).await;
    }
    space.provider.add_asset("s3", s3_address(&backend)).await;

    the_check_accepts_every_asset(dir, space).await;
    join_all(working.iter().map(|(name, asset)| transfer(space, &backend, name, asset))).await;
    tokio::join!(a_repeated_push_stays_started(space), an_s3_asset_is_pulled(space, &backend));
    figure(format!("{} of 14 typical assets work, in {:.0?}", working.len() + 2, start.elapsed()));
}

async fn the_check_accepts_every_asset(dir: &Path, space: &Dataspace) {
    let (list, file) = (space.provider.post("assets/request", "QuerySpec", json!({})).await, dir.join("assets.json"));
    fs::write(&file, list.to_string()).expect("the list is written");
    let mut check = Command::new(program());
    check.args(["dps", "check", "-f"]).arg(file).arg("--config").arg(dir.join("provider/n1.toml"));
    let output = check.output().expect("the check runs");
    let [printed, warnings] = [&output.stdout, &output.stderr].map(|bytes| String::from_utf8_lossy(bytes));
    assert_eq!((output.status.code(), &*warnings), (Some(0), ""), "{printed}");
    assert_eq!(printed.trim(), "14 assets: 14 accepted, 0 refused, 0 for another data plane");
}

async fn transfer(space: &Dataspace, backend: &Backend, name: &str, asset: &Value) {
    let request = asset["request"].as_str();
    let transfer = Transfer::of_asset(space, name.to_owned(), if request.is_some() { PULL } else { PUSH }).await;
    let (headers, body) = match request {
        Some(request) => pull(space, &transfer, request).await,
        None => {
            transfer.wait_for(space, "COMPLETED").await;
            let mut deliveries = space.endpoints.deliveries(name);
            let delivery = deliveries.pop().expect("a delivery");
            assert!(deliveries.is_empty() && delivery.checksum.is_some(), "{name}: one complete delivery");
            assert_eq!(delivery.headers[RECEIVER_KEY.0], RECEIVER_KEY.1, "{name}");
            (delivery.headers, delivery.text)
        }
    };
    assert!(body == content(name), "{name}: {} other bytes have arrived", body.len());
    assert_eq!(headers["content-type"], CONTENT_TYPE, "{name}");
    assert_eq!(headers.contains_key("x-next-page"), asset["address"]["type"] == "ProxyHttpData", "{name}");
    let seen = backend.seen(name);
    assert_eq!(seen, [text(&asset["seen"])], "{name}");
    figure(format!("{name:<13} {}: {} bytes arrived; its server saw {seen:?}", transfer.case.profile, body.len()));
}

/// Acts as the consumer's application, which sends the token without a scheme.
async fn pull(space: &Dataspace, transfer: &Transfer, request: &str) -> (HeaderMap, Vec<u8>) {
    transfer.wait_for(space, "STARTED").await;
    let (name, reference) = (&transfer.name, || endpoint_reference(&space.endpoints, &transfer.name));
    until(&format!("{name} has an endpoint reference"), TIMEOUT, async || reference().is_some()).await;
    let (endpoint, token) = reference().expect("an endpoint reference");
    let (method, target) = request.split_once(' ').expect("a method and a target");
    let mut request = rig::client().request(method.parse().expect("a method"), endpoint + target);
    if method == "POST" {
        request = request.header("content-type", "application/json").body(NOTIFICATION);
    }
    let response = request.header("authorization", token).send().await.expect("a response");
    let (status, headers) = (response.status(), response.headers().clone());
    let body = response.bytes().await.expect("a complete body");
    assert_eq!(status, StatusCode::OK, "{name}: {}", String::from_utf8_lossy(&body));
    (headers, body.to_vec())
}

async fn a_repeated_push_stays_started(space: &Dataspace) {
    let transfer = Transfer::of_asset(space, "repeated-push".to_owned(), PUSH).await;
    let complete = || space.endpoints.deliveries("repeated-push").iter().filter(|it| it.checksum.is_some()).count();
    until("the first push arrives", TIMEOUT, async || complete() == 1).await;
    let (port, id) = (space.data_planes[0].1.port, transfer.id(Side::Provider));
    let trigger = rig::client().post(format!("http://127.0.0.1:{port}/{SECRET_PATH}/v1/dataflows/{id}/trigger"));
    assert_eq!(trigger.send().await.expect("a response").status(), StatusCode::NO_CONTENT);
    until("the second push arrives", TIMEOUT, async || complete() == 2).await;
    transfer.wait_for(space, "STARTED").await;
    transfer.send(space, "terminate").await;
    transfer.wait_for(space, "TERMINATED").await;
}

/// Other tests check the signature, with MinIO.
async fn an_s3_asset_is_pulled(space: &Dataspace, backend: &Backend) {
    let transfer = Transfer::of_asset(space, "s3".to_owned(), PULL).await;
    assert!(pull(space, &transfer, "GET ").await.1 == content("s3"));
    let seen = backend.seen("s3");
    assert!(seen[0].starts_with("GET /from/a.txt; authorization: AWS4-HMAC-SHA256 Credential=made-up/"), "{seen:?}");
}

fn s3_address(backend: &Backend) -> Value {
    json!({
        "type": "AmazonS3", "region": "us-east-1", "bucketName": "from", "keyName": "a.txt",
        "endpointOverride": format!("{}/s3", backend.url), "accessKeyId": "made-up", "secretAccessKey": "made-up",
    })
}

/// Returns the bytes of an asset. They differ between assets, and are not valid UTF-8.
fn content(name: &str) -> Vec<u8> {
    (0..10_000_u32).flat_map(|count| [name.as_bytes(), &count.to_be_bytes()].concat()).collect()
}

/// The server of the assets. Each asset has its own API and its own token endpoint, below its name.
#[derive(Clone)]
struct Backend {
    url: String,
    requests: Arc<Mutex<BTreeMap<String, Vec<String>>>>,
}

impl Backend {
    async fn start() -> Backend {
        let listener = TcpListener::bind("127.0.0.1:0").await.expect("a port");
        let url = format!("http://{}", listener.local_addr().expect("its address"));
        let backend = Backend { url, requests: Arc::default() };
        let routes = Router::new().route("/{name}/token", post(token)).fallback(any(serve));
        tokio::spawn(axum::serve(listener, routes.with_state(backend.clone())).into_future());
        backend
    }

    /// Returns the method, the target, the watched headers and the body of each request for an asset.
    fn seen(&self, name: &str) -> Vec<String> {
        self.requests.lock().expect("no handler has panicked").get(name).cloned().unwrap_or_default()
    }
}

/// Issues a token only for the credentials that EDC would send, which are in the body.
async fn token(extract::Path(name): extract::Path<String>, form: String) -> Response {
    let mut fields = Vec::from_iter(form.split('&'));
    fields.sort_unstable();
    let secret = format!("client_secret={}", ASSET_SECRET.1);
    if fields != ["client_id=edc", secret.as_str(), "grant_type=client_credentials"] {
        return StatusCode::UNAUTHORIZED.into_response();
    }
    Json(json!({ "access_token": format!("for-{name}"), "token_type": "Bearer", "expires_in": 600 })).into_response()
}

async fn serve(State(backend): State<Backend>, method: Method, uri: Uri, headers: HeaderMap, body: String) -> Response {
    let target = uri.to_string();
    let (name, rest) = target[1..].split_once('/').unwrap_or((&target[1..], ""));
    let mut seen = vec![format!("{method} /{rest}")];
    for header in WATCHED_HEADERS {
        seen.extend(headers.get_all(header).iter().map(|value| format!("{header}: {}", value.to_str().expect("text"))));
    }
    seen.extend(Some(body).filter(|body| !body.is_empty()));
    backend.requests.lock().expect("no handler has panicked").entry(name.to_owned()).or_default().push(seen.join("; "));
    ([("content-type", CONTENT_TYPE), ("x-next-page", "2")], content(name)).into_response()
}
