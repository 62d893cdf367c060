//! Access to AWS: credentials, signed requests, DynamoDB, login tokens for RDS and MSK, and the set-up of the S3 client.
//!
//! Amazon's own crates find the credentials and compute the signatures. All settings come from an [`Environment`]. A
//! [`Provider`] holds the credentials and the HTTP client.

mod chain;
mod client;
mod dynamodb;
mod endpoint;
mod environment;
#[cfg(test)]
mod mock;
pub mod msk;
pub mod object_read;
mod provider;
pub mod rds;
mod rejection;
#[cfg(feature = "s3")]
pub mod s3;
mod signature;

pub use aws_credential_types::Credentials;
pub use chain::NoCredentials;
pub use dynamodb::{DynamoDb, Error};
pub use environment::{Environment, Misconfigured};
pub use provider::{Provider, Signer};
pub use rejection::{AwsRejection, AwsRejectionKind};
pub use signature::NotSigned;
