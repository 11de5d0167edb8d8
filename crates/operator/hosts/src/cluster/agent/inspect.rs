//! The agent's requests that only read.

use std::collections::BTreeMap;
use std::fs;
use std::io::ErrorKind;
use std::net::{IpAddr, Ipv4Addr, TcpListener};
use std::path::{Path, PathBuf};
use std::process::Command;
use std::time::Duration;

use anyhow::{Context as _, Result};
use mainstay_config::Url;
use mainstay_env_os::OsDisk;
use mainstay_etcd_admin::{find_metric, http_get};
use mainstay_invocation::SystemdUnit;
use mainstay_local_host::files::none_if_not_found;
use mainstay_operator_plan::cluster::{HostMember, ListedMember, Survivor};
use mainstay_proto::etcdserverpb as pb;
use mainstay_restore::{DataFacts, RestoreRecord};
use mainstay_snapshot_file::{LoggedDb, read_members};
use mainstay_types::DataDir;
use mainstay_types::limits::ARCHIVE_LAG_SECONDS_MAX;
use mainstay_wal::WalError;
use procfs::process::Process;

use super::system::{
    UNIT, UNIT_PATH, client_options, data_dir, list_other_binaries, root_client, run_command,
};
use crate::cluster::binaries::BINARY_NAMES;
use crate::cluster::protocol::{
    CERTIFICATE_FILES, HostFiles, HostReport, ServingMember, SupervisorProcess,
};
use crate::cluster::settings::{DATA_DIR, HOST_DIR, SETTINGS_FILE, STATE_DIR};
use crate::cluster::spec::CLUSTER_FILE;
use crate::host_address::{CLIENT_PORT, HostAddress, PEER_PORT};
use crate::supervisor::{REPORT_PATH, fetch_peer_members};

const PROBE_TIMEOUT: Duration = Duration::from_secs(5);
const JOURNAL_LINES_MAX: usize = 8;

pub(super) fn read_files() -> Result<HostFiles> {
    let mut files = HostFiles::new();
    for name in CERTIFICATE_FILES.into_iter().chain([CLUSTER_FILE, SETTINGS_FILE]) {
        let path = Path::new(HOST_DIR).join(name);
        let contents = none_if_not_found(fs::read_to_string(&path))
            .with_context(|| format!("cannot read {}", path.display()))?;
        files.extend(contents.map(|contents| (name.to_owned(), contents)));
    }
    Ok(files)
}

pub(super) async fn inspect_host(address: &HostAddress, bin_dir: &Path) -> Result<HostReport> {
    let status = SystemdUnit::query(UNIT).context("systemd is required")?;
    let unit = fs::read_to_string(UNIT_PATH).ok().filter(|_| status.is_enabled());
    let supervisor = inspect_supervisor(address, status.main_pid()).await;
    let mut member = identify_member()?;
    if let Some(member) = member.as_mut().filter(|_| supervisor.is_some()) {
        query_member(address, member).await;
    }

    let missing_binaries = BINARY_NAMES.into_iter().filter(|name| !bin_dir.join(name).exists());
    Ok(HostReport {
        files: read_files()?,
        unit,
        missing_binaries: missing_binaries.map(str::to_owned).collect(),
        has_other_binaries: !list_other_binaries(bin_dir).is_empty(),
        conflict: if supervisor.is_none() { find_conflict(address)? } else { None },
        disk_problem: if member.is_none() { find_disk_problem()? } else { None },
        supervisor,
        member,
        old_data: list_old_data(),
        has_address: address.ip().is_none_or(|ip| TcpListener::bind((ip, 0)).is_ok()),
        free_bytes: data_dir().free_bytes(),
        db_bytes: fs::metadata(data_dir().db_path()).map_or(0, |metadata| metadata.len()),
        unix_secs: jiff::Timestamp::now().as_second(),
    })
}

async fn inspect_supervisor(address: &HostAddress, pid: u32) -> Option<SupervisorProcess> {
    if pid == 0 {
        return None;
    }

    // The process's environment shows what is in effect, whatever the files say by now.
    let environment = Process::new(pid.cast_signed()).and_then(|process| process.environ());
    let variables = environment
        .unwrap_or_default()
        .iter()
        .map(|(name, value)| (name.display().to_string(), value.display().to_string()))
        .collect();
    let report = http_get(&address.peer_url(), &client_options("member"), REPORT_PATH).await;
    Some(SupervisorProcess { pid, variables, is_waiting: report.is_ok() })
}

fn identify_member() -> Result<Option<HostMember>> {
    let path = Path::new(DATA_DIR).join(DataDir::MEMBER);
    if !path.try_exists().with_context(|| format!("cannot read {}", path.display()))? {
        return Ok(None);
    }

    let mut member = HostMember::default();
    match data_dir().read_wal_metadata() {
        Ok(owner) => {
            member.id = owner.member.0;
            member.cluster_id = owner.cluster.0;
        }
        Err(error @ WalError::Disk { .. }) if data_dir().has_member()? => return Err(error.into()),
        Err(_) => {}
    }
    Ok(Some(member))
}

async fn query_member(address: &HostAddress, member: &mut HostMember) {
    let Some(members) = fetch_peer_members(&address.peer_url(), &client_options("member")).await
    else {
        return;
    };
    member.members = Some(members.iter().map(convert_member).collect());

    let etcd = root_client();
    let endpoint = address.client_url();
    if let Ok(status) = etcd.status(&endpoint).await
        && status.leader != 0
        && let Ok(response) = etcd.member_list(&endpoint).await
        && response.header.is_some_and(|header| header.member_id == member.id)
    {
        member.members = Some(response.members.iter().map(convert_member).collect());
        member.is_serving = true;
        member.is_leader = status.leader == member.id;
        // The status lists the alarms. Unlike the Alarm call, it also works with a full disk.
        let alarm_name = pb::AlarmType::Corrupt.as_str_name();
        member.has_corrupt_alarm = status.errors.iter().any(|error| error.contains(alarm_name));
    }
}

fn convert_member(member: &pb::Member) -> ListedMember {
    list_member(member.id, &member.peer_ur_ls, member.is_learner)
}

fn list_member(id: u64, peer_urls: &[String], is_learner: bool) -> ListedMember {
    let url = peer_urls.first().and_then(|url| Url::parse(url).ok());
    let host = url.map(|url| url.host().to_owned()).unwrap_or_default();
    ListedMember { id, host, is_learner }
}

/// Reads only files, because an interrupted recovery has stopped the member, and may have moved it.
pub(super) fn read_survivor(
    address: &HostAddress,
    record: Option<&RestoreRecord>,
) -> Result<Option<(Survivor, PathBuf)>> {
    let dir = match record {
        Some(record) => record.find_old_member(&data_dir()),
        None => identify_member()?.map(|_| data_dir()),
    };
    let Some(dir) = dir else { return Ok(None) };

    let mut survivor = Survivor { host: address.to_string(), ..Survivor::default() };
    let db = LoggedDb::find(&OsDisk, &dir.db_path()).ok().flatten();
    let membership = db.and_then(|db| read_members(&OsDisk, &db.path).ok());
    if let Some((owner, membership)) = dir.read_wal_metadata().ok().zip(membership) {
        let members = membership.members();
        survivor.members = members
            .map(|member| list_member(member.id.0, &member.peer_urls, member.is_learner))
            .collect();
        survivor.id = owner.member.0;
        survivor.cluster_id = owner.cluster.0;
        // A diverged member has acknowledged writes that a later log lacks.
        let has_diverged = dir.layout().divergence_marker().exists();
        survivor.log_end = dir.read_log_end().filter(|_| !has_diverged);
    }
    Ok(Some((survivor, dir.path().to_owned())))
}

fn list_old_data() -> BTreeMap<String, Option<u64>> {
    let dir = data_dir();
    let add_cluster_id = |name: String| {
        let cluster_id = dir.old_data(&name).cluster_id();
        (name, cluster_id)
    };
    dir.list_old_data().into_iter().map(add_cluster_id).collect()
}

fn find_disk_problem() -> Result<Option<String>> {
    // systemd refuses to start a unit whose state directory is one.
    if Path::new(STATE_DIR).is_symlink() {
        return Ok(Some(format!("{STATE_DIR} is a symbolic link. Use a bind mount instead")));
    }
    for unit in ["var-lib-etcd.mount", "var-lib-etcd-supervised.mount"] {
        let status = SystemdUnit::query(unit)?;
        if status.is_loaded() && status.is_inactive() {
            return Ok(Some(format!(
                "its disk is not mounted. Run `systemctl start {unit}`, or correct /etc/fstab"
            )));
        }
    }
    Ok(None)
}

fn find_conflict(address: &HostAddress) -> Result<Option<String>> {
    if SystemdUnit::query("etcd.service")?.is_enabled() {
        return Ok(Some("etcd.service is enabled".to_owned()));
    }

    let ips = [IpAddr::from(Ipv4Addr::UNSPECIFIED)].into_iter().chain(address.ip());
    let is_in_use = |port: &u16| {
        let mut errors = ips.clone().filter_map(|ip| TcpListener::bind((ip, *port)).err());
        errors.any(|error| error.kind() == ErrorKind::AddrInUse)
    };
    let port = [CLIENT_PORT, PEER_PORT].into_iter().find(is_in_use);
    Ok(port.map(|port| format!("port {port} is in use")))
}

/// Returns the reason if the host neither accepts nor refuses a connection.
pub(super) async fn probe_port(address: &HostAddress, port: u16) -> Option<String> {
    let connection = tokio::net::TcpStream::connect((address.as_str(), port));
    match tokio::time::timeout(PROBE_TIMEOUT, connection).await {
        Ok(Err(error)) if error.kind() != ErrorKind::ConnectionRefused => Some(error.to_string()),
        Ok(_) => None,
        Err(_) => Some("no response".to_owned()),
    }
}

pub(super) async fn check_member(address: &HostAddress) -> Result<ServingMember> {
    let etcd = root_client();
    let endpoint = address.client_url();
    // This read is linearizable.
    etcd.members(&endpoint).await?;
    let errors = etcd.status(&endpoint).await?.errors;
    let facts = DataFacts::read_current(&etcd, &endpoint, &data_dir()).await;

    let metrics = http_get(&endpoint, &client_options("supervisor"), "/metrics").await?;
    let version = metrics.lines().find_map(|line| {
        Some(line.strip_prefix("mainstay_server_version{version=\"")?.split_once('"')?.0.to_owned())
    });
    let read_gauge =
        |name| find_metric(&metrics, &format!("mainstay_archive_{name}")).unwrap_or(0.0);
    let is_archiving = read_gauge("active") > 0.0
        && read_gauge("conflict") == 0.0
        && read_gauge("restorable_timestamp_seconds") > 0.0
        && read_gauge("lag_seconds") <= ARCHIVE_LAG_SECONDS_MAX as f64;
    Ok(ServingMember {
        facts: facts.context("it cannot count its keys")?,
        version,
        is_archiving,
        errors,
    })
}

pub(super) fn read_journal() -> Result<String> {
    let args = ["--unit", UNIT, "--lines=200", "--output=cat", "--no-pager"];
    let journal = run_command(Command::new("journalctl").args(args))?;
    let lines: Vec<&str> =
        journal.lines().filter(|line| !line.contains(r#""level":"info""#)).collect();
    Ok(lines[lines.len().saturating_sub(JOURNAL_LINES_MAX)..].join("\n"))
}
