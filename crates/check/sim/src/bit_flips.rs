//! Flipped bits in the db of a member.
//!
//! Both meta pages have checksums. If one of them is damaged, the member starts from the other, or
//! reports the damage. Pages of rows have no checksum here. A flipped bit in a row must be found
//! when members compare hashes, and the operator then removes the member.
//!
//! Until then the member's replies are not checked, but the member must not damage others.
//! Snapshots of a damaged db are not sent, because their receivers could not detect the damage.

use bytes::Bytes;
use mainstay_env::Rng as _;
use mainstay_membership::{Change, Membership};
use mainstay_mvcc::View;
use mainstay_proto::etcdserverpb as pb;
use mainstay_types::MemberId;

use crate::node::{Node, RunningNode, digest, snap_dir};
use crate::ops::Operation;
use crate::plan::{SECOND, member};
use crate::schedule::Event;
use crate::world::World;

/// Bytes of a meta page in use: page header and meta.
const META_BYTES: u64 = 80;
/// Length of a page.
const PAGE: u64 = 4096;
/// Interval at which members compare hashes.
const EVERY: u64 = 10 * SECOND;

/// Returns whether a client's key or value begins here. As in etcd, hashes cover only the rows of
/// such keys.
fn is_row_start(bytes: &[u8]) -> bool {
    let is_key = [b"k0", b"k1", b"r0", b"r1"].iter().any(|key| bytes.starts_with(*key));
    let is_value = bytes.first() == Some(&b'v') && bytes.get(1..4).is_some_and(is_number);
    is_key || is_value
}

fn is_number(bytes: &[u8]) -> bool {
    bytes.iter().all(u8::is_ascii_digit)
}

/// Returns whether both members have equal data at every revision.
fn has_equal_history(one: &RunningNode, other: &RunningNode) -> bool {
    let one = one.member.machine().view();
    let other = other.member.machine().view();
    let first = other.compact_revision().max(1);
    (first..=other.revision()).all(|revision| {
        let all = Bytes::from_static(b"\0");
        let request =
            pb::RangeRequest { key: all.clone(), range_end: all, revision, ..Default::default() };
        let read = |view: &View| view.range(&request).map(|found| found.kvs).ok();
        read(&one) == read(&other)
    })
}

/// Describes the parts of a digest other than the rows.
fn describe_other_state(incarnation: &RunningNode) -> String {
    let machine = incarnation.member.machine();
    let leases = machine.leases();
    let keys = leases.leases().map(|lease| (lease.id.0, leases.keys(lease.id).collect::<Vec<_>>()));
    format!(
        "{} keys, leases {:?}, members {}",
        machine.view().len(),
        keys.collect::<Vec<_>>(),
        String::from_utf8_lossy(&machine.snapshot_v2_json())
    )
}

impl World {
    /// Flips a bit of a meta page.
    pub(crate) fn flip_meta(&mut self, id: MemberId) {
        let Some(node) = self.nodes.get_mut(&id).filter(|node| node.running.is_some()) else {
            return;
        };
        // The other meta page is only valid after a complete commit, because the next commit
        // overwrites the pages that it refers to.
        if node.faults.lost_log_end
            || !node.running.as_ref().is_some_and(|incarnation| incarnation.last_commit_complete)
        {
            return;
        }
        node.power_off(&mut self.ctx);
        let at = self.ctx.rng.below(2) * PAGE + self.ctx.rng.below(META_BYTES);
        self.flip_in_db(id, at);
        self.ctx.stats.count("fault: flipped bit of a meta page");
        self.boot_later(id, 5 * SECOND);
    }

    /// Flips a bit of a row. At most one member at a time may have such damage.
    pub(crate) fn flip_row(&mut self, id: MemberId) {
        if !self.may_damage_member() {
            return;
        }
        let Some(node) = self.nodes.get_mut(&id).filter(|node| node.running.is_some()) else {
            return;
        };
        node.power_off(&mut self.ctx);
        let db = node.disk.contents(snap_dir().join("db")).unwrap_or_default();
        let rows = |at: &usize| is_row_start(&db[*at..]);
        let offsets: Vec<usize> = (2 * PAGE as usize..db.len()).filter(rows).collect();
        self.boot_later(id, 5 * SECOND);
        if offsets.is_empty() {
            return;
        }
        let offset = offsets[self.ctx.rng.below(offsets.len() as u64) as usize] as u64;
        let at = offset + self.ctx.rng.below(2);
        self.flip_in_db(id, at);
        self.ctx.stats.count("fault: flipped bit of a row");
        let node = self.nodes.get_mut(&id).expect("it was there");
        node.faults.may_be_damaged = true;
        self.ctx.schedule.after(EVERY, Event::Compare(id));
    }

    /// Returns whether the others could replace the data of a member: there are three voters, and
    /// none is damaged. A removed voter may have stopped before any other has applied its removal.
    pub(crate) fn may_damage_member(&self) -> bool {
        let voters = self.newest_membership().map(Membership::voters).unwrap_or_default();
        voters.iter().filter(|id| !self.removed_members.contains(id)).count() >= 3
            && self.possibly_damaged().is_none()
            && self.member_without_log_end().is_none()
    }

    fn flip_in_db(&mut self, id: MemberId, at: u64) {
        let bit = self.ctx.rng.below(8) as u8;
        let Some(node) = self.nodes.get_mut(&id) else { return };
        let path = snap_dir().join("db").display().to_string();
        if node.disk.contents(&path).is_none_or(|db| db.len() as u64 <= at) {
            return;
        }
        self.ctx.log(|| format!("{id}: bit {bit} of {path} at {at} flips"));
        node.disk.flip(&path, at, bit);
        node.faults.flipped = Some((path, at, bit));
    }

    /// Returns the member whose db may be damaged.
    pub(crate) fn possibly_damaged(&self) -> Option<MemberId> {
        let doubtful = |(id, node): &(&MemberId, &Node)| {
            node.faults.may_be_damaged && !self.removed_members.contains(id)
        };
        self.nodes.iter().find(doubtful).map(|(id, _)| *id)
    }

    /// Compares the hash of this member with another's, like a leader's corruption check.
    pub(crate) fn compare(&mut self, id: MemberId) {
        if self.removed_members.contains(&id) {
            return self.request_replacement(id);
        }
        if !self.nodes.get(&id).is_some_and(|node| node.faults.may_be_damaged) {
            return;
        }
        let again = if self.faults_ended { SECOND } else { EVERY };
        self.ctx.schedule.after(again, Event::Compare(id));
        if self.leader() == Some(id) {
            // The damaged leader sends no snapshots. If other members need one, no entry can be
            // committed, so another member must lead.
            let node = self.nodes.get_mut(&id).expect("it leads");
            node.stop(&mut self.ctx);
            self.ctx.schedule.after(15 * SECOND, Event::Boot(id));
        }
        if self.nodes.get(&id).is_some_and(|node| node.faults.damage_found) {
            return self.request_removal(id);
        }
        let Some(incarnation) = self.running(id) else { return };
        let at = incarnation.applied;
        let others = self.nodes.keys().filter(|other| **other != id);
        let mut others = others.filter_map(|other| self.running(*other));
        let Some(other) = others.find(|other| other.applied == at) else { return };
        let hash = |incarnation: &RunningNode| incarnation.member.machine().view().hash_kv(0);
        let whole = |incarnation: &RunningNode| digest(&incarnation.member.machine());
        let result = match (hash(incarnation), whole(incarnation)) {
            (Ok(hash), Ok(digest)) => Some((hash, digest)),
            // The member reports that it cannot read its data, which also reveals the damage.
            _ => None,
        };
        let right = hash(other).and_then(|hash| Ok((hash, whole(other)?)));
        let right = right.expect("a healthy disk");
        let same = result.map(|(_, digest)| digest) == Some(right.1);
        let found = result.map(|(hash, _)| hash) != Some(right.0);
        assert!(
            same || found,
            "{id} differs at {at}, and comparing hashes does not show it: {} beside {}",
            describe_other_state(incarnation),
            describe_other_state(other)
        );
        // Neither etcd's hashes nor ours cover some old rows: those up to the compaction revision
        // that are not the newest of their key.
        let past = found || has_equal_history(incarnation, other);
        // Only the copy in memory may have changed. After a restart, the flipped row could be back.
        let is_written = incarnation.member.machine().backend().pending_ops() == 0;
        let node = self.nodes.get_mut(&id).expect("it runs");
        if found || !past && self.faults_ended {
            let count = if found {
                "flipped bits found by comparing"
            } else {
                "flipped bits no hash covers"
            };
            self.ctx.stats.count(count);
            self.ctx.log(|| format!("{id} is found to differ at {at}"));
            node.faults.damage_found = true;
            return self.request_removal(id);
        }
        if !past || !is_written {
            return;
        }
        self.ctx.stats.count("flipped bits where nothing was");
        node.clear_damage();
    }

    /// Adds members until there are three again.
    fn request_replacement(&mut self, removed: MemberId) {
        let few = self.newest_membership().is_some_and(|members| members.members().len() < 3);
        if !few || self.faults_ended {
            return;
        }
        self.ctx.schedule.after(EVERY, Event::Compare(removed));
        let joiner = self.next_joiner();
        let at = self.any_node();
        self.send_request(at, None, Operation::Change(Change::Add(member(joiner))));
    }

    fn running(&self, id: MemberId) -> Option<&RunningNode> {
        self.nodes.get(&id).filter(|node| node.is_up())?.running.as_ref()
    }

    /// Removes the member from the cluster, through another one.
    fn request_removal(&mut self, id: MemberId) {
        let known = self.newest_membership().is_some_and(|members| members.member(id).is_some());
        let others: Vec<MemberId> = self.other_nodes(id);
        let others: Vec<MemberId> =
            others.into_iter().filter(|other| self.running(*other).is_some()).collect();
        if known && !others.is_empty() {
            let at = others[self.ctx.rng.below(others.len() as u64) as usize];
            self.send_request(at, None, Operation::Change(Change::Remove(id)));
        }
    }
}
