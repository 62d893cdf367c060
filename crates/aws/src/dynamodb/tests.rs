use serde_json::json;
use time::{OffsetDateTime, format_description::well_known::Rfc3339};
use tokio::net::TcpListener;

use super::*;
use crate::{
    mock::{Call, Mock, client, environment},
    signature::{Request, Scope, sign},
};

const TIMEOUT: Duration = Duration::from_secs(20);
const KEYS: [(&str, &str); 4] = [
    ("AWS_REGION", "eu-west-1"),
    ("AWS_ACCESS_KEY_ID", "AKID"),
    ("AWS_SECRET_ACCESS_KEY", "SECRET"),
    ("AWS_SESSION_TOKEN", "TOKEN"),
];

fn dynamodb(url: &str) -> DynamoDb {
    DynamoDb::new(Provider::new(environment(url, &KEYS), client()), None, None).unwrap()
}

async fn error_for(status: u16, body: Value) -> Error {
    let mock = Mock::start(move |_| (status, body.to_string())).await;
    dynamodb(&mock.url).call("PutItem", &json!({}), TIMEOUT).await.unwrap_err()
}

#[tokio::test]
async fn the_signature_matches_the_request_that_is_actually_sent() {
    let mock = Mock::start(|_| (200, r#"{"Count":0}"#.into())).await;
    let response = dynamodb(&mock.url).call("Query", &json!({ "TableName": "t" }), TIMEOUT).await.unwrap();
    assert_eq!(response, json!({ "Count": 0 }));
    let [call]: [Call; 1] = mock.calls().try_into().unwrap();
    assert_eq!((call.line.as_str(), &call.body[..]), ("POST /", &br#"{"TableName":"t"}"#[..]));
    assert_eq!(call.header("x-amz-target"), "DynamoDB_20120810.Query");
    assert_eq!(call.header("x-amz-security-token"), "TOKEN");
    // Recompute the signature from the request that the mock received.
    let names = ["content-type", "host", "x-amz-target"];
    let headers = names.map(|name| (name, call.header(name)));
    let request = Request { method: "POST", url: "/", headers: &headers, body: &call.body };
    let date = call.header("x-amz-date");
    let (day, time) = date.split_once('T').unwrap();
    let iso = format!("{}-{}-{}T{}:{}:{}", &day[..4], &day[4..6], &day[6..], &time[..2], &time[2..4], &time[4..]);
    let time = OffsetDateTime::parse(&iso, &Rfc3339).unwrap().into();
    let scope = Scope { time, region: "eu-west-1", service: "dynamodb" };
    let again =
        sign(&request, &scope, Default::default(), &Credentials::from_keys("AKID", "SECRET", Some("TOKEN".into())))
            .unwrap();
    assert_eq!(again.headers().find(|(name, _)| *name == "authorization").unwrap().1, call.header("authorization"));
}

#[tokio::test]
async fn a_dynamodb_error_is_classified_by_its_exception_type() {
    let named = |name: &str| json!({ "__type": format!("com.amazonaws.dynamodb.v20120810#{name}"), "message": "m" });
    for (name, why) in [
        ("ConditionalCheckFailedException", AwsRejectionKind::Condition),
        ("TransactionConflictException", AwsRejectionKind::Conflict),
        ("TransactionInProgressException", AwsRejectionKind::Conflict),
        ("ProvisionedThroughputExceededException", AwsRejectionKind::Throttled),
        ("ThrottlingException", AwsRejectionKind::Throttled),
        ("ResourceNotFoundException", AwsRejectionKind::NotFound),
        ("ExpiredTokenException", AwsRejectionKind::Credentials),
        ("AccessDeniedException", AwsRejectionKind::Other),
    ] {
        let expected = AwsRejection { kind: why, code: name.to_owned(), message: "m".to_owned() };
        assert_eq!(error_for(400, named(name)).await, Error::Rejected(expected));
    }
    let reasons = ["None", "ConditionalCheckFailed", "TransactionConflict"].map(|code| json!({ "Code": code }));
    let mut cancelled = named("TransactionCanceledException");
    cancelled["CancellationReasons"] = json!(reasons);
    let Error::Rejected(rejection) = error_for(400, cancelled).await else { panic!("expected a rejection") };
    assert_eq!(
        rejection.kind,
        AwsRejectionKind::Cancelled(vec![None, Some(AwsRejectionKind::Condition), Some(AwsRejectionKind::Conflict)])
    );
}

#[tokio::test]
async fn a_signature_error_is_shown_with_the_session_token_redacted() {
    let clock = "Signature expired: 20300101T000000Z is now earlier than 20300101T001000Z (20300101T001500Z - 5 min.)";
    let kind = "com.amazon.coral.service#InvalidSignatureException";
    let error = error_for(400, json!({ "__type": kind, "message": clock })).await.to_string();
    assert_eq!(error, format!("DynamoDB rejected the request: InvalidSignatureException: {clock}"));
    let canonical = "The Canonical String should have been 'x-amz-security-token:TOKEN'";
    let error = error_for(400, json!({ "__type": kind, "message": canonical })).await.to_string();
    assert!(error.ends_with("'x-amz-security-token:(hidden)'"), "{error}");
}

#[tokio::test]
async fn an_error_shows_whether_the_request_may_have_been_sent() {
    let parameters = json!({});
    let closed = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let url = format!("http://{}", closed.local_addr().unwrap());
    let open = dynamodb(&url);
    let silent = open.call("PutItem", &parameters, Duration::from_millis(50)).await;
    assert!(matches!(silent, Err(Error::TimedOut { maybe_sent: true, .. })), "{silent:?}");
    drop(closed);
    let unreachable = dynamodb(&url).call("PutItem", &parameters, TIMEOUT).await;
    assert!(matches!(unreachable, Err(Error::NotSent(_))), "{unreachable:?}");

    let disabled = environment(&url, &KEYS[..1]);
    let nobody = DynamoDb::new(Provider::new(disabled, client()), None, None).unwrap();
    let unsigned = nobody.call("PutItem", &parameters, TIMEOUT).await;
    assert!(matches!(&unsigned, Err(Error::NotSent(why)) if why.contains("no AWS credentials")), "{unsigned:?}");

    let broken = error_for(500, json!({ "__type": "x#InternalServerError", "message": "m" })).await;
    assert!(matches!(&broken, Error::NoResponse(why) if why.contains("InternalServerError")), "{broken:?}");
    let strange = error_for(502, json!("a proxy's page")).await;
    assert!(matches!(strange, Error::NoResponse(_)), "{strange:?}");
}
