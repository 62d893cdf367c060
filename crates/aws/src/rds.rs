//! IAM database authentication for RDS and Aurora: a signed token takes the place of the password.

use std::time::SystemTime;

use aws_credential_types::Credentials;

use crate::{
    endpoint::domain,
    provider::Signer,
    signature::{NotSigned, Scope, login},
};

/// Creates a login token for one user on one server. The token is signed locally; no request is sent.
///
/// # Errors
/// Fails if the host's name has a control character.
pub fn token(host: &str, port: u16, user: &str, region: &str, signer: &Signer) -> Result<String, NotSigned> {
    token_in(&Scope { time: SystemTime::now(), region, service: "rds-db" }, host, port, user, &signer.credentials)
}

fn token_in(scope: &Scope<'_>, host: &str, port: u16, user: &str, keys: &Credentials) -> Result<String, NotSigned> {
    login(&format!("{}:{port}", host.to_ascii_lowercase()), &[("Action", "connect"), ("DBUser", user)], scope, keys)
}

/// Extracts the region from the host name of an RDS instance, cluster or proxy, such as
/// `db.abc.eu-west-1.rds.amazonaws.com`.
pub fn region_of_host(host: &str) -> Option<String> {
    let host = host.trim_end_matches('.').to_ascii_lowercase();
    let is_region = |label: &&str| {
        // In China, the region may come either before or after `rds` in the host name.
        let suffixes = [format!(".{label}.rds"), format!(".rds.{label}")];
        label.ends_with(|c: char| c.is_ascii_digit())
            && suffixes.iter().any(|suffix| host.ends_with(&format!("{suffix}.{}", domain(label, false))))
    };
    host.split('.').find(is_region).map(str::to_owned)
}

#[cfg(test)]
mod tests {
    use std::time::{Duration, UNIX_EPOCH};

    use super::*;

    /// The expected signatures were made with `generate_db_auth_token` of botocore 1.45, at 2026-03-01 12:00:00 UTC.
    #[test]
    fn an_rds_auth_token_matches_the_token_that_botocore_generates() {
        let host = "db.abc.eu-west-1.rds.amazonaws.com";
        let scope =
            Scope { time: UNIX_EPOCH + Duration::from_secs(1_772_366_400), region: "eu-west-1", service: "rds-db" };
        let common = "X-Amz-Algorithm=AWS4-HMAC-SHA256\
            &X-Amz-Credential=AKIDEXAMPLE%2F20260301%2Feu-west-1%2Frds-db%2Faws4_request\
            &X-Amz-Date=20260301T120000Z&X-Amz-Expires=900&X-Amz-SignedHeaders=host";
        let token = |user, session: Option<&str>| {
            let credentials = Credentials::from_keys("AKIDEXAMPLE", "made-up-secret", session.map(str::to_owned));
            token_in(&scope, host, 5432, user, &credentials).unwrap()
        };
        assert_eq!(
            token("tenure", None),
            format!(
                "{host}:5432/?Action=connect&DBUser=tenure&{common}\
                 &X-Amz-Signature=7a13340e2cee3b9c708a85c0eb1a70210d8776155427ad9706a260512a69c878"
            )
        );
        assert_eq!(
            token("feed writer@ü", Some("to/ken+with=marks")),
            format!(
                "{host}:5432/?Action=connect&DBUser=feed%20writer%40%C3%BC&{common}\
                 &X-Amz-Signature=8e97e42e7ed7ee02361997e461c66540ed3f75399d3ff840837ff0891aa669c4\
                 &X-Amz-Security-Token=to%2Fken%2Bwith%3Dmarks"
            )
        );
    }

    #[test]
    fn the_region_is_inferred_only_from_an_rds_host_name() {
        for (host, region) in [
            ("db1.abc.eu-west-1.rds.amazonaws.com", Some("eu-west-1")),
            ("DB.cluster-abc.US-GOV-WEST-1.rds.amazonaws.com.", Some("us-gov-west-1")),
            ("db.abc.rds.cn-north-1.amazonaws.com.cn", Some("cn-north-1")),
            ("db.abc.cn-northwest-1.rds.amazonaws.com.cn", Some("cn-northwest-1")),
            ("db.global-abc.global.rds.amazonaws.com", None),
            ("db.eu-west-1.rds.example.com", None),
            ("127.0.0.1", None),
        ] {
            assert_eq!(region_of_host(host).as_deref(), region, "{host}");
        }
    }
}
