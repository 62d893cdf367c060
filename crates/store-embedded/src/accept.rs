//! The accept loop of the peer port. It limits the number of open connections and runs until the server shuts down.

use std::{io, net::SocketAddr, sync::Arc, time::Duration};

use tokio::sync::{Semaphore, watch};

use crate::transport::{Listener, Stream};

const MAX_CONNECTIONS: u32 = 8_192;

/// Accepts connections and passes each one to `receive`. On shutdown, closes all connections and then returns.
pub(crate) async fn accept<F>(
    mut listener: Box<dyn Listener>,
    stopping: watch::Receiver<bool>,
    receive: impl Fn(Box<dyn Stream>, SocketAddr) -> F,
) where
    F: Future<Output = io::Result<()>> + Send + 'static,
{
    let permits = Arc::new(Semaphore::new(MAX_CONNECTIONS as usize));
    loop {
        let Ok(permit) = Arc::clone(&permits).acquire_owned().await else { break };
        let accepted = tokio::select! {
            accepted = listener.accept() => accepted,
            () = stopped(stopping.clone()) => break,
        };
        match accepted {
            Ok((stream, from)) => {
                let (received, stopped) = (receive(stream, from), stopped(stopping.clone()));
                tokio::spawn(async move {
                    tokio::select! {
                        ended = received => if let Err(e) = ended {
                            tracing::debug!("connection from {from} closed with an error: {e}");
                        },
                        () = stopped => {}
                    }
                    drop(permit);
                });
            }
            Err(e) => {
                // The error may be temporary (for example, no free file descriptors), so retry after a pause.
                tracing::warn!("cannot accept a connection on the peer port: {e}; retrying");
                tokio::time::sleep(Duration::from_millis(50)).await;
            }
        }
    }
    drop(listener);
    // Acquiring every permit waits until the last connection has closed.
    drop(permits.acquire_many(MAX_CONNECTIONS).await);
}

/// Completes when the server shuts down, or immediately if it has already been dropped.
pub(crate) async fn stopped(mut stopping: watch::Receiver<bool>) {
    drop(stopping.wait_for(|stopping| *stopping).await);
}
