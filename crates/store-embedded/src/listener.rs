//! The peer port. This single port accepts connections from other servers, store clients and the application.

use std::{io, net::SocketAddr, sync::Arc};

use crate::{
    accept::accept,
    core::Core,
    datagram::AppInlet,
    feed,
    handshake::{self, Channel, Host},
    net, rpc,
    server::Server,
    transport::{Listener, Stream},
};

/// The state that the handler of a connection needs.
#[derive(Clone)]
pub(crate) struct PeerPort {
    pub(crate) core: Arc<Core>,
    pub(crate) app: Option<AppInlet>,
}

impl PeerPort {
    /// Accepts connections until the server shuts down.
    pub(crate) async fn open(self, listener: Box<dyn Listener>) {
        accept(listener, self.core.stopping.subscribe(), |stream, from| self.clone().receive(stream, from)).await;
    }

    async fn receive(self, mut stream: Box<dyn Stream>, from: SocketAddr) -> io::Result<()> {
        let PeerPort { core, app } = self;
        let welcomed = handshake::welcome(&mut stream, from, &*core.transport, core.cluster, Host::Member(core.me));
        match tokio::time::timeout(handshake::HANDSHAKE_TIMEOUT, welcomed).await?? {
            Channel::Raft { .. } => {
                let is_disk_hung = || core.log.disk_wait() > core.timing.commit;
                rpc::serve(stream, |request| net::reply(core.raft.clone(), request, is_disk_hung())).await
            }
            Channel::Snapshot { .. } => {
                net::receive_snapshot(stream, core.raft.clone(), Arc::clone(&core.snapshots), core.timing).await
            }
            Channel::Store => {
                rpc::serve(stream, |request| {
                    let core = Arc::clone(&core);
                    async move { core.reply(request).await }
                })
                .await
            }
            Channel::Watch => feed::serve(&Server(core), stream).await,
            Channel::App => match app {
                Some(app) => app.receive_from(stream).await,
                None => Ok(()),
            },
            // Unreachable in practice, because a server with the embedded store rejects `NewData` connections during
            // the handshake.
            Channel::NewData => Ok(()),
        }
    }
}
