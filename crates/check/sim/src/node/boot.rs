//! Boot of a member: runs the driver's real boot on a simulated disk.

use std::convert::Infallible;
use std::path::PathBuf;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use mainstay_apply::Machine;
use mainstay_env::{Disk, Rng as _};
use mainstay_member_runtime::simulation::{Environment, SimulatedMember};
use mainstay_member_runtime::{BootHooks, Booted, Bootstrap, Options};
use mainstay_mvcc::{StoreLoader, View};
use mainstay_raft::Entry;
use mainstay_raft_node::MemberConfig;
use mainstay_types::{Index, MemberId};
use mainstay_wal::{Replay, WalOptions};
use parking_lot::Mutex;

use super::clock::DriverClock;
use super::observer::Observer;
use super::paths::{DATA_DIR, snap_dir, wal_dir};
use super::planted::{self, PlantedBug};
use super::scheduler::Thread;
use super::service::Service;
use super::{Node, NodeEnd, NodeEvent, RunningNode, defrag, lists};
use crate::bug::Bug;
use crate::ctx::Ctx;
use crate::plan::{Plan, SECOND};

/// Returns the options of a member.
pub(super) fn options(plan: &Plan, id: MemberId, bootstrap: Bootstrap) -> Options {
    Options {
        data_dir: PathBuf::from(DATA_DIR),
        bootstrap,
        name: format!("n{id}"),
        client_urls: vec![format!("http://n{id}:2379")],
        learners_max: 2,
        backend_batch_interval: Duration::from_micros(plan.commit),
        backend_batch_interval_max: Duration::from_micros(plan.commit.max(3 * SECOND)),
        compaction_batch: 8,
        compaction_pause: Duration::from_millis(500),
        watch_progress_interval: Duration::from_secs(10),
        disk_reserve_mib: 1,
        simple_token_ttl: None,
        limits: plan.limits,
        lease_checkpoint_every: plan.checkpoints.then_some(Duration::from_secs(2)),
        tick: Duration::from_micros(plan.tick),
        election_timeout: Duration::from_micros(plan.election_timeout()),
        pre_vote: plan.pre_vote,
        snapshot_count: plan.snapshot_count,
        snapshot_catchup_entries: plan.catchup_entries,
        max_snapshots: plan.max_snapshots,
        max_wals: plan.max_wals,
        repair_timeout: Duration::ZERO,
        ..Options::default()
    }
}

/// Callbacks of the simulator during the driver's boot.
struct SimHooks<'a> {
    ctx: &'a mut Ctx,
    disk: &'a Arc<dyn Disk>,
    /// Configuration changes that a reintroduced bug regards as applied.
    changes: Vec<Entry>,
    /// Whether no fault has damaged the member's files.
    is_intact: bool,
}

/// Checks that the snapshot from which the log continues has its `.snap` file. Mainstay starts
/// without the file, but etcd 3.5 and 3.6 do not (disk.md 3).
fn check_snap_file(disk: &dyn Disk, from: Index) {
    // The power may fail during the boot.
    let Ok(names) = disk.list(&snap_dir()) else { return };
    let suffix = format!("-{:016x}.snap", from.0);
    let was_written = names.iter().any(|name| name.ends_with(&suffix) || name.contains(".broken"));
    assert!(was_written, "the log continues from snapshot {from}, which has no .snap file");
}

/// Checks that a checkpoint has given the index and the free pages that reading the whole db gives.
fn check_resumed(machine: &Machine) -> anyhow::Result<()> {
    let view = machine.view();
    let mut loader = StoreLoader::default();
    view.rows()
        .for_each_row(i64::MAX, &mut |at, tombstone, value| loader.row(at, tombstone, value))?;
    let problems = view.rows().reader().check()?;
    assert!(problems.is_empty(), "the page checksums give wrong free pages: {problems:?}");
    let loaded = loader.finish(machine.backend())?.store.view();
    let records = |view: &View| {
        let mut all = Vec::new();
        let Ok(()) = view.key_index().encode::<Infallible>(usize::MAX, &mut |block| {
            all.extend_from_slice(block);
            Ok(())
        });
        (view.revision(), all)
    };
    // The checkpoint still has the rows that an unfinished compaction has deleted.
    if !machine.is_compacting() {
        assert!(
            records(&view) == records(&loaded),
            "the checkpoint gives another index than the db"
        );
    }
    Ok(())
}

impl BootHooks for SimHooks<'_> {
    fn resumed(&mut self, machine: &Machine) {
        self.ctx.stats.count("starts from a checkpoint of the index");
        // The power may fail during the boot, and a flipped bit is an error too.
        let _ = check_resumed(machine);
    }

    fn wal_options(&mut self, options: &mut WalOptions) {
        options.segment_bytes = self.ctx.plan.segment_bytes;
        options.sync = !self.ctx.has(Bug::AnswerBeforeSync);
    }

    fn member_config(&mut self, config: &mut MemberConfig) {
        config.raft.max_size_per_message = self.ctx.plan.message_bytes;
        if self.ctx.has(Bug::BacklogUnbounded) {
            config.raft.max_unapplied_bytes = u64::MAX;
        }
        config.raft.sync_change_commits = !self.ctx.has(Bug::ChangeCommitUnsynced);
    }

    fn defrag_threshold(&mut self, _: u64) -> u64 {
        // Simulated files are small, so the normal threshold would never be reached.
        if !self.ctx.rng.one_in(4) {
            return 0;
        }
        self.ctx.stats.count("dbs looked at for a defragmentation at the start");
        4096
    }

    fn log_read(&mut self, from: Index, damaged: usize, replay: &mut Replay) {
        if damaged > 0 {
            self.ctx.stats.count("damaged .snap put aside");
        }
        if replay.torn_tail.is_some() {
            self.ctx.stats.count("torn tails");
        }
        if self.is_intact && from > Index(0) {
            check_snap_file(&**self.disk, from);
        }
        planted::at_boot(self.disk, self.ctx, from, replay);
        self.changes = planted::changes_at_boot(self.ctx, &replay.entries);
    }
}

impl Node {
    /// Starts the member, if possible.
    pub(crate) fn boot(&mut self, ctx: &mut Ctx) {
        if self.running.is_some() {
            return;
        }
        // After a failed sync, a supervisor restarts only the process. The disk's cache then shows
        // writes that a later power failure loses.
        if self.disk.is_cut() || self.faults.sync_fails && (!ctx.faults || ctx.rng.one_in(2)) {
            self.disk = self.disk.crash();
            self.faults.sync_fails = false;
        }
        if self.faults.full {
            self.disk.set_capacity(Some(1));
        }
        let sim = self.disk.clone();
        if ctx.faults && ctx.rng.one_in(30) {
            ctx.stats.count("fault: power cut while booting");
            sim.cut_at(sim.steps() + 1 + ctx.rng.below(25));
        }
        let disk: Arc<dyn Disk> = Arc::new(sim.clone());
        let faults = &self.faults;
        let is_intact = faults.flipped.is_none() && !faults.lost_log_end && !faults.may_be_damaged;
        match boot(&disk, &self.options, ctx, is_intact) {
            Ok(booted) => {
                let commit = booted.member.status().commit;
                if !ctx.may_fork {
                    ctx.checkers.members.check_start(self.id, commit, is_intact);
                }
                self.start_node(ctx, booted);
            }
            Err(why) => self.handle_failed_boot(ctx, &why.to_string()),
        }
    }

    fn handle_failed_boot(&mut self, ctx: &mut Ctx, why: &str) {
        ctx.log(|| {
            let marks = mainstay_wal::valid_snapshots(&self.disk, &wal_dir()).map(|marks| {
                marks.iter().map(|mark| (mark.term.0, mark.index.0)).collect::<Vec<_>>()
            });
            format!("{} has {:?}; its log knows {marks:?}", self.id, self.disk.paths())
        });
        ctx.log(|| format!("{} does not start: {why}", self.id));
        let troubles = &self.faults;
        let has_failed = self.disk.is_cut() || troubles.sync_fails && why.contains("sync");
        let expected = has_failed || troubles.flipped.is_some() || troubles.lost_log_end;
        if troubles.may_be_damaged && !expected {
            // The member reports the damage itself.
            ctx.stats.count("flipped bits refused later");
            self.faults.damage_found = true;
        }
        let troubles = &self.faults;
        assert!(expected || troubles.may_be_damaged, "member {} does not start: {why}", self.id);
        if !self.disk.is_cut() && troubles.flipped.is_some() {
            ctx.stats.count("flipped bits refused");
        }
        // The operator sees that the member is down, and starts it again.
        ctx.ended.push((self.id, NodeEnd::Disk(why.to_owned())));
    }

    fn start_node(&mut self, ctx: &mut Ctx, booted: Booted) {
        self.incarnations += 1;
        ctx.stats.count("boots");
        ctx.stats.add("starts on the cache of a failed sync", self.faults.sync_fails.into());
        let node = self.assemble(ctx, booted);
        ctx.log(|| format!("{} starts: applied {}, {:?}", self.id, node.applied, node.status));
        let pause = ctx.rng.below(defrag::PAUSE_MAX);
        node.after(ctx, pause, NodeEvent::Defrag);
        let pause = ctx.rng.below(lists::PAUSE_MAX);
        node.after(ctx, pause, NodeEvent::List);
        node.after(ctx, 0, NodeEvent::SetVersion);
        if let Err(death) = self.running.insert(node).check_digest(ctx) {
            self.end_with(ctx, death);
        }
    }

    fn assemble(&self, ctx: &mut Ctx, booted: Booted) -> RunningNode {
        let observer = Arc::new(Observer {
            observations: Mutex::default(),
            planted: PlantedBug::new(ctx, &self.disk).map(Mutex::new),
            rng: Mutex::new(ctx.rng.fork()),
            features: Arc::clone(&ctx.features),
            locked_parts: Mutex::default(),
            round_interval: ctx.plan.round_interval,
            handle: Mutex::default(),
            changed_users: Mutex::default(),
            awaits_leader: false.into(),
        });
        let clock = Arc::new(DriverClock::default());
        self.clocks.show(ctx.now(), &clock, ctx.has(Bug::LeasesByTheDay));
        // Request ids begin with the time of day, and the checkers need them to be unique.
        clock.wall.store(ctx.next_id() * SECOND, Ordering::Relaxed);
        let environment = Environment {
            disk: Arc::new(self.disk.clone()),
            clock: clock.clone(),
            transport: observer.clone(),
            hooks: observer.clone(),
            seed: self.id.0,
        };
        // The simulated network carries no db for a repair, so the operator replaces the member.
        let mut options = Options { repair_from_peers: false, ..self.options.clone() };
        options.defers_lease_countdown = !ctx.has(Bug::CountdownDuringStart);
        let status = booted.member.status();
        let applied = booted.applied;
        let unapplied_bytes = booted.member.memory().unapplied;
        let (member, parts) = SimulatedMember::new(options, environment, booted);
        *observer.handle.lock() = Some(member.handle.clone());
        if ctx.has(Bug::CountdownDuringStart) {
            member.handle.start_lease_countdown();
        }
        RunningNode {
            id: self.id,
            number: self.incarnations,
            threads: parts.into_iter().map(Thread::new).collect(),
            observer,
            disk: self.disk.clone(),
            clock,
            clocks: self.clocks,
            slow_disk: self.faults.slow_disk,
            may_be_damaged: self.faults.may_be_damaged,
            connected: member.handle.membership(),
            remotes: Default::default(),
            tasks: Vec::new(),
            woken: Arc::default(),
            streams: Default::default(),
            defrag: None,
            list: None,
            status,
            applied,
            membership: member.handle.membership(),
            space: member.space(),
            last_commit_complete: false,
            pause: Default::default(),
            service: Service::default(),
            snapshots: Default::default(),
            proposals: Default::default(),
            check_conf: true,
            unapplied_bytes,
            log_bytes: 0,
            overlay: (0, false),
            seen_commit: Index(0),
            seen_lead: Default::default(),
            member,
        }
    }
}

/// Runs the driver's boot.
fn boot(
    disk: &Arc<dyn Disk>,
    options: &Options,
    ctx: &mut Ctx,
    is_intact: bool,
) -> anyhow::Result<Booted> {
    let seed = ctx.rng.below(u64::MAX);
    let replies = std::mem::take(&mut ctx.term_reports);
    let kept_conf_state = planted::kept_conf_state(&**disk, ctx);
    let mut hooks = SimHooks { ctx, disk, changes: Vec::new(), is_intact };
    let booted = if replies.reports.is_empty() {
        mainstay_member_runtime::boot(disk, options, seed, &mut hooks)
    } else {
        mainstay_member_runtime::boot_with_repair(disk, options, &*replies, seed, &mut hooks).map(
            |(booted, repairs)| {
                hooks.ctx.stats.add("logs begun anew without their end", repairs.logs);
                booted
            },
        )
    };
    let mut booted = booted?;
    if let Some(row) = kept_conf_state {
        planted::put_back_conf_state(&booted, row);
    }
    let unapplied = hooks.changes.iter().filter(|entry| entry.index > booted.applied);
    for change in unapplied.filter_map(planted::change_of) {
        booted.member.feed(change);
    }
    Ok(booted)
}
