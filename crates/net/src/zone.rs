//! Tells public IP addresses from the various kinds of internal ones.

use std::{
    net::{IpAddr, Ipv4Addr},
    sync::LazyLock,
};

use ipnet::IpNet;
use tenure_document::host::Zone;

/// Link-local networks, and the addresses outside them at which AWS, Google, Azure, Alibaba and Oracle serve metadata.
const LINK_LOCAL: &str = "169.254.0.0/16 fe80::/10 fd00:ec2::/32 fd20:ce::254/128 168.63.129.16/32 100.100.100.200/32 \
    192.0.0.192/32";
/// Linux connects to the node itself if the address is unspecified.
const LOOPBACK: &str = "127.0.0.0/8 0.0.0.0/8 ::/127";
/// Networks that are not on the public internet, from the special-purpose registries of RFC 6890.
const PRIVATE: &str = "10.0.0.0/8 100.64.0.0/10 172.16.0.0/12 192.0.0.0/24 192.0.2.0/24 192.168.0.0/16 198.18.0.0/15 \
    198.51.100.0/24 203.0.113.0/24 224.0.0.0/3 2001::/23 2001:db8::/32 2002::/16 3fff::/20";
const PUBLIC: &str = "0.0.0.0/0 2000::/3";
/// The first 96 bits of an IPv4 address as DNS64 gives it to a node that has only IPv6.
const NAT64_PREFIX: u128 = 0x64_ff9b << 64;

/// The first network that contains an address determines its zone.
static NETWORKS: LazyLock<Vec<(IpNet, Zone)>> = LazyLock::new(|| {
    let zones =
        [(LINK_LOCAL, Zone::LinkLocal), (LOOPBACK, Zone::Loopback), (PRIVATE, Zone::Private), (PUBLIC, Zone::Public)];
    let parse = |network: &str| network.parse().expect("the built-in networks are valid CIDR blocks");
    zones.into_iter().flat_map(|(all, zone)| all.split(' ').map(move |network| (parse(network), zone))).collect()
});

/// Returns the kind of an address.
pub fn zone_of(address: IpAddr) -> Zone {
    let address = match address {
        IpAddr::V6(it) if it.to_bits() >> 32 == NAT64_PREFIX => Ipv4Addr::from_bits(it.to_bits() as u32).into(),
        address => address.to_canonical(),
    };
    NETWORKS.iter().find(|(network, _)| network.contains(&address)).map_or(Zone::Private, |(_, zone)| *zone)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_address_has_the_same_zone_in_every_spelling() {
        for (zone, addresses) in [
            (Zone::Public, "11.0.0.1 ::ffff:11.0.0.1 64:ff9b::11.0.0.1 2a00::1"),
            (Zone::Private, "10.0.0.1 ::ffff:10.0.0.1 64:ff9b::10.0.0.1 100.64.0.1 fd00::1 2002::1 255.255.255.255"),
            (Zone::Loopback, "127.0.0.2 ::ffff:127.0.0.1 0.0.0.0 :: ::1"),
            (Zone::LinkLocal, "169.254.169.254 64:ff9b::169.254.169.254 fd00:ec2::23 168.63.129.16 fe80::1"),
        ] {
            for address in addresses.split(' ') {
                assert_eq!(zone_of(address.parse().unwrap()), zone, "{address}");
            }
        }
    }
}
