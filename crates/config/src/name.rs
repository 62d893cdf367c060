//! The default name and address of a node, derived from the host name.

use std::net::{IpAddr, ToSocketAddrs};

use tenure_document::id::NodeName;

/// Returns the host name, adjusted to be a valid node name.
pub(crate) fn from_host() -> NodeName {
    let host = rustix::system::uname();
    sanitised(&host.nodename().to_string_lossy())
}

/// Resolves the host's own name to an address that other machines can reach, which works in most container networks.
/// Returns `None` if the name resolves only to loopback, as on many desktops.
pub(crate) fn address_of_host() -> Option<IpAddr> {
    let host = rustix::system::uname();
    let found = (host.nodename().to_str().ok()?, 0).to_socket_addrs().ok()?;
    found.map(|address| address.ip()).find(|ip| !ip.is_loopback() && !ip.is_unspecified())
}

fn sanitised(host: &str) -> NodeName {
    let kept = |c: char| if c.is_ascii_alphanumeric() || matches!(c, '.' | '_') { c.to_ascii_lowercase() } else { '-' };
    let name: String = host.chars().map(kept).skip_while(|c| !c.is_ascii_alphanumeric()).take(63).collect();
    NodeName::new(&name).or_else(|_| NodeName::new("node")).expect("`node` is a valid node name")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn any_host_name_is_converted_to_a_valid_node_name() {
        for (host, name) in
            [("Build-7.Example.COM", "build-7.example.com"), ("_x y", "x-y"), ("", "node"), ("ä", "node")]
        {
            assert_eq!(sanitised(host).as_str(), name, "{host}");
        }
        assert_eq!(sanitised(&"x".repeat(99)).as_str().len(), 63);
    }
}
