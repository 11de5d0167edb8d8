//! Alternative names of a certificate's subject, and the check for a host.

use std::net::{IpAddr, Ipv4Addr, Ipv6Addr};

use der::Tagged as _;
use der::asn1::AnyRef;

use crate::asn1::{first, general_name};
use crate::errors::ParseError;
use crate::uri;

/// Names for which a certificate is valid. The common name does not count, as in Go.
#[derive(Clone, Debug, Default)]
pub(crate) struct Names {
    pub(crate) dns: Vec<String>,
    pub(crate) emails: Vec<String>,
    pub(crate) addresses: Vec<Address>,
    /// Hosts of URIs, with their ports. Empty for a URI without a host.
    pub(crate) uri_hosts: Vec<String>,
}

/// An IP address as encoded. An IPv4 address may have 16 bytes, which matters for name constraints.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Address {
    V4([u8; 4]),
    V6([u8; 16]),
}

impl Address {
    pub(crate) fn read(bytes: &[u8]) -> Option<Address> {
        let four = <[u8; 4]>::try_from(bytes).map(Address::V4);
        four.or_else(|_| <[u8; 16]>::try_from(bytes).map(Address::V6)).ok()
    }

    /// Returns the address, regardless of its encoding.
    pub(crate) fn to_ip(self) -> IpAddr {
        match self {
            Address::V4(bytes) => Ipv4Addr::from(bytes).into(),
            Address::V6(bytes) => Ipv6Addr::from(bytes).to_canonical(),
        }
    }
}

impl Names {
    /// Parses the extension.
    pub(crate) fn read(value: &[u8]) -> Result<Names, ParseError> {
        let malformed = || ParseError::Malformed("subject alternative names");
        let mut names = Names::default();
        for name in first::<Vec<AnyRef<'_>>>(value).ok_or_else(malformed)? {
            let text = || match str::from_utf8(name.value()) {
                Ok(text) if text.is_ascii() => Ok(text.to_owned()),
                _ => Err(malformed()),
            };
            match name.tag() {
                general_name::EMAIL => names.emails.push(text()?),
                general_name::DNS => names.dns.push(text()?),
                general_name::URI => {
                    let text = text()?;
                    let host = uri::host(&text).filter(|host| is_domain(host, false));
                    names.uri_hosts.push(host.ok_or_else(|| ParseError::Uri(text.clone()))?);
                }
                general_name::ADDRESS => {
                    names.addresses.push(Address::read(name.value()).ok_or_else(malformed)?)
                }
                // Go reads tags of one byte only.
                tag if tag.number().value() > 30 => return Err(malformed()),
                _ => {}
            }
        }
        Ok(names)
    }

    pub(crate) fn is_empty(&self) -> bool {
        let strings = [&self.dns, &self.emails, &self.uri_hosts];
        strings.iter().all(|names| names.is_empty()) && self.addresses.is_empty()
    }

    /// Returns whether the names include a host, which is an IP address or a name.
    pub(crate) fn include(&self, host: &str) -> bool {
        let bare = host.strip_prefix('[').and_then(|host| host.strip_suffix(']')).unwrap_or(host);
        if let Ok(address) = bare.parse::<IpAddr>() {
            let address = address.to_canonical();
            return self.addresses.iter().any(|known| known.to_ip() == address);
        }
        let is_hostname = is_hostname(host.strip_suffix('.').unwrap_or(host), false);
        self.dns.iter().any(|name| {
            if is_hostname && self::is_hostname(name, true) {
                matches_pattern(name, host.strip_suffix('.').unwrap_or(host))
            } else {
                // A name that is not a valid host name must match exactly.
                !matches!(host, "" | ".") && name.eq_ignore_ascii_case(host)
            }
        })
    }

    /// Formats the names for messages.
    pub(crate) fn format_names(&self) -> String {
        const SHOWN_MAX: usize = 20;
        let addresses = self.addresses.iter().map(|address| address.to_ip().to_string());
        let all = self.dns.iter().map(|name| name.escape_debug().to_string()).chain(addresses);
        let mut shown: Vec<String> = all.take(SHOWN_MAX).collect();
        if self.dns.len() + self.addresses.len() > SHOWN_MAX {
            shown.push("…".to_owned());
        }
        shown.join(", ")
    }
}

/// Returns whether a name is a valid host name. The first label of a pattern may be `*`.
fn is_hostname(name: &str, is_pattern: bool) -> bool {
    let is_label = |(index, label): (usize, &str)| {
        let allowed = |byte: u8| byte.is_ascii_alphanumeric() || byte == b'-' || byte == b'_';
        (is_pattern && index == 0 && label == "*")
            || (!label.is_empty() && !label.starts_with('-') && label.bytes().all(allowed))
    };
    name != "*" && name.split('.').enumerate().all(is_label)
}

fn matches_pattern(pattern: &str, host: &str) -> bool {
    let mut wanted = pattern.split('.');
    let mut found = host.split('.');
    let mut is_first = true;
    loop {
        match (wanted.next(), found.next()) {
            (None, None) => return true,
            (Some(wanted), Some(found)) => {
                let is_any = is_first && wanted == "*";
                if !is_any && !wanted.eq_ignore_ascii_case(found) {
                    return false;
                }
            }
            _ => return false,
        }
        is_first = false;
    }
}

/// Returns whether a text has the form of a domain, with Go's lenient rules. A constraint may begin
/// with a dot.
pub(crate) fn is_domain(text: &str, is_constraint: bool) -> bool {
    if text.is_empty() {
        return true;
    }
    let text = text.strip_prefix('.').filter(|_| is_constraint).unwrap_or(text);
    text.bytes().all(|byte| (33..=126).contains(&byte))
        && text.split('.').all(|part| !part.is_empty())
}

#[cfg(test)]
mod tests {
    use super::*;

    fn names(dns: &[&str], addresses: &[&[u8]]) -> Names {
        Names {
            dns: dns.iter().map(|name| (*name).to_owned()).collect(),
            addresses: addresses.iter().map(|bytes| Address::read(bytes).unwrap()).collect(),
            ..Names::default()
        }
    }

    #[test]
    fn hosts_are_matched_as_go_matches_them() {
        let all = names(&["a.example", "*.b.example", "odd name", "*"], &[&[10, 0, 0, 1]]);
        for good in ["a.example", "A.Example.", "x.b.example", "odd name", "10.0.0.1", "[10.0.0.1]"]
        {
            assert!(all.include(good), "{good}");
        }
        assert!(all.include("::ffff:10.0.0.1"));
        for bad in ["b.example", "x.y.b.example", "10.0.0.2", "example", "", ".", "c", "ODD  NAME"]
        {
            assert!(!all.include(bad), "{bad}");
        }
        // An IP address is never compared with DNS names.
        assert!(!names(&["10.0.0.1"], &[]).include("10.0.0.1"));
    }
}
