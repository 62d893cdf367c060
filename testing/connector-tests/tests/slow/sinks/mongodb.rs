//! Tests the MongoDB sink against a real `mongod`.

mod conflicts;
mod documentdb;
mod gaps;
mod holders;
mod records;
mod servers;

use std::sync::{
    Arc, LazyLock,
    atomic::{AtomicU32, Ordering},
};

use mongodb::{
    Client,
    bson::{Bson, Document, doc},
};
use serde_json::{Value, json};
use tenure_connector::sink::FlowSink;
use tenure_sinks::registry::Sinks;
use tenure_testbed::mongodb::MongoDb;
use tokio::runtime::Runtime;

use super::{commit_faults::CommitFaults, faults::Server};
use crate::support::{
    sinks::{Database, open, spec},
    tables::Tables,
};

/// A server shared by all tests that do not disrupt it.
static SERVER: LazyLock<MongoDb> = LazyLock::new(MongoDb::replica_set);

/// One test's database.
struct Mongo {
    url: String,
}

crate::fence_contract!(super::Mongo::on(&super::SERVER));
crate::sharing_contract!(super::Mongo::on(&super::SERVER));
crate::archive_contract!(super::Mongo::on(&super::SERVER));
crate::lost_tables_contract!(super::Mongo::on(&super::SERVER));
crate::value_contract!(super::Mongo::on(&super::SERVER));
crate::fault_contract!(super::Mongo::on(&super::SERVER));
crate::conflict_contract!(super::Mongo::on(&super::SERVER));
crate::latest_contract!(super::Mongo::on(&super::SERVER));
crate::tables_contract!(super::Mongo::on(&super::SERVER), server);

impl Mongo {
    fn on(server: &MongoDb) -> Mongo {
        static NUMBER: AtomicU32 = AtomicU32::new(0);
        Mongo::named(server, &format!("d{}", NUMBER.fetch_add(1, Ordering::Relaxed)))
    }

    fn admin(server: &MongoDb) -> Mongo {
        Mongo::named(server, "admin")
    }

    fn named(server: &MongoDb, database: &str) -> Mongo {
        Mongo { url: format!("{}/{database}?directConnection=true", server.url()) }
    }

    /// Runs a database command, as an operator would, and returns the response.
    fn command(&self, command: Document) -> Document {
        let request = async {
            let client = Client::with_uri_str(&self.url).await.unwrap();
            client.default_database().unwrap().run_command(command).await.unwrap()
        };
        std::thread::scope(|scope| scope.spawn(|| Runtime::new().unwrap().block_on(request)).join().unwrap())
    }

    fn list(&self, command: Document) -> Vec<Document> {
        let response = self.command(command);
        let all = response.get_document("cursor").unwrap().get_array("firstBatch").unwrap();
        all.iter().map(|one| one.as_document().unwrap().clone()).collect()
    }

    fn documents(&self, collection: &str) -> Vec<Document> {
        self.list(doc! { "find": collection, "sort": { "_id": 1 }, "batchSize": 1_000_000 })
    }
}

impl Server for Mongo {
    fn behind_proxy(&self) -> (Mongo, CommitFaults) {
        let faults = CommitFaults::start(SERVER.port());
        (Mongo { url: faults.proxy.url(&self.url) }, faults)
    }
}

impl Tables for Mongo {
    fn select_from(&self, table: &str, columns: &[&str]) -> Vec<Vec<String>> {
        let text = |value: Option<&Bson>| match value {
            None | Some(Bson::Null) => "NULL".to_owned(),
            Some(Bson::String(text)) => text.clone(),
            Some(Bson::DateTime(time)) => time.try_to_rfc3339_string().unwrap(),
            Some(other) => other.to_string(),
        };
        let documents = self.list(doc! { "find": table, "sort": { columns[0]: 1 }, "batchSize": 1_000_000 });
        documents.iter().map(|one| columns.iter().map(|name| text(one.get(name))).collect()).collect()
    }
}

impl Database for Mongo {
    fn sink(&self, fields: Value) -> Value {
        json!({"mongodb": {"url": {"value": self.url}, "collection": "t", "fields": fields}})
    }

    fn handle(&self, sinks: &Sinks, flow: &str) -> Arc<dyn FlowSink> {
        open(sinks, &spec(flow, self.sink(json!({"n": "/n"}))))
    }

    fn numbers(&self) -> Vec<i64> {
        let mut all: Vec<i64> = self.documents("t").iter().map(|one| one.get_i64("n").unwrap()).collect();
        all.sort_unstable();
        all
    }

    fn select(&self, columns: &[&str]) -> Vec<Vec<String>> {
        self.select_from("t", columns)
    }

    fn tables(&self) -> Vec<String> {
        let all = self.list(doc! { "listCollections": 1 });
        let mut names: Vec<String> = all.iter().map(|one| one.get_str("name").unwrap().to_owned()).collect();
        names.sort();
        names
    }

    fn run(&self, command: &str) {
        self.command(serde_json::from_str(command).unwrap());
    }

    fn drop_tables(&self) -> bool {
        self.run(r#"{"dropDatabase": 1}"#);
        false
    }

    fn create_table(&self, name: &str) {
        self.command(doc! { "insert": name, "documents": [{ "mine": 1 }] });
    }

    fn drop_table(&self, name: &str) {
        self.command(doc! { "drop": name });
    }

    fn break_table(&self) {
        self.drop_table("t");
        self.run(r#"{"create": "t", "capped": true, "size": 4096}"#);
    }

    fn reject_duplicates(&self) {
        self.run(r#"{"createIndexes": "t", "indexes": [{"name": "unique_n", "key": {"n": 1}, "unique": true}]}"#);
    }

    fn store_origin(&self) {
        let origin = self.documents("tenure_flow_fence")[0].get_i64("origin").unwrap();
        self.command(doc! { "insert": "t", "documents": [{ "n": origin }] });
    }

    fn unfit(&self) -> Value {
        self.run(r#"{"create": "ring", "capped": true, "size": 4096}"#);
        self.other_table("ring", json!({}))
    }
}
