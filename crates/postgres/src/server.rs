//! Connects to a PostgreSQL server that holds the cluster's store. The connection string works as it does for a sink,
//! but the password can come from more places.

use std::{fmt, path::Path, time::Duration};

use tokio::task::AbortHandle;
use tokio_postgres::Client;

use crate::address::{Address, InvalidConnectionString, LoginError, ServerAccess};

/// The address of a PostgreSQL server. Connecting skips hosts that are down, unresponsive or read-only. The password is
/// never displayed.
pub struct Server(Address);

impl Server {
    /// Parses the store's connection string, in libpq's URL or key-value form, and reads the files that it names. The
    /// login to each host times out after `host_timeout`, unless the string sets `connect_timeout`.
    ///
    /// The password is taken from the first of these that is available: `password_file`, the connection string,
    /// `PGPASSWORD`, the string's `passfile`, and `PGPASSFILE`. After this call, flows and catalogs cannot read the
    /// variable or file that holds the password.
    ///
    /// # Errors
    /// Fails if the string is invalid, or a file cannot be used.
    pub fn parse(
        text: &str,
        password_file: Option<&Path>,
        host_timeout: Duration,
    ) -> Result<Server, InvalidConnectionString> {
        let address = Address::of_store(text, password_file, |name| std::env::var(name).ok());
        let address = address.map_err(InvalidConnectionString)?;
        address.protect_password();
        Ok(Server(address.with_default_timeout(host_timeout)))
    }

    /// Logs in as `application_name` to the server that accepts writes. Returns the client and a handle to the task
    /// that drives the connection; aborting the task closes the connection immediately.
    ///
    /// # Errors
    /// Fails if no host is usable. The message has each host's error.
    pub async fn log_in(&self, application_name: &str) -> Result<(Client, AbortHandle), LoginError> {
        self.0.log_in(application_name, ServerAccess::Write).await
    }
}

/// Formats the address as `host:port/database`.
impl fmt::Display for Server {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.0.fmt(f)
    }
}

impl fmt::Debug for Server {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "Server({self})")
    }
}
