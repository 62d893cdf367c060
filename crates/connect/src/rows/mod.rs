//! Reads the rows of catalogs, with one module per kind of source. A source returns either all of its rows or an error,
//! never a partial list.

mod csv;
mod dynamodb;
mod file;
mod http;
mod list;
#[cfg(feature = "mongodb")]
mod mongodb;
#[cfg(feature = "mysql")]
mod mysql;
mod paging;
mod postgres;
mod text;
mod yaml;

use futures_util::future::BoxFuture;
use tenure_aws::Provider;
use tenure_core::{
    catalog::{RowFormat, RowSource},
    flow::spec::Secret,
};

pub use self::{
    list::{MAX_LIST_BYTES, MAX_LIST_COLUMNS, MAX_LIST_ROWS, RowList, at_pointer, elements, members},
    text::parse,
    yaml::cause_of_error as cause_of_yaml_error,
};
use crate::{access::FlowAccess, http::HttpClient, reach::Reach, secret, source::exec::ExecList};

/// Reads the rows of a catalog. It is implemented for the real sources and by the simulator.
pub trait RowReader: Send + Sync {
    /// Reads all rows of the catalog, or returns an error message. The secrets in `from` must already be decrypted.
    /// Dropping the future cancels the read.
    fn read<'a>(&'a self, from: &'a RowSource) -> BoxFuture<'a, Result<RowList, String>>;
}

/// The production [`RowReader`]. It reads catalog rows from every kind of source that this build supports.
pub struct RowSources {
    exec: ExecList,
    access: FlowAccess,
    aws: Provider,
    http: HttpClient,
}

impl RowSources {
    /// Creates a reader of catalog rows. `exec` lists the commands that the operator allows, and `access` lists the
    /// allowed environment variables and files. `aws` provides this node's AWS credentials.
    pub fn new(exec: ExecList, access: FlowAccess, aws: Provider) -> RowSources {
        RowSources { exec, access, aws, http: HttpClient::new(Reach::Anywhere) }
    }
}

impl RowReader for RowSources {
    fn read<'a>(&'a self, from: &'a RowSource) -> BoxFuture<'a, Result<RowList, String>> {
        Box::pin(async move {
            let (access, source) = (self.access.clone(), from.clone());
            blocking(move || access.check_rows(&source).map_err(|reason| reason.detail)).await?;
            self.read_allowed(from).await
        })
    }
}

impl RowSources {
    fn read_allowed<'a>(&'a self, from: &'a RowSource) -> BoxFuture<'a, Result<RowList, String>> {
        match from {
            RowSource::Postgres(from) => Box::pin(postgres::read(from)),
            RowSource::DynamoDb(from) => Box::pin(dynamodb::read(from, &self.aws)),
            #[cfg(feature = "mongodb")]
            RowSource::MongoDb(from) => Box::pin(mongodb::read(from)),
            #[cfg(not(feature = "mongodb"))]
            RowSource::MongoDb(_) => {
                Box::pin(std::future::ready(Err(crate::sink::optional::not_built(from.kind()).detail)))
            }
            #[cfg(feature = "mysql")]
            RowSource::MySql(from) => Box::pin(mysql::read(from)),
            #[cfg(not(feature = "mysql"))]
            RowSource::MySql(_) => {
                Box::pin(std::future::ready(Err(crate::sink::optional::not_built(from.kind()).detail)))
            }
            RowSource::Http(from) => Box::pin(http::read(from, &self.http)),
            RowSource::File(from) => Box::pin(file::read(from)),
            RowSource::Exec(from) => Box::pin(async {
                let printed = self.exec.output(&from.name, MAX_LIST_BYTES).await.map_err(|reason| reason.detail)?;
                blocking(move || parse(&printed, RowFormat::Ndjson, "", "")).await
            }),
        }
    }
}

/// Case-folds a column name, because databases and spreadsheets often change the case of names.
pub fn folded(name: &str) -> String {
    name.to_uppercase().to_lowercase()
}

/// Converts an unquoted CSV or YAML value to JSON. An integer becomes a JSON number, and any other value becomes a
/// string, exactly as written.
///
/// Both `101` and `101.0` count as integers. Export tools write either form, and a row must produce the same flow
/// whichever tool or format was used.
fn unquoted_value(text: &str) -> String {
    let digits = text.strip_suffix(".0").unwrap_or(text);
    let digits = digits.strip_prefix('-').unwrap_or(digits);
    let is_integer =
        digits == "0" || !digits.is_empty() && !digits.starts_with('0') && digits.bytes().all(|b| b.is_ascii_digit());
    if is_integer { text.to_owned() } else { serde_json::Value::from(text).to_string() }
}

/// Runs `work` on the blocking thread pool. File access can be slow, and so can parsing up to 64 MiB of rows. Neither
/// may stall the threads that run flows.
async fn blocking<T: Send + 'static>(work: impl FnOnce() -> Result<T, String> + Send + 'static) -> Result<T, String> {
    tokio::task::spawn_blocking(work).await.map_err(|error| error.to_string())?
}

async fn resolved(secret: &Secret) -> Result<String, String> {
    secret::resolve_async(secret).await.map_err(|reason| reason.detail)
}
