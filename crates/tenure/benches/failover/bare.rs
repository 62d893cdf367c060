//! The bare loop: connections that are cut all at once, and made anew at once by somebody who has nothing
//! else to do. No cluster can be faster on the same machine at the same time.

use std::{net::SocketAddr, time::Duration};

use tenure_core::moment::Moment;
use tenure_fleet::feeds::FeedServer;
use tokio::{
    io::{AsyncWriteExt, copy, sink},
    net::TcpStream,
    task::JoinSet,
    time::sleep,
};

use crate::{
    plan,
    support::cluster::{PATIENCE, until},
};

/// How soon a refused connection is tried again.
const RETRY: Duration = Duration::from_millis(1);

/// The longest time that one of so many feeds had no reader.
pub(crate) async fn longest_gap(connections: usize) -> Duration {
    let server = FeedServer::start(&plan(connections)).expect("a feed server");
    // Ended when dropped, and so before the server.
    let mut readers = JoinSet::new();
    for name in server.names() {
        readers.spawn(read(server.address(), format!("SUBSCRIBE {name} FROM now\n")));
    }
    until("every feed has a reader", PATIENCE, async || server.read_now() == connections).await;
    let since = server.now();
    server.hang_up_all();
    let is_over = async || {
        let gone = server.ledger().left_between(since, Moment(u64::MAX)).len();
        gone == connections && server.read_now() == connections
    };
    until("every feed has one again", PATIENCE, is_over).await;
    server.report().gaps_between(since, server.now()).longest
}

/// Reads a feed for ever, over one connection after another.
async fn read(address: SocketAddr, hello: String) {
    loop {
        let Ok(mut stream) = TcpStream::connect(address).await else {
            sleep(RETRY).await;
            continue;
        };
        if stream.write_all(hello.as_bytes()).await.is_ok() {
            // However it ended, the next connection is the answer.
            let _ended = copy(&mut stream, &mut sink()).await;
        }
    }
}
