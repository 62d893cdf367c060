//! Reads files through a director with `pelicanfs`, Pelican's own Python client.

use std::process::Command;

use axum::{
    Router,
    http::{HeaderMap, Method, StatusCode, Uri},
};
use tenure_fleet::process::NodeProcess;
use tokio::net::{TcpListener, TcpSocket};

use super::{
    access::{protected, tenure},
    advertise::start_advertiser,
    roles::{Requests, service},
};
use crate::support::{
    cluster::{TIMEOUT, figure, until},
    federation::{Federation, output},
};

const FILES: usize = 100;
const SCRIPT: &str = include_str!("read_with_pelicanfs.py");

/// Runs the script against the director at the HTTPS URL `director`, and returns its output.
fn run_script(all: &Federation, director: &str, paths: &[String]) -> String {
    let python = std::env::var("TENURE_PELICANFS_PYTHON").expect(
        "this test needs pelicanfs: run `cargo xtask test`, or set TENURE_PELICANFS_PYTHON to a Python interpreter \
         that has it",
    );
    let authority = all.dir.path().join("ca.pem");
    std::fs::write(&authority, tenure("token --ca")).unwrap();
    let mut command = Command::new(python);
    command.args(["-I", "-c", SCRIPT, director.trim_start_matches("https://")]).args(paths);
    command.env_clear().env("HOME", all.dir.path()).env("SSL_CERT_FILE", &authority).current_dir(all.dir.path());
    tokio::task::block_in_place(|| output(&mut command))
}

#[tokio::test(flavor = "multi_thread")]
async fn pelicanfs_reads_every_file_while_one_of_two_services_is_dead() {
    // `pelicanfs` discovers the director by HTTPS only.
    let (mut all, secure) = protected();
    all.restart_all().await;

    let mut services: Vec<(_, _, NodeProcess)> = Vec::new();
    for name in ["alive", "dead"] {
        let port = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let address = port.local_addr().unwrap();
        let files = Router::new().fallback(async |uri: Uri| format!("content of {}", uri.path().replace("%2C", ",")));
        let server = tokio::spawn(axum::serve(port, files).into_future());
        let line = format!("{name} --url http://{address} --serves /data/eu --ttl 10m --directors {}", secure[0]);
        let token = tenure(&format!("token {name} --serves /data/eu"));
        services.push((address, server, start_advertiser(&all, &line, &token).0));
        all.all_say("/data/eu", &format!("<http://{address}/")).await;
    }
    // Kill the advertiser first, as if the host had failed. The directors then keep offering the service.
    let (dead, server, advertiser) = services.pop().unwrap();
    drop(advertiser);
    server.abort();
    until("the service has stopped", TIMEOUT, async || server.is_finished()).await;
    let reserved_port = TcpSocket::new_v4().unwrap();
    reserved_port.set_reuseaddr(true).unwrap();
    reserved_port.bind(dead).unwrap();

    let paths = Vec::from_iter((0..FILES).map(|n| format!("/data/eu/{n}{}.csv", if n % 10 == 0 { ",b" } else { "" })));
    let mut sent_to_the_dead = 0;
    for path in &paths {
        sent_to_the_dead += usize::from(all.ask(1, path).await.starts_with(&format!("307 http://{dead}/")));
    }
    let printed = run_script(&all, &secure[1], &paths);
    let read = printed.lines().zip(&paths).filter(|(line, path)| *line == format!("content of {path}")).count();
    figure(format!(
        "pelicanfs read {read} of {FILES} files; the director chose the dead service for {sent_to_the_dead} of them"
    ));
    assert_eq!(read, FILES, "{printed}");
    assert!((30..70).contains(&sent_to_the_dead));
}

#[tokio::test(flavor = "multi_thread")]
async fn pelicanfs_reads_from_a_cache_but_uses_the_origin_for_direct_reads_and_uploads() {
    let ((mut all, secure), requests, mut advertisers) = (protected(), Requests::default(), Vec::new());
    all.restart_all().await;
    for (role, prefix) in [("origin", "/data"), ("cache", "/")] {
        let url = service(role, &requests, None).await;
        let line = format!("{role} --url {url} --serves {prefix} --role {role} --directors {}", secure[0]);
        advertisers.push(start_advertiser(&all, &line, &tenure(&format!("token {role} --serves {prefix}"))));
        all.all_say("/data", &format!("307 {url}/")).await;
    }
    std::fs::write(all.dir.path().join("upload"), "content").unwrap();
    let printed = run_script(&all, &secure[1], &["/data/a", "direct:/data/b", "upload:/data/c"].map(String::from));
    assert_eq!(printed, "/data/a \n/data/b \n");
    let mut received = std::mem::take(&mut *requests.lock().unwrap());
    received.retain(|(_, method)| method != Method::HEAD);
    received.dedup();
    assert_eq!(received, [("cache", Method::GET), ("origin", Method::GET), ("origin", Method::PUT)]);
}

#[tokio::test(flavor = "multi_thread")]
async fn pelicanfs_sends_its_token_to_a_service_that_requires_one() {
    let (mut all, secure) = protected();
    all.restart_all().await;
    let port = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let url = format!("http://{}", port.local_addr().unwrap());
    let files = Router::new().fallback(async |headers: HeaderMap| match headers.get("authorization") {
        Some(token) if token == "Bearer made-up" => Ok("protected content"),
        Some(_) | None => Err(StatusCode::FORBIDDEN),
    });
    tokio::spawn(axum::serve(port, files).into_future());
    let line = format!("private --url {url} --serves /private --require-token --directors {}", secure[0]);
    let _advertiser = start_advertiser(&all, &line, &tenure("token private --serves /private"));
    all.all_say("/private", &format!("307 {url}/")).await;
    let printed = run_script(&all, &secure[1], &["token:/private/a", "/private/b"].map(String::from));
    figure(format!("pelicanfs with and without a token: {printed:?}"));
    assert!(printed.starts_with("protected content\ncannot read /private/b"), "{printed}");
}
