//! Turns the copy of a survivor's database into the only member of its cluster.
//!
//! Unlike any other restore, this keeps the IDs of the cluster and of the member, and records the
//! others as removed. A lost member that returns is then told that it was removed, and stops. A
//! cluster with a new ID would only reject it, and a returning majority would keep serving.

use std::fs;
use std::os::unix::fs::DirBuilderExt as _;
use std::path::Path;
use std::sync::Arc;
use std::time::UNIX_EPOCH;

use anyhow::{Result, ensure};
use mainstay_backend::Bucket;
use mainstay_backend::bolt::{Bolt, BoltOptions, WriteBatch};
use mainstay_cli::etcdutl::choose_recovery_term;
use mainstay_env_os::{OsDisk, sync_directory};
use mainstay_membership::MembershipChange;
use mainstay_raft::{ConfChange, ConfChangeKind, Entry, EntryKind, HardState, Snapshot};
use mainstay_restore::{Backup, MemberDir};
use mainstay_snapshot_file::{FinalLog, choose_unused_revision, raise_revision};
use mainstay_types::{DataDir, MemberId, Term, shell_quote};
use mainstay_wal::{SnapshotRecord, Wal, WalMetadata, snap};

/// Creates the member in `target`. The file of `backup`, which was exported from `survivor`, is moved
/// there. The revision is raised above `current_revision`, and above every one that was issued.
pub(super) fn build_member(
    survivor: &MemberDir,
    backup: &Backup,
    target: &MemberDir,
    current_revision: i64,
) -> Result<()> {
    let layout = target.layout();
    fs::DirBuilder::new().recursive(true).mode(0o700).create(&layout.snap)?;
    fs::rename(&backup.path, &layout.db)?;

    let (start, log) = survivor.read_log()?;
    let now = UNIX_EPOCH.elapsed()?;
    let term = Term(choose_recovery_term(log.hard_state.term.0, now));
    // The changes are applied here, so that the trial knows no peers that it could disturb. They
    // follow the log's last entry, so applying them fails if the copy lacks any entry.
    let mut index = log.entries.last().map_or(start.index, |entry| entry.index);
    let mut entries = Vec::new();
    for change in list_changes(backup, log.metadata.member) {
        index = index.next();
        entries.push(Entry { term, index, kind: EntryKind::ConfChange, data: change.encode() });
    }

    let final_log = FinalLog { membership: None, entries: &entries, next_term: term };
    let choose_increment = |revision: i64| {
        choose_unused_revision(revision.max(current_revision), now).abs_diff(revision)
    };
    let snapshot =
        raise_revision(&(Arc::new(OsDisk) as _), &layout.db, final_log, choose_increment)?;
    ensure!(
        snapshot.index == index.next()
            && snapshot.conf_state.voters == [log.metadata.member]
            && snapshot.conf_state.learners.is_empty(),
        "its log does not match its database, or removes this member. See `etcdutl repair \
         --data-dir {}`",
        shell_quote(survivor.path())
    );

    drop_alarms(&layout.db)?;
    write_log(&layout, log.metadata, &snapshot)?;
    for dir in [&layout.snap, &layout.member, target.path()] {
        sync_directory(dir)?;
    }
    Ok(())
}

/// Returns the changes that leave `survivor_id` as the only member, and as a voter.
fn list_changes(backup: &Backup, survivor_id: MemberId) -> Vec<ConfChange> {
    let mut changes = Vec::new();
    for member in &backup.facts.members {
        let node = MemberId(member.id);
        if node != survivor_id {
            changes.push(ConfChange {
                kind: ConfChangeKind::RemoveNode,
                node,
                ..Default::default()
            });
        } else if member.is_learner {
            let context = MembershipChange::Promote(node).encode(0).context.unwrap_or_default();
            // The last voter cannot be removed, so this comes first.
            changes.insert(0, ConfChange { id: 0, kind: ConfChangeKind::AddNode, node, context });
        }
    }
    changes
}

/// The export has reported the alarms, and has refused CORRUPT unless that was accepted.
fn drop_alarms(db: &Path) -> Result<()> {
    let mut bolt = Bolt::open(&OsDisk, db, BoltOptions::default())?;
    let mut batch = WriteBatch::new();
    let reader = bolt.reader();
    let mut cursor = reader.cursor(Bucket::Alarm.name())?;
    let mut next_row = cursor.first()?;
    while let Some((key, _)) = next_row {
        batch.delete(Bucket::Alarm.name(), key);
        next_row = cursor.next()?;
    }
    bolt.commit(batch)?;
    Ok(())
}

/// Writes a log that starts at `snapshot`, and has no entries.
fn write_log(layout: &DataDir, owner: WalMetadata, snapshot: &Snapshot) -> Result<()> {
    snap::save(&OsDisk, &layout.snap, snapshot)?;
    let Snapshot { index, term, .. } = *snapshot;
    let record = SnapshotRecord { index, term, conf_state: Some(snapshot.conf_state.clone()) };
    let hard_state = HardState { term, vote: owner.member, commit: index };

    let mut wal = Wal::create(Arc::new(OsDisk), &layout.wal, owner)?;
    wal.save_received_snapshot(&record, Some(hard_state))?;
    Ok(wal.close()?)
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use mainstay_backend::{Backend, BackendOptions};
    use mainstay_cli::etcdutl::TERMS_PER_EPOCH;
    use mainstay_membership::Member;
    use mainstay_restore::BackupSource;
    use mainstay_snapshot_file::{read_latest_revision, read_members};
    use mainstay_testing::TestDirectory;
    use mainstay_types::{ClusterId, Index};

    use super::*;

    /// Creates a member of a cluster with the voters 1 and 2 and the learner 3. Only its log has
    /// them, and the last entry is not known to be committed. The result keeps that log open.
    fn create_survivor(dir: &MemberDir, owner: WalMetadata) -> Wal {
        let layout = dir.layout();
        fs::create_dir_all(&layout.snap).unwrap();
        let options = BackendOptions::default();
        Backend::open(Arc::new(OsDisk), &layout.db, options, &mut |_, _, _| {}).unwrap();

        let entries = [1, 2, 3].map(|number| {
            let node = MemberId(number);
            let is_learner = number == 3;
            let peer_urls = vec![format!("http://10.0.0.{number}:2380")];
            let member = Member { id: node, peer_urls, is_learner, ..Member::default() };
            let context = MembershipChange::Add(member).encode(0).context.unwrap();
            let kind =
                if is_learner { ConfChangeKind::AddLearnerNode } else { ConfChangeKind::AddNode };
            let data = ConfChange { id: 0, kind, node, context }.encode();
            Entry { term: Term(2), index: Index(number), kind: EntryKind::ConfChange, data }
        });
        let hard_state = HardState { term: Term(2), vote: MemberId::NONE, commit: Index(2) };
        let mut wal = Wal::create(Arc::new(OsDisk), &layout.wal, owner).unwrap();
        wal.save(Some(&hard_state), &entries, true).unwrap();
        wal
    }

    #[test]
    fn running_voter_or_learner_becomes_only_voter_and_remembers_removed_members() {
        for (id, removed_ids) in [(1, [2, 3]), (3, [1, 2])] {
            let directory = TestDirectory::new("recovery");
            let dir = MemberDir::new(directory.path());
            let owner = WalMetadata { member: MemberId(id), cluster: ClusterId(7) };
            let _open_log = create_survivor(&dir, owner);

            let staging_dir = dir.create_staging_dir().unwrap();
            let source = BackupSource::Survivor { dir: dir.path().to_owned(), log_end: (2, 3) };
            let backup = source.open(&staging_dir, |_| unreachable!(), &[], Duration::MAX).unwrap();
            let staged = staging_dir.member();
            build_member(&dir, &backup, &staged, 500).unwrap();

            let members = read_members(&OsDisk, &staged.db_path()).unwrap();
            assert_eq!((members.voters(), members.learners()), (vec![owner.member], vec![]));
            assert_eq!(Vec::from_iter(members.removed_ids()), removed_ids.map(MemberId));
            assert_eq!(staged.read_wal_metadata().unwrap(), owner);
            assert!(staged.read_log_end().unwrap().0 >= TERMS_PER_EPOCH);
            assert!(read_latest_revision(&OsDisk, &staged.db_path()).unwrap() > 500);
            assert_eq!(dir.read_log_end(), Some((2, 3)));
        }
    }
}
