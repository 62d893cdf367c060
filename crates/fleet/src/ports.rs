//! Allocates loopback ports that stay free until their server has started, and while it is down.
//!
//! The ports are below the ephemeral range, so no outgoing connection takes them. Processes that use this module do not
//! take each other's ports either. Each process reserves a block of ports by binding a UDP socket to the first one.

use std::{
    collections::VecDeque,
    fs, io,
    net::{Ipv4Addr, SocketAddr, TcpListener, UdpSocket},
    ops::Range,
    process,
    sync::{Mutex, PoisonError},
};

/// The lowest port to allocate. Well-known programs often use lower ones.
const MIN_PORT: u16 = 12_000;
/// The usual start of the ephemeral port range.
const DEFAULT_EPHEMERAL_START: u16 = 32_768;
const PORTS_PER_BLOCK: u16 = 64;
/// Maximum number of blocks that one process reserves. It releases the oldest block to reserve another.
const MAX_RESERVED_BLOCKS: usize = 32;

/// Returns a free loopback address.
///
/// # Errors
/// Fails if all ports are in use or reserved.
pub fn free_address() -> io::Result<SocketAddr> {
    static ALLOCATOR: Mutex<Option<Allocator>> = Mutex::new(None);
    let mut allocator = ALLOCATOR.lock().unwrap_or_else(PoisonError::into_inner);
    allocator.get_or_insert_with(|| Allocator::new(process::id())).free_address()
}

struct Allocator {
    blocks: u16,
    /// The index of the block that was tried last.
    block: u16,
    /// The ports of that block that have not been handed out.
    unused: Range<u16>,
    reservations: VecDeque<UdpSocket>,
}

impl Allocator {
    /// `seed` selects the first block to try.
    fn new(seed: u32) -> Allocator {
        let blocks = (ephemeral_start() - MIN_PORT) / PORTS_PER_BLOCK;
        Allocator { blocks, block: (seed % u32::from(blocks)) as u16, unused: 0..0, reservations: VecDeque::new() }
    }

    fn free_address(&mut self) -> io::Result<SocketAddr> {
        let mut cause = io::Error::from(io::ErrorKind::AddrInUse);
        for _ in 0..=self.blocks {
            if let Some(address) = self.unused.by_ref().map(loopback).find(|it| TcpListener::bind(it).is_ok()) {
                return Ok(address);
            }
            cause = self.reserve_next_block().err().unwrap_or(cause);
        }
        Err(io::Error::new(cause.kind(), format!("cannot find a free loopback port: {cause}")))
    }

    fn reserve_next_block(&mut self) -> io::Result<()> {
        self.block = (self.block + 1) % self.blocks;
        let first = MIN_PORT + self.block * PORTS_PER_BLOCK;
        self.reservations.push_front(UdpSocket::bind(loopback(first))?);
        self.reservations.truncate(MAX_RESERVED_BLOCKS);
        self.unused = first + 1..first + PORTS_PER_BLOCK;
        Ok(())
    }
}

fn loopback(port: u16) -> SocketAddr {
    (Ipv4Addr::LOCALHOST, port).into()
}

/// Returns the start of the ephemeral range, or the usual start if that would leave too few ports below it.
fn ephemeral_start() -> u16 {
    let range = fs::read_to_string("/proc/sys/net/ipv4/ip_local_port_range").unwrap_or_default();
    let start = range.split_whitespace().next().and_then(|first| first.parse().ok());
    let enough = MIN_PORT + 4 * MAX_RESERVED_BLOCKS as u16 * PORTS_PER_BLOCK;
    start.filter(|start| *start >= enough).unwrap_or(DEFAULT_EPHEMERAL_START)
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;

    use super::*;

    #[test]
    fn two_allocators_that_start_at_the_same_block_never_return_the_same_unbound_port() {
        let mut allocators = [Allocator::new(7), Allocator::new(7)];
        let ports = BTreeSet::from_iter((0..600).map(|turn| allocators[turn % 2].free_address().unwrap().port()));
        assert_eq!(ports.len(), 600);
        assert!(ports.iter().all(|port| (MIN_PORT..ephemeral_start()).contains(port)), "{ports:?}");
    }

    #[test]
    fn a_port_that_another_program_listens_on_is_skipped() {
        let mut allocator = Allocator::new(100);
        allocator.free_address().unwrap();
        let taken = loopback(allocator.unused.start);
        let _listener = TcpListener::bind(taken);
        assert_ne!(allocator.free_address().unwrap(), taken);
    }

    #[test]
    fn a_long_run_keeps_only_its_latest_blocks() {
        let mut allocator = Allocator::new(200);
        for _ in 0..(MAX_RESERVED_BLOCKS + 2) * usize::from(PORTS_PER_BLOCK) {
            allocator.free_address().unwrap();
        }
        assert_eq!(allocator.reservations.len(), MAX_RESERVED_BLOCKS);
    }
}
