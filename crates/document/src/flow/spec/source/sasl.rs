//! The SASL login of a `kafka` source.

use std::collections::BTreeMap;

use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

use super::broker::check_name;
use crate::flow::spec::{Document, OAuth2Login, ProblemList, Secret};

const PATH: &str = "source.kafka.sasl";

/// A SASL login for Kafka.
#[derive(Clone, PartialEq, Debug, Serialize, Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
pub struct KafkaSasl {
    /// The SASL mechanism, in lower or upper case.
    pub mechanism: SaslMechanism,
    /// The user name, which `plain` and SCRAM require.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub user: Option<String>,
    /// The password of `user`, as a secret.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub password: Option<Secret>,
    /// For `oauthbearer`, the access token, as a secret. A file is read again for each renewal.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub token: Option<Secret>,
    /// For `oauthbearer`, the endpoint that issues access tokens. Set either this or `token`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub oauth2: Option<Box<OAuth2Login>>,
    /// For `oauthbearer`, the SASL extensions that the service requires, such as the ID of a cluster. Default: none.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    pub extensions: BTreeMap<String, String>,
    /// For `aws-msk-iam`, the cluster's region. Default: the node's AWS region.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub region: Option<String>,
}

/// A SASL mechanism.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize, JsonSchema)]
pub enum SaslMechanism {
    /// Sends the password as it is, so use it only with TLS.
    #[serde(rename = "plain", alias = "PLAIN")]
    Plain,
    /// SCRAM with SHA-256.
    #[serde(rename = "scram-sha-256", alias = "SCRAM-SHA-256")]
    ScramSha256,
    /// SCRAM with SHA-512.
    #[serde(rename = "scram-sha-512", alias = "SCRAM-SHA-512")]
    ScramSha512,
    /// Sends an access token as it is, so use it only with TLS.
    #[serde(rename = "oauthbearer", alias = "OAUTHBEARER")]
    OAuthBearer,
    /// Signs a token for Amazon MSK with the node's AWS credentials. Requires TLS.
    #[serde(rename = "aws-msk-iam", alias = "AWS-MSK-IAM", alias = "AWS_MSK_IAM", alias = "aws_msk_iam")]
    AwsMskIam,
}

impl KafkaSasl {
    pub(super) fn check(&self, document: &Document, has_tls: bool, problems: &mut ProblemList) {
        let (has_token, has_iam) =
            (self.mechanism == SaslMechanism::OAuthBearer, self.mechanism == SaslMechanism::AwsMskIam);
        let has_password = !has_token && !has_iam;
        for (name, is_set, applies, mechanism) in [
            ("user", self.user.is_some(), has_password, "plain or SCRAM"),
            ("password", self.password.is_some(), has_password, "plain or SCRAM"),
            ("token", self.token.is_some(), has_token, "oauthbearer"),
            ("oauth2", self.oauth2.is_some(), has_token, "oauthbearer"),
            ("extensions", !self.extensions.is_empty(), has_token, "oauthbearer"),
            ("region", self.region.is_some(), has_iam, "aws-msk-iam"),
        ] {
            if is_set && !applies {
                problems.add(format!("{PATH}.{name}"), format!("applies only to the mechanism {mechanism}"));
            }
        }
        if has_password && (self.user.is_none() || self.password.is_none()) {
            problems.add(PATH, "needs `user` and `password`");
        }
        if has_token && self.token.is_some() == self.oauth2.is_some() {
            problems.add(PATH, "needs either `token` or `oauth2`");
        }
        if has_iam && !has_tls {
            problems.add(format!("{PATH}.mechanism"), "requires `tls: true`");
        }
        self.user.iter().for_each(|user| check_name(&format!("{PATH}.user"), user, problems));
        if self.oauth2.as_ref().is_some_and(|login| login.refresh_token.is_some()) {
            problems
                .add(format!("{PATH}.oauth2.refresh_token"), "is not supported for SASL; use the client's credentials");
        }
        self.oauth2.iter().for_each(|login| login.check(document, &format!("{PATH}.oauth2"), problems));
        for (name, value) in &self.extensions {
            let path = format!("{PATH}.extensions.{name}");
            if name.is_empty() || name == "auth" || !name.bytes().all(|byte| byte.is_ascii_alphabetic()) {
                problems.add(&path, "is not the name of an extension, which has only letters and is not `auth`");
            }
            check_name(&path, value, problems);
        }
    }

    pub(super) fn visit_secrets(&mut self, visit: &mut dyn FnMut(&str, &mut Secret)) {
        self.password.iter_mut().for_each(|password| visit("password", password));
        self.token.iter_mut().for_each(|token| visit("token", token));
        self.oauth2.iter_mut().for_each(|login| login.visit_secrets(visit));
    }

    /// Returns the warning of `tenure explain` for a connection without TLS, if there is one.
    pub(super) fn unencrypted_note(&self) -> Option<&'static str> {
        match self.mechanism {
            SaslMechanism::Plain => Some("without `tls: true`, the mechanism `plain` sends the password unencrypted"),
            SaslMechanism::OAuthBearer | SaslMechanism::AwsMskIam => {
                Some("without `tls: true`, the access token is sent unencrypted")
            }
            SaslMechanism::ScramSha256 | SaslMechanism::ScramSha512 => None,
        }
    }
}
