//! Reads the rows of catalogs, with one module per kind of source. A source returns either all of its rows or an error,
//! never a partial list.
//!
//! Every read covers the complete list. A query for only the new rows would miss deleted rows, and rows from
//! transactions that commit late.

mod dynamodb;
mod file;
mod http;
#[cfg(feature = "mongodb")]
mod mongodb;
#[cfg(feature = "mysql")]
mod mysql;
mod offload;
mod postgres;

use futures_util::future::BoxFuture;
use tenure_aws::Provider;
use tenure_connector::row_reader::RowReader;
use tenure_document::{
    catalog::{ListError, RowFormat, RowSource},
    host::{Host, HostLocation},
    list::{MAX_LIST_BYTES, RowList, text::parse},
};
use tenure_net::{http::HttpClient, reach::ApprovedNetworks};
use tenure_sources::exec::ExecList;
use tenure_system::access::FlowAccess;

use self::offload::blocking;

/// The production [`RowReader`]. It reads catalog rows from every kind of source that this build supports.
pub struct RowSources {
    exec: ExecList,
    access: FlowAccess,
    aws: Provider,
    http: HttpClient,
    networks: ApprovedNetworks,
}

impl RowSources {
    /// Creates a reader of catalog rows. `exec` lists the commands that the operator allows, and `access` lists the
    /// allowed environment variables and files. `aws` provides this node's AWS credentials.
    pub fn new(exec: ExecList, access: FlowAccess, aws: Provider) -> RowSources {
        RowSources { exec, access, aws, http: HttpClient::default(), networks: ApprovedNetworks::default() }
    }

    /// Sets the private networks in which rows need no approval.
    #[must_use]
    pub fn reaching(self, networks: ApprovedNetworks) -> RowSources {
        RowSources { networks, ..self }
    }
}

impl RowReader for RowSources {
    fn read<'a>(&'a self, from: &'a RowSource) -> BoxFuture<'a, Result<RowList, ListError>> {
        Box::pin(async move {
            let (access, source) = (self.access.clone(), from.clone());
            blocking(move || access.check_rows(&source).map_err(|reason| ListError(reason.detail))).await?;
            self.read_allowed(from).await
        })
    }

    fn locate<'a>(&'a self, host: &'a Host) -> BoxFuture<'a, Option<HostLocation>> {
        Box::pin(self.networks.locate(host))
    }
}

impl RowSources {
    fn read_allowed<'a>(&'a self, from: &'a RowSource) -> BoxFuture<'a, Result<RowList, ListError>> {
        match from {
            RowSource::Postgres(from) => Box::pin(postgres::read(from)),
            RowSource::DynamoDb(from) => Box::pin(dynamodb::read(from, &self.aws)),
            #[cfg(feature = "mongodb")]
            RowSource::MongoDb(from) => Box::pin(mongodb::read(from)),
            #[cfg(not(feature = "mongodb"))]
            RowSource::MongoDb(_) => {
                Box::pin(std::future::ready(Err(tenure_sinks::built::not_built(from.kind()).detail.into())))
            }
            #[cfg(feature = "mysql")]
            RowSource::MySql(from) => Box::pin(mysql::read(from)),
            #[cfg(not(feature = "mysql"))]
            RowSource::MySql(_) => {
                Box::pin(std::future::ready(Err(tenure_sinks::built::not_built(from.kind()).detail.into())))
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
