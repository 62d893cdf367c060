//! IAM access control for Amazon MSK: a signed URL is the token of an OAUTHBEARER login.

use std::time::SystemTime;

use aws_credential_types::Credentials;

use crate::{
    provider::Signer,
    signature::{NotSigned, Scope, login},
};

/// Creates the URL for all clusters of a region. It is signed locally; no request is sent. The token is its unpadded
/// Base64url form.
///
/// # Errors
/// Fails if the region's name has a control character.
pub fn login_url(region: &str, signer: &Signer) -> Result<String, NotSigned> {
    login_url_at(SystemTime::now(), region, &signer.credentials)
}

fn login_url_at(time: SystemTime, region: &str, credentials: &Credentials) -> Result<String, NotSigned> {
    let (host, scope) = (format!("kafka.{region}.amazonaws.com"), Scope { time, region, service: "kafka-cluster" });
    let signed = login(&host, &[("Action", "kafka-cluster:Connect")], &scope, credentials)?;
    // MSK requires the user agent, which is not signed.
    Ok(format!("https://{signed}&User-Agent=tenure"))
}

#[cfg(test)]
mod tests {
    use std::time::{Duration, UNIX_EPOCH};

    use super::*;

    /// The expected values were made with aws-msk-iam-sasl-signer-python 1.0.2, at 2026-03-01 12:00:00 UTC.
    #[test]
    fn the_url_has_the_signature_that_amazons_signer_computes() {
        let credentials = Credentials::from_keys("AKIDEXAMPLE", "made-up-secret", Some("to/ken+with=marks".to_owned()));
        assert_eq!(
            login_url_at(UNIX_EPOCH + Duration::from_secs(1_772_366_400), "eu-west-1", &credentials).unwrap(),
            "https://kafka.eu-west-1.amazonaws.com/?Action=kafka-cluster%3AConnect&X-Amz-Algorithm=AWS4-HMAC-SHA256\
             &X-Amz-Credential=AKIDEXAMPLE%2F20260301%2Feu-west-1%2Fkafka-cluster%2Faws4_request\
             &X-Amz-Date=20260301T120000Z&X-Amz-Expires=900&X-Amz-SignedHeaders=host\
             &X-Amz-Signature=86067acbc7463ff7caf1f011e504fcd3381d7d38326bf02447c7c39f11f43381\
             &X-Amz-Security-Token=to%2Fken%2Bwith%3Dmarks&User-Agent=tenure"
        );
    }
}
