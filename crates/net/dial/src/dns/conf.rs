//! The settings of `resolv.conf` that Go's resolver uses, and the names that they make it query.

use std::net::SocketAddr;
use std::time::Duration;

use mainstay_types::limits::{DNS_SEARCH_MAX, DNS_SERVERS_MAX};
use resolv_conf::ScopedIp;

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
    /// Parses the contents of `resolv.conf`. Invalid lines and unknown options are ignored.
    pub(super) fn parse(text: &str) -> ResolvConf {
        let (mut config, _) = resolv_conf::Config::parse_with_errors(text.as_bytes());
        // Queries do not carry a zone, without which such a server cannot be reached.
        config.nameservers.retain(|address| !matches!(address, ScopedIp::V6(_, Some(_))));

        let addresses = config.get_nameservers_or_local().into_iter();
        let servers = addresses.map(|address| SocketAddr::new(address.into(), DNS_PORT));
        // systemd-resolved writes `search .`, which adds nothing to a name.
        let suffixes = config.get_last_search_or_domain().filter(|suffix| *suffix != ".");
        ResolvConf {
            servers: servers.take(DNS_SERVERS_MAX).collect(),
            search: suffixes.take(DNS_SEARCH_MAX).map(|name| with_trailing_dot(name)).collect(),
            ndots: config.ndots.min(15) as usize,
            timeout: Duration::from_secs(config.timeout.clamp(1, 30).into()),
            attempts: config.attempts.clamp(1, 5),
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

        let local_servers = ["127.0.0.1:53".parse().unwrap(), "[::1]:53".parse().unwrap()];
        assert_eq!(ResolvConf::parse("").servers, local_servers);
        assert_eq!(ResolvConf::parse("search .").qualified_names("x"), ["x."]);
        assert_eq!(ResolvConf::parse("search a\ndomain b").search, ["b."]);
    }
}
