//! Background tasks of a member: it publishes its attributes, sets the version of a new cluster,
//! and as leader revokes expired leases.

use mainstay_env::{Disk as _, Rng as _};
use mainstay_member::Input;
use mainstay_proto::{Message as _, etcdserverpb as pb, membershippb};
use mainstay_types::limits::LEASE_REVOKES_PER_RUN;

use super::boot::snap_dir;
use super::{NodeEnd, NodeEvent, RunningNode};
use crate::bug::Bug;
use crate::ctx::Ctx;
use crate::plan::SECOND;

/// Interval of the tasks (etcd, lessor's loop).
const TASK_INTERVAL: u64 = SECOND / 2;

impl RunningNode {
    pub(super) fn run_background_tasks(&mut self, ctx: &mut Ctx) -> Result<(), NodeEnd> {
        self.after(ctx, TASK_INTERVAL, NodeEvent::BackgroundTasks);
        if self.reserve.is_used_up()
            && self.sim.fs_stats(&snap_dir()).is_ok_and(|fs_stats| self.reserve.refill(fs_stats))
        {
            ctx.stats.count("reserves taken back");
        }
        let status = self.member.status();
        if status.leader.is_none() {
            return Ok(());
        }
        let own = self.machine.membership().member(self.id);
        if own.is_some_and(|member| !member.is_started()) && ctx.rng.one_in(8) {
            self.publish_attributes(ctx);
        }
        if self.leads() {
            if self.machine.membership().version().is_none() && ctx.rng.one_in(4) {
                self.propose(
                    ctx,
                    pb::InternalRaftRequest {
                        cluster_version_set: Some(membershippb::ClusterVersionSetRequest {
                            ver: "3.7.0".into(),
                        }),
                        ..Default::default()
                    },
                );
            }
            self.revoke_expired(ctx);
        }
        self.schedule_turn(ctx)
    }

    fn publish_attributes(&mut self, ctx: &mut Ctx) {
        let attributes = membershippb::Attributes {
            name: format!("n{}", self.id),
            client_urls: vec![format!("http://n{}:2379", self.id)],
        };
        self.propose(
            ctx,
            pb::InternalRaftRequest {
                cluster_member_attr_set: Some(membershippb::ClusterMemberAttrSetRequest {
                    member_id: self.id.0,
                    member_attributes: Some(attributes),
                }),
                ..Default::default()
            },
        );
    }

    /// Proposes the revocation of expired leases in the leader's own term, so that the proposal
    /// fails after a change of leader. During a leadership transfer, proposals would reach the next
    /// leader, which has its own lease timers. So nothing is revoked then.
    fn revoke_expired(&mut self, ctx: &mut Ctx) {
        if self.member.status().transferee.is_some() {
            return;
        }
        let now = self.lease_clock(ctx);
        let Some(timer) = &mut self.timer else { return };
        for lease in timer.expired(now, LEASE_REVOKES_PER_RUN) {
            if ctx.has(Bug::RevokeByDeposed) {
                let delay = ctx.rng.below(5 * SECOND);
                self.after(ctx, delay, NodeEvent::Revoke(lease.0));
                continue;
            }
            ctx.log(|| format!("{} revokes lease {}, which has expired", self.id, lease.0));
            ctx.stats.count("leases expired");
            let lease_revoke = Some(pb::LeaseRevokeRequest { id: lease.0 });
            self.propose(ctx, pb::InternalRaftRequest { lease_revoke, ..Default::default() });
        }
    }

    pub(super) fn propose_revoke(&mut self, ctx: &mut Ctx, lease: i64) -> Result<(), NodeEnd> {
        let lease_revoke = Some(pb::LeaseRevokeRequest { id: lease });
        self.propose(ctx, pb::InternalRaftRequest { lease_revoke, ..Default::default() });
        self.schedule_turn(ctx)
    }

    fn propose(&mut self, ctx: &mut Ctx, request: pb::InternalRaftRequest) {
        let id = ctx.next_id();
        let data = pb::InternalRaftRequest { id, ..request }.encode_to_vec().into();
        self.member.feed(Input::Propose { id, data });
    }
}
