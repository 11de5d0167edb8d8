//! Lookups in `/etc/hosts`. As in Go, every matching line counts, not just the first.

use std::net::IpAddr;

use crate::lookup::{read_system_file, read_system_file_blocking};

const HOSTS_PATH: &str = "/etc/hosts";

/// The contents of `/etc/hosts`.
pub(crate) struct HostsFile(String);

impl HostsFile {
    /// Reads `/etc/hosts`, treating a missing file as empty.
    pub(crate) async fn read() -> HostsFile {
        HostsFile(read_system_file(HOSTS_PATH).await)
    }

    /// Like [`HostsFile::read`], but blocks the thread.
    pub(crate) fn read_blocking() -> HostsFile {
        HostsFile(read_system_file_blocking(HOSTS_PATH))
    }

    /// Returns the names and aliases of an address.
    pub(crate) fn names(&self, address: IpAddr) -> Vec<String> {
        let matching_entries =
            self.entries().filter(|(entry_address, _)| *entry_address == address);
        matching_entries.map(|(_, name)| name.to_owned()).collect()
    }

    /// Returns the addresses of a name.
    pub(crate) fn addresses(&self, name: &str) -> Vec<IpAddr> {
        let name = name.trim_end_matches('.');
        let matches_name =
            |entry_name: &str| entry_name.trim_end_matches('.').eq_ignore_ascii_case(name);
        self.entries()
            .filter(|(_, entry_name)| matches_name(entry_name))
            .map(|(address, _)| address)
            .collect()
    }

    fn entries(&self) -> impl Iterator<Item = (IpAddr, &str)> {
        let entries_by_line = self.0.lines().filter_map(|line| {
            let mut words = line.split('#').next()?.split_whitespace();
            let address = words.next()?.parse::<IpAddr>().ok()?.to_canonical();
            Some(words.map(move |name| (address, name)))
        });
        entries_by_line.flatten()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn hosts_file_lookup_includes_all_lines_and_aliases() {
        let text =
            "10.0.0.1 a.test a # b\n#10.0.0.1 c\n10.0.0.11 d A.test.\n\n::ffff:10.0.0.1\te\n";
        let hosts = HostsFile(text.to_owned());
        let address = [10, 0, 0, 1].into();
        assert_eq!(hosts.names(address), ["a.test", "a", "e"]);
        assert_eq!(hosts.addresses("a.test"), [address, [10, 0, 0, 11].into()]);
        assert!(hosts.addresses("b").is_empty());
    }
}
