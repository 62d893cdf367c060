//! Signs requests with AWS Signature Version 4, through `aws-sigv4`.

use std::time::{Duration, SystemTime};

use aws_credential_types::Credentials;
use aws_sigv4::{
    http_request::{self, SignableBody, SignableRequest, SignatureLocation, SigningInstructions, SigningSettings},
    sign::v4::SigningParams,
};
use aws_smithy_http::query::fmt_string;

/// How long a signed URL can be used to log in. Connections that are already open stay open after it expires.
const LOGIN_TTL: Duration = Duration::from_secs(15 * 60);

/// The reason why a request cannot be signed.
#[derive(Debug, thiserror::Error)]
#[error("cannot sign the request to AWS: {0}")]
pub struct NotSigned(pub(crate) String);

/// The parts of an HTTP request that are signed, exactly as they are sent.
pub(crate) struct Request<'a> {
    pub(crate) method: &'a str,
    pub(crate) url: &'a str,
    /// Without a `host` header, the URL's host is signed.
    pub(crate) headers: &'a [(&'a str, &'a str)],
    pub(crate) body: &'a [u8],
}

/// The scope of a signature. A signature is valid for a few minutes, in one region and for one service.
pub(crate) struct Scope<'a> {
    pub(crate) time: SystemTime,
    pub(crate) region: &'a str,
    pub(crate) service: &'a str,
}

/// Returns the headers or the query parameters that authenticate a request.
pub(crate) fn sign(
    request: &Request<'_>,
    scope: &Scope<'_>,
    settings: SigningSettings,
    credentials: &Credentials,
) -> Result<SigningInstructions, NotSigned> {
    let failed = |error: http_request::SigningError| NotSigned(crate::rejection::deepest_cause(&error));
    let identity = credentials.clone().into();
    let params = SigningParams::builder().identity(&identity).settings(settings);
    let params = params.time(scope.time).region(scope.region).name(scope.service).build();
    let params = params.expect("every parameter is set").into();
    let Request { method, url, headers, body } = *request;
    let request = SignableRequest::new(method, url, headers.iter().copied(), SignableBody::Bytes(body));
    Ok(http_request::sign(request.map_err(failed)?, &params).map_err(failed)?.into_parts().0)
}

/// Returns a signed `GET` request in the form `host/?query`, which RDS and MSK accept as a login.
pub(crate) fn login(
    host: &str,
    parameters: &[(&str, &str)],
    scope: &Scope<'_>,
    credentials: &Credentials,
) -> Result<String, NotSigned> {
    let pair = |name: &str, value: &str| format!("{name}={}", fmt_string(value));
    let own = Vec::from_iter(parameters.iter().map(|(name, value)| pair(name, value))).join("&");
    let mut settings = SigningSettings::default();
    (settings.signature_location, settings.expires_in) = (SignatureLocation::QueryParams, Some(LOGIN_TTL));
    // The host is signed as a header, so it does not have to be valid in a URL.
    let request = Request { method: "GET", url: &format!("/?{own}"), headers: &[("host", host)], body: b"" };
    let signed = sign(&request, scope, settings, credentials)?;
    let added = Vec::from_iter(signed.params().iter().map(|(name, value)| pair(name, value))).join("&");
    Ok(format!("{host}/?{own}&{added}"))
}
