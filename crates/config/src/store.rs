//! Parses the `--store` setting, which selects where the cluster's state is kept.

use std::{fmt, path::PathBuf, time::Duration};

use clap::ValueEnum;
use tenure_aws::{DynamoDb, Misconfigured};
use tenure_identity::http;
use tenure_postgres::{address::InvalidConnectionString, server::Server};
use tenure_store_journal::postgres::TABLE;

const SUPPORTED_STORES: &str =
    "embedded (which needs no other system), memory, postgres://USER@HOST/DATABASE or dynamodb://TABLE";

/// The storage backend for the cluster's state.
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum StoreKind {
    /// The state is replicated between the servers' data directories.
    Embedded,
    /// The state is kept in this process only, and is lost when it exits.
    Memory,
    /// The state is kept in a database that all nodes can reach.
    Database(JournalDatabase),
}

/// The kinds of databases that can hold a store.
#[derive(Clone, Copy, PartialEq, Eq, Debug, ValueEnum)]
pub enum DatabaseKind {
    /// PostgreSQL.
    Postgres,
    /// DynamoDB.
    Dynamodb,
}

/// The database that holds the store.
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum JournalDatabase {
    /// A PostgreSQL table.
    Postgres(PostgresStore),
    /// A DynamoDB table.
    DynamoDb(DynamoDbStore),
}

impl JournalDatabase {
    /// Returns the kind of database, as shown in the API and in messages.
    pub fn kind(&self) -> &'static str {
        match self {
            JournalDatabase::Postgres(_) => "postgres",
            JournalDatabase::DynamoDb(_) => "dynamodb",
        }
    }
}

/// A store in a DynamoDB table. Credentials come from the standard AWS sources.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct DynamoDbStore {
    /// The table's name.
    pub table: String,
    /// The table's region, or `None` to take it from the environment.
    pub region: Option<String>,
    /// A custom endpoint URL, or `None` for the region's standard endpoint.
    pub endpoint: Option<String>,
    /// The IAM role to assume, or `None` to use the process's own credentials.
    pub role_arn: Option<String>,
}

impl DynamoDbStore {
    /// Creates a client for the table's region, without sending any request.
    ///
    /// # Errors
    /// Fails if no region is configured, or if an AWS setting is invalid.
    pub fn client(&self, connect_timeout: Duration) -> Result<DynamoDb, Misconfigured> {
        DynamoDb::new(http::aws(connect_timeout), self.region.as_deref(), self.endpoint.as_deref())
            .and_then(|client| client.with_role(self.role_arn.as_deref()))
    }
}

/// A store in a PostgreSQL table. The `Debug` output omits the URL, because it may contain a password.
#[derive(Clone, PartialEq, Eq)]
pub struct PostgresStore {
    url: String,
    /// The value of `--store-password-file`.
    password_file: Option<PathBuf>,
    /// The table's name.
    pub table: String,
}

impl PostgresStore {
    /// Returns the settings for connecting to the database server. A host is skipped if the login takes longer than
    /// `host_timeout`. A `connect_timeout` in the URL overrides `host_timeout`.
    ///
    /// # Errors
    /// Fails if the connection string is invalid, or refers to an invalid file.
    pub fn server(&self, host_timeout: Duration) -> Result<Server, InvalidConnectionString> {
        Server::parse(&self.url, self.password_file.as_deref(), host_timeout)
    }
}

impl fmt::Debug for PostgresStore {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Postgres").field("table", &self.table).finish_non_exhaustive()
    }
}

impl StoreKind {
    /// Whether nodes discover the servers through the store itself, so that `--join` is not needed.
    pub fn discovers_servers(&self) -> bool {
        match self {
            StoreKind::Embedded | StoreKind::Memory => false,
            StoreKind::Database(_) => true,
        }
    }

    pub(crate) fn parse(given: Option<&str>, password_file: Option<PathBuf>) -> Result<StoreKind, String> {
        let given = given.map(str::trim).unwrap_or("embedded");
        let scheme = given.split_once("://").map(|(scheme, _)| scheme.to_ascii_lowercase());
        match (given.to_ascii_lowercase().as_str(), scheme.as_deref()) {
            (_, Some("postgres" | "postgresql")) => {
                postgres(given, password_file).map_err(|why| format!("store: {why}"))
            }
            _ if password_file.is_some() => {
                Err("store-password-file: only a PostgreSQL store has a password; set --store postgres://..."
                    .to_owned())
            }
            ("embedded", _) => Ok(StoreKind::Embedded),
            ("memory", _) => Ok(StoreKind::Memory),
            (_, Some("dynamodb")) => dynamodb(given).map_err(|why| format!("store: {why}")),
            // Do not echo a value that is not a URL, because it may be a misplaced password.
            (_, None) => Err(format!("store: unknown kind of store; expected {SUPPORTED_STORES}")),
            (_, Some(scheme)) => {
                Err(format!("store: {scheme} is not supported as a store; expected {SUPPORTED_STORES}"))
            }
        }
    }
}

/// Returns the definition of the store's table (named `table`, or the default), and the privileges that servers need on
/// it.
pub fn schema(database: DatabaseKind, table: Option<&str>) -> String {
    match database {
        DatabaseKind::Postgres => tenure_store_journal::postgres::schema(table.unwrap_or(TABLE)),
        DatabaseKind::Dynamodb => {
            let variable = |name| std::env::var(name).ok().filter(|region| !region.is_empty());
            let region = variable("AWS_REGION").or_else(|| variable("AWS_DEFAULT_REGION"));
            let table = table.unwrap_or(tenure_store_journal::dynamodb::TABLE);
            tenure_store_journal::dynamodb::schema(table, region.as_deref())
        }
    }
}

/// The environment variable of `--store`.
const STORE_VARIABLE: &str = "TENURE_STORE";

/// Parses a PostgreSQL store URL. The `table` parameter is Tenure's own, so it is removed from the connection string.
fn postgres(url: &str, password_file: Option<PathBuf>) -> Result<StoreKind, String> {
    let (place, parameters) = url.split_once('?').unwrap_or((url, ""));
    let (ours, theirs): (Vec<&str>, Vec<&str>) = parameters
        .split('&')
        .filter(|parameter| !parameter.is_empty())
        .partition(|parameter| parameter.starts_with("table="));
    let url = if theirs.is_empty() { place.to_owned() } else { format!("{place}?{}", theirs.join("&")) };
    let table = parse_query(&ours.join("&"))?.pop().map_or_else(|| TABLE.to_owned(), |(_, table)| table);
    if table.is_empty() || table.contains('\0') {
        return Err("the `table` parameter is not a valid table name".to_owned());
    }
    let login = place.rsplit_once('@').and_then(|(start, _)| start.split_once("://"));
    let has_password =
        login.is_some_and(|(_, login)| login.contains(':')) || theirs.iter().any(|it| it.starts_with("password="));
    if has_password && let Ok(value) = std::env::var(STORE_VARIABLE) {
        tenure_system::secret::protect_store_variable(STORE_VARIABLE, &value);
    }
    let store = PostgresStore { url, password_file, table };
    // This call validates the settings without connecting. As a side effect, it stops flows from reading the store's
    // password. Workers run flows, so they must make this call too.
    store.server(Duration::ZERO).map_err(|error| error.0)?;
    Ok(StoreKind::Database(JournalDatabase::Postgres(store)))
}

fn dynamodb(url: &str) -> Result<StoreKind, String> {
    let place = url.split_once("://").map_or("", |(_, place)| place);
    let (table, parameters) = place.split_once('?').unwrap_or((place, ""));
    let table = table.trim_end_matches('/');
    let is_name = |c: char| c.is_ascii_alphanumeric() || ['_', '-', '.'].contains(&c);
    if !(3..=255).contains(&table.len()) || !table.chars().all(is_name) {
        return Err("expected dynamodb://TABLE, where the table's name has 3 to 255 letters, digits, `_`, `-` and `.`"
            .to_owned());
    }
    let mut store = DynamoDbStore { table: table.to_owned(), region: None, endpoint: None, role_arn: None };
    for (name, value) in parse_query(parameters)? {
        match name.as_str() {
            "region" => store.region = Some(value),
            "endpoint" => store.endpoint = Some(value),
            "role_arn" => store.role_arn = Some(value),
            _ => return Err(format!("dynamodb:// has no parameter {name}; expected region, endpoint or role_arn")),
        }
    }
    Ok(StoreKind::Database(JournalDatabase::DynamoDb(store)))
}

/// Parses a URL query string of the form `name=value&name=value`.
fn parse_query(parameters: &str) -> Result<Vec<(String, String)>, String> {
    let written = reqwest::Url::parse(&format!("store:?{parameters}")).map_err(|error| error.to_string())?;
    Ok(written.query_pairs().into_owned().collect())
}

#[cfg(test)]
mod tests {
    use super::*;

    fn parse(given: Option<&str>) -> Result<StoreKind, String> {
        StoreKind::parse(given, None)
    }

    #[test]
    fn a_password_file_is_rejected_if_it_is_unreadable_or_the_store_is_not_postgres() {
        let error = |store| StoreKind::parse(store, Some("/no/password".into())).unwrap_err();
        assert!(error(None).starts_with("store-password-file: only a PostgreSQL store"));
        assert!(error(Some("postgres://me@h/d")).contains("cannot read the password file /no/password"));
    }

    fn parsed(text: &str) -> PostgresStore {
        match parse(Some(text)) {
            Ok(StoreKind::Database(JournalDatabase::Postgres(store))) => store,
            other => panic!("{other:?}"),
        }
    }

    #[test]
    fn a_postgres_store_url_may_specify_a_table() {
        let store = parsed("postgres://me:pw@db.internal/ops?sslmode=disable&table=ops.b%20c");
        assert_eq!(
            (store.table.as_str(), store.server(Duration::ZERO).unwrap().to_string().as_str()),
            ("ops.b c", "db.internal:5432/ops")
        );
        assert_eq!(parsed("PostgreSQL://me@a,b:6432/ops").table, TABLE);
    }

    #[test]
    fn a_dynamodb_store_url_may_specify_a_region() {
        let store = DynamoDbStore {
            table: "tenure".to_owned(),
            region: Some("eu-west-1".to_owned()),
            endpoint: None,
            role_arn: None,
        };
        let parsed = parse(Some("dynamodb://tenure?region=eu-west-1"));
        assert_eq!(parsed, Ok(StoreKind::Database(JournalDatabase::DynamoDb(store))));
        for (wrong, expected) in
            [("dynamodb://", "dynamodb://TABLE"), ("dynamodb://a b", "letters"), ("dynamodb://abc?zone=1", "zone")]
        {
            assert!(parse(Some(wrong)).is_err_and(|why| why.contains(expected)), "{wrong}");
        }
    }

    #[test]
    fn errors_and_debug_output_never_show_the_password() {
        let store = parsed("postgres://me:hunter2@h/d?sslmode=disable");
        assert!(!format!("{store:?} {:?}", store.server(Duration::ZERO)).contains("hunter2"));
        for wrong in
            ["postgres://me:hunter2@@h/d", "postgres://me:hunter2@h/d?sslmod=x", "me:hunter2@h", "etcd://hunter2@h"]
        {
            let problem = parse(Some(wrong)).unwrap_err();
            assert!(problem.starts_with("store: ") && !problem.contains("hunter2"), "{problem}");
        }
    }

    #[test]
    fn the_store_kind_is_parsed_regardless_of_case_and_surrounding_spaces() {
        assert_eq!(parse(Some(" Embedded ")), Ok(StoreKind::Embedded));
        assert_eq!(parse(None), Ok(StoreKind::Embedded));
        assert_eq!(parse(Some("MEMORY")), Ok(StoreKind::Memory));
    }
}
