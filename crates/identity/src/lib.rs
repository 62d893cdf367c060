//! Cluster membership and authentication. A node belongs to the cluster if it knows the cluster secret.
//!
//! Every node derives two things from the secret: a certificate authority, and the key that signs API tokens. At
//! startup, the node generates a certificate and signs it with that authority. No other service is involved, the
//! derived certificates never expire, and nothing is written to disk.

pub mod access;
pub mod authority;
pub mod certificates;
pub mod derive;
mod gate;
pub mod http;
mod process;
pub mod secret;
pub mod transport;

pub use gate::{AcceptedConnection, TlsGate};
pub use tenure_store_embedded::Stream;

pub use self::process::{DerivedKeys, Identity};
