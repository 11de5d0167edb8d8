//! The facts by which an administrator recognizes a set of data, and the table that compares two.

use std::path::Path;

use anyhow::Result;
use jiff::Timestamp;
use mainstay_env_os::OsDisk;
use mainstay_snapshot_file::{read_members, read_status};
use mainstay_types::{ClusterId, MemberId};
use serde::{Deserialize, Serialize};

use crate::MemberDir;
use crate::etcd::EtcdClientPool;

/// A summary of a backup, a data directory, or what a member serves.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
pub struct DataFacts {
    /// When the data was current, in Unix seconds. For a file, that is when it was last modified.
    pub unix_secs: i64,
    /// Where that time comes from, such as `file`.
    pub time_source: String,
    /// The latest revision.
    pub revision: i64,
    /// The number of keys.
    pub key_count: u64,
    /// The cluster's ID, which a snapshot does not contain.
    pub cluster_id: Option<u64>,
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
    /// Whether the member is a learner.
    pub is_learner: bool,
}

impl DataFacts {
    /// Reads a whole snapshot or database, and checks its pages.
    pub fn read_file(path: &Path) -> Result<DataFacts> {
        let status = read_status(&OsDisk, path)?;
        Ok(DataFacts {
            unix_secs: Timestamp::try_from(std::fs::metadata(path)?.modified()?)?.as_second(),
            time_source: "file".to_owned(),
            revision: status.revision,
            key_count: status.total_keys - u64::from(status.has_empty_key),
            cluster_id: None,
            members: MemberFacts::read_file(path)?,
        })
    }

    /// Reads the database in a data directory.
    pub fn read_dir(dir: &MemberDir) -> Result<DataFacts> {
        Ok(DataFacts { cluster_id: dir.cluster_id(), ..DataFacts::read_file(&dir.db_path())? })
    }

    /// Asks a member what it serves. This works without a quorum.
    pub async fn read_member(etcd: &EtcdClientPool, endpoint: &str) -> Result<DataFacts> {
        let (keys, members) = etcd.read_local_state(endpoint).await?;
        let header = keys.header.unwrap_or_default();
        let members = members.into_iter().map(|member| MemberFacts {
            id: member.id,
            name: member.name,
            peer_urls: member.peer_ur_ls,
            is_learner: member.is_learner,
        });
        Ok(DataFacts {
            unix_secs: Timestamp::now().as_second(),
            time_source: "now".to_owned(),
            revision: header.revision,
            key_count: keys.count.unsigned_abs(),
            cluster_id: Some(header.cluster_id),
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
        served_facts.or_else(|| DataFacts::read_dir(dir).ok())
    }

    /// Returns whether any member of this data has the ID, name or address of one of `other`'s.
    /// A restore keeps the names and addresses, but changes the IDs.
    pub(crate) fn shares_member_with(&self, other: &DataFacts) -> bool {
        self.members.iter().any(|member| {
            other.members.iter().any(|other| {
                member.id == other.id
                    || !member.name.is_empty() && member.name == other.name
                    || member.peer_urls.iter().any(|url| other.peer_urls.contains(url))
            })
        })
    }

    /// Returns a line such as `cluster cdf818194e3a8c32, revision 21, keys: 20`.
    pub fn summarize(&self) -> String {
        let cluster = self.cluster_id.map(|id| format!("cluster {}, ", ClusterId(id)));
        let cluster = cluster.unwrap_or_default();
        format!("{cluster}revision {}, keys: {}", self.revision, self.key_count)
    }

    /// Returns the values for [`ROW_TITLES`].
    fn to_cells(&self) -> [String; 5] {
        let time = Timestamp::from_second(self.unix_secs).unwrap_or_default();
        let mut names: Vec<String> = self.members.iter().map(MemberFacts::label).collect();
        names.sort();
        [
            format!("{} UTC ({})", time.strftime("%Y-%m-%d %H:%M:%S"), self.time_source),
            self.revision.to_string(),
            self.key_count.to_string(),
            self.cluster_id.map_or("-".to_owned(), |id| ClusterId(id).to_string()),
            names.join(", "),
        ]
    }
}

impl MemberFacts {
    /// Reads only the members of a snapshot or database.
    pub(crate) fn read_file(path: &Path) -> Result<Vec<MemberFacts>> {
        let membership = read_members(&OsDisk, path)?;
        let members = membership.members().map(|member| MemberFacts {
            id: member.id.0,
            name: member.name.clone(),
            peer_urls: member.peer_urls.clone(),
            is_learner: member.is_learner,
        });
        Ok(members.collect())
    }

    /// Returns the name or ID for a terminal. A member chooses its own name.
    pub(crate) fn label(&self) -> String {
        if self.name.is_empty() {
            return MemberId(self.id).to_string();
        }
        self.name.escape_debug().to_string()
    }
}

const ROW_TITLES: [&str; 5] = ["Time", "Revision", "Keys", "Cluster", "Members"];

/// Returns a table with a titled column for each set of data. `None` stands for missing or
/// unreadable data.
pub fn format_facts(columns: &[(&str, Option<&DataFacts>)]) -> String {
    let mut lines = vec![format!("{:10}", "")];
    lines.extend(ROW_TITLES.map(|title| format!("  {title:8}")));
    for (title, facts) in columns {
        let mut cells = vec![title.to_string()];
        match facts {
            Some(facts) => cells.extend(facts.to_cells()),
            None => cells.push("no readable data".to_owned()),
        }

        let width = cells.iter().map(|cell| cell.chars().count()).max().unwrap_or(0);
        cells.resize(lines.len(), String::new());
        for (line, cell) in lines.iter_mut().zip(cells) {
            line.push_str(&format!("   {cell:width$}"));
        }
    }
    let lines: Vec<&str> = lines.iter().map(|line| line.trim_end()).collect();
    format!("\n{}\n", lines.join("\n"))
}
