//! Simulated clients: they send random requests, and record the replies for the checkers.

use bytes::Bytes;
use mainstay_env::Rng as _;
use mainstay_proto::{Message as _, etcdserverpb as pb, mvccpb};
use mainstay_types::MemberId;
use pb::compare::{CompareResult, CompareTarget, TargetUnion};
use pb::request_op::Request as Action;

use crate::checkers::linear::{Call, RegisterOperation, Verdict, check};
use crate::node::NodeEvent;
use crate::ops::{OpId, Operation, PendingOperation, Reply, Request};
use crate::plan::{MS, SECOND, Time};
use crate::schedule::Event;
use crate::world::World;

/// Timeout of a client (etcd, `ReqTimeout`: 5 s and two elections).
const REQUEST_TIMEOUT: Time = 7 * SECOND;
/// Number of keys that are only put, deleted and read individually.
const REGISTERS: u64 = 2;
/// Maximum steps of the search for a valid order of one register's operations.
const SEARCH_STEPS: usize = 20_000;

/// State that all clients share.
#[derive(Default)]
pub(crate) struct Clients {
    /// Member to which each client is connected.
    connected_to: Vec<MemberId>,
    leases: Vec<i64>,
    next_lease: i64,
    registers: Vec<Vec<Call>>,
}

impl World {
    pub(crate) fn start_clients(&mut self) {
        let ids: Vec<MemberId> = self.nodes.keys().copied().collect();
        self.clients.registers = vec![Vec::new(); REGISTERS as usize];
        for client in 0..self.ctx.plan.clients {
            self.clients.connected_to.push(ids[client % ids.len()]);
            let delay = 2 * SECOND + self.ctx.rng.below(self.ctx.plan.client_pause_max);
            self.ctx.schedule.after(delay, Event::Client(client));
        }
        for holder in 0..self.ctx.plan.lease_holders {
            self.ctx.schedule.after(2 * SECOND, Event::LeaseHolder(holder));
        }
    }

    /// Runs the next action of a client.
    pub(crate) fn run_client(&mut self, client: usize) {
        if self.faults_ended {
            return;
        }
        if self.ctx.rng.one_in(6) {
            self.clients.connected_to[client] = self.any_node();
        }
        let what = self.draw_operation();
        let node = self.clients.connected_to[client];
        self.send_request(node, Some(client), what);
    }

    pub(crate) fn any_node(&mut self) -> MemberId {
        let known: Vec<MemberId> = self
            .nodes
            .iter()
            .filter(|(id, _)| !self.removed_members.contains(id))
            .map(|(id, _)| *id)
            .collect();
        known[self.ctx.rng.below(known.len() as u64) as usize]
    }

    /// Sends a request.
    pub(crate) fn send_request(
        &mut self,
        node: MemberId,
        client: Option<usize>,
        what: Operation,
    ) -> OpId {
        let op = self.ctx.next_id();
        if let Operation::Propose(request) = &what
            && let Some(revoke) = &request.lease_revoke
        {
            self.ctx.checkers.leases.revocation_requested(revoke.id);
        }
        self.ctx.stats.count("operations");
        self.ctx.log(|| format!("op {op} at {node}: {what:?}"));
        let floor = self.ctx.checkers.acked;
        let invoked = self.ctx.now();
        self.ops.insert(
            op,
            PendingOperation {
                operation: what.clone(),
                node,
                client,
                invoked,
                revision_min: floor,
            },
        );
        let request = Request { op, operation: what, forwarded: false };
        let delay = self.ctx.rng.below(2 * MS);
        self.ctx.at_node(delay, node, 0, NodeEvent::Request(Box::new(request)));
        self.ctx.schedule.after(REQUEST_TIMEOUT, Event::Timeout(op));
        op
    }

    /// Sends up to 120 puts at once.
    pub(crate) fn send_puts(&mut self, node: MemberId) {
        for _ in 0..self.ctx.rng.below(120) {
            let put = self.draw_put(false);
            self.send_request(node, None, put);
        }
    }

    pub(crate) fn handle_reply(&mut self, id: OpId, from: MemberId, reply: &Reply) {
        if self.nodes.get(&from).is_some_and(|node| node.faults.may_be_damaged) {
            // Replies of a member whose db may be damaged are not checked.
            return;
        }
        let Some(op) = self.ops.remove(&id) else { return };
        self.ctx.log(|| format!("op {id} answered by {from}: {reply:?}"));
        self.ctx.checkers.check_reply(id, &op, from, reply, self.ctx.schedule.now());
        let kind = match reply {
            Reply::Refused => "operations refused",
            Reply::Applied(Err(_)) | Reply::Range(Err(_)) | Reply::LeaseNotFound => {
                "operations answered with an error"
            }
            Reply::Applied(Ok(_)) | Reply::Range(Ok(_)) | Reply::Alive(_) => "operations answered",
        };
        self.ctx.stats.count(kind);
        if matches!((&op.operation, reply), (Operation::Propose(_), Reply::Applied(Ok(_))))
            && let Some(leader) = self.leader()
        {
            self.ctx.maybe_kill(200, leader, "fault: killed after an answer");
        }
        if matches!(reply, Reply::Applied(_)) {
            self.auth_setup.applied(id);
        }
        if self.probe == Some(id) && matches!(reply, Reply::Applied(Ok(_))) {
            self.probed = true;
        }
        self.record(id, &op, Some(reply));
        self.schedule_next(&op, matches!(reply, Reply::Refused));
    }

    pub(crate) fn handle_timeout(&mut self, id: OpId) {
        let Some(op) = self.ops.remove(&id) else { return };
        self.ctx.log(|| format!("op {id}: no answer"));
        self.ctx.stats.count("operations unknown");
        self.record(id, &op, None);
        if let Some(client) = op.client {
            self.clients.connected_to[client] = self.any_node();
        }
        self.schedule_next(&op, true);
    }

    fn schedule_next(&mut self, op: &PendingOperation, failed: bool) {
        let Some(client) = op.client else { return };
        let longest = if failed { SECOND } else { self.ctx.plan.client_pause_max };
        let delay = self.ctx.jittered(longest);
        if failed {
            self.clients.connected_to[client] = self.any_node();
        }
        self.ctx.schedule.after(delay, Event::Client(client));
    }

    fn record(&mut self, id: OpId, op: &PendingOperation, reply: Option<&Reply>) {
        if let Operation::Propose(request) = &op.operation
            && let Some(grant) = &request.lease_grant
            && matches!(reply, Some(Reply::Applied(Ok(_))))
        {
            self.clients.leases.push(grant.id);
        }
        let Some((register, does)) = register_operation(id, op, reply) else { return };
        let answered = reply.map(|_| self.ctx.now());
        let asked = op.invoked;
        self.clients.registers[register].push(Call {
            invoked: asked,
            completed: answered,
            operation: does,
        });
    }

    /// Checks at the end that the operations on each register are linearizable.
    pub(crate) fn check_registers(&mut self) {
        for (register, calls) in std::mem::take(&mut self.clients.registers).into_iter().enumerate()
        {
            match check(calls, SEARCH_STEPS) {
                Verdict::Linearizable => self.ctx.stats.count("registers judged"),
                Verdict::StepLimit => self.ctx.stats.count("registers too tangled"),
                Verdict::Violation => panic!("register {register} is not linearizable"),
            }
        }
    }

    fn draw_operation(&mut self) -> Operation {
        if self.ctx.rng.one_in(4) {
            return self.draw_register_operation();
        }
        match self.ctx.rng.below(100) {
            0..28 => self.draw_put(false),
            28..36 => self.draw_put(true),
            36..46 => {
                let request = self.draw_delete();
                propose(pb::InternalRaftRequest {
                    delete_range: Some(request),
                    ..Default::default()
                })
            }
            46..62 => self.draw_txn(),
            62..76 => Operation::Range { request: self.draw_range(), serializable: false },
            76..83 => Operation::Range { request: self.draw_range(), serializable: true },
            83..86 => self.draw_compaction(),
            86..90 => self.draw_grant(),
            _ => self.draw_lease_operation(),
        }
    }

    fn key(&mut self) -> Bytes {
        let n = self.ctx.rng.below(self.ctx.plan.keys);
        Bytes::from(format!("k{n:02}"))
    }

    fn value(&mut self) -> Bytes {
        let n = self.ctx.rng.below(1 << 20);
        Bytes::from(format!("v{n}"))
    }

    fn put_request(&mut self, leased: bool) -> pb::PutRequest {
        let lease = if leased { self.lease() } else { 0 };
        let prev_kv = self.ctx.rng.one_in(3);
        pb::PutRequest {
            key: self.key(),
            value: self.value(),
            lease,
            prev_kv,
            ..Default::default()
        }
    }

    fn lease(&mut self) -> i64 {
        match self.clients.leases.len() {
            0 => 0,
            n => self.clients.leases[n - 1 - self.ctx.rng.below(n.min(4) as u64) as usize],
        }
    }

    pub(crate) fn draw_put(&mut self, leased: bool) -> Operation {
        let put = Some(self.put_request(leased));
        propose(pb::InternalRaftRequest { put, ..Default::default() })
    }

    fn draw_delete(&mut self) -> pb::DeleteRangeRequest {
        let key = self.key();
        let many = self.ctx.rng.one_in(4);
        let range_end = if many { Bytes::from_static(b"k10") } else { Bytes::new() };
        pb::DeleteRangeRequest { key, range_end, prev_kv: self.ctx.rng.one_in(2) }
    }

    fn draw_range(&mut self) -> pb::RangeRequest {
        let newest = self.ctx.checkers.acked;
        let (key, range_end) = match self.ctx.rng.below(3) {
            0 => (self.key(), Bytes::new()),
            1 => (self.key(), Bytes::from_static(b"\0")),
            _ => (Bytes::from_static(b"k"), Bytes::from_static(b"l")),
        };
        let limit = if self.ctx.rng.one_in(4) { 2 } else { 0 };
        let past = self.ctx.rng.one_in(8) && newest > 2;
        let revision = if past { newest - self.ctx.rng.below(newest as u64 / 2) as i64 } else { 0 };
        pb::RangeRequest { key, range_end, limit, revision, ..Default::default() }
    }

    fn draw_txn(&mut self) -> Operation {
        let key = self.key();
        let newest = self.ctx.checkers.acked;
        let (target, union) = match self.ctx.rng.below(3) {
            0 => (CompareTarget::Version, TargetUnion::Version(self.ctx.rng.below(3) as i64)),
            1 => (CompareTarget::Mod, TargetUnion::ModRevision(newest - 5)),
            _ => (CompareTarget::Create, TargetUnion::CreateRevision(0)),
        };
        let results = [CompareResult::Equal, CompareResult::Greater, CompareResult::NotEqual];
        let compare = pb::Compare {
            result: results[self.ctx.rng.below(3) as usize] as i32,
            target: target as i32,
            key,
            target_union: Some(union),
            ..Default::default()
        };
        let success = self.draw_branch();
        let failure = self.draw_branch();
        let txn = Some(pb::TxnRequest { compare: vec![compare], success, failure });
        propose(pb::InternalRaftRequest { txn, ..Default::default() })
    }

    /// A transaction may change each key only once.
    fn draw_branch(&mut self) -> Vec<pb::RequestOp> {
        let first = self.ctx.rng.below(self.ctx.plan.keys);
        let mut actions = Vec::new();
        for n in 0..self.ctx.rng.below(3) {
            let key = Bytes::from(format!("k{:02}", (first + n) % self.ctx.plan.keys));
            if actions.len() as u64 >= self.ctx.plan.keys {
                break;
            }
            actions.push(match self.ctx.rng.below(3) {
                0 => {
                    Action::RequestDeleteRange(pb::DeleteRangeRequest { key, ..Default::default() })
                }
                _ => Action::RequestPut(pb::PutRequest { key, ..self.put_request(n == 1) }),
            });
        }
        if self.ctx.rng.one_in(2) {
            actions.push(Action::RequestRange(pb::RangeRequest {
                key: self.key(),
                ..Default::default()
            }));
        }
        actions.into_iter().map(|action| pb::RequestOp { request: Some(action) }).collect()
    }

    fn draw_compaction(&mut self) -> Operation {
        let newest = self.ctx.checkers.acked.max(2);
        let revision = newest - self.ctx.rng.below(newest as u64 / 3 + 1) as i64;
        let compaction = Some(pb::CompactionRequest { revision, physical: false });
        propose(pb::InternalRaftRequest { compaction, ..Default::default() })
    }

    pub(crate) fn draw_grant(&mut self) -> Operation {
        // The model does not know that a revocation from before authentication would be refused.
        if !self.continue_auth_setup() {
            return self.draw_put(false);
        }
        self.clients.next_lease += 1;
        let ttl = 2 + self.ctx.rng.below(self.ctx.plan.lease_ttl_max - 1) as i64;
        let lease_grant = Some(pb::LeaseGrantRequest { id: self.clients.next_lease, ttl });
        propose(pb::InternalRaftRequest { lease_grant, ..Default::default() })
    }

    fn draw_lease_operation(&mut self) -> Operation {
        match self.lease() {
            0 => self.draw_grant(),
            id if self.ctx.rng.one_in(10) => {
                let lease_revoke = Some(pb::LeaseRevokeRequest { id });
                propose(pb::InternalRaftRequest { lease_revoke, ..Default::default() })
            }
            id => Operation::KeepAlive(id),
        }
    }

    fn draw_register_operation(&mut self) -> Operation {
        let key = Bytes::from(format!("r{}", self.ctx.rng.below(REGISTERS)));
        match self.ctx.rng.below(8) {
            0..3 => propose(pb::InternalRaftRequest {
                // `ask` replaces the value by the id of the operation.
                put: Some(pb::PutRequest { key, value: self.next_value(), ..Default::default() }),
                ..Default::default()
            }),
            3 => propose(pb::InternalRaftRequest {
                delete_range: Some(pb::DeleteRangeRequest { key, ..Default::default() }),
                ..Default::default()
            }),
            _ => {
                let request = pb::RangeRequest { key, ..Default::default() };
                Operation::Range { request, serializable: false }
            }
        }
    }

    fn next_value(&mut self) -> Bytes {
        Bytes::from(self.ctx.next_id().to_string())
    }
}

/// Returns a proposal for the log.
pub(crate) fn propose(request: pb::InternalRaftRequest) -> Operation {
    Operation::Propose(Box::new(request))
}

fn register_of(key: &[u8]) -> Option<usize> {
    let digits = std::str::from_utf8(key.strip_prefix(b"r")?).ok()?;
    digits.parse().ok()
}

fn number(value: &[u8]) -> u64 {
    std::str::from_utf8(value).ok().and_then(|text| text.parse().ok()).expect("a register's value")
}

/// Returns the effect of an operation on a register. A refused operation had none.
fn register_operation(
    _id: OpId,
    op: &PendingOperation,
    reply: Option<&Reply>,
) -> Option<(usize, RegisterOperation)> {
    if matches!(reply, Some(Reply::Refused | Reply::Applied(Err(_)))) {
        return None;
    }
    match &op.operation {
        Operation::Propose(request) => match (&request.put, &request.delete_range) {
            (Some(put), _) => {
                Some((register_of(&put.key)?, RegisterOperation::Put(number(&put.value))))
            }
            (_, Some(delete)) => Some((register_of(&delete.key)?, RegisterOperation::Delete)),
            _ => None,
        },
        Operation::Range { request, .. } => {
            let register = register_of(&request.key)?;
            let Some(Reply::Range(Ok(found))) = reply else { return None };
            let kv = found.kvs.first().map(|raw| mvccpb::KeyValue::decode(raw.clone()));
            let value = kv.map(|kv| number(&kv.expect("a stored pair").value));
            Some((register, RegisterOperation::Get(value)))
        }
        Operation::Change(_) | Operation::KeepAlive(_) => None,
    }
}
