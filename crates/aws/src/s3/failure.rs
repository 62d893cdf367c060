//! Decides whether a failed request to S3 is worth a retry, and what the user can do about it.

use std::{error::Error, fmt::Display, iter::successors};

use serde::Deserialize;

/// The body of an error response.
#[derive(Default, Deserialize)]
#[serde(default, rename_all = "PascalCase")]
pub(super) struct ErrorBody {
    pub(super) code: String,
    pub(super) message: String,
}

impl ErrorBody {
    /// The fields are empty if the body is not such an error, but a proxy's page, for example.
    pub(super) fn read(body: &[u8]) -> ErrorBody {
        quick_xml::de::from_str(&String::from_utf8_lossy(body)).unwrap_or_default()
    }
}

/// Why a request to S3 has failed. The request may still take effect.
#[derive(Clone, PartialEq, Eq, Debug, thiserror::Error)]
#[error("{message}")]
pub struct S3Failure {
    /// Whether a retry may succeed without a change to the settings or the bucket.
    pub is_transient: bool,
    /// Whether the store cannot find a part of the upload that it was asked to complete.
    pub is_part_missing: bool,
    message: String,
}

impl S3Failure {
    /// Explains an error of the client.
    pub fn of(error: &object_store::Error) -> S3Failure {
        if let object_store::Error::InvalidPath { source } = error {
            let message = format!("an object has an unsupported name; rename or delete it: {source}");
            return S3Failure { is_transient: false, is_part_missing: false, message };
        }
        let causes = || successors(Some(error as &dyn Error), |error| (*error).source());
        // Any other error comes from the body of a successful response. S3 reports some internal errors that way.
        causes().find_map(|cause| cause.downcast_ref()).cloned().unwrap_or_else(|| {
            let cause = causes().last().map(ToString::to_string).unwrap_or_default();
            S3Failure::transient(format_args!("unexpected response: {cause:.300}; if this persists, check `endpoint`"))
        })
    }

    pub(super) fn transient(why: impl Display) -> S3Failure {
        S3Failure { is_transient: true, is_part_missing: false, message: why.to_string() }
    }

    /// Describes an error response. Returns `None` for a missing object or upload, and for a condition that does not hold.
    pub(super) fn of_response(status: u16, code: &str, message: &str) -> Option<S3Failure> {
        let (is_transient, remedy) = match (status, code) {
            (412, _) | (404, "NoSuchKey" | "NoSuchUpload") => return None,
            (501, _) => (
                false,
                "set `checksum: none` if the store has no SHA-256 checksums; it must support conditional writes and any `encryption`",
            ),
            // S3 responds with 409 to the loser of two concurrent conditional writes.
            (408 | 409 | 429 | 500.., _) | (_, "RequestTimeout" | "ExpiredToken" | "IncompleteBody") => {
                (true, "retrying")
            }
            // MinIO responds with this while another request is completing the same upload.
            (_, "InvalidPart") => (true, "retrying"),
            // A process that was frozen sends an old signature.
            (_, "RequestTimeTooSkewed") => (true, "check the clock of this node"),
            _ if code.starts_with("KMS.") => (false, "check `encryption.kms_key`"),
            (_, "InvalidObjectState") => (false, "the object is archived, so restore it first"),
            (_, "NoSuchBucket") => (false, "create the bucket, or correct `url`"),
            (_, "InvalidAccessKeyId" | "SignatureDoesNotMatch") => (false, "check the access key and the secret key"),
            (403, _) => (
                false,
                "the credentials need s3:GetObject, s3:PutObject and s3:ListBucket, and the bucket's policy may \
                 require `encryption`",
            ),
            _ => (false, "check `region` and `endpoint`"),
        };
        let response = format!("status {status} {code:.50}: {message:.200}");
        let message = format!("{}; {remedy}", response.trim_end_matches([' ', ':', '.']));
        Some(S3Failure { is_transient, is_part_missing: code == "InvalidPart", message })
    }
}
