//! The flags that give a member its name, data directory and URLs.

use std::path::{Path, PathBuf};

use crate::ports::MemberPorts;

/// The flags that almost every test passes to `etcd`. All versions of etcd accept them.
#[derive(Clone, Debug)]
pub struct MemberFlags {
    /// Value of `--name`.
    pub name: String,
    /// Value of `--data-dir`.
    pub data_dir: PathBuf,
    /// Value of `--listen-client-urls`.
    pub client_url: String,
    /// Value of `--advertise-client-urls`.
    pub advertised_client_url: String,
    /// Value of `--listen-peer-urls`.
    pub peer_url: String,
    /// Value of `--initial-advertise-peer-urls`.
    pub advertised_peer_url: String,
}

impl MemberFlags {
    /// Describes a member that advertises the URLs on which it listens.
    pub fn new(name: &str, data_dir: &Path, client_url: &str, peer_url: &str) -> MemberFlags {
        MemberFlags {
            name: name.to_owned(),
            data_dir: data_dir.to_owned(),
            client_url: client_url.to_owned(),
            advertised_client_url: client_url.to_owned(),
            peer_url: peer_url.to_owned(),
            advertised_peer_url: peer_url.to_owned(),
        }
    }

    /// Describes a member that listens on 127.0.0.1 without TLS.
    pub fn loopback(name: &str, data_dir: &Path, ports: MemberPorts) -> MemberFlags {
        let client_url = format!("http://127.0.0.1:{}", ports.client);
        let peer_url = format!("http://127.0.0.1:{}", ports.peer);
        MemberFlags::new(name, data_dir, &client_url, &peer_url)
    }

    /// Returns the command-line arguments, without `--initial-cluster`.
    pub fn to_args(&self) -> Vec<String> {
        vec![
            format!("--name={}", self.name),
            format!("--data-dir={}", self.data_dir.display()),
            format!("--listen-client-urls={}", self.client_url),
            format!("--advertise-client-urls={}", self.advertised_client_url),
            format!("--listen-peer-urls={}", self.peer_url),
            format!("--initial-advertise-peer-urls={}", self.advertised_peer_url),
        ]
    }

    /// Returns the command-line arguments for a cluster that consists of this member only.
    pub fn to_single_member_args(&self) -> Vec<String> {
        let mut args = self.to_args();
        args.push(format!("--initial-cluster={}={}", self.name, self.advertised_peer_url));
        args
    }
}
