//! Boot of a member: runs the driver's real boot on a simulated disk.

use std::collections::BTreeMap;
use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use mainstay_apply::Machine;
use mainstay_apply::quota::Quota;
use mainstay_backend::OpenOptions;
use mainstay_driver::reserve::Reserve;
use mainstay_driver::{BootHooks, Booted, Bootstrap, Options};
use mainstay_env::{Disk, Rng as _};
use mainstay_member::{Input, MemberConfig};
use mainstay_raft::Entry;
use mainstay_types::Index;
use mainstay_wal::{Replay, WalOptions};

use super::{Node, NodeEnd, NodeEvent, RunningNode, planted};
use crate::bug::Bug;
use crate::ctx::Ctx;
use crate::lost_log_end::PreparedReplies;
use crate::node::watch::WatchState;
use crate::plan::{MS, Plan, SECOND};

const DATA_DIR: &str = "/m";
/// Size of the disk space reserve.
const RESERVE_BYTES: u64 = 64 << 10;

fn wal_dir() -> PathBuf {
    PathBuf::from("/m/member/wal")
}

/// Returns the folder of the `.snap` files and the db.
pub(crate) fn snap_dir() -> PathBuf {
    PathBuf::from("/m/member/snap")
}

pub(super) fn db_path() -> PathBuf {
    snap_dir().join("db")
}

/// Returns the path of a db that was received with a snapshot.
pub(super) fn received_db(index: Index) -> PathBuf {
    mainstay_driver::received_db_path(&snap_dir(), index)
}

/// Returns the options of a member.
pub(super) fn options(plan: &Plan, bootstrap: Bootstrap) -> Options {
    Options {
        data_dir: PathBuf::from(DATA_DIR),
        bootstrap,
        learners_max: 2,
        tick: Duration::from_micros(plan.tick),
        election_timeout: Duration::from_micros(plan.tick * u64::from(plan.election_ticks)),
        pre_vote: plan.pre_vote,
        snapshot_count: plan.snapshot_count,
        snapshot_catchup_entries: plan.catchup_entries,
        max_snapshots: plan.max_snapshots,
        max_wals: plan.max_wals,
        repair_timeout: Duration::ZERO,
        ..Options::default()
    }
}

/// Opens the db without the driver's boot, for a reintroduced bug.
pub(super) fn open_machine(
    disk: &Arc<dyn Disk>,
    options: &Options,
) -> Result<Machine, mainstay_apply::LoadError> {
    let options = mainstay_apply::Options {
        lease_ttl_min: options.min_lease_ttl(),
        learners_max: options.learners_max,
        quota: Quota::from_flag(0),
        persist_checkpoints: false,
        allow_auth: false,
    };
    Machine::open(Arc::clone(disk), &db_path(), OpenOptions::default(), options)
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

impl BootHooks for SimHooks<'_> {
    fn wal_options(&mut self, options: &mut WalOptions) {
        options.segment_bytes = self.ctx.plan.segment_bytes;
    }

    fn member_config(&mut self, config: &mut MemberConfig) {
        config.raft.max_size_per_message = self.ctx.plan.message_bytes;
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
        if self.disk.is_cut() || self.faults.sync_fails {
            // Restart the whole machine, not just the process: the disk's cache may have lost
            // writes.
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
            Ok(booted) => self.start_node(ctx, disk, sim, booted),
            Err(why) => self.handle_failed_boot(ctx, &why),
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
        let expected = self.disk.is_cut() || troubles.flipped.is_some() || troubles.lost_log_end;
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

    fn start_node(
        &mut self,
        ctx: &mut Ctx,
        disk: Arc<dyn Disk>,
        sim: mainstay_env_sim::SimDisk,
        booted: Booted,
    ) {
        self.incarnations += 1;
        ctx.stats.count("boots");
        let Booted { member, mut wal, machine, identity, .. } = booted;
        let member_dir = self.options.member_dir();
        let reserve = Reserve::open(&disk, &member_dir, identity, RESERVE_BYTES);
        let theirs = reserve.clone();
        wal.when_full(Box::new(move |_| theirs.release() > 0));
        ctx.log(|| {
            let status = member.status();
            format!("{} starts: applied {}, {status:?}", self.id, machine.applied().0)
        });
        let view = machine.view();
        let watch = WatchState::new(&view, self.id.0);
        let mut incarnation = RunningNode {
            id: self.id,
            number: self.incarnations,
            clocks: self.clocks,
            may_be_damaged: self.faults.may_be_damaged,
            last_commit_complete: false,
            slow_disk: self.faults.slow_disk,
            disk,
            sim,
            member,
            wal,
            reserve,
            log_is_full: false,
            machine,
            view,
            options: self.options.clone(),
            remotes: Default::default(),
            effects: Vec::new(),
            turn_due: false,
            ticks: 0,
            log: Default::default(),
            log_due: false,
            apply: Default::default(),
            apply_due: false,
            waiters: Default::default(),
            read_ctx: 0,
            unconfirmed_reads: BTreeMap::new(),
            unapplied_reads: BTreeMap::new(),
            confirmed: None,
            watch,
            timer: None,
            requested_snapshot: None,
            outgoing_dbs: BTreeMap::new(),
            slice_due: false,
            pass: None,
            check_conf: true,
            seen_commit: Index(0),
            seen_lead: Default::default(),
        };
        if ctx.has(Bug::LeaseNotExtended) {
            incarnation.promote(ctx);
        }
        let started = incarnation.start(ctx);
        self.running = Some(incarnation);
        if let Err(death) = started {
            self.end_with(ctx, death);
        }
    }
}

impl RunningNode {
    fn start(&mut self, ctx: &mut Ctx) -> Result<(), NodeEnd> {
        let tick = ctx.rng.below(ctx.plan.tick);
        self.after(ctx, tick, NodeEvent::Tick);
        let commit = MS + ctx.jittered(ctx.plan.commit);
        self.after(ctx, commit, NodeEvent::Commit);
        let background_delay = ctx.rng.below(SECOND / 2);
        self.after(ctx, background_delay, NodeEvent::BackgroundTasks);
        let space = ctx.rng.below(40 * SECOND);
        self.after(ctx, space, NodeEvent::Space);
        self.resume_compaction(ctx);
        if self.machine.applied().0 > Index(0) {
            self.check_digest(ctx)?;
        }
        self.turn(ctx)
    }
}

/// Runs the driver's boot.
fn boot(
    disk: &Arc<dyn Disk>,
    options: &Options,
    ctx: &mut Ctx,
    is_intact: bool,
) -> Result<Booted, String> {
    let seed = ctx.rng.below(u64::MAX);
    let replies = PreparedReplies(std::mem::take(&mut ctx.term_reports));
    let mut hooks = SimHooks { ctx, disk, changes: Vec::new(), is_intact };
    let booted = if replies.0.is_empty() {
        mainstay_driver::boot(disk, options, seed, &mut hooks)
    } else {
        mainstay_driver::boot_with_repair(disk, options, &replies, seed, &mut hooks).map(
            |(booted, repairs)| {
                hooks.ctx.stats.add("logs begun anew without their end", repairs.logs);
                booted
            },
        )
    };
    let mut booted = booted.map_err(|error| error.to_string())?;
    let unapplied = hooks.changes.iter().filter(|entry| entry.index > booted.applied);
    for change in unapplied.filter_map(planted::change_of) {
        booted.member.feed(Input::ConfChangeApplied(change));
    }
    Ok(booted)
}
