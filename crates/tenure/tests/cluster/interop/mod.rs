//! Conversations with servers from other people's libraries. `cargo xtask interop` installs them and runs this test.

use std::env;

use serde_json::{Value, json};
use tenure_fleet::feeds::FeedPlan;
use tenure_testbed::{port::free_port, scripted::ScriptedServer};

use crate::support::{
    cluster::{Bed, TIMEOUT, figure, until},
    person::{says, write},
};

const RECORDS: u64 = 400;

struct Servers {
    /// The servers that read the file `limit`.
    feeds: [ScriptedServer; 2],
    _nginx: ScriptedServer,
    node_port: u16,
    graphql_port: u16,
    python_port: u16,
    nginx_port: u16,
}

impl Servers {
    fn start() -> Servers {
        let variable = |name| env::var(name).unwrap_or_else(|_| panic!("{name} is not set; run `cargo xtask interop`"));
        let ports @ [node_port, graphql_port, python_port, nginx_port] = [(); 4].map(|()| free_port());
        let [node, graphql, python, nginx] = ports.map(|port| port.to_string());
        let modules = format!("NODE_PATH={}", variable("TENURE_INTEROP_MODULES"));
        let script =
            |name, text, line: &[&str]| ScriptedServer::start(name, &[(name, text), ("limit", "0")], line, "listening");
        let feeds = [
            script(
                "servers.cjs",
                include_str!("servers.cjs"),
                &["env", &modules, "node", "servers.cjs", &node, &graphql],
            ),
            script(
                "servers.py",
                include_str!("servers.py"),
                &[&variable("TENURE_INTEROP_PYTHON"), "servers.py", &python],
            ),
        ];
        let settings = include_str!("nginx.conf").replace("NGINX_PORT", &nginx).replace("PYTHON_PORT", &python);
        let files = [("nginx.conf", &*settings.replace("NODE_PORT", &node))];
        let line = ["nginx", "-e", "stderr", "-p", ".", "-c", "nginx.conf"];
        let _nginx = ScriptedServer::start("nginx", &files, &line, "nginx/");
        Servers { feeds, _nginx, node_port, graphql_port, python_port, nginx_port }
    }

    fn serve_up_to(&self, seq: u64) {
        self.feeds.iter().for_each(|feed| feed.write("limit", &seq.to_string()));
    }

    /// Returns the ID, the source, the codec's settings and the pointer to the number of each flow.
    fn flows(&self) -> [(&'static str, Value, Value, &'static str); 5] {
        let Servers { node_port, graphql_port, python_port, nginx_port, .. } = self;
        let post = |port: &u16, path: &str, save: Value| json!([{ "request": { "url": format!("http://127.0.0.1:{port}/{path}"), "method": "POST", "save": save } }]);
        let socketio = json!({
            "login": post(node_port, "ticket", json!({ "ticket": "/data/ticket" })),
            "websocket": {
                "url": format!("ws://127.0.0.1:{node_port}/socket.io/?EIO=4&transport=websocket"),
                "hello": [
                    { "expect": { "match": r"^0\{" } },
                    { "send": r#"40{"ticket":"{ticket}"}"# },
                    { "expect": { "match": "^40" } },
                    { "send": r#"42["subscribe",{position|0}]"# },
                ],
                "answers": [{ "to": { "match": "^2$" }, "send": "3" }],
            },
        });
        let query = "subscription($after: Int) { trade(after: $after) { seq } }";
        let subscribe = format!(
            r#"{{"id":"1","type":"subscribe","payload":{{"query":"{query}","variables":{{"after":{{position|0}} }} }} }}"#
        );
        let graphql = json!({ "websocket": {
            "url": format!("ws://127.0.0.1:{graphql_port}"),
            "subprotocol": "graphql-transport-ws",
            "hello": [
                { "send": r#"{"type":"connection_init"}"# },
                { "expect": { "at": "/type", "is": "connection_ack" } },
                { "send": subscribe },
            ],
            "answers": [{ "to": { "at": "/type", "is": "complete" }, "then": "reconnect" }],
        } });
        let acknowledged = json!({ "websocket": {
            "url": format!("ws://127.0.0.1:{nginx_port}/moved"),
            "answers": [{ "to": { "at": "/envelope" }, "send": r#"{"ack": {/envelope}}"#, "then": "store" }],
        } });
        let hanging = json!({ "websocket": {
            "url": format!("ws://127.0.0.1:{python_port}/hanging"),
            "hello": "{position|0}",
            "keepalive": { "every": "1s", "timeout": "2s" },
        } });
        let pages = json!({
            "login": post(nginx_port, "login", json!({ "sid": { "cookie": "sid" } })),
            "http": {
                "url": format!("http://127.0.0.1:{nginx_port}/pages"),
                "headers": { "Cookie": "sid={sid}" },
                "every": "1s",
                "next": "link",
            },
        });
        let trade = "/payload/data/trade/seq";
        [
            ("socketio", socketio, json!({ "prefix": "42", "position": "/1/seq" }), "/1/seq"),
            ("graphql", graphql, json!({ "position": trade }), trade),
            ("acknowledged", acknowledged, json!({}), "/seq"),
            ("hanging", hanging, json!({ "position": "/seq" }), "/seq"),
            ("pages", pages, json!({ "each": "" }), "/seq"),
        ]
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn every_conversation_continues_after_its_holder_is_killed() {
    let (servers, bed) = (Servers::start(), &mut Bed::new(1, 1, &FeedPlan::new(1)).await);
    says(bed, "node cordon n1", 0, "");
    let ids = servers.flows().map(|(id, source, ndjson, seq)| {
        // Only the feeds without a position can repeat records, so only their tables have a key.
        let has_key = ndjson.get("position").is_none();
        bed.postgres.sql(&bed.url, &format!("CREATE TABLE {id} (seq bigint {})", if has_key { "UNIQUE" } else { "" }));
        let mut sink = json!({ "url": { "env": "PG_URL" }, "table": id, "columns": { "seq": seq } });
        if has_key {
            sink["on_conflict"] = "skip".into();
        }
        let document =
            json!({ "id": id, "source": source, "codec": { "ndjson": ndjson }, "sink": { "postgres": sink } });
        write(bed, "flow.json", document);
        says(bed, "apply -f flow.json", 0, "created");
        id
    });
    let all_reach = async |bed: &Bed, seq: u64| {
        for id in ids {
            let last = || bed.postgres.sql(&bed.url, &format!("SELECT max(seq) FROM {id}")).parse().unwrap_or(0);
            until(&format!("{id} has stored record {seq}"), TIMEOUT, || async { seq <= last() }).await;
        }
    };
    servers.serve_up_to(RECORDS / 4);
    all_reach(bed, RECORDS / 4).await;
    servers.serve_up_to(RECORDS * 3 / 4);
    all_reach(bed, RECORDS / 2).await;
    bed.kill(1);
    bed.add("worker").await;
    servers.serve_up_to(RECORDS);
    all_reach(bed, RECORDS).await;
    for id in ids {
        let counts = bed.postgres.sql(&bed.url, &format!("SELECT count(*) || ' ' || count(DISTINCT seq) FROM {id}"));
        assert_eq!(
            counts,
            format!("{RECORDS} {RECORDS}"),
            "{id}: {}",
            servers.feeds.each_ref().map(|it| it.log()).concat()
        );
        figure(format!("{id}: {RECORDS} records, 0 lost, 0 doubled"));
    }
    assert_eq!(bed.postgres.sql(&bed.url, "SELECT count(*) FROM tenure_rejected"), "0");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn the_paginators_of_django_rest_framework_are_read_completely() {
    let python = env::var("TENURE_INTEROP_DJANGO").expect("TENURE_INTEROP_DJANGO is set; run `cargo xtask interop`");
    let (port, files) = (free_port().to_string(), [("pages.py", include_str!("pages.py")), ("limit", "0")]);
    let server = ScriptedServer::start("django", &files, &[&python, "pages.py", &port], "listening");
    let flow = |id: &'static str, next: Value, has_key| {
        let is_newest_first = id == "header";
        let query = if id == "pages" { "?page=1" } else { "" };
        let http =
            json!({ "url": format!("http://127.0.0.1:{port}/{id}{query}"), "next": next, "rescan": is_newest_first });
        (id, http, json!({ "each": if is_newest_first { "" } else { "/results" } }), has_key)
    };
    let flows = vec![
        flow("header", json!("link"), true),
        flow("cursors", json!("/next"), true),
        flow("offsets", json!({ "parameter": "offset", "counts": "records" }), false),
        flow("pages", json!({ "parameter": "page", "counts": "pages" }), true),
    ];
    crate::paging::assert_all_read(flows, |records| server.write("limit", &records.to_string())).await;
}
