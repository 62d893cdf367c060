//! Access to AWS: the standard credential chain, request signing, DynamoDB, STS, login tokens for RDS and MSK, and the
//! set-up of the S3 client.
//!
//! All settings come from an [`Environment`]. A [`Provider`] holds the credentials and the HTTP clients.

mod clients;
mod credentials;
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
mod search;
pub mod signature;

pub use credentials::Credentials;
pub use dynamodb::{DynamoDb, Error};
pub use environment::{Environment, Hosts, Misconfigured};
pub use provider::Provider;
pub use rejection::{AwsRejection, AwsRejectionKind};
pub use search::NoCredentials;
