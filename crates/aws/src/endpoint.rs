//! Resolves the endpoint of an AWS service and builds signed requests for it.

use std::time::SystemTime;

use aws_credential_types::Credentials;
use aws_sigv4::http_request::SigningSettings;
use reqwest::{Client, RequestBuilder, Url};

use crate::{
    environment::{Environment, Misconfigured},
    signature::{NotSigned, Request, Scope, sign},
};

/// For each AWS partition: the prefix of its region names, its domain and its dual-stack domain. The last entry matches
/// all other regions.
const PARTITIONS: [(&str, &str, &str); 7] = [
    ("cn-", "amazonaws.com.cn", "api.amazonwebservices.com.cn"),
    ("eusc-", "amazonaws.eu", "api.amazonwebservices.eu"),
    ("us-iso-", "c2s.ic.gov", "api.aws.ic.gov"),
    ("us-isob-", "sc2s.sgov.gov", "api.aws.scloud"),
    ("eu-isoe-", "cloud.adc-e.uk", "api.cloud-aws.adc-e.uk"),
    ("us-isof-", "csp.hci.ic.gov", "api.aws.hci.ic.gov"),
    ("", "amazonaws.com", "api.aws"),
];

/// The endpoint of one AWS service in one region.
#[derive(Clone, Debug)]
pub(crate) struct Endpoint {
    service: &'static str,
    pub(crate) region: String,
    pub(crate) url: Url,
    /// Value of the `Host` header. Includes the port only if it is not the scheme's default.
    pub(crate) host: String,
}

impl Endpoint {
    /// Resolves the endpoint. `region` and `url` take precedence over the environment. If no URL is configured, the
    /// standard AWS endpoint is used.
    pub(crate) fn new(
        environment: &Environment,
        service: &'static str,
        region: Option<&str>,
        url: Option<&str>,
    ) -> Result<Endpoint, Misconfigured> {
        let region = environment.region(region)?;
        let text = configured_url(environment, service, url)
            .map_or_else(|| standard_url(environment, service, &region), Ok)?;
        let url = Url::parse(&text).map_err(|error| Misconfigured(format!("{text:?} is not a URL: {error}")))?;
        let name = url.host_str().filter(|_| matches!(url.scheme(), "http" | "https"));
        let name =
            name.ok_or_else(|| Misconfigured(format!("the {service} endpoint {text:?} must start with https://")))?;
        let host = url.port().map_or(name.to_owned(), |port| format!("{name}:{port}"));
        Ok(Endpoint { service, region, url, host })
    }

    /// Builds a signed POST request.
    pub(crate) fn post(
        &self,
        http: &Client,
        headers: &[(&str, &str)],
        body: String,
        credentials: &Credentials,
    ) -> Result<RequestBuilder, NotSigned> {
        let signed = [headers, &[("host", &self.host)]].concat();
        let request = Request { method: "POST", url: self.url.as_str(), headers: &signed, body: body.as_bytes() };
        let scope = Scope { time: SystemTime::now(), region: &self.region, service: self.service };
        let added = sign(&request, &scope, SigningSettings::default(), credentials)?;
        let all = headers.iter().copied().chain(added.headers());
        Ok(all.fold(http.post(self.url.clone()), |request, (name, value)| request.header(name, value)).body(body))
    }
}

/// Returns `url`, or else the endpoint that the environment sets for `service`.
pub(crate) fn configured_url(environment: &Environment, service: &str, url: Option<&str>) -> Option<String> {
    url.map(str::to_owned)
        .or_else(|| environment.get(&format!("AWS_ENDPOINT_URL_{}", service.to_ascii_uppercase())))
        .or_else(|| environment.get("AWS_ENDPOINT_URL"))
}

/// Returns the DNS domain of the AWS services in `region`.
pub(crate) fn domain(region: &str, is_dual_stack: bool) -> &'static str {
    let partition = PARTITIONS.into_iter().find(|(prefix, ..)| region.starts_with(prefix));
    let (_, domain, dual_stack) = partition.expect("every region starts with the empty prefix");
    if is_dual_stack { dual_stack } else { domain }
}

fn standard_url(environment: &Environment, service: &str, region: &str) -> Result<String, Misconfigured> {
    let is_fips = environment.flag("AWS_USE_FIPS_ENDPOINT")?;
    let is_dual_stack = environment.flag("AWS_USE_DUALSTACK_ENDPOINT")?;
    // In GovCloud, the ordinary IPv4 endpoints of DynamoDB and STS already comply with FIPS, so they get no `-fips`
    // suffix.
    let suffix = if is_fips && (is_dual_stack || !region.starts_with("us-gov-")) { "-fips" } else { "" };
    Ok(format!("https://{service}{suffix}.{region}.{}", domain(region, is_dual_stack)))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::mock::environment;

    const FIPS: (&str, &str) = ("AWS_USE_FIPS_ENDPOINT", "true");
    const DUAL_STACK: (&str, &str) = ("AWS_USE_DUALSTACK_ENDPOINT", "TRUE");

    fn host(service: &'static str, region: &str, variables: &[(&str, &str)]) -> Result<String, Misconfigured> {
        let environment = environment("", &[&[("AWS_ENDPOINT_URL", "")][..], variables].concat());
        Endpoint::new(&environment, service, Some(region), None).map(|endpoint| endpoint.host)
    }

    /// The expected host names are taken from botocore 1.45.
    #[test]
    fn the_endpoint_host_depends_on_the_region_and_the_fips_and_dual_stack_settings() {
        for (region, variables, expected) in [
            ("eu-west-1", &[][..], "dynamodb.eu-west-1.amazonaws.com"),
            ("eu-west-1", &[("AWS_USE_FIPS_ENDPOINT", "false")], "dynamodb.eu-west-1.amazonaws.com"),
            ("eu-west-1", &[FIPS], "dynamodb-fips.eu-west-1.amazonaws.com"),
            ("eu-west-1", &[DUAL_STACK], "dynamodb.eu-west-1.api.aws"),
            ("eu-west-1", &[FIPS, DUAL_STACK], "dynamodb-fips.eu-west-1.api.aws"),
            ("us-gov-west-1", &[FIPS], "dynamodb.us-gov-west-1.amazonaws.com"),
            ("us-gov-west-1", &[FIPS, DUAL_STACK], "dynamodb-fips.us-gov-west-1.api.aws"),
            ("cn-north-1", &[], "dynamodb.cn-north-1.amazonaws.com.cn"),
            ("cn-north-1", &[DUAL_STACK], "dynamodb.cn-north-1.api.amazonwebservices.com.cn"),
            ("eusc-de-east-1", &[], "dynamodb.eusc-de-east-1.amazonaws.eu"),
        ] {
            assert_eq!(host("dynamodb", region, variables).unwrap(), expected);
        }
        let error = host("sts", "eu-west-1", &[("AWS_USE_FIPS_ENDPOINT", "yes")]).unwrap_err();
        assert_eq!(error.to_string(), "AWS_USE_FIPS_ENDPOINT is \"yes\"; set it to true or false");
    }

    #[test]
    fn a_configured_endpoint_url_overrides_the_default_host() {
        let all = [("AWS_ENDPOINT_URL", "http://all"), ("AWS_ENDPOINT_URL_STS", "http://sts:81"), FIPS];
        assert_eq!(host("dynamodb", "eu-west-1", &all).unwrap(), "all");
        assert_eq!(host("sts", "eu-west-1", &all).unwrap(), "sts:81");
    }
}
