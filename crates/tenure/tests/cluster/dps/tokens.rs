//! Tokens that expire. One node is both the provider and the consumer, and the test serves the asset and the consumers'
//! DID documents.

use std::{
    cell::RefCell,
    collections::BTreeMap,
    convert::Infallible,
    fs,
    future::ready,
    path::Path,
    process::Command,
    sync::{Arc, Mutex},
    time::Duration,
};

use axum::{Json, Router, body::Body, extract, http::StatusCode, routing::get};
use base64::{Engine as _, prelude::BASE64_URL_SAFE_NO_PAD as BASE64};
use futures_util::{StreamExt as _, stream};
use serde_json::{Value, json};
use tenure_control::transfer::address::HTTP_PULL_PROFILE;
use tokio::net::TcpListener;

use super::auth::authority::Authority;
use crate::{
    edc::rig::{
        client,
        data_plane::{DataPlane, SECRET_PATH},
        endpoints::Endpoints,
    },
    support::cluster::{TIMEOUT, until},
};

const PROVIDER: &str = "did:web:provider.invalid";
/// The time that the asset's server takes for each record, which slows down a consumer that does not poll.
const RECORD_DELAY: Duration = Duration::from_millis(100);

/// The records of a response that lasts longer than a token, and the time between them.
const LONG_RECORDS: u64 = 8;
const LONG_RECORD_DELAY: Duration = Duration::from_secs(1);

/// The server of the asset and of the DID documents.
struct Site {
    port: u16,
    state: Arc<Mutex<SiteState>>,
}

#[derive(Default)]
struct SiteState {
    last_record: u64,
    /// While this is present, the DID documents are unavailable, and it counts the requests for each.
    failed_requests: Option<BTreeMap<String, usize>>,
}

impl Site {
    /// Starts a server on which every DID has the same verification methods.
    async fn start(methods: Value) -> Site {
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let site = Site { port: listener.local_addr().unwrap().port(), state: Arc::default() };
        let (records, documents, base) = (Arc::clone(&site.state), Arc::clone(&site.state), site.did(""));
        let record = move || async move {
            tokio::time::sleep(RECORD_DELAY).await;
            let mut state = records.lock().unwrap();
            state.last_record += 1;
            format!("{{\"seq\":{}}}\n", state.last_record)
        };
        let document = move |extract::Path(name): extract::Path<String>| async move {
            if let Some(failed) = &mut documents.lock().unwrap().failed_requests {
                *failed.entry(name).or_default() += 1;
                return Err(StatusCode::SERVICE_UNAVAILABLE);
            }
            Ok(Json(json!({ "id": format!("{base}{name}"), "verificationMethod": methods })))
        };
        // Each response starts with the first record, whatever position the consumer sends.
        let long = || async {
            Body::from_stream(stream::iter(1..=LONG_RECORDS).then(|seq| async move {
                tokio::time::sleep(LONG_RECORD_DELAY).await;
                Ok::<_, Infallible>(format!("{{\"seq\":{seq}}}\n"))
            }))
        };
        let routes = Router::new()
            .route("/asset", get(record))
            .route("/long", get(long))
            .route("/{name}/did.json", get(document));
        tokio::spawn(axum::serve(listener, routes).into_future());
        site
    }

    fn did(&self, name: &str) -> String {
        format!("did:web:127.0.0.1%3A{}:{name}", self.port)
    }

    /// Starts a transfer to the consumer `name`, and returns the provider's address.
    async fn provide(&self, plane: &DataPlane, id: &str, name: &str) -> Value {
        let mut start = message(id, HTTP_PULL_PROFILE, PROVIDER, &self.did(name));
        let path = if name.starts_with("long") { "long" } else { "asset" };
        start["metadata"] = json!({ "baseUrl": format!("http://127.0.0.1:{}/{path}", self.port) });
        let (status, mut response) = signal(plane, "start", &start).await;
        assert_eq!(status, 200, "{response}");
        response["dataAddress"].take()
    }
}

fn message(id: &str, profile: &str, own: &str, other: &str) -> Value {
    json!({
        "messageId": id, "dataFlowId": id, "profile": profile, "participantId": own, "counterPartyId": other,
        "agreementId": "ag-1", "datasetId": "a1",
    })
}

async fn signal(plane: &DataPlane, path: &str, message: &Value) -> (u16, Value) {
    let url = format!("http://{}/{SECRET_PATH}/dataflows/{path}", plane.listeners[0]);
    let response = client().post(url).json(message).send().await.unwrap();
    (response.status().as_u16(), response.json().await.unwrap())
}

/// Prepares the transfer `name` with the profile `NAME-pull`, and returns the response to the provider's address.
async fn consume(plane: &DataPlane, name: &str, did: &str, address: &Value) -> (u16, Value) {
    let (status, response) = signal(plane, "prepare", &message(name, &format!("{name}-pull"), did, PROVIDER)).await;
    assert_eq!(status, 200, "{response}");
    signal(plane, &format!("{name}/started"), &json!({ "dataAddress": address })).await
}

fn property<'a>(address: &'a Value, name: &str) -> &'a str {
    let properties = address["endpointProperties"].as_array().unwrap();
    properties.iter().find(|property| property["name"] == name).unwrap()["value"].as_str().unwrap()
}

fn profile(name: &str, pull: &str, receiver: &Endpoints) -> String {
    format!(
        "[dps.profile.{name}-pull.receive]\npull = {{ {pull} }}\nsink.http.url = '{}/in/{name}'\n\
         codec.ndjson.position = {{ at = '/seq', order = 'increasing' }}\n",
        receiver.url
    )
}

fn log_lines(plane: &DataPlane, words: [&str; 2]) -> usize {
    let log = fs::read_to_string(&plane.fleet.plan_of(0).log).unwrap();
    log.lines().filter(|line| words.iter().all(|word| line.contains(word))).count()
}

/// Writes an RSA key to `file`, and returns its public part. Unit tests cover the types that `ring` can generate.
fn rsa_key(file: &Path) -> Value {
    let openssl = |arguments: &[&str]| {
        let output = Command::new("openssl").args(arguments).arg(file).output().expect("openssl is installed");
        assert!(output.status.success(), "{output:?}");
        String::from_utf8(output.stdout).unwrap()
    };
    openssl(&["genpkey", "-algorithm", "RSA", "-out"]);
    let modulus = hex::decode(openssl(&["rsa", "-noout", "-modulus", "-in"]).trim().trim_start_matches("Modulus="));
    json!({ "kty": "RSA", "e": "AQAB", "n": BASE64.encode(modulus.unwrap()) })
}

#[tokio::test]
async fn only_the_consumer_can_renew_its_token_and_its_records_keep_arriving() {
    let (dir, receiver) = (tempfile::tempdir().unwrap(), Endpoints::start().await);
    let (signer, stranger, key) = (Authority::start().await, Authority::start().await, dir.path().join("key.pem"));
    let test_key = signer.state().key_set()["keys"][0].take();
    let methods = json!([{ "id": "#1", "publicKeyJwk": test_key }, { "id": "#node", "publicKeyJwk": rsa_key(&key) }]);
    let site = Site::start(methods).await;
    let settings = format!(
        "http-data = true\ntokens = {{ ttl = '2s', did-over-http = true, key.file = '{}', key-id = 'node' }}\n{}{}",
        key.display(),
        profile("poll", "every = '1s'", &receiver),
        profile("stream", "require_renewal = true", &receiver),
    );
    let plane = DataPlane::embedded(&dir.path().join("tenure"), 1, &settings).await;
    for name in ["poll", "stream"] {
        let address = site.provide(&plane, &format!("for-{name}"), name).await;
        let own_port = address
            .to_string()
            .replace(property(&address, "refreshEndpoint"), &format!("http://{}/token", plane.listeners[0]));
        let (status, response) = consume(&plane, name, &site.did(name), &own_port.parse::<Value>().unwrap()).await;
        assert!(status == 400 && response.to_string().contains("refreshEndpoint: port"), "{response}");
        assert_eq!(consume(&plane, name, &site.did(name), &address).await.1["state"], "STARTED");
    }

    // The test itself is the consumer of two more transfers.
    let (address, other) = (site.provide(&plane, "a", "test").await, site.provide(&plane, "b", "test").await);
    let (http, did) = (client(), site.did("test"));
    let (access, refresh_token) = (property(&address, "authorization"), property(&address, "refreshToken"));
    let proof = |key: &Authority, audience: &str, token: &str| {
        key.bearer_with(&did, &json!({ "iss": did, "aud": audience, "token": token }))
    };
    let refresh = async |proof: &str, token: &str, is_query: bool| {
        let (url, form) =
            (property(&address, "refreshEndpoint"), format!("grant_type=refresh_token&refresh_token={token}"));
        let request = if is_query { http.post(format!("{url}?{form}")) } else { http.post(url).body(form) };
        let response = request.header("authorization", proof).send().await.unwrap();
        (response.status().as_u16(), response.json::<Value>().await.unwrap())
    };
    let read = async |token: &str| {
        http.get(address["endpoint"].as_str().unwrap()).bearer_auth(token).send().await.unwrap().status()
    };
    let valid = proof(&signer, PROVIDER, access);
    for (case, proof, token, expected) in [
        ("wrong key", proof(&stranger, PROVIDER, access), refresh_token, 401),
        ("wrong audience", proof(&signer, "did:web:other.invalid", access), refresh_token, 401),
        ("foreign access token", proof(&signer, PROVIDER, property(&other, "authorization")), refresh_token, 401),
        ("foreign refresh token", valid.clone(), property(&other, "refreshToken"), 401),
        ("access token as refresh token", valid.clone(), access, 400),
    ] {
        let (status, body) = refresh(&proof, token, false).await;
        assert_eq!((status, &body["access_token"]), (expected, &Value::Null), "{case}: {body}");
    }
    assert_eq!(read(refresh_token).await, 401);

    let more_records = async || {
        let before = ["poll", "stream"].map(|name| (name, receiver.rows(name).len()));
        let has_more = || ready(before.iter().all(|(name, count)| receiver.rows(name).len() > *count));
        until("both consumers store another record", TIMEOUT, has_more).await;
    };
    for is_query in [false, true] {
        // On a busy machine, a token can expire before its first use.
        let token = RefCell::new(String::new());
        until("a new token is accepted", TIMEOUT, async || {
            let (status, body) = refresh(&valid, refresh_token, is_query).await;
            assert_eq!((status, &body["expires_in"]), (200, &json!(2)), "{body}");
            let new = body["access_token"].as_str().unwrap();
            token.replace(new.to_owned());
            read(new).await == 200
        })
        .await;
        let token = token.take();
        until("the token has expired", TIMEOUT, async || read(&token).await == 401).await;
    }
    more_records().await;

    site.state.lock().unwrap().failed_requests = Some(BTreeMap::new());
    until("the flow shows why its second renewal has failed", TIMEOUT, async || {
        let reason = plane.fleet.api(0).flow("dps.poll").await.unwrap()["reason"].to_string();
        let failures = site.state.lock().unwrap().failed_requests.as_ref().unwrap().get("poll").copied();
        failures >= Some(2) && reason.contains("cannot renew the access token") && reason.contains("503")
    })
    .await;
    site.state.lock().unwrap().failed_requests = None;
    until("a renewal succeeds", TIMEOUT, || ready(log_lines(&plane, ["dps.poll", "renewed the"]) == 1)).await;
    more_records().await;
    assert_eq!(log_lines(&plane, ["dps.poll", "cannot renew the transfer's"]), 1);
    let shown = plane.fleet.api(0).flow("dps.poll").await.unwrap().to_string();
    assert!(!shown.contains("dps.for-poll~") && log_lines(&plane, ["dps.for-poll~", ""]) == 0, "a token is visible");
}

#[tokio::test]
async fn a_renewal_does_not_cut_off_a_poll_that_lasts_longer_than_its_token() {
    let (dir, receiver) = (tempfile::tempdir().unwrap(), Endpoints::start().await);
    let key = dir.path().join("key.pem");
    let site = Site::start(json!([{ "id": "#node", "publicKeyJwk": rsa_key(&key) }])).await;
    let without_position = profile("long-live", "every = '1s'", &receiver).replace("ndjson.position", "ndjson = {} #");
    let settings = format!(
        "http-data = true\ntokens = {{ ttl = '4s', did-over-http = true, key.file = '{}', key-id = 'node' }}\n{}{}",
        key.display(),
        profile("long", "every = '1s'", &receiver),
        without_position,
    );
    let plane = DataPlane::embedded(&dir.path().join("tenure"), 1, &settings).await;
    for name in ["long", "long-live"] {
        let address = site.provide(&plane, &format!("for-{name}"), name).await;
        assert_eq!(consume(&plane, name, &site.did(name), &address).await.1["state"], "STARTED");
    }
    for name in ["long", "long-live"] {
        let has_last = || ready(receiver.rows(name).contains(&LONG_RECORDS));
        until(&format!("{name} stores the last record of a response"), TIMEOUT, has_last).await;
    }
    // The second response needs a renewed token.
    let has_polled_again = || ready(receiver.rows("long-live").len() as u64 > LONG_RECORDS);
    until("the next poll is stored", TIMEOUT, has_polled_again).await;
    for name in ["long", "long-live"] {
        let flow = plane.fleet.api(0).flow(&format!("dps.{name}")).await.unwrap();
        assert!(flow["token"].as_str().unwrap().ends_with(".0"), "the flow was restarted: {flow}");
    }
}

#[tokio::test]
async fn a_consumer_without_a_key_reads_with_its_first_token_and_logs_the_fix() {
    let (dir, receiver, site) = (tempfile::tempdir().unwrap(), Endpoints::start().await, Site::start(json!([])).await);
    let settings =
        format!("http-data = true\ntokens.did-over-http = true\n{}", profile("poll", "every = '1s'", &receiver));
    let plane = DataPlane::embedded(&dir.path().join("tenure"), 1, &settings).await;
    let address = site.provide(&plane, "for-poll", "poll").await;
    assert_eq!(consume(&plane, "poll", &site.did("poll"), &address).await.1["state"], "STARTED");
    until("a record is stored", TIMEOUT, || ready(!receiver.rows("poll").is_empty())).await;
    assert_eq!(log_lines(&plane, ["dps.poll", "set dps.tokens.key"]), 1);
}
