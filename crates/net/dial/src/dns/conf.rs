//! Parser for the parts of `resolv.conf` that Go's resolver uses.

use std::net::{IpAddr, Ipv4Addr, SocketAddr};
use std::time::Duration;

use mainstay_types::limits::{DNS_SEARCH_MAX, DNS_SERVERS_MAX};

/// Name servers, search list and limits of a resolver.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct ResolvConf {
    /// Name servers in the order they are queried. Never empty.
    pub(super) servers: Vec<SocketAddr>,
    /// Suffixes that are appended to short names.
    pub(super) search: Vec<String>,
    /// A name with at least this many dots is first queried without a suffix.
    pub(super) ndots: usize,
    /// Timeout of one query.
    pub(super) timeout: Duration,
    /// Maximum number of times that each server is queried.
    pub(super) attempts: u32,
}

impl ResolvConf {
    /// Parses the contents of `resolv.conf`. Unknown options are ignored.
    pub(super) fn parse(text: &str) -> ResolvConf {
        let mut conf = ResolvConf {
            servers: Vec::new(),
            search: Vec::new(),
            ndots: 1,
            timeout: Duration::from_secs(5),
            attempts: 2,
        };

        for line in text.lines().filter(|line| !line.starts_with([';', '#'])) {
            let mut words = line.split_whitespace();
            match words.next() {
                Some("nameserver") => conf.add_server(words.next()),
                Some("domain") => conf.search = words.take(1).map(with_trailing_dot).collect(),
                Some("search") => {
                    conf.search = words.take(DNS_SEARCH_MAX).map(with_trailing_dot).collect()
                }
                Some("options") => {
                    for option in words {
                        conf.apply_option(option);
                    }
                }
                _ => {}
            }
        }

        if conf.servers.is_empty() {
            conf.servers.push((Ipv4Addr::LOCALHOST, DNS_PORT).into());
        }
        conf
    }

    fn add_server(&mut self, address_text: Option<&str>) {
        if let Some(address) =
            address_text.and_then(|address_text| address_text.parse::<IpAddr>().ok())
            && self.servers.len() < DNS_SERVERS_MAX
        {
            self.servers.push((address, DNS_PORT).into());
        }
    }

    fn apply_option(&mut self, option: &str) {
        let Some((name, value)) = option.split_once(':') else { return };
        let Ok(value) = value.parse::<u32>() else { return };
        match name {
            "ndots" => self.ndots = value.min(15) as usize,
            "timeout" => self.timeout = Duration::from_secs(u64::from(value.clamp(1, 30))),
            "attempts" => self.attempts = value.clamp(1, 5),
            _ => {}
        }
    }

    /// Returns the fully qualified names to query for `name`, in order.
    pub(super) fn qualified_names(&self, name: &str) -> Vec<String> {
        if name.ends_with('.') {
            return vec![name.to_owned()];
        }

        let absolute_name = with_trailing_dot(name);
        let mut names: Vec<String> =
            self.search.iter().map(|suffix| format!("{absolute_name}{suffix}")).collect();
        let position = if name.matches('.').count() >= self.ndots { 0 } else { names.len() };
        names.insert(position, absolute_name);
        names
    }
}

fn with_trailing_dot(name: &str) -> String {
    format!("{}.", name.trim_end_matches('.'))
}

const DNS_PORT: u16 = 53;

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn resolv_conf_parsing_reads_servers_search_list_and_options() {
        let conf = ResolvConf::parse(
            "# by somebody\nnameserver 10.0.0.1\nnameserver ::1\nnameserver nobody\n\
             search a.example b.example.\noptions ndots:2 timeout:1 attempts:9 rotate\n",
        );

        assert_eq!(conf.servers, ["10.0.0.1:53".parse().unwrap(), "[::1]:53".parse().unwrap()]);
        assert_eq!(conf.ndots, 2);
        assert_eq!(conf.attempts, 5);
        assert_eq!(conf.timeout, Duration::from_secs(1));

        assert_eq!(conf.qualified_names("x"), ["x.a.example.", "x.b.example.", "x."]);
        assert_eq!(
            conf.qualified_names("x.y.z"),
            ["x.y.z.", "x.y.z.a.example.", "x.y.z.b.example."]
        );
        assert_eq!(conf.qualified_names("x."), ["x."]);

        assert_eq!(ResolvConf::parse("").servers, ["127.0.0.1:53".parse().unwrap()]);
        assert_eq!(ResolvConf::parse("search a\ndomain b").search, ["b."]);
    }
}
