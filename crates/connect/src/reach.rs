//! Which addresses may be called. An address is judged after its name is resolved, and that very address is dialed.

use std::net::IpAddr;

use ipnet::IpNet;

/// What is not on the public internet (the special-purpose registries of RFC 6890). Of IPv6 only `2000::/3` is public
/// at all.
const SPECIAL: [&str; 17] = [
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

/// Whom a client may call.
#[derive(Clone, Debug)]
pub enum Reach {
    /// Anybody: for addresses that an operator wrote.
    Anywhere,
    /// Public addresses by HTTPS, and these networks in any way: for addresses that came in a message.
    PublicAnd(Vec<IpNet>),
}

impl Reach {
    /// Of networks as a checked document has them.
    pub fn public_and(networks: &[String]) -> Reach {
        Reach::PublicAnd(networks.iter().filter_map(|network| network.parse().ok()).collect())
    }

    /// Where a server at that address may send its clients: a public one not into private networks.
    pub fn redirected_by(server: IpAddr) -> Reach {
        let server = server.to_canonical();
        if is_public(server) { Reach::PublicAnd(vec![server.into()]) } else { Reach::Anywhere }
    }

    /// Whether that address may be called, with TLS or without.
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
    let is_in = |network: &str| network.parse::<IpNet>().expect("these are networks").contains(&address);
    (address.is_ipv4() || is_in("2000::/3")) && !SPECIAL.into_iter().any(is_in)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn public_addresses_take_tls_and_private_ones_have_to_be_listed() {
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
    fn a_public_server_redirects_nobody_into_a_private_network() {
        let allows = |from: &str| Reach::redirected_by(from.parse().unwrap()).allows("10.0.0.2".parse().unwrap(), true);
        assert_eq!((allows("11.0.0.1"), allows("10.0.0.1")), (false, true));
    }
}
