//! Restricts which IP addresses a client may connect to. An address is checked after DNS resolution, and the client
//! then connects to exactly that address.

use std::net::IpAddr;

use ipnet::IpNet;

/// Networks that are not on the public internet, from the special-purpose registries of RFC 6890. In IPv6, everything
/// outside `2000::/3` is also non-public.
const SPECIAL_PURPOSE_NETWORKS: [&str; 17] = [
    "0.0.0.0/8",
    "10.0.0.0/8",
    "100.64.0.0/10",
    "127.0.0.0/8",
    "169.254.0.0/16",
    "172.16.0.0/12",
    "192.0.0.0/24",
    "192.0.2.0/24",
    "192.168.0.0/16",
    "198.18.0.0/15",
    "198.51.100.0/24",
    "203.0.113.0/24",
    "224.0.0.0/3",
    "2001::/23",
    "2001:db8::/32",
    "2002::/16",
    "3fff::/20",
];

/// The addresses that a client may connect to.
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum Reach {
    /// Any address. This is used for URLs that an operator configured.
    Anywhere,
    /// Allows public addresses over HTTPS only, and the listed networks with or without TLS. This is used for URLs that
    /// were received in a message.
    PublicAnd(Vec<IpNet>),
}

impl Reach {
    /// Creates a [`Reach::PublicAnd`] from the networks listed in a validated document.
    pub fn public_and(networks: &[String]) -> Reach {
        Reach::PublicAnd(networks.iter().filter_map(|network| network.parse().ok()).collect())
    }

    /// Returns the addresses that the `reach` option of a source or a sink allows.
    pub fn of(option: Option<&[String]>) -> Reach {
        option.map_or(Reach::Anywhere, Reach::public_and)
    }

    /// Returns the addresses that `server` may redirect to. A public server may not redirect into a private network.
    /// A server whose address is unknown, because a proxy resolved its name, counts as public.
    pub fn redirected_by(server: impl Into<Option<IpAddr>>) -> Reach {
        match server.into().map(|server| server.to_canonical()) {
            Some(server) if !is_public(server) => Reach::Anywhere,
            server => Reach::PublicAnd(server.into_iter().map(IpNet::from).collect()),
        }
    }

    /// Returns a reach that allows nothing which this one or `other` forbids.
    #[must_use]
    pub fn and(self, other: Reach) -> Reach {
        match (self, other) {
            (Reach::Anywhere, reach) | (reach, Reach::Anywhere) => reach,
            (Reach::PublicAnd(ours), Reach::PublicAnd(theirs)) => {
                Reach::PublicAnd(ours.into_iter().filter(|network| theirs.contains(network)).collect())
            }
        }
    }

    /// Returns whether the client may ask a proxy to connect to `host`.
    ///
    /// Only the proxy learns the address of a name, so a name is treated as public: it requires TLS, which proves that
    /// the server holds a certificate for the name.
    pub(crate) fn allows_through_proxy(&self, host: &str, is_encrypted: bool) -> bool {
        let is_local =
            host.trim_end_matches('.').rsplit('.').next().is_some_and(|it| it.eq_ignore_ascii_case("localhost"));
        match host.parse() {
            Ok(address) => self.allows(address, is_encrypted),
            Err(_) => matches!(self, Reach::Anywhere) || is_encrypted && !is_local,
        }
    }

    /// Returns whether `address` is in a private network, or in one that is listed.
    pub(crate) fn is_internal(&self, address: IpAddr) -> bool {
        !is_public(address.to_canonical()) || matches!(self, Reach::PublicAnd(_)) && self.allows(address, false)
    }

    /// Returns whether the client may connect to `address`. `is_encrypted` is true if the connection uses TLS.
    pub fn allows(&self, address: IpAddr, is_encrypted: bool) -> bool {
        let address = address.to_canonical();
        match self {
            Reach::Anywhere => true,
            Reach::PublicAnd(listed) => {
                listed.iter().any(|network| network.contains(&address)) || is_encrypted && is_public(address)
            }
        }
    }
}

fn is_public(address: IpAddr) -> bool {
    let is_in = |network: &str| {
        network.parse::<IpNet>().expect("the built-in networks are valid CIDR blocks").contains(&address)
    };
    (address.is_ipv4() || is_in("2000::/3")) && !SPECIAL_PURPOSE_NETWORKS.into_iter().any(is_in)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_allowlisted_addresses_and_public_addresses_with_tls_can_be_reached() {
        let reach = Reach::PublicAnd(vec!["10.1.0.0/16".parse().unwrap()]);
        let ways = |address: &str| [false, true].map(|tls| reach.allows(address.parse().unwrap(), tls));
        for listed in ["10.1.2.3", "::ffff:10.1.2.3"] {
            assert_eq!(ways(listed), [true, true], "{listed}");
        }
        for public in ["11.0.0.1", "2a00::1"] {
            assert_eq!(ways(public), [false, true], "{public}");
        }
        for private in
            ["10.2.0.1", "127.0.0.1", "::1", "::ffff:127.0.0.1", "169.254.0.1", "fd00::1", "0.0.0.0", "2002::1"]
        {
            assert_eq!(ways(private), [false, false], "{private}");
        }
    }

    #[test]
    fn a_redirect_from_a_public_server_to_a_private_address_is_rejected() {
        let allows = |from: &str| {
            Reach::redirected_by(from.parse::<IpAddr>().unwrap()).allows("10.0.0.2".parse().unwrap(), true)
        };
        assert_eq!((allows("11.0.0.1"), allows("10.0.0.1")), (false, true));
    }

    #[test]
    fn a_redirect_through_a_proxy_is_allowed_only_to_a_public_host_over_tls() {
        let ways = |host| [false, true].map(|tls| Reach::redirected_by(None).allows_through_proxy(host, tls));
        for public in ["cdn.example.com", "11.0.0.1"] {
            assert_eq!(ways(public), [false, true], "{public}");
        }
        for private in ["10.0.0.1", "::1", "localhost", "api.LOCALHOST."] {
            assert_eq!(ways(private), [false, false], "{private}");
        }
    }
}
