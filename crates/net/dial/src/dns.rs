//! DNS client for SRV and PTR records (RFC 1035, RFC 2782).
//!
//! The system resolver offers no SRV lookup without unsafe code, and its reverse lookup returns
//! only one name. The `domain` crate encodes and parses the messages. This module queries one server
//! after the other, each with a timeout of its own, as Go's resolver does and the libraries' do not
//! (docs/development/dependencies.md).

mod conf;
mod message;

use std::collections::hash_map::RandomState;
use std::hash::{BuildHasher as _, Hasher as _};
use std::io;
use std::net::{IpAddr, SocketAddr};

use domain::base::Rtype;
use domain::base::iana::Rcode;
use mainstay_types::limits::DNS_UDP_RESPONSE_BYTES_MAX;
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tokio::net::{TcpStream, UdpSocket};
use tokio::time::timeout;

use crate::hosts::HostsFile;
use crate::lookup::{read_system_file, read_system_file_blocking};
use conf::ResolvConf;
use message::{DnsReply, MalformedMessage};

const RESOLV_CONF_PATH: &str = "/etc/resolv.conf";

/// Location and priority of a service, from its SRV record.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct SrvRecord {
    /// Services with the lowest number are used first.
    pub priority: u16,
    /// Relative share of connections among services with the same priority.
    pub weight: u16,
    /// Port of the service.
    pub port: u16,
    /// Fully qualified host name of the service, including the trailing dot.
    pub target: String,
}

/// Client that queries name servers as Go's resolver does.
pub struct DnsClient {
    conf: ResolvConf,
}

/// Reason why a query failed.
#[derive(Debug, thiserror::Error)]
enum QueryError {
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
    MalformedMessage(#[from] MalformedMessage),
}

/// A failed DNS lookup. The message matches Go's resolver.
#[derive(Debug, thiserror::Error)]
#[error(transparent)]
pub struct DnsLookupError(LookupErrorKind);

#[derive(Debug, thiserror::Error)]
enum LookupErrorKind {
    #[error("lookup {name}{}: {cause}", .server.map(|server| format!(" on {server}")).unwrap_or_default())]
    Single { name: String, server: Option<SocketAddr>, cause: QueryError },
    #[error("dns lookup errors: {}", .0.iter().map(ToString::to_string).collect::<Vec<_>>().join(" and "))]
    Multiple(Vec<DnsLookupError>),
}

/// A query error, together with the name server that caused it, if any.
struct QueryFailure {
    cause: QueryError,
    server: Option<SocketAddr>,
}

impl DnsClient {
    /// Reads `/etc/resolv.conf`. If the file is missing, the name server on localhost is used.
    pub async fn from_system() -> DnsClient {
        DnsClient { conf: ResolvConf::parse(&read_system_file(RESOLV_CONF_PATH).await) }
    }

    /// Like [`DnsClient::from_system`], but blocks the thread.
    pub fn from_system_blocking() -> DnsClient {
        DnsClient { conf: ResolvConf::parse(&read_system_file_blocking(RESOLV_CONF_PATH)) }
    }

    #[cfg(test)]
    pub(crate) fn with_servers(
        servers: Vec<SocketAddr>,
        search_domains: &[&str],
        query_timeout: std::time::Duration,
    ) -> DnsClient {
        let mut conf = ResolvConf::parse("");
        conf.servers = servers;
        conf.search = search_domains.iter().map(|&suffix| suffix.to_owned()).collect();
        conf.timeout = query_timeout;
        DnsClient { conf }
    }

    /// Returns the SRV records of `name`, sorted by ascending priority and then descending weight.
    ///
    /// # Errors
    /// Fails if the name has no records, no server replies, or a record has an invalid host name.
    pub async fn lookup_srv(&self, name: &str) -> Result<Vec<SrvRecord>, DnsLookupError> {
        let mut last_failure = QueryFailure { cause: QueryError::NoSuchHost, server: None };
        for full_name in self.conf.qualified_names(name) {
            match self.query_servers(&full_name, Rtype::SRV).await {
                Ok(DnsReply { mut records, .. }) => {
                    records.sort_by_key(|record| (record.priority, u16::MAX - record.weight));
                    return if records.iter().all(|record| is_valid_hostname(&record.target)) {
                        Ok(records)
                    } else {
                        let failure =
                            QueryFailure { cause: QueryError::InvalidNames, server: None };
                        Err(lookup_error(name, failure))
                    };
                }
                Err(failure) => last_failure = failure,
            }
        }
        Err(lookup_error(name, last_failure))
    }

    /// Returns all names of `address`, without trailing dots. Uses `/etc/hosts` if it lists the
    /// address, and PTR records otherwise.
    ///
    /// # Errors
    /// Fails if the address has no name or no server replies.
    pub async fn lookup_names(&self, address: IpAddr) -> Result<Vec<String>, DnsLookupError> {
        let mut names = HostsFile::read().await.names(address);
        if names.is_empty() {
            let full_name = reverse_lookup_name(address);
            let reply = self.query_servers(&full_name, Rtype::PTR).await;
            names = reply.map_err(|failure| lookup_error(&full_name, failure))?.names;
            names.retain(|name| is_valid_hostname(name));
        }
        Ok(names.iter().map(|name| name.strip_suffix('.').unwrap_or(name).to_owned()).collect())
    }

    /// Returns the client URLs from the SRV records of `domain`, with TLS endpoints first. `suffix`
    /// is appended to the service names, and is usually empty (etcd's `client/pkg/srv`).
    ///
    /// # Errors
    /// Fails with etcd's message if neither TLS nor plaintext endpoints are found.
    pub async fn lookup_client_endpoints(
        &self,
        domain: &str,
        suffix: &str,
    ) -> Result<Vec<String>, DnsLookupError> {
        let endpoints = self.lookup_client_srv(domain, suffix).await?;
        Ok(endpoints.into_iter().map(|(endpoint, _)| endpoint).collect())
    }

    /// Like [`DnsClient::lookup_client_endpoints`], but also returns each endpoint's SRV record.
    ///
    /// # Errors
    /// Fails under the same conditions as [`DnsClient::lookup_client_endpoints`].
    pub async fn lookup_client_srv(
        &self,
        domain: &str,
        suffix: &str,
    ) -> Result<Vec<(String, SrvRecord)>, DnsLookupError> {
        let separator = if suffix.is_empty() { "" } else { "-" };
        let mut endpoints = Vec::new();
        let mut errors = Vec::new();
        for (scheme, service) in [("https", "etcd-client-ssl"), ("http", "etcd-client")] {
            match self.lookup_srv(&format!("_{service}{separator}{suffix}._tcp.{domain}")).await {
                Ok(records) => endpoints.extend(records.into_iter().map(|record| {
                    // Certificates list the host without the trailing dot.
                    let host = record.target.strip_suffix('.').unwrap_or(&record.target);
                    (format!("{scheme}://{host}:{}", record.port), record)
                })),
                Err(error) => errors.push(error),
            }
        }

        if endpoints.is_empty() {
            return Err(DnsLookupError(LookupErrorKind::Multiple(errors)));
        }
        Ok(endpoints)
    }

    /// Queries the servers in order, up to `attempts` times each, until one gives a definite
    /// result.
    async fn query_servers(
        &self,
        full_name: &str,
        record_type: Rtype,
    ) -> Result<DnsReply, QueryFailure> {
        let mut last_failure = QueryFailure { cause: QueryError::NoSuchHost, server: None };
        for _ in 0..self.conf.attempts {
            for &server in &self.conf.servers {
                match self.query_server(server, full_name, record_type).await {
                    Ok(reply) => return Ok(reply),
                    // "No such host" is definite, so the remaining servers are not queried.
                    Err(cause @ QueryError::NoSuchHost) => {
                        return Err(QueryFailure { cause, server: Some(server) });
                    }
                    Err(cause) => last_failure = QueryFailure { cause, server: Some(server) },
                }
            }
        }
        Err(last_failure)
    }

    async fn query_server(
        &self,
        server: SocketAddr,
        full_name: &str,
        record_type: Rtype,
    ) -> Result<DnsReply, QueryError> {
        // To forge a reply, an attacker must guess both this random ID and the source port.
        let id = (RandomState::new().build_hasher().finish() & 0xffff) as u16;
        let query = message::encode_query(id, full_name, record_type)?;

        let udp_result = timeout(self.conf.timeout, query_udp(server, &query)).await;
        let mut reply = udp_result.map_err(|_| QueryError::Timeout)??;
        if reply.is_truncated {
            let tcp_result = timeout(self.conf.timeout, query_tcp(server, &query)).await;
            reply = tcp_result.map_err(|_| QueryError::Timeout)??;
        }

        let record_count =
            if record_type == Rtype::SRV { reply.records.len() } else { reply.names.len() };
        match reply.code {
            Rcode::NOERROR if record_count == 0 => Err(QueryError::NoSuchHost),
            Rcode::NOERROR => Ok(reply),
            Rcode::NXDOMAIN => Err(QueryError::NoSuchHost),
            _ => Err(QueryError::Misbehaving),
        }
    }
}

fn lookup_error(name: &str, failure: QueryFailure) -> DnsLookupError {
    let QueryFailure { cause, server } = failure;
    DnsLookupError(LookupErrorKind::Single { name: name.to_owned(), server, cause })
}

/// Returns the domain name that holds the PTR records of `address` (RFC 3596, 2.5).
fn reverse_lookup_name(address: IpAddr) -> String {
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
async fn query_udp(server: SocketAddr, query: &[u8]) -> Result<DnsReply, QueryError> {
    let local_address = if server.is_ipv6() { "[::]:0" } else { "0.0.0.0:0" };
    let socket = UdpSocket::bind(local_address).await?;
    socket.connect(server).await?;
    socket.send(query).await?;

    let mut buffer = vec![0; DNS_UDP_RESPONSE_BYTES_MAX];
    loop {
        let len = socket.recv(&mut buffer).await?;
        if message::is_reply_to(&buffer[..len], query) {
            return Ok(message::decode_reply(&buffer[..len])?);
        }
    }
}

async fn query_tcp(server: SocketAddr, query: &[u8]) -> Result<DnsReply, QueryError> {
    let mut socket = TcpStream::connect(server).await?;
    let len = u16::try_from(query.len()).map_err(|_| MalformedMessage)?;
    socket.write_all(&[&len.to_be_bytes(), query].concat()).await?;

    // The 16-bit length prefix limits this allocation to 64 KiB.
    let mut buffer = vec![0; usize::from(socket.read_u16().await?)];
    socket.read_exact(&mut buffer).await?;
    if !message::is_reply_to(&buffer, query) {
        return Err(MalformedMessage.into());
    }
    Ok(message::decode_reply(&buffer)?)
}

/// Validates a host name like Go's `isDomainName`, but allows fewer characters.
fn is_valid_hostname(target: &str) -> bool {
    let is_valid_label = |label: &str| {
        (1..=63).contains(&label.len())
            && label.bytes().all(|byte| byte.is_ascii_alphanumeric() || matches!(byte, b'-' | b'_'))
            && !label.starts_with('-')
            && !label.ends_with('-')
    };
    target == "." || target.strip_suffix('.').unwrap_or(target).split('.').all(is_valid_label)
}

/// Parses a name server's reply, for the fuzzer. Returns the number of services, or `None` for an
/// invalid reply.
pub fn parse_reply(bytes: &[u8]) -> Option<usize> {
    message::decode_reply(bytes).ok().map(|reply| reply.records.len())
}

#[cfg(test)]
mod tests;
