//! How a node reaches the database that holds the store.

use std::{sync::Arc, time::Duration};

use futures_util::FutureExt as _;
use tenure_aws::DynamoDb;
use tenure_store_journal::{
    driver::{Driver, Unopened},
    dynamodb,
    postgres::{Login, Postgres},
};
use tokio::time::sleep;
use tracing::Level;

use crate::{
    config,
    identity::http,
    runtime::{error::StartError, stderr},
};

/// A pause before a database that could not be reached is tried again.
const AGAIN: Duration = Duration::from_secs(1);
/// So often it is told that it still cannot.
const TOLD_EVERY: u32 = 30;
/// A call of DynamoDB may take so long, and a connection to it.
const ANSWER: Duration = Duration::from_millis(800);
const CONNECT: Duration = Duration::from_millis(500);

/// A table that is not opened yet.
enum Table<'a> {
    Postgres(Login, &'a str),
    DynamoDb(DynamoDb, &'a str),
}

impl Table<'_> {
    async fn open(&self) -> Result<Arc<dyn Driver>, Unopened> {
        Ok(match self {
            Table::Postgres(login, name) => Arc::new(Postgres::open(Arc::clone(login), name).await?),
            Table::DynamoDb(client, name) => {
                Arc::new(dynamodb::DynamoDbTable::open(client.clone(), name, ANSWER).await?)
            }
        })
    }
}

/// The database's table, and where it is, for people. It is waited for, because containers start in any order.
///
/// # Errors
/// Somebody has to do something first; what.
pub(super) async fn table(
    options: &config::Config,
    database: &config::JournalDatabase,
) -> Result<(Arc<dyn Driver>, String), StartError> {
    let fault = |why| StartError(format!("store: {why}"));
    let (table, place) = find(options, database).map_err(fault)?;
    let mut attempt = 0u32;
    loop {
        match table.open().await {
            Ok(driver) => return Ok((driver, place)),
            Err(Unopened::Unusable(why)) => return Err(fault(why)),
            Err(Unopened::Away(why)) if attempt.is_multiple_of(TOLD_EVERY) => {
                stderr::say(Level::WARN, format_args!("the store cannot be reached, and is tried again: {why}"));
            }
            Err(Unopened::Away(_)) => (),
        }
        attempt = attempt.wrapping_add(1);
        sleep(AGAIN).await;
    }
}

fn find<'a>(options: &config::Config, database: &'a config::JournalDatabase) -> Result<(Table<'a>, String), String> {
    match database {
        config::JournalDatabase::Postgres(postgres) => {
            let server = Arc::new(postgres.server()?);
            let place = format!("{server}, table {}", postgres.table);
            let application: Arc<str> = format!("tenure/{}", options.name).into();
            let login: Login = Arc::new(move || {
                let (server, application) = (Arc::clone(&server), Arc::clone(&application));
                async move { server.log_in(&application).await }.boxed()
            });
            Ok((Table::Postgres(login, &postgres.table), place))
        }
        config::JournalDatabase::DynamoDb(config::DynamoDbStore { table, region, endpoint }) => {
            let client = DynamoDb::new(http::aws(CONNECT)?, region.as_deref(), endpoint.as_deref());
            let client = client.map_err(|error| error.to_string())?;
            let place = format!("{}, table {table}", client.host());
            Ok((Table::DynamoDb(client, table), place))
        }
    }
}
