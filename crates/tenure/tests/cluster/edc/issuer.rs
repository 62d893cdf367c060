//! An OAuth2 server for the client credentials grant. A client's token has the client's ID as its subject.

use std::{
    sync::{
        Arc,
        atomic::{AtomicUsize, Ordering::Relaxed},
    },
    time::{SystemTime, UNIX_EPOCH},
};

use axum::{
    Json, Router,
    http::{HeaderMap, StatusCode},
    routing::{get, post},
};
use base64::{
    Engine as _,
    prelude::{BASE64_STANDARD, BASE64_URL_SAFE_NO_PAD},
};
use ring::{
    rand::SystemRandom,
    signature::{ECDSA_P256_SHA256_FIXED_SIGNING, EcdsaKeyPair, KeyPair as _},
};
use serde_json::{Value, json};
use tokio::net::TcpListener;

/// The secret of every client.
const SECRET: &str = "made-up-client-secret";
/// The ID of each client, and the audience of its tokens.
const CLIENTS: [(&str, &str); 2] = [("edc", "tenure"), ("tenure", "edc")];

/// Starts a server, and returns the settings with which a data plane and its control plane use it in both directions.
/// The settings continue the table `[dps.register]`.
pub(super) async fn start() -> String {
    let listener = TcpListener::bind("127.0.0.1:0").await.expect("a port");
    let url = format!("http://{}", listener.local_addr().expect("its address"));
    let (algorithm, rng) = (&ECDSA_P256_SHA256_FIXED_SIGNING, SystemRandom::new());
    let document = EcdsaKeyPair::generate_pkcs8(algorithm, &rng).expect("a key");
    let key = Arc::new(EcdsaKeyPair::from_pkcs8(algorithm, document.as_ref(), &rng).expect("a key"));
    let (x, y) = key.public_key().as_ref()[1..].split_at(32);
    let keys = json!({ "keys": [{ "kty": "EC", "crv": "P-256", "kid": "k", "use": "sig", "x": encoded(x), "y": encoded(y) }] });
    let token = move |headers: HeaderMap, form: String| async move {
        let (client, audience) = authenticate(&headers, &form).ok_or(StatusCode::UNAUTHORIZED)?;
        Ok::<_, StatusCode>(Json(token(&key, client, audience)))
    };
    let routes = Router::new().route("/keys", get(Json(keys))).route("/token", post(token));
    tokio::spawn(axum::serve(listener, routes).into_future());
    let client = |id| format!("token-url = '{url}/token', client-id = '{id}', client-secret.value = '{SECRET}'");
    format!(
        "oauth2 = {{ {}, jwks-url = '{url}/keys' }}\n\
         [dps.incoming]\noauth2 = {{ jwks-url = '{url}/keys', issuer = 'issuer', subjects = ['edc'] }}\n\
         [dps.outgoing]\noauth2 = {{ {} }}\n",
        client("edc"),
        client("tenure")
    )
}

/// Finds the client whose credentials are in the form, or in a header for basic authentication.
fn authenticate(headers: &HeaderMap, form: &str) -> Option<(&'static str, &'static str)> {
    let has = |field: &str| form.split('&').any(|it| it == field);
    CLIENTS.into_iter().filter(|_| has("grant_type=client_credentials")).find(|(id, _)| {
        let basic = format!("Basic {}", BASE64_STANDARD.encode(format!("{id}:{SECRET}")));
        headers.get("authorization").is_some_and(|value| *value == basic)
            || has(&format!("client_id={id}")) && has(&format!("client_secret={SECRET}"))
    })
}

fn token(key: &EcdsaKeyPair, client: &str, audience: &str) -> Value {
    static ISSUED: AtomicUsize = AtomicUsize::new(0);
    let now = SystemTime::now().duration_since(UNIX_EPOCH).expect("the time").as_secs();
    let id = ISSUED.fetch_add(1, Relaxed).to_string();
    let claims = json!({ "iss": "issuer", "sub": client, "aud": audience, "iat": now, "exp": now + 600, "jti": id });
    let signed = [json!({ "alg": "ES256", "kid": "k" }), claims].map(|part| encoded(part.to_string())).join(".");
    let signature = key.sign(&SystemRandom::new(), signed.as_bytes()).expect("a signature");
    json!({ "access_token": format!("{signed}.{}", encoded(signature)), "token_type": "Bearer", "expires_in": 600 })
}

fn encoded(bytes: impl AsRef<[u8]>) -> String {
    BASE64_URL_SAFE_NO_PAD.encode(bytes)
}
