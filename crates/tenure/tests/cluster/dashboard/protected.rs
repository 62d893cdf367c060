//! A node that requires API tokens, and a proxy through which a browser reaches it with a read-only token.

use std::{
    ffi::OsString,
    net::{Ipv4Addr, SocketAddr, TcpStream},
};

use tenure_fleet::process::{NodePlan, NodeProcess};
use tenure_testbed::port::free_address;

use crate::support::{node::Node, page::Page};

pub(super) struct ProtectedNode {
    _processes: [NodeProcess; 2],
    /// The node's HTTPS URL.
    pub(super) server: String,
    proxy: SocketAddr,
    /// Another node, which only provides the directory and the command line.
    pub(super) host: Node,
}

impl ProtectedNode {
    pub(super) async fn start() -> ProtectedNode {
        ProtectedNode::start_with("").await
    }

    /// Passes further `options` to `tenure token`.
    pub(super) async fn start_with(options: &str) -> ProtectedNode {
        let mut host = Node::start().await;
        host.plan.env.push(("TENURE_SECRET".to_owned(), "0123456789abcdef0123456789abcdef".to_owned()));
        let [api, peer, proxy] = [(); 3].map(|()| free_address());
        // The node requires API tokens because Tenure treats an IPv4-mapped loopback address as a public address.
        let mut protected = NodePlan {
            api: SocketAddr::from((Ipv4Addr::LOCALHOST.to_ipv6_mapped(), api.port())),
            peer,
            data: host.path("protected"),
            extra: vec!["--advertise".to_owned(), "127.0.0.1".to_owned()],
            ..host.plan.clone()
        };
        host.write("clock", "+0\n");
        let faketime = [
            ("LD_PRELOAD", "/usr/$LIB/faketime/libfaketimeMT.so.1"),
            ("FAKETIME_TIMESTAMP_FILE", &host.path("clock").display().to_string()),
            ("FAKETIME_CACHE_DURATION", "1"),
            ("FAKETIME_DONT_FAKE_MONOTONIC", "1"),
        ];
        protected.env.extend(faketime.map(|(name, value)| (name.to_owned(), value.to_owned())));
        let node = protected.start().expect("the node starts");
        let server = format!("https://{api}");
        let wait = format!("cluster wait --server {server}");
        host.until("the node is ready", async || host.cli(&wait).0 == 0).await;

        let token = host.cli(&format!("token viewer --read-only {options}")).1;
        let token = token.lines().find(|line| line.starts_with("tenure1.")).expect("a token");
        let viewer = NodePlan { env: vec![("TENURE_TOKEN".to_owned(), token.to_owned())], ..protected };
        let arguments = ["proxy", "--listen", &proxy.to_string(), "--server", &server].map(OsString::from);
        let processes = [viewer.start_with(arguments.into()).expect("the proxy starts"), node];
        host.until("the proxy listens", async || TcpStream::connect(proxy).is_ok()).await;
        ProtectedNode { _processes: processes, server, proxy, host }
    }

    /// Runs a `tenure` command with full access, and asserts that it succeeds.
    pub(super) fn run(&self, line: &str) {
        let (code, output) = self.host.cli(&format!("{line} --server {}", self.server));
        assert_eq!(code, 0, "tenure {line}: {output}");
    }

    /// Creates a token with these arguments of `tenure token`.
    pub(super) fn token(&self, arguments: &str) -> String {
        self.host.cli(&format!("token {arguments}")).1.trim().to_owned()
    }

    /// Puts the node's wall clock ahead by a number of days.
    pub(super) fn skip_days(&self, days: u32) {
        self.host.write("clock", format!("+{days}d\n"));
    }

    /// Opens the dashboard with the read-only token.
    pub(super) async fn page(&self, fragment: &str) -> Page {
        Page::open(&format!("http://{}/#{fragment}", self.proxy)).await
    }
}
