//! Simulated hosts on one machine: a network namespace for each, joined by a bridge.
//!
//! A cut link behaves as in a real network: packets are lost, and no connection is refused or
//! closed. The process that creates the hosts reaches all of them through the bridge. Only
//! unplugged hosts are unreachable for it.

use std::io;
use std::path::Path;
use std::process::{Command, Output};
use std::sync::atomic::{AtomicU32, Ordering};

/// Prefix of the names of all namespaces and links, followed by the process id.
const PREFIX: &str = "mainstay-";
/// Number of networks reserved for benchmarks (RFC 2544).
const NETWORKS: u32 = 512;
/// Priority of a host's rules that drop packets from others; see [`Hosts::cut`].
const RULE_FROM: u32 = 5;
/// Priority of the rule for a host's own addresses, which must be behind the dropping rules.
const RULE_LOCAL: u32 = 10;

/// Reason why no hosts can be created.
#[derive(Debug, thiserror::Error)]
#[non_exhaustive]
pub enum HostsError {
    /// The program `ip` (package iproute2) is missing.
    #[error("ip: {0}")]
    Missing(io::Error),
    /// The process may not make network namespaces.
    #[error("{command}: {output}")]
    Refused {
        /// The command that failed.
        command: String,
        /// Error output of the command.
        output: String,
    },
}

/// Simulated hosts. Dropping them deletes their namespaces, and disconnects all processes in them.
#[derive(Debug)]
pub struct Hosts {
    /// Unique part of the names: the process id and a number.
    tag: String,
    /// Number of the network in use.
    network: u32,
    count: usize,
}

impl Hosts {
    /// Creates `count` hosts that can reach one another.
    ///
    /// # Errors
    /// The program `ip` is missing, or the process lacks the permission.
    pub fn new(count: usize) -> Result<Hosts, HostsError> {
        static SERIAL: AtomicU32 = AtomicU32::new(0);
        // Another process must not choose the network before its bridge has the address.
        let lock = std::fs::File::open("/sys/class/net");
        let _choosing = lock.and_then(|directory| directory.lock().map(|()| directory));
        remove_leftovers()?;
        let pid = std::process::id();
        let serial = SERIAL.fetch_add(1, Ordering::Relaxed);
        let network = free_network(pid.wrapping_mul(31).wrapping_add(serial))?;
        // If a step fails, the drop removes all that exists by then.
        let mut hosts = Hosts { tag: format!("{pid}-{serial}"), network, count: 0 };
        let bridge = hosts.bridge();
        ip(&["link", "add", &bridge, "type", "bridge"])?;
        ip(&["address", "add", &format!("{}/24", hosts.address_of(1)), "dev", &bridge])?;
        ip(&["link", "set", &bridge, "up"])?;
        while hosts.count < count {
            hosts.count += 1;
            hosts.make(hosts.count - 1)?;
        }
        Ok(hosts)
    }

    fn make(&self, n: usize) -> Result<(), HostsError> {
        let space = self.namespace(n);
        let port = self.link(n);
        let bridge = self.bridge();
        let address = format!("{}/24", self.address(n));
        ip(&["netns", "add", &space])?;
        ip(&["link", "add", &port, "type", "veth", "peer", "name", "eth0", "netns", &space])?;
        ip(&["link", "set", &port, "master", &bridge, "up"])?;
        let local = RULE_LOCAL.to_string();
        let steps: [&[&str]; 5] = [
            &["address", "add", &address, "dev", "eth0"],
            &["link", "set", "lo", "up"],
            &["link", "set", "eth0", "up"],
            // Moves the local rule, so that the dropping rules can precede it.
            &["rule", "add", "pref", &local, "lookup", "local"],
            &["rule", "del", "pref", "0"],
        ];
        steps.iter().try_for_each(|step| self.inside(n, step))
    }

    /// Returns the address of host `n`, from 0.
    pub fn address(&self, n: usize) -> String {
        // Address 0 is the network, and 1 is the bridge.
        self.address_of(n + 2)
    }

    /// Returns the address of the process that created the hosts, for all of them.
    pub fn bridge_address(&self) -> String {
        self.address_of(1)
    }

    fn address_of(&self, last: usize) -> String {
        format!("198.{}.{}.{last}", 18 + self.network / 256, self.network % 256)
    }

    /// Returns a command that runs `program` on host `n`. The command's process becomes the
    /// program's.
    pub fn command(&self, n: usize, program: &Path) -> Command {
        let mut command = Command::new("ip");
        command.args(["netns", "exec", &self.namespace(n)]).arg(program);
        command
    }

    /// Disconnects host `n` from all others.
    ///
    /// # Errors
    /// The command `ip` failed.
    pub fn disconnect(&self, n: usize) -> Result<(), HostsError> {
        ip(&["link", "set", &self.link(n), "down"])
    }

    /// Connects host `n` again.
    ///
    /// # Errors
    /// The command `ip` failed.
    pub fn reconnect(&self, n: usize) -> Result<(), HostsError> {
        ip(&["link", "set", &self.link(n), "up"])
    }

    /// Drops all packets from host `from` to host `to`.
    ///
    /// # Errors
    /// The command `ip` failed.
    pub fn cut(&self, from: usize, to: usize) -> Result<(), HostsError> {
        let pref = RULE_FROM.to_string();
        let source = self.address(from);
        self.inside(to, &["rule", "add", "pref", &pref, "from", &source, "blackhole"])
    }

    /// Ends the packet loss between all hosts.
    ///
    /// # Errors
    /// The command `ip` failed.
    pub fn heal(&self) -> Result<(), HostsError> {
        for n in 0..self.count {
            let pref = RULE_FROM.to_string();
            let output = self.output_inside(n, &["rule", "show", "pref", &pref])?;
            for _ in output.lines() {
                self.inside(n, &["rule", "del", "pref", &pref])?;
            }
        }
        Ok(())
    }

    fn inside(&self, n: usize, args: &[&str]) -> Result<(), HostsError> {
        self.output_inside(n, args).map(drop)
    }

    fn output_inside(&self, n: usize, args: &[&str]) -> Result<String, HostsError> {
        ip_output(&[&["-n", self.namespace(n).as_str()], args].concat())
    }

    fn namespace(&self, n: usize) -> String {
        format!("{PREFIX}{}-{n}", self.tag)
    }

    // Link names have at most 15 characters.
    fn bridge(&self) -> String {
        format!("mb{}", self.tag)
    }

    fn link(&self, n: usize) -> String {
        format!("mp{}-{n}", self.tag)
    }
}

impl Drop for Hosts {
    fn drop(&mut self) {
        // The next call of [`Hosts::new`] removes leftovers.
        for n in 0..self.count {
            let _ = ip(&["netns", "delete", &self.namespace(n)]);
            let _ = ip(&["link", "delete", &self.link(n)]);
        }
        let _ = ip(&["link", "delete", &self.bridge()]);
    }
}

/// Removes the namespaces and links of killed processes.
fn remove_leftovers() -> Result<(), HostsError> {
    let gone = |tag: &str| {
        let pid = tag.split('-').next().unwrap_or_default();
        !pid.is_empty() && !Path::new("/proc").join(pid).exists()
    };
    for line in ip_output(&["netns", "list"])?.lines() {
        let name = line.split_ascii_whitespace().next().unwrap_or_default();
        if name.strip_prefix(PREFIX).is_some_and(gone) {
            // Another process may remove them at the same time.
            let _ = ip(&["netns", "delete", name]);
        }
    }
    for line in ip_output(&["-o", "link", "show", "type", "bridge"])?.lines() {
        let name = line.split([' ', ':']).find(|word| word.starts_with("mb")).unwrap_or_default();
        let tag = name.strip_prefix("mb").filter(|tag| tag.contains('-'));
        if tag.is_some_and(gone) {
            let _ = ip(&["link", "delete", name]);
        }
    }
    Ok(())
}

/// Returns a network that no interface of this machine uses. The search starts at `from`.
fn free_network(from: u32) -> Result<u32, HostsError> {
    let taken = ip_output(&["-o", "-4", "address", "show"])?;
    let is_free = |network: &u32| {
        let begin = format!(" 198.{}.{}.", 18 + network / 256, network % 256);
        !taken.contains(&begin)
    };
    let mut all = (0..NETWORKS).map(|n| (from % NETWORKS + n) % NETWORKS);
    all.find(is_free).ok_or_else(|| HostsError::Refused {
        command: "ip address".to_owned(),
        output: "all networks for tests are taken".to_owned(),
    })
}

fn ip(args: &[&str]) -> Result<(), HostsError> {
    ip_output(args).map(drop)
}

fn ip_output(args: &[&str]) -> Result<String, HostsError> {
    let Output { status, stdout, stderr } =
        Command::new("ip").args(args).output().map_err(HostsError::Missing)?;
    if status.success() {
        return Ok(String::from_utf8_lossy(&stdout).into_owned());
    }
    Err(HostsError::Refused {
        command: format!("ip {}", args.join(" ")),
        output: String::from_utf8_lossy(&stderr).trim().to_owned(),
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Returns whether the host `to` refuses a connection within `seconds`, which proves that it is
    /// reachable.
    fn reaches(hosts: &Hosts, from: usize, to: usize, seconds: u64) -> bool {
        let connect =
            format!("exec timeout {seconds} bash -c 'echo > /dev/tcp/{}/9'", hosts.address(to));
        let output = hosts.command(from, Path::new("bash")).args(["-c", &connect]).output();
        let output = output.expect("ip runs");
        String::from_utf8_lossy(&output.stderr).contains("refused")
    }

    #[test]
    fn hosts_reach_one_another_until_they_are_cut_off() {
        let hosts = match Hosts::new(3) {
            Ok(hosts) => hosts,
            // The user may lack the permission.
            Err(why) => return eprintln!("skipped: {why}"),
        };
        let check = |hosts: &Hosts, wanted: [bool; 3]| {
            for ((from, to), reached) in [(0, 1), (1, 2), (2, 0)].into_iter().zip(wanted) {
                let seconds = if reached { crate::TIMEOUT.as_secs() } else { 1 };
                assert_eq!(reaches(hosts, from, to, seconds), reached, "{from} of {wanted:?}");
            }
        };
        check(&hosts, [true; 3]);
        hosts.cut(0, 1).expect("root");
        // A connection needs both directions.
        check(&hosts, [false, true, true]);
        hosts.cut(2, 0).expect("root");
        check(&hosts, [false, true, false]);
        hosts.heal().expect("root");
        hosts.disconnect(2).expect("root");
        check(&hosts, [true, false, false]);
        hosts.reconnect(2).expect("root");
        check(&hosts, [true; 3]);
        let space = hosts.namespace(0);
        drop(hosts);
        assert!(!ip_output(&["netns", "list"]).expect("root").contains(&space));
    }
}
