//! Checks whether a data directory belongs to this host's address.
//!
//! A member contacts the peers that its files name, whatever its flags say. A copy would therefore
//! take part in the original cluster under the id of the original member.

use std::sync::Arc;

use anyhow::{Context as _, Result};
use mainstay_backend::{Bucket, bolt};
use mainstay_config::Url;
use mainstay_env_os::OsDisk;
use mainstay_membership::{Member, V2Snapshot};
use mainstay_raft::{ConfChangeV2, Entry};
use mainstay_types::MemberId;
use mainstay_wal::salvage::Salvage;
use mainstay_wal::{WalError, snap};
use tracing::warn;

use super::data_dir::DataDir;
use super::settings::Settings;

/// Returns the id of the directory's member if it belongs to another address.
///
/// # Errors
/// The log cannot be read, so the address is unknown.
pub(super) fn foreign_member(settings: &Settings<'_>, data: &DataDir) -> Result<Option<MemberId>> {
    let id = unless_damaged(data.owner())?.map_or(MemberId::NONE, |owner| owner.member);
    let own_urls = &settings.member.initial_advertise_peer_urls;
    let is_here =
        |member: &Member| member.id == id && own_urls.iter().any(|url| has_address(member, url));

    let mut members = members_in_db(data).unwrap_or_default();
    if members.iter().any(is_here) {
        return Ok(None);
    }

    // The database may be damaged or lag behind the log, and etcd 3.5 leaves its rows outdated.
    members.extend(members_in_log(data)?);
    if members.is_empty() || members.iter().any(is_here) {
        return Ok(None);
    }

    // A single member has no peers to disturb, so it may move to the first host.
    if settings.own == 0 && members.iter().all(|member| member.id == id) {
        warn!(
            "this member was moved here, and is still listed at its former address. No other host \
             can join until you run on this host: etcdctl member update {id} --peer-urls={}",
            settings.hosts[settings.own].peer_url
        );
        return Ok(None);
    }

    // A learner that is still catching up knows only other members.
    let own_record = members.iter().rfind(|member| member.id == id);
    let is_on_a_host =
        |member| settings.hosts.iter().any(|host| has_address(member, &host.peer_url));
    if own_record.is_none() && members.iter().any(is_on_a_host) {
        return Ok(None);
    }

    warn!(
        "{} is not started, because it belongs to {} and this host is {}. If the host's address \
         has changed by mistake, change it back",
        data.path().display(),
        own_record.map_or("another cluster".to_owned(), |member| member.peer_urls.join(",")),
        settings.hosts[settings.own].peer_url,
    );
    Ok(Some(id))
}

/// Compares host and port. The scheme changes when peer TLS is turned on.
fn has_address(member: &Member, url: &Url) -> bool {
    let address = |url: &Url| {
        (url.normalized().host().trim_end_matches('.').to_ascii_lowercase(), url.port())
    };
    let mut stored = member.peer_urls.iter().filter_map(|text| Url::parse(text).ok());
    stored.any(|stored| address(&stored) == address(url))
}

/// Leaves damage to the member, which repairs or reports it.
fn unless_damaged<T>(result: Result<T, WalError>) -> Result<Option<T>> {
    match result {
        Err(error @ WalError::Disk { .. }) => {
            Err(error).context("cannot read the member's address")
        }
        result => Ok(result.ok()),
    }
}

fn members_in_db(data: &DataDir) -> Result<Vec<Member>> {
    let reader = bolt::Reader::open(&OsDisk, &data.db())?;
    let mut cursor = reader.cursor(Bucket::Members.name())?;
    let mut members = Vec::new();
    let mut row = cursor.first()?;
    while let Some((_, json)) = row {
        members.push(Member::from_json(&json)?);
        row = cursor.next()?;
    }
    Ok(members)
}

/// Returns every record of a member in the newest snapshot and in the entries after it.
fn members_in_log(data: &DataDir) -> Result<Vec<Member>> {
    let mut members = Vec::new();
    if let Some(name) = snap::list(&OsDisk, &data.snap()).ok().and_then(|mut names| names.pop())
        && let Ok(snapshot) = snap::load(&OsDisk, &data.snap(), name)
        && let Ok(store) = V2Snapshot::parse(&snapshot.data)
    {
        members.extend(store.membership.members().cloned());
    }

    for entry in unless_damaged(read_entries(data))?.unwrap_or_default() {
        if let Ok(Some(change)) = ConfChangeV2::of_entry(&entry) {
            // Removals and promotions have no URLs.
            let member = Member::from_json(&change.context).ok();
            members.extend(member.filter(|member| !member.peer_urls.is_empty()));
        }
    }
    Ok(members)
}

/// Returns the entries after the newest snapshot. For a damaged log, returns the membership changes
/// in which the member's repair would look for peers.
fn read_entries(data: &DataDir) -> Result<Vec<Entry>, WalError> {
    let wal = data.wal();
    let replay = mainstay_wal::valid_snapshots(&OsDisk, &wal)
        .and_then(|mut marks| mainstay_wal::read(&OsDisk, &wal, &marks.pop().unwrap_or_default()));
    match replay {
        Err(error) if error.is_corrupt() => {
            let salvage = Salvage::open_without_end(&(Arc::new(OsDisk) as _), &wal)?;
            Ok(salvage.conf_changes().to_vec())
        }
        replay => Ok(replay?.entries),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn address_ignores_scheme_and_case_but_not_host_or_port() {
        let member =
            Member { peer_urls: vec!["http://etcd-0.prod:2380".into()], ..Member::default() };
        let matches = |url| has_address(&member, &Url::parse(url).unwrap());
        assert!(matches("https://ETCD-0.prod.:2380"));
        assert!(!matches("http://etcd-0.staging:2380"));
        assert!(!matches("http://etcd-0.prod:2381"));
    }
}
