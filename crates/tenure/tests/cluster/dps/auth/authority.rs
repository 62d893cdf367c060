//! A small OAuth 2.0 authorisation server that signs its tokens with ECDSA.

use std::{
    collections::BTreeMap,
    sync::{Arc, Mutex, MutexGuard},
};

use axum::{
    Json, Router,
    extract::State,
    http::StatusCode,
    routing::{get, post},
};
use base64::{Engine as _, prelude::BASE64_URL_SAFE_NO_PAD as BASE64};
use ring::{
    rand::SystemRandom,
    signature::{
        ECDSA_P256_SHA256_FIXED, ECDSA_P256_SHA256_FIXED_SIGNING, EcdsaKeyPair, KeyPair as _, UnparsedPublicKey,
    },
};
use serde_json::{Value, json};
use tokio::net::TcpListener;

/// The secret of every client. Its special characters must survive the form encoding.
pub(super) const CLIENT_SECRET: &str = "MARKER &=+%/secret";

pub(crate) struct Authority {
    pub(super) url: String,
    state: Arc<Mutex<AuthorityState>>,
}

pub(crate) struct AuthorityState {
    key: EcdsaKeyPair,
    key_id: u32,
    /// While this is true, requests for the keys get status 503.
    pub(super) is_down: bool,
    pub(super) key_requests: usize,
    pub(super) tokens_issued: usize,
}

type SharedState = State<Arc<Mutex<AuthorityState>>>;

impl Authority {
    pub(crate) async fn start() -> Authority {
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let url = format!("http://{}", listener.local_addr().unwrap());
        let state = AuthorityState { key: new_key(), key_id: 1, is_down: false, key_requests: 0, tokens_issued: 0 };
        let state = Arc::new(Mutex::new(state));
        let routes = Router::new().route("/keys", get(keys)).route("/token", post(token));
        tokio::spawn(axum::serve(listener, routes.with_state(Arc::clone(&state))).into_future());
        Authority { url, state }
    }

    pub(crate) fn state(&self) -> MutexGuard<'_, AuthorityState> {
        self.state.lock().unwrap()
    }

    /// Replaces the signing key with a new one that has another ID.
    pub(super) fn rotate(&self) {
        let mut state = self.state();
        (state.key, state.key_id) = (new_key(), state.key_id + 1);
    }

    /// Returns an `Authorization` header value with a valid token for `subject`.
    pub(super) fn bearer(&self, subject: &str) -> String {
        self.bearer_with(subject, &json!({}))
    }

    /// Returns an `Authorization` header value with a token in which the claims in `changes` are replaced.
    pub(crate) fn bearer_with(&self, subject: &str, changes: &Value) -> String {
        format!("Bearer {}", self.state().sign(subject, changes))
    }

    /// Checks the signature of the token in an `Authorization` header value, and returns its claims.
    pub(super) fn verify(&self, bearer: &str) -> Value {
        let (message, signature) = bearer.strip_prefix("Bearer ").unwrap().rsplit_once('.').unwrap();
        let key = UnparsedPublicKey::new(&ECDSA_P256_SHA256_FIXED, self.state().key.public_key().as_ref().to_vec());
        key.verify(message.as_bytes(), &BASE64.decode(signature).unwrap()).unwrap();
        serde_json::from_slice(&BASE64.decode(message.split_once('.').unwrap().1).unwrap()).unwrap()
    }
}

impl AuthorityState {
    pub(crate) fn key_set(&self) -> Value {
        let (x, y) = self.key.public_key().as_ref()[1..].split_at(32);
        let (x, y, id) = (BASE64.encode(x), BASE64.encode(y), self.key_id.to_string());
        json!({ "keys": [{ "kty": "EC", "crv": "P-256", "use": "sig", "kid": id, "x": x, "y": y }] })
    }

    fn sign(&self, subject: &str, changes: &Value) -> String {
        let now = jsonwebtoken::get_current_timestamp();
        let mut claims = json!({ "iss": "authority", "sub": subject, "aud": "tenure", "iat": now, "exp": now + 3600 });
        claims.as_object_mut().unwrap().extend(changes.as_object().unwrap().clone());
        let header = json!({ "alg": "ES256", "typ": "JWT", "kid": self.key_id.to_string() });
        let message = format!("{}.{}", BASE64.encode(header.to_string()), BASE64.encode(claims.to_string()));
        format!("{message}.{}", BASE64.encode(self.key.sign(&SystemRandom::new(), message.as_bytes()).unwrap()))
    }
}

fn new_key() -> EcdsaKeyPair {
    let (algorithm, random) = (&ECDSA_P256_SHA256_FIXED_SIGNING, SystemRandom::new());
    let document = EcdsaKeyPair::generate_pkcs8(algorithm, &random).unwrap();
    EcdsaKeyPair::from_pkcs8(algorithm, document.as_ref(), &random).unwrap()
}

async fn keys(State(state): SharedState) -> Result<Json<Value>, StatusCode> {
    let mut state = state.lock().unwrap();
    state.key_requests += 1;
    if state.is_down { Err(StatusCode::SERVICE_UNAVAILABLE) } else { Ok(Json(state.key_set())) }
}

/// Issues a token whose subject is the client ID.
async fn token(State(state): SharedState, body: String) -> (StatusCode, Json<Value>) {
    let form: BTreeMap<String, String> = url::form_urlencoded::parse(body.as_bytes()).into_owned().collect();
    if form["grant_type"] != "client_credentials" || form["client_secret"] != CLIENT_SECRET {
        return (StatusCode::UNAUTHORIZED, Json(json!({ "error": "invalid_client" })));
    }
    let mut state = state.lock().unwrap();
    state.tokens_issued += 1;
    let token = state.sign(&form["client_id"], &json!({ "jti": state.tokens_issued, "scope": form.get("scope") }));
    (StatusCode::OK, Json(json!({ "access_token": token, "token_type": "Bearer", "expires_in": 3600 })))
}
