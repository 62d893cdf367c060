//! IAM access control for Amazon MSK: a signed URL is the token of an OAUTHBEARER login.

use std::time::{Duration, SystemTime};

use crate::{
    credentials::Credentials,
    signature::{Scope, presign},
};

/// How long a URL can be used to log in.
const URL_TTL: Duration = Duration::from_secs(15 * 60);

/// Creates the URL for all clusters of a region. It is signed locally; no request is sent. The token is its unpadded
/// Base64url form.
pub fn login_url(region: &str, credentials: &Credentials) -> String {
    login_url_at(SystemTime::now(), region, credentials)
}

fn login_url_at(time: SystemTime, region: &str, credentials: &Credentials) -> String {
    let (host, scope) = (format!("kafka.{region}.amazonaws.com"), Scope { time, region, service: "kafka-cluster" });
    let query = presign(&host, &[("Action", "kafka-cluster:Connect")], URL_TTL, &scope, credentials);
    // MSK requires the user agent, which is not signed.
    format!("https://{host}/?{query}&User-Agent=tenure")
}

#[cfg(test)]
mod tests {
    use std::time::UNIX_EPOCH;

    use super::*;

    /// The expected values were made with aws-msk-iam-sasl-signer-python 1.0.2, at 2026-03-01 12:00:00 UTC.
    #[test]
    fn the_url_has_the_signature_that_amazons_signer_computes() {
        let credentials = Credentials::new("AKIDEXAMPLE", "made-up-secret", Some("to/ken+with=marks".to_owned()));
        assert_eq!(
            login_url_at(UNIX_EPOCH + Duration::from_secs(1_772_366_400), "eu-west-1", &credentials),
            "https://kafka.eu-west-1.amazonaws.com/?Action=kafka-cluster%3AConnect&X-Amz-Algorithm=AWS4-HMAC-SHA256\
             &X-Amz-Credential=AKIDEXAMPLE%2F20260301%2Feu-west-1%2Fkafka-cluster%2Faws4_request\
             &X-Amz-Date=20260301T120000Z&X-Amz-Expires=900&X-Amz-SignedHeaders=host\
             &X-Amz-Security-Token=to%2Fken%2Bwith%3Dmarks\
             &X-Amz-Signature=86067acbc7463ff7caf1f011e504fcd3381d7d38326bf02447c7c39f11f43381&User-Agent=tenure"
        );
    }
}
