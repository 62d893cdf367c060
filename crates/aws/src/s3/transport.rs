//! Sends the requests of `object_store` with limits on their time and size, and turns error responses into values.

use std::time::Duration;

use async_trait::async_trait;
use http_body_util::BodyExt as _;
use object_store::{
    ClientOptions,
    client::{HttpClient, HttpConnector, HttpError, HttpErrorKind, HttpRequest, HttpResponse, HttpService},
};
use reqwest::Client;

use super::{S3Failure, S3Limits, failure::ErrorBody};
use crate::{
    provider::Provider,
    rejection::{redact, root_cause, secrets},
};

/// The slowest upload that is waited for.
const MIN_BYTES_PER_SECOND: u64 = 64 * 1024;

#[derive(Clone, Debug)]
pub(super) struct Transport {
    pub(super) http: Client,
    pub(super) provider: Provider,
    pub(super) limits: S3Limits,
}

impl Transport {
    async fn exchange(&self, request: HttpRequest) -> Result<HttpResponse, S3Failure> {
        let (head, body) = request.into_parts();
        let (host, body) = (head.uri.authority().map_or("", |it| it.as_str()), body.collect().await);
        let body = body.map_err(S3Failure::transient)?.to_bytes();
        let failed = |error| S3Failure::transient(format_args!("{host}: {}", root_cause(&error)));
        let timeout = self.limits.timeout + Duration::from_secs(body.len() as u64 / MIN_BYTES_PER_SECOND);
        let request = self.http.request(head.method, head.uri.to_string()).headers(head.headers);
        let mut response = request.body(body).timeout(timeout).send().await.map_err(failed)?;

        let (mut body, limit) = (Vec::new(), self.limits.max_response_bytes);
        while let Some(chunk) = response.chunk().await.map_err(failed)? {
            if body.len() + chunk.len() > limit {
                return Err(S3Failure::transient(format_args!("{host}: the response is larger than {limit} bytes")));
            }
            body.extend_from_slice(&chunk);
        }
        if !response.status().is_success() {
            self.check_error(response.status().as_u16(), &body).await?;
        }
        let mut complete = HttpResponse::new(body.into());
        (*complete.status_mut(), *complete.headers_mut()) = (response.status(), std::mem::take(response.headers_mut()));
        Ok(complete)
    }

    /// Fails unless the response reports a missing object or a condition that does not hold.
    async fn check_error(&self, status: u16, body: &[u8]) -> Result<(), S3Failure> {
        let credentials = self.provider.credentials().await.map_err(S3Failure::transient)?;
        let ErrorBody { code, message } = ErrorBody::read(body);
        if ["ExpiredToken", "InvalidToken", "InvalidAccessKeyId"].contains(&code.as_str()) {
            self.provider.mark_rejected(&credentials);
        }
        S3Failure::of_response(status, &code, &redact(&message, secrets(&credentials))).map_or(Ok(()), Err)
    }
}

#[async_trait]
impl HttpService for Transport {
    async fn call(&self, request: HttpRequest) -> Result<HttpResponse, HttpError> {
        self.exchange(request).await.map_err(|failure| HttpError::new(HttpErrorKind::Unknown, failure))
    }
}

impl HttpConnector for Transport {
    fn connect(&self, _: &ClientOptions) -> object_store::Result<HttpClient> {
        Ok(HttpClient::new(self.clone()))
    }
}
