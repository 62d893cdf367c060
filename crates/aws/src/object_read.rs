//! Signs the requests with which Tenure's own HTTP client streams an object from S3.

use std::time::SystemTime;

use reqwest::Url;

use crate::{
    Credentials, Provider,
    endpoint::domain,
    signature::{Request, Scope, sha256, sign},
};

/// The region and the credentials for reading objects.
#[derive(Clone, Debug)]
pub struct ObjectReader {
    /// The bucket's region.
    pub region: String,
    /// The keys, or `None` for the credentials of this process.
    pub keys: Option<Credentials>,
}

/// The reason why a request cannot be signed.
#[derive(Debug, thiserror::Error)]
#[error("cannot sign the request to S3: {0}")]
pub struct NotSigned(String);

impl ObjectReader {
    /// Returns the headers that authenticate a GET request for `url`, whose path must be percent-encoded.
    ///
    /// # Errors
    /// Fails if the URL is invalid, or if there are no keys and the process has no credentials.
    pub async fn headers(&self, url: &str) -> Result<Vec<(&'static str, String)>, NotSigned> {
        let failed = |why: &dyn std::fmt::Display| NotSigned(why.to_string());
        let credentials = match &self.keys {
            Some(keys) => keys.clone(),
            None => {
                let provider = tokio::task::spawn_blocking(Provider::shared).await.map_err(|error| failed(&error))?;
                provider.or_region(&self.region).credentials().await.map_err(|error| failed(&error))?
            }
        };
        let parsed = Url::parse(url).map_err(|error| failed(&error))?;
        // The parsed URL omits a default port, but the `Host` header has any port that was written.
        let host = url.split(['/', '?']).nth(2).and_then(|server| server.rsplit('@').next()).unwrap_or_default();
        let content = ("x-amz-content-sha256", sha256(b""));
        let (path, query) = (parsed.path(), parsed.query().unwrap_or_default());
        let request =
            Request { method: "GET", path, query, headers: &[("host", host), (content.0, &content.1)], body: b"" };
        let mut headers =
            sign(&request, &Scope { time: SystemTime::now(), region: &self.region, service: "s3" }, &credentials);
        headers.push(content);
        Ok(headers)
    }
}

/// Returns the URL of a bucket on AWS.
pub fn bucket_url(bucket: &str, region: &str) -> String {
    bucket_url_at(&format!("s3.{region}.{}", domain(region, false)), bucket)
}

pub(crate) fn bucket_url_at(host: &str, bucket: &str) -> String {
    // The certificate of S3 covers only one further label, so a name with dots must go into the path.
    let is_label = bucket.bytes().all(|b| b.is_ascii_lowercase() || b.is_ascii_digit() || b == b'-');
    if is_label { format!("https://{bucket}.{host}") } else { format!("https://{host}/{bucket}") }
}
