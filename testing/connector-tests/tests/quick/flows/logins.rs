//! Tests OAuth2 tokens and signed logins against servers that verify them.

use std::{
    net::SocketAddr,
    sync::{Arc, Mutex, MutexGuard},
    time::{Duration, SystemTime, UNIX_EPOCH},
};

use base64::{Engine as _, prelude::BASE64_STANDARD};
use futures_util::future::join_all;
use ring::hmac;
use rustls::pki_types::PrivateKeyDer;
use serde_json::{Value, json};
use tenure_codec::record::Position;
use tenure_connector::source::{Opener, Source};
use tenure_document::{
    flow::{Reason, Spec, reason::Code},
    percent,
};
use tenure_sources::opener::Sources;
use tenure_system::access::FlowAccess;
use tenure_testbed::{
    proxy::{FaultProxy, Towards},
    upstream::header,
};
use tokio::io::{AsyncBufReadExt, AsyncRead, AsyncReadExt, AsyncWrite, AsyncWriteExt, BufReader};
use tokio_rustls::TlsAcceptor;
use tokio_tungstenite::tungstenite::handshake::derive_accept_key;

use super::{
    sources::{drain, sources},
    upstream::{line, listen},
};
use crate::support::spec;

const SECRET: &str = "s3cr:t+with/odd=characters";
const RECORD: &str = "{\"seq\":1}\n";

/// A server with a token endpoint at `/token`, and a feed that accepts only the latest token.
#[derive(Clone)]
struct Provider {
    address: String,
    state: Arc<Mutex<ProviderState>>,
}

#[derive(Default)]
struct ProviderState {
    /// The body of each token request.
    token_requests: Vec<String>,
    feed_requests: usize,
    valid_token: Option<String>,
    /// The status and the body that replace the token endpoint's usual response.
    token_response: Option<(&'static str, String)>,
    rejects_every_token: bool,
}

impl Provider {
    async fn start(tls: Option<TlsAcceptor>) -> Provider {
        let (listener, address) = listen().await;
        let provider = Provider { address, state: Arc::default() };
        let server = provider.clone();
        tokio::spawn(async move {
            while let Ok((stream, _)) = listener.accept().await {
                let (server, tls) = (server.clone(), tls.clone());
                tokio::spawn(async move {
                    match tls {
                        Some(tls) => server.serve(tls.accept(stream).await?).await,
                        None => server.serve(stream).await,
                    }
                });
            }
        });
        provider
    }

    async fn serve(&self, stream: impl AsyncRead + AsyncWrite + Unpin) -> std::io::Result<()> {
        let (mut stream, mut head) = (BufReader::new(stream), String::new());
        while stream.read_line(&mut head).await? > 2 {}
        let mut body = vec![0; header(&head, "content-length").unwrap_or_default().parse().unwrap_or(0)];
        stream.read_exact(&mut body).await?;
        let response = self.respond(&head, String::from_utf8(body).unwrap());
        stream.write_all(response.as_bytes()).await?;
        stream.shutdown().await
    }

    fn respond(&self, head: &str, form: String) -> String {
        let response =
            |status, body: &str| format!("HTTP/1.1 {status}\r\ncontent-length: {}\r\n\r\n{body}", body.len());
        let (mut state, authorization) = (self.state(), header(head, "authorization").unwrap_or_default());
        if head.starts_with("POST ") {
            let in_header = authorization.strip_prefix("Basic ").map(|it| BASE64_STANDARD.decode(it).unwrap());
            let in_header = in_header.map(|pair| String::from_utf8(pair).unwrap());
            let in_form = form.split('&').find_map(|pair| pair.strip_prefix("client_secret="));
            let secret = in_header.as_deref().and_then(|pair| pair.strip_prefix("me:")).xor(in_form);
            let secret = percent::decoded(&secret.unwrap_or_default().replace('+', " "));
            state.token_requests.push(form);
            if let Some((status, body)) = &state.token_response {
                return response(*status, body);
            }
            if secret != SECRET {
                let description = format!("{secret} is wrong\n({authorization})");
                let error = json!({ "error": "invalid_client", "error_description": description });
                return response("401 Unauthorized", &error.to_string());
            }
            let token = format!("{}-access-token", state.token_requests.len());
            state.valid_token = Some(token.clone());
            return response("200 OK", &json!({ "access_token": token, "expires_in": "3600" }).to_string());
        }
        state.feed_requests += 1;
        let valid = state.valid_token.as_ref().map(|token| format!("Bearer {token}"));
        if state.rejects_every_token || valid.as_deref() != Some(authorization) {
            return response("401 Unauthorized", &format!("unknown: {authorization}"));
        }
        match header(head, "sec-websocket-key").unwrap_or_default() {
            "" => response("200 OK", RECORD),
            key => format!(
                "HTTP/1.1 101 OK\r\nupgrade: websocket\r\nconnection: upgrade\r\nsec-websocket-accept: {}\r\n\r\n",
                derive_accept_key(key.as_bytes())
            ),
        }
    }

    fn state(&self) -> MutexGuard<'_, ProviderState> {
        self.state.lock().unwrap()
    }

    /// Returns the number of requests for a token and for the feed.
    fn counts(&self) -> (usize, usize) {
        let state = self.state();
        (state.token_requests.len(), state.feed_requests)
    }

    /// Returns a flow that reads the feed with a source of the given kind.
    fn flow(&self, kind: &str) -> Value {
        let (address, scheme) = (&self.address, if kind == "http" { "http" } else { "ws" });
        let oauth2 = json!({ "url": format!("http://{address}/token"), "client_id": "me",
                             "client_secret": { "value": SECRET } });
        let source =
            json!({ "url": format!("{scheme}://{address}/"), "headers": { "Authorization": "Bearer {token}" } });
        flow(json!({ "token": { "oauth2": oauth2 } }), json!({ kind: source }))
    }
}

fn flow(params: Value, source: Value) -> Value {
    json!({ "id": "f", "params": params, "source": source, "codec": { "ndjson": {} }, "sink": { "stdout": {} } })
}

fn checked(flow: &Value) -> Arc<Spec> {
    spec(&flow.to_string())
}

async fn open(sources: &Sources, flow: &Value) -> Result<Box<dyn Source>, Reason> {
    sources.open(&checked(flow), None).await
}

async fn failure(sources: &Sources, flow: &Value) -> Reason {
    open(sources, flow).await.err().expect("the source does not open")
}

#[tokio::test]
async fn flows_with_the_same_oauth2_settings_share_one_token() {
    for kind in ["http", "websocket"] {
        let (provider, sources) = (Provider::start(None).await, sources());
        let flow = provider.flow(kind);
        let open_all = async || join_all((0..50).map(|_| open(&sources, &flow))).await.iter().all(Result::is_ok);
        assert!(open_all().await);
        assert_eq!(provider.counts(), (1, 50), "{kind}");
        provider.state().valid_token = None;
        assert!(open_all().await);
        assert_eq!(provider.counts().0, 2, "{kind}");
    }
}

#[tokio::test]
async fn a_persistent_401_is_reported_with_the_oauth2_token_redacted() {
    for kind in ["http", "websocket"] {
        let provider = Provider::start(None).await;
        provider.state().rejects_every_token = true;
        let reason = failure(&sources(), &provider.flow(kind)).await;
        assert!(reason.detail.contains("401 Unauthorized (unknown: Bearer {token})"), "{reason}");
        assert_eq!(provider.counts(), (2, 2), "{kind}");
    }
}

#[tokio::test]
async fn an_http_source_and_a_download_both_use_the_oauth2_token() {
    let (provider, sources) = (Provider::start(None).await, sources());
    let mut flow = provider.flow("http");
    let mut source = open(&sources, &flow).await.unwrap();
    let token = provider.state().valid_token.take().unwrap();
    assert_eq!(source.secrets().unwrap().redact(format!("{token} {SECRET}")), "{token} {token.client_secret}");
    assert!(drain(&mut *source).await.0.starts_with(RECORD.as_bytes()));
    (flow["codec"], flow["sink"]) = (json!({ "bytes": {} }), json!({ "http": { "url": "http://127.0.0.1:1/" } }));
    assert!(sources.download(&checked(&flow)).await.is_ok());
    assert_eq!(provider.counts(), (2, 3));
}

#[tokio::test]
async fn flows_with_different_oauth2_settings_get_separate_tokens() {
    let (provider, sources) = (Provider::start(None).await, sources());
    let mut flow = provider.flow("http");
    open(&sources, &flow).await.unwrap();
    for (key, value) in [("scope", "read a&b"), ("audience", "https://api"), ("client_auth", "body")] {
        flow["params"]["token"]["oauth2"][key] = value.into();
        open(&sources, &flow).await.unwrap();
    }
    assert_eq!(provider.counts(), (4, 4));
    assert_eq!(
        provider.state().token_requests[3],
        "grant_type=client_credentials&client_id=me&client_secret=s3cr%3At%2Bwith%2Fodd%3Dcharacters\
         &scope=read%20a%26b&audience=https%3A%2F%2Fapi"
    );
    let mut wrong = provider.flow("http");
    wrong["params"]["token"]["oauth2"]["client_secret"]["value"] = "n:t+the+secret".into();
    let expected = format!(
        "cannot get an OAuth2 token from http://{}/token: the endpoint responded with 401 Unauthorized: \
         invalid_client: {{token.client_secret}} is wrong\\n(Basic ***); check client_id and client_secret, or try \
         `client_auth: body`",
        provider.address
    );
    assert_eq!(failure(&sources, &wrong).await, Reason::new(Code::SourceFailed, expected));
}

#[tokio::test]
async fn a_private_key_is_never_sent_and_an_unusable_one_is_reported_with_the_fix() {
    let (provider, sources) = (Provider::start(None).await, sources());
    let mut flow = provider.flow("http");
    flow["params"]["token"]["oauth2"]["client_auth"] = "private_key_jwt".into();
    let detail = failure(&sources, &flow).await.detail;
    assert!(detail.contains("private key cannot be used") && detail.contains("openssl pkey"), "{detail}");
    assert_eq!(provider.counts(), (0, 0));

    flow["params"]["token"]["oauth2"]["client_secret"]["value"] =
        rcgen::KeyPair::generate_for(&rcgen::PKCS_ECDSA_P256_SHA256).unwrap().serialize_pem().into();
    let detail = failure(&sources, &flow).await.detail;
    assert!(detail.ends_with("the key's ID and this node's clock"), "{detail}");
    let form = provider.state().token_requests[0].clone();
    assert!(form.contains("&client_assertion=ey") && !form.contains("PRIVATE"), "{form}");
}

#[tokio::test]
async fn an_invalid_oauth2_token_response_is_reported_to_all_flows_that_share_the_token() {
    for (status, body, expected) in [
        ("200 OK", "access_token=leaked".to_owned(), "not a JSON object with an `access_token`"),
        ("200 OK", r#"{"error":"invalid_scope"}"#.to_owned(), "200 OK: invalid_scope"),
        ("200 OK", " ".repeat(100_000), "larger than 64 KiB"),
        ("307 Moved\r\nlocation: /new", String::new(), "307 Temporary Redirect to /new"),
        ("429 Slow\r\nretry-after: 600", "leaked".repeat(20_000), "429 Too Many Requests, Retry-After: 600"),
    ] {
        let (provider, sources) = (Provider::start(None).await, sources());
        provider.state().token_response = Some((status, body));
        let flow = provider.flow("http");
        for reason in join_all((0..20).map(|_| failure(&sources, &flow))).await {
            assert!(reason.detail.contains(expected) && !reason.detail.contains("leaked"), "{reason}");
        }
        assert!(matches!(provider.counts(), (1 | 2, 0)), "{status}: {:?}", provider.counts());
    }
}

#[tokio::test]
async fn a_request_to_an_unresponsive_token_endpoint_times_out() {
    let (_listener, address) = listen().await;
    let flow = Provider { address, state: Arc::default() }.flow("http");
    let reason = failure(&sources().timeout_after(Duration::from_millis(200)), &flow).await;
    assert!(reason.code == Code::SourceUnreachable && reason.detail.contains("/token: no complete"), "{reason}");
}

#[tokio::test]
async fn an_oauth2_token_request_obeys_the_access_restrictions_of_its_flow() {
    let provider = Provider::start(None).await;
    let mut flow = provider.flow("http");
    flow["source"]["http"]["reach"] = json!([]);
    let reason = failure(&sources(), &flow).await;
    assert!(reason.detail.starts_with("cannot get an OAuth2 token"), "{reason}");
    let restricted = sources().restricted(FlowAccess { env: Some(Vec::new()), directories: Some(Vec::new()) });
    for (key, value) in
        [("client_id", json!({ "env": "ID" })), ("client_secret", json!({ "file": "key" })), ("tls_ca", json!("ca"))]
    {
        let mut flow = provider.flow("http");
        flow["params"]["token"]["oauth2"][key] = value;
        assert!(failure(&restricted, &flow).await.detail.contains("[flow-access]"), "{key}");
    }
    assert_eq!(provider.counts(), (0, 0));
}

#[tokio::test]
async fn an_oauth2_token_request_uses_the_configured_proxy_and_ca_certificate() {
    let certified = rcgen::generate_simple_self_signed(["127.0.0.1".to_owned()]).unwrap();
    let key = PrivateKeyDer::try_from(certified.signing_key.serialize_der()).unwrap();
    let config = rustls::ServerConfig::builder_with_provider(Arc::new(tenure_system::tls::provider()));
    let config = config.with_safe_default_protocol_versions().unwrap().with_no_client_auth();
    let config = config.with_single_cert(vec![certified.cert.der().clone()], key).unwrap();
    let provider = Provider::start(Some(TlsAcceptor::from(Arc::new(config)))).await;
    let ca = tempfile::NamedTempFile::new().unwrap();
    std::fs::write(ca.path(), certified.cert.pem()).unwrap();

    let target: SocketAddr = provider.address.parse().unwrap();
    let proxy = FaultProxy::scripted(target.port(), move |link| {
        let mut head = String::new();
        while !head.ends_with("\r\n\r\n") {
            head += &String::from_utf8_lossy(&link.receive()?.1);
        }
        assert!(head.starts_with(&format!("CONNECT {target} ")), "{head}");
        link.send(Towards::Client, b"HTTP/1.1 200 OK\r\n\r\n")?;
        link.forward()
    });
    let mut flow: Value = provider.flow("http").to_string().replace("http://", "https://").parse().unwrap();
    flow["source"]["http"]["proxy"] = format!("http://{}", proxy.address).into();
    flow["source"]["http"]["tls_ca"] = json!(ca.path());
    let sources = sources();
    let reason = failure(&sources, &flow).await;
    assert!(reason.detail.contains("/token: TLS handshake"), "{reason}");
    flow["params"]["token"]["oauth2"]["tls_ca"] = json!(ca.path());
    open(&sources, &flow).await.unwrap();
    assert_eq!((provider.counts(), proxy.connections()), ((1, 1), 3));
}

fn millis_since_1970() -> u128 {
    SystemTime::now().duration_since(UNIX_EPOCH).unwrap().as_millis()
}

#[tokio::test]
async fn a_rate_limited_login_is_signed_with_the_time_at_which_it_is_sent() {
    let (listener, address) = listen().await;
    let sign = json!({ "key": { "value": BASE64_STANDARD.encode(SECRET) }, "key_encoding": "base64",
                       "message": "{now_ms}GET/verify/{feed}/{position}", "encoding": "base64" });
    let hello = json!([{ "send": r#"{"s":{now},"ms":"{now_ms}","sign":"{sign}"{position?,"from":$}}"# }]);
    let params = json!({ "feed": "trades", "sign": { "hmac": sign } });
    let flow = checked(&flow(params, json!({ "tcp": { "address": address, "hello": hello } })));
    let sources = sources().limited([(address, "1/s".parse().unwrap())].into());
    let (start, mut signed_at) = (millis_since_1970(), 0);
    for position in [None, Some(Position("7".into()))] {
        let source = sources.open(&flow, position.as_ref()).await.unwrap();
        let login: Value = line(&mut listener.accept().await.unwrap().0).await.parse().unwrap();
        signed_at = login["ms"].as_str().unwrap().parse().unwrap();
        let (signature, from) = (login["sign"].as_str().unwrap(), position.as_ref().map_or("", |it| &*it.0));
        let (key, tag) = (hmac::Key::new(hmac::HMAC_SHA256, SECRET.as_bytes()), BASE64_STANDARD.decode(signature));
        hmac::verify(&key, format!("{signed_at}GET/verify/trades/{from}").as_bytes(), &tag.unwrap()).unwrap();
        assert_eq!((&login["s"], login["from"].is_null()), (&json!(signed_at / 1000), position.is_none()));
        assert_eq!(source.secrets().unwrap().redact(signature.to_owned()), "{sign}");
    }
    assert!(
        (start + 900..=millis_since_1970()).contains(&signed_at),
        "signed {} ms after the start",
        signed_at - start
    );
}
