//! Members that restart from older copies of their data directories, as after a volume restore.
//!
//! This fault breaks Raft's assumptions and can lose acknowledged writes. It therefore comes last
//! in a run, and has its own checks. If chance spoils the setup, for example by another election,
//! the scenario ends without a verdict. The statistics count the verdicts.

use mainstay_env_sim::SimDisk;
use mainstay_proto::etcdserverpb as pb;
use mainstay_raft::NodeStatus;
use mainstay_types::MemberId;

use crate::clients::propose;
use crate::node::{NodeEnd, NodeEvent};
use crate::ops::{Operation, Reply};
use crate::plan::{MS, SECOND, Time, pick};
use crate::schedule::Event;
use crate::world::World;

/// Timeout of each step of a scenario.
const STEP_TIMEOUT: Time = 30 * SECOND;
/// Time after which the network has delivered every message of a stopped member.
const DRAIN_TIME: Time = 2 * SECOND;

impl World {
    /// Runs one of the scenarios on a cluster that has recovered from all other faults.
    pub(crate) fn restore_old_directories(&mut self) -> Option<()> {
        let leader = self.status_of(self.leader()?)?;
        let mut followers = self.newest_membership()?.voters();
        followers.retain(|id| *id != leader.id);
        let is_healthy = self.possibly_damaged().is_none()
            && self.member_without_log_end().is_none()
            && self.ctx.sync_min == 0
            && followers.iter().all(|id| self.is_level_with(*id, &leader));
        if !is_healthy || followers.len() < 2 {
            return None;
        }

        self.ctx.may_fork = true;
        if self.ctx.rng.one_in(3) {
            self.restore_follower(&leader, followers[0])
        } else {
            self.fork_history(&leader, &followers)
        }
    }

    /// Restores one follower of a healthy cluster. It must catch up or ask to be replaced.
    fn restore_follower(&mut self, leader: &NodeStatus, id: MemberId) -> Option<()> {
        let copy = self.nodes[&id].disk.copy();
        self.write_entries(leader.id, 3)?;
        let leader = self.status_of(leader.id)?;
        self.run_until(STEP_TIMEOUT, |world| world.is_level_with(id, &leader))?;

        self.replace_disk(id, copy)?;
        self.nodes.get_mut(&id)?.boot(&mut self.ctx);
        let resolved = self.run_until(STEP_TIMEOUT, |world| {
            world.status_of(id).is_none_or(|status| status.commit >= leader.commit)
        });

        self.still_leads(&leader)?;
        assert!(resolved.is_some(), "{id} neither stops nor catches up with its old directory");
        assert!(
            !self.has_ended(id, NodeEnd::Diverged),
            "{id} mistakes lost entries for divergence"
        );
        let has_stopped = self.has_ended(id, NodeEnd::LostEntries);
        self.ctx.stats.add("members stopped for lost entries", has_stopped.into());
        Some(())
    }

    /// Commits entries on a bare quorum, and restores all of it except `holder`. The others then
    /// elect a leader without those entries. When `holder` returns, it must stop.
    fn fork_history(&mut self, holder: &NodeStatus, followers: &[MemberId]) -> Option<()> {
        let restored = &followers[..followers.len().div_ceil(2)];
        let copies: Vec<SimDisk> = restored.iter().map(|id| self.nodes[id].disk.copy()).collect();
        for id in self.other_nodes(holder.id).iter().filter(|id| !restored.contains(id)) {
            self.nodes.get_mut(id)?.stop(&mut self.ctx);
        }
        let lost_count = pick(&mut self.ctx.rng, &[2, 5, 30]);
        self.write_entries(holder.id, lost_count)?;
        self.still_leads(holder)?;

        for (id, copy) in restored.iter().zip(copies) {
            self.replace_disk(*id, copy)?;
        }
        for id in followers {
            self.ctx.net.cut(holder.id, *id);
            self.ctx.net.cut(*id, holder.id);
        }
        self.run_until(DRAIN_TIME, |_| false);
        if self.ctx.rng.one_in(2) {
            self.nodes.get_mut(&holder.id)?.power_off(&mut self.ctx);
        }

        for id in followers {
            self.nodes.get_mut(id)?.boot(&mut self.ctx);
        }
        self.run_until(STEP_TIMEOUT, |world| world.leader().is_some_and(|id| id != holder.id))?;
        let leader = self.status_of(self.leader()?)?;
        let new_count = pick(&mut self.ctx.rng, &[1, 5, 40]);
        self.write_entries(leader.id, new_count)?;

        self.check_return(holder.id, &leader)
    }

    /// Reconnects `id`, and checks that it stops without serving a linearizable read. `leader` is
    /// the status at the election, so its last entry belongs to the new term.
    fn check_return(&mut self, id: MemberId, leader: &NodeStatus) -> Option<()> {
        self.nodes.get_mut(&id)?.boot(&mut self.ctx);
        self.status_of(id).filter(|status| status.commit >= leader.last)?;
        self.ctx.net.heal();
        let request = pb::RangeRequest { key: "fork".into(), ..Default::default() };
        let read = self.send_request(id, None, Operation::Range { request, serializable: false });
        let stopped = self.run_until(STEP_TIMEOUT, |world| world.status_of(id).is_none());

        self.still_leads(leader)?;
        assert!(stopped.is_some(), "{id} runs although {} lacks its committed entries", leader.id);
        self.run_until(10 * MS, |_| false);
        assert!(self.ops.contains_key(&read), "{id} serves a read from another history");
        assert!(
            !self.has_ended(id, NodeEnd::LostEntries),
            "the only copy, {id}, asks for its replacement"
        );
        let has_stopped = self.has_ended(id, NodeEnd::Diverged);
        self.ctx.stats.add("members stopped for divergence", has_stopped.into());
        Some(())
    }

    fn replace_disk(&mut self, id: MemberId, copy: SimDisk) -> Option<()> {
        self.ctx.stats.count("fault: old directory restored");
        self.ctx.log(|| format!("{id} gets an older copy of its directory"));
        let node = self.nodes.get_mut(&id)?;
        node.stop(&mut self.ctx);
        node.disk = copy;
        Some(())
    }

    fn write_entries(&mut self, id: MemberId, count: usize) -> Option<()> {
        for _ in 0..count {
            let put = pb::PutRequest { key: "fork".into(), ..Default::default() };
            let request = pb::InternalRaftRequest { put: Some(put), ..Default::default() };
            let op = self.send_request(id, None, propose(request));
            self.run_until(STEP_TIMEOUT, |world| !world.ops.contains_key(&op))?;
        }
        Some(())
    }

    /// Runs the members, without other clients or faults. Returns `None` after `timeout`.
    fn run_until(&mut self, timeout: Time, is_done: impl Fn(&World) -> bool) -> Option<()> {
        let deadline = self.ctx.now() + timeout;
        while !is_done(self) {
            if self.ctx.now() > deadline {
                return None;
            }
            match self.ctx.schedule.next()? {
                // These compare their results with the model of a single history.
                Event::Node { what: NodeEvent::List | NodeEvent::Defrag, .. } => {}
                Event::Node { id, incarnation, what } => {
                    self.nodes.get_mut(&id)?.handle_event(&mut self.ctx, incarnation, what);
                }
                Event::Answer { op, reply, .. } if !matches!(*reply, Reply::Refused) => {
                    self.ops.remove(&op);
                }
                _ => {}
            }
        }
        Some(())
    }

    fn status_of(&self, id: MemberId) -> Option<NodeStatus> {
        Some(self.nodes.get(&id)?.running.as_ref()?.status)
    }

    fn is_level_with(&self, id: MemberId, leader: &NodeStatus) -> bool {
        self.status_of(id)
            .is_some_and(|status| status.term == leader.term && status.applied >= leader.last)
    }

    fn still_leads(&self, leader: &NodeStatus) -> Option<()> {
        let status = self.status_of(leader.id)?;
        (status.term == leader.term && status.leader == Some(leader.id)).then_some(())
    }

    fn has_ended(&self, id: MemberId, reason: NodeEnd) -> bool {
        self.ctx.ended.contains(&(id, reason))
    }
}
