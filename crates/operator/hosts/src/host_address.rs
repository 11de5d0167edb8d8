//! The address of a host, which is safe to pass to `ssh` and to a shell.

use std::fmt;
use std::net::IpAddr;
use std::str::FromStr;

use rustls_pki_types::DnsName;
use serde::{Deserialize, Serialize};

pub(crate) const CLIENT_PORT: u16 = 2379;
pub(crate) const PEER_PORT: u16 = 2380;

/// A DNS name or an IP address, in canonical form. It is also the name of the host's member.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(try_from = "String")]
pub(crate) struct HostAddress(String);

/// A host that is neither a DNS name nor the IP address of a single machine.
#[derive(Debug, thiserror::Error)]
#[error("expected the DNS name or IP address of one host, without a scheme, user or port")]
pub(crate) struct InvalidHostAddress;

impl HostAddress {
    pub(crate) fn as_str(&self) -> &str {
        &self.0
    }

    /// Returns the IP address, or `None` for a DNS name.
    pub(crate) fn ip(&self) -> Option<IpAddr> {
        self.0.parse().ok()
    }

    /// Returns the host as it is written in a URL: an IPv6 address is in brackets.
    fn url_host(&self) -> String {
        match self.ip() {
            Some(IpAddr::V6(_)) => format!("[{self}]"),
            _ => self.to_string(),
        }
    }

    pub(crate) fn client_address(&self) -> String {
        format!("{}:{CLIENT_PORT}", self.url_host())
    }

    pub(crate) fn client_url(&self) -> String {
        format!("https://{}", self.client_address())
    }

    pub(crate) fn peer_url(&self) -> String {
        format!("https://{}:{PEER_PORT}", self.url_host())
    }
}

impl FromStr for HostAddress {
    type Err = InvalidHostAddress;

    fn from_str(text: &str) -> Result<HostAddress, InvalidHostAddress> {
        let unbracketed = text.strip_prefix('[').and_then(|rest| rest.strip_suffix(']'));
        match unbracketed.unwrap_or(text).parse::<IpAddr>() {
            Ok(ip) if ip.is_unspecified() || ip.is_multicast() => Err(InvalidHostAddress),
            Ok(ip) => Ok(HostAddress(ip.to_canonical().to_string())),
            Err(_) => {
                DnsName::try_from(text).map_err(|_| InvalidHostAddress)?;
                Ok(HostAddress(text.trim_end_matches('.').to_ascii_lowercase()))
            }
        }
    }
}

impl TryFrom<String> for HostAddress {
    type Error = InvalidHostAddress;

    fn try_from(text: String) -> Result<HostAddress, InvalidHostAddress> {
        text.parse()
    }
}

impl fmt::Display for HostAddress {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        formatter.write_str(&self.0)
    }
}
