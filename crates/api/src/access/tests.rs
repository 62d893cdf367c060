use std::sync::Arc;

use axum::http::StatusCode;
use reqwest::{Client, Method, Response};
use serde_json::Value;
use tenure_identity::{
    access::day,
    authority::{client_of, public_key},
    http,
    secret::{SecretSource, Secrets},
};
use tokio::net::TcpListener;

use super::*;
use crate::{Front, fake::*, openapi::documented, serve};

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
    let backend = Arc::new(FakeBackend::new());
    backend.add_node("n1");
    let port = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let addr = port.local_addr().unwrap().to_string();
    let identity = Identity::new("n1", Vec::new(), &SecretSource::Variable(secrets(SECRET)), None, open).unwrap();
    let settings = ApiSettings { loopback_only, identity: Some(identity), ..settings() };
    tokio::spawn(serve(port, std::future::ready(Front::Server(backend)), settings));
    addr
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
    let (addr, client) = (start_api_with(false, true).await, http::plain().build().unwrap());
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
async fn a_loopback_only_api_serves_plain_http_without_a_token_even_if_a_secret_is_set() {
    let addr = start_api_with(false, true).await;
    let plain = http::plain().build().unwrap().get(format!("http://{addr}/v1/flows")).send().await.unwrap();
    assert_eq!(plain.status(), StatusCode::OK);
    assert!(client().get(format!("https://{addr}/healthz")).send().await.is_err());
}
