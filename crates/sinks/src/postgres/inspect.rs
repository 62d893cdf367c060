//! A separate connection for tools that inspect a sink, such as `tenure verify`. The data path does not use it, and a
//! claim never terminates it.

use tenure_document::flow::{Reason, reason::Code, spec::Secret};
use tenure_postgres::{
    address::{Address, ServerAccess},
    error::error_message,
};
use tenure_system::secret;
use tokio::task::AbortHandle;
use tokio_postgres::Client;

use super::session::unreachable;

/// An open connection with the same TLS settings as the sink's. Dropping it closes the socket.
pub struct Inspection {
    /// The client for running statements.
    pub client: Client,
    address: Address,
    driver: AbortHandle,
}

impl Inspection {
    /// Connects to the URL in the secret as `application_name`. The connection may go through a pooler, so settings
    /// last only for a transaction and statements must not be prepared. Must be called inside a Tokio runtime.
    ///
    /// # Errors
    /// Fails if the secret is missing on this machine, or the server is unreachable.
    pub async fn open(url: &Secret, application_name: &str) -> Result<Inspection, Reason> {
        let address = Address::parse(&secret::resolve(url)?)?;
        let (client, driver) = address.connect(application_name, ServerAccess::Read).await?;
        Ok(Inspection { client, address, driver })
    }

    /// Returns the address to show in messages, as `host:port/database`.
    pub fn place(&self) -> String {
        self.address.to_string()
    }

    /// Converts a statement's error into a reason that names this database: `sink_refuses` if the server returned the
    /// error, otherwise `sink_unreachable`.
    pub fn error_reason(&self, error: &tokio_postgres::Error) -> Reason {
        match error.as_db_error() {
            Some(_) => Reason::new(Code::SinkRefuses, format!("postgres {}: {}", self.address, error_message(error))),
            None => unreachable(&self.address, error),
        }
    }
}

impl Drop for Inspection {
    fn drop(&mut self) {
        self.driver.abort();
    }
}
