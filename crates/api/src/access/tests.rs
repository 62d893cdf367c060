use std::sync::Arc;

use axum::http::{StatusCode, Version};
use futures_util::future::BoxFuture;
use parking_lot::Mutex;
use reqwest::{Client, Method, Response};
use serde_json::Value;
use tenure_control::store_entry::{
    history::Stamp,
    revocations::{Revocation, Revocations},
};
use tenure_identity::{
    Identity,
    access::{Origin, day},
    authority::{client_of, public_key},
    http,
    secret::{SecretSource, Secrets},
};
use tenure_node::backend::{BackendError, tokens::AccessBackend};
use tokio::net::TcpListener;

use super::*;
use crate::{
    Front,
    fake::*,
    openapi::documented,
    serve,
    store_view::{MAX_REVOCATIONS_AGE, StoreView},
};

const SECRET: &str = "0123456789abcdef0123456789abcdef";
const OTHER: &str = "fedcba9876543210fedcba9876543210";

fn secrets(text: &str) -> Secrets {
    Secrets::parse(text).unwrap()
}

/// Starts an API that accepts callers from other machines, and returns its address.
async fn start_api(open: bool) -> String {
    start_api_with(open, false).await
}

async fn start_api_with(open: bool, loopback_only: bool) -> String {
    start(ApiSettings { loopback_only, ..with_secret(open) }).await
}

/// Returns the settings of an API on loopback that has a secret.
fn with_secret(insecure: bool) -> ApiSettings {
    let identity = Identity::new("n1", Vec::new(), &SecretSource::Variable(secrets(SECRET)), None, insecure).unwrap();
    ApiSettings { insecure, identity: Some(identity), ..settings() }
}

async fn start(settings: ApiSettings) -> String {
    let backend = Arc::new(FakeBackend::new());
    backend.add_node("n1");
    start_with(std::future::ready(Front::Server(backend)), settings).await
}

async fn start_with(front: impl Future<Output = Front> + Send + 'static, settings: ApiSettings) -> String {
    let port = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let addr = port.local_addr().unwrap().to_string();
    tokio::spawn(serve(port, front, settings));
    addr
}

/// Sends a GET request over plain HTTP.
async fn get(addr: &str, path: &str, headers: &[(&str, &str)]) -> Response {
    let request = http::plain().build().unwrap().get(format!("http://{addr}{path}"));
    headers.iter().fold(request, |request, (name, value)| request.header(*name, *value)).send().await.unwrap()
}

fn bearer(access: &Access) -> String {
    format!("Bearer {}", access.token(&secrets(SECRET)).unwrap())
}

/// Returns an HTTPS client that trusts the cluster's certificate authority.
fn client() -> Client {
    http::client(client_of(&public_key(&secrets(SECRET)).unwrap()).unwrap()).build().unwrap()
}

fn token(secret: &str, role: AccessRole, until: &str) -> String {
    Access::new(role, "ci".to_owned(), until.to_owned()).token(&secrets(secret)).unwrap()
}

async fn code(response: Response) -> (u16, String) {
    let status = response.status().as_u16();
    let body: Value = response.json().await.unwrap_or_default();
    (status, body["code"].as_str().unwrap_or_default().to_owned())
}

/// Returns every route, once for each of its methods.
fn routes() -> Vec<(Method, String)> {
    let (_, document) = documented().split_for_parts();
    let document = serde_json::to_value(document).unwrap();
    let of = |(path, methods): (&String, &Value)| {
        let path =
            path.split('/').map(|part| if part.starts_with('{') { "x" } else { part }).collect::<Vec<_>>().join("/");
        let methods: Vec<String> = methods.as_object().unwrap().keys().map(|method| method.to_uppercase()).collect();
        methods.into_iter().map(move |method| (method.parse().unwrap(), path.clone()))
    };
    let documented = document["paths"].as_object().unwrap().iter().flat_map(of);
    let others = ["/", "/metrics", "/openapi.json", "/nowhere"].map(|path| (Method::GET, path.to_owned()));
    documented.chain(others).collect()
}

#[tokio::test]
async fn only_public_paths_are_served_without_a_token() {
    let (addr, client) = (start_api(false).await, client());
    let routes = routes();
    assert!(routes.len() > 20, "{routes:?}");
    for (method, path) in routes {
        let protected = client.request(method.clone(), format!("https://{addr}{path}")).send().await.unwrap();
        let plain = http::plain()
            .build()
            .unwrap()
            .request(method.clone(), format!("http://{addr}{path}"))
            .send()
            .await
            .unwrap();
        if PUBLIC_PATHS.contains(&&*path) {
            assert_eq!((protected.status(), plain.status()), (StatusCode::OK, StatusCode::OK), "{path}");
            continue;
        }
        let challenge = protected.headers().get(header::WWW_AUTHENTICATE).cloned();
        assert_eq!(challenge, Some(CHALLENGE), "{method} {path}");
        assert_eq!((protected.status().as_u16(), plain.status().as_u16()), (401, 400), "{method} {path}");
        if method != Method::HEAD {
            assert_eq!(code(plain).await.1, "https_required", "{method} {path}");
        }
    }
}

#[tokio::test]
async fn a_request_needs_a_valid_token_with_a_sufficient_role() {
    let (addr, client) = (start_api(false).await, client());
    let call = async |method: Method, token: String| {
        code(client.request(method, format!("https://{addr}/v1/flows")).bearer_auth(token).send().await.unwrap()).await
    };
    assert_eq!(call(Method::GET, token(SECRET, AccessRole::Read, &day(0))).await.0, 200);
    assert_eq!(call(Method::POST, token(SECRET, AccessRole::Read, &day(0))).await, (403, "read_only_token".to_owned()));
    assert_eq!(
        call(Method::POST, token(SECRET, AccessRole::Admin, &day(0))).await.0,
        200,
        "there was nothing to apply"
    );
    for token in [
        token(SECRET, AccessRole::Admin, "20260101"),
        token(OTHER, AccessRole::Admin, &day(1)),
        token(SECRET, AccessRole::Read, &day(1)).replace(".read.", ".admin."),
        "tenure1".to_owned(),
    ] {
        assert_eq!(call(Method::GET, token).await, (401, "token_required".to_owned()));
    }
    let browser = client.get(format!("https://{addr}/v1/flows"));
    let browser = browser.basic_auth("anybody", Some(token(SECRET, AccessRole::Read, &day(0))));
    assert_eq!(code(browser.send().await.unwrap()).await.0, 200);
}

#[tokio::test]
async fn a_read_only_token_cannot_tail_the_records_of_a_flow() {
    let (addr, client) = (start_api(false).await, client());
    for (path, for_admin) in [
        ("/v1/flows/missing/tail", 404),
        ("/v1/flows/missing/tail?raw=true", 404),
        ("/internal/tails/f", 200),
        ("/internal/tails/f?raw=true", 200),
    ] {
        let call = async |role| {
            let request = client.post(format!("https://{addr}{path}")).header("idempotency-key", "k");
            request.bearer_auth(token(SECRET, role, &day(0))).send().await.unwrap()
        };
        assert_eq!(code(call(AccessRole::Read).await).await, (403, "read_only_token".to_owned()), "{path}");
        assert_eq!(call(AccessRole::Admin).await.status().as_u16(), for_admin, "{path}");
    }
}

#[tokio::test]
async fn a_read_only_token_cannot_read_rejected_records_or_modify_a_flow() {
    let (addr, client) = (start_api(false).await, client());
    for (method, path, for_reader, for_admin) in [
        (Method::GET, "/v1/flows/f/gaps", 404, 404),
        (Method::GET, "/v1/availability", 200, 200),
        (Method::GET, "/v1/rejected", 200, 200),
        (Method::GET, "/v1/flows/f/replay", 404, 404),
        (Method::GET, "/v1/flows/rejected", 404, 404),
        (Method::GET, "/v1/flows/f/rejected?limit=1", 403, 404),
        (Method::HEAD, "/v1/flows/f/rejected", 403, 404),
        (Method::POST, "/v1/flows/f/replay", 403, 404),
        (Method::POST, "/v1/flows/f/backfill", 403, 404),
        (Method::POST, "/v1/flows/f/seek", 403, 422),
        (Method::POST, "/internal/archives/rejected", 403, 422),
        (Method::POST, "/internal/archives/gaps", 403, 422),
    ] {
        for (role, expected) in [(AccessRole::Read, for_reader), (AccessRole::Admin, for_admin)] {
            let request = client.request(method.clone(), format!("https://{addr}{path}"));
            let response = request.bearer_auth(token(SECRET, role, &day(0))).send().await.unwrap();
            assert_eq!(response.status().as_u16(), expected, "{method} {path}");
        }
    }
}

#[tokio::test]
async fn internal_routes_that_return_records_reject_a_foreign_origin_or_host() {
    let (addr, client) = (start(settings()).await, http::plain().build().unwrap());
    for path in ["/internal/archives/rejected", "/internal/tails/f"] {
        for (name, code_name) in [(header::ORIGIN, "origin_not_allowed"), (header::HOST, "host_not_allowed")] {
            let response = client.post(format!("http://{addr}{path}")).header(name, "example.org").send().await;
            assert_eq!(code(response.unwrap()).await, (403, code_name.to_owned()), "{path}");
        }
    }
}

#[tokio::test]
async fn plain_http_needs_no_token_while_a_cluster_secret_is_being_rolled_out() {
    let addr = start_api(true).await;
    let plain = http::plain().build().unwrap().get(format!("http://{addr}/v1/flows")).send().await.unwrap();
    assert_eq!(plain.status(), StatusCode::OK);
    let protected = client().get(format!("https://{addr}/v1/flows")).send().await.unwrap();
    assert_eq!(protected.status(), StatusCode::UNAUTHORIZED);
}

#[tokio::test]
async fn a_client_refuses_to_connect_to_a_cluster_with_a_different_secret() {
    let addr = start_api(false).await;
    let other_cluster_client = http::client(client_of(&public_key(&secrets(OTHER)).unwrap()).unwrap()).build().unwrap();
    assert!(other_cluster_client.get(format!("https://{addr}/healthz")).send().await.is_err());
}

#[tokio::test]
async fn an_api_on_loopback_requires_a_token_if_it_has_a_secret() {
    let (addr, client) = (start(with_secret(false)).await, http::plain().build().unwrap());
    for (method, path) in routes().into_iter().chain([(Method::POST, "/internal/tails/f".to_owned())]) {
        let response = client.request(method, format!("http://{addr}{path}")).send().await.unwrap();
        assert_eq!(response.status().as_u16(), if PUBLIC_PATHS.contains(&&*path) { 200 } else { 401 }, "{path}");
    }
    let token = bearer(&Access::new(AccessRole::Read, "ci".to_owned(), day(1)));
    let through_proxy = [("authorization", &*token), ("host", "tenure.example"), ("x-forwarded-for", "192.0.2.1")];
    assert_eq!(get(&addr, "/v1/flows", &through_proxy).await.status(), StatusCode::OK);
}

#[tokio::test]
async fn an_api_without_a_secret_rejects_forwarded_requests_unless_it_is_insecure() {
    let (addr, insecure) = (start(settings()).await, start(ApiSettings { insecure: true, ..settings() }).await);
    let refused = (403, "proxy_not_allowed".to_owned());
    for name in ["forwarded", "x-forwarded-for", "x-forwarded-proto", "x-real-ip", "via"] {
        let headers = [(name, "192.0.2.1")];
        for path in ["/", "/v1/flows", "/metrics", "/internal/outlets/f"] {
            assert_eq!(code(get(&addr, path, &headers).await).await, refused, "{name} {path}");
        }
        for (addr, path, expected) in
            [(&addr, "/healthz", 200), (&addr, "/readyz", 200), (&addr, "/data/f", 404), (&insecure, "/v1/flows", 200)]
        {
            assert_eq!(get(addr, path, &headers).await.status().as_u16(), expected, "{name} {path}");
        }
    }
    let like_nginx = http::plain().build().unwrap().get(format!("http://{addr}/v1/flows")).version(Version::HTTP_10);
    assert_eq!(code(like_nginx.send().await.unwrap()).await, refused);
}

#[tokio::test]
async fn only_an_operator_sees_why_a_node_is_not_ready() {
    let reader = Access::new(AccessRole::Read, "ci".to_owned(), day(1));
    let customer = Access { labels: [("customer".to_owned(), "acme".to_owned())].into(), ..reader.clone() };
    let (reader, customer) = (bearer(&reader), bearer(&customer));
    for (settings, headers, is_shown) in [
        (with_secret(false), &[][..], false),
        (with_secret(false), &[("authorization", &*customer)], false),
        (with_secret(false), &[("authorization", &*reader)], true),
        (settings(), &[], true),
        (settings(), &[("x-forwarded-for", "192.0.2.1")], false),
    ] {
        settings.health.waiting.send_replace("cannot connect to db1:5432".to_owned());
        let starting = start_with(std::future::pending(), settings.clone()).await;
        tokio::spawn(settings.health.requests.shut_down(std::time::Duration::from_secs(60)));
        let stopping = start(settings).await;
        for (addr, path, reason) in
            [(&starting, "/readyz", "db1"), (&starting, "/v1/flows", "db1"), (&stopping, "/readyz", "shutting down")]
        {
            let response = get(addr, path, headers).await;
            assert_eq!(response.status(), StatusCode::SERVICE_UNAVAILABLE);
            assert_eq!(response.text().await.unwrap().contains(reason), is_shown, "{path} {headers:?}");
        }
    }
}

/// The records of a node, which a test can change.
#[derive(Default)]
struct Records {
    /// `None` while the node is cut off from the store.
    stored: Mutex<Option<Revocations>>,
    last_known: Option<Revocations>,
    has_tokenless_nodes: Option<bool>,
}

impl AccessBackend for Records {
    fn read_revocations(&self) -> BoxFuture<'_, Result<Revocations, BackendError>> {
        Box::pin(std::future::ready(self.stored.lock().clone().ok_or(BackendError::Unavailable(String::new()))))
    }

    fn last_known_revocations(&self) -> Option<Revocations> {
        self.last_known.clone()
    }

    fn has_tokenless_nodes(&self, _: std::time::Duration) -> Option<bool> {
        self.has_tokenless_nodes
    }
}

fn view_of(records: &Arc<Records>) -> StoreView {
    let view = StoreView::default();
    view.connect(Arc::clone(records) as Arc<dyn AccessBackend>);
    view
}

fn revoked(name: &str) -> Revocations {
    let stamp = Stamp { at_ms: 5, by: None, note: None };
    Revocations { revocations: vec![Revocation { name: name.to_owned(), through_ms: 5, stamp }] }
}

#[tokio::test(start_paused = true)]
async fn a_list_of_revocations_is_used_for_only_one_second() {
    let records = Arc::new(Records { stored: Mutex::new(Some(Revocations::default())), ..Records::default() });
    let view = view_of(&records);
    for next in [Some(revoked("ci")), None, Some(Revocations::default())] {
        let before = view.revocations().await;
        records.stored.lock().clone_from(&next);
        assert_eq!(view.revocations().await, before);
        tokio::time::sleep(MAX_REVOCATIONS_AGE).await;
        assert_eq!(view.revocations().await.as_deref(), next.as_ref());
    }
}

#[tokio::test(start_paused = true)]
async fn a_node_that_is_cut_off_uses_its_last_known_revocations_only_for_status_requests() {
    let identity = with_secret(false).identity.unwrap();
    for (last_known, origin, expected) in [
        (Some(revoked("ci")), Origin::Undated, (503, 401)),
        (Some(revoked("ci")), Origin::CreatedAt(6), (503, 200)),
        (None, Origin::CreatedAt(6), (503, 503)),
        (None, Origin::Internal, (200, 200)),
    ] {
        let view = view_of(&Arc::new(Records { last_known, ..Records::default() }));
        let access = Access { origin, ..Access::new(AccessRole::Read, "ci".to_owned(), day(1)) };
        let bearer = Bearer::verify(access.token(&secrets(SECRET)).unwrap(), &identity, Some(view)).unwrap();
        let status = |checked: Result<(), Problem>| checked.map_or_else(|problem| problem.status, |()| 200);
        assert_eq!((status(bearer.check(true).await), status(bearer.check(false).await)), expected);
    }
}

#[tokio::test]
async fn a_request_of_a_node_needs_no_token_only_while_an_older_node_is_in_the_cluster() {
    let relayed = ("tenure-relayed", "1");
    for (has_tokenless_nodes, headers, expected) in [
        (Some(true), &[relayed][..], 200),
        (Some(true), &[], 401),
        (Some(true), &[relayed, ("x-forwarded-for", "192.0.2.1")], 401),
        (Some(true), &[relayed, ("host", "tenure.example")], 401),
        (Some(false), &[relayed], 401),
        (None, &[relayed], 503),
    ] {
        let store_view = Some(view_of(&Arc::new(Records { has_tokenless_nodes, ..Records::default() })));
        let addr = start(ApiSettings { store_view, ..with_secret(false) }).await;
        assert_eq!(get(&addr, "/v1/flows", headers).await.status().as_u16(), expected, "{headers:?}");
    }
}

#[tokio::test(start_paused = true)]
async fn the_body_of_an_open_request_fails_once_its_token_is_revoked() {
    let records = Arc::new(Records { stored: Mutex::new(Some(Revocations::default())), ..Records::default() });
    let (identity, access) =
        (with_secret(false).identity.unwrap(), Access::new(AccessRole::Admin, "ci".to_owned(), day(1)));
    let token = Access { origin: Origin::Undated, ..access }.token(&secrets(SECRET)).unwrap();
    let bearer = Bearer::verify(token, &identity, Some(view_of(&records))).unwrap();
    let [early, late] = [(); 2].map(|()| bearer.guard("flow".into()));
    assert_eq!(axum::body::to_bytes(early, 10).await.unwrap(), "flow");
    *records.stored.lock() = Some(revoked("ci"));
    tokio::time::sleep(MAX_REVOCATIONS_AGE).await;
    assert!(axum::body::to_bytes(late, 10).await.is_err());
}

#[tokio::test(start_paused = true)]
async fn only_the_first_status_request_of_an_outage_waits_for_the_store() {
    let view = view_of(&Arc::new(Records { last_known: Some(Revocations::default()), ..Records::default() }));
    view.last_known_revocations().await.unwrap();
    let start = tokio::time::Instant::now();
    view.last_known_revocations().await.unwrap();
    assert_eq!(start.elapsed(), std::time::Duration::ZERO);
}
