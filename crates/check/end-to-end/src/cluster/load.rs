//! Runs a [`Load`] on the members of a cluster.

use super::ProcessCluster;
use crate::load::{Load, LoadOptions, LoadReport, ResponseKind};

impl ProcessCluster {
    /// Starts a background load on all running members, which must be voters.
    ///
    /// # Panics
    /// Panics if a member does not respond.
    pub fn start_load(&mut self, seed: u64, should_compact: bool) -> Load {
        let members = self.running_members();
        let revision = self.eventually("the initial revision is readable", |cluster| {
            cluster.read_linearizable_revision(members[0]).ok()
        });

        let load = Load::new(LoadOptions::background(seed, revision, should_compact));
        self.record_terms(&load);
        for member in members {
            load.add_member(member, &self.nodes[member].endpoint());
        }
        load
    }

    /// Waits until `count` more writes are acknowledged.
    ///
    /// # Panics
    /// Panics on timeout.
    pub fn wait_for_writes(&mut self, load: &Load, count: usize) {
        self.run_at_full_speed(load, None, count);
    }

    /// Waits until `count` more writes are acknowledged through `member`.
    ///
    /// # Panics
    /// Panics on timeout.
    pub fn wait_for_writes_via(&mut self, load: &Load, member: usize, count: usize) {
        self.run_at_full_speed(load, Some(member), count);
    }

    fn run_at_full_speed(&mut self, load: &Load, member: Option<usize>, write_count: usize) {
        let target_count = load.response_count(member, ResponseKind::Write) + write_count;
        let name = member.map_or("the cluster", |member| &self.nodes[member].name);
        let description = format!("{name} acknowledges {write_count} more writes");
        self.eventually(&description, |_| {
            load.speed_up(member);
            (load.response_count(member, ResponseKind::Write) >= target_count).then_some(())
        });
    }

    /// Stops the load and verifies it on all running members, which must be connected.
    ///
    /// # Errors
    /// Fails under the same conditions as [`Load::verify`].
    ///
    /// # Panics
    /// Panics if the members do not catch up or their hashes differ.
    pub fn verify_load(&mut self, load: &Load) -> anyhow::Result<LoadReport> {
        load.stop();
        self.check_equal_hashes();
        self.record_terms(load);
        for time_span in &self.failed_upstream_transfers {
            for member in 0..self.nodes.len() {
                load.allow_failures_during(member, time_span);
            }
        }

        let with_endpoint = |member: usize| (member, self.nodes[member].endpoint());
        let members: Vec<_> = self.running_members().into_iter().map(with_endpoint).collect();
        load.verify(&members)
    }

    fn record_terms(&mut self, load: &Load) {
        for member in self.running_members() {
            let status = self
                .eventually("the member reports its status", |cluster| cluster.status(member).ok());
            load.record_term(member, status.term);
        }
    }
}
