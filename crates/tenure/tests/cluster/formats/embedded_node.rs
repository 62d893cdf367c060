//! Runs nodes inside the test's own process, without signals.

use std::{
    net::SocketAddr,
    path::Path,
    sync::{Arc, Mutex},
    time::Duration,
};

use tenure_config::{Config, RawConfig};
use tenure_document::load::LoadedDocuments;
use tenure_host::hosted::{HostedNode, NodeHost};
use tenure_node::backend::{Backend, IfMatch};
use tokio::{
    io::{AsyncBufReadExt, AsyncReadExt, AsyncWriteExt, BufReader},
    net::{TcpListener, TcpStream},
    runtime::Handle,
    time::{sleep, timeout},
};

const TIMEOUT: Duration = Duration::from_secs(25);

async fn wait_until(what: &str, condition: impl Fn() -> bool) {
    let polling = async {
        while !condition() {
            sleep(Duration::from_millis(20)).await;
        }
    };
    timeout(TIMEOUT, polling).await.unwrap_or_else(|_| panic!("timed out waiting until {what}"));
}

fn config(dir: &Path) -> Config {
    let (data, name, any_port) = (Some(dir.join("data")), Some("n1".to_owned()), Some("127.0.0.1:0".to_owned()));
    RawConfig { data, name, api: any_port.clone(), peer: any_port, ..RawConfig::default() }.check().unwrap()
}

async fn apply_flow(backend: &dyn Backend, feed: SocketAddr, database: &Path) {
    let document = serde_json::json!({
        "id": "embedded",
        "source": { "tcp": { "address": feed.to_string(), "hello": "FROM {position|0}\n" } },
        "codec": { "ndjson": { "position": "/seq" } },
        "sink": { "sqlite": { "path": database, "table": "t", "columns": { "seq": "/seq" } } },
    });
    let spec = tenure_document::load::from_json("flow", 1, &document.to_string()).unwrap();
    backend.apply(vec![spec], IfMatch::default()).await.remove(0).result.unwrap();
}

fn stored(database: &Path) -> Option<String> {
    let database = rusqlite::Connection::open_with_flags(database, rusqlite::OpenFlags::SQLITE_OPEN_READ_ONLY).ok()?;
    database.query_row("SELECT group_concat(seq) FROM t", [], |row| row.get(0)).ok()
}

/// The second node has the first one's data directory and API port, and resumes its flow.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_node_can_be_started_used_and_stopped_twice_in_one_process() {
    let dir = tempfile::tempdir().unwrap();
    let (mut config, database) = (config(dir.path()), dir.path().join("sink.db"));
    let feed = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let fatal_errors = Arc::<Mutex<Vec<String>>>::default();
    let runtime = Handle::current().metrics();

    for (seq, expected) in [(1, "1"), (2, "1,2")] {
        let reported = Arc::clone(&fatal_errors);
        let on_fatal_error = Arc::new(move |why: &str| reported.lock().unwrap().push(why.to_owned()));
        let host = NodeHost {
            data: Handle::current(),
            databases: Handle::current(),
            shard: Handle::current(),
            on_fatal_error,
            run_trial: None,
        };
        let starting = Box::pin(HostedNode::start(&config, LoadedDocuments::default(), host));
        let node = timeout(TIMEOUT, starting).await.unwrap().unwrap();
        config.api = node.api_address();
        let backend = node.backend().unwrap();
        wait_until("the node is ready", || backend.ready().is_ok()).await;
        if seq == 1 {
            apply_flow(&**backend, feed.local_addr().unwrap(), &database).await;
        }

        let mut connection = BufReader::new(timeout(TIMEOUT, feed.accept()).await.unwrap().unwrap().0);
        let mut hello = String::new();
        timeout(TIMEOUT, connection.read_line(&mut hello)).await.unwrap().unwrap();
        assert_eq!(hello, format!("FROM {}\n", seq - 1));
        connection.write_all(format!("{{\"seq\":{seq}}}\n").as_bytes()).await.unwrap();
        wait_until("the record is stored", || stored(&database).as_deref() == Some(expected)).await;

        // The client keeps its connection open, which must not keep any part of the node alive.
        let mut client = BufReader::new(TcpStream::connect(config.api).await.unwrap());
        client.write_all(b"GET /v1/flows/embedded HTTP/1.1\r\nHost: localhost\r\n\r\n").await.unwrap();
        let mut status = String::new();
        timeout(TIMEOUT, client.read_line(&mut status)).await.unwrap().unwrap();
        assert_eq!(status, "HTTP/1.1 200 OK\r\n");

        timeout(TIMEOUT, Box::pin(node.stop())).await.unwrap();
        for mut socket in [connection, client] {
            let _closed_or_reset = timeout(TIMEOUT, socket.read_to_end(&mut Vec::new())).await.unwrap();
        }
        wait_until("no task of the node is left", || runtime.num_alive_tasks() == 0).await;
        assert_eq!(*fatal_errors.lock().unwrap(), [""; 0]);
    }
}
