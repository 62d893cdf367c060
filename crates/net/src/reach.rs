//! Decides which IP addresses a client may connect to. An address is checked after DNS resolution, and the client then
//! connects to exactly that address.

use std::{
    io,
    net::{IpAddr, SocketAddr},
    sync::Arc,
};

use ipnet::IpNet;
use tenure_document::{
    flow::{Document, spec::HostField},
    host::{Host, HostLocation, Zone},
};

use crate::{names, zone::zone_of};

/// The sizes of the IPv4 and the IPv6 network around an approved server in which its cluster's other servers may be.
const CLUSTER_PREFIX_BITS: (u8, u8) = (16, 48);

/// The private networks that the operator has opened to rows and upstreams with `--reach`.
#[derive(Clone, PartialEq, Eq, Hash, Debug, Default)]
pub struct ApprovedNetworks(Arc<(Vec<IpNet>, Vec<u16>)>);

/// The addresses that a client may connect to. Every connection for a flow needs one.
#[derive(Clone, PartialEq, Eq, Hash, Debug)]
pub struct Reach {
    networks: ApprovedNetworks,
    /// An address must satisfy all of these.
    limits: Vec<Limit>,
}

#[derive(Clone, PartialEq, Eq, Hash, Debug)]
enum Limit {
    /// Public addresses with TLS, and these networks with or without it.
    Listed(Vec<IpNet>),
    /// For a row's server: public addresses, the node's approved networks and these hosts.
    Row(Vec<(Host, Zone)>),
    /// For a server that an upstream names: public addresses, the node's approved networks and these further networks.
    Upstream(Vec<IpNet>),
}

/// Why a host has no address to connect to.
#[derive(Debug, thiserror::Error)]
pub enum AddressError {
    /// The lookup has failed.
    #[error(transparent)]
    Lookup(#[from] io::Error),
    /// All addresses are outside the networks of a `reach` option, or of a public server's redirect.
    #[error(
        "the address is outside the allowed networks; after a public server's redirect, or outside a document's \
         `reach`, only a public address with TLS is allowed"
    )]
    NotListed,
    /// A row has chosen a host whose addresses need the operator's approval.
    #[error(
        "its address is {0}, and a row has chosen it; if you trust it, approve it with `tenure catalog approve --host`, \
         or start the nodes with --reach NETWORK"
    )]
    FromRow(Zone),
    /// An upstream has named a host whose addresses need the operator's approval.
    #[error(
        "its address is {0}, and the upstream has chosen it; if you trust it, start the nodes with --reach NETWORK"
    )]
    FromUpstream(Zone),
}

impl ApprovedNetworks {
    /// Approves `networks`, except for the ports on which Tenure itself listens.
    pub fn new(networks: Vec<IpNet>, own_ports: Vec<u16>) -> ApprovedNetworks {
        ApprovedNetworks(Arc::new((networks, own_ports)))
    }

    /// Looks a host up, for a decision on its approval. Returns `None` if it has no address.
    pub async fn locate(&self, host: &Host) -> Option<HostLocation> {
        let found = names::addresses(&host.clone().or_port(0).to_string()).await.ok()?;
        let zones = || found.iter().map(|address| zone_of(address.ip()));
        let zone = zones().filter(|zone| *zone != Zone::LinkLocal).max().or_else(|| zones().next())?;
        let is_allowed = |address: &SocketAddr| zone_of(address.ip()) == Zone::Public || self.include(&[], *address);
        let is_own_port = host.port().is_some_and(|port| self.0.1.contains(&port));
        Some(HostLocation { zone, is_allowed: found.iter().any(is_allowed), is_own_port })
    }

    /// A wide network such as `0.0.0.0/0` does not include the link-local addresses in it.
    fn include(&self, more: &[IpNet], address: SocketAddr) -> bool {
        let ((networks, own_ports), ip) = (&*self.0, address.ip().to_canonical());
        let is_meant =
            |network: &IpNet| zone_of(ip) != Zone::LinkLocal || zone_of(network.network()) == Zone::LinkLocal;
        !own_ports.contains(&address.port()) && networks.iter().chain(more).any(|it| it.contains(&ip) && is_meant(it))
    }
}

impl Reach {
    /// Allows any address. This is only for a server that the operator has written into a setting or a catalog.
    pub fn anywhere() -> Reach {
        Reach { networks: ApprovedNetworks::default(), limits: Vec::new() }
    }

    /// Allows public addresses with TLS, and the networks of a validated `reach` option.
    pub fn public_and(networks: &[String]) -> Reach {
        let listed = networks.iter().filter_map(|network| network.parse().ok()).collect();
        Reach { limits: vec![Limit::Listed(listed)], ..Reach::anywhere() }
    }

    /// Returns the addresses that the `reach` option of a source or a sink allows.
    pub fn of(option: Option<&[String]>) -> Reach {
        option.map_or_else(Reach::anywhere, Reach::public_and)
    }

    /// Returns the addresses that a flow may reach at the server which `fields` determine.
    pub fn of_flow(document: &Document, fields: &[HostField], networks: &ApprovedNetworks) -> Reach {
        let mut hosts = document.row_hosts.iter().filter(|it| fields.contains(&it.field)).peekable();
        let is_from_row = hosts.peek().is_some();
        let approved = hosts.filter_map(|it| Some((it.host.clone(), it.approved?))).collect();
        let limit = is_from_row.then_some(Limit::Row(approved));
        Reach { networks: networks.clone(), limits: Vec::from_iter(limit) }
    }

    /// Returns the addresses to which `server`, a server within this reach, may send the client on. A server whose
    /// address is unknown, because a proxy resolved its name, counts as public.
    #[must_use]
    pub fn after_redirect(&self, server: Option<IpAddr>) -> Reach {
        let limit = match server.map(|server| server.to_canonical()) {
            // The listed networks are for the request's own server, which must not send it to other hosts in them.
            _ if self.is_listed() => Limit::Listed(Vec::new()),
            Some(server) if zone_of(server) != Zone::Public => Limit::Upstream(Vec::new()),
            server => Limit::Listed(server.into_iter().map(IpNet::from).collect()),
        };
        Reach { networks: self.networks.clone(), limits: vec![limit] }
    }

    /// Returns the addresses that `server`, a broker within this reach, may give for the other brokers of its cluster.
    /// An operator who names a private broker means its cluster. For a row's broker, that ends at the broker's network.
    #[must_use]
    pub fn of_cluster(&self, server: SocketAddr) -> Reach {
        let ip = server.ip().to_canonical();
        let bits = if ip.is_ipv4() { CLUSTER_PREFIX_BITS.0 } else { CLUSTER_PREFIX_BITS.1 };
        let networks = match zone_of(ip) {
            Zone::Public => Vec::new(),
            _ if self.is_unlimited() => ["0.0.0.0/0", "::/0"].into_iter().flat_map(str::parse).collect(),
            _ if self.networks.include(&[], server) => Vec::new(),
            _ => Vec::from_iter(IpNet::new(ip, bits)),
        };
        Reach { networks: self.networks.clone(), limits: vec![Limit::Upstream(networks)] }
    }

    /// Returns a reach that allows nothing which this one or `other` forbids.
    #[must_use]
    pub fn and(mut self, other: Reach) -> Reach {
        self.limits.extend(other.limits);
        self
    }

    /// True if every address is allowed.
    pub fn is_unlimited(&self) -> bool {
        self.limits.is_empty()
    }

    /// Returns the kind of address up to which the operator has approved `host`, if a row has chosen it.
    pub fn approval(&self, host: &Host) -> Option<Zone> {
        let of_limit = |limit: &Limit| if let Limit::Row(hosts) = limit { approval(hosts, host) } else { None };
        self.limits.iter().map(of_limit).min()?
    }

    /// Resolves `host:port`, and returns the addresses that are allowed. `is_encrypted` is true if the connection will
    /// use TLS.
    ///
    /// # Errors
    /// Fails if the lookup fails, or if it finds only addresses that are not allowed.
    pub async fn addresses(&self, address: &str, is_encrypted: bool) -> Result<Vec<SocketAddr>, AddressError> {
        self.select(&Host::new(address), names::addresses(address).await?, is_encrypted)
    }

    /// Like [`Reach::addresses`], for a host that has been resolved.
    ///
    /// # Errors
    /// Fails if there are addresses, and none is allowed.
    pub fn select(
        &self,
        host: &Host,
        mut found: Vec<SocketAddr>,
        is_encrypted: bool,
    ) -> Result<Vec<SocketAddr>, AddressError> {
        let mut refusal = None;
        found.retain(|address| self.check(host, *address, is_encrypted).map_err(|why| refusal = Some(why)).is_ok());
        refusal.filter(|_| found.is_empty()).map_or(Ok(found), Err)
    }

    /// Returns whether the client may leave the lookup of `host` to a proxy or a driver.
    ///
    /// The address of a name then stays unknown, so a name is treated as public: it requires TLS, which proves that the
    /// server holds a certificate for the name. A name that the operator has approved requires none.
    pub fn allows_unresolved(&self, host: &Host, is_encrypted: bool) -> bool {
        let is_local = host.name().trim_end_matches('.').rsplit('.').next() == Some("localhost");
        match host.ip() {
            Some(ip) => self.check(host, (ip, host.port().unwrap_or(0)).into(), is_encrypted).is_ok(),
            None => self.is_unlimited() || self.approval(host).is_some() || is_encrypted && !is_local,
        }
    }

    /// Returns whether `address` is in a private network, or in one that is listed.
    pub(crate) fn is_internal(&self, address: IpAddr) -> bool {
        let lists = |limit: &Limit| matches!(limit, Limit::Listed(all) if is_in(all, address));
        zone_of(address) != Zone::Public || self.is_listed() && self.limits.iter().all(lists)
    }

    fn is_listed(&self) -> bool {
        self.limits.iter().any(|limit| matches!(limit, Limit::Listed(_)))
    }

    fn check(&self, host: &Host, address: SocketAddr, is_encrypted: bool) -> Result<(), AddressError> {
        self.limits.iter().try_for_each(|limit| match (limit, zone_of(address.ip())) {
            (Limit::Listed(_), Zone::Public) if is_encrypted => Ok(()),
            (Limit::Listed(networks), _) if is_in(networks, address.ip()) => Ok(()),
            (Limit::Listed(_), _) => Err(AddressError::NotListed),
            (Limit::Row(hosts), zone) if zone <= approval(hosts, host).unwrap_or(Zone::Public) => Ok(()),
            (Limit::Row(_), _) if self.networks.include(&[], address) => Ok(()),
            (Limit::Row(_), zone) => Err(AddressError::FromRow(zone)),
            (Limit::Upstream(more), zone) if zone == Zone::Public || self.networks.include(more, address) => Ok(()),
            (Limit::Upstream(_), zone) => Err(AddressError::FromUpstream(zone)),
        })
    }
}

fn is_in(networks: &[IpNet], address: IpAddr) -> bool {
    networks.iter().any(|network| network.contains(&address.to_canonical()))
}

fn approval(hosts: &[(Host, Zone)], host: &Host) -> Option<Zone> {
    // A server may redirect from http to https.
    let is_upgrade = |it: &Host| it.name() == host.name() && (it.port(), host.port()) == (Some(80), Some(443));
    hosts.iter().filter(|(it, _)| it == host || it.is_incomplete() || is_upgrade(it)).map(|(_, zone)| *zone).max()
}

#[cfg(test)]
mod tests {
    use super::*;

    fn allows(reach: &Reach, host: &str, address: &str, is_encrypted: bool) -> bool {
        let host = Host::new(host);
        let address = SocketAddr::new(address.parse().unwrap(), host.port().unwrap());
        reach.select(&host, vec![address], is_encrypted).is_ok()
    }

    fn networks(all: &[&str]) -> ApprovedNetworks {
        ApprovedNetworks::new(all.iter().map(|it| it.parse().unwrap()).collect(), vec![7070])
    }

    fn of_row(approved: &[(&str, Zone)], all: &[&str]) -> Reach {
        let hosts = approved.iter().map(|(host, zone)| (Host::new(host), *zone)).collect();
        Reach { networks: networks(all), limits: vec![Limit::Row(hosts)] }
    }

    #[test]
    fn only_allowlisted_addresses_and_public_addresses_with_tls_can_be_reached() {
        let reach = Reach::public_and(&["10.1.0.0/16".to_owned()]);
        let ways = |address: &str| [false, true].map(|tls| allows(&reach, "h:1", address, tls));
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
    fn a_name_from_a_row_cannot_move_further_inside_than_it_was_at_its_approval() {
        let reach = of_row(&[("public:1", Zone::Public), ("private:80", Zone::Private)], &[]);
        let ways =
            |host| ["11.0.0.1", "10.0.0.1", "127.0.0.1", "169.254.169.254"].map(|ip| allows(&reach, host, ip, false));
        for host in ["public:1", "other:1", "private:81"] {
            assert_eq!(ways(host), [true, false, false, false], "{host}");
        }
        for host in ["private:80", "Private:443"] {
            assert_eq!(ways(host), [true, true, false, false], "{host}");
        }
    }

    #[test]
    fn a_wide_network_includes_neither_metadata_addresses_nor_tenures_own_ports() {
        let reach = of_row(&[], &["0.0.0.0/0", "::/0"]);
        assert!(allows(&reach, "h:1", "10.0.0.1", false) && !allows(&reach, "h:7070", "10.0.0.1", false));
        for metadata in ["169.254.169.254", "::ffff:169.254.170.2", "fd00:ec2::254", "100.100.100.200", "fe80::1"] {
            assert!(!allows(&reach, "h:80", metadata, false), "{metadata}");
        }
        assert!(allows(&of_row(&[], &["169.254.10.0/30"]), "h:80", "169.254.10.1", false));
    }

    #[test]
    fn only_a_private_server_can_redirect_to_a_private_address_and_only_in_an_approved_network() {
        let own = Reach { networks: networks(&["10.8.0.0/16"]), limits: Vec::new() };
        let ways = |from: &str| {
            let reach = own.after_redirect(from.parse().ok());
            ["11.0.0.2", "10.8.0.2", "10.0.0.2"].map(|to| allows(&reach, "h:443", to, true))
        };
        assert_eq!([ways("11.0.0.1"), ways("10.0.0.1")], [[true, false, false], [true, true, false]]);
    }

    #[test]
    fn a_broker_can_name_private_brokers_only_as_far_as_the_operator_has_meant_its_cluster() {
        let ways = |own: Reach, bootstrap: &str| {
            let reach = own.of_cluster(bootstrap.parse().unwrap());
            ["10.1.9.9", "10.2.0.1", "169.254.169.254"].map(|to| allows(&reach, "h:9092", to, false))
        };
        assert_eq!(ways(Reach::anywhere(), "11.0.0.1:9092"), [false, false, false]);
        assert_eq!(ways(Reach::anywhere(), "10.1.0.1:9092"), [true, true, false]);
        assert_eq!(ways(of_row(&[("h:9092", Zone::Private)], &[]), "10.1.0.1:9092"), [true, false, false]);
        assert_eq!(ways(of_row(&[], &["10.1.0.0/24"]), "10.1.0.1:9092"), [false, false, false]);
    }

    #[test]
    fn a_host_from_outside_is_left_to_a_proxy_only_if_it_is_public_and_uses_tls() {
        for reach in [Reach::anywhere().after_redirect(None), of_row(&[], &[])] {
            let ways = |host| [false, true].map(|tls| reach.allows_unresolved(&Host::at(host, 1), tls));
            assert_eq!(ways("cdn.example.com"), [false, true]);
            assert!(ways("11.0.0.1")[1]);
            for private in ["10.0.0.1", "::1", "localhost", "api.LOCALHOST."] {
                assert_eq!(ways(private), [false, false], "{private}");
            }
        }
        assert!(of_row(&[("feed:1", Zone::Public)], &[]).allows_unresolved(&Host::new("feed:1"), false));
    }
}
