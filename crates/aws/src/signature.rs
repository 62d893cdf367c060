//! AWS Signature Version 4 (`SigV4`) request signing.

use std::{
    collections::BTreeMap,
    time::{Duration, SystemTime},
};

use percent_encoding::{AsciiSet, NON_ALPHANUMERIC, utf8_percent_encode};
use ring::{
    digest::{SHA256, digest},
    hmac,
};
use time::UtcDateTime;

use crate::credentials::Credentials;

const ALGORITHM: &str = "AWS4-HMAC-SHA256";
/// The characters to percent-encode: everything except the unreserved characters of RFC 3986.
const ENCODED: &AsciiSet = &NON_ALPHANUMERIC.remove(b'-').remove(b'.').remove(b'_').remove(b'~');

/// The parts of an HTTP request that are signed, exactly as they are sent.
#[derive(Clone, Copy, Debug)]
pub struct Request<'a> {
    /// The HTTP method, such as `GET` or `POST`.
    pub method: &'a str,
    /// The percent-encoded path. Use `/` rather than an empty string.
    pub path: &'a str,
    /// The percent-encoded query string, without the question mark.
    pub query: &'a str,
    /// The headers to sign. Must include `host`.
    pub headers: &'a [(&'a str, &'a str)],
    /// The request body.
    pub body: &'a [u8],
}

/// The scope of a signature. A signature is valid for a few minutes, in one region and for one service.
#[derive(Clone, Copy, Debug)]
pub struct Scope<'a> {
    /// The time of the request.
    pub time: SystemTime,
    /// The AWS region, such as `eu-west-1`.
    pub region: &'a str,
    /// The AWS service, such as `dynamodb`.
    pub service: &'a str,
}

/// Signs a request and returns the authentication headers to add to it.
pub fn sign(request: &Request<'_>, scope: &Scope<'_>, credentials: &Credentials) -> Vec<(&'static str, String)> {
    let mut added = vec![("x-amz-date", timestamp(scope.time))];
    added.extend(credentials.token.iter().map(|token| ("x-amz-security-token", token.clone())));
    let headers: Vec<_> =
        request.headers.iter().copied().chain(added.iter().map(|(name, value)| (*name, value.as_str()))).collect();
    let (names, signature) = signature(&Request { headers: &headers, ..*request }, scope, credentials);
    let credential = format!("{}/{}", credentials.id, scope.parts().join("/"));
    added.push((
        "authorization",
        format!("{ALGORITHM} Credential={credential}, SignedHeaders={names}, Signature={signature}"),
    ));
    added
}

/// Returns the query string of a presigned `GET /` request to `host`: `parameters`, followed by the signature.
pub(crate) fn presign(
    host: &str,
    parameters: &[(&str, &str)],
    lifetime: Duration,
    scope: &Scope<'_>,
    credentials: &Credentials,
) -> String {
    let credential = format!("{}/{}", credentials.id, scope.parts().join("/"));
    let (time, seconds) = (timestamp(scope.time), lifetime.as_secs().to_string());
    let mut all = parameters.to_vec();
    all.extend([
        ("X-Amz-Algorithm", ALGORITHM),
        ("X-Amz-Credential", &credential),
        ("X-Amz-Date", &time),
        ("X-Amz-Expires", &seconds),
        ("X-Amz-SignedHeaders", "host"),
    ]);
    all.extend(credentials.token.as_deref().map(|token| ("X-Amz-Security-Token", token)));
    let query = query(&all);
    let request = Request { method: "GET", path: "/", query: &query, headers: &[("host", host)], body: b"" };
    format!("{query}&X-Amz-Signature={}", signature(&request, scope, credentials).1)
}

/// Builds a query string (`name=value&name=value`), with the values encoded as signing requires.
pub(crate) fn query(parameters: &[(&str, &str)]) -> String {
    let pairs = parameters.iter().map(|(name, value)| format!("{name}={}", utf8_percent_encode(value, ENCODED)));
    pairs.collect::<Vec<_>>().join("&")
}

/// Returns the names of the signed headers and the signature.
fn signature(request: &Request<'_>, scope: &Scope<'_>, credentials: &Credentials) -> (String, String) {
    let mut headers: BTreeMap<String, Vec<String>> = BTreeMap::new();
    for (name, value) in request.headers {
        let value = value.split_whitespace().collect::<Vec<_>>().join(" ");
        headers.entry(name.to_ascii_lowercase()).or_default().push(value);
    }
    let hash = sha256(request.body);
    let names = headers.keys().map(String::as_str).collect::<Vec<_>>().join(";");
    let headers: String = headers.iter().map(|(name, values)| format!("{name}:{}\n", values.join(","))).collect();
    let mut query: Vec<&str> = request.query.split('&').collect();
    query.sort_unstable();
    let Request { method, path, .. } = request;
    let canonical = format!("{method}\n{path}\n{}\n{headers}\n{names}\n{hash}", query.join("&"));

    let parts = scope.parts();
    let text = format!("{ALGORITHM}\n{}\n{}\n{}", timestamp(scope.time), parts.join("/"), sha256(canonical.as_bytes()));
    let first = format!("AWS4{}", credentials.secret).into_bytes();
    let key = parts.iter().fold(first, |key, part| mac(&key, part));
    (names, hex::encode(mac(&key, &text)))
}

impl Scope<'_> {
    /// Returns the parts of the AWS credential scope. The signing key is derived from these parts.
    fn parts(&self) -> [String; 4] {
        [&timestamp(self.time)[..8], self.region, self.service, "aws4_request"].map(str::to_owned)
    }
}

/// Formats a time as AWS expects it, such as `20150830T123600Z`.
fn timestamp(time: SystemTime) -> String {
    let time = UtcDateTime::from(time);
    let ((year, month, day), (hour, minute, second)) = (time.to_calendar_date(), time.as_hms());
    format!("{year:04}{:02}{day:02}T{hour:02}{minute:02}{second:02}Z", month as u8)
}

fn mac(key: &[u8], text: &str) -> Vec<u8> {
    hmac::sign(&hmac::Key::new(hmac::HMAC_SHA256, key), text.as_bytes()).as_ref().to_vec()
}

pub(crate) fn sha256(bytes: &[u8]) -> String {
    hex::encode(digest(&SHA256, bytes))
}

#[cfg(test)]
mod tests {
    use std::time::UNIX_EPOCH;

    use super::*;

    const SECRET: &str = "wJalrXUtnFEMI/K7MDENG+bPxRfiCYEXAMPLEKEY";
    /// 2015-08-30 12:36:00, the time used in all of AWS's examples.
    const TIME_SINCE_EPOCH: Duration = Duration::from_secs(1_440_938_160);
    const HOST: (&str, &str) = ("Host", "example.amazonaws.com");
    const FORM: &str = "application/x-www-form-urlencoded";
    const TOKEN: &str = "AQoDYXdzEPT//////////wEXAMPLEtc764bNrC9SAPBSM22wDOk4x4HIZ8j4FZTwdQWLWsKWHGBuFqwAeMicRXmxfpSPfIeoIYRqTflfKD8YUuwthAx7mSEI/qkPpKPi/kMcGdQrmGdeehM4IC1NtBmUpp2wUE8phUZampKsburEDy0KPkyQDYwT7WZ0wq5VSXDvp75YU9HFvlRd8Tx6q6fE8YQcHNVXAkiY9q6d+xo0rKwT38xVqr7ZD0u0iPPkUL64lIZbqBAz+scqKmlzm8FDrypNC9Yjc8fPOLn9FX9KSYvKTr4rvx3iSIlTJabIQwj2ICCR/oLxBA==";

    fn signed(request: &Request<'_>, service: &str, token: Option<&str>) -> String {
        let scope = Scope { time: UNIX_EPOCH + TIME_SINCE_EPOCH, region: "us-east-1", service };
        let headers = sign(request, &scope, &Credentials::new("AKIDEXAMPLE", SECRET, token.map(str::to_owned)));
        assert_eq!(headers[0], ("x-amz-date", "20150830T123600Z".to_owned()));
        headers.last().unwrap().1.clone()
    }

    /// The case names are those of AWS's published signature test suite.
    #[test]
    fn signatures_match_the_aws_test_suite() {
        let request = |method, query, headers, body| Request { method, path: "/", query, headers, body };
        let trim = [HOST, ("My-Header1", " value1"), ("My-Header2", " \"a   b   c\"")];
        for (name, request, token, signature) in [
            (
                "get-vanilla",
                request("GET", "", &[HOST], &b""[..]),
                None,
                "5fa00fa31553b73ebf1942676e86291e8372ff2a2260956d9b8aae1d763fbf31",
            ),
            (
                "post-vanilla",
                request("POST", "", &[HOST], b""),
                None,
                "5da7c1a2acd57cee7505fc6676e4e544621c30862966e37dddb68e92efbe5d6b",
            ),
            (
                "get-vanilla-query-order-key-case",
                request("GET", "Param2=value2&Param1=value1", &[HOST], b""),
                None,
                "b97d918cfa904a5beff61c982a1b6f458b799221646efd99d3219ec94cdf2500",
            ),
            (
                "get-header-value-trim",
                request("GET", "", &trim, b""),
                None,
                "acc3ed3afb60bb290fc8d2dd0098b9911fcaa05412b367055dee359757a9c736",
            ),
            (
                "post-x-www-form-urlencoded",
                request("POST", "", &[HOST, ("Content-Type", FORM)], b"Param1=value1"),
                None,
                "ff11897932ad3f4e8b18135d722051e5ac45fc38421b1da7b9d196a0fe09473a",
            ),
            (
                "post-sts-header-before",
                request("POST", "", &[HOST], b""),
                Some(TOKEN),
                "85d96828115b5dc0cfc3bd16ad9e210dd772bbebba041836c64533a82be05ead",
            ),
        ] {
            let header = signed(&request, "service", token);
            assert!(header.ends_with(&format!(", Signature={signature}")), "{name}: {header}");
        }
    }

    #[test]
    fn the_signature_matches_the_list_users_example_in_the_iam_documentation() {
        let request = Request {
            method: "GET",
            path: "/",
            query: "Action=ListUsers&Version=2010-05-08",
            headers: &[("host", "iam.amazonaws.com"), ("content-type", &format!("{FORM}; charset=utf-8"))],
            body: b"",
        };
        assert_eq!(
            signed(&request, "iam", None),
            "AWS4-HMAC-SHA256 Credential=AKIDEXAMPLE/20150830/us-east-1/iam/aws4_request, \
             SignedHeaders=content-type;host;x-amz-date, \
             Signature=5d672d79c15b13162d9279b0855cfba6789a8edb4c82c400e06b5924a6f2b5d7"
        );
    }
}
