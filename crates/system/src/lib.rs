//! Access to the machine and the process: files, secrets, disks, file descriptors, signals and standard error.

pub mod access;
pub mod bounded;
pub mod descriptors;
pub mod disk;
pub mod document_files;
pub mod encoding;
pub mod error;
pub mod keyring;
pub mod pem;
pub mod random;
pub mod secret;
pub mod signals;
pub mod socket_owner;
pub mod stderr;
pub mod tcp;
pub mod tls;
