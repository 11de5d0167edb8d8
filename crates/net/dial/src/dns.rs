//! DNS client for SRV and PTR records (RFC 1035, RFC 2782).
//!
//! The system's resolver offers no SRV lookup without unsafe code, and returns only one name of an
//! address. The crate `domain` encodes and parses the messages. This module asks the servers in
//! the order of Go's resolver, and fails with its texts.

mod conf;
mod message;

use std::collections::hash_map::RandomState;
use std::hash::{BuildHasher as _, Hasher as _};
use std::io;
use std::net::{IpAddr, SocketAddr};

use domain::base::Rtype;
use domain::base::iana::Rcode;
use mainstay_types::limits::DNS_UDP_ANSWER_BYTES_MAX;
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tokio::net::{TcpStream, UdpSocket};
use tokio::time::timeout;

use crate::hosts::Hosts;
use conf::Conf;
use message::{DnsReply, Malformed};

/// Address and rank of a service, from its SRV record.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct SrvRecord {
    /// Services with the lowest number are used first.
    pub priority: u16,
    /// Share of the connections among services of one priority.
    pub weight: u16,
    /// Port of the service.
    pub port: u16,
    /// Host of the service, with the dot that ends a full name.
    pub target: String,
}

/// Client that queries name servers as Go's resolver does.
pub struct Dns {
    conf: Conf,
}

/// Reason why a query failed.
#[derive(Debug, thiserror::Error)]
enum Failure {
    #[error("no such host")]
    NoSuchHost,
    #[error("server misbehaving")]
    Misbehaving,
    #[error("DNS response contained records which contain invalid names")]
    InvalidNames,
    #[error("i/o timeout")]
    Timeout,
    #[error("{0}")]
    Io(#[from] io::Error),
    #[error("cannot unmarshal DNS message")]
    Malformed(#[from] Malformed),
}

/// A lookup that has failed, in the words of Go's resolver.
#[derive(Debug, thiserror::Error)]
#[error(transparent)]
pub struct LookupError(Lookup);

#[derive(Debug, thiserror::Error)]
enum Lookup {
    #[error("lookup {name}{}: {why}", .server.map(|at| format!(" on {at}")).unwrap_or_default())]
    One { name: String, server: Option<SocketAddr>, why: Failure },
    #[error("dns lookup errors: {}", .0.iter().map(ToString::to_string).collect::<Vec<_>>().join(" and "))]
    All(Vec<LookupError>),
}

impl Dns {
    /// Reads `/etc/resolv.conf`. Without this file, the resolver on this machine is used.
    pub fn from_machine() -> Dns {
        let text = std::fs::read_to_string("/etc/resolv.conf").unwrap_or_default();
        Dns { conf: Conf::parse(&text) }
    }

    #[cfg(test)]
    pub(crate) fn with_servers(
        servers: Vec<SocketAddr>,
        search: &[&str],
        wait: std::time::Duration,
    ) -> Dns {
        let mut conf = Conf::parse("");
        conf.servers = servers;
        conf.search = search.iter().map(|&suffix| suffix.to_owned()).collect();
        conf.timeout = wait;
        Dns { conf }
    }

    /// Returns the SRV records of `name`, by priority, then heaviest first.
    ///
    /// # Errors
    /// The name has no records, no server replies, or a record names an invalid host. The texts are
    /// those of Go's resolver.
    pub async fn lookup_srv(&self, name: &str) -> Result<Vec<SrvRecord>, LookupError> {
        let mut last = (Failure::NoSuchHost, None);
        for full in self.conf.full_names(name) {
            match self.query_all(&full, Rtype::SRV).await {
                Ok(DnsReply { records: mut found, .. }) => {
                    found.sort_by_key(|one| (one.priority, u16::MAX - one.weight));
                    return if found.iter().all(|one| is_host(&one.target)) {
                        Ok(found)
                    } else {
                        Err(describe(name, (Failure::InvalidNames, None)))
                    };
                }
                Err(failure) => last = failure,
            }
        }
        Err(describe(name, last))
    }

    /// Returns all names of an address, without final dots: those in `/etc/hosts`, or else those in
    /// its PTR records.
    ///
    /// # Errors
    /// The address has no name, or no server replies. The texts are those of Go's resolver.
    pub async fn lookup_names(&self, address: IpAddr) -> Result<Vec<String>, LookupError> {
        let mut names = Hosts::from_machine().names(address);
        if names.is_empty() {
            let full = reverse_name(address);
            let reply = self.query_all(&full, Rtype::PTR).await;
            names = reply.map_err(|failure| describe(&full, failure))?.names;
            names.retain(|name| is_host(name));
        }
        Ok(names.iter().map(|name| name.strip_suffix('.').unwrap_or(name).to_owned()).collect())
    }

    /// Returns the client endpoints in the records of `domain`, those with TLS first. `suffix` is
    /// appended to the service names, and is mostly empty (etcd's `client/pkg/srv`).
    ///
    /// # Errors
    /// The domain has neither kind of endpoint, in etcd's words.
    pub async fn endpoints(&self, domain: &str, suffix: &str) -> Result<Vec<String>, LookupError> {
        let found = self.lookup_client_srv(domain, suffix).await?;
        Ok(found.into_iter().map(|(endpoint, _)| endpoint).collect())
    }

    /// Returns the client endpoints of `domain` like [`Dns::endpoints`], each with its record.
    ///
    /// # Errors
    /// The errors are those of [`Dns::endpoints`].
    pub async fn lookup_client_srv(
        &self,
        domain: &str,
        suffix: &str,
    ) -> Result<Vec<(String, SrvRecord)>, LookupError> {
        let dash = if suffix.is_empty() { "" } else { "-" };
        let mut found = Vec::new();
        let mut errors = Vec::new();
        for (scheme, service) in [("https", "etcd-client-ssl"), ("http", "etcd-client")] {
            match self.lookup_srv(&format!("_{service}{dash}{suffix}._tcp.{domain}")).await {
                Ok(services) => found.extend(services.into_iter().map(|one| {
                    // Certificates name the host without the final dot.
                    let host = one.target.strip_suffix('.').unwrap_or(&one.target);
                    (format!("{scheme}://{host}:{}", one.port), one)
                })),
                Err(error) => errors.push(error),
            }
        }
        if found.is_empty() {
            return Err(LookupError(Lookup::All(errors)));
        }
        Ok(found)
    }

    /// Queries all servers in turn, in several rounds, until one gives a definite result.
    async fn query_all(
        &self,
        full: &str,
        kind: Rtype,
    ) -> Result<DnsReply, (Failure, Option<SocketAddr>)> {
        let mut last = (Failure::NoSuchHost, None);
        for _ in 0..self.conf.attempts {
            for &server in &self.conf.servers {
                match self.query_server(server, full, kind).await {
                    Ok(found) => return Ok(found),
                    // A server that knows that the name does not exist ends the search.
                    Err(Failure::NoSuchHost) => return Err((Failure::NoSuchHost, Some(server))),
                    Err(failure) => last = (failure, Some(server)),
                }
            }
        }
        Err(last)
    }

    async fn query_server(
        &self,
        server: SocketAddr,
        full: &str,
        kind: Rtype,
    ) -> Result<DnsReply, Failure> {
        // A forged reply must guess this random id and the port that the system chose.
        let id = (RandomState::new().build_hasher().finish() & 0xffff) as u16;
        let question = message::encode_query(id, full, kind)?;
        let answer = timeout(self.conf.timeout, query_udp(server, &question)).await;
        let mut answer = answer.map_err(|_| Failure::Timeout)??;
        if answer.truncated {
            let whole = timeout(self.conf.timeout, query_tcp(server, &question)).await;
            answer = whole.map_err(|_| Failure::Timeout)??;
        }
        let count = if kind == Rtype::SRV { answer.records.len() } else { answer.names.len() };
        match answer.code {
            Rcode::NOERROR if count == 0 => Err(Failure::NoSuchHost),
            Rcode::NOERROR => Ok(answer),
            Rcode::NXDOMAIN => Err(Failure::NoSuchHost),
            _ => Err(Failure::Misbehaving),
        }
    }
}

fn describe(name: &str, (why, server): (Failure, Option<SocketAddr>)) -> LookupError {
    LookupError(Lookup::One { name: name.to_owned(), server, why })
}

/// Returns the name under which the PTR records of an address are kept (RFC 3596, 2.5).
fn reverse_name(address: IpAddr) -> String {
    match address {
        IpAddr::V4(address) => {
            let [a, b, c, d] = address.octets();
            format!("{d}.{c}.{b}.{a}.in-addr.arpa.")
        }
        IpAddr::V6(address) => {
            let digits = format!("{:032x}", address.to_bits());
            digits.chars().rev().flat_map(|digit| [digit, '.']).collect::<String>() + "ip6.arpa."
        }
    }
}

/// Returns the first reply that matches the query. Other packets may be forged.
async fn query_udp(server: SocketAddr, question: &[u8]) -> Result<DnsReply, Failure> {
    let any = if server.is_ipv6() { "[::]:0" } else { "0.0.0.0:0" };
    let socket = UdpSocket::bind(any).await?;
    socket.connect(server).await?;
    socket.send(question).await?;
    let mut buffer = vec![0; DNS_UDP_ANSWER_BYTES_MAX];
    loop {
        let len = socket.recv(&mut buffer).await?;
        if message::is_reply_to(&buffer[..len], question) {
            return Ok(message::read(&buffer[..len])?);
        }
    }
}

async fn query_tcp(server: SocketAddr, question: &[u8]) -> Result<DnsReply, Failure> {
    let mut socket = TcpStream::connect(server).await?;
    let len = u16::try_from(question.len()).map_err(|_| Malformed)?;
    socket.write_all(&[&len.to_be_bytes(), question].concat()).await?;
    // The length is 16 bits: at most 64 KiB.
    let mut buffer = vec![0; usize::from(socket.read_u16().await?)];
    socket.read_exact(&mut buffer).await?;
    if !message::is_reply_to(&buffer, question) {
        return Err(Malformed.into());
    }
    Ok(message::read(&buffer)?)
}

/// Returns whether a target can be a host (Go's `isDomainName`, but with fewer characters allowed).
fn is_host(target: &str) -> bool {
    target == "."
        || target.strip_suffix('.').unwrap_or(target).split('.').all(|label| {
            (1..=63).contains(&label.len())
                && label.bytes().all(|b| b.is_ascii_alphanumeric() || matches!(b, b'-' | b'_'))
                && !label.starts_with('-')
                && !label.ends_with('-')
        })
}

/// Parses a name server's reply, for the fuzzer. Returns the number of services, or `None` for an
/// invalid reply.
pub fn parse_reply(bytes: &[u8]) -> Option<usize> {
    message::read(bytes).ok().map(|answer| answer.records.len())
}

#[cfg(test)]
mod tests;
