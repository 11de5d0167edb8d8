//! The facts by which an administrator recognizes a set of data, and the table that compares two.

use std::net::IpAddr;
use std::path::Path;

use anyhow::Result;
use jiff::Timestamp;
use mainstay_backend::{Bucket, bolt::BoltReader};
use mainstay_config::Url;
use mainstay_env_os::OsDisk;
use mainstay_etcd_admin::EtcdClientPool;
use mainstay_proto::etcdserverpb::{AlarmMember, AlarmType};
use mainstay_snapshot_file::{read_latest_revision, read_members, read_status};
use mainstay_types::{ClusterId, MemberId};
use prost::Message as _;
use serde::{Deserialize, Serialize};

use crate::MemberDir;
use crate::kubernetes::{KubernetesFacts, SYSTEM_NAMESPACE_KEYS, read_uid};
use crate::old_data::read_set_aside_time;
use crate::time_in_name::find_time_in_name;

/// How often a short read of a running member's database is tried.
const READ_ATTEMPTS: usize = 3;

/// A summary of a backup, a data directory, or what a member serves.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
pub struct DataFacts {
    /// When the data was current, and how that is known, as in `2027-01-03 00:55:44 UTC (archive)`.
    pub time: Option<String>,
    /// The latest revision.
    pub revision: i64,
    /// The number of keys, unless they could not be counted.
    pub key_count: Option<u64>,
    /// The cluster's ID, which a snapshot does not contain.
    pub cluster_id: Option<u64>,
    /// The UID of Kubernetes' namespace `kube-system`.
    pub kubernetes_uid: Option<String>,
    /// The cluster's members.
    pub members: Vec<MemberFacts>,
}

/// An entry in a list of members.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
pub struct MemberFacts {
    /// The member's ID.
    pub id: u64,
    /// The name, which is empty until the member has started.
    pub name: String,
    /// The URLs at which the other members reach it.
    pub peer_urls: Vec<String>,
    /// The URLs at which clients reach it.
    pub client_urls: Vec<String>,
    /// Whether the member is a learner.
    pub is_learner: bool,
}

/// Returns a value for [`DataFacts::time`].
pub fn describe_time(time: Timestamp, source: &str) -> String {
    format!("{} UTC ({source})", time.strftime("%Y-%m-%d %H:%M:%S"))
}

impl DataFacts {
    /// Reads a whole snapshot or database, and checks its pages. The time comes from its contents or
    /// its name, because copying a file changes its modification time.
    pub fn read_file(path: &Path) -> Result<DataFacts> {
        let status = read_status(&OsDisk, path)?;
        let kubernetes = KubernetesFacts::read_file(path)?;
        let time = kubernetes.renewed_at.map(|time| describe_time(time, "last lease"));
        Ok(DataFacts {
            time: time.or_else(|| describe_time_in_name(path)),
            revision: status.revision,
            key_count: Some(status.total_keys - u64::from(status.has_empty_key)),
            cluster_id: None,
            kubernetes_uid: kubernetes.uid,
            members: MemberFacts::read_file(path)?,
        })
    }

    /// Reads the database in a data directory.
    pub fn read_dir(dir: &MemberDir) -> Result<DataFacts> {
        Ok(DataFacts::read_file(&dir.db_path())?.with_directory(dir))
    }

    /// Adds what the data directory shows to the facts of its database.
    pub(crate) fn with_directory(self, dir: &MemberDir) -> DataFacts {
        let time = self.time.or_else(|| Some(describe_time(read_last_write(dir)?, "last write")));
        DataFacts { time, cluster_id: dir.cluster_id(), ..self }
    }

    /// Asks a member what it serves. This works without a quorum.
    pub async fn read_member(etcd: &EtcdClientPool, endpoint: &str) -> Result<DataFacts> {
        let (keys, members) = etcd.read_local_state(endpoint).await?;
        let mut kubernetes_uid = None;
        for key in SYSTEM_NAMESPACE_KEYS {
            let value = etcd.read_local_value(endpoint, key).await?;
            kubernetes_uid = kubernetes_uid.or_else(|| read_uid(&value?));
        }

        let header = keys.header.unwrap_or_default();
        let members = members.into_iter().map(|member| MemberFacts {
            id: member.id,
            name: member.name,
            peer_urls: member.peer_ur_ls,
            client_urls: member.client_ur_ls,
            is_learner: member.is_learner,
        });
        Ok(DataFacts {
            time: Some(describe_time(Timestamp::now(), "now")),
            revision: header.revision,
            key_count: Some(keys.count.unsigned_abs()),
            cluster_id: Some(header.cluster_id),
            kubernetes_uid,
            members: members.collect(),
        })
    }

    /// Asks the member at `endpoint`, or reads `dir` if that member is down, requires a password or
    /// has other data. Returns `None` if neither works.
    pub async fn read_current(
        etcd: &EtcdClientPool,
        endpoint: &str,
        dir: &MemberDir,
    ) -> Option<DataFacts> {
        let served_facts = DataFacts::read_member(etcd, endpoint).await.ok();
        let served_facts = served_facts.filter(|facts| facts.cluster_id == dir.cluster_id());
        served_facts
            .or_else(|| DataFacts::read_dir(dir).ok())
            .or_else(|| (0..READ_ATTEMPTS).find_map(|_| DataFacts::read_outline(dir).ok()))
    }

    /// Reads only the revision and the members. A running member reuses pages faster than its whole
    /// database can be read, and a damaged one may still show whose it is.
    pub(crate) fn read_outline(dir: &MemberDir) -> Result<DataFacts> {
        let facts = DataFacts {
            revision: read_latest_revision(&OsDisk, &dir.db_path())?,
            members: MemberFacts::read_file(&dir.db_path())?,
            ..DataFacts::default()
        };
        Ok(facts.with_directory(dir))
    }

    /// Returns why this backup is from another cluster than the `current` data, if it is.
    pub(crate) fn find_other_cluster(&self, current: &DataFacts) -> Option<&'static str> {
        if let Some((uid, current_uid)) =
            self.kubernetes_uid.as_ref().zip(current.kubernetes_uid.as_ref())
        {
            let reason = "the backup is from another Kubernetes cluster, according to the UID of \
                          the namespace kube-system";
            return (uid != current_uid).then_some(reason);
        }

        let is_current =
            |member: &MemberFacts| current.members.iter().any(|other| member.is(other));
        let has_common_member = self.members.iter().any(is_current);
        (!has_common_member).then_some("the backup has no member in common with this cluster")
    }

    /// Returns the number of voting members.
    pub fn count_voters(&self) -> usize {
        self.members.iter().filter(|member| !member.is_learner).count()
    }

    /// Returns a line such as `cluster cdf818194e3a8c32, revision 21, keys: 20`.
    pub fn summarize(&self) -> String {
        let cluster = self.cluster_id.map(|id| format!("cluster {}, ", ClusterId(id)));
        let cluster = cluster.unwrap_or_default();
        format!("{cluster}revision {}, keys: {}", self.revision, self.format_key_count())
    }

    pub(crate) fn format_key_count(&self) -> String {
        self.key_count.map_or("unknown".to_owned(), |count| count.to_string())
    }

    pub(crate) fn format_time(&self) -> String {
        self.time.clone().unwrap_or_else(|| "unknown".to_owned())
    }

    fn format_members(&self, describe: fn(&MemberFacts) -> String) -> String {
        let mut members = Vec::from_iter(&self.members);
        members.sort_by_key(|member| member.label());
        Vec::from_iter(members.into_iter().map(describe)).join(", ")
    }
}

fn describe_time_in_name(path: &Path) -> Option<String> {
    let time = find_time_in_name(&path.file_name()?.to_string_lossy())?;
    Some(format!("{} (name)", time.text))
}

/// Returns when a member last wrote its database. If old data has been copied since, that cannot be
/// later than the time in its name.
fn read_last_write(dir: &MemberDir) -> Option<Timestamp> {
    let modified_at = Timestamp::try_from(dir.db_path().metadata().ok()?.modified().ok()?).ok()?;
    Some(read_set_aside_time(dir).map_or(modified_at, |time| time.min(modified_at)))
}

/// Returns the members that the CORRUPT alarms in a snapshot or database name.
pub fn read_corrupt_members(path: &Path) -> Result<Vec<u64>> {
    let reader = BoltReader::open(&OsDisk, path)?;
    let mut cursor = reader.cursor(Bucket::Alarm.name())?;
    let mut member_ids = Vec::new();
    let mut next_row = cursor.first()?;
    while let Some((key, _)) = next_row {
        let alarm = AlarmMember::decode(key)?;
        member_ids.extend((alarm.alarm() == AlarmType::Corrupt).then_some(alarm.member_id));
        next_row = cursor.next()?;
    }
    Ok(member_ids)
}

impl MemberFacts {
    /// Reads only the members of a snapshot or database.
    pub(crate) fn read_file(path: &Path) -> Result<Vec<MemberFacts>> {
        let membership = read_members(&OsDisk, path)?;
        let members = membership.members().map(|member| MemberFacts {
            id: member.id.0,
            name: member.name.clone(),
            peer_urls: member.peer_urls.clone(),
            client_urls: member.client_urls.clone(),
            is_learner: member.is_learner,
        });
        Ok(members.collect())
    }

    /// Returns whether both entries describe the same member. A restore keeps its address, and a
    /// move keeps its ID. An equal name proves nothing, because most installations use the same few.
    fn is(&self, other: &MemberFacts) -> bool {
        let overlap =
            |left: &[String], right: &[String]| left.iter().any(|url| right.contains(url));
        let has_same_peer = self.id == other.id || overlap(&self.peer_urls, &other.peer_urls);
        // Every host has the default peer URL, and the ID that is derived from it.
        let is_ambiguous = self.has_only_loopback_urls() && other.has_only_loopback_urls();
        let has_published = !self.client_urls.is_empty() && !other.client_urls.is_empty();
        if is_ambiguous && has_published {
            return has_same_peer
                && self.name == other.name
                && self.client_urls == other.client_urls;
        }
        has_same_peer
    }

    fn has_only_loopback_urls(&self) -> bool {
        let is_loopback = |host: &str| {
            host == "localhost" || host.parse().is_ok_and(|address: IpAddr| address.is_loopback())
        };
        self.peer_urls.iter().all(|url| Url::parse(url).is_ok_and(|url| is_loopback(url.host())))
    }

    /// Returns the name or ID for a terminal. A member chooses its own name.
    pub(crate) fn label(&self) -> String {
        if self.name.is_empty() {
            return MemberId(self.id).to_string();
        }
        self.name.escape_debug().to_string()
    }

    /// Returns the host of the URL that says most about where the member runs.
    fn format_address(&self) -> String {
        let client_urls = self.client_urls.iter().filter(|_| self.has_only_loopback_urls());
        let url = client_urls.chain(&self.peer_urls).find_map(|url| Url::parse(url).ok());
        url.map_or("-".to_owned(), |url| url.host().escape_debug().to_string())
    }
}

/// A row of the table: its title, and its cell unless there is nothing to say.
type FactsRow = (&'static str, fn(&DataFacts) -> Option<String>);

const ROWS: [FactsRow; 7] = [
    ("Time", |facts| Some(facts.format_time())),
    ("Revision", |facts| Some(facts.revision.to_string())),
    ("Keys", |facts| Some(facts.format_key_count())),
    ("Cluster", |facts| Some(ClusterId(facts.cluster_id?).to_string())),
    ("Kubernetes", |facts| Some(facts.kubernetes_uid.as_ref()?.escape_debug().to_string())),
    ("Members", |facts| Some(facts.format_members(MemberFacts::label))),
    ("Addresses", |facts| Some(facts.format_members(MemberFacts::format_address))),
];

/// Returns a table with a titled column for each set of data. `None` stands for missing or
/// unreadable data.
pub fn format_facts(columns: &[(&str, Option<&DataFacts>)]) -> String {
    let mut rows = vec![("", Vec::from_iter(columns.iter().map(|(title, _)| title.to_string())))];
    for (title, format_cell) in ROWS {
        let is_first_row = rows.len() == 1;
        let format_column = |(_, facts): &(&str, Option<&DataFacts>)| match facts {
            Some(facts) => format_cell(facts).unwrap_or_else(|| "-".to_owned()),
            None if is_first_row => "no readable data".to_owned(),
            None => String::new(),
        };
        let cells: Vec<String> = columns.iter().map(format_column).collect();
        let has_news = cells.iter().any(|cell| !matches!(cell.as_str(), "" | "-"));
        // Members are often named after their addresses.
        let is_repeated = title == "Addresses" && rows.last().is_some_and(|row| row.1 == cells);
        if has_news && !is_repeated {
            rows.push((title, cells));
        }
    }

    let mut table = String::from("\n");
    for (title, cells) in &rows {
        let mut line = format!("  {title:10}");
        for (index, cell) in cells.iter().enumerate() {
            let widths = rows.iter().map(|(_, cells)| cells[index].chars().count());
            line.push_str(&format!("   {cell:width$}", width = widths.max().unwrap_or(0)));
        }
        table.push_str(line.trim_end());
        table.push('\n');
    }
    table
}

#[cfg(test)]
mod tests {
    use super::*;

    fn describe_member(id: u64, name: &str, peer_host: &str, client_host: &str) -> DataFacts {
        let member = MemberFacts {
            id,
            name: name.to_owned(),
            peer_urls: vec![format!("http://{peer_host}:2380")],
            client_urls: vec![format!("http://{client_host}:2379")],
            is_learner: false,
        };
        DataFacts { members: vec![member], ..DataFacts::default() }
    }

    #[test]
    fn cluster_is_recognized_by_address_or_id_but_not_by_name() {
        let current = describe_member(1, "etcd-1", "10.0.0.1", "10.0.0.1");
        for (backup, is_other) in [
            (describe_member(2, "etcd-1", "10.0.9.1", "10.0.9.1"), true),
            (describe_member(2, "renamed", "10.0.0.1", "10.0.9.1"), false),
            (describe_member(1, "moved", "10.0.9.1", "10.0.9.1"), false),
        ] {
            assert_eq!(backup.find_other_cluster(&current).is_some(), is_other, "{backup:?}");
        }
    }

    #[test]
    fn default_peer_url_does_not_identify_cluster() {
        let current = describe_member(1, "default", "localhost", "10.0.0.1");
        for (backup, is_other) in [
            (describe_member(1, "default", "localhost", "10.0.9.1"), true),
            (describe_member(1, "staging", "localhost", "10.0.0.1"), true),
            (describe_member(2, "default", "localhost", "10.0.0.1"), false),
        ] {
            assert_eq!(backup.find_other_cluster(&current).is_some(), is_other, "{backup:?}");
        }
    }

    #[test]
    fn kubernetes_uid_outranks_members() {
        let describe = |uid: &str, id, host| DataFacts {
            kubernetes_uid: Some(uid.to_owned()),
            ..describe_member(id, "node", host, host)
        };
        let current = describe("production", 1, "10.0.0.1");
        assert!(describe("staging", 1, "10.0.0.1").find_other_cluster(&current).is_some());
        assert!(describe("production", 2, "10.0.9.1").find_other_cluster(&current).is_none());
    }
}
