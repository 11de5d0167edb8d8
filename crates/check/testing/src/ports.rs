//! Free ports for servers that start a moment later.

use std::net::{TcpStream, UdpSocket};
use std::sync::{Mutex, PoisonError};

/// First port. The ports are below the system's range for outgoing connections, which could
/// otherwise take a port before its server does.
const FIRST_PORT: u16 = 10_000;
/// Number of ports that a process reserves at once, and number of such blocks.
const BLOCK_PORTS: u16 = 100;
const BLOCKS: u16 = 220;
/// Most blocks of one process. Beyond that, the process gives up its oldest block.
const RESERVED_BLOCKS_MAX: usize = 60;

/// Blocks of this process. A UDP socket on the first port of a block keeps other processes away,
/// also from the ports of a server that is being restarted.
struct Reservation {
    sockets: Vec<UdpSocket>,
    unused: std::ops::Range<u16>,
}

/// Returns a client port and a peer port of loopback that were free a moment ago. Other calls get
/// other ports, also in other processes.
///
/// # Panics
/// No port is free.
pub fn free_ports() -> (u16, u16) {
    static RESERVED: Mutex<Reservation> = Mutex::new(Reservation::NONE);
    let mut reserved = RESERVED.lock().unwrap_or_else(PoisonError::into_inner);
    (reserved.free_port(), reserved.free_port())
}

impl Reservation {
    const NONE: Reservation = Reservation { sockets: Vec::new(), unused: 0..0 };

    fn free_port(&mut self) -> u16 {
        for _ in 0..BLOCKS {
            if let Some(port) = self.unused.find(|port| is_free(*port)) {
                return port;
            }
            self.reserve_block();
        }
        panic!("no port of loopback is free");
    }

    fn reserve_block(&mut self) {
        let mut firsts = (0..BLOCKS).map(|block| FIRST_PORT + block * BLOCK_PORTS);
        let bound = |first| Some((first, UdpSocket::bind(("127.0.0.1", first)).ok()?));
        let (first, socket) = firsts.find_map(bound).expect("a free block of ports");
        if self.sockets.len() == RESERVED_BLOCKS_MAX {
            self.sockets.remove(0);
        }
        self.sockets.push(socket);
        self.unused = first..first + BLOCK_PORTS;
    }
}

/// Returns whether no server listens on the port. A listener would be no harmless probe: a child
/// that another thread is starting holds a copy of it for a moment.
fn is_free(port: u16) -> bool {
    TcpStream::connect(("127.0.0.1", port)).is_err()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn two_reservations_share_no_port() {
        let mut one = Reservation::NONE;
        let mut other = Reservation::NONE;
        let ports = (0..150).flat_map(|_| [one.free_port(), other.free_port()]);
        assert_eq!(ports.collect::<std::collections::BTreeSet<_>>().len(), 300);
    }
}
