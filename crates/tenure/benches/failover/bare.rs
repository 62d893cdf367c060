//! The baseline for the failover benchmark: all connections are cut at once, and a client with nothing else to do
//! reconnects immediately. No cluster can be faster on the same machine under the same load.

use std::{net::SocketAddr, time::Duration};

use tenure_document::moment::Moment;
use tenure_fleet::feeds::FeedServer;
use tokio::{
    io::{AsyncWriteExt, copy, sink},
    net::TcpStream,
    task::JoinSet,
    time::sleep,
};

use crate::{
    plan,
    support::cluster::{TIMEOUT, until},
};

/// Delay before retrying a refused connection.
const RETRY_DELAY: Duration = Duration::from_millis(1);

/// Cuts the given number of connections, one per feed, and returns the longest time that any feed had no reader.
pub(crate) async fn longest_gap(connections: usize) -> Duration {
    let server = FeedServer::start(&plan(connections)).expect("a feed server");
    // Declare the readers after the server, so that they are dropped before it. Dropping them aborts their tasks.
    let mut readers = JoinSet::new();
    for name in server.names() {
        readers.spawn(read(server.address(), format!("SUBSCRIBE {name} FROM now\n")));
    }
    until("every feed has a reader", TIMEOUT, async || server.read_now() == connections).await;
    let since = server.now();
    server.hang_up_all();
    let is_over = async || {
        let gone = server.ledger().left_between(since, Moment(u64::MAX)).len();
        gone == connections && server.read_now() == connections
    };
    until("every feed has a reader again", TIMEOUT, is_over).await;
    server.report().gaps_between(since, server.now()).longest
}

/// Reads a feed forever, reconnecting whenever the connection ends.
async fn read(address: SocketAddr, hello: String) {
    loop {
        let Ok(mut stream) = TcpStream::connect(address).await else {
            sleep(RETRY_DELAY).await;
            continue;
        };
        if stream.write_all(hello.as_bytes()).await.is_ok() {
            // Reconnect regardless of how the connection ended.
            let _ended = copy(&mut stream, &mut sink()).await;
        }
    }
}
