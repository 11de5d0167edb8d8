//! Known differences between Mainstay and upstream etcd, and why each is accepted.
//!
//! Any difference that is not listed here is a bug.
//!
//! Throughout this file, `left` is part of Mainstay's reply and `right` is its upstream
//! counterpart.

use mainstay_proto::{etcdserverpb as pb, mvccpb};
use pb::request_op::Request;
use pb::response_op::Response;

use super::connection::SHORT_LEASE_EXPIRED;
use super::op::DifferentialOp;
use super::reply::{OpOutcome, OpReply};

/// A difference between the two implementations that the comparison accepts.
#[derive(Clone, Copy)]
pub struct KnownDifference {
    /// Short identifier, used in the statistics and in comments.
    pub name: &'static str,
    /// Reason why the difference is accepted.
    pub reason: &'static str,
    handling: DifferenceHandling,
}

/// How a known difference is kept from failing the comparison.
#[derive(Clone, Copy)]
enum DifferenceHandling {
    /// Rewrites both outcomes so that they are equal wherever they are allowed to differ.
    Normalize(fn(&DifferentialOp, &mut OpOutcome, &mut OpOutcome)),
    /// The generator or the client avoids the difference, so the comparison never sees it.
    AvoidedByClient,
}

/// All known differences, in the order in which they are normalized.
pub const KNOWN_DIFFERENCES: &[KnownDifference] = &[
    KnownDifference {
        name: "identity",
        reason: "header.cluster_id and member_id, and the IDs and ports in a member list, are \
                 derived from the URLs; the IDs only have to be nonzero on both sides",
        handling: DifferenceHandling::Normalize(normalize_ids_and_ports),
    },
    KnownDifference {
        name: "raft-term",
        reason: "the number of elections at startup depends on timing; both terms must be nonzero",
        handling: DifferenceHandling::Normalize(normalize_raft_term),
    },
    KnownDifference {
        name: "remaining-ttl",
        reason: "a lease's remaining TTL depends on timing; the two values must be within 120 \
                 seconds, and Mainstay's must not exceed the granted TTL",
        handling: DifferenceHandling::Normalize(normalize_remaining_ttl),
    },
    KnownDifference {
        name: "order-of-lease-keys",
        reason: "LeaseTimeToLive lists keys in the order of a Go map",
        handling: DifferenceHandling::Normalize(sort_lease_keys),
    },
    KnownDifference {
        name: "order-of-leases",
        reason: "LeaseLeases sorts by expiry time, so the order of leases that expire at nearly \
                 the same time depends on timing",
        handling: DifferenceHandling::Normalize(sort_leases),
    },
    KnownDifference {
        name: "chosen-lease-id",
        reason: "a server-assigned lease ID contains the member ID and the time; both must be set",
        handling: DifferenceHandling::Normalize(normalize_assigned_lease_id),
    },
    KnownDifference {
        name: "brief-lease",
        reason: "a two-second lease may expire before it is revoked if the machine is slow",
        handling: DifferenceHandling::Normalize(normalize_expired_short_lease),
    },
    KnownDifference {
        name: "keys-only-lease",
        reason: "upstream omits the lease from a keys-only range unless it sorts by value, which \
                 is a bug of 3.7 (semantics 2.8)",
        handling: DifferenceHandling::Normalize(normalize_keys_only_lease),
    },
    KnownDifference {
        name: "ties",
        reason: "Go's sort is not stable above twelve elements: the order among equal versions or \
                 values, and which of them a limit cuts off, is not specified",
        handling: DifferenceHandling::Normalize(normalize_sort_ties),
    },
    KnownDifference {
        name: "sorted-range-stream",
        reason: "given a sort target without an order, upstream's RangeStream skips and repeats \
                 keys after the first chunk, also in its count; Mainstay counts correctly, and \
                 fails if it needs a second chunk (semantics 2.14)",
        handling: DifferenceHandling::Normalize(normalize_sorted_range_stream),
    },
    KnownDifference {
        name: "range-chunks",
        reason: "Mainstay's RangeStream chunks grow faster (semantics 2.15), so the client merges \
                 them",
        handling: DifferenceHandling::AvoidedByClient,
    },
    KnownDifference {
        name: "hash-while-compacting",
        reason: "if no key exists at the revision, etcd's HashKV includes every row that the \
                 background compaction has not deleted yet, so the client waits for each \
                 compaction to finish",
        handling: DifferenceHandling::AvoidedByClient,
    },
    KnownDifference {
        name: "event-batches",
        reason: "the number of revisions per watch response, and its header revision, depend \
                 on when the sync loop ran; each response is validated on its own instead",
        handling: DifferenceHandling::AvoidedByClient,
    },
    KnownDifference {
        name: "progress-answers",
        reason: "a progress request is ignored while a watcher lags, so the number of retries \
                 depends on timing; it is also ignored while a watcher's start revision is in the \
                 future, so streams with such watchers get no progress requests",
        handling: DifferenceHandling::AvoidedByClient,
    },
];

impl std::fmt::Debug for KnownDifference {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str(self.name)
    }
}

/// Removes the known differences from both outcomes, one after another, until they are equal.
///
/// Returns the name of the last one removed, or `None` if the outcomes still differ.
pub(crate) fn normalize_until_equal(
    op: &DifferentialOp,
    mainstay: &mut OpOutcome,
    upstream: &mut OpOutcome,
) -> Option<&'static str> {
    for known_difference in KNOWN_DIFFERENCES {
        if let DifferenceHandling::Normalize(normalize) = known_difference.handling {
            normalize(op, mainstay, upstream);
            if mainstay == upstream {
                return Some(known_difference.name);
            }
        }
    }
    None
}

fn zip_replies<'a>(
    mainstay: &'a mut OpOutcome,
    upstream: &'a mut OpOutcome,
) -> Vec<(&'a mut OpReply, &'a mut OpReply)> {
    mainstay
        .reply
        .individual_replies_mut()
        .into_iter()
        .zip(upstream.reply.individual_replies_mut())
        .collect()
}

fn clear_if_both_set<T: PartialEq + Default>(left: &mut T, right: &mut T) {
    if *left != T::default() && *right != T::default() {
        *left = T::default();
        *right = T::default();
    }
}

fn normalize_ids_and_ports(_: &DifferentialOp, mainstay: &mut OpOutcome, upstream: &mut OpOutcome) {
    for (left, right) in zip_replies(mainstay, upstream) {
        if let (Some(left), Some(right)) = (left.header_mut(), right.header_mut()) {
            clear_if_both_set(&mut left.cluster_id, &mut right.cluster_id);
            clear_if_both_set(&mut left.member_id, &mut right.member_id);
        }

        if let (OpReply::Members(left), OpReply::Members(right)) = (left, right) {
            for (left, right) in left.members.iter_mut().zip(&mut right.members) {
                clear_if_both_set(&mut left.id, &mut right.id);
            }
            for member in left.members.iter_mut().chain(&mut right.members) {
                for url in member.peer_ur_ls.iter_mut().chain(&mut member.client_ur_ls) {
                    // Strip the port.
                    *url = url.trim_end_matches(|c: char| c.is_ascii_digit()).to_owned();
                }
            }
        }
    }
}

fn normalize_raft_term(_: &DifferentialOp, mainstay: &mut OpOutcome, upstream: &mut OpOutcome) {
    for (left, right) in zip_replies(mainstay, upstream) {
        if let (Some(left), Some(right)) = (left.header_mut(), right.header_mut()) {
            clear_if_both_set(&mut left.raft_term, &mut right.raft_term);
        }
    }
}

fn normalize_remaining_ttl(_: &DifferentialOp, mainstay: &mut OpOutcome, upstream: &mut OpOutcome) {
    for (left, right) in zip_replies(mainstay, upstream) {
        if let (OpReply::TimeToLive(left), OpReply::TimeToLive(right)) = (left, right) {
            let both_are_alive =
                left.ttl >= 0 && right.ttl >= 0 && left.granted_ttl == right.granted_ttl;
            if both_are_alive && left.ttl.abs_diff(right.ttl) <= 120 && left.ttl <= left.granted_ttl
            {
                right.ttl = left.ttl;
            }
        }
    }
}

fn sort_lease_keys(_: &DifferentialOp, mainstay: &mut OpOutcome, upstream: &mut OpOutcome) {
    for (left, right) in zip_replies(mainstay, upstream) {
        if let (OpReply::TimeToLive(left), OpReply::TimeToLive(right)) = (left, right) {
            left.keys.sort();
            right.keys.sort();
        }
    }
}

fn sort_leases(_: &DifferentialOp, mainstay: &mut OpOutcome, upstream: &mut OpOutcome) {
    if let (OpReply::Leases(left), OpReply::Leases(right)) =
        (&mut mainstay.reply, &mut upstream.reply)
    {
        left.leases.sort_by_key(|lease| lease.id);
        right.leases.sort_by_key(|lease| lease.id);
    }
}

fn normalize_assigned_lease_id(
    op: &DifferentialOp,
    mainstay: &mut OpOutcome,
    upstream: &mut OpOutcome,
) {
    if !matches!(op, DifferentialOp::ShortLease(request) if request.id == 0) {
        return;
    }

    for (left, right) in zip_replies(mainstay, upstream) {
        match (left, right) {
            (OpReply::Grant(left), OpReply::Grant(right)) if left.id > 0 && right.id > 0 => {
                clear_if_both_set(&mut left.id, &mut right.id);
            }
            (OpReply::TimeToLive(left), OpReply::TimeToLive(right)) => {
                clear_if_both_set(&mut left.id, &mut right.id);
            }
            _ => {}
        }
    }
}

fn normalize_expired_short_lease(
    op: &DifferentialOp,
    mainstay: &mut OpOutcome,
    upstream: &mut OpOutcome,
) {
    if !matches!(op, DifferentialOp::ShortLease(_)) {
        return;
    }

    if let (OpReply::Multiple(left), OpReply::Multiple(right)) =
        (&mut mainstay.reply, &mut upstream.reply)
    {
        let expiry_marker = OpReply::Missing(SHORT_LEASE_EXPIRED.to_owned());
        if left.last() == Some(&expiry_marker) || right.last() == Some(&expiry_marker) {
            left.truncate(1);
            right.truncate(1);
        }
    }
}

/// Calls `normalize` with every range request in `op` and the two responses to it.
fn visit_ranges(
    op: &DifferentialOp,
    mainstay: &mut OpOutcome,
    upstream: &mut OpOutcome,
    normalize: fn(&pb::RangeRequest, &mut pb::RangeResponse, &mut pb::RangeResponse),
) {
    match (op, &mut mainstay.reply, &mut upstream.reply) {
        (
            DifferentialOp::Range(request) | DifferentialOp::RangeStream(request),
            OpReply::Range(left),
            OpReply::Range(right),
        ) => {
            normalize(request, left, right);
        }
        (DifferentialOp::Txn(request), OpReply::Txn(left), OpReply::Txn(right)) => {
            visit_txn_ranges(request, left, right, normalize);
        }
        _ => {}
    }
}

fn visit_txn_ranges(
    request: &pb::TxnRequest,
    mainstay: &mut pb::TxnResponse,
    upstream: &mut pb::TxnResponse,
    normalize: fn(&pb::RangeRequest, &mut pb::RangeResponse, &mut pb::RangeResponse),
) {
    if mainstay.succeeded != upstream.succeeded {
        return;
    }

    let branch = if mainstay.succeeded { &request.success } else { &request.failure };
    for ((op, left), right) in
        branch.iter().zip(&mut mainstay.responses).zip(&mut upstream.responses)
    {
        match (&op.request, &mut left.response, &mut right.response) {
            (
                Some(Request::RequestRange(request)),
                Some(Response::ResponseRange(left)),
                Some(Response::ResponseRange(right)),
            ) => normalize(request, left, right),
            (
                Some(Request::RequestTxn(request)),
                Some(Response::ResponseTxn(left)),
                Some(Response::ResponseTxn(right)),
            ) => visit_txn_ranges(request, left, right, normalize),
            _ => {}
        }
    }
}

fn normalize_keys_only_lease(
    op: &DifferentialOp,
    mainstay: &mut OpOutcome,
    upstream: &mut OpOutcome,
) {
    visit_ranges(op, mainstay, upstream, |request, left, right| {
        let value_target = pb::range_request::SortTarget::Value as i32;
        if request.keys_only && request.sort_target != value_target {
            for (left, right) in left.kvs.iter_mut().zip(&right.kvs) {
                if right.lease == 0 {
                    left.lease = 0;
                }
            }
        }
    });
}

fn normalize_sort_ties(op: &DifferentialOp, mainstay: &mut OpOutcome, upstream: &mut OpOutcome) {
    visit_ranges(op, mainstay, upstream, |request, left, right| {
        if request.sort_target == 0 || left.count <= 12 || left.kvs.len() != right.kvs.len() {
            return;
        }
        for response in [left, right] {
            canonicalize_tied_keys(request, response);
        }
    });
}

/// Makes a response independent of how the member ordered entries with equal sort keys.
fn canonicalize_tied_keys(request: &pb::RangeRequest, response: &mut pb::RangeResponse) {
    let target = request.sort_target;
    for tied_kvs in response.kvs.chunk_by_mut(|a, b| sort_key(target, a) == sort_key(target, b)) {
        tied_kvs.sort_by(|a, b| a.key.cmp(&b.key));
    }

    // If the limit cut through the last group of ties, the members may have returned different
    // keys from it. Keep only the field that they were sorted by.
    let Some(last_kv) = response.kvs.last().cloned().filter(|_| response.more) else { return };
    for kv in &mut response.kvs {
        if sort_key(target, kv) == sort_key(target, &last_kv) {
            let original_kv = std::mem::take(kv);
            match target {
                1 => kv.version = original_kv.version,
                2 => kv.create_revision = original_kv.create_revision,
                3 => kv.mod_revision = original_kv.mod_revision,
                _ => kv.value = original_kv.value,
            }
        }
    }
}

/// Returns the field of `kv` that the `SortTarget` number `target` selects. Even revisions can tie,
/// because all keys written by one transaction share a revision.
fn sort_key(target: i32, kv: &mvccpb::KeyValue) -> (i64, &[u8]) {
    match target {
        1 => (kv.version, b""),
        2 => (kv.create_revision, b""),
        3 => (kv.mod_revision, b""),
        _ => (0, &kv.value),
    }
}

fn normalize_sorted_range_stream(
    op: &DifferentialOp,
    mainstay: &mut OpOutcome,
    upstream: &mut OpOutcome,
) {
    let DifferentialOp::RangeStream(request) = op else { return };
    let OpReply::Range(right) = &mut upstream.reply else { return };
    if request.sort_target == 0 {
        return;
    }

    match &mainstay.reply {
        OpReply::Range(left) if left.more => right.count = left.count,
        OpReply::Failed { message, .. }
            if message == "RangeStream does not support custom sort orders"
                && right.kvs.len() > 1 =>
        {
            upstream.reply = mainstay.reply.clone();
        }
        _ => {}
    }
}
