//! Fault injection: kills, power failures, pauses, network and disk faults, and their repair.

use mainstay_env::Rng as _;
use mainstay_env_sim::FailingCall;
use mainstay_member_runtime::simulation::PartName;
use mainstay_types::MemberId;

use crate::node::{Node, NodeEnd, NodeEvent, RATE_ERROR_MAX};
use crate::ops::Operation;
use crate::plan::{Fault, MS, SECOND, pick};
use crate::schedule::Event;
use crate::world::World;

/// Repair of a fault.
#[derive(Debug)]
pub(crate) enum Repair {
    Net,
    Disk(MemberId),
    DiskSpace(MemberId),
    Bit(MemberId),
}

impl World {
    /// Injects a random fault.
    pub(crate) fn inject_fault(&mut self) {
        if self.faults_ended {
            return;
        }
        let pause = self.ctx.jittered(2 * self.ctx.plan.fault_every);
        self.ctx.schedule.after(pause, Event::Fault);
        if self.figure8.is_some() || self.ctx.plan.faults.is_empty() {
            return;
        }
        let victim = self.draw_victim();
        match pick(&mut self.ctx.rng, &self.ctx.plan.faults) {
            Fault::Kill => self.kill(victim, false),
            Fault::PowerOff => self.kill(victim, true),
            Fault::PowerCut => self.cut_power_soon(victim),
            Fault::PowerOffEverywhere => self.kill_all(),
            Fault::Pause => self.pause(victim),
            Fault::Isolate => self.isolate(victim, 30 * SECOND),
            Fault::OneWay => self.block_incoming(victim),
            Fault::Split => self.split(),
            Fault::SlowLinks => self.slow_links(victim),
            Fault::SlowDisk => self.slow_disk(victim),
            Fault::FailSync => self.fail_sync(victim),
            Fault::FillDisk => self.fill_disks(&[victim]),
            Fault::FillAllDisks => self.fill_all_disks(),
            Fault::FlipBit if self.loses_log() => self.damage_log_end(victim),
            Fault::FlipBit => self.flip_bit(victim),
            Fault::FlipMeta => self.flip_meta(victim),
            Fault::FlipRow => self.flip_row(victim),
            Fault::Transfer => self.transfer(victim),
            Fault::Figure8 => self.figure_eight(),
            Fault::ShiftClocks => self.shift_clocks(victim),
            Fault::OutdateRows => self.outdate_rows(victim),
        }
    }

    /// Stalls threads of a random member, and schedules the next stall.
    pub(crate) fn inject_stall(&mut self) {
        if !self.faults_ended {
            let pause = self.ctx.jittered(2 * self.ctx.plan.stall_every);
            self.ctx.schedule.after(pause, Event::Stall);
            self.stall_any_member();
        }
    }

    /// Stalls one or several threads of a random member, each for its own time.
    pub(crate) fn stall_any_member(&mut self) {
        let victim = self.draw_victim();
        while !self.ctx.plan.stalling_parts.is_empty() {
            let part = pick(&mut self.ctx.rng, &self.ctx.plan.stalling_parts);
            let longest = self.ctx.plan.stall_max / pick(&mut self.ctx.rng, &[1, 1, 5, 100]);
            let time = MS + self.ctx.rng.below(longest);
            let is_slow = self.ctx.rng.one_in(4);
            self.ctx.at_node(0, victim, 0, NodeEvent::Stall { part, time, is_slow });
            if !self.ctx.rng.one_in(3) {
                return;
            }
        }
    }

    /// Returns the leader in half of the cases, else any node.
    fn draw_victim(&mut self) -> MemberId {
        match self.leader() {
            Some(leader) if self.ctx.rng.one_in(2) => leader,
            _ => self.any_node(),
        }
    }

    /// Starts the member again after a random delay, which is short in half of the cases.
    pub(crate) fn boot_later(&mut self, id: MemberId, longest: u64) {
        let longest = if self.ctx.rng.one_in(2) { SECOND / 2 } else { longest };
        let delay = 20 * MS + self.ctx.rng.below(longest);
        self.ctx.schedule.after(delay, Event::Boot(id));
    }

    pub(crate) fn kill(&mut self, id: MemberId, power: bool) {
        let Some(node) = self.nodes.get_mut(&id).filter(|node| node.running.is_some()) else {
            return;
        };
        if power {
            node.power_off(&mut self.ctx);
            self.ctx.stats.count("fault: power off");
        } else {
            node.stop(&mut self.ctx);
            self.ctx.stats.count("fault: killed");
        }
        self.ctx.log(|| format!("{id} is killed (power: {power})"));
        self.boot_later(id, 20 * SECOND);
    }

    fn kill_all(&mut self) {
        self.ctx.stats.count("fault: power off everywhere");
        let ids: Vec<MemberId> = self.nodes.keys().copied().collect();
        for id in ids {
            self.kill(id, true);
        }
    }

    fn cut_power_soon(&mut self, id: MemberId) {
        let Some(node) = self.nodes.get(&id).filter(|node| node.running.is_some()) else { return };
        self.ctx.stats.count("fault: power cut at a step");
        node.disk.cut_at(node.disk.steps() + 1 + self.ctx.rng.below(60));
    }

    fn pause(&mut self, id: MemberId) {
        let Some(node) = self.nodes.get_mut(&id).filter(|node| node.is_up()) else { return };
        self.ctx.stats.count("fault: paused");
        node.faults.paused = true;
        if self.ctx.rng.one_in(3) {
            // The whole machine is suspended, and its monotonic clock stops.
            node.faults.asleep_since = Some(self.ctx.schedule.now());
        }
        let longest = [3, 15, 60][self.ctx.rng.below(3) as usize] * SECOND;
        let delay = SECOND + self.ctx.rng.below(longest);
        self.ctx.log(|| format!("{id} is paused for {} ms", delay / MS));
        self.ctx.schedule.after(delay, Event::Resume(id));
        self.ctx.schedule.after(delay - 20 * MS, Event::AskPaused(id));
    }

    /// Resumes a paused node, and reads from it at once.
    pub(crate) fn resume(&mut self, id: MemberId) {
        let Some(node) = self.nodes.get_mut(&id) else { return };
        self.ctx.log(|| format!("{id} goes on"));
        node.resume(&mut self.ctx);
        if !self.faults_ended {
            self.request_read(id);
        }
    }

    /// Sends requests to a paused node, which wait in its sockets until it resumes.
    pub(crate) fn request_from_paused(&mut self, id: MemberId) {
        if self.faults_ended {
            return;
        }
        self.request_read(id);
        for lease in self.ctx.checkers.kv.leases().collect::<Vec<_>>() {
            self.send_request(id, None, Operation::KeepAlive(lease));
        }
    }

    fn request_read(&mut self, id: MemberId) {
        let request = mainstay_proto::etcdserverpb::RangeRequest {
            key: b"k".as_slice().into(),
            range_end: b"l".as_slice().into(),
            ..Default::default()
        };
        self.send_request(id, None, Operation::Range { request, serializable: false });
    }

    /// Sends reads to new leaders at once, and isolates or kills some of them.
    pub(crate) fn test_new_leaders(&mut self) {
        for id in std::mem::take(&mut self.ctx.new_leaders) {
            if self.faults_ended {
                continue;
            }
            if self.figure8.is_some() {
                self.figure8_new_leader(id);
                continue;
            }
            if self.ctx.rng.one_in(2) {
                self.request_read(id);
            }
            if self.ctx.rng.one_in(self.ctx.plan.new_leader_fault_one_in) {
                self.isolate(id, 8 * SECOND);
            }
            self.ctx.maybe_kill(
                self.ctx.plan.new_leader_fault_one_in,
                id,
                "fault: killed as a new leader",
            );
        }
    }

    /// Returns the member that considers itself the leader.
    pub(crate) fn leader(&self) -> Option<MemberId> {
        let leads = |node: &&crate::node::Node| {
            let incarnation = node.running.as_ref();
            incarnation.is_some_and(|incarnation| incarnation.status.leader == Some(node.id))
        };
        self.nodes.values().find(leads).map(|node| node.id)
    }

    pub(crate) fn other_nodes(&self, id: MemberId) -> Vec<MemberId> {
        self.nodes.keys().copied().filter(|other| *other != id).collect()
    }

    fn heal_later(&mut self, longest: u64) {
        let delay = SECOND / 4 + self.ctx.rng.below(longest);
        self.ctx.schedule.after(delay, Event::Repair(Repair::Net));
    }

    pub(crate) fn isolate(&mut self, id: MemberId, longest: u64) {
        self.ctx.stats.count("fault: isolated");
        self.ctx.log(|| format!("{id} is isolated"));
        for other in self.other_nodes(id) {
            self.ctx.net.cut(id, other);
            self.ctx.net.cut(other, id);
        }
        self.heal_later(longest);
    }

    fn block_incoming(&mut self, id: MemberId) {
        self.ctx.stats.count("fault: one-way partition");
        let deaf = self.ctx.rng.one_in(2);
        self.ctx.log(|| format!("{id} is {}", if deaf { "deaf" } else { "mute" }));
        for other in self.other_nodes(id) {
            if deaf {
                self.ctx.net.cut(other, id);
            } else {
                self.ctx.net.cut(id, other);
            }
        }
        self.heal_later(30 * SECOND);
    }

    fn split(&mut self) {
        self.ctx.stats.count("fault: split");
        let sides = self.ctx.rng.below(u64::MAX);
        let ids: Vec<MemberId> = self.nodes.keys().copied().collect();
        for (n, from) in ids.iter().enumerate() {
            for (m, to) in ids.iter().enumerate() {
                if (sides >> n) & 1 != (sides >> m) & 1 {
                    self.ctx.net.cut(*from, *to);
                }
            }
        }
        self.ctx.log(|| format!("split {sides:b}"));
        self.heal_later(30 * SECOND);
    }

    fn slow_links(&mut self, id: MemberId) {
        self.ctx.stats.count("fault: slow links");
        for other in self.other_nodes(id) {
            self.ctx.net.slow(id, other);
            self.ctx.net.slow(other, id);
        }
        self.heal_later(20 * SECOND);
    }

    fn slow_disk(&mut self, id: MemberId) {
        let Some(node) = self.nodes.get_mut(&id) else { return };
        self.ctx.stats.count("fault: slow disk");
        node.faults.slow_disk = 20 + self.ctx.rng.below(200);
        let delay = SECOND + self.ctx.rng.below(30 * SECOND);
        self.ctx.schedule.after(delay, Event::Repair(Repair::Disk(id)));
    }

    fn fail_sync(&mut self, id: MemberId) {
        let Some(node) = self.nodes.get_mut(&id).filter(|node| node.running.is_some()) else {
            return;
        };
        self.ctx.stats.count("fault: sync fails");
        node.faults.sync_fails = true;
        node.disk.fail(FailingCall::Sync, 1 + self.ctx.rng.below(5));
    }

    /// Fills the disks of these members for up to 30 s.
    fn fill_disks(&mut self, ids: &[MemberId]) {
        let delay = SECOND + self.ctx.rng.below(30 * SECOND);
        for &id in ids {
            let Some(node) = self.nodes.get_mut(&id).filter(|node| node.running.is_some()) else {
                continue;
            };
            self.ctx.stats.count("fault: disk full");
            self.ctx.log(|| format!("{id}: disk full"));
            node.faults.full = true;
            // The disk is completely full, or has a little space that other programs take.
            let left = if self.ctx.rng.one_in(2) { self.ctx.rng.below(64 << 10) } else { 0 };
            let used = if left > 0 { node.disk.used() } else { 1 };
            node.disk.set_capacity(Some(used + left));
            self.ctx.schedule.after(delay, Event::Repair(Repair::DiskSpace(id)));
        }
    }

    /// Grants a lease, and then fills all disks together, as a burst of writes does on equal
    /// machines. The leader's disk is the fullest, and its applier may lag.
    fn fill_all_disks(&mut self) {
        let Some(leader) = self.leader() else { return };
        self.ctx.stats.count("fault: disks full everywhere");
        self.fill_disks(&self.nodes.keys().copied().collect::<Vec<_>>());
        self.nodes[&leader].disk.set_capacity(Some(1));
        let grant = self.draw_grant();
        self.send_request(leader, None, grant);
        if self.ctx.plan.stalling_parts.contains(&PartName::Apply) && self.ctx.rng.one_in(2) {
            let time = MS + self.ctx.rng.below(20 * SECOND);
            let stall = NodeEvent::Stall { part: PartName::Apply, time, is_slow: false };
            let delay = self.ctx.rng.below(50 * MS);
            self.ctx.at_node(delay, leader, 0, stall);
        }
        self.send_puts(leader);
    }

    fn outdate_rows(&mut self, id: MemberId) {
        let members: Vec<MemberId> = self.nodes.keys().copied().collect();
        let can = |node: &&mut Node| {
            node.running.is_some() && !node.faults.lost_log_end && !node.faults.may_be_damaged
        };
        let Some(node) = self.nodes.get_mut(&id).filter(can) else { return };
        node.power_off(&mut self.ctx);
        // A full disk keeps the rows as they are.
        if node.outdate_rows(&mut self.ctx, &members).is_ok() {
            self.ctx.stats.count("fault: outdated rows of the membership");
            self.ctx.log(|| format!("{id}: the rows of the membership are outdated"));
        }
        self.boot_later(id, 5 * SECOND);
    }

    /// Ends all leaders, and makes every sync outlast the election timeout until a new one has
    /// committed an entry.
    pub(crate) fn begin_slow_election(&mut self) {
        let election = self.ctx.plan.election_timeout();
        self.ctx.sync_min = election * 3 / 2 + self.ctx.rng.below(election);
        while let Some(leader) = self.leader() {
            self.kill(leader, false);
        }
        self.slow_election_from = Some(self.ctx.checkers.raft.commit_index());
    }

    /// Makes the syncs fast again, if an entry was committed since [`World::begin_slow_election`].
    pub(crate) fn end_slow_election(&mut self) {
        let commit = self.ctx.checkers.raft.commit_index();
        if self.slow_election_from.take_if(|from| *from < commit).is_some() {
            self.ctx.stats.count("leaders elected with slow syncs");
            let syncs = (self.ctx.now() - self.ctx.plan.end) / self.ctx.sync_min;
            self.ctx.stats.add("slow elections that took more than 30 syncs", (syncs > 30).into());
            self.ctx.sync_min = 0;
        }
    }

    /// Flips a bit of a file that has checksums, while the member is down.
    fn flip_bit(&mut self, id: MemberId) {
        let can = |node: &&mut Node| node.running.is_some() && !node.faults.lost_log_end;
        let Some(node) = self.nodes.get_mut(&id).filter(can) else { return };
        node.power_off(&mut self.ctx);
        let guarded = |path: &String| path.ends_with(".wal") || path.ends_with(".snap");
        let files: Vec<String> = node.disk.paths().into_iter().filter(guarded).collect();
        if !files.is_empty() {
            let path = files[self.ctx.rng.below(files.len() as u64) as usize].clone();
            let bytes = node.disk.contents(&path).unwrap_or_default();
            let used = bytes.iter().rposition(|byte| *byte != 0).map_or(0, |at| at as u64 + 1);
            if used > 0 {
                self.ctx.stats.count("fault: flipped bit");
                let at = self.ctx.rng.below(used);
                let bit = self.ctx.rng.below(8) as u8;
                self.ctx.log(|| format!("{id}: bit {bit} of {path} at {at} of {used} flips"));
                node.disk.flip(&path, at, bit);
                node.faults.flipped = Some((path, at, bit));
            }
        }
        self.boot_later(id, 5 * SECOND);
    }

    /// Changes the rate of a clock, or lets the time of day jump forwards or backwards.
    fn shift_clocks(&mut self, id: MemberId) {
        let Some(node) = self.nodes.get_mut(&id) else { return };
        let now = self.ctx.schedule.now();
        if self.ctx.rng.one_in(2) {
            self.ctx.stats.count("fault: clock goes at another rate");
            let rate = self.ctx.rng.below(2 * RATE_ERROR_MAX + 1);
            return node.set_clocks(node.clocks().with_rate(now, rate));
        }
        self.ctx.stats.count("fault: time of day jumps");
        let longest = [2, 60, 86_400][self.ctx.rng.below(3) as usize] * SECOND;
        let by = self.ctx.rng.below(longest) as i64;
        let by = if self.ctx.rng.one_in(2) { by } else { -by };
        self.ctx.log(|| format!("the time of day of {id} jumps by {} ms", by / MS as i64));
        node.set_clocks(node.clocks().jumped(by));
    }

    fn transfer(&mut self, to: MemberId) {
        self.ctx.stats.count("leader transfers asked for");
        let at = self.any_node();
        self.ctx.at_node(0, at, 0, NodeEvent::Transfer(to));
    }

    pub(crate) fn repair(&mut self, repair: Repair) {
        match repair {
            // The scenario of figure 8 repairs the network itself.
            Repair::Net if self.figure8.is_some() => {}
            Repair::Net => self.ctx.net.heal(),
            Repair::Disk(id) => {
                if let Some(node) = self.nodes.get_mut(&id) {
                    node.faults.slow_disk = 0;
                }
            }
            Repair::DiskSpace(id) => {
                if let Some(node) = self.nodes.get_mut(&id) {
                    node.faults.full = false;
                    node.disk.set_capacity(None);
                }
            }
            Repair::Bit(id) => self.flip_back(id),
        }
    }

    /// Restores the flipped bit, as an operator restores a file.
    fn flip_back(&mut self, id: MemberId) {
        let Some(node) = self.nodes.get_mut(&id).filter(|node| node.running.is_none()) else {
            return;
        };
        let Some((path, at, bit)) = node.faults.flipped.take() else { return };
        // Cancel the power failures and other faults that are planned for this disk.
        node.disk = node.disk.crash();
        self.ctx.log(|| format!("{id}: {path} is brought back"));
        let aside = format!("{path}.broken");
        if node.disk.contents(&path).is_none() && node.disk.contents(&aside).is_some() {
            use mainstay_env::Disk as _;
            let moved = node.disk.rename(aside.as_ref(), path.as_ref());
            moved.expect("both are in the same directory");
            node.disk.sync_dir(&crate::node::snap_dir()).expect("a healthy disk");
        }
        if node.disk.contents(&path).is_some_and(|bytes| (bytes.len() as u64) > at) {
            node.disk.flip(&path, at, bit);
        }
    }

    /// Restarts members that have ended, or records that they were removed.
    pub(crate) fn handle_ended_nodes(&mut self) {
        for (id, death) in std::mem::take(&mut self.ctx.ended) {
            if death == NodeEnd::Removed {
                self.removed_members.insert(id);
                continue;
            }
            self.ctx.stats.count("members stopped by their disk");
            let Some(node) = self.nodes.get(&id) else { continue };
            if node.faults.flipped.is_some() && !node.disk.is_cut() {
                self.ctx.schedule.after(2 * SECOND, Event::Repair(Repair::Bit(id)));
            }
            let longest = if self.faults_ended { SECOND } else { 15 * SECOND };
            self.boot_later(id, longest + 2 * SECOND);
        }
    }
}
