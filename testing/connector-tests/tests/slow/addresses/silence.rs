//! Tests servers that accept a connection and then do not respond, or stop partway through the login.

use std::{
    io::{self, Read as _, Write as _},
    net::TcpStream,
    time::Duration,
};

use futures_util::future::join_all;
use tenure_testbed::upstream::Upstream;
use tokio::time::Instant;

use super::client::connect;

/// The first bytes that a server sends during a login: a response that declines TLS, `AuthenticationOk`, and the start
/// of the next message.
const LOGIN: &[u8] = b"NR\0\0\0\x08\0\0\0\0K\0\0";

/// Starts a server that sends the given first bytes of a login and then nothing more.
fn falls_silent_after(login_prefix: &'static [u8]) -> Upstream {
    Upstream::start(move |client| drop(serve(client.into_stream(), login_prefix)))
}

fn serve(mut client: TcpStream, login_prefix: &[u8]) -> io::Result<()> {
    client.read_exact(&mut [0; 8])?;
    client.write_all(&login_prefix[..login_prefix.len().min(1)])?;
    // Wait for the startup message, which the client only sends after the response to its TLS request.
    client.read_exact(&mut [0; 4])?;
    client.write_all(&login_prefix[1..])?;
    // Keep the connection open until the client gives up.
    client.read_to_end(&mut Vec::new()).map(drop)
}

#[tokio::test(flavor = "multi_thread")]
async fn a_connection_times_out_if_the_server_hangs_during_the_login() {
    let tries = [0, 1, 10, LOGIN.len()].map(|bytes| async move {
        let silent = falls_silent_after(&LOGIN[..bytes]);
        let server = silent.address;
        let error = connect(&format!("postgres://u@{server}/d?connect_timeout=1")).await.err().unwrap().detail;
        let expected = format!("postgres {server}/d: the server accepted the connection but did not respond within 1s");
        assert_eq!(error, expected, "after {bytes} bytes");
    });
    join_all(tries).await;
}

#[tokio::test(start_paused = true)]
async fn connecting_to_five_unresponsive_servers_fails_within_twice_the_connect_timeout() {
    let silent = [&b""[..]; 5].map(falls_silent_after);
    let servers = silent.each_ref().map(|it| it.address.to_string());
    let start = Instant::now();
    let error = connect(&format!("postgres://u@{}/d?connect_timeout=1", servers.join(","))).await.err().unwrap().detail;
    assert!(servers.iter().all(|server| error.contains(&format!("{server}: the server accepted"))), "{error}");
    assert!(start.elapsed() <= Duration::from_secs(2), "{:?}", start.elapsed());
}
