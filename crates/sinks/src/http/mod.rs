//! The connections of the `http` sink. [`tenure_connector::push`] decides what is sent, and when it is sent again.

mod body_file;
mod connection;
mod content;
#[cfg(feature = "s3")]
mod object;
mod receiver;
mod upload;

pub use self::body_file::BodyFileSettings;
pub(crate) use self::{body_file::BodyFiles, receiver::HttpReceiver, upload::Upload};
