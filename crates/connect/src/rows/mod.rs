//! Where a catalog's rows come from: one file a source. A source gives all of its rows or an error, never a part.

mod csv;
mod dynamodb;
mod file;
mod http;
mod list;
#[cfg(feature = "mongodb")]
mod mongodb;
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
    list::{BYTES_MAX, COLUMNS_MAX, ROWS_MAX, RowList, elements, members, within},
    text::parse,
    yaml::cause_of_error as cause_of_yaml_error,
};
use crate::{access::FlowAccess, http::HttpClient, reach::Reach, secret, source::exec::ExecList};

/// Reads lists: the real ones, or a simulator's.
pub trait RowReader: Send + Sync {
    /// The whole list, or why not. The source's secrets are open. Dropping the future ends the read.
    fn read<'a>(&'a self, from: &'a RowSource) -> BoxFuture<'a, Result<RowList, String>>;
}

/// The sources of this build.
pub struct RowSources {
    exec: ExecList,
    access: FlowAccess,
    aws: Provider,
    http: HttpClient,
}

impl RowSources {
    /// With the commands that the operator listed, the variables and files that are allowed, and this node's credentials
    /// of AWS.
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
            RowSource::MongoDb(_) => Box::pin(std::future::ready(Err(crate::sink::without_mongodb().detail))),
            RowSource::Http(from) => Box::pin(http::read(from, &self.http)),
            RowSource::File(from) => Box::pin(file::read(from)),
            RowSource::Exec(from) => Box::pin(async {
                let printed = self.exec.output(&from.name, BYTES_MAX).await.map_err(|reason| reason.detail)?;
                blocking(move || parse(&printed, RowFormat::Ndjson, "", "")).await
            }),
        }
    }
}

/// The name of a column without its letter case, which databases and spreadsheets change.
pub fn folded(name: &str) -> String {
    name.to_uppercase().to_lowercase()
}

/// The JSON for a value of CSV or YAML without quotes. It is text as it was written, unless JSON would read it as a
/// whole number. Exports write such a number as `101` or as `101.0`, and every format has to give the same flow.
fn unquoted_value(text: &str) -> String {
    let digits = text.strip_suffix(".0").unwrap_or(text);
    let digits = digits.strip_prefix('-').unwrap_or(digits);
    let is_whole =
        digits == "0" || !digits.is_empty() && !digits.starts_with('0') && digits.bytes().all(|b| b.is_ascii_digit());
    if is_whole { text.to_owned() } else { serde_json::Value::from(text).to_string() }
}

/// Files may take long, and so does parsing 64 MiB: not on the threads of feeds.
async fn blocking<T: Send + 'static>(work: impl FnOnce() -> Result<T, String> + Send + 'static) -> Result<T, String> {
    tokio::task::spawn_blocking(work).await.map_err(|error| error.to_string())?
}

async fn resolved(secret: &Secret) -> Result<String, String> {
    secret::resolve_elsewhere(secret).await.map_err(|reason| reason.detail)
}
