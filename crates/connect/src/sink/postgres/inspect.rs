//! A connection of its own for a tool that looks at a sink from outside, such as `tenure verify`.
//! Nothing of the data path uses it, and no claim ever ends it.

use tenure_core::flow::{Reason, reason::Code, spec::Secret};
use tokio::task::AbortHandle;
use tokio_postgres::Client;

use super::{
    address::{Address, Need},
    session::{spoken, unreachable},
};
use crate::secret;

/// A live connection, encrypted as the sink's own would be. Dropping it closes the socket.
pub struct Inspection {
    /// Where statements go.
    pub client: Client,
    address: Address,
    driver: AbortHandle,
}

impl Inspection {
    /// Connects to where the secret says, under that name. There may be a pooler in between: settings hold
    /// within a transaction only, and nothing may be prepared. Must be called within a tokio runtime.
    ///
    /// # Errors
    /// The secret is missing here, or the server cannot be reached.
    pub async fn open(url: &Secret, application_name: &str) -> Result<Inspection, Reason> {
        let address = Address::parse(&secret::resolve(url)?)?;
        let (client, driver) = address.connect(application_name, Need::Read).await?;
        Ok(Inspection { client, address, driver })
    }

    /// `host:port/database`, for people.
    pub fn place(&self) -> String {
        self.address.to_string()
    }

    /// An error of a statement, told of this place: the server's refusal, or that it is gone.
    pub fn blame(&self, error: &tokio_postgres::Error) -> Reason {
        match error.as_db_error() {
            Some(_) => Reason::new(Code::SinkRefuses, format!("postgres {}: {}", self.address, spoken(error))),
            None => unreachable(&self.address, error),
        }
    }
}

impl Drop for Inspection {
    fn drop(&mut self) {
        self.driver.abort();
    }
}
