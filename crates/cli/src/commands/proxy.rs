//! `tenure proxy`: lets a client that has no API token, such as a browser, access a cluster that requires one.

use std::{io, net::SocketAddr};

use clap::Args;
use reqwest::redirect::Policy;
use tenure_api::proxy::{RemoteCluster, serve};
use tenure_system::socket_owner::own_user;
use tokio::net::TcpListener;

use super::{ClientOptions, client::Client, failure::Failure, show};

pub(super) const EXAMPLES: &str = "\
Examples:
  export TENURE_SERVER=https://10.0.1.7:7070 TENURE_TOKEN=...
  tenure proxy                       forward http://127.0.0.1:7070 to that cluster until Ctrl-C

The proxy serves only the user who has started it.";

/// The arguments of `tenure proxy`.
#[derive(Args)]
pub(super) struct Proxy {
    /// The address to listen on. It must be a loopback address.
    #[arg(long, value_name = "ADDR", default_value = "127.0.0.1:7070")]
    listen: SocketAddr,
}

impl Proxy {
    pub(super) async fn run(&self, options: &ClientOptions) -> Result<(), Failure> {
        if !self.listen.ip().is_loopback() {
            let why = "other machines could use the proxy without an API token; use a loopback address";
            return Err(Failure::Usage(format!("--listen {}: {why}", self.listen)));
        }
        let (server, client, authentication) = Client::parts(options)?;
        let client = client.redirect(Policy::none()).build().map_err(|error| Failure::failed(error.to_string()))?;
        let busy = |error: io::Error| {
            Failure::failed(format!("cannot listen on {}: {error}; choose another address with --listen", self.listen))
        };
        let port = TcpListener::bind(self.listen).await.map_err(busy)?;
        let here = port.local_addr()?;
        let there = server.socket_addrs(|| None).unwrap_or_default();
        if there.contains(&here) {
            return Err(Failure::Usage(format!("{server} is this proxy's own address; specify a node with --server")));
        }
        // Scripts read the proxy's address from the start of this line.
        show::line(format!("http://{here} is forwarded to {server}; press Ctrl-C to stop"))?;
        let authenticate = Box::new(move |request| authentication.add_to(request));
        Ok(serve(port, own_user(), RemoteCluster { server, client, authenticate }).await?)
    }
}
