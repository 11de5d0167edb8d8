//! Clients that keep a lease alive, through any member, as often as etcd's client does.

use mainstay_types::MemberId;

use crate::client_state::LeaseHolder;
use crate::ops::Operation;
use crate::plan::SECOND;
use crate::schedule::Event;
use crate::world::World;

impl World {
    /// Renews the lease of a holder. A holder without a lease takes the newest one.
    pub(crate) fn run_lease_holder(&mut self, n: usize) {
        if self.faults_ended {
            return;
        }
        let exists = |lease: i64| self.ctx.checkers.kv.leases().any(|id| id == lease);
        let held = self.lease_holders[n].filter(|holder| exists(holder.lease));
        let newest = self.ctx.checkers.kv.leases().last();
        let lease = held.map(|holder| holder.lease).filter(|_| !self.ctx.rng.one_in(50)).or(newest);
        let ttl = lease.and_then(|lease| self.ctx.checkers.leases.ttl(lease));
        let pause = self.ctx.jittered(ttl.map_or(SECOND, |ttl| ttl / 3).max(SECOND / 2));
        self.ctx.schedule.after(pause, Event::LeaseHolder(n));
        let Some(lease) = lease else { return };
        let is_up = |id: &MemberId| self.nodes[id].is_up();
        let connected = held.map(|holder| holder.connected_to).filter(is_up);
        let connected_to = connected.unwrap_or_else(|| self.any_node());
        self.lease_holders[n] = Some(LeaseHolder { lease, connected_to });
        self.send_request(connected_to, None, Operation::KeepAlive(lease));
    }
}
