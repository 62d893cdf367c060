//! Access to the machine that a node runs on: its files, secrets, disks and file descriptors.

pub mod access;
pub mod bounded;
pub mod descriptors;
pub mod disk;
pub mod encoding;
pub mod keyring;
pub mod pem;
pub mod percent;
pub mod secret;
