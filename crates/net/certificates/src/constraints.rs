//! Name constraints (RFC 5280, 4.2.1.10): the names for which a CA may sign.
//!
//! Go searches a sorted list from which nested constraints have been removed. For unusual
//! constraints, such as a network with bits set outside its mask, that search misses some matches.
//! This module uses the same search, so that both implementations accept the same certificates.

use std::cmp::Ordering;
use std::collections::BTreeSet;
use std::net::IpAddr;

use der::{Decode as _, Tagged as _};

use crate::alt_names::{AltNames, EncodedIp, is_valid_domain};
use crate::asn1::{NameConstraints, Subtree, general_name};
use crate::errors::{CertificateParseError, ConstraintError};

/// Permitted and excluded names of a CA.
#[derive(Clone, Debug, Default)]
pub(crate) struct Constraints {
    permitted: ConstraintSet,
    excluded: ConstraintSet,
}

/// Constraints grouped by kind of name. A kind that has no constraints is unrestricted.
#[derive(Clone, Debug, Default)]
struct ConstraintSet {
    dns: DomainSet,
    networks_v4: Vec<IpNetwork>,
    networks_v6: Vec<IpNetwork>,
    /// Domains of email addresses.
    emails: DomainSet,
    mailboxes: Vec<EmailAddress>,
    uris: DomainSet,
}

/// A sorted set of domains in which no entry is a subdomain of another.
#[derive(Clone, Debug, Default)]
struct DomainSet {
    /// Whether there is an empty constraint, which matches all names.
    matches_all: bool,
    sorted: Vec<String>,
    /// The domains without their first label, in lower case.
    parents: BTreeSet<String>,
}

#[derive(Clone, Debug)]
struct IpNetwork {
    address: EncodedIp,
    mask: Vec<u8>,
}

/// An email address (RFC 2821), with the domain in lower case.
#[derive(Clone, Debug, PartialEq, Eq)]
struct EmailAddress {
    local: String,
    domain: String,
}

impl Constraints {
    /// Parses the extension. Also returns whether all kinds of constraints in it are supported.
    pub(crate) fn parse(value: &[u8]) -> Result<(Constraints, bool), CertificateParseError> {
        let malformed_error = || CertificateParseError::Malformed("name constraints");
        let extension = NameConstraints::from_der(value).map_err(|_| malformed_error())?;
        let permitted = extension.permitted.unwrap_or_default();
        let excluded = extension.excluded.unwrap_or_default();
        if permitted.is_empty() && excluded.is_empty() {
            return Err(CertificateParseError::EmptyConstraints);
        }

        let mut is_fully_supported = true;
        let permitted =
            ConstraintSet::parse(permitted, &mut is_fully_supported).ok_or_else(malformed_error)?;
        let excluded =
            ConstraintSet::parse(excluded, &mut is_fully_supported).ok_or_else(malformed_error)?;
        Ok((Constraints { permitted, excluded }, is_fully_supported))
    }

    /// Checks all names of a certificate against these constraints.
    ///
    /// # Errors
    /// Fails at the first name that is malformed or not allowed.
    pub(crate) fn check(&self, names: &AltNames) -> Result<(), ConstraintError> {
        let hosts: Vec<String> =
            names.uri_hosts.iter().map(|host| uri_domain(host)).collect::<Result<_, _>>()?;
        let mailboxes: Vec<EmailAddress> = names
            .emails
            .iter()
            .map(|email| {
                EmailAddress::parse(email)
                    .ok_or_else(|| ConstraintError::Malformed("email address", email.clone()))
            })
            .collect::<Result<_, _>>()?;

        let Constraints { permitted, excluded } = self;
        for address in &names.addresses {
            let is_permitted = !permitted.has_networks() || permitted.contains_address(*address);
            require_allowed_name(
                "IP address",
                &address.to_ip(),
                is_permitted,
                excluded.contains_address(*address),
            )?;
        }

        let check_domain =
            |kind: &'static str, name: &str, permitted: &DomainSet, excluded: &DomainSet| {
                if !is_valid_domain(name, false) {
                    return Err(ConstraintError::Malformed(kind, name.to_owned()));
                }
                let is_permitted = permitted.is_empty() || permitted.contains(name);
                require_allowed_name(kind, &name, is_permitted, excluded.overlaps(name))
            };
        for name in &names.dns {
            check_domain("DNS name", name, &permitted.dns, &excluded.dns)?;
        }
        for host in &hosts {
            check_domain("URI host", host, &permitted.uris, &excluded.uris)?;
        }

        for mailbox in &mailboxes {
            let email = format!("{}@{}", mailbox.local, mailbox.domain);
            if !is_valid_domain(&mailbox.domain, false) {
                return Err(ConstraintError::Malformed("email address", email));
            }
            let is_permitted =
                !permitted.has_emails() || permitted.contains_mailbox(mailbox, false);
            require_allowed_name(
                "email address",
                &email,
                is_permitted,
                excluded.contains_mailbox(mailbox, true),
            )?;
        }
        Ok(())
    }
}

fn require_allowed_name(
    kind: &'static str,
    name: &dyn std::fmt::Display,
    is_permitted: bool,
    is_excluded: bool,
) -> Result<(), ConstraintError> {
    let name = name.to_string();
    if !is_permitted {
        return Err(ConstraintError::NotPermitted(kind, name));
    }
    if is_excluded { Err(ConstraintError::Excluded(kind, name)) } else { Ok(()) }
}

impl ConstraintSet {
    /// Returns `None` if a constraint is malformed. Clears `is_fully_supported` if one is of a kind
    /// that cannot be checked.
    fn parse(
        encoded_subtrees: Vec<Subtree<'_>>,
        is_fully_supported: &mut bool,
    ) -> Option<ConstraintSet> {
        let mut constraints = ConstraintSet::default();
        let mut dns_domains = Vec::new();
        let mut email_domains = Vec::new();
        let mut uri_domains = Vec::new();

        for Subtree { base, .. } in encoded_subtrees {
            let text = str::from_utf8(base.value()).ok().filter(|text| text.is_ascii());
            let domain = text.filter(|text| is_valid_domain(text, true)).map(str::to_owned);
            match base.tag() {
                general_name::EMAIL => match text? {
                    mailbox if mailbox.contains('@') => {
                        constraints.mailboxes.push(EmailAddress::parse(mailbox)?);
                    }
                    _ => email_domains.push(domain?),
                },
                general_name::DNS => dns_domains.push(domain?),
                general_name::URI => {
                    uri_domains.push(domain.filter(|domain| domain.parse::<IpAddr>().is_err())?)
                }
                general_name::ADDRESS => {
                    let network = IpNetwork::parse(base.value())?;
                    match network.address {
                        EncodedIp::V4(_) => constraints.networks_v4.push(network),
                        EncodedIp::V6(_) => constraints.networks_v6.push(network),
                    }
                }
                // Tag numbers above 30 need several bytes, and Go only supports single-byte tags.
                tag if tag.number().value() > 30 => return None,
                _ => *is_fully_supported = false,
            }
        }

        constraints.dns = DomainSet::new(dns_domains);
        constraints.emails = DomainSet::new(email_domains);
        constraints.uris = DomainSet::new(uri_domains);
        for networks in [&mut constraints.networks_v4, &mut constraints.networks_v6] {
            networks.sort_by(|a, b| (a.bytes(), &a.mask).cmp(&(b.bytes(), &b.mask)));
            networks.dedup_by(|next, previous| {
                previous.contains(next.address) && previous.contains(next.last_address())
            });
        }
        Some(constraints)
    }

    fn has_networks(&self) -> bool {
        !self.networks_v4.is_empty() || !self.networks_v6.is_empty()
    }

    fn contains_address(&self, address: EncodedIp) -> bool {
        let (networks, bytes) = match &address {
            EncodedIp::V4(bytes) => (&self.networks_v4, &bytes[..]),
            EncodedIp::V6(bytes) => (&self.networks_v6, &bytes[..]),
        };
        match networks.binary_search_by(|network| network.bytes().cmp(bytes)) {
            Ok(_) => true,
            Err(index) => networks
                .get(index.saturating_sub(1))
                .is_some_and(|network| network.contains(address)),
        }
    }

    fn has_emails(&self) -> bool {
        !self.emails.is_empty() || !self.mailboxes.is_empty()
    }

    fn contains_mailbox(&self, mailbox: &EmailAddress, is_exclusion: bool) -> bool {
        if self.mailboxes.contains(mailbox) {
            return true;
        }
        if is_exclusion {
            self.emails.overlaps(&mailbox.domain)
        } else {
            self.emails.contains(&mailbox.domain)
        }
    }
}

impl IpNetwork {
    fn parse(value: &[u8]) -> Option<IpNetwork> {
        let (address, mask) = value.split_at(value.len() / 2);
        // A valid mask consists of ones, followed by zeros.
        let mut mask_tail = mask.iter().skip_while(|byte| **byte == 0xff);
        let boundary_byte = mask_tail.next().copied().unwrap_or_default();
        let is_valid_mask = boundary_byte.leading_ones() == boundary_byte.count_ones()
            && mask_tail.all(|byte| *byte == 0);

        let network = IpNetwork { address: EncodedIp::parse(address)?, mask: mask.to_vec() };
        (address.len() == mask.len() && is_valid_mask).then_some(network)
    }

    fn bytes(&self) -> &[u8] {
        match &self.address {
            EncodedIp::V4(bytes) => bytes,
            EncodedIp::V6(bytes) => bytes,
        }
    }

    fn last_address(&self) -> EncodedIp {
        let bytes: Vec<u8> =
            self.bytes().iter().zip(&self.mask).map(|(byte, mask)| byte | !mask).collect();
        EncodedIp::parse(&bytes).unwrap_or(self.address)
    }

    /// Returns whether `address` is in the network. Like Go, treats an IPv4-mapped IPv6 address as
    /// an IPv4 address.
    fn contains(&self, address: EncodedIp) -> bool {
        let unmap_ipv4 = |bytes: &[u8]| match bytes {
            [0, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0xff, 0xff, ipv4 @ ..] if ipv4.len() == 4 => {
                ipv4.to_vec()
            }
            other => other.to_vec(),
        };
        let address_bytes = match &address {
            EncodedIp::V4(bytes) => bytes.to_vec(),
            EncodedIp::V6(bytes) => unmap_ipv4(bytes),
        };
        let network_bytes = unmap_ipv4(self.bytes());

        let mask = &self.mask[self.mask.len() - network_bytes.len()..];
        let is_equal_under_mask = |((a, b), mask): ((&u8, &u8), &u8)| a & mask == b & mask;
        network_bytes.len() == address_bytes.len()
            && network_bytes.iter().zip(&address_bytes).zip(mask).all(is_equal_under_mask)
    }
}

impl DomainSet {
    fn new(mut domains: Vec<String>) -> DomainSet {
        if domains.iter().any(String::is_empty) {
            return DomainSet { matches_all: true, ..DomainSet::default() };
        }

        domains.sort_by(|a, b| compare_domains(a, b));
        domains.dedup_by(|next, previous| is_within_domain(next, previous));
        let parents = domains.iter().filter_map(|domain| parent_domain(domain)).collect();
        DomainSet { matches_all: false, sorted: domains, parents }
    }

    fn is_empty(&self) -> bool {
        !self.matches_all && self.sorted.is_empty()
    }

    fn contains(&self, name: &str) -> bool {
        if self.matches_all {
            return true;
        }
        match self.sorted.binary_search_by(|domain| compare_domains(domain, name)) {
            Ok(_) => true,
            Err(index) => self
                .sorted
                .get(index.saturating_sub(1))
                .is_some_and(|domain| is_within_domain(name, domain)),
        }
    }

    /// Returns whether the set contains `name` or, for a wildcard, any name that it covers.
    fn overlaps(&self, name: &str) -> bool {
        let wildcard_covers_domain = name.starts_with('*')
            && parent_domain(name).is_some_and(|parent| self.parents.contains(&parent));
        self.contains(name) || wildcard_covers_domain
    }
}

/// Strips the first label but keeps the dot, so `a.example.com` becomes `.example.com`.
fn parent_domain(name: &str) -> Option<String> {
    name.find('.').map(|dot| name[dot..].to_ascii_lowercase())
}

/// Compares names from right to left, ignoring case. A dot sorts first, so that subdomains directly
/// follow their parent.
fn compare_domains(a: &str, b: &str) -> Ordering {
    let sort_key = |byte: u8| if byte == b'.' { 0 } else { byte.to_ascii_lowercase() };
    a.bytes().rev().map(sort_key).cmp(b.bytes().rev().map(sort_key))
}

/// Returns whether `name` is `domain` or one of its subdomains. If `domain` begins with a dot, only
/// subdomains match.
fn is_within_domain(name: &str, domain: &str) -> bool {
    let Some(suffix_start) = name.len().checked_sub(domain.len()) else { return false };
    let (prefix, suffix) = name.as_bytes().split_at(suffix_start);
    suffix.eq_ignore_ascii_case(domain.as_bytes())
        && (domain.starts_with('.') || prefix.last().is_none_or(|byte| *byte == b'.'))
}

impl EmailAddress {
    /// Parses an email address. Unlike Go, rejects quoted local parts, which are not needed here.
    fn parse(text: &str) -> Option<EmailAddress> {
        let (local, domain) = text.split_once('@')?;
        let is_allowed =
            |byte: u8| byte.is_ascii_alphanumeric() || b"!#$%&'*+-/=?^_`{|}~.".contains(&byte);
        let is_valid_local_part =
            local.bytes().all(is_allowed) && local.split('.').all(|part| !part.is_empty());
        let domain = domain.to_ascii_lowercase();
        (is_valid_local_part && is_valid_domain(&domain, false))
            .then(|| EmailAddress { local: local.to_owned(), domain })
    }
}

/// Returns the domain of a URI's host. Without a host, or with an IP address, the URI cannot match
/// any constraint.
fn uri_domain(host: &str) -> Result<String, ConstraintError> {
    let host = host.to_ascii_lowercase();
    let reject_host = || Err(ConstraintError::UriHost(host.clone()));
    let name = match host.split_once(':') {
        Some(_) if host.ends_with(']') => return reject_host(),
        Some((_, port)) if port.contains(':') => return reject_host(),
        Some((name, _)) => name,
        None => &host,
    };

    if host.is_empty() || name.contains(['[', ']']) || name.parse::<IpAddr>().is_ok() {
        return reject_host();
    }
    Ok(name.to_owned())
}

#[cfg(test)]
mod tests {
    use super::*;

    fn domain_set(names: &[&str]) -> DomainSet {
        DomainSet::new(names.iter().map(|name| (*name).to_owned()).collect())
    }

    #[test]
    fn domain_constraint_matches_domain_and_subdomains() {
        let constraints = domain_set(&["a-a.com", "a.com", "b.a.com", ".c.com"]);
        assert_eq!(constraints.sorted.len(), 3, "{constraints:?}");
        for name in ["a.com", "x.A.com", "b.a.com", "a-a.com", "x.c.com"] {
            assert!(constraints.contains(name), "{name}");
        }
        for name in ["c.com", "ba.com", "com", "x-a.com", ""] {
            assert!(!constraints.contains(name), "{name}");
        }

        assert!(domain_set(&[""]).contains("any"));
        assert!(domain_set(&["a.b.com"]).overlaps("*.b.com"));
        assert!(!domain_set(&["a.b.com"]).contains("*.b.com"));
    }

    #[test]
    fn network_constraint_rejects_invalid_mask() {
        assert!(IpNetwork::parse(&[10, 0, 0, 0, 255, 0, 255, 0]).is_none());
        assert!(IpNetwork::parse(&[10, 0, 0, 0, 255, 0x90, 0, 0]).is_none());
        assert!(IpNetwork::parse(&[10, 0, 0, 0, 255, 0, 0]).is_none());
    }

    #[test]
    fn ip_name_constraint_matches_only_addresses_in_its_subnet() {
        let network = IpNetwork::parse(&[10, 0, 0, 0, 255, 0x80, 0, 0]).unwrap();
        assert!(network.contains(EncodedIp::V4([10, 127, 0, 1])));
        assert!(!network.contains(EncodedIp::V4([10, 128, 0, 1])));
    }
}
