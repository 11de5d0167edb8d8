//! The supervisor's flags, and the settings that it derives from the member's flags.

use std::path::PathBuf;

use anyhow::{Context as _, Result, ensure};
use mainstay_config::{Config, Url};
use mainstay_invocation::MemberInvocation;
use mainstay_restore::{MemberSettings, Risk};

/// Flags of `supervise`.
#[derive(Clone, Debug, clap::Args)]
pub struct SuperviseArgs {
    /// StatefulSet of this pod. Its replica count sets how many hosts are members (default: all).
    /// Pods create and join the cluster without a request.
    #[arg(long, value_name = "NAME")]
    pub(super) stateful_set: Option<String>,
    /// File that contains the root password. Enables authentication if it is disabled.
    #[arg(long, value_name = "FILE")]
    root_password_file: Option<PathBuf>,
    /// CA that verifies the members' serving certificates (default: their --trusted-ca-file).
    #[arg(long, value_name = "FILE")]
    pub(super) cacert: Option<PathBuf>,
    /// Client certificate of the supervisor (default: the member's --cert-file).
    #[arg(long, value_name = "FILE", requires = "key")]
    pub(super) cert: Option<PathBuf>,
    /// Key of the client certificate.
    #[arg(long, value_name = "FILE", requires = "cert")]
    pub(super) key: Option<PathBuf>,
    /// Bootstrap the cluster from this snapshot file, once it exists.
    #[arg(long, value_name = "FILE")]
    pub(super) restore_snapshot: Option<PathBuf>,
    /// Bootstrap the cluster from this archive.
    #[arg(long, value_name = "URL", conflicts_with = "restore_snapshot")]
    pub(super) restore_archive: Option<String>,
    /// Time to restore from the archive, such as 2026-12-22T10:14:59Z (default: the latest).
    #[arg(long, value_name = "TIME", requires = "restore_archive", allow_hyphen_values = true)]
    pub(super) restore_time: Option<String>,
    /// Restore or recover despite an error that names this risk. May be repeated.
    #[arg(long, value_name = "RISK", value_delimiter = ',')]
    pub(super) accept: Vec<Risk>,
    /// The etcd binary and its flags.
    #[arg(last = true, required = true)]
    pub(super) command: Vec<String>,
}

/// An entry of `--initial-cluster`.
pub(super) struct ClusterHost {
    pub(super) name: String,
    pub(super) peer_url: Url,
    /// The local member's first client URL, with its host name taken from `peer_url`.
    pub(super) client_url: Url,
}

/// The supervisor's validated configuration.
pub(super) struct SupervisorSettings<'a> {
    pub(super) flags: &'a SuperviseArgs,
    pub(super) member: MemberSettings,
    /// All hosts, in the order of `--initial-cluster`.
    pub(super) hosts: Vec<ClusterHost>,
    /// The index of this host in `hosts`.
    pub(super) local_index: usize,
}

impl SupervisorSettings<'_> {
    /// Parses the member's configuration exactly as the member will. An invalid setting aborts
    /// startup here, before the member's failure could be mistaken for a problem with its data.
    pub(super) fn new(flags: &SuperviseArgs) -> Result<SupervisorSettings<'_>> {
        let binary = PathBuf::from(&flags.command[0]);
        let member = MemberSettings::load(inherit_invocation(binary, &flags.command[1..])?)?;
        let member_config = &member.config;
        check_supported(member_config)?;

        let client_url =
            member_config.advertise_client_urls.first().context("no --advertise-client-urls")?;
        let parse_host = |entry: &str| {
            let (name, url) = entry.split_once('=').unwrap_or((entry, ""));
            let peer_url =
                Url::parse(url).with_context(|| format!("--initial-cluster: {entry}"))?;
            let client_url = client_url.with_host(peer_url.host());
            Ok(ClusterHost { name: name.to_owned(), peer_url, client_url })
        };
        let entries = member_config.initial_cluster.split(',').filter(|entry| !entry.is_empty());
        let hosts = entries.map(parse_host).collect::<Result<Vec<ClusterHost>>>()?;

        let is_unique = |host: &ClusterHost| {
            let is_duplicate = |other: &&ClusterHost| {
                other.name == host.name || other.client_url == host.client_url
            };
            hosts.iter().filter(is_duplicate).count() == 1
        };
        ensure!(
            hosts.iter().all(is_unique),
            "each entry of --initial-cluster needs its own name and host"
        );

        let local_index = hosts
            .iter()
            .position(|host| host.name == member_config.name)
            .with_context(|| format!("--initial-cluster lacks {}", member_config.name))?;
        // Check that the name matches the address. A host that was given another host's name by
        // mistake would otherwise replace that host's member.
        let listed_url = &hosts[local_index].peer_url;
        ensure!(
            member_config.initial_advertise_peer_urls.contains(listed_url),
            "--initial-cluster has {}={listed_url}, which is missing from \
             --initial-advertise-peer-urls",
            member_config.name
        );
        Ok(SupervisorSettings { flags, member, hosts, local_index })
    }

    /// Reads the password, which may change while the supervisor runs.
    pub(super) fn root_password(&self) -> Result<Option<String>> {
        let Some(path) = &self.flags.root_password_file else { return Ok(None) };
        let text =
            mainstay_user_files::text::read(path).with_context(|| path.display().to_string())?;
        let password = text.trim_end_matches('\n');
        ensure!(!password.is_empty(), "{} has no password", path.display());
        Ok(Some(password.to_owned()))
    }
}

/// Returns how a member starts as a child of this process.
pub(crate) fn inherit_invocation(binary: PathBuf, args: &[String]) -> Result<MemberInvocation> {
    let escape = mainstay_config::escape_os_str;
    Ok(MemberInvocation {
        binary: Some(binary),
        args: args.to_vec(),
        env: std::env::vars_os().map(|(name, value)| (escape(&name), escape(&value))).collect(),
        working_dir: Some(std::env::current_dir()?),
        ..MemberInvocation::default()
    })
}

/// Fails if the member has a setting with which it cannot be supervised.
pub(crate) fn check_supported(member_config: &Config) -> Result<()> {
    ensure!(
        member_config.wal_dir.is_none(),
        "--wal-dir is not supported: the log must be in --data-dir"
    );
    ensure!(
        !member_config.force_new_cluster,
        "--force-new-cluster would bootstrap a cluster on every host"
    );
    Ok(())
}
