//! Linearizable and serializable reads, and renewals of leases, for which the leader must also
//! confirm its leadership.

use mainstay_env::Rng as _;
use mainstay_lease::Renewal;
use mainstay_member::Input;
use mainstay_mvcc::MvccError;
use mainstay_proto::etcdserverpb as pb;
use mainstay_types::{Index, LeaseId};

use super::{NodeEnd, NodeEvent, RunningNode};
use crate::bug::Bug;
use crate::ctx::Ctx;
use crate::ops::{OpId, Operation, ReadError, Reply, Request};
use crate::plan::MS;

/// Request that waits for a read round.
#[derive(Debug)]
pub(crate) struct Reader {
    op: OpId,
    kind: ReadKind,
}

#[derive(Debug)]
enum ReadKind {
    Range(pb::RangeRequest),
    Renewal(i64),
}

impl RunningNode {
    pub(super) fn read_request(&mut self, ctx: &mut Ctx, request: Request) -> Result<(), NodeEnd> {
        let op = request.op;
        let wants = match request.operation {
            Operation::Range { request, serializable: true } => {
                let reader = Reader { op, kind: ReadKind::Range(request) };
                self.complete_read(ctx, reader);
                return Ok(());
            }
            Operation::Range { request, .. } => ReadKind::Range(request),
            Operation::KeepAlive(lease) => {
                if !self.leads() {
                    self.forward_renewal(ctx, op, lease, request.forwarded);
                    return Ok(());
                }
                ReadKind::Renewal(lease)
            }
            Operation::Propose(_) | Operation::Change(_) => unreachable!("not a read"),
        };
        let reader = Reader { op, kind: wants };
        if self.planted_read(ctx, &reader) {
            let commit = self.member.status().commit;
            self.unapplied_reads.entry(commit).or_default().push(reader);
            self.complete_reads(ctx);
            return Ok(());
        }
        self.read_ctx += 1;
        self.unconfirmed_reads.insert(self.read_ctx, vec![reader]);
        self.member.feed(Input::ReadIndex(self.read_ctx));
        self.schedule_turn(ctx)
    }

    /// Forwards a renewal to the leader, because only the leader counts leases down.
    fn forward_renewal(&self, ctx: &mut Ctx, op: OpId, lease: i64, forwarded: bool) {
        match self.member.status().leader {
            Some(leader) if !forwarded && !ctx.net.is_cut(self.id, leader) => {
                let what = Operation::KeepAlive(lease);
                let request =
                    NodeEvent::Request(Box::new(Request { op, operation: what, forwarded: true }));
                let delay = MS + ctx.rng.below(ctx.plan.delay);
                ctx.at_node(delay, leader, 0, request);
            }
            _ => ctx.reply(op, self.id, Reply::Refused),
        }
    }

    /// Returns whether a reintroduced bug regards this read as confirmed.
    fn planted_read(&self, ctx: &Ctx, reader: &Reader) -> bool {
        if !self.leads() {
            return false;
        }
        let status = self.member.status();
        match ctx.bug {
            Some(Bug::ReadWithoutRound) => matches!(reader.kind, ReadKind::Range(_)),
            Some(Bug::RenewByDeposed) => matches!(reader.kind, ReadKind::Renewal(_)),
            Some(Bug::ReadAfterPause) => self
                .confirmed
                .is_some_and(|at| self.ticks < at + u64::from(ctx.plan.election_ticks)),
            Some(Bug::ReadBeforeTermCommit) => {
                self.member.entry_term(status.commit) != Some(status.term)
            }
            _ => false,
        }
    }

    /// Handles a confirmed read round. Rounds are confirmed in order, so all earlier ones are
    /// confirmed, too.
    pub(super) fn read_ready(&mut self, ctx: &mut Ctx, round: u64, index: Index) {
        self.confirmed = self.leads().then_some(self.ticks);
        let later = self.unconfirmed_reads.split_off(&(round + 1));
        let index = if ctx.has(Bug::ReadUnapplied) { Index(0) } else { index };
        for (_, readers) in std::mem::replace(&mut self.unconfirmed_reads, later) {
            self.unapplied_reads.entry(index).or_default().extend(readers);
        }
        self.complete_reads(ctx);
    }

    pub(super) fn complete_reads(&mut self, ctx: &mut Ctx) {
        if self.unapplied_reads.is_empty() {
            return;
        }
        let later = self.unapplied_reads.split_off(&self.machine.applied().0.next());
        for (_, readers) in std::mem::replace(&mut self.unapplied_reads, later) {
            for reader in readers {
                self.complete_read(ctx, reader);
            }
        }
    }

    fn complete_read(&mut self, ctx: &mut Ctx, reader: Reader) {
        let reply = match reader.kind {
            ReadKind::Range(request) => match self.view.range(&request) {
                Ok(found) => Reply::Range(Ok(found)),
                Err(MvccError::Compacted) => Reply::Range(Err(ReadError::Compacted)),
                Err(MvccError::FutureRevision) => Reply::Range(Err(ReadError::Future)),
                Err(_) if self.may_be_damaged => Reply::Refused,
                Err(error) => panic!("a read fails on a healthy disk: {error}"),
            },
            ReadKind::Renewal(lease) => {
                let now = self.lease_clock(ctx);
                match self.timer.as_mut().map(|timer| timer.renew(now, LeaseId(lease))) {
                    Some(Renewal::Renewed(ttl)) => Reply::Alive(ttl),
                    Some(Renewal::Missing) => Reply::LeaseNotFound,
                    // The lease has expired and waits for its revocation, or this member does not
                    // count leases.
                    Some(Renewal::Expired | Renewal::ClearCheckpoint) | None => Reply::Refused,
                }
            }
        };
        ctx.reply(reader.op, self.id, reply);
    }
}
