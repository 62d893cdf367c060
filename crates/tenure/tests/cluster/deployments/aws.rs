//! Tests of the standard AWS environment variables and of assumed roles. Mocks on loopback take the place of AWS.

use std::{
    fs,
    net::SocketAddr,
    sync::{Arc, Mutex},
};

use rustls::{ServerConfig, pki_types::PrivateKeyDer};
use serde_json::{Value, json};
use tempfile::{NamedTempFile, TempDir};
use tenure_fleet::process::{NodePlan, NodeProcess};
use tenure_testbed::{port::free_address, upstream::header};
use tokio::{
    io::{AsyncBufReadExt as _, AsyncRead, AsyncReadExt as _, AsyncWrite, AsyncWriteExt as _, BufReader},
    net::TcpListener,
};
use tokio_rustls::TlsAcceptor;

use crate::support::{
    cluster::{TIMEOUT, program, until},
    node::{Node, flow, ingest},
};

pub(super) const KEY_ID: &str = "MADEUPKEY";
pub(super) const SECRET_KEY: &str = "made-up-secret";
const NO_KEYS: [(&str, &str); 2] = [("AWS_ACCESS_KEY_ID", ""), ("AWS_SECRET_ACCESS_KEY", "")];
const ROLE: &str = "arn:aws:iam::123456789012:role/reader";

/// Returns the environment for a test node: defaults that override all AWS settings of this machine and keep requests
/// on loopback, followed by `variables`.
pub(super) fn environment<'a>(variables: &[(&'a str, &'a str)]) -> Vec<(&'a str, &'a str)> {
    let unset = "AWS_SESSION_TOKEN AWS_PROFILE AWS_REGION AWS_DEFAULT_REGION AWS_CA_BUNDLE AWS_USE_FIPS_ENDPOINT \
        AWS_USE_DUALSTACK_ENDPOINT AWS_ENDPOINT_URL_STS AWS_ENDPOINT_URL_DYNAMODB AWS_WEB_IDENTITY_TOKEN_FILE \
        AWS_CONTAINER_CREDENTIALS_RELATIVE_URI AWS_CONTAINER_CREDENTIALS_FULL_URI HTTPS_PROXY https_proxy \
        NO_PROXY no_proxy PGPASSWORD PGPASSFILE";
    let set = [
        ("AWS_ACCESS_KEY_ID", KEY_ID),
        ("AWS_SECRET_ACCESS_KEY", SECRET_KEY),
        ("AWS_CONFIG_FILE", "/dev/null"),
        ("AWS_SHARED_CREDENTIALS_FILE", "/dev/null"),
        ("AWS_EC2_METADATA_DISABLED", "true"),
        ("AWS_ENDPOINT_URL", "http://127.0.0.1:0"),
    ];
    unset.split_whitespace().map(|name| (name, "")).chain(set).chain(variables.iter().copied()).collect()
}

/// Returns a TLS acceptor for 127.0.0.1, and a file with its self-signed certificate.
pub(super) fn tls() -> (TlsAcceptor, NamedTempFile) {
    let made = rcgen::generate_simple_self_signed(["127.0.0.1".to_owned()]).unwrap();
    let file = NamedTempFile::new().unwrap();
    fs::write(&file, made.cert.pem()).unwrap();
    let key = PrivateKeyDer::Pkcs8(made.signing_key.serialize_der().into());
    let config = ServerConfig::builder_with_provider(Arc::new(tenure_system::tls::provider()));
    let config = config.with_safe_default_protocol_versions().unwrap().with_no_client_auth();
    (Arc::new(config.with_single_cert(vec![made.cert.der().clone()], key).unwrap()).into(), file)
}

/// Runs `tenure catalog check` on a catalog with the source `from`, whose rows must have the column `id`. Returns the
/// exit code and the output.
pub(super) fn check_catalog(node: &Node, from: &Value) -> (i32, String) {
    let mut template = flow(ingest(), json!({}), json!({ "seq": "/seq" }));
    template["id"] = json!("c.${id}");
    node.write("catalog.json", json!({ "catalog": "c", "from": from, "flow": template }).to_string());
    node.cli("catalog check catalog.json")
}

type Requests = Arc<Mutex<Vec<String>>>;

/// A mock of STS, of a container's credential endpoint, of DynamoDB's `Scan`, and of a proxy that forwards nothing.
struct Mock {
    address: SocketAddr,
    url: String,
    /// The requests received so far, each with its headers and body.
    requests: Requests,
}

impl Mock {
    async fn start(tls: Option<TlsAcceptor>) -> Mock {
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let address = listener.local_addr().unwrap();
        let url = format!("{}://{address}", if tls.is_some() { "https" } else { "http" });
        let requests = Requests::default();
        let seen = Arc::clone(&requests);
        tokio::spawn(async move {
            while let Ok((stream, _)) = listener.accept().await {
                let (tls, seen) = (tls.clone(), Arc::clone(&seen));
                tokio::spawn(async move {
                    match tls {
                        Some(tls) => serve(tls.accept(stream).await?, &seen).await,
                        None => serve(stream, &seen).await,
                    }
                });
            }
        });
        Mock { address, url, requests }
    }

    fn count(&self, words: &str) -> usize {
        self.requests.lock().unwrap().iter().filter(|request| request.contains(words)).count()
    }

    async fn receives(&self, words: &str) {
        until(&format!("a request with {words:?}"), TIMEOUT, || async { self.count(words) > 0 }).await;
    }
}

async fn serve(stream: impl AsyncRead + AsyncWrite + Unpin, seen: &Requests) -> std::io::Result<()> {
    let (mut stream, mut request) = (BufReader::new(stream), String::new());
    while !request.ends_with("\r\n\r\n") && stream.read_line(&mut request).await? > 0 {}
    let length = header(&request, "content-length").map_or(0, |length| length.parse().unwrap());
    (&mut stream).take(length).read_to_string(&mut request).await?;
    let action = request.split("Action=").nth(1).and_then(|rest| rest.split('&').next()).unwrap_or_default();
    let assumed = format!(
        "<{action}Response><{action}Result><Credentials><AccessKeyId>ROLEKEY</AccessKeyId>\
         <SecretAccessKey>s</SecretAccessKey><SessionToken>t</SessionToken>\
         <Expiration>2999-01-01T00:00:00Z</Expiration></Credentials></{action}Result></{action}Response>"
    );
    let (status, body) = if action.starts_with("AssumeRole") {
        (200, assumed.as_str())
    } else if request.starts_with("GET /task ") {
        (200, r#"{"AccessKeyId":"TASKKEY","SecretAccessKey":"s","Token":"t","Expiration":"2999-01-01T00:00:00Z"}"#)
    } else if request.contains("DynamoDB_20120810.Scan") {
        (200, r#"{"Items":[{"id":{"S":"a"}}]}"#)
    } else {
        (503, "")
    };
    seen.lock().unwrap().push(request);
    let response = format!("HTTP/1.1 {status} X\r\nconnection: close\r\ncontent-length: {}\r\n\r\n{body}", body.len());
    stream.write_all(response.as_bytes()).await?;
    stream.shutdown().await
}

/// A server that keeps trying to open its store in DynamoDB.
struct RetryingServer {
    _process: NodeProcess,
    plan: NodePlan,
    _dir: TempDir,
}

impl RetryingServer {
    /// Starts the server, with `parameters` appended to the store's URL. The URL names an AWS region that does not
    /// exist.
    fn start(parameters: &str, variables: &[(&str, &str)]) -> RetryingServer {
        let dir = tempfile::tempdir().unwrap();
        let plan = NodePlan {
            program: program(),
            dir: Some(dir.path().to_owned()),
            name: "n1".to_owned(),
            data: dir.path().join("data"),
            log: dir.path().join("log"),
            api: free_address(),
            peer: free_address(),
            join: Vec::new(),
            extra: vec![format!("--store=dynamodb://tenure?region=xx-test-1{parameters}"), "--session-ttl=60s".into()],
            env: environment(variables).into_iter().map(|(name, value)| (name.into(), value.into())).collect(),
        };
        RetryingServer { _process: plan.start().unwrap(), plan, _dir: dir }
    }
}

impl Drop for RetryingServer {
    fn drop(&mut self) {
        // The test harness shows this output if the test fails.
        println!("{}", self.plan.last_words(10));
    }
}

/// Checks that Tenure sends its requests through `HTTPS_PROXY`, and returns the mock proxy. A test must call this
/// before it lets Tenure choose the AWS endpoint, so that no request can reach the real AWS.
async fn proxy_in_use() -> Mock {
    let (proxy, service) = (Mock::start(None).await, Mock::start(Some(tls().0)).await);
    let _node = RetryingServer::start("", &[("AWS_ENDPOINT_URL", &service.url), ("HTTPS_PROXY", &proxy.url)]);
    proxy.receives(&format!("CONNECT {} ", service.address)).await;
    proxy
}

#[tokio::test]
async fn https_proxy_is_used_except_for_the_hosts_in_no_proxy() {
    drop(proxy_in_use().await);
    let (tls, bundle) = tls();
    let (proxy, service) = (Mock::start(None).await, Mock::start(Some(tls)).await);
    let variables = [
        ("AWS_ENDPOINT_URL", service.url.as_str()),
        ("AWS_CA_BUNDLE", bundle.path().to_str().unwrap()),
        ("HTTPS_PROXY", &proxy.url),
        ("NO_PROXY", "internal.example, 127.0.0.1"),
    ];
    let _node = RetryingServer::start("", &variables);
    service.receives("DescribeTable").await;
    assert_eq!(proxy.count(""), 0);
}

#[tokio::test]
async fn requests_for_container_credentials_or_over_plain_http_bypass_the_proxy() {
    let (tls, bundle) = tls();
    let (proxy, service, agent) = (Mock::start(None).await, Mock::start(None).await, Mock::start(Some(tls)).await);
    let task = format!("{}/task", agent.url);
    let variables = [
        ("AWS_ENDPOINT_URL", service.url.as_str()),
        ("AWS_CONTAINER_CREDENTIALS_FULL_URI", &task),
        ("AWS_CA_BUNDLE", bundle.path().to_str().unwrap()),
        ("HTTPS_PROXY", &proxy.url),
    ];
    let _node = RetryingServer::start("", &[&NO_KEYS[..], &variables].concat());
    service.receives("Credential=TASKKEY/").await;
    assert_eq!(proxy.count(""), 0);
}

#[tokio::test]
async fn environment_variables_select_the_fips_or_dual_stack_endpoint() {
    let proxy = proxy_in_use().await;
    for (variable, host) in [
        ("AWS_USE_FIPS_ENDPOINT", "dynamodb-fips.xx-test-1.amazonaws.com"),
        ("AWS_USE_DUALSTACK_ENDPOINT", "dynamodb.xx-test-1.api.aws"),
    ] {
        let _node =
            RetryingServer::start("", &[("AWS_ENDPOINT_URL", ""), ("HTTPS_PROXY", &proxy.url), (variable, "true")]);
        proxy.receives(&format!("CONNECT {host}:443 ")).await;
    }
}

#[tokio::test]
async fn aws_ca_bundle_sets_the_trusted_certificate_authorities() {
    let ((acceptor, bundle), (_, other)) = (tls(), tls());
    let service = Mock::start(Some(acceptor)).await;
    let trusting = |file: &NamedTempFile| {
        RetryingServer::start(
            "",
            &[("AWS_ENDPOINT_URL", &service.url), ("AWS_CA_BUNDLE", file.path().to_str().unwrap())],
        )
    };
    let node = trusting(&other);
    until("the certificate is rejected", TIMEOUT, || async { node.plan.last_words(50).contains("certificate") }).await;
    assert_eq!(service.count(""), 0);
    let _node = trusting(&bundle);
    service.receives("DescribeTable").await;
}

#[tokio::test]
async fn web_identity_authentication_uses_the_aws_region_of_the_store() {
    let (aws, token) = (Mock::start(None).await, NamedTempFile::new().unwrap());
    fs::write(&token, "made.up.token").unwrap();
    let variables = [
        ("AWS_ENDPOINT_URL", aws.url.as_str()),
        ("AWS_ROLE_ARN", ROLE),
        ("AWS_WEB_IDENTITY_TOKEN_FILE", token.path().to_str().unwrap()),
    ];
    let _node = RetryingServer::start("", &[&NO_KEYS[..], &variables].concat());
    aws.receives("Credential=ROLEKEY/").await;
}

#[tokio::test]
async fn the_store_assumes_the_iam_role_given_in_its_url() {
    let aws = Mock::start(None).await;
    let _node = RetryingServer::start(&format!("&role_arn={ROLE}"), &[("AWS_ENDPOINT_URL", &aws.url)]);
    aws.receives("Credential=ROLEKEY/").await;
    assert_eq!(aws.count(&format!("Credential={KEY_ID}/")), aws.count("Action=AssumeRole&"));
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_catalog_assumes_its_role_once_for_several_reads() {
    let aws = Mock::start(None).await;
    let node = Node::start_with(&environment(&[("AWS_ENDPOINT_URL", &aws.url)]), "").await;
    for _ in 0..2 {
        let from = json!({ "dynamodb": { "table": "feeds", "region": "xx-test-1", "role_arn": ROLE } });
        let (code, output) = check_catalog(&node, &from);
        assert_eq!(code, 0, "{output}");
    }
    assert_eq!(["Action=AssumeRole&", "Credential=ROLEKEY/"].map(|words| aws.count(words)), [1, 2]);
}
