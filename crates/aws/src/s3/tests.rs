use object_store::{ObjectStore as _, ObjectStoreExt as _, path::Path};

use super::*;
use crate::mock::{Mock, assumed, client, environment};

const KEYS: [(&str, &str); 3] =
    [("AWS_ACCESS_KEY_ID", "AKID"), ("AWS_SECRET_ACCESS_KEY", "SECRET"), ("AWS_SESSION_TOKEN", "TOKEN")];

fn settings() -> S3Settings<'static> {
    let limits = S3Limits { timeout: Duration::from_secs(60), max_response_bytes: 1000 };
    let (region, endpoint, keys, role_arn, external_id, encryption) = Default::default();
    S3Settings { bucket: "lake", region, endpoint, keys, role_arn, external_id, encryption, has_checksum: true, limits }
}

async fn put(mock: &Mock, settings: S3Settings<'_>) -> S3Failure {
    let bucket = S3Bucket::new(Provider::new(environment(&mock.url, &KEYS), client()), settings).unwrap();
    S3Failure::of(&bucket.client.put(&Path::parse("a b/c=?#%").unwrap(), "abc".into()).await.unwrap_err())
}

#[test]
fn the_url_of_a_bucket_depends_on_its_name_region_and_endpoint() {
    let provider = Provider::new(environment("", &[("AWS_ENDPOINT_URL", "")]), client());
    for (name, region, endpoint, expected) in [
        ("lake", Some("eu-west-1"), None, "https://lake.s3.eu-west-1.amazonaws.com/"),
        ("my.lake", Some("cn-north-1"), None, "https://s3.cn-north-1.amazonaws.com.cn/my.lake"),
        ("lake", None, Some("http://127.0.0.1:9000/"), "http://127.0.0.1:9000/lake"),
    ] {
        assert_eq!(bucket_endpoint(&provider, name, region, endpoint).unwrap().url.as_str(), expected);
    }
}

#[tokio::test]
async fn an_upload_has_an_encoded_key_and_a_checksum() {
    let mock = Mock::start(|_| (503, String::new())).await;
    assert_eq!(put(&mock, settings()).await, S3Failure::transient("status 503; retrying"));
    let [call] = &mock.calls()[..] else { panic!("{:?}", mock.calls()) };
    assert_eq!(call.line, "PUT /lake/a%20b/c%3D%3F%23%25");
    assert_eq!(call.header("x-amz-checksum-sha256"), "ungWv48Bz+pBQUDeXa4iI7ADYaOWF3qctBD/YfIAFa0=");
}

#[tokio::test]
async fn an_upload_requests_the_configured_encryption() {
    for (encryption, expected) in [
        (None, ["", ""]),
        (Some(ServerSideEncryption::Aes256), ["AES256", ""]),
        (Some(ServerSideEncryption::Kms("alias/lake")), ["aws:kms", "alias/lake"]),
    ] {
        let mock = Mock::start(|_| (503, String::new())).await;
        put(&mock, S3Settings { encryption, ..settings() }).await;
        let (calls, headers) = (mock.calls(), ["", "-aws-kms-key-id"]);
        assert_eq!(headers.map(|end| calls[0].header(&format!("x-amz-server-side-encryption{end}"))), expected);
    }
}

#[tokio::test]
async fn a_role_is_assumed_with_the_keys_of_the_bucket() {
    let issued = assumed("AssumeRole", "ROLE", 2099);
    let mock = Mock::start(move |call| (if call.line == "POST /" { 200 } else { 503 }, issued.clone())).await;
    let (keys, role_arn) = (Some(Credentials::from_keys("OWN", "S", None)), Some("arn:aws:iam::1:role/writer"));
    put(&mock, S3Settings { keys, role_arn, external_id: Some("acme"), ..settings() }).await;
    let [sts, upload] = &mock.calls()[..] else { panic!("{:?}", mock.calls()) };
    assert!(sts.header("authorization").contains("Credential=OWN/") && sts.has("ExternalId=acme"));
    assert!(upload.header("authorization").contains("Credential=ROLE/"));
}

#[tokio::test]
async fn an_error_response_is_explained_without_the_credentials_that_it_quotes() {
    let body = "<Error><Code>SignatureDoesNotMatch</Code><Message>got TOKEN.</Message></Error>";
    let failure = put(&Mock::start(move |_| (403, body.into())).await, settings()).await;
    let expected = "status 403 SignatureDoesNotMatch: got (hidden); check the access key and the secret key";
    assert_eq!((failure.is_transient, failure.to_string().as_str()), (false, expected));
}

#[tokio::test]
async fn an_oversized_response_is_refused() {
    let failure = put(&Mock::start(|_| (200, "x".repeat(1001))).await, settings()).await;
    assert!(failure.to_string().ends_with("the response is larger than 1000 bytes"), "{failure}");
}

#[tokio::test]
async fn an_object_whose_name_breaks_a_listing_is_named() {
    let listing = "<ListBucketResult><CommonPrefixes><Prefix>trades//</Prefix></CommonPrefixes></ListBucketResult>";
    let mock = Mock::start(move |_| (200, listing.into())).await;
    let bucket = S3Bucket::new(Provider::new(environment(&mock.url, &KEYS), client()), settings()).unwrap();
    let failure = S3Failure::of(&bucket.client.list_with_delimiter(None).await.unwrap_err());
    assert!(!failure.is_transient && failure.to_string().contains("trades//"), "{failure}");
}
