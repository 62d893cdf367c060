//! A mock of the wallet and of the directory that Tractus-X needs. It issues whatever a participant requests.
//!
//! Proofs for the renewal of a token are signed with ES256K. Everything else is signed with ES256, because only the
//! control planes verify it, and Java 17 lacks the other curve.

use std::{
    collections::BTreeMap,
    io::Write as _,
    sync::LazyLock,
    sync::atomic::{AtomicUsize, Ordering::Relaxed},
};

use axum::{
    Json, Router,
    extract::Path,
    http::HeaderMap,
    routing::{get, post},
};
use base64::{Engine as _, prelude::BASE64_URL_SAFE_NO_PAD as BASE64};
use flate2::{Compression, write::GzEncoder};
use k256::ecdsa::{Signature, SigningKey, signature::Signer as _};
use ring::{
    rand::SystemRandom,
    signature::{ECDSA_P256_SHA256_FIXED_SIGNING, EcdsaKeyPair, KeyPair as _},
};
use serde_json::{Value, json};
use tokio::net::TcpListener;

use crate::edc::control_plane::text;

/// The port is fixed, because the test has its own network.
const PORT: u16 = 1300;
/// The name of the secret with which a runtime logs in to the wallet.
pub(super) const CLIENT_SECRET: &str = "wallet-client";
const CREDENTIALS_CONTEXT: &str = "https://www.w3.org/2018/credentials/v1";

static P_256: LazyLock<EcdsaKeyPair> = LazyLock::new(|| {
    let (algorithm, rng) = (&ECDSA_P256_SHA256_FIXED_SIGNING, SystemRandom::new());
    let document = EcdsaKeyPair::generate_pkcs8(algorithm, &rng).expect("a key");
    EcdsaKeyPair::from_pkcs8(algorithm, document.as_ref(), &rng).expect("a key")
});
static SECP256K1: LazyLock<SigningKey> = LazyLock::new(|| SigningKey::from_slice(&[7; 32]).expect("a key"));
/// The number of proofs that have been signed with ES256K.
pub(super) static PROOFS: AtomicUsize = AtomicUsize::new(0);

pub(super) async fn start() {
    let routes = Router::new()
        .route("/token", post(token))
        .route("/bpn-directory", get(directory))
        .route("/{name}/did.json", get(document))
        .route("/{name}/presentations/query", post(presentation));
    let listener = TcpListener::bind(("127.0.0.1", PORT)).await.expect("the port is free");
    tokio::spawn(axum::serve(listener, routes).into_future());
}

/// Returns the settings with which a runtime of the participant `name` uses this wallet.
pub(super) fn settings(name: &str) -> String {
    let (url, own, issuer) = (format!("http://127.0.0.1:{PORT}"), did(name), did("issuer"));
    format!(
        "edc.iam.issuer.id={own}\nedc.iam.did.web.use.https=false\nedc.iam.trusted-issuer.test.id={issuer}\n\
         edc.iam.sts.oauth.token.url={url}/token\nedc.iam.sts.oauth.client.id={own}\n\
         edc.iam.sts.oauth.client.secret.alias={CLIENT_SECRET}\ntx.edc.iam.iatp.bdrs.server.url={url}\n"
    )
}

/// Returns the claims of a JSON Web Token.
pub(super) fn claims(token: &str) -> Value {
    let claims = BASE64.decode(token.split('.').nth(1).expect("three parts")).expect("Base64");
    serde_json::from_slice(&claims).expect("JSON")
}

fn did(name: &str) -> String {
    format!("did:web:127.0.0.1%3A{PORT}:{name}")
}

fn signed(algorithm: &str, issuer: &str, mut claims: Value) -> String {
    static ISSUED: AtomicUsize = AtomicUsize::new(0);
    let now = jsonwebtoken::get_current_timestamp();
    (claims["iss"], claims["jti"]) = (issuer.into(), ISSUED.fetch_add(1, Relaxed).to_string().into());
    (claims["iat"], claims["exp"]) = (now.into(), (now + 600).into());
    let header = json!({ "alg": algorithm, "kid": format!("{issuer}#{algorithm}") });
    let message = [header, claims].map(|part| BASE64.encode(part.to_string())).join(".");
    let signature = if algorithm == "ES256K" {
        let signature: Signature = SECP256K1.sign(message.as_bytes());
        BASE64.encode(signature.to_bytes())
    } else {
        BASE64.encode(P_256.sign(&SystemRandom::new(), message.as_bytes()).expect("a signature"))
    };
    format!("{message}.{signature}")
}

async fn token(form: String) -> Json<Value> {
    let form = BTreeMap::from_iter(url::form_urlencoded::parse(form.as_bytes()).into_owned());
    let (own, token) = (&form["client_id"], form.get("token").map_or("of-the-wallet", String::as_str));
    let is_renewal = token != "of-the-wallet";
    PROOFS.fetch_add(is_renewal.into(), Relaxed);
    let claims = json!({ "sub": own, "aud": form["audience"], "token": token });
    let token = signed(if is_renewal { "ES256K" } else { "ES256" }, own, claims);
    Json(json!({ "access_token": token, "token_type": "Bearer", "expires_in": 600 }))
}

async fn directory() -> Vec<u8> {
    let mut encoder = GzEncoder::new(Vec::new(), Compression::default());
    write!(encoder, "{}", json!({ "provider": did("provider"), "consumer": did("consumer") })).expect("memory");
    encoder.finish().expect("memory")
}

async fn document(Path(name): Path<String>) -> Json<Value> {
    let id = did(&name);
    let method = |algorithm: &str, curve: &str, point: &[u8]| {
        let key =
            json!({ "kty": "EC", "crv": curve, "x": BASE64.encode(&point[1..33]), "y": BASE64.encode(&point[33..]) });
        json!({ "id": format!("{id}#{algorithm}"), "type": "JsonWebKey2020", "controller": id, "publicKeyJwk": key })
    };
    let methods = [
        method("ES256", "P-256", P_256.public_key().as_ref()),
        method("ES256K", "secp256k1", SECP256K1.verifying_key().to_sec1_point(false).as_bytes()),
    ];
    let url = format!("http://127.0.0.1:{PORT}/{name}");
    let service = json!({ "id": format!("{id}#credentials"), "type": "CredentialService", "serviceEndpoint": url });
    Json(json!({ "id": id, "verificationMethod": methods, "service": [service] }))
}

/// Presents one credential for each scope, which has the form `ALIAS:TYPE:OPERATION`.
async fn presentation(Path(name): Path<String>, headers: HeaderMap, Json(query): Json<Value>) -> Json<Value> {
    let (holder, issuer) = (did(&name), did("issuer"));
    let credential = |scope: &Value| {
        let credential = json!({
            "@context": [CREDENTIALS_CONTEXT], "id": format!("{holder}#credential"), "issuer": issuer,
            "type": ["VerifiableCredential", text(scope).split(':').nth(1)], "issuanceDate": "2020-01-01T00:00:00Z",
            "credentialSubject": { "id": holder, "holderIdentifier": name },
        });
        signed("ES256", &issuer, json!({ "sub": holder, "vc": credential }))
    };
    let scopes = query["scope"].as_array().cloned().unwrap_or_else(|| vec![query["scope"].clone()]);
    let presentation = json!({
        "@context": [CREDENTIALS_CONTEXT], "type": ["VerifiablePresentation"], "holder": holder,
        "verifiableCredential": Vec::from_iter(scopes.iter().map(credential)),
    });
    let verifier = claims(headers["authorization"].to_str().expect("text"))["iss"].take();
    let presentation = signed("ES256", &holder, json!({ "sub": holder, "aud": verifier, "vp": presentation }));
    // The control plane would have to download the other context of its query.
    let context =
        query["@context"].as_array().into_iter().flatten().find(|it| !text(it).contains("identity.foundation"));
    Json(json!({ "@context": [context], "@type": "PresentationResponseMessage", "presentation": [presentation] }))
}
