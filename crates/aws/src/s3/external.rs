//! The client for another party's bucket. It uses neither this process's credentials nor its settings for AWS.

use std::sync::Arc;

use async_trait::async_trait;
use futures_util::future::BoxFuture;
use object_store::{
    ClientOptions, RetryConfig, StaticCredentialProvider,
    aws::{AmazonS3, AmazonS3Builder},
    client::{HttpClient, HttpConnector, HttpError, HttpRequest, HttpResponse, HttpService},
};

use super::{S3Failure, failure::ErrorBody, for_object_store};
use crate::Credentials;

/// Maximum number of retries of one request, so that one failed part does not end a long upload.
const MAX_RETRIES: usize = 3;

/// Sends one request. The client retries it after an error of the kind `Request`.
pub type SendRequest = Arc<dyn Fn(HttpRequest) -> BoxFuture<'static, Result<HttpResponse, HttpError>> + Send + Sync>;

#[derive(Clone)]
struct CallersTransport(SendRequest);

/// Returns a client for the objects below `url`.
///
/// # Errors
/// Fails if the URL is invalid.
pub fn client(url: &str, region: &str, keys: Credentials, send: SendRequest) -> object_store::Result<AmazonS3> {
    AmazonS3Builder::new()
        // With this style, the library does not add the bucket's name, which the URL already has.
        .with_virtual_hosted_style_request(true)
        .with_bucket_name("bucket")
        .with_endpoint(url.trim_end_matches('/'))
        .with_region(region)
        .with_credentials(Arc::new(StaticCredentialProvider::new(for_object_store(&keys))))
        .with_http_connector(CallersTransport(send))
        .with_retry(RetryConfig { max_retries: MAX_RETRIES, ..RetryConfig::default() })
        .build()
}

/// Returns the code in an error response, such as `AccessDenied`, and whether a retry may succeed. The rest of the body
/// can repeat the keys.
pub fn error_code(status: u16, body: &[u8]) -> (String, bool) {
    let code = ErrorBody::read(body).code;
    let is_name = code.len() <= 50 && code.bytes().all(|byte| byte.is_ascii_alphabetic());
    let code = if is_name { code } else { String::new() };
    let is_transient = match code.as_str() {
        // Nothing renews another party's keys.
        "ExpiredToken" => false,
        // The response to the request that completed the upload may have been lost.
        "NoSuchUpload" => true,
        _ => S3Failure::of_response(status, &code, "").is_some_and(|it| it.is_transient),
    };
    (code, is_transient)
}

impl std::fmt::Debug for CallersTransport {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str("CallersTransport")
    }
}

#[async_trait]
impl HttpService for CallersTransport {
    async fn call(&self, request: HttpRequest) -> Result<HttpResponse, HttpError> {
        (self.0)(request).await
    }
}

impl HttpConnector for CallersTransport {
    fn connect(&self, _: &ClientOptions) -> object_store::Result<HttpClient> {
        Ok(HttpClient::new(self.clone()))
    }
}
