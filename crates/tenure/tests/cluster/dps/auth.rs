//! Credentials in both directions, and the registration of control planes. Every address used here belongs to a server
//! that the test starts, or is never connected to.

pub(super) mod authority;
mod self_registration;

use std::time::{Duration, Instant};

use futures_util::future::join_all;
use reqwest::Method;
use rustix::process::Signal;
use serde_json::{Value, json};
use tenure_fleet::feeds::FeedPlan;
use tenure_testbed::port::free_address;

use self::authority::{Authority, CLIENT_SECRET};
use crate::support::{
    cluster::{Bed, TIMEOUT, until},
    partner::Partner,
    plane::SECRET_PATH,
};

const OPERATOR: &str = "Key 0123456789abcdef";
const INCOMING_HEADER: &str = "incoming.header = { name = 'Authorization', value.value = 'Key 0123456789abcdef' }";
/// A profile whose transfers send one record and then complete.
const PROFILE: &str = r#"
[dps.profile.count-push.send]
source = { exec.name = "one", finite = true }
codec.ndjson.position = "/seq"
[exec.one]
command = ["/bin/echo", '{"seq":1}']
"#;

/// A data plane whose servers have the same settings.
struct Servers {
    bed: Bed,
    /// The address of each server's signalling listener.
    urls: Vec<String>,
    receiver: Partner,
    http: reqwest::Client,
}

impl Servers {
    /// Starts the servers in the given order. `settings` continues the `[dps]` section.
    async fn start(order: &[usize], settings: &str) -> Servers {
        let mut bed = Bed::without_nodes(&[], &FeedPlan::new(1));
        let mut urls = Vec::new();
        for _ in order {
            let (node, listen) = (bed.plan("all"), free_address());
            let file = bed.fleet.dir().join(format!("{node}.toml"));
            let head = format!("[dps]\nlisten = '{listen}'\npath.value = '{SECRET_PATH}'\nreach = ['127.0.0.1/32']");
            std::fs::write(&file, format!("{head}\n{settings}{PROFILE}")).unwrap();
            bed.fleet.plan_mut(node).extra.extend(["--config".to_owned(), file.display().to_string()]);
            urls.push(format!("http://{listen}"));
        }
        order.iter().for_each(|node| bed.fleet.start(*node).unwrap());
        for node in order {
            bed.fleet.ready(*node, TIMEOUT).await.unwrap();
        }
        bed.fleet.voters(order.len(), TIMEOUT).await.unwrap();
        let _already_installed = tenure_system::tls::provider().install_default();
        let http = reqwest::Client::builder().no_proxy().timeout(Duration::from_secs(30)).build().unwrap();
        Servers { bed, urls, receiver: Partner::at("127.0.0.1").await, http }
    }

    /// Sends `call`, such as `PUT controlplanes`, once. An empty `authorization` is left out. Returns `None` if the
    /// server closes the connection without a response.
    async fn try_call(&self, node: usize, authorization: &str, call: &str, body: &Value) -> Option<(u16, String)> {
        let (method, path) = call.split_once(' ').unwrap();
        let request = self.http.request(method.parse().unwrap(), format!("{}/{SECRET_PATH}/{path}", self.urls[node]));
        let request = if authorization.is_empty() { request } else { request.header("authorization", authorization) };
        let request = if body.is_null() { request } else { request.json(body) };
        let response = request.send().await.ok()?;
        Some((response.status().as_u16(), response.text().await.ok()?))
    }

    /// Repeats a request until it gets a response, as a control plane does. Checks the status, and returns the body.
    async fn expect(&self, status: u16, node: usize, authorization: &str, call: &str, body: &Value) -> String {
        let start = Instant::now();
        loop {
            if let Some((found, text)) = self.try_call(node, authorization, call, body).await {
                assert_eq!(found, status, "{call}: {text}");
                return text;
            }
            assert!(start.elapsed() < TIMEOUT, "no response to {call}");
            tokio::time::sleep(Duration::from_millis(50)).await;
        }
    }

    fn start_message(&self, id: &str) -> Value {
        json!({
            "messageId": id, "dataFlowId": id, "profile": "count-push", "counterPartyId": "them", "agreementId": "ag",
            "datasetId": "a1", "dataAddress": { "endpoint": format!("{}/{id}", self.receiver.url) },
        })
    }

    async fn transfer(&self, node: usize, authorization: &str, id: &str) {
        self.expect(200, node, authorization, "POST dataflows/start", &self.start_message(id)).await;
    }

    fn log(&self, node: usize) -> String {
        std::fs::read_to_string(&self.bed.fleet.plan_of(node).log).unwrap()
    }

    async fn wait_for_log(&self, text: &str) {
        until(&format!("the log contains {text:?}"), TIMEOUT, || async { self.logs().contains(text) }).await;
    }

    fn logs(&self) -> String {
        self.bed.fleet.all().map(|node| self.log(node)).collect()
    }
}

fn completed(id: &str) -> String {
    format!("transfers/{id}/dataflow/completed")
}

/// Waits for the `count`th completion notification of a transfer, and returns the claims of its verified token.
async fn notified(control_plane: &Partner, authority: &Authority, id: &str, count: usize) -> Value {
    let (headers, _) = control_plane.gets(&completed(id), count).await.swap_remove(count - 1);
    authority.verify(headers["authorization"].to_str().unwrap())
}

fn registration(id: &str, control_plane: &Partner, authority: &Authority) -> Value {
    json!({ "controlplaneId": id, "endpoint": control_plane.url, "authorization": {
        "type": "oauth2_client_credentials", "tokenEndpoint": format!("{}/token", authority.url),
        "clientId": format!("tenure for {id}"), "clientSecret": CLIENT_SECRET, "jwksUri": format!("{}/keys", authority.url),
    }})
}

fn trusting(authority: &Authority) -> String {
    format!("incoming.oauth2 = {{ jwks-url = '{}/keys', issuer = 'authority', subjects = ['a', 'b'] }}", authority.url)
}

#[tokio::test]
async fn an_invalid_bearer_token_gets_a_401_on_every_signalling_route() {
    let (authority, other, control_plane) =
        (Authority::start().await, Authority::start().await, Partner::at("127.0.0.1").await);
    let settings = format!("control-plane = '{}'\n{INCOMING_HEADER}\n{}", control_plane.url, trusting(&authority));
    let (servers, none) = (Servers::start(&[0], &settings).await, Value::Null);
    let now = jsonwebtoken::get_current_timestamp();
    let wrong = [
        (String::new(), "no valid credentials"),
        (format!("{OPERATOR}0"), "no valid credentials"),
        ("Bearer nonsense".to_owned(), "not a valid signed"),
        (other.bearer("a"), "no trusted key"),
        (authority.bearer_with("a", &json!({ "aud": "another" })), "`aud`"),
        (authority.bearer_with("a", &json!({ "iss": "another" })), "`iss`"),
        (authority.bearer_with("a", &json!({ "exp": now - 600 })), "has expired"),
        (authority.bearer_with("a", &json!({ "nbf": now + 600 })), "not valid yet"),
        (authority.bearer("c"), "is not in dps.incoming.oauth2.subjects"),
    ];
    let calls = ["POST dataflows/start", "GET dataflows/t/status", "POST v1/dataflows/start", "GET v1/dataflows/check"];
    let calls = calls.into_iter().chain(["PUT controlplanes", "DELETE controlplanes/a"]);
    for (authorization, expected) in &wrong {
        let texts = join_all(calls.clone().map(|call| servers.expect(401, 0, authorization, call, &none))).await;
        assert!(texts.iter().all(|text| text.contains(expected)), "{expected}: {texts:?}");
    }
    let get = async |path: &str| servers.http.get(format!("{}/{path}", servers.urls[0])).send().await.unwrap().status();
    assert_eq!((get("healthz").await.as_u16(), get("dataflows/t/status").await.as_u16()), (200, 404));
    servers.wait_for_log("rejected a signalling request").await;

    servers.transfer(0, &authority.bearer("a"), "t").await;
    for (status, authorization) in [(200, authority.bearer("a")), (404, authority.bearer("b")), (200, OPERATOR.into())]
    {
        servers.expect(status, 0, &authorization, "GET dataflows/t/status", &none).await;
    }
    // Keys in a registration do not replace the configured issuer.
    servers
        .expect(200, 0, &authority.bearer("a"), "PUT controlplanes", &registration("a", &control_plane, &other))
        .await;
    servers.expect(401, 0, &other.bearer("a"), "GET dataflows/t/status", &none).await;
}

#[tokio::test]
async fn cached_signing_keys_are_fetched_again_after_the_issuer_rotates_them() {
    let (authority, other) = (Authority::start().await, Authority::start().await);
    let (servers, check, none) =
        (Servers::start(&[0], &trusting(&authority)).await, "GET v1/dataflows/check", Value::Null);
    authority.state().is_down = true;
    assert_eq!(servers.try_call(0, &authority.bearer("a"), check, &none).await, None);
    servers.wait_for_log("cannot fetch the keys: 503").await;
    authority.state().is_down = false;
    for _ in 0..5 {
        servers.expect(204, 0, &authority.bearer("a"), check, &none).await;
    }
    assert_eq!(authority.state().key_requests, 2);

    let old = authority.bearer("a");
    authority.rotate();
    servers.expect(204, 0, &authority.bearer("a"), check, &none).await;
    servers.expect(401, 0, &old, check, &none).await;

    let (unknown, before, start) = (other.bearer("a"), authority.state().key_requests, Instant::now());
    join_all((0..50).map(|_| servers.expect(401, 0, &unknown, check, &none))).await;
    let fetches = authority.state().key_requests - before;
    assert!(fetches as u64 <= start.elapsed().as_secs() + 1, "{fetches} fetches in {:?}", start.elapsed());
}

#[tokio::test]
async fn notifications_to_the_control_plane_reuse_an_oauth2_token_until_it_is_rejected() {
    let (authority, control_plane, registered) =
        (Authority::start().await, Partner::at("127.0.0.1").await, Partner::at("127.0.0.1").await);
    let settings = format!(
        "control-plane = '{}'\n{}\noutgoing.header = {{ name = 'X-Api-Key', value.value = 'key' }}\noutgoing.oauth2 = \
         {{ token-url = '{}/token', client-id = 'tenure', client-secret.value = '{CLIENT_SECRET}', scope = 'a b' }}",
        control_plane.url,
        trusting(&authority),
        authority.url
    );
    let servers = Servers::start(&[0], &settings).await;
    servers.transfer(0, &authority.bearer("a"), "first").await;
    let claims = notified(&control_plane, &authority, "first", 1).await;
    assert_eq!((&claims["sub"], &claims["scope"], &claims["jti"]), (&json!("tenure"), &json!("a b"), &json!(1)));
    assert_eq!(control_plane.posts(&completed("first"))[0].0["x-api-key"], "key");

    control_plane.state().statuses.insert(completed("second"), vec![401]);
    servers.transfer(0, &authority.bearer("a"), "second").await;
    assert_eq!(notified(&control_plane, &authority, "second", 1).await["jti"], 1);
    assert_eq!(notified(&control_plane, &authority, "second", 2).await["jti"], 2);

    let plain = json!({ "controlplaneId": "b", "endpoint": registered.url });
    servers.expect(200, 0, &authority.bearer("b"), "PUT controlplanes", &plain).await;
    servers.transfer(0, &authority.bearer("b"), "third").await;
    let (headers, _) = &registered.gets(&completed("third"), 1).await[0];
    assert!(!headers.contains_key("authorization") && !headers.contains_key("x-api-key"), "{headers:?}");
    assert!(!servers.logs().contains("MARKER"));
}

#[tokio::test]
async fn a_control_plane_that_registers_with_one_server_can_use_every_server() {
    let (of_a, of_b) = (Authority::start().await, Authority::start().await);
    let (plane_a, plane_b) = (Partner::at("127.0.0.1").await, Partner::at("127.0.0.1").await);
    let (mut servers, none) = (Servers::start(&[0, 1, 2], INCOMING_HEADER).await, Value::Null);
    let (a, b) = (of_a.bearer("a"), of_b.bearer("urn:b/1"));
    let (for_a, mut for_b) = (registration("a", &plane_a, &of_a), registration("urn:b/1", &plane_b, &of_b));
    for_b["authorization"]["jwksUri"] = Value::Null;
    for_b["authorization"]["jwks"] = of_b.state().key_set();
    for stranger in ["", &a] {
        servers.expect(401, 0, stranger, "PUT controlplanes", &for_a).await;
    }
    servers.expect(200, 0, OPERATOR, "PUT controlplanes/", &for_a).await;
    servers.transfer(1, &a, "of-a").await;
    servers.expect(200, 1, OPERATOR, "PUT controlplanes", &for_b).await;
    servers.transfer(2, &b, "of-b").await;
    assert_eq!(notified(&plane_a, &of_a, "of-a", 1).await["sub"], "tenure for a");
    assert_eq!(notified(&plane_b, &of_b, "of-b", 1).await["sub"], "tenure for urn:b/1");

    servers.expect(403, 0, &b, "PUT controlplanes", &registration("a", &plane_b, &of_b)).await;
    servers.expect(403, 0, &b, "DELETE controlplanes/a", &none).await;
    servers.expect(404, 0, &b, "POST dataflows/of-a/terminate", &none).await;
    servers.expect(401, 0, &of_b.bearer("a"), "GET dataflows/of-a/status", &none).await;

    let api = servers.bed.api();
    let sealed_secret = async || {
        let export = api.call(Method::POST, "/v1/cluster/export", None).await.unwrap();
        assert!(!export.contains("MARKER"));
        let export: Value = serde_json::from_str(&export).unwrap();
        export["control_planes"][0]["record"]["oauth2"]["client_secret"]["sealed"].as_str().unwrap().to_owned()
    };
    let before = sealed_secret().await;
    api.call(Method::POST, "/v1/cluster/rekey", None).await.unwrap();
    assert_ne!(sealed_secret().await, before);
    for node in 0..3 {
        servers.bed.end(node, Signal::TERM).await;
        servers.bed.start(node).await;
    }
    servers.transfer(0, &a, "later").await;
    assert_eq!(notified(&plane_a, &of_a, "later", 1).await["sub"], "tenure for a");

    servers.expect(204, 1, &b, "DELETE controlplanes/urn%3Ab%2F1", &none).await;
    servers.expect(401, 2, &b, "GET dataflows/of-b/status", &none).await;
    servers.expect(404, 2, OPERATOR, "DELETE controlplanes/urn%3Ab%2F1", &none).await;
    assert!(!servers.logs().contains("MARKER"));
}

#[tokio::test]
async fn the_data_plane_starts_to_require_authentication_when_a_control_plane_registers_its_keys() {
    let (authority, control_plane, unlisted) =
        (Authority::start().await, Partner::at("127.0.0.1").await, Partner::at("127.0.0.2").await);
    let (servers, put, none) = (Servers::start(&[0], "").await, "PUT controlplanes", Value::Null);
    let with_keys = registration("a", &control_plane, &authority);
    for (status, at, value, expected) in [
        (400, "/endpoint", json!(unlisted.url), "dps.reach"),
        (400, "/authorization/tokenEndpoint", json!(unlisted.url), "dps.reach"),
        (400, "/authorization/jwksUri", json!(unlisted.url), "dps.reach"),
        (400, "/authorization/jwksUri", Value::Null, "signatures are always verified"),
        (413, "/authorization/clientId", json!("x".repeat(17_000)), "at most 16 KiB"),
    ] {
        let mut message = with_keys.clone();
        *message.pointer_mut(at).unwrap() = value;
        let text = servers.expect(status, 0, "", put, &message).await;
        assert!(text.contains(expected), "{at}: {text}");
    }
    assert_eq!(unlisted.state().connections, 0);

    servers.expect(400, 0, "", "POST dataflows/start", &servers.start_message("early")).await;
    let plain = json!({ "controlplaneId": "a", "endpoint": control_plane.url });
    servers.expect(200, 0, "", put, &plain).await;
    servers.transfer(0, "", "t").await;
    control_plane.gets(&completed("t"), 1).await;

    for _ in 0..2 {
        servers.expect(200, 0, "", put, &with_keys).await;
    }
    servers.expect(401, 0, "", put, &plain).await;
    servers.expect(401, 0, "", put, &registration("b", &control_plane, &authority)).await;
    servers.expect(401, 0, "", "DELETE controlplanes/a", &none).await;
    servers.expect(401, 0, "", "GET dataflows/t/status", &none).await;
    servers.expect(200, 0, &authority.bearer("a"), "GET dataflows/t/status", &none).await;
}
