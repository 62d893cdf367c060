//! Connects a node to the database that holds the store.

use std::{sync::Arc, time::Duration};

use futures_util::FutureExt as _;
use tenure_aws::DynamoDb;
use tenure_store::TimeoutScale;
use tenure_store_journal::{
    driver::{Cause, Driver, TableOpenError},
    dynamodb,
    postgres::{Login, Postgres},
};
use tenure_system::error::StartError;
use tokio::time::sleep;
use tracing::Level;

use super::waiting::WaitReporter;

/// Delay before retrying an unreachable database.
const RETRY_INTERVAL: Duration = Duration::from_secs(1);
/// Timeout for connecting to DynamoDB. This base value is scaled in proportion to the configured RPC timeout.
const CONNECT_TIMEOUT: Duration = Duration::from_millis(500);

/// The settings of a table that has not been opened yet.
enum Table<'a> {
    Postgres(Login, &'a str),
    DynamoDb(Box<DynamoDb>, &'a str),
}

impl Table<'_> {
    async fn open(&self, scale: TimeoutScale) -> Result<Arc<dyn Driver>, TableOpenError> {
        Ok(match self {
            Table::Postgres(login, name) => Arc::new(Postgres::open(Arc::clone(login), name, scale).await?),
            Table::DynamoDb(client, name) => {
                Arc::new(dynamodb::DynamoDbTable::open(DynamoDb::clone(client), name, scale.rpc_timeout()).await?)
            }
        })
    }
}

/// Opens the store's database table, and returns the table and a human-readable description of its location. If the
/// database is unreachable, waits for it, because the database's container may start later than this one.
///
/// # Errors
/// Fails if there is a problem that an operator must fix. The message says what to do.
pub(super) async fn table(
    options: &tenure_config::Config,
    database: &tenure_config::JournalDatabase,
    waiting: &mut WaitReporter,
) -> Result<(Arc<dyn Driver>, String), StartError> {
    let fault = |why| StartError(format!("store: {why}"));
    let scale = TimeoutScale::new(options.timing.rpc_timeout);
    let (table, place) = find(options, database, scale).map_err(fault)?;
    loop {
        match table.open(scale).await {
            Ok(driver) => return Ok((driver, place)),
            Err(TableOpenError::Unusable(why)) => return Err(fault(why)),
            Err(TableOpenError::Unreachable(why)) => {
                waiting.report(Level::WARN, &format!("cannot reach the store: {why}; retrying"));
            }
        }
        sleep(RETRY_INTERVAL).await;
    }
}

fn find<'a>(
    options: &tenure_config::Config,
    database: &'a tenure_config::JournalDatabase,
    scale: TimeoutScale,
) -> Result<(Table<'a>, String), String> {
    match database {
        tenure_config::JournalDatabase::Postgres(postgres) => {
            let server = Arc::new(postgres.server(scale.rpc_timeout()).map_err(|error| error.0)?);
            let place = format!("{server}, table {}", postgres.table);
            let application: Arc<str> = format!("tenure/{}", options.name).into();
            let login: Login = Arc::new(move || {
                let (server, application) = (Arc::clone(&server), Arc::clone(&application));
                async move {
                    let logged_in = server.log_in(&application).await;
                    logged_in.map_err(|error| Cause { message: error.reason.detail, is_timeout: error.is_timeout })
                }
                .boxed()
            });
            Ok((Table::Postgres(login, &postgres.table), place))
        }
        tenure_config::JournalDatabase::DynamoDb(dynamodb) => {
            let client = dynamodb.client(scale.apply(CONNECT_TIMEOUT)).map_err(|error| error.to_string())?;
            let place = format!("{}, table {}", client.host(), dynamodb.table);
            Ok((Table::DynamoDb(Box::new(client), &dynamodb.table), place))
        }
    }
}
