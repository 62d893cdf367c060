//! The format of requests to the Security Token Service, and of its responses.

use std::time::Duration;

use reqwest::RequestBuilder;

use super::{FoundCredentials, date, send_request};
use crate::{credentials::Credentials, endpoint::Endpoint, environment::Environment, signature::query};

const TIMEOUT: Duration = Duration::from_secs(5);
pub(crate) const CONTENT_TYPE: (&str, &str) = ("content-type", "application/x-www-form-urlencoded");

pub(crate) fn endpoint(environment: &Environment) -> Result<Endpoint, String> {
    Endpoint::new(environment, "sts", None, None).map_err(|error| error.to_string())
}

/// Builds the form body of a request to assume a role. Tokens go in the body, because URLs are more likely to be
/// logged.
pub(crate) fn form(environment: &Environment, action: &str, role: &str, extra: &[(&str, &str)]) -> String {
    let session = environment.get("AWS_ROLE_SESSION_NAME").unwrap_or_else(|| "tenure".to_owned());
    let common = [("Action", action), ("Version", "2011-06-15"), ("RoleArn", role), ("RoleSessionName", &session)];
    query(&[&common[..], extra].concat())
}

/// Sends a request to assume a role. The error may quote secrets from the request, which the caller must redact.
pub(crate) async fn send(request: RequestBuilder, endpoint: &Endpoint) -> Result<FoundCredentials, String> {
    let host = &endpoint.host;
    let (status, text) = send_request(request, TIMEOUT).await.map_err(|why| format!("{host}: {why}"))?;
    if !status.is_success() {
        let [code, message] = ["Code", "Message"].map(|name| element(&text, name).unwrap_or_default());
        return Err(format!("{host} responded with {status}: {code}: {message}"));
    }
    let read = |name| element(&text, name).ok_or_else(|| format!("the response from {host} has no {name}"));
    let credentials = Credentials::new(read("AccessKeyId")?, read("SecretAccessKey")?, Some(read("SessionToken")?));
    Ok(FoundCredentials { credentials, expires_at: Some(date(&read("Expiration")?)?) })
}

/// Returns the text of the first XML element called `name`. The responses of STS and the errors of S3 are simple XML
/// without attributes or CDATA sections.
pub(crate) fn element(xml: &str, name: &str) -> Option<String> {
    let (_, rest) = xml.split_once(&format!("<{name}>"))?;
    let (text, _) = rest.split_once(&format!("</{name}>"))?;
    let entities = [("&lt;", "<"), ("&gt;", ">"), ("&quot;", "\""), ("&apos;", "'"), ("&#39;", "'"), ("&amp;", "&")];
    Some(entities.iter().fold(text.trim().to_owned(), |text, (written, mark)| text.replace(written, mark)))
}
