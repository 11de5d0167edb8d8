//! Checks whether a data directory belongs to this host's address.
//!
//! A member contacts the peers recorded in its data, regardless of its flags. A copy of a data
//! directory would therefore take part in the original cluster under the original member's ID.

use std::sync::Arc;

use anyhow::{Context as _, Result};
use mainstay_backend::{Bucket, bolt};
use mainstay_config::Url;
use mainstay_env_os::OsDisk;
use mainstay_membership::{Member, V2Snapshot};
use mainstay_raft::{ConfChangeV2, Entry};
use mainstay_restore::MemberDir;
use mainstay_types::{MemberId, shell_quote};
use mainstay_wal::salvage::SalvagedLog;
use mainstay_wal::{WalError, snap};
use tracing::warn;

use super::settings::SupervisorSettings;

/// Returns the ID of the member in `data_dir` if its stored peer URL is not this host's.
///
/// # Errors
/// Fails if an I/O error prevents reading the WAL, so that the address is unknown.
pub(super) fn detect_member_from_other_address(
    settings: &SupervisorSettings<'_>,
    data_dir: &MemberDir,
) -> Result<Option<MemberId>> {
    let id =
        none_if_damaged(data_dir.read_wal_metadata())?.map_or(MemberId::NONE, |owner| owner.member);
    let local_urls = &settings.member.config.initial_advertise_peer_urls;
    let is_local_member = |member: &Member| {
        member.id == id && local_urls.iter().any(|url| has_peer_address(member, url))
    };

    let mut members = read_db_members(data_dir).unwrap_or_default();
    if members.iter().any(is_local_member) {
        return Ok(None);
    }

    // Consult the WAL too. The database may be damaged or lag behind the log, and etcd 3.5 does
    // not keep the member rows up to date.
    members.extend(read_wal_members(data_dir)?);
    if members.is_empty() || members.iter().any(is_local_member) {
        return Ok(None);
    }

    // The member of a single-member cluster has no peers to disturb, so it may move to host 0.
    if settings.local_index == 0 && members.iter().all(|member| member.id == id) {
        warn!(
            "this member was moved here, and is still listed at its former address. No other host \
             can join until you run on this host: etcdctl member update {id} --peer-urls={}",
            shell_quote(settings.hosts[settings.local_index].peer_url.as_str())
        );
        return Ok(None);
    }

    // A learner that is still catching up has no record of itself yet. Accept its data if a member
    // that it does know is on one of this cluster's hosts.
    let local_record = members.iter().rfind(|member| member.id == id);
    let is_on_known_host =
        |member| settings.hosts.iter().any(|host| has_peer_address(member, &host.peer_url));
    if local_record.is_none() && members.iter().any(is_on_known_host) {
        return Ok(None);
    }

    warn!(
        "{} is not started, because it belongs to {} and this host is {}. If the host's address \
         has changed by mistake, change it back",
        data_dir.path().display(),
        local_record.map_or("another cluster".to_owned(), |member| member.peer_urls.join(",")),
        settings.hosts[settings.local_index].peer_url,
    );
    Ok(Some(id))
}

/// Compares only host and port, because the scheme changes when peer TLS is enabled.
fn has_peer_address(member: &Member, url: &Url) -> bool {
    let host_and_port = |url: &Url| {
        (url.normalized().host().trim_end_matches('.').to_ascii_lowercase(), url.port())
    };
    let mut peer_urls = member.peer_urls.iter().filter_map(|text| Url::parse(text).ok());
    peer_urls.any(|peer_url| host_and_port(&peer_url) == host_and_port(url))
}

/// Propagates only I/O errors. WAL damage yields `None`, since the member repairs or reports it.
fn none_if_damaged<T>(result: Result<T, WalError>) -> Result<Option<T>> {
    match result {
        Err(error @ WalError::Disk { .. }) => {
            Err(error).context("cannot read the member's address")
        }
        result => Ok(result.ok()),
    }
}

fn read_db_members(data_dir: &MemberDir) -> Result<Vec<Member>> {
    let reader = bolt::BoltReader::open(&OsDisk, &data_dir.db_path())?;
    let mut cursor = reader.cursor(Bucket::Members.name())?;
    let mut members = Vec::new();
    let mut row = cursor.first()?;
    while let Some((_, json)) = row {
        members.push(Member::from_json(&json)?);
        row = cursor.next()?;
    }
    Ok(members)
}

/// Returns all member records in the newest snapshot and in the WAL entries after it.
fn read_wal_members(data_dir: &MemberDir) -> Result<Vec<Member>> {
    let mut members = Vec::new();
    if let Some(name) =
        snap::list(&OsDisk, &data_dir.layout().snap).ok().and_then(|mut names| names.pop())
        && let Ok(snapshot) = snap::load(&OsDisk, &data_dir.layout().snap, name)
        && let Ok(store) = V2Snapshot::parse(&snapshot.data)
    {
        members.extend(store.membership.members().cloned());
    }

    for entry in none_if_damaged(read_wal_entries(data_dir))?.unwrap_or_default() {
        if let Ok(Some(change)) = ConfChangeV2::from_entry(&entry) {
            // Removals and promotions have no URLs.
            let member = Member::from_json(&change.context).ok();
            members.extend(member.filter(|member| !member.peer_urls.is_empty()));
        }
    }
    Ok(members)
}

/// Returns the WAL entries after the newest snapshot. If the WAL is damaged, returns the membership
/// changes that can be salvaged, because the member would contact those peers to repair itself.
fn read_wal_entries(data_dir: &MemberDir) -> Result<Vec<Entry>, WalError> {
    let wal_dir = data_dir.layout().wal;
    match data_dir.read_log() {
        Err(error) if error.is_corrupt() => {
            let salvaged_log = SalvagedLog::open_with_lost_end(&(Arc::new(OsDisk) as _), &wal_dir)?;
            Ok(salvaged_log.conf_changes().to_vec())
        }
        result => result.map(|(_, replay)| replay.entries),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn peer_address_comparison_ignores_scheme_and_case() {
        let member =
            Member { peer_urls: vec!["http://etcd-0.prod:2380".into()], ..Member::default() };
        let matches_peer_url = |url| has_peer_address(&member, &Url::parse(url).unwrap());
        assert!(matches_peer_url("https://ETCD-0.prod.:2380"));
        assert!(!matches_peer_url("http://etcd-0.staging:2380"));
        assert!(!matches_peer_url("http://etcd-0.prod:2381"));
    }
}
