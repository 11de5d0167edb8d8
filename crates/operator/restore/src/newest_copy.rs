//! Finds out, on one host, which member has the cluster's newest data.
//!
//! A member that was cut off lacks the majority's writes, and its own files do not show that. The
//! others can be asked only while they run, but must have stopped before the restore. So what a dry
//! run or a refused restore learns is noted among the member's files, and is set aside with them.

use std::cmp::Ordering;
use std::collections::BTreeMap;
use std::fs;

use anyhow::{Context as _, Result, ensure};
use futures_util::future::join_all;
use jiff::{SignedDuration, Timestamp};
use mainstay_client::ClientOptions;
use mainstay_etcd_admin::{EtcdClientPool, HEALTH_PATH, find_metric, http_get};
use mainstay_local_host::files::write_atomically;
use mainstay_local_host::process::block_on;
use mainstay_local_host::terminal::print_line;
use mainstay_types::MemberId;
use serde::{Deserialize, Serialize};

use crate::old_data::read_set_aside_time;
use crate::{CurrentData, DataFacts, MemberDir, MemberFacts, Risk, describe_time};

const NOTE_FILE: &str = "last-comparison.json";
/// How long a comparison counts as a part of the same restore.
const NOTE_LIFETIME: SignedDuration = SignedDuration::from_hours(1);

/// The result of the last comparison with the other members.
#[derive(Serialize, Deserialize)]
struct ComparisonNote {
    unix_secs: i64,
    /// The member that was ahead, or `None` if this one had a quorum.
    newer: Option<NewerCopy>,
}

#[derive(Clone, Serialize, Deserialize)]
struct NewerCopy {
    name: String,
    facts: DataFacts,
}

impl ComparisonNote {
    /// Reads the note in `dir`, if it still says something about a member that has applied `revision`
    /// at `time`.
    fn load(dir: &MemberDir, revision: i64, time: Option<Timestamp>) -> Option<ComparisonNote> {
        let json = fs::read(dir.layout().member.join(NOTE_FILE)).ok()?;
        let note: ComparisonNote = serde_json::from_slice(&json).ok()?;
        let noted_at = Timestamp::from_second(note.unix_secs).ok()?;
        let is_recent = time.is_some_and(|time| time.duration_since(noted_at) <= NOTE_LIFETIME);
        let is_valid = match note.newer.as_ref().map(|newer| newer.facts.revision.cmp(&revision)) {
            Some(Ordering::Greater) => true,
            // The member has been connected again since.
            Some(Ordering::Less) => false,
            Some(Ordering::Equal) | None => is_recent,
        };
        is_valid.then_some(note)
    }

    fn save(dir: &MemberDir, newer: Option<NewerCopy>) {
        let note = ComparisonNote { unix_secs: Timestamp::now().as_second(), newer };
        let json = serde_json::to_vec_pretty(&note).expect("a note has only plain fields");
        // Without the note, going back only asks for more care.
        let _ = write_atomically(&dir.layout().member, NOTE_FILE, &json);
    }
}

/// This host's member, whose data may be lost.
pub(crate) struct OwnCopy<'a> {
    pub(crate) dir: Option<&'a MemberDir>,
    pub(crate) facts: Option<&'a DataFacts>,
    /// The peer and client URLs that it advertises.
    pub(crate) urls: &'a [String],
    pub(crate) has_quorum: bool,
}

/// What is known of the cluster's newest data. A comparison omits what is this host's own.
#[derive(Default)]
pub(crate) struct NewestData {
    pub(crate) facts: Option<DataFacts>,
    /// Where it can be read, unless its member has stopped since.
    pub(crate) data: Option<CurrentData>,
    pub(crate) warning: Option<String>,
    /// The client URLs of the members that are ahead. Their peer ports may be unreachable from here.
    pub(crate) running_urls: Vec<String>,
}

/// What another member has reported.
struct MemberAnswer {
    url: String,
    copy: NewerCopy,
    has_quorum: bool,
    data: Option<CurrentData>,
}

impl OwnCopy<'_> {
    /// Compares this member with the `others`, and notes the result.
    pub(crate) fn compare(
        &self,
        others: &[MemberFacts],
        build_options: impl Fn(&str) -> ClientOptions,
    ) -> NewestData {
        if let Some(dir) = self.dir.filter(|_| self.has_quorum) {
            ComparisonNote::save(dir, None);
            return NewestData::default();
        }

        let revision = self.facts.map_or(0, |facts| facts.revision);
        let note =
            self.dir.and_then(|dir| ComparisonNote::load(dir, revision, Some(Timestamp::now())));
        let noted_copy = note.as_ref().and_then(|note| note.newer.clone());
        let noted_revision = noted_copy.as_ref().map_or(0, |copy| copy.facts.revision);
        let mut answers = self.ask_members(others, build_options);
        // A member with a quorum may take writes at any moment.
        answers.retain(|answer| {
            answer.has_quorum || answer.copy.facts.revision > revision.max(noted_revision - 1)
        });
        let running_urls = answers.iter().map(|answer| answer.url.clone()).collect();
        let newest = answers.into_iter().max_by_key(|answer| answer.copy.facts.revision);

        let own_state = match self.facts {
            Some(_) => format!("this member is unhealthy, and at revision {revision}"),
            None => "this member has no readable data".to_owned(),
        };
        match (newest, noted_copy) {
            (Some(MemberAnswer { copy, data, .. }), _) => {
                if let Some(dir) = self.dir {
                    ComparisonNote::save(dir, Some(copy.clone()));
                }
                let warning = format!("{own_state}. The current data is that of {}", copy.name);
                NewestData { facts: Some(copy.facts), data, warning: Some(warning), running_urls }
            }
            (None, Some(NewerCopy { name, facts })) => {
                let warning =
                    format!("{own_state}. The table shows what {name} had when it last answered");
                NewestData { facts: Some(facts), data: None, warning: Some(warning), running_urls }
            }
            (None, None) => {
                let is_unknown = note.is_none() && self.facts.is_some();
                let names = list_voters(others.iter()).filter(|_| is_unknown);
                let warning = names.map(|names| {
                    format!("{own_state}. It is unknown whether {names} had later writes")
                });
                NewestData { warning, ..NewestData::default() }
            }
        }
    }

    fn ask_members(
        &self,
        others: &[MemberFacts],
        build_options: impl Fn(&str) -> ClientOptions,
    ) -> Vec<MemberAnswer> {
        // The backup lists many members again, possibly with outdated IDs, so the first entry counts.
        let mut members_by_url = BTreeMap::new();
        for member in others {
            for url in member.client_urls.iter().filter(|url| !self.urls.contains(url)) {
                members_by_url.entry(url).or_insert(member);
            }
        }
        let requests = members_by_url
            .into_iter()
            .map(|(url, member)| self.ask_member(member, url, build_options(url)));
        let answers = block_on(async { Ok(join_all(requests).await) }).unwrap_or_default();
        answers.into_iter().flatten().collect()
    }

    async fn ask_member(
        &self,
        member: &MemberFacts,
        url: &str,
        options: ClientOptions,
    ) -> Result<MemberAnswer> {
        let etcd = EtcdClientPool::new(options.clone());
        let (facts, health, metrics) = tokio::join!(
            DataFacts::read_member(&etcd, url),
            http_get(url, &options, HEALTH_PATH),
            http_get(url, &options, "/metrics")
        );
        let (mut facts, data) = match facts {
            Ok(facts) => {
                let mut peer_urls = facts.members.iter().flat_map(|member| &member.peer_urls);
                let is_same_cluster = peer_urls.any(|url| self.urls.contains(url))
                    || self.facts.is_some_and(|own| own.cluster_id == facts.cluster_id);
                ensure!(is_same_cluster, "{url} belongs to another cluster");
                let options = Box::new(options);
                (facts, Some(CurrentData::Member { endpoint: url.to_owned(), options }))
            }
            // The metrics need no password.
            Err(_) => (self.read_metrics(member, &metrics?)?, None),
        };

        let name = member.label();
        facts.time = Some(describe_time(Timestamp::now(), &format!("on {name}")));
        let copy = NewerCopy { name, facts };
        Ok(MemberAnswer { url: url.to_owned(), copy, has_quorum: health.is_ok(), data })
    }

    fn read_metrics(&self, member: &MemberFacts, page: &str) -> Result<DataFacts> {
        let id_metric = format!("etcd_server_id{{server_id=\"{}\"}}", MemberId(member.id));
        ensure!(page.contains(&id_metric), "another member has answered");
        let revision = find_metric(page, "etcd_debugging_mvcc_current_revision");
        let revision = revision.context("the member has no revision")? as i64;
        let own_facts = self.facts.context("the cluster is unknown")?;
        Ok(DataFacts { revision, key_count: None, ..own_facts.clone() })
    }
}

/// Returns the names of the voters among `members`, joined by "or".
fn list_voters<'a>(members: impl Iterator<Item = &'a MemberFacts>) -> Option<String> {
    let voters = members.filter(|member| !member.is_learner);
    let mut names = Vec::from_iter(voters.map(MemberFacts::label));
    names.sort();
    names.dedup();
    (!names.is_empty()).then(|| names.join(" or "))
}

fn list_other_voters(copy: &MemberDir, facts: &DataFacts) -> Option<String> {
    let own_id = copy.read_wal_metadata().ok().map(|owner| owner.member.0);
    list_voters(facts.members.iter().filter(|member| Some(member.id) != own_id))
}

/// Returns why another member's copy is a better way back than `copy`, or may be.
pub(crate) fn doubt_copy(copy: &MemberDir, facts: &DataFacts) -> Option<String> {
    let other_names = list_other_voters(copy, facts)?;
    let set_aside_at = read_set_aside_time(copy);
    let own_state = format!("the old data on this host ends at revision {}", facts.revision);
    let how = "There, restore the stopped member's data directory, or if it has been set aside, its \
               name from `mainstay-operator old-data list`";
    // The `facts` may count writes that a leader has logged after it was cut off.
    let applied_revision =
        DataFacts::read_outline(copy).map_or(facts.revision, |applied| applied.revision);
    match ComparisonNote::load(copy, applied_revision, set_aside_at) {
        Some(ComparisonNote { newer: Some(NewerCopy { name, facts }), .. }) => Some(format!(
            "{own_state}, and its member was cut off. {name} had reached revision {}, so go back on \
             {name}. {how}",
            facts.revision
        )),
        Some(_) => None,
        // A copy that somebody has made is a backup of its time, and is not expected to be the last.
        None => set_aside_at.map(|_| {
            format!(
                "{own_state}, and {other_names} may have later writes. Go back on the host with the \
                 highest revision, which --dry-run shows. {how}"
            )
        }),
    }
}

/// Fails if going back to `copy` may lose acknowledged writes, unless that is `accepted`.
pub(crate) fn check_copy(copy: &MemberDir, facts: &DataFacts, accepted: &[Risk]) -> Result<()> {
    if let Some(doubt) = doubt_copy(copy, facts) {
        return Risk::OneCopy.require(accepted, doubt);
    }
    if read_set_aside_time(copy).is_none()
        && let Some(names) = list_other_voters(copy, facts)
    {
        print_line(format_args!(
            "Warning: this is one member's copy. If it was behind, {names} had later writes."
        ));
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use mainstay_testing::TestDirectory;

    use super::*;

    #[test]
    fn member_that_has_caught_up_is_not_compared_with_older_answer() {
        let directory = TestDirectory::new("newest-copy");
        let dir = MemberDir::new(directory.path());
        fs::create_dir(dir.layout().member).unwrap();
        let others = [MemberFacts { name: "b".to_owned(), ..MemberFacts::default() }];
        let describe =
            |revision| DataFacts { revision, members: others.to_vec(), ..DataFacts::default() };
        ComparisonNote::save(&dir, Some(NewerCopy { name: "b".to_owned(), facts: describe(200) }));

        for (revision, is_behind) in [(100, true), (200, true), (300, false)] {
            let facts = describe(revision);
            let own =
                OwnCopy { dir: Some(&dir), facts: Some(&facts), urls: &[], has_quorum: false };
            let newest = own.compare(&others, |_| ClientOptions::default());
            assert_eq!(newest.facts, is_behind.then(|| describe(200)), "{revision}");
            assert_eq!(newest.warning.unwrap().contains("unknown whether b"), !is_behind);
        }
    }
}
