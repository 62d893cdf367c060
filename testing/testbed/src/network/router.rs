//! Simulated hosts behind a router that can drop their packets.
//!
//! Each host has its own network namespace and an address in `127.0.1.0/24`. From there, `127.0.0.1` is the router, where
//! the test and its servers run. Servers and nodes therefore need no other settings than in tests on one host.

use std::{
    fs::{self, File},
    net::IpAddr,
    os::fd::{AsFd, AsRawFd},
};

use rustix::thread::{LinkNameSpaceType, move_into_link_name_space};

use super::{ip, own, own_loopback};

/// The network namespace of the current thread, until this value is dropped.
#[derive(Debug)]
pub struct Router {
    hosts: u8,
    _inside: Visit,
}

/// A network namespace that is connected to the [`Router`].
#[derive(Debug)]
pub struct Host {
    /// The host's address.
    pub ip: IpAddr,
    namespace: File,
}

/// Some of the packets that a host sends and receives.
#[derive(Clone, Copy, Debug)]
pub enum Traffic {
    /// Every packet.
    All,
    /// The connections that the host opens to this TCP port.
    To(u16),
    /// The connections that other hosts open to this TCP port of the host. The test can still connect.
    FromHosts(u16),
}

/// Returns the thread to this namespace when it is dropped.
#[derive(Debug)]
struct Visit(File);

fn current() -> File {
    File::open("/proc/thread-self/ns/net").expect("the thread's network namespace")
}

fn enter(namespace: &File) {
    move_into_link_name_space(namespace.as_fd(), Some(LinkNameSpaceType::Network)).expect("the namespace is entered");
}

fn enable(setting: &str) {
    fs::write(format!("/proc/sys/net/ipv4/{setting}"), "1").expect("a setting of the new namespace is changed");
}

impl Drop for Visit {
    fn drop(&mut self) {
        enter(&self.0);
    }
}

impl Router {
    /// Moves this thread into a new network namespace.
    ///
    /// # Panics
    ///
    /// If that is not permitted.
    pub fn start() -> Router {
        let inside = Visit(current());
        own_loopback().expect("this test needs root, to create network namespaces");
        ["conf/all/route_localnet", "ip_forward"].into_iter().for_each(enable);
        // By default, packets for local addresses are delivered before any other rule applies.
        ip("rule add pref 100 lookup local");
        ip("rule del pref 0");
        Router { hosts: 0, _inside: inside }
    }

    /// Connects another host.
    pub fn add_host(&mut self) -> Host {
        self.hosts += 1;
        let (link, address) = (format!("to{}", self.hosts), IpAddr::from([127, 0, 1, self.hosts]));
        let router = Visit(current());
        own().expect("a network namespace");
        let host = Host { ip: address, namespace: current() };
        let outside = format!("/proc/{}/fd/{}", std::process::id(), router.0.as_raw_fd());
        enable("conf/all/route_localnet");
        ip(&format!("link add eth0 type veth peer name {link} netns {outside}"));
        ["link set lo up", "address del 127.0.0.1/8 dev lo", "link set eth0 up"].into_iter().for_each(ip);
        ip(&format!("address add {address}/32 dev eth0 scope global"));
        ["route add 127.0.0.1 dev eth0", "route add default via 127.0.0.1"].into_iter().for_each(ip);
        drop(router);
        ip(&format!("link set {link} up"));
        ip(&format!("route add {address} dev {link} src 127.0.0.1 table local"));
        host
    }

    /// Drops this traffic of a host in both directions, without sending an error.
    pub fn block(&self, host: &Host, traffic: Traffic) {
        change_rules("add", host.ip, traffic);
    }

    /// Undoes [`Router::block`].
    pub fn unblock(&self, host: &Host, traffic: Traffic) {
        change_rules("del", host.ip, traffic);
    }
}

fn change_rules(verb: &str, host: IpAddr, traffic: Traffic) {
    let selectors = match traffic {
        Traffic::All => [format!("from {host}"), format!("to {host}")],
        Traffic::To(port) => {
            [format!("from {host} ipproto tcp dport {port}"), format!("to {host} ipproto tcp sport {port}")]
        }
        Traffic::FromHosts(port) => [
            format!("from 127.0.1.0/24 to {host} ipproto tcp dport {port}"),
            format!("from {host} to 127.0.1.0/24 ipproto tcp sport {port}"),
        ],
    };
    selectors.iter().for_each(|selector| ip(&format!("rule {verb} pref 10 {selector} blackhole")));
}

impl Host {
    /// Calls `start`, whose child processes run on this host.
    pub fn run<T>(&self, start: impl FnOnce() -> T) -> T {
        let _router = Visit(current());
        enter(&self.namespace);
        start()
    }
}
