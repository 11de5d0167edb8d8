//! Injects bit flips into a member's database.
//!
//! Both meta pages have checksums. If one is damaged, the member either starts from the other or
//! reports the damage. For data pages, this module does not rely on checksums: a flipped bit in a
//! row must be detected when members compare hashes, after which the operator removes the member.
//!
//! Until then, the member's replies are not checked, but it must not corrupt other members. It
//! sends no snapshots, because their receivers could not detect the damage.

use bytes::Bytes;
use mainstay_env::Rng as _;
use mainstay_membership::{Membership, MembershipChange};
use mainstay_mvcc::View;
use mainstay_proto::etcdserverpb as pb;
use mainstay_types::MemberId;

use crate::node::{FlippedBit, Node, RunningNode, snap_dir, state_digest};
use crate::ops::Operation;
use crate::plan::{SECOND, new_member};
use crate::schedule::Event;
use crate::world::World;

/// Number of bytes that are used in a meta page: the page header and the meta struct.
const META_BYTES: u64 = 80;
/// Size of a database page.
const PAGE_BYTES: u64 = 4096;
/// Interval at which members compare hashes.
const HASH_CHECK_INTERVAL: u64 = 10 * SECOND;

/// Returns whether `bytes` starts with a key or value that a client wrote. As in etcd, hashes cover
/// only those rows.
fn starts_with_client_data(bytes: &[u8]) -> bool {
    let is_key = [b"k0", b"k1", b"r0", b"r1"].iter().any(|key| bytes.starts_with(*key));
    let is_value = bytes.first() == Some(&b'v') && bytes.get(1..4).is_some_and(is_all_digits);
    is_key || is_value
}

fn is_all_digits(bytes: &[u8]) -> bool {
    bytes.iter().all(u8::is_ascii_digit)
}

/// Returns whether both members have equal data at every revision.
fn has_equal_history(suspect: &RunningNode, peer: &RunningNode) -> bool {
    let suspect_view = suspect.member.state_machine().view();
    let peer_view = peer.member.state_machine().view();
    let first_revision = peer_view.compact_revision().max(1);

    (first_revision..=peer_view.revision()).all(|revision| {
        let zero_key = Bytes::from_static(b"\0");
        let request = pb::RangeRequest {
            key: zero_key.clone(),
            range_end: zero_key,
            revision,
            ..Default::default()
        };
        let read_all_keys = |view: &View| view.range(&request).map(|reply| reply.kvs).ok();
        read_all_keys(&suspect_view) == read_all_keys(&peer_view)
    })
}

/// Describes the state that a digest covers in addition to the key-value rows.
fn describe_non_kv_state(process: &RunningNode) -> String {
    let state_machine = process.member.state_machine();
    let leases = state_machine.leases();
    let keys_by_lease =
        leases.leases().map(|lease| (lease.id.0, leases.keys(lease.id).collect::<Vec<_>>()));
    format!(
        "{} keys, leases {:?}, members {}",
        state_machine.view().len(),
        keys_by_lease.collect::<Vec<_>>(),
        String::from_utf8_lossy(&state_machine.snapshot_v2_json())
    )
}

impl World {
    /// Powers a member off and flips a bit in one of its two meta pages.
    pub(crate) fn flip_meta_page_bit(&mut self, id: MemberId) {
        let Some(node) = self.nodes.get_mut(&id).filter(|node| node.process.is_some()) else {
            return;
        };
        // The member will have to fall back to the other meta page. That is only possible after a
        // complete commit, because an interrupted one may have overwritten the pages that the older
        // meta page refers to.
        if node.faults.has_lost_log_end
            || !node.process.as_ref().is_some_and(|process| process.is_last_commit_complete)
        {
            return;
        }

        node.power_off(&mut self.ctx);
        let offset = self.ctx.rng.below(2) * PAGE_BYTES + self.ctx.rng.below(META_BYTES);
        self.flip_db_bit(id, offset);
        self.ctx.stats.increment("fault: flipped bit of a meta page");
        self.boot_later(id, 5 * SECOND);
    }

    /// Powers a member off and flips a bit in one of its rows. At most one member is damaged at a
    /// time.
    pub(crate) fn flip_row_bit(&mut self, id: MemberId) {
        if !self.may_damage_member() {
            return;
        }
        let Some(node) = self.nodes.get_mut(&id).filter(|node| node.process.is_some()) else {
            return;
        };

        node.power_off(&mut self.ctx);
        let db_bytes = node.disk.contents(snap_dir().join("db")).unwrap_or_default();
        let is_row_offset = |offset: &usize| starts_with_client_data(&db_bytes[*offset..]);
        let row_offsets: Vec<usize> =
            (2 * PAGE_BYTES as usize..db_bytes.len()).filter(is_row_offset).collect();
        self.boot_later(id, 5 * SECOND);
        if row_offsets.is_empty() {
            return;
        }

        let row_offset = row_offsets[self.ctx.rng.below(row_offsets.len() as u64) as usize] as u64;
        let offset = row_offset + self.ctx.rng.below(2);
        self.flip_db_bit(id, offset);
        self.ctx.stats.increment("fault: flipped bit of a row");

        let node = self.nodes.get_mut(&id).expect("the node was looked up above");
        node.faults.may_be_damaged = true;
        self.ctx.schedule.push_after(HASH_CHECK_INTERVAL, Event::CorruptionCheck(id));
    }

    /// Returns whether the cluster can afford to lose a member's data: it has at least three voters
    /// and none is damaged. Voters that stopped after their removal do not count, even if no other
    /// member has applied the removal yet.
    pub(crate) fn may_damage_member(&self) -> bool {
        let voters = self.newest_membership().map(Membership::voters).unwrap_or_default();
        voters.iter().filter(|id| !self.removed_members.contains(id)).count() >= 3
            && self.possibly_damaged_member().is_none()
            && self.member_with_lost_log_end().is_none()
    }

    fn flip_db_bit(&mut self, id: MemberId, offset: u64) {
        let bit = self.ctx.rng.below(8) as u8;
        let Some(node) = self.nodes.get_mut(&id) else { return };
        let path = snap_dir().join("db").display().to_string();
        if node.disk.contents(&path).is_none_or(|db| db.len() as u64 <= offset) {
            return;
        }

        self.ctx.log(|| format!("{id}: bit {bit} of {path} at {offset} flips"));
        node.disk.flip_bit(&path, offset, bit);
        node.faults.flipped_bit = Some(FlippedBit { path, offset, bit });
    }

    /// Returns the member whose database may be damaged.
    pub(crate) fn possibly_damaged_member(&self) -> Option<MemberId> {
        let may_be_damaged = |(id, node): &(&MemberId, &Node)| {
            node.faults.may_be_damaged && !self.removed_members.contains(id)
        };
        self.nodes.iter().find(may_be_damaged).map(|(id, _)| *id)
    }

    /// Runs the periodic corruption check for a member whose database may be damaged, and replaces
    /// the member once the damage is confirmed.
    pub(crate) fn run_corruption_check(&mut self, id: MemberId) {
        if self.removed_members.contains(&id) {
            return self.request_replacement_member(id);
        }
        if !self.nodes.get(&id).is_some_and(|node| node.faults.may_be_damaged) {
            return;
        }

        let interval = if self.is_recovering { SECOND } else { HASH_CHECK_INTERVAL };
        self.ctx.schedule.push_after(interval, Event::CorruptionCheck(id));
        if self.leader() == Some(id) {
            // Stop the damaged leader, so that another member takes over. It sends no snapshots,
            // so no entry could be committed if its followers needed one.
            let node = self.nodes.get_mut(&id).expect("the leader has a node");
            node.stop(&mut self.ctx);
            self.ctx.schedule.push_after(15 * SECOND, Event::Boot(id));
        }
        if self.nodes.get(&id).is_some_and(|node| node.faults.is_damage_confirmed) {
            return self.request_member_removal(id);
        }

        self.compare_with_peer(id);
    }

    /// Compares a member's data with a peer at the same applied index, if there is one.
    fn compare_with_peer(&mut self, id: MemberId) {
        let Some(suspect) = self.active_process(id) else { return };
        let applied_index = suspect.applied_index;
        let peer_ids = self.nodes.keys().filter(|peer_id| **peer_id != id);
        let mut peers = peer_ids.filter_map(|peer_id| self.active_process(*peer_id));
        let Some(peer) = peers.find(|peer| peer.applied_index == applied_index) else { return };

        let suspect_hash = suspect.member.state_machine().view().hash_kv(0);
        let suspect_digest = state_digest(&suspect.member.state_machine());
        let peer_hash = peer.member.state_machine().view().hash_kv(0).expect("the disk is healthy");
        let peer_digest = state_digest(&peer.member.state_machine()).expect("the disk is healthy");

        // A member that cannot read its data reports an error, which also reveals the damage.
        let is_damage_detected = suspect_digest.is_err() || suspect_hash.ok() != Some(peer_hash);
        let has_same_digest = suspect_digest.ok() == Some(peer_digest);
        assert!(
            has_same_digest || is_damage_detected,
            "{id} differs at {applied_index}, but its hash matches the peer's: {} versus {}",
            describe_non_kv_state(suspect),
            describe_non_kv_state(peer)
        );

        // Equal hashes do not rule out damage. As in etcd, the hash skips rows at or below the
        // compaction revision that are not the newest version of their key.
        let has_hidden_damage = !is_damage_detected && !has_equal_history(suspect, peer);
        // An uncommitted change in memory may hide the damaged row, which could then reappear after
        // a restart. The member therefore counts as undamaged only once all rows are committed.
        let are_all_rows_committed = suspect.member.state_machine().backend().pending_ops() == 0;

        let node = self.nodes.get_mut(&id).expect("the member is running");
        if is_damage_detected || has_hidden_damage && self.is_recovering {
            let counter_name = if is_damage_detected {
                "flipped bits found by comparing"
            } else {
                "flipped bits no hash covers"
            };
            self.ctx.stats.increment(counter_name);
            self.ctx.log(|| format!("{id} is found to differ at {applied_index}"));
            node.faults.is_damage_confirmed = true;
            return self.request_member_removal(id);
        }
        if has_hidden_damage || !are_all_rows_committed {
            return;
        }

        self.ctx.stats.increment("flipped bits where nothing was");
        node.mark_db_undamaged();
    }

    /// Requests a new member, and schedules a retry, if the cluster has fewer than three members.
    fn request_replacement_member(&mut self, removed_id: MemberId) {
        let needs_member =
            self.newest_membership().is_some_and(|members| members.members().len() < 3);
        if !needs_member || self.is_recovering {
            return;
        }
        self.ctx.schedule.push_after(HASH_CHECK_INTERVAL, Event::CorruptionCheck(removed_id));

        let new_id = self.next_member_id();
        let target = self.pick_random_node();
        self.send_request(
            target,
            None,
            Operation::ChangeMembership(MembershipChange::Add(new_member(new_id))),
        );
    }

    /// Returns the process of a member that is running and not paused.
    fn active_process(&self, id: MemberId) -> Option<&RunningNode> {
        self.nodes.get(&id).filter(|node| node.is_up())?.process.as_ref()
    }

    /// Sends a request to remove this member to one of its running peers.
    fn request_member_removal(&mut self, id: MemberId) {
        let is_member =
            self.newest_membership().is_some_and(|members| members.member(id).is_some());
        let mut peers = self.other_nodes(id);
        peers.retain(|peer| self.active_process(*peer).is_some());

        if is_member && !peers.is_empty() {
            let target = peers[self.ctx.rng.below(peers.len() as u64) as usize];
            self.send_request(
                target,
                None,
                Operation::ChangeMembership(MembershipChange::Remove(id)),
            );
        }
    }
}
