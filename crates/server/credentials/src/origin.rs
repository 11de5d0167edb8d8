//! The network origin of a login, by which the fair queue groups waiting logins.

use std::net::{IpAddr, SocketAddr};

/// The part of a network address that identifies a client. For IPv6 this is the /64 prefix, because
/// clients can choose the remaining bits freely.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub enum ClientOrigin {
    /// A client on this machine, over a unix socket.
    Local,
    /// An IPv4 address.
    V4([u8; 4]),
    /// Network part of an IPv6 address.
    V6([u8; 8]),
}

impl ClientOrigin {
    /// Returns the origin of a remote address of the form `IP:PORT`. Anything else, such as an
    /// empty string, is treated as a Unix socket.
    pub fn from_address(address: &str) -> ClientOrigin {
        let Ok(address) = address.parse::<SocketAddr>() else { return ClientOrigin::Local };
        match address.ip().to_canonical() {
            IpAddr::V4(ip) => ClientOrigin::V4(ip.octets()),
            IpAddr::V6(ip) => {
                let [a, b, c, d, e, f, g, h, ..] = ip.octets();
                ClientOrigin::V6([a, b, c, d, e, f, g, h])
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn client_origin_ignores_port_and_ipv6_interface_id() {
        assert_eq!(ClientOrigin::from_address("10.0.0.7:1234"), ClientOrigin::V4([10, 0, 0, 7]));
        assert_eq!(
            ClientOrigin::from_address("[::ffff:10.0.0.7]:9"),
            ClientOrigin::V4([10, 0, 0, 7])
        );
        assert_eq!(
            ClientOrigin::from_address("[2001:db8::1]:9"),
            ClientOrigin::from_address("[2001:db8::2]:10")
        );
        assert_ne!(
            ClientOrigin::from_address("[2001:db8:0:1::1]:9"),
            ClientOrigin::from_address("[2001:db8::1]:9")
        );
        assert_eq!(ClientOrigin::from_address(""), ClientOrigin::Local);
        assert_eq!(ClientOrigin::from_address("@"), ClientOrigin::Local);
    }
}
