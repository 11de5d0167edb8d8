//! Simulated clients, which send random requests and pass the replies to the checkers.

use bytes::Bytes;
use mainstay_env::Rng as _;
use mainstay_proto::{Message as _, etcdserverpb as pb, mvccpb};
use mainstay_types::MemberId;
use pb::compare::{CompareResult, CompareTarget, TargetUnion};
use pb::request_op::Request as TxnOp;

use crate::checkers::linearizability::{
    LinearizabilityVerdict, RegisterCall, RegisterOperation, check_linearizable,
};
use crate::lease_events::LeaseEvent;
use crate::node::NodeEvent;
use crate::ops::{ClientReply, ClientRequest, OpId, Operation, PendingOperation};
use crate::plan::{MS, SECOND, Time};
use crate::schedule::{ANY_INCARNATION, Event};
use crate::world::World;

/// Timeout of a client request. Matches etcd's `ReqTimeout`: 5 s plus two election timeouts.
const REQUEST_TIMEOUT: Time = 7 * SECOND;
/// Number of keys that serve as registers for the linearizability checker.
const REGISTER_COUNT: u64 = 2;
/// Step limit of the linearizability search for one register.
const SEARCH_STEPS_MAX: usize = 20_000;

/// State that all clients share.
#[derive(Default)]
pub(crate) struct Clients {
    /// Member to which each client is connected.
    connected_to: Vec<MemberId>,
    /// IDs of all leases that were granted, oldest first.
    leases: Vec<i64>,
    last_lease_id: i64,
    register_histories: Vec<Vec<RegisterCall>>,
}

impl World {
    pub(crate) fn start_clients(&mut self) {
        let ids: Vec<MemberId> = self.nodes.keys().copied().collect();
        self.clients.register_histories = vec![Vec::new(); REGISTER_COUNT as usize];

        for client in 0..self.ctx.plan.client_count {
            self.clients.connected_to.push(ids[client % ids.len()]);
            let delay = 2 * SECOND + self.ctx.rng.below(self.ctx.plan.client_pause_max);
            self.ctx.schedule.push_after(delay, Event::Client(client));
        }

        for holder in 0..self.ctx.plan.lease_holder_count {
            self.ctx.schedule.push_after(2 * SECOND, Event::LeaseHolder(holder));
        }
        if self.ctx.plan.has_lease_scenarios {
            self.ctx.schedule.push_after(2 * SECOND, Event::Lease(LeaseEvent::Grant));
        }
    }

    /// Sends a client's next request, occasionally switching to another member first.
    pub(crate) fn run_client(&mut self, client: usize) {
        if self.is_recovering {
            return;
        }

        if self.ctx.rng.one_in(6) {
            self.clients.connected_to[client] = self.pick_random_node();
        }
        let operation = self.random_operation();
        let node = self.clients.connected_to[client];
        self.send_request(node, Some(client), operation);
    }

    /// Returns a random node whose member has not been removed.
    pub(crate) fn pick_random_node(&mut self) -> MemberId {
        let candidates: Vec<MemberId> = self
            .nodes
            .iter()
            .filter(|(id, _)| !self.removed_members.contains(id))
            .map(|(id, _)| *id)
            .collect();
        candidates[self.ctx.rng.below(candidates.len() as u64) as usize]
    }

    /// Sends a request to `node` and starts its timeout. If `client` is set, that client sends its
    /// next request after this one completes.
    pub(crate) fn send_request(
        &mut self,
        node: MemberId,
        client: Option<usize>,
        operation: Operation,
    ) -> OpId {
        let op = self.ctx.next_id();
        if let Operation::Propose(request) = &operation
            && let Some(revoke) = &request.lease_revoke
        {
            self.ctx.checkers.leases.record_revoke_request(revoke.id);
        }
        self.ctx.stats.increment("operations");
        self.ctx.log(|| format!("op {op} at {node}: {operation:?}"));

        let revision_min = self.ctx.checkers.max_seen_revision;
        let invoked_at = self.ctx.now();
        self.ops.insert(
            op,
            PendingOperation {
                operation: operation.clone(),
                node,
                client,
                invoked_at,
                revision_min,
            },
        );

        let request = ClientRequest { op, operation, is_forwarded: false };
        let delay = self.ctx.rng.below(2 * MS);
        self.ctx.schedule_on_node(
            delay,
            node,
            ANY_INCARNATION,
            NodeEvent::Request(Box::new(request)),
        );
        self.ctx.schedule.push_after(REQUEST_TIMEOUT, Event::Timeout(op));
        op
    }

    /// Sends a burst of up to 120 concurrent puts.
    pub(crate) fn send_put_burst(&mut self, node: MemberId) {
        for _ in 0..self.ctx.rng.below(120) {
            let put = self.random_put(false);
            self.send_request(node, None, put);
        }
    }

    pub(crate) fn handle_reply(&mut self, id: OpId, from: MemberId, reply: &ClientReply) {
        if self.nodes.get(&from).is_some_and(|node| node.faults.may_be_damaged) {
            // Replies of a member whose database may be damaged are not checked.
            return;
        }

        let Some(op) = self.ops.remove(&id) else { return };
        self.ctx.log(|| format!("op {id} answered by {from}: {reply:?}"));
        self.ctx.checkers.check_reply(id, &op, from, reply, self.ctx.schedule.now());

        let counter_name = match reply {
            ClientReply::Refused => "operations refused",
            ClientReply::Applied(Err(_))
            | ClientReply::Range(Err(_))
            | ClientReply::LeaseNotFound => "operations answered with an error",
            ClientReply::Applied(Ok(_))
            | ClientReply::Range(Ok(_))
            | ClientReply::LeaseRenewed(_) => "operations answered",
        };
        self.ctx.stats.increment(counter_name);

        if matches!((&op.operation, reply), (Operation::Propose(_), ClientReply::Applied(Ok(_))))
            && let Some(leader) = self.leader()
        {
            self.ctx.maybe_kill(200, leader, "fault: killed after an answer");
        }
        if matches!(reply, ClientReply::Applied(_)) {
            self.auth_setup.record_applied(id);
        }
        if self.probe == Some(id) && matches!(reply, ClientReply::Applied(Ok(_))) {
            self.has_probe_succeeded = true;
        }

        self.record_completion(&op, Some(reply));
        self.schedule_next_request(&op, matches!(reply, ClientReply::Refused));
    }

    pub(crate) fn handle_timeout(&mut self, id: OpId) {
        let Some(op) = self.ops.remove(&id) else { return };
        self.ctx.log(|| format!("op {id}: no answer"));
        self.ctx.stats.increment("operations unknown");
        self.record_completion(&op, None);

        if let Some(client) = op.client {
            self.clients.connected_to[client] = self.pick_random_node();
        }
        self.schedule_next_request(&op, true);
    }

    fn schedule_next_request(&mut self, op: &PendingOperation, has_failed: bool) {
        let Some(client) = op.client else { return };
        let max_delay = if has_failed { SECOND } else { self.ctx.plan.client_pause_max };
        let delay = self.ctx.random_delay(max_delay);
        if has_failed {
            self.clients.connected_to[client] = self.pick_random_node();
        }
        self.ctx.schedule.push_after(delay, Event::Client(client));
    }

    /// Records a granted lease or a call on a register. `reply` is `None` after a timeout.
    fn record_completion(&mut self, op: &PendingOperation, reply: Option<&ClientReply>) {
        if let Operation::Propose(request) = &op.operation
            && let Some(grant) = &request.lease_grant
            && matches!(reply, Some(ClientReply::Applied(Ok(_))))
        {
            self.clients.leases.push(grant.id);
            if self.ctx.plan.has_lease_scenarios {
                self.start_holding_lease(grant.id);
            }
        }

        let Some((register, operation)) = register_operation(op, reply) else { return };
        let completed_at = reply.map(|_| self.ctx.now());
        let call = RegisterCall { invoked_at: op.invoked_at, completed_at, operation };
        self.clients.register_histories[register].push(call);
    }

    /// Checks that each register's history is linearizable. Called at the end of the run.
    pub(crate) fn check_registers_linearizable(&mut self) {
        let histories = std::mem::take(&mut self.clients.register_histories);
        for (register, calls) in histories.into_iter().enumerate() {
            match check_linearizable(calls, SEARCH_STEPS_MAX) {
                LinearizabilityVerdict::Linearizable => {
                    self.ctx.stats.increment("registers judged")
                }
                LinearizabilityVerdict::StepLimit => {
                    self.ctx.stats.increment("registers too tangled")
                }
                LinearizabilityVerdict::Violation => {
                    panic!("register {register} is not linearizable")
                }
            }
        }
    }

    fn random_operation(&mut self) -> Operation {
        if self.ctx.rng.one_in(4) {
            return self.random_register_operation();
        }
        match self.ctx.rng.below(100) {
            0..28 => self.random_put(false),
            28..36 => self.random_put(true),
            36..46 => {
                let request = self.random_delete_request();
                propose(pb::InternalRaftRequest {
                    delete_range: Some(request),
                    ..Default::default()
                })
            }
            46..62 => self.random_txn(),
            62..76 => {
                Operation::Range { request: self.random_range_request(), serializable: false }
            }
            76..83 => Operation::Range { request: self.random_range_request(), serializable: true },
            83..86 => self.random_compaction(),
            86..90 => self.random_lease_grant(),
            _ => self.random_lease_operation(),
        }
    }

    fn random_key(&mut self) -> Bytes {
        let suffix = self.ctx.rng.below(self.ctx.plan.key_count);
        Bytes::from(format!("k{suffix:02}"))
    }

    fn random_value(&mut self) -> Bytes {
        let suffix = self.ctx.rng.below(1 << 20);
        Bytes::from(format!("v{suffix}"))
    }

    fn random_put_request(&mut self, has_lease: bool) -> pb::PutRequest {
        let lease = if has_lease { self.pick_recent_lease() } else { 0 };
        let prev_kv = self.ctx.rng.one_in(3);
        pb::PutRequest {
            key: self.random_key(),
            value: self.random_value(),
            lease,
            prev_kv,
            ..Default::default()
        }
    }

    /// Returns one of the four most recently granted leases, or 0 if there is none.
    fn pick_recent_lease(&mut self) -> i64 {
        match self.clients.leases.len() {
            0 => 0,
            count => {
                let offset_from_newest = self.ctx.rng.below(count.min(4) as u64) as usize;
                self.clients.leases[count - 1 - offset_from_newest]
            }
        }
    }

    pub(crate) fn random_put(&mut self, has_lease: bool) -> Operation {
        let put = Some(self.random_put_request(has_lease));
        propose(pb::InternalRaftRequest { put, ..Default::default() })
    }

    fn random_delete_request(&mut self) -> pb::DeleteRangeRequest {
        let key = self.random_key();
        let is_range = self.ctx.rng.one_in(4);
        let range_end = if is_range { Bytes::from_static(b"k10") } else { Bytes::new() };
        pb::DeleteRangeRequest { key, range_end, prev_kv: self.ctx.rng.one_in(2) }
    }

    fn random_range_request(&mut self) -> pb::RangeRequest {
        let newest_revision = self.ctx.checkers.max_seen_revision;
        let (key, range_end) = match self.ctx.rng.below(3) {
            0 => (self.random_key(), Bytes::new()),
            1 => (self.random_key(), Bytes::from_static(b"\0")),
            _ => (Bytes::from_static(b"k"), Bytes::from_static(b"l")),
        };

        let limit = if self.ctx.rng.one_in(4) { 2 } else { 0 };
        let is_historical = self.ctx.rng.one_in(8) && newest_revision > 2;
        let revision = if is_historical {
            newest_revision - self.ctx.rng.below(newest_revision as u64 / 2) as i64
        } else {
            0
        };
        pb::RangeRequest { key, range_end, limit, revision, ..Default::default() }
    }

    fn random_txn(&mut self) -> Operation {
        let key = self.random_key();
        let newest_revision = self.ctx.checkers.max_seen_revision;
        let (target, operand) = match self.ctx.rng.below(3) {
            0 => (CompareTarget::Version, TargetUnion::Version(self.ctx.rng.below(3) as i64)),
            1 => (CompareTarget::Mod, TargetUnion::ModRevision(newest_revision - 5)),
            _ => (CompareTarget::Create, TargetUnion::CreateRevision(0)),
        };

        let operators = [CompareResult::Equal, CompareResult::Greater, CompareResult::NotEqual];
        let compare = pb::Compare {
            result: operators[self.ctx.rng.below(3) as usize] as i32,
            target: target as i32,
            key,
            target_union: Some(operand),
            ..Default::default()
        };

        let success = self.random_txn_branch();
        let failure = self.random_txn_branch();
        let txn = Some(pb::TxnRequest { compare: vec![compare], success, failure });
        propose(pb::InternalRaftRequest { txn, ..Default::default() })
    }

    /// Generates random operations for one branch of a transaction. They write distinct keys,
    /// because a transaction may change each key only once.
    fn random_txn_branch(&mut self) -> Vec<pb::RequestOp> {
        let first_key_index = self.ctx.rng.below(self.ctx.plan.key_count);
        let mut txn_ops = Vec::new();
        for i in 0..self.ctx.rng.below(3) {
            let key =
                Bytes::from(format!("k{:02}", (first_key_index + i) % self.ctx.plan.key_count));
            if txn_ops.len() as u64 >= self.ctx.plan.key_count {
                break;
            }
            txn_ops.push(match self.ctx.rng.below(3) {
                0 => {
                    TxnOp::RequestDeleteRange(pb::DeleteRangeRequest { key, ..Default::default() })
                }
                _ => TxnOp::RequestPut(pb::PutRequest { key, ..self.random_put_request(i == 1) }),
            });
        }

        if self.ctx.rng.one_in(2) {
            txn_ops.push(TxnOp::RequestRange(pb::RangeRequest {
                key: self.random_key(),
                ..Default::default()
            }));
        }
        txn_ops.into_iter().map(|txn_op| pb::RequestOp { request: Some(txn_op) }).collect()
    }

    fn random_compaction(&mut self) -> Operation {
        let newest_revision = self.ctx.checkers.max_seen_revision.max(2);
        let revision = newest_revision - self.ctx.rng.below(newest_revision as u64 / 3 + 1) as i64;
        let compaction = Some(pb::CompactionRequest { revision, physical: false });
        propose(pb::InternalRaftRequest { compaction, ..Default::default() })
    }

    pub(crate) fn random_lease_grant(&mut self) -> Operation {
        // Grant no leases until auth is set up. A revocation proposed before auth is enabled
        // would be rejected afterwards, which the model does not predict.
        if !self.continue_auth_setup() {
            return self.random_put(false);
        }

        self.clients.last_lease_id += 1;
        let ttl = 2 + self.ctx.rng.below(self.ctx.plan.lease_ttl_max - 1) as i64;
        let lease_grant = Some(pb::LeaseGrantRequest { id: self.clients.last_lease_id, ttl });
        propose(pb::InternalRaftRequest { lease_grant, ..Default::default() })
    }

    fn random_lease_operation(&mut self) -> Operation {
        match self.pick_recent_lease() {
            0 => self.random_lease_grant(),
            id if self.ctx.rng.one_in(10) => {
                let lease_revoke = Some(pb::LeaseRevokeRequest { id });
                propose(pb::InternalRaftRequest { lease_revoke, ..Default::default() })
            }
            id => Operation::KeepAlive(id),
        }
    }

    fn random_register_operation(&mut self) -> Operation {
        let key = Bytes::from(format!("r{}", self.ctx.rng.below(REGISTER_COUNT)));
        match self.ctx.rng.below(8) {
            0..3 => propose(pb::InternalRaftRequest {
                // Unique values let the checker tell which put a read has observed.
                put: Some(pb::PutRequest {
                    key,
                    value: self.next_unique_value(),
                    ..Default::default()
                }),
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

    fn next_unique_value(&mut self) -> Bytes {
        Bytes::from(self.ctx.next_id().to_string())
    }
}

/// Wraps a request in an operation that proposes it to Raft.
pub(crate) fn propose(request: pb::InternalRaftRequest) -> Operation {
    Operation::Propose(Box::new(request))
}

fn parse_register_index(key: &[u8]) -> Option<usize> {
    let digits = std::str::from_utf8(key.strip_prefix(b"r")?).ok()?;
    digits.parse().ok()
}

fn parse_register_value(value: &[u8]) -> u64 {
    std::str::from_utf8(value)
        .ok()
        .and_then(|text| text.parse().ok())
        .expect("register values are numbers")
}

/// Returns the register that an operation accessed and what it did there. Returns `None` if the
/// operation was rejected or did not access a register.
fn register_operation(
    op: &PendingOperation,
    reply: Option<&ClientReply>,
) -> Option<(usize, RegisterOperation)> {
    if matches!(reply, Some(ClientReply::Refused | ClientReply::Applied(Err(_)))) {
        return None;
    }

    match &op.operation {
        Operation::Propose(request) => match (&request.put, &request.delete_range) {
            (Some(put), _) => Some((
                parse_register_index(&put.key)?,
                RegisterOperation::Put(parse_register_value(&put.value)),
            )),
            (_, Some(delete)) => {
                Some((parse_register_index(&delete.key)?, RegisterOperation::Delete))
            }
            _ => None,
        },
        Operation::Range { request, .. } => {
            let register = parse_register_index(&request.key)?;
            let Some(ClientReply::Range(Ok(range_reply))) = reply else { return None };
            let kv = range_reply.kvs.first().map(|bytes| mvccpb::KeyValue::decode(bytes.clone()));
            let value = kv.map(|kv| {
                parse_register_value(&kv.expect("stored key-values are well-formed").value)
            });
            Some((register, RegisterOperation::Get(value)))
        }
        Operation::ChangeMembership(_) | Operation::KeepAlive(_) => None,
    }
}
