//! Finds the user at the other end of a TCP connection within this machine.

use std::{
    fs, io,
    net::{IpAddr, SocketAddr},
};

/// The kernel's table is not a snapshot, so a read can miss a socket while others open and close.
const MAX_READS: usize = 3;
/// The state of an established connection. A socket that its process has closed is listed as if root owned it.
const ESTABLISHED: &str = "01";

/// Returns the ID of the user who has opened the connection from `client` to `server`.
///
/// # Errors
/// Fails if the kernel lists no such connection.
pub fn client_user(client: SocketAddr, server: SocketAddr) -> io::Result<u32> {
    // An IPv6 socket can connect to an IPv4 address. The second table is missing if IPv6 is disabled.
    let tables = std::iter::repeat_n(["/proc/net/tcp", "/proc/net/tcp6"], MAX_READS).flatten();
    let user_in = |row: &str| match Vec::from_iter(row.split_whitespace())[..] {
        [_, from, to, ESTABLISHED, _, _, _, user, ..] if address(from)? == client && address(to)? == server => {
            user.parse().ok()
        }
        _ => None,
    };
    let user = tables.flat_map(fs::read_to_string).find_map(|table| table.lines().find_map(user_in));
    user.ok_or_else(|| io::Error::new(io::ErrorKind::NotFound, "/proc/net/tcp does not list the connection"))
}

/// Returns the ID of the user as whom this process runs.
pub fn own_user() -> u32 {
    rustix::process::geteuid().as_raw()
}

/// Parses an address such as `0100007F:1B9E`. The IP address consists of 32-bit words in the machine's byte order.
fn address(text: &str) -> Option<SocketAddr> {
    let (ip, port) = text.split_once(':')?;
    let word = |at: usize| Some(u32::from_str_radix(ip.get(at..at + 8)?, 16).ok()?.to_ne_bytes());
    let bytes = (0..ip.len()).step_by(8).map(word).collect::<Option<Vec<_>>>()?.concat();
    let ip =
        <[u8; 4]>::try_from(&*bytes).map(IpAddr::from).or_else(|_| <[u8; 16]>::try_from(&*bytes).map(IpAddr::from));
    Some(SocketAddr::new(ip.ok()?.to_canonical(), u16::from_str_radix(port, 16).ok()?))
}

#[cfg(test)]
mod tests {
    use std::net::{TcpListener, TcpStream};

    use super::*;

    #[test]
    fn the_user_of_a_connection_is_found_only_while_it_is_open() {
        let listener = TcpListener::bind("127.0.0.1:0").unwrap();
        let server = listener.local_addr().unwrap();
        let stream = TcpStream::connect(server).unwrap();
        let (_accepted, client) = listener.accept().unwrap();
        assert_eq!(client_user(client, server).unwrap(), own_user());
        stream.shutdown(std::net::Shutdown::Both).unwrap();
        assert!(client_user(client, server).is_err());
    }

    #[test]
    #[cfg(target_endian = "little")]
    fn the_addresses_of_both_tables_are_parsed() {
        for (text, expected) in [
            ("0100007F:1B9E", "127.0.0.1:7070"),
            ("0000000000000000FFFF00000100007F:1B9E", "127.0.0.1:7070"),
            ("00000000000000000000000001000000:1B9E", "[::1]:7070"),
        ] {
            assert_eq!(address(text), expected.parse().ok());
        }
    }
}
