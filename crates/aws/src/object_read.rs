//! Signs the requests with which Tenure's own HTTP client streams an object from S3.

use std::time::SystemTime;

use aws_sigv4::http_request::{PayloadChecksumKind, PercentEncodingMode, SigningSettings, UriPathNormalizationMode};

use crate::{
    Credentials, Provider,
    endpoint::domain,
    signature::{NotSigned, Request, Scope, sign},
};

/// The region and the credentials for reading objects.
#[derive(Clone, Debug)]
pub struct ObjectReader {
    /// The bucket's region.
    pub region: String,
    /// The keys, or `None` for the credentials of this process.
    pub keys: Option<Credentials>,
}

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
        let scope = Scope { time: SystemTime::now(), region: &self.region, service: "s3" };
        signed_headers(url, &scope, &credentials)
    }
}

fn signed_headers(url: &str, scope: &Scope<'_>, keys: &Credentials) -> Result<Vec<(&'static str, String)>, NotSigned> {
    // The library omits a default port, but the `Host` header has any port that was written.
    let host = url.split(['/', '?']).nth(2).and_then(|server| server.rsplit('@').next()).unwrap_or_default();
    // Unlike other services, S3 signs the path exactly as it is sent.
    let mut settings = SigningSettings::default();
    settings.percent_encoding_mode = PercentEncodingMode::Single;
    settings.uri_path_normalization_mode = UriPathNormalizationMode::Disabled;
    settings.payload_checksum_kind = PayloadChecksumKind::XAmzSha256;
    let request = Request { method: "GET", url, headers: &[("host", host)], body: b"" };
    let (headers, _) = sign(&request, scope, settings, keys)?.into_parts();
    Ok(headers.iter().map(|header| (header.name(), header.value().to_owned())).collect())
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

#[cfg(test)]
mod tests {
    use std::time::{Duration, UNIX_EPOCH};

    use super::*;

    /// The expected signature was made with `S3SigV4Auth` of botocore, at 2026-03-01 12:00:00 UTC.
    #[test]
    fn the_signature_of_an_object_with_an_unusual_name_matches_that_of_botocore() {
        let time = UNIX_EPOCH + Duration::from_secs(1_772_366_400);
        let keys = Credentials::from_keys("AKIDEXAMPLE", "made-up-secret", Some("to/ken".to_owned()));
        let url = "https://lake.s3.eu-west-1.amazonaws.com/a%20b//c%2Bd?versionId=1";
        let headers = signed_headers(url, &Scope { time, region: "eu-west-1", service: "s3" }, &keys).unwrap();
        let (_, authorization) = headers.iter().find(|(name, _)| *name == "authorization").unwrap();
        assert_eq!(
            authorization,
            "AWS4-HMAC-SHA256 Credential=AKIDEXAMPLE/20260301/eu-west-1/s3/aws4_request, \
             SignedHeaders=host;x-amz-content-sha256;x-amz-date;x-amz-security-token, \
             Signature=f07152c8856b46a2a014c684ce3c4313db0c5310374c29e0eca4810ca758d003"
        );
    }
}
