//! Clients that keep a lease alive through any member, renewing as often as etcd's client does.

use mainstay_types::MemberId;

use crate::client_state::LeaseHolder;
use crate::ops::Operation;
use crate::plan::SECOND;
use crate::schedule::Event;
use crate::world::World;

impl World {
    /// Renews a holder's lease. A holder without a lease adopts the newest one.
    pub(crate) fn run_lease_holder(&mut self, holder_index: usize) {
        if self.is_recovering {
            return;
        }

        let lease_exists = |lease: i64| self.ctx.checkers.kv.leases().any(|id| id == lease);
        let current_holder =
            self.lease_holders[holder_index].filter(|holder| lease_exists(holder.lease));
        let newest_lease = self.ctx.checkers.kv.leases().last();
        let lease = match current_holder {
            // Occasionally abandon the lease, so that it can expire.
            Some(holder) if !self.ctx.rng.one_in(50) => Some(holder.lease),
            _ => newest_lease,
        };

        let ttl = lease.and_then(|lease| self.ctx.checkers.leases.ttl(lease));
        let delay = self.ctx.random_delay(ttl.map_or(SECOND, |ttl| ttl / 3).max(SECOND / 2));
        self.ctx.schedule.push_after(delay, Event::LeaseHolder(holder_index));

        let Some(lease) = lease else { return };
        let is_up = |id: &MemberId| self.nodes[id].is_up();
        let current_node = current_holder.map(|holder| holder.connected_to).filter(is_up);
        let target = current_node.unwrap_or_else(|| self.pick_random_node());
        self.lease_holders[holder_index] = Some(LeaseHolder { lease, connected_to: target });
        self.send_request(target, None, Operation::KeepAlive(lease));
    }
}
