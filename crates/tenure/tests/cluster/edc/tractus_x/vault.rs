//! A mock of HashiCorp Vault's key-value store, in which the control planes keep their secrets.

use std::{collections::BTreeMap, sync::Mutex};

use axum::{
    Json, Router,
    extract::Path,
    http::StatusCode,
    routing::{delete, get},
};
use serde_json::{Value, json};
use tokio::net::TcpListener;

/// The port is fixed, because the test has its own network.
const PORT: u16 = 1301;

/// The secrets, by participant and name.
static SECRETS: Mutex<BTreeMap<(String, String), Value>> = Mutex::new(BTreeMap::new());

pub(super) async fn start() {
    let read = async |Path(key): Path<(String, String)>| {
        let content = SECRETS.lock().expect("no panic").get(&key).cloned().ok_or(StatusCode::NOT_FOUND)?;
        Ok::<_, StatusCode>(Json(json!({ "data": { "data": { "content": content } } })))
    };
    let write = async |Path((owner, name)): Path<(String, String)>, Json(mut body): Json<Value>| {
        put(&owner, &name, body["data"]["content"].take());
        Json(json!({ "data": {} }))
    };
    let remove = async |Path(key): Path<(String, String)>| drop(SECRETS.lock().expect("no panic").remove(&key));
    let routes = Router::new()
        .route("/v1/{owner}/data/{*name}", get(read).post(write))
        .route("/v1/{owner}/metadata/{*name}", delete(remove));
    let listener = TcpListener::bind(("127.0.0.1", PORT)).await.expect("the port is free");
    tokio::spawn(axum::serve(listener, routes).into_future());
}

pub(super) fn put(owner: &str, name: &str, content: Value) {
    SECRETS.lock().expect("no panic").insert((owner.to_owned(), name.to_owned()), content);
}

/// Returns the settings with which the control plane of the participant `owner` uses this vault.
pub(super) fn settings(owner: &str) -> String {
    format!(
        "edc.vault.hashicorp.url=http://127.0.0.1:{PORT}\nedc.vault.hashicorp.api.secret.path=/v1/{owner}\n\
         edc.vault.hashicorp.token=made-up\nedc.vault.hashicorp.token.scheduled-renew-enabled=false\n\
         edc.vault.hashicorp.health.check.enabled=false\n"
    )
}
