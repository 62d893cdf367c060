//! The settings with which the `http` source reads an object in S3, and the `http` sink writes one.

use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

use super::{ProblemList, Secret};

/// The AWS signature with which an `http` source reads an object in S3.
#[derive(Clone, PartialEq, Debug, Serialize, Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
pub struct S3Read {
    /// The bucket's region, such as `eu-central-1`.
    pub region: String,
    /// The keys to sign with. Default: the node's AWS credentials.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub keys: Option<S3Keys>,
}

/// The object in S3 to which an `http` sink copies a body. The node's AWS credentials are never used.
#[derive(Clone, PartialEq, Debug, Serialize, Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
pub struct S3Write {
    /// The object's name, below the sink's `url`. An existing object is replaced.
    pub name: String,
    /// The bucket's region, such as `eu-central-1`.
    pub region: String,
    /// The keys to sign with.
    pub keys: S3Keys,
}

/// The keys for one bucket.
#[derive(Clone, PartialEq, Debug, Serialize, Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
pub struct S3Keys {
    /// The access key ID, given as a secret.
    pub access_key: Secret,
    /// The secret access key, given as a secret.
    pub secret_key: Secret,
    /// The session token of temporary keys, given as a secret. Default: none.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub session_token: Option<Secret>,
}

impl S3Keys {
    /// Returns the access key ID, the secret key and the session token. `value` looks up a secret.
    ///
    /// # Errors
    /// Returns the first error of `value`.
    pub fn resolve<E>(
        &self,
        value: impl Fn(&Secret) -> Result<String, E>,
    ) -> Result<(String, String, Option<String>), E> {
        Ok((value(&self.access_key)?, value(&self.secret_key)?, self.session_token.as_ref().map(&value).transpose()?))
    }

    pub(super) fn visit_secrets(&mut self, visit: &mut dyn FnMut(&str, &mut Secret)) {
        visit("access_key", &mut self.access_key);
        visit("secret_key", &mut self.secret_key);
        self.session_token.iter_mut().for_each(|token| visit("session_token", token));
    }
}

/// Whether `text` has the form of a region's name. It becomes part of a host name and of a header.
pub fn is_s3_region(text: &str) -> bool {
    (1..=64).contains(&text.len()) && text.bytes().all(|byte| byte.is_ascii_alphanumeric() || b"-_".contains(&byte))
}

/// Whether `text` can be an object's name. A URL cannot address a name with an empty, `.` or `..` segment.
pub fn is_s3_object_name(text: &str) -> bool {
    !text.contains(char::is_control) && text.split('/').all(|segment| !matches!(segment, "" | "." | ".."))
}

pub(super) fn check_region(path: &str, region: &str, problems: &mut ProblemList) {
    if !is_s3_region(region) {
        problems.add(path, "must be the name of a region, such as eu-central-1");
    }
}
