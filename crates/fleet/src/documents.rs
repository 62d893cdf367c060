//! Flow documents for the feeds of a [`FeedServer`].

use std::path::Path;

use serde_json::{Value, json};

use super::feeds::FeedServer;

/// The table that the flows write to.
pub const TABLE: &str = "trades";
/// The table of the flows with `backfill`. Only this one has a unique key, which would hide other flows' duplicates.
pub const KEYED_TABLE: &str = "live_trades";

/// The transport over which a flow reads its feed.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Way {
    /// A TCP connection.
    Tcp,
    /// A WebSocket.
    WebSocket,
}

/// Returns an SQLite sink that writes to `file`.
pub fn sqlite(file: &Path) -> Value {
    json!({ "sqlite": {
        "path": file,
        "table": TABLE,
        "columns": { "feed": "/feed", "seq": "/seq", "at": "/at", "price": "/price" },
    }})
}

/// Returns a PostgreSQL sink that reads its connection string from the environment variable `variable` on each node.
pub fn postgres(variable: &str) -> Value {
    json!({ "postgres": {
        "url": { "env": variable },
        "table": TABLE,
        "columns": {
            "feed": "/feed",
            "seq": { "at": "/seq", "type": "bigint" },
            "at": { "at": "/at", "type": "bigint" },
            "price": { "at": "/price", "type": "numeric" },
        },
    }})
}

/// Returns a flow document that copies feed `number` of `server` into `sink`. The flow's ID is the feed's name. The
/// flow of a live feed has a standby, and recognises repeated records by their position.
pub fn flow(server: &FeedServer, number: usize, way: Way, sink: &Value) -> Value {
    let is_live = server.is_live(number);
    let hello = if is_live { "SUBSCRIBE {feed} FROM now\n" } else { "SUBSCRIBE {feed} FROM {position}\n" };
    let address = server.address().to_string();
    let source = match way {
        Way::Tcp => json!({ "tcp": { "address": address, "hello": hello } }),
        Way::WebSocket => json!({ "websocket": { "url": format!("ws://{address}/"), "hello": hello } }),
    };
    let name = server.name(number);
    let mut document = json!({
        "id": name,
        "params": { "feed": name },
        "source": source,
        "codec": { "ndjson": { "position": "/seq" } },
        "sink": sink,
    });
    if is_live {
        document["codec"]["ndjson"]["position"] = json!({ "at": "/seq", "order": "increasing" });
        document["continuity"] = json!({ "mode": "standby", "settle": "3s" });
    }
    document
}

/// Makes a flow with an SQLite sink fill its gaps from the history of `server`.
pub fn add_backfill(document: &mut Value, server: &FeedServer) {
    let sink = &mut document["sink"]["sqlite"];
    (sink["table"], sink["key"], sink["on_conflict"]) = (KEYED_TABLE.into(), json!(["feed", "seq"]), "skip".into());
    document["backfill"] = json!({
        "http": { "url": format!("http://{}/history/{{feed}}?from={{gap.position}}", server.address()) },
        "codec": { "ndjson": { "position": "/seq" } },
        "margin": "1s",
    });
}

#[cfg(test)]
mod tests {
    use tenure_document::flow::Document;

    use super::*;
    use crate::feeds::FeedPlan;

    #[test]
    fn the_generated_flow_documents_are_valid() {
        let server = FeedServer::start(&FeedPlan { live_feeds: 1, ..FeedPlan::new(2) }).unwrap();
        for sink in [sqlite(Path::new("/tmp/feeds.db")), postgres("PG_URL")] {
            for (number, way) in [(0, Way::Tcp), (0, Way::WebSocket), (1, Way::Tcp), (1, Way::WebSocket)] {
                let document: Document = serde_json::from_value(flow(&server, number, way, &sink)).unwrap();
                assert_eq!(document.continuity.is_some(), number == 1);
                let spec = document.check();
                assert!(spec.is_ok(), "{:?}", spec.err());
            }
        }
    }
}
