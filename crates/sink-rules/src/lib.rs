//! The commit protocols that belong to one sink. They are pure, and have a crate of their own so that the protocol
//! model can check them without a database driver.

pub mod files;
pub mod packing;
