//! Name constraints (RFC 5280, 4.2.1.10): the names for which a CA may sign.
//!
//! Go searches a sorted list, from which constraints within other constraints were removed. For
//! unusual constraints, such as a network with bits outside its mask, that search misses some
//! matches. This module uses the same search, so that both programs decide alike.

use std::cmp::Ordering;
use std::collections::BTreeSet;
use std::net::IpAddr;

use der::{Decode as _, Tagged as _};

use crate::asn1::{NameConstraints, Subtree, general_name};
use crate::errors::{ConstraintError, ParseError};
use crate::names::{Address, Names, is_domain};

/// Permitted and excluded names of a CA.
#[derive(Clone, Debug, Default)]
pub(crate) struct Constraints {
    permitted: Subtrees,
    excluded: Subtrees,
}

/// Constraints by kind of name. Without constraints of its kind, a name is not restricted.
#[derive(Clone, Debug, Default)]
struct Subtrees {
    dns: Domains,
    networks_v4: Vec<Network>,
    networks_v6: Vec<Network>,
    /// Domains of email addresses.
    emails: Domains,
    mailboxes: Vec<Mailbox>,
    uris: Domains,
}

/// Sorted domains, none of which is within another.
#[derive(Clone, Debug, Default)]
struct Domains {
    /// Whether there is an empty constraint, which matches all names.
    all: bool,
    sorted: Vec<String>,
    /// The domains without their first label, in lower case.
    parents: BTreeSet<String>,
}

#[derive(Clone, Debug)]
struct Network {
    address: Address,
    mask: Vec<u8>,
}

/// An email address (RFC 2821), with the domain in lower case.
#[derive(Clone, Debug, PartialEq, Eq)]
struct Mailbox {
    local: String,
    domain: String,
}

impl Constraints {
    /// Parses the extension. Also returns whether all kinds of constraints in it are supported.
    pub(crate) fn read(value: &[u8]) -> Result<(Constraints, bool), ParseError> {
        let malformed = || ParseError::Malformed("name constraints");
        let both = NameConstraints::from_der(value).map_err(|_| malformed())?;
        let [permitted, excluded] = [both.permitted, both.excluded].map(Option::unwrap_or_default);
        if permitted.is_empty() && excluded.is_empty() {
            return Err(ParseError::EmptyConstraints);
        }
        let mut is_complete = true;
        let mut read = |list| Subtrees::read(list, &mut is_complete).ok_or_else(malformed);
        let constraints = Constraints { permitted: read(permitted)?, excluded: read(excluded)? };
        Ok((constraints, is_complete))
    }

    /// Checks all names of a certificate against these constraints.
    ///
    /// # Errors
    /// A description of the first name that is not allowed.
    pub(crate) fn check(&self, names: &Names) -> Result<(), ConstraintError> {
        let hosts: Vec<String> =
            names.uri_hosts.iter().map(|host| uri_domain(host)).collect::<Result<_, _>>()?;
        let mailboxes = names.emails.iter().map(|email| {
            Mailbox::read(email)
                .ok_or_else(|| ConstraintError::Malformed("email address", email.clone()))
        });
        let mailboxes: Vec<Mailbox> = mailboxes.collect::<Result<_, _>>()?;
        let permitted = &self.permitted;
        let excluded = &self.excluded;
        for address in &names.addresses {
            let permits = !permitted.has_networks() || permitted.have_address(*address);
            check_name("IP address", &address.to_ip(), permits, excluded.have_address(*address))?;
        }
        let domain = |kind: &'static str, name: &str, permitted: &Domains, excluded: &Domains| {
            if !is_domain(name, false) {
                return Err(ConstraintError::Malformed(kind, name.to_owned()));
            }
            let permits = permitted.is_empty() || permitted.have(name);
            check_name(kind, &name, permits, excluded.overlaps(name))
        };
        for name in &names.dns {
            domain("DNS name", name, &permitted.dns, &excluded.dns)?;
        }
        for host in &hosts {
            domain("URI host", host, &permitted.uris, &excluded.uris)?;
        }
        for mailbox in &mailboxes {
            let shown = format!("{}@{}", mailbox.local, mailbox.domain);
            if !is_domain(&mailbox.domain, false) {
                return Err(ConstraintError::Malformed("email address", shown));
            }
            let permits = !permitted.has_emails() || permitted.have_mailbox(mailbox, false);
            check_name("email address", &shown, permits, excluded.have_mailbox(mailbox, true))?;
        }
        Ok(())
    }
}

fn check_name(
    kind: &'static str,
    name: &dyn std::fmt::Display,
    permits: bool,
    excludes: bool,
) -> Result<(), ConstraintError> {
    let name = name.to_string();
    if !permits {
        return Err(ConstraintError::NotPermitted(kind, name));
    }
    if excludes { Err(ConstraintError::Excluded(kind, name)) } else { Ok(()) }
}

impl Subtrees {
    fn read(list: Vec<Subtree<'_>>, is_complete: &mut bool) -> Option<Subtrees> {
        let mut found = Subtrees::default();
        let mut dns = Vec::new();
        let mut emails = Vec::new();
        let mut uris = Vec::new();
        for Subtree { base, .. } in list {
            let text = || str::from_utf8(base.value()).ok().filter(|text| text.is_ascii());
            let domain = || text().filter(|text| is_domain(text, true)).map(str::to_owned);
            match base.tag() {
                general_name::EMAIL => match text()? {
                    mailbox if mailbox.contains('@') => {
                        found.mailboxes.push(Mailbox::read(mailbox)?);
                    }
                    _ => emails.push(domain()?),
                },
                general_name::DNS => dns.push(domain()?),
                general_name::URI => {
                    uris.push(domain().filter(|domain| domain.parse::<IpAddr>().is_err())?)
                }
                general_name::ADDRESS => {
                    let network = Network::read(base.value())?;
                    match network.address {
                        Address::V4(_) => found.networks_v4.push(network),
                        Address::V6(_) => found.networks_v6.push(network),
                    }
                }
                // Go reads tags of one byte only.
                tag if tag.number().value() > 30 => return None,
                _ => *is_complete = false,
            }
        }
        (found.dns, found.emails, found.uris) =
            (Domains::sorted(dns), Domains::sorted(emails), Domains::sorted(uris));
        for networks in [&mut found.networks_v4, &mut found.networks_v6] {
            networks.sort_by(|a, b| (a.bytes(), &a.mask).cmp(&(b.bytes(), &b.mask)));
            networks.dedup_by(|later, kept| kept.has(later.address) && kept.has(later.last()));
        }
        Some(found)
    }

    fn has_networks(&self) -> bool {
        !self.networks_v4.is_empty() || !self.networks_v6.is_empty()
    }

    fn have_address(&self, address: Address) -> bool {
        let (networks, bytes) = match &address {
            Address::V4(bytes) => (&self.networks_v4, &bytes[..]),
            Address::V6(bytes) => (&self.networks_v6, &bytes[..]),
        };
        match networks.binary_search_by(|network| network.bytes().cmp(bytes)) {
            Ok(_) => true,
            Err(at) => networks.get(at.saturating_sub(1)).is_some_and(|one| one.has(address)),
        }
    }

    fn has_emails(&self) -> bool {
        !self.emails.is_empty() || !self.mailboxes.is_empty()
    }

    fn have_mailbox(&self, mailbox: &Mailbox, excludes: bool) -> bool {
        let domain = &mailbox.domain;
        let by_domain = || match excludes {
            true => self.emails.overlaps(domain),
            false => self.emails.have(domain),
        };
        self.mailboxes.contains(mailbox) || by_domain()
    }
}

impl Network {
    fn read(value: &[u8]) -> Option<Network> {
        let (address, mask) = value.split_at(value.len() / 2);
        // A valid mask consists of ones, followed by zeros.
        let mut rest = mask.iter().skip_while(|byte| **byte == 0xff);
        let first = rest.next().copied().unwrap_or_default();
        let is_mask = first.leading_ones() == first.count_ones() && rest.all(|byte| *byte == 0);
        let network = Network { address: Address::read(address)?, mask: mask.to_vec() };
        (address.len() == mask.len() && is_mask).then_some(network)
    }

    fn bytes(&self) -> &[u8] {
        match &self.address {
            Address::V4(bytes) => bytes,
            Address::V6(bytes) => bytes,
        }
    }

    /// Returns the last address of the network.
    fn last(&self) -> Address {
        let bytes: Vec<u8> = self.bytes().iter().zip(&self.mask).map(|(a, m)| a | !m).collect();
        Address::read(&bytes).unwrap_or(self.address)
    }

    /// Returns whether an address is in the network. Like Go, treats an IPv4 address in 16 bytes as
    /// one in 4 bytes.
    fn has(&self, address: Address) -> bool {
        let short = |bytes: &[u8]| match bytes {
            [0, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0xff, 0xff, rest @ ..] if rest.len() == 4 => {
                rest.to_vec()
            }
            other => other.to_vec(),
        };
        let wanted = match &address {
            Address::V4(bytes) => bytes.to_vec(),
            Address::V6(bytes) => short(bytes),
        };
        let own = short(self.bytes());
        let mask = &self.mask[self.mask.len() - own.len()..];
        let same = |((a, b), m): ((&u8, &u8), &u8)| a & m == b & m;
        own.len() == wanted.len() && own.iter().zip(&wanted).zip(mask).all(same)
    }
}

impl Domains {
    fn sorted(mut domains: Vec<String>) -> Domains {
        if domains.iter().any(String::is_empty) {
            return Domains { all: true, ..Domains::default() };
        }
        domains.sort_by(|a, b| compare(a, b));
        domains.dedup_by(|later, kept| has_suffix(later, kept));
        let parents = domains.iter().filter_map(|domain| parent(domain)).collect();
        Domains { all: false, sorted: domains, parents }
    }

    fn is_empty(&self) -> bool {
        !self.all && self.sorted.is_empty()
    }

    fn have(&self, name: &str) -> bool {
        self.all
            || match self.sorted.binary_search_by(|domain| compare(domain, name)) {
                Ok(_) => true,
                Err(at) => {
                    self.sorted.get(at.saturating_sub(1)).is_some_and(|one| has_suffix(name, one))
                }
            }
    }

    /// Returns whether a name is excluded. A wildcard is excluded if any name that it covers is.
    fn overlaps(&self, name: &str) -> bool {
        let is_parent = |parent: &String| self.parents.contains(parent);
        self.have(name) || (name.starts_with('*') && parent(name).as_ref().is_some_and(is_parent))
    }
}

/// Returns a name without its first label, but with the dot after it.
fn parent(name: &str) -> Option<String> {
    name.find('.').map(|dot| name[dot..].to_ascii_lowercase())
}

/// Compares names from their end, ignoring case. A dot sorts first, so that names within a domain
/// directly follow the domain.
fn compare(a: &str, b: &str) -> Ordering {
    let key = |byte: u8| if byte == b'.' { 0 } else { byte.to_ascii_lowercase() };
    a.bytes().rev().map(key).cmp(b.bytes().rev().map(key))
}

/// Returns whether a name is a domain or within it. If the domain begins with a dot, only names
/// within it match.
fn has_suffix(name: &str, domain: &str) -> bool {
    let Some(start) = name.len().checked_sub(domain.len()) else { return false };
    let (before, end) = name.as_bytes().split_at(start);
    end.eq_ignore_ascii_case(domain.as_bytes())
        && (domain.starts_with('.') || before.last().is_none_or(|byte| *byte == b'.'))
}

impl Mailbox {
    /// Parses an email address. Refuses quoted ones, which Go supports, because they are not needed
    /// here.
    fn read(text: &str) -> Option<Mailbox> {
        let (local, domain) = text.split_once('@')?;
        let allowed =
            |byte: u8| byte.is_ascii_alphanumeric() || b"!#$%&'*+-/=?^_`{|}~.".contains(&byte);
        let is_local = local.bytes().all(allowed) && local.split('.').all(|part| !part.is_empty());
        let domain = domain.to_ascii_lowercase();
        (is_local && is_domain(&domain, false)).then(|| Mailbox { local: local.to_owned(), domain })
    }
}

/// Returns the domain of a URI's host. Without a host, or with an IP address, the URI cannot match
/// any constraint.
fn uri_domain(host: &str) -> Result<String, ConstraintError> {
    let host = host.to_ascii_lowercase();
    let unfit = || Err(ConstraintError::UriHost(host.clone()));
    let name = match host.split_once(':') {
        Some(_) if host.ends_with(']') => return unfit(),
        Some((_, port)) if port.contains(':') => return unfit(),
        Some((name, _)) => name,
        None => &host,
    };
    if host.is_empty() || name.contains(['[', ']']) || name.parse::<IpAddr>().is_ok() {
        return unfit();
    }
    Ok(name.to_owned())
}

#[cfg(test)]
mod tests {
    use super::*;

    fn domains(all: &[&str]) -> Domains {
        Domains::sorted(all.iter().map(|name| (*name).to_owned()).collect())
    }

    #[test]
    fn a_domain_holds_what_lies_below_it() {
        let some = domains(&["a-a.com", "a.com", "b.a.com", ".c.com"]);
        assert_eq!(some.sorted.len(), 3, "{some:?}");
        for inside in ["a.com", "x.A.com", "b.a.com", "a-a.com", "x.c.com"] {
            assert!(some.have(inside), "{inside}");
        }
        for outside in ["c.com", "ba.com", "com", "x-a.com", ""] {
            assert!(!some.have(outside), "{outside}");
        }
        assert!(domains(&[""]).have("any"));
        assert!(domains(&["a.b.com"]).overlaps("*.b.com"));
        assert!(!domains(&["a.b.com"]).have("*.b.com"));
    }

    #[test]
    fn networks_hold_their_addresses() {
        let read = |bytes: &[u8]| Network::read(bytes);
        assert!(read(&[10, 0, 0, 0, 255, 0, 255, 0]).is_none());
        assert!(read(&[10, 0, 0, 0, 255, 0x90, 0, 0]).is_none());
        assert!(read(&[10, 0, 0, 0, 255, 0, 0]).is_none());
        let ten = read(&[10, 0, 0, 0, 255, 0x80, 0, 0]).unwrap();
        assert!(ten.has(Address::V4([10, 127, 0, 1])) && !ten.has(Address::V4([10, 128, 0, 1])));
    }
}
