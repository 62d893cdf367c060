//! Tests what happens when the process reaches its open file limit. The test runs in its own process, because it lowers
//! that limit.

use std::{
    fs::File,
    net::TcpListener,
    sync::Arc,
    thread,
    time::{Duration, Instant},
};

use hyper::Request;
use rustix::process::{Resource, Rlimit, getrlimit, setrlimit};
use tenure_connector::source::{Opener, Source};
use tenure_document::flow::{Document, Reason, reason::Code};
use tenure_net::{
    http::{HttpClient, IDLE_TIMEOUT, RequestBody, Route},
    reach::Reach,
};
use tenure_sources::{exec::ExecList, opener::Sources};
use tenure_system::descriptors;
use tenure_testbed::{this_binary, upstream::Upstream};
use tokio::runtime::Builder;

use crate::support::TIMEOUT;

const MAX_OPEN_FILES: u64 = 120;

#[test]
fn a_flow_cannot_start_while_the_process_is_close_to_its_open_file_limit() {
    this_binary::alone(|| {
        Builder::new_current_thread().enable_all().build().unwrap().block_on(run_out_of_descriptors())
    });
}

#[test]
fn idle_http_connections_are_closed_when_half_of_the_open_file_limit_is_in_use() {
    this_binary::alone(|| {
        Builder::new_current_thread().enable_all().build().unwrap().block_on(use_half_of_the_limit())
    });
}

async fn use_half_of_the_limit() {
    let maximum = getrlimit(Resource::Nofile).maximum;
    setrlimit(Resource::Nofile, Rlimit { current: Some(MAX_OPEN_FILES), maximum }).unwrap();
    let upstream = Upstream::start(|mut client| {
        while !client.request().is_empty() {
            client.send("HTTP/1.1 204 No Content\r\n\r\n");
        }
    });
    let pool = HttpClient::default().pool(Route::direct(Reach::anywhere(), None));
    let get = async || {
        let request = Request::get(upstream.url("http")).body(RequestBody::default()).unwrap();
        pool.send(request, None).await.unwrap();
    };
    let closed = || upstream.requests().iter().filter(|request| request.is_empty()).count();
    get().await;
    get().await;
    assert_eq!((upstream.connections(), closed()), (1, 0));

    let mut files: Vec<File> = (0..MAX_OPEN_FILES / 2).map(|_| File::open("/dev/null").unwrap()).collect();
    tokio::time::pause();
    tokio::time::sleep(IDLE_TIMEOUT / 2).await;
    tokio::time::resume();
    // This wait blocks the runtime, so the connection cannot be closed any later.
    let start = Instant::now();
    while closed() == 0 {
        assert!(start.elapsed() < TIMEOUT, "the idle connection is still open");
        thread::sleep(Duration::from_millis(5));
    }
    // Take the descriptors that the connection has freed.
    files.extend((0..4).map(|_| File::open("/dev/null").unwrap()));
    get().await;
    get().await;
    assert_eq!(upstream.connections(), 3);
}

async fn run_out_of_descriptors() {
    let maximum = getrlimit(Resource::Nofile).maximum;
    setrlimit(Resource::Nofile, Rlimit { current: Some(MAX_OPEN_FILES), maximum }).unwrap();
    let listener = TcpListener::bind("127.0.0.1:0").unwrap();
    let address = listener.local_addr().unwrap();
    let sources = Sources::new(ExecList::new([("feed".to_owned(), vec!["true".to_owned()])]));
    let open = async |source: &str| -> Result<Box<dyn Source>, Reason> {
        let flow =
            format!(r#"{{"id": "f", "source": {source}, "codec": {{"lines": {{}}}}, "sink": {{"stdout": {{}}}}}}"#);
        let spec = serde_json::from_str::<Document>(&flow).unwrap().check().unwrap();
        sources.open(&Arc::new(spec), None).await
    };
    let tcp = format!(r#"{{"tcp": {{"address": "{address}"}}}}"#);

    let mut running = Vec::new();
    let refused = loop {
        match open(&tcp).await {
            Ok(source) => running.push(source),
            Err(reason) => break reason,
        }
        assert!(running.len() < MAX_OPEN_FILES as usize, "no open was refused");
    };
    assert_eq!(refused.code, Code::Paced);
    for word in ["120 open files", "ulimit -n", "LimitNOFILE="] {
        assert!(refused.detail.contains(word), "{word}: {refused}");
    }
    assert_eq!(open(r#"{"exec": {"name": "feed"}}"#).await.err(), Some(refused.clone()));
    assert_eq!(sources.room(), Err(refused));

    let others: Vec<File> = std::iter::from_fn(|| File::open("/dev/null").ok()).collect();
    assert_eq!(others.len() as u64, MAX_OPEN_FILES / 4, "a quarter of a small limit is reserved");
    assert!(sources.room().is_err(), "there is no room when no file can be opened at all");
    let connections = others.iter().filter(descriptors::may_keep).count() as u64;
    assert_eq!(connections, MAX_OPEN_FILES / 8, "incoming connections may only use half of the reserve");
    drop(others);

    running.pop();
    assert!(sources.room().is_ok());
    running.push(open(&tcp).await.unwrap());
    assert!(open(&tcp).await.is_err());
}
