//! The connections of the `http` sink. [`tenure_pipeline::push`] decides what is sent, and when it is sent again.

mod connection;
mod receiver;
mod upload;

pub(crate) use self::{receiver::HttpReceiver, upload::Upload};
