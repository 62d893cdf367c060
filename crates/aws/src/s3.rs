//! Configures the `object_store` client of one S3 bucket with this crate's endpoints, credentials and HTTP client.

pub mod external;
mod failure;
mod transport;

use std::{sync::Arc, time::Duration};

use async_trait::async_trait;
use aws_credential_types::Credentials;
use object_store::{
    ClientOptions, CredentialProvider, RetryConfig,
    aws::{AmazonS3, AmazonS3Builder, AwsCredential, Checksum},
};
use reqwest::header::{HeaderMap, HeaderValue, IF_NONE_MATCH};

pub use self::failure::S3Failure;
use self::transport::Transport;
use crate::{
    endpoint::{Endpoint, configured_url, domain},
    environment::{Environment, Misconfigured},
    object_read::bucket_url_at,
    provider::Provider,
};

/// The region that stores other than AWS expect by default.
const DEFAULT_REGION: &str = "us-east-1";

/// What identifies a bucket and gives access to it. Each setting takes precedence over the environment.
#[derive(Clone, Debug)]
pub struct S3Settings<'s> {
    /// The bucket's name.
    pub bucket: &'s str,
    /// The bucket's region.
    pub region: Option<&'s str>,
    /// The URL of a store other than AWS.
    pub endpoint: Option<&'s str>,
    /// The keys to use in place of the provider's credentials.
    pub keys: Option<Credentials>,
    /// The role to assume with those credentials.
    pub role_arn: Option<&'s str>,
    /// The external ID for that role.
    pub external_id: Option<&'s str>,
    /// The encryption that each upload requests.
    pub encryption: Option<ServerSideEncryption<'s>>,
    /// Whether each upload has a SHA-256 checksum, which buckets with Object Lock require.
    pub has_checksum: bool,
    /// The limits of each request.
    pub limits: S3Limits,
}

/// How S3 encrypts an object.
#[derive(Clone, Copy, Debug)]
pub enum ServerSideEncryption<'s> {
    /// With keys that S3 manages.
    Aes256,
    /// With this key of AWS KMS.
    Kms(&'s str),
}

/// The limits of one request.
#[derive(Clone, Copy, Debug)]
pub struct S3Limits {
    /// The timeout of a request without a body. An upload gets more time in proportion to its size.
    pub timeout: Duration,
    /// Maximum size of a response.
    pub max_response_bytes: usize,
}

/// A client of one bucket.
#[derive(Debug)]
pub struct S3Bucket {
    /// The client, which never retries a request. [`S3Failure::of`] explains its errors.
    pub client: AmazonS3,
    /// Like `client`, but sends `If-None-Match: *` with every request. The library has no other way to complete a
    /// multipart upload without overwriting an object.
    pub create_only: AmazonS3,
    /// The endpoint's host, including the port unless it is the default one.
    pub host: String,
}

impl S3Bucket {
    /// Creates a client.
    ///
    /// # Errors
    /// Fails if a setting is invalid, or if the bucket is on AWS and no region is configured.
    pub fn new(provider: Provider, settings: S3Settings<'_>) -> Result<S3Bucket, Misconfigured> {
        let S3Settings { bucket, region, endpoint, keys, role_arn, external_id, encryption, has_checksum, limits } =
            settings;
        let Endpoint { region, url, host, .. } = bucket_endpoint(&provider, bucket, region, endpoint)?;
        let mut provider = provider.or_region(&region).with_keys(keys);
        if let Some(arn) = role_arn {
            provider = provider.assuming(arn, external_id)?;
        }
        let transport = Transport { http: provider.http.clone()?, provider: provider.clone(), limits };
        let builder = AmazonS3Builder::new()
            .with_bucket_name(bucket)
            .with_region(region)
            // With this style, the library does not add the bucket's name, which the URL already has.
            .with_virtual_hosted_style_request(true)
            .with_endpoint(url.as_str().trim_end_matches('/'))
            .with_credentials(Arc::new(provider))
            .with_http_connector(transport)
            // The library would repeat a request with its old signature and credentials.
            .with_retry(RetryConfig { max_retries: 0, ..RetryConfig::default() });
        // The signature needs this checksum anyway.
        let builder = if has_checksum { builder.with_checksum_algorithm(Checksum::SHA256) } else { builder };
        let builder = match encryption {
            None => builder,
            Some(ServerSideEncryption::Kms(key)) => builder.with_sse_kms_encryption(key),
            Some(ServerSideEncryption::Aes256) => {
                builder.with_config("server_side_encryption".parse().expect("the library has this setting"), "AES256")
            }
        };
        let build = |builder: AmazonS3Builder| {
            builder.build().map_err(|error| Misconfigured(format!("cannot set up a client for S3: {error}")))
        };
        let headers = HeaderMap::from_iter([(IF_NONE_MATCH, HeaderValue::from_static("*"))]);
        let create_only = builder.clone().with_client_options(ClientOptions::new().with_default_headers(headers));
        Ok(S3Bucket { client: build(builder)?, create_only: build(create_only)?, host })
    }
}

#[async_trait]
impl CredentialProvider for Provider {
    type Credential = AwsCredential;

    async fn get_credential(&self) -> object_store::Result<Arc<AwsCredential>> {
        match self.credentials().await {
            Ok(credentials) => Ok(Arc::new(for_object_store(&credentials))),
            Err(why) => Err(object_store::Error::Generic { store: "S3", source: S3Failure::transient(why).into() }),
        }
    }
}

fn for_object_store(credentials: &Credentials) -> AwsCredential {
    AwsCredential {
        key_id: credentials.access_key_id().to_owned(),
        secret_key: credentials.secret_access_key().to_owned(),
        token: credentials.session_token().map(str::to_owned),
    }
}

fn bucket_endpoint(
    provider: &Provider,
    bucket: &str,
    region: Option<&str>,
    url: Option<&str>,
) -> Result<Endpoint, Misconfigured> {
    let configured = configured_url(&provider.environment, "s3", url);
    let provider = if configured.is_some() { provider.clone().or_region(DEFAULT_REGION) } else { provider.clone() };
    let region = provider.environment.region(region)?;
    let url = match configured {
        Some(url) => format!("{}/{bucket}", url.trim_end_matches('/')),
        None => standard_url(&provider.environment, bucket, &region)?,
    };
    Endpoint::new(&provider.environment, "s3", Some(&region), Some(&url))
}

fn standard_url(environment: &Environment, bucket: &str, region: &str) -> Result<String, Misconfigured> {
    let fips = if environment.flag("AWS_USE_FIPS_ENDPOINT")? { "-fips" } else { "" };
    let stack = if environment.flag("AWS_USE_DUALSTACK_ENDPOINT")? { ".dualstack" } else { "" };
    let host = format!("s3{fips}{stack}.{region}.{}", domain(region, false));
    Ok(bucket_url_at(&host, bucket))
}

#[cfg(test)]
mod tests;
