//! Nodes that write to real MySQL, MariaDB and MinIO servers.

mod commands;
mod existing;
mod failover;
mod mysql_tls;
#[cfg(feature = "nats")]
mod s3_broker;
pub(crate) mod s3_lake;
mod s3_memory;
mod s3_pace;
mod s3_restore;

use serde_json::{Value, json};
use tenure_testbed::{
    minio::{ACCESS_KEY, Minio, SECRET_KEY},
    mysql::{MySqlFlavour, MySqlServer},
};

use crate::support::cluster::{Bed, TIMEOUT, until};

/// Waits until every flow has stored the records that its feed has produced by now, and runs on `node` if one is given.
pub(crate) async fn catch_up(bed: &mut Bed, node: Option<&str>) {
    let api = bed.api();
    for (id, last) in bed.server.produced() {
        until(&format!("{id} has stored record {last} from {node:?}"), TIMEOUT, async || {
            let flow = api.flow(&id).await.unwrap_or_default();
            let position = flow["position"].as_str().and_then(|position| position.parse().ok());
            flow["state"] == "running" && node.is_none_or(|node| flow["node"] == node) && position >= Some(last)
        })
        .await;
    }
}

/// A server, and its database or bucket.
pub(crate) enum Destination {
    Database(MySqlServer, String),
    Bucket(Minio, String),
}

impl Destination {
    pub(crate) fn database(flavour: MySqlFlavour) -> Destination {
        let server = MySqlServer::start(flavour, &[]);
        let name = server.database();
        Destination::Database(server, name)
    }

    pub(crate) fn bucket() -> Destination {
        let server = Minio::start();
        let name = server.bucket();
        Destination::Bucket(server, name)
    }

    fn name(&self) -> String {
        match self {
            Destination::Database(server, _) => format!("{:?}", server.flavour),
            Destination::Bucket(..) => "MinIO".to_owned(),
        }
    }

    /// Returns a sink for the table `trades`.
    pub(crate) fn sink(&self, columns: &Value) -> Value {
        match self {
            Destination::Database(server, name) => {
                json!({ "mysql": { "url": { "value": server.url(name) }, "table": "trades", "columns": columns } })
            }
            Destination::Bucket(server, name) => s3_sink(server, name, columns),
        }
    }

    /// Queries the table `trades` with the server's own client, or with DuckDB.
    fn query(&self, sql: &str) -> String {
        match self {
            Destination::Database(server, name) => server.sql(name, sql),
            Destination::Bucket(server, name) => {
                server.query(name, &format!("CREATE VIEW trades AS FROM 'trades/*/*.parquet'; {sql}"))
            }
        }
    }
}

fn s3_sink(server: &Minio, bucket: &str, columns: &Value) -> Value {
    json!({ "s3": {
        "url": format!("s3://{bucket}/trades"), "endpoint": server.endpoint(), "every": "1s", "columns": columns,
        "access_key": { "value": ACCESS_KEY }, "secret_key": { "value": SECRET_KEY },
    } })
}
