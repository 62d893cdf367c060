//! Loopback ports that a node can have again after it was killed.

use std::{
    collections::VecDeque,
    io,
    net::{SocketAddr, TcpListener},
    sync::{Mutex, PoisonError},
};

use tenure_core::moment::Dice;

/// Where the search begins; below are ports that well-known programs like to use.
const LOWEST: u64 = 12_000;
/// The usual lowest port of outgoing connections, where the system does not tell.
const EPHEMERAL: u64 = 32_768;
/// So many of the latest ports are not given out again. It is less than the smallest range that is searched.
const REMEMBERED: usize = 900;

/// The latest ports of all searches in this process. A port looks free until its node has started, and while that is down.
static GIVEN: Mutex<VecDeque<u64>> = Mutex::new(VecDeque::new());

/// Loopback addresses that are free now. They lie below the range from which the system picks ports
/// for outgoing connections: a node that is restarted finds its port free although thousands of
/// connections were made in between.
#[derive(Debug)]
pub struct Ports {
    dice: Dice,
    ephemeral: u64,
}

impl Ports {
    /// A search with dice of its own.
    pub fn new() -> io::Result<Ports> {
        let mut seed = [0; 8];
        getrandom::fill(&mut seed).map_err(io::Error::other)?;
        Ok(Ports { dice: Dice::from_seed(u64::from_le_bytes(seed)), ephemeral: ephemeral() })
    }

    /// The next free one. Errors if a thousand attempts find none.
    pub fn free(&mut self) -> io::Result<SocketAddr> {
        let span = self.ephemeral.saturating_sub(LOWEST).max(1);
        let mut given = GIVEN.lock().unwrap_or_else(PoisonError::into_inner);
        for _ in 0..1_000 {
            let port = LOWEST + self.dice.below(span);
            let address = SocketAddr::from(([127, 0, 0, 1], port as u16));
            if !given.contains(&port) && TcpListener::bind(address).is_ok() {
                given.truncate(REMEMBERED - 1);
                given.push_front(port);
                return Ok(address);
            }
        }
        Err(io::Error::other("no free loopback port was found in a thousand attempts"))
    }
}

fn ephemeral() -> u64 {
    let range = std::fs::read_to_string("/proc/sys/net/ipv4/ip_local_port_range").unwrap_or_default();
    let lowest = range.split_whitespace().next().and_then(|low| low.parse().ok());
    // Where outgoing ports begin very low there is nothing to be gained by going below.
    lowest.filter(|low| *low > LOWEST + 1_000).unwrap_or(EPHEMERAL)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn no_port_is_given_twice_before_it_is_bound() {
        let ports: std::collections::BTreeSet<_> = (0..600).map(|_| Ports::new().unwrap().free().unwrap()).collect();
        assert_eq!(ports.len(), 600);
    }

    #[test]
    fn a_free_port_can_be_had_and_is_not_one_for_outgoing_connections() {
        let mut ports = Ports::new().unwrap();
        let held: Vec<TcpListener> = (0..20).map(|_| TcpListener::bind(ports.free().unwrap()).unwrap()).collect();
        assert!(held.iter().all(|listener| u64::from(listener.local_addr().unwrap().port()) < ports.ephemeral));
    }
}
