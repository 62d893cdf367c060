//! A MongoDB replica set with one member.

use std::{collections::HashSet, env, time::Duration};

use futures_util::TryStreamExt;
use mongodb::{
    Client, Collection,
    bson::{DateTime, Document, doc},
};
use serde_json::{Value, json};
use tenure_testbed::mongodb::MongoDb;

use crate::{
    database::{Database, Usage},
    harness::{
        cpu,
        nodes::URL_VARIABLE,
        records::{self, Record, Tally},
    },
};

pub(crate) struct Mongo {
    client: Client,
    /// The number of the current run, which is part of the database's name.
    run: usize,
    /// Number of `insertMany` calls. Each is a commit that the server does not count as a transaction.
    inserts: u64,
    server: MongoDb,
}

impl Mongo {
    /// Starts a server, or returns the reason why there is none.
    pub(crate) async fn start() -> Result<Mongo, &'static str> {
        if env::var_os("TENURE_MONGOD").is_none() {
            return Err("TENURE_MONGOD is not set; `cargo xtask mongodb` installs the server");
        }
        let server = MongoDb::for_benchmark();
        // The sink uses the same write concern.
        let client = Client::with_uri_str(format!("{}/?w=majority", server.url())).await.expect("a valid URL");
        Ok(Mongo { client, run: 0, inserts: 0, server })
    }

    fn database(&self) -> mongodb::Database {
        self.client.database(&format!("run{}", self.run))
    }

    fn trades(&self) -> Collection<Document> {
        self.database().collection("trades")
    }

    async fn find(&self, collection: &str, filter: Document, fields: Document) -> Vec<Document> {
        let collection = self.database().collection(collection);
        let found = collection.find(filter).projection(fields).batch_size(10_000).await.expect("the query starts");
        found.try_collect().await.expect("the documents are readable")
    }
}

impl Database for Mongo {
    const NAME: &str = "MongoDB";
    const BASELINE: &str = "one insertMany";

    async fn reset(&mut self) {
        // The previous run's node was killed, and an open transaction of that node would block dropping its database.
        self.run += 1;
    }

    fn url(&self) -> String {
        format!("{}/{}", self.server.url(), self.database().name())
    }

    fn sink(&self) -> Value {
        let field = |name: &str, kind: &str| json!({ "at": format!("/{name}"), "type": kind });
        json!({ "mongodb": { "url": { "env": URL_VARIABLE }, "collection": "trades", "fields": {
            "feed": field("feed", "string"),
            "seq": field("seq", "long"),
            "at": field("at", "date"),
            "price": field("price", "double"),
            "size": field("size", "long"),
            "note": field("note", "string"),
        }}})
    }

    async fn usage(&self) -> Usage {
        let status = self.database().run_command(doc! { "serverStatus": 1 }).await.expect("the server's status");
        let counter = |group, name| {
            status.get_document(group).and_then(|group| group.get_i64(name)).expect("a counter").cast_unsigned()
        };
        Usage {
            cpu: Some(cpu::of_process(self.server.pid())),
            wal_bytes: None,
            commits: Some(counter("transactions", "totalCommitted") + self.inserts),
        }
    }

    async fn rows(&self) -> u64 {
        self.trades().count_documents(doc! {}).await.expect("the documents are counted")
    }

    async fn tally(&self) -> Tally {
        let stored = self.find("trades", doc! {}, doc! { "feed": 1, "seq": 1 }).await;
        let keys = stored.iter().map(|row| (row.get_str("feed").expect("a feed"), row.get_i64("seq").expect("a seq")));
        Tally {
            rows: stored.len() as u64,
            distinct: keys.clone().collect::<HashSet<_>>().len() as u64,
            seq_sum: keys.map(|(_, seq)| seq.cast_unsigned()).sum(),
        }
    }

    async fn positions(&self, flows: &[String]) -> Vec<(usize, u64)> {
        let filter = doc! { "_id": { "$in": flows.to_vec() } };
        let fences = self.find("tenure_flow_fence", filter, doc! { "position": 1 }).await;
        let position = |fence: &Document| {
            Some((records::number(fence.get_str("_id").ok()?)?, fence.get_str("position").ok()?.parse().ok()?))
        };
        fences.iter().filter_map(position).collect()
    }

    async fn create_table(&mut self) {
        self.database().create_collection("trades").await.expect("the collection is created");
    }

    async fn insert(&mut self, records: &[Record]) -> Option<Duration> {
        let document = |Record { feed, seq, at, price, size, note }: &Record| {
            let at = DateTime::parse_rfc3339_str(at).expect("a valid timestamp");
            doc! { "feed": feed, "seq": seq, "at": at, "price": price, "size": size, "note": note }
        };
        self.trades().insert_many(records.iter().map(document)).await.expect("the documents are inserted");
        self.inserts += 1;
        None
    }
}
