use std::sync::Arc;

use aws_smithy_runtime_api::client::{
    http::{HttpConnector, HttpConnectorFuture, SharedHttpConnector, http_client_fn},
    orchestrator::HttpRequest,
    result::ConnectorError,
};
use parking_lot::Mutex;
use tempfile::NamedTempFile;

use super::*;
use crate::{
    client::for_library,
    mock::{Call, Mock, assumed, client, environment, refused},
};

const ISSUED: &str = r#"{"Code":"Success","AccessKeyId":"AKID","SecretAccessKey":"SECRET","Token":"TOKEN",
    "Expiration":"2099-01-01T00:00:00Z"}"#;
const REGION: (&str, &str) = ("AWS_REGION", "eu-west-1");
const ROLE: (&str, &str) = ("AWS_ROLE_ARN", "arn:aws:iam::1:role/tenure");
/// Only for a test whose metadata service is a mock, or whose HTTP client opens no connection.
const ENABLE_METADATA: (&str, &str) = ("AWS_EC2_METADATA_DISABLED", "");

/// Returns the key ID that the chain finds.
async fn found(mock: &str, variables: &[(&str, &str)]) -> Result<String, String> {
    let found = search(&environment(mock, &[&[REGION], variables].concat()), for_library(client())).await;
    found.map(|found| found.access_key_id().to_owned()).map_err(|error| error.0)
}

fn file(content: &str) -> NamedTempFile {
    let file = NamedTempFile::new().unwrap();
    fs::write(&file, content).unwrap();
    file
}

fn path(file: &NamedTempFile) -> &str {
    file.path().to_str().unwrap()
}

/// An HTTP client that records the URL of each request, and opens no connection.
#[derive(Clone, Debug, Default)]
struct Recorder(Arc<Mutex<Vec<String>>>);

impl HttpConnector for Recorder {
    fn call(&self, request: HttpRequest) -> HttpConnectorFuture {
        self.0.lock().push(request.uri().to_owned());
        HttpConnectorFuture::ready(Err(ConnectorError::other("not sent".into(), None)))
    }
}

/// Returns the URLs that the chain would request.
async fn requested(variables: &[(&str, &str)]) -> Vec<String> {
    let recorder = Recorder::default();
    let connector = SharedHttpConnector::new(recorder.clone());
    let environment = environment("", &[&[REGION], variables].concat());
    search(&environment, http_client_fn(move |_, _| connector.clone())).await.unwrap_err();
    recorder.0.lock().clone()
}

/// Mocks the metadata service of an instance with a role. Like version 2 of the real service, it requires a session
/// token.
async fn instance(has_role: bool) -> Mock {
    let respond = move |call: &Call| {
        let has_token = call.header("x-aws-ec2-metadata-token") == "T";
        match call.line.as_str() {
            "PUT /latest/api/token" => (200, "T".into()),
            _ if !has_role => (404, String::new()),
            "GET /latest/meta-data/iam/security-credentials/" if has_token => (200, "worker".into()),
            "GET /latest/meta-data/iam/security-credentials/worker" if has_token => (200, ISSUED.into()),
            _ => (403, String::new()),
        }
    };
    Mock::start(respond).await
}

#[tokio::test]
async fn credentials_come_from_the_first_source_that_is_configured() {
    let (profile, token) = (file("[default]\naws_access_key_id = FILE\naws_secret_access_key = S\n"), file("a.b"));
    let sts = Mock::start(|_| (200, assumed("AssumeRoleWithWebIdentity", "POD", 2099))).await;
    let (container, instance) = (Mock::start(|_| (200, ISSUED.replace("AKID", "TASK"))).await, instance(true).await);
    let sources: [(&str, &[(&str, &str)]); 5] = [
        ("VARIABLE", &[("AWS_ACCESS_KEY_ID", "VARIABLE"), ("AWS_SECRET_ACCESS_KEY", "S")]),
        ("FILE", &[("AWS_SHARED_CREDENTIALS_FILE", path(&profile))]),
        ("POD", &[("AWS_WEB_IDENTITY_TOKEN_FILE", path(&token)), ROLE]),
        ("TASK", &[("AWS_CONTAINER_CREDENTIALS_FULL_URI", &container.url)]),
        ("AKID", &[("AWS_EC2_METADATA_SERVICE_ENDPOINT", &instance.url), ENABLE_METADATA]),
    ];
    for (first, (expected, _)) in sources.iter().enumerate() {
        // The variables of the earlier sources are empty, as a template for a deployment often leaves them.
        let variables = sources.iter().enumerate().flat_map(|(at, (_, variables))| {
            variables.iter().map(move |(name, value)| (*name, if at < first { "" } else { *value }))
        });
        assert_eq!(found(&sts.url, &Vec::from_iter(variables)).await.as_deref(), Ok(*expected));
    }
}

#[tokio::test]
async fn an_incomplete_source_is_an_error_although_a_later_source_has_credentials() {
    let container = Mock::start(|_| (200, ISSUED.into())).await;
    let (half, broken) = (file("[default]\naws_access_key_id = F\n"), file("[default]\nSECRET\n"));
    let below_file = format!("{}/keys", path(&half));
    let orphan = file("[default]\nrole_arn = arn:aws:iam::1:role/a\nsource_profile = typo\n");
    let sso = file("[default]\nsso_session = us\n[sso-session us]\nsso_region = us-east-1\nsso_start_url = x\n");
    for (variables, why) in [
        (&[("AWS_ACCESS_KEY_ID", "V")][..], "AWS_ACCESS_KEY_ID is set, but AWS_SECRET_ACCESS_KEY is not"),
        (&[("AWS_SECRET_ACCESS_KEY", "SECRET")], "AWS_SECRET_ACCESS_KEY is set, but AWS_ACCESS_KEY_ID is not"),
        (&[("AWS_PROFILE", "gone")], "AWS_PROFILE names the profile gone"),
        (&[("AWS_SHARED_CREDENTIALS_FILE", path(&half))], "missing aws_secret_access_key"),
        (&[("AWS_SHARED_CREDENTIALS_FILE", path(&broken))], &format!("{} on line 2", path(&broken))),
        (&[("AWS_SHARED_CREDENTIALS_FILE", &below_file)], &format!("cannot read {below_file}")),
        (&[("AWS_SHARED_CREDENTIALS_FILE", "~/."), ("HOME", "/")], "Is a directory"),
        (&[("AWS_CONFIG_FILE", path(&orphan))], "the source_profile typo, which does not exist"),
        (&[("AWS_CONFIG_FILE", path(&sso))], "no sso_account_id"),
        (&[("AWS_WEB_IDENTITY_TOKEN_FILE", "/no/token")], "is set, but AWS_ROLE_ARN is not"),
        (&[("AWS_WEB_IDENTITY_TOKEN_FILE", "/no/token"), ROLE], "cannot read /no/token"),
    ] {
        let variables = [variables, &[("AWS_CONTAINER_CREDENTIALS_FULL_URI", &container.url)]].concat();
        let error = found("", &variables).await.unwrap_err();
        println!("{error}");
        assert!(error.contains(why) && !error.replace("_SECRET_", "").contains("SECRET"), "{error}");
    }
    assert_eq!(container.calls().len(), 0);
}

#[tokio::test]
async fn the_endpoint_mode_selects_the_address_of_the_instance_metadata_service() {
    let mode = |mode| [ENABLE_METADATA, ("AWS_EC2_METADATA_SERVICE_ENDPOINT_MODE", mode)];
    assert_eq!(requested(&mode("IPv6")).await, ["http://[fd00:ec2::254]/latest/api/token"]);
    assert_eq!(requested(&mode("")).await, ["http://169.254.169.254/latest/api/token"]);
    assert_eq!(requested(&mode("IPv6")[1..]).await, [""; 0], "the service is disabled");
}

#[tokio::test]
async fn container_credentials_are_requested_over_plain_http_only_from_this_machine() {
    let relative = requested(&[("AWS_CONTAINER_CREDENTIALS_RELATIVE_URI", "/v2/task")]).await;
    assert_eq!(relative, ["http://169.254.170.2/v2/task"]);
    assert_eq!(requested(&[("AWS_CONTAINER_CREDENTIALS_FULL_URI", "http://192.0.2.1/role")]).await, [""; 0]);
}

#[tokio::test]
async fn container_credentials_are_requested_with_the_configured_authorization_token() {
    let (mock, file) = (Mock::start(|_| (200, ISSUED.into())).await, file("POD\n"));
    for token in
        [("AWS_CONTAINER_AUTHORIZATION_TOKEN", "PLAIN"), ("AWS_CONTAINER_AUTHORIZATION_TOKEN_FILE", path(&file))]
    {
        found("", &[("AWS_CONTAINER_CREDENTIALS_FULL_URI", &mock.url), token]).await.unwrap();
    }
    assert_eq!(Vec::from_iter(mock.calls().iter().map(|call| call.header("authorization"))), ["PLAIN", "POD"]);
}

#[tokio::test]
async fn a_rejected_web_identity_is_reported_without_its_token() {
    let (sts, token) = (Mock::start(|_| (400, refused("InvalidIdentityToken", "a.b is bad"))).await, file("a.b"));
    let error = found(&sts.url, &[("AWS_WEB_IDENTITY_TOKEN_FILE", path(&token)), ROLE]).await.unwrap_err();
    println!("{error}");
    assert!(error.contains("InvalidIdentityToken") && error.contains("(hidden) is bad"), "{error}");
    let [call] = &sts.calls()[..] else { panic!("{:?}", sts.calls()) };
    assert!(call.has("WebIdentityToken=a.b") && call.has("RoleSessionName=tenure"), "{call:?}");
}

#[tokio::test]
async fn the_endpoint_of_sts_depends_on_the_variables_but_not_on_the_profile() {
    let (token, profile) =
        (file("a.b"), file("[default]\nendpoint_url = http://127.0.0.1:0\nuse_fips_endpoint = true\n"));
    let common = [("AWS_WEB_IDENTITY_TOKEN_FILE", path(&token)), ROLE, ("AWS_CONFIG_FILE", path(&profile))];
    let (standard, fips) = (("AWS_ENDPOINT_URL", ""), ("AWS_USE_FIPS_ENDPOINT", "true"));
    for (variables, expected) in [
        (&[standard][..], "https://sts.eu-west-1.amazonaws.com/"),
        (&[standard, fips], "https://sts-fips.eu-west-1.amazonaws.com/"),
        (&[("AWS_ENDPOINT_URL_STS", "http://127.0.0.1:81"), fips], "http://127.0.0.1:81/"),
    ] {
        assert_eq!(requested(&[&common[..], variables].concat()).await, [expected]);
    }
}

#[tokio::test]
async fn if_no_credentials_are_found_the_error_lists_the_sources_and_the_remedy() {
    let mock = instance(false).await;
    for (url, why) in [(mock.url.as_str(), "404"), ("http://127.0.0.1:0", "http://127.0.0.1:0: ")] {
        let error = found("", &[("AWS_EC2_METADATA_SERVICE_ENDPOINT", url), ENABLE_METADATA]).await.unwrap_err();
        println!("{error}");
        for part in ["set AWS_ACCESS_KEY_ID", "Profile", "WebIdentityToken", "EcsContainer", "hop limit", why] {
            assert!(error.contains(part) && !error.contains('\n'), "{part:?} is missing in {error}");
        }
    }
}

#[tokio::test]
async fn a_failure_of_the_container_credentials_endpoint_is_reported_without_secrets() {
    let mock = Mock::start(|_| (403, "SECRET".into())).await;
    for (url, why) in [(mock.url.as_str(), "403"), ("http://127.0.0.1:0", "http://127.0.0.1:0: ")] {
        let error = found("", &[("AWS_CONTAINER_CREDENTIALS_FULL_URI", &format!("{url}/SECRET"))]).await.unwrap_err();
        println!("{error}");
        assert!(error.contains(why) && error.contains("IAM role") && !error.contains("SECRET"), "{error}");
    }
}

#[tokio::test]
async fn a_profile_can_get_its_credentials_from_a_program() {
    let program = file(
        r#"[default]
credential_process = echo '{"Version":1,"AccessKeyId":"P","SecretAccessKey":"S"}'"#,
    );
    assert_eq!(found("", &[("AWS_CONFIG_FILE", path(&program))]).await.as_deref(), Ok("P"));
    let locked = file("[default]\ncredential_process = echo locked >&2 && false");
    let error = found("", &[("AWS_CONFIG_FILE", path(&locked))]).await.unwrap_err();
    assert!(error.contains("locked") && error.contains("check the profile"), "{error}");
}

#[tokio::test]
async fn a_profile_can_assume_a_role_with_the_keys_of_another_profile() {
    let sts = Mock::start(|_| (200, assumed("AssumeRole", "R", 2099))).await;
    let config = file(
        "[profile base]\naws_access_key_id = BASE\naws_secret_access_key = S\n\
         [profile writer]\nrole_arn = arn:aws:iam::1:role/writer\nsource_profile = base\nexternal_id = acme",
    );
    let variables = [("AWS_CONFIG_FILE", path(&config)), ("AWS_PROFILE", "writer")];
    assert_eq!(found(&sts.url, &variables).await.as_deref(), Ok("R"));
    let call = &sts.calls()[0];
    assert!(call.header("authorization").contains("Credential=BASE/") && call.has("ExternalId=acme"), "{call:?}");
}
