//! The file `/etc/hosts`, in which Go finds every line of a name or an address.

use std::net::IpAddr;

/// The text of the file.
pub(crate) struct Hosts(String);

impl Hosts {
    /// Reads the file. A missing one is empty.
    pub(crate) fn from_machine() -> Hosts {
        let bytes = std::fs::read("/etc/hosts").unwrap_or_default();
        Hosts(String::from_utf8_lossy(&bytes).into_owned())
    }

    /// Returns the names and aliases of an address.
    pub(crate) fn names(&self, address: IpAddr) -> Vec<String> {
        let fitting = self.entries().filter(|(listed, _)| *listed == address);
        fitting.map(|(_, name)| name.to_owned()).collect()
    }

    /// Returns the addresses of a name.
    pub(crate) fn addresses(&self, name: &str) -> Vec<IpAddr> {
        let name = name.trim_end_matches('.');
        let fits = |listed: &str| listed.trim_end_matches('.').eq_ignore_ascii_case(name);
        self.entries().filter(|(_, listed)| fits(listed)).map(|(address, _)| address).collect()
    }

    fn entries(&self) -> impl Iterator<Item = (IpAddr, &str)> {
        let lines = self.0.lines().filter_map(|line| {
            let mut words = line.split('#').next()?.split_whitespace();
            let address = words.next()?.parse::<IpAddr>().ok()?.to_canonical();
            Some(words.map(move |name| (address, name)))
        });
        lines.flatten()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn every_line_and_alias_counts() {
        let text =
            "10.0.0.1 a.test a # b\n#10.0.0.1 c\n10.0.0.11 d A.test.\n\n::ffff:10.0.0.1\te\n";
        let hosts = Hosts(text.to_owned());
        let first = [10, 0, 0, 1].into();
        assert_eq!(hosts.names(first), ["a.test", "a", "e"]);
        assert_eq!(hosts.addresses("a.test"), [first, [10, 0, 0, 11].into()]);
        assert!(hosts.addresses("b").is_empty());
    }
}
