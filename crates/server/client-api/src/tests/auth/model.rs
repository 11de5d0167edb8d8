//! Compares random requests with a simple model of permissions. In the model, a permission is a
//! list of intervals, and a request must lie within their union. `MAINSTAY_PERMISSION_QUESTIONS`
//! sets the number of requests.

use mainstay_grpc::errors::{AUTH_OLD_REVISION, PERMISSION_DENIED};
use mainstay_proto::authpb::permission::Type;
use mainstay_proto::etcdserverpb as pb;
use pb::request_op::Request as Op;
use tokio::task::JoinSet;

use super::*;
use crate::tests::client::{GrpcClient, put_request, run};
use crate::tests::member::TestMember;

/// An upper bound that sorts after every generated key.
const KEY_SPACE_END: [u8; 1] = [0xff];

/// A half-open interval of keys.
type Interval = std::ops::Range<Vec<u8>>;

/// Converts a request's key and range end to an interval.
fn interval(key: &str, end: &str) -> Interval {
    let key = key.as_bytes().to_vec();
    let end = match end.as_bytes() {
        [] => [&key[..], &[0]].concat(),
        [0] => KEY_SPACE_END.to_vec(),
        end => end.to_vec(),
    };
    key..end
}

/// Returns whether the union of `grants` contains every key in `target`.
fn is_covered_by_grants(grants: &[Interval], target: &Interval) -> bool {
    let mut cursor = target.start.clone();
    while cursor < target.end {
        let covering_grants = grants.iter().filter(|grant| grant.contains(&cursor));
        match covering_grants.map(|grant| &grant.end).max() {
            Some(end) => cursor = end.clone(),
            None => return false,
        }
    }
    true
}

/// Number of requests in progress at the same time.
const CONCURRENT_REQUESTS: usize = 32;
/// Number of permission changes that fit into the time limit of one [`run`].
const CHANGES_PER_RUN: usize = 100;

/// A deterministic source of random numbers and keys (a linear congruential generator).
struct KeyGenerator(u64);

impl KeyGenerator {
    fn next_below(&mut self, bound: u64) -> u64 {
        self.0 =
            self.0.wrapping_mul(6_364_136_223_846_793_005).wrapping_add(1_442_695_040_888_963_407);
        (self.0 >> 33) % bound
    }

    fn random_key(&mut self) -> String {
        let length = 1 + self.next_below(2);
        (0..length).map(|_| char::from(b'a' + self.next_below(4) as u8)).collect()
    }

    /// Returns a valid key and range end.
    fn random_range(&mut self) -> (String, String) {
        match self.next_below(4) {
            0 => (self.random_key(), String::new()),
            1 => (self.random_key(), "\0".to_owned()),
            _ => {
                let first_key = self.random_key();
                let second_key = self.random_key();
                if first_key == second_key {
                    (first_key, String::new())
                } else {
                    (first_key.clone().min(second_key.clone()), first_key.max(second_key))
                }
            }
        }
    }
}

/// A kind of access to a key range, which a role grants or a request requires.
#[derive(Clone, Debug)]
struct RangeAccess {
    kind: Type,
    key: String,
    range_end: String,
}

/// The permissions that role `r` is expected to have.
#[derive(Clone, Default)]
struct PermissionModel {
    grants: Vec<RangeAccess>,
}

impl PermissionModel {
    fn allows_access(&self, access: &RangeAccess) -> bool {
        let intervals: Vec<Interval> = self
            .grants
            .iter()
            .filter(|grant| grant.kind == access.kind || grant.kind == Type::Readwrite)
            .map(|grant| interval(&grant.key, &grant.range_end))
            .collect();
        is_covered_by_grants(&intervals, &interval(&access.key, &access.range_end))
    }

    /// Returns whether all permissions that a request needs are granted.
    fn allows_request(&self, request: &GeneratedRequest) -> bool {
        request.required_access.iter().all(|access| self.allows_access(access))
    }

    /// Grants or revokes a random permission, in the model and on the server. Always revokes
    /// one if more than twelve are granted.
    async fn apply_random_change(
        &mut self,
        rng: &mut KeyGenerator,
        client: &GrpcClient,
        root_token: &str,
    ) {
        if !self.grants.is_empty() && (self.grants.len() > 12 || rng.next_below(3) == 0) {
            let index = rng.next_below(self.grants.len() as u64) as usize;
            let RangeAccess { key, range_end, .. } = self.grants.swap_remove(index);
            let revoke_request = pb::AuthRoleRevokePermissionRequest {
                role: "r".into(),
                key: key.into(),
                range_end: range_end.into(),
            };
            call_auth(client, root_token, "RoleRevokePermission", &revoke_request).await;
            return;
        }

        let (key, end) = rng.random_range();

        // Two permissions with the same key are a special case (semantics 11.6), which has its own
        // test.
        if self.grants.iter().any(|grant| grant.key == key) {
            return;
        }

        let kind = [Type::Read, Type::Write, Type::Readwrite][rng.next_below(3) as usize];
        grant_permission(client, root_token, "r", permission(kind, &key, &end)).await;
        self.grants.push(RangeAccess { kind, key, range_end: end });
    }
}

/// A request, and the permissions that it needs.
struct GeneratedRequest {
    path: &'static str,
    message: Vec<u8>,
    required_access: Vec<RangeAccess>,
}

fn generate_request(rng: &mut KeyGenerator) -> GeneratedRequest {
    let (key, end) = rng.random_range();
    let to_bytes = |text: &str| Bytes::from(text.to_owned());
    let read_access = RangeAccess { kind: Type::Read, key: key.clone(), range_end: end.clone() };
    let write_access = RangeAccess { kind: Type::Write, ..read_access.clone() };

    let range = pb::RangeRequest {
        key: to_bytes(&key),
        range_end: to_bytes(&end),
        serializable: rng.next_below(2) == 0,
        count_only: rng.next_below(2) == 0,
        ..Default::default()
    };
    let prev_kv = rng.next_below(2) == 0;
    let delete_request =
        pb::DeleteRangeRequest { key: to_bytes(&key), range_end: to_bytes(&end), prev_kv };

    let mut required_access = vec![write_access];
    if prev_kv {
        required_access.push(read_access.clone());
    }

    let (path, message, required_access) = match rng.next_below(5) {
        0 => ("/etcdserverpb.KV/Range", range.encode_to_vec(), vec![read_access]),
        1 => ("/etcdserverpb.KV/RangeStream", range.encode_to_vec(), vec![read_access]),
        2 => ("/etcdserverpb.KV/DeleteRange", delete_request.encode_to_vec(), required_access),
        3 => {
            let put = pb::PutRequest { prev_kv, ..put_request(&key, "v") };

            // A put only accesses a single key.
            for access in &mut required_access {
                access.range_end.clear();
            }
            ("/etcdserverpb.KV/Put", put.encode_to_vec(), required_access)
        }
        _ if rng.next_below(2) == 0 => {
            return wrap_in_txns(rng, Op::RequestRange(range), vec![read_access]);
        }
        _ => return wrap_in_txns(rng, Op::RequestDeleteRange(delete_request), required_access),
    };
    GeneratedRequest { path, message, required_access }
}

/// Wraps the operation in nested transactions, in branches that may or may not be executed.
fn wrap_in_txns(
    rng: &mut KeyGenerator,
    op: Op,
    mut required_access: Vec<RangeAccess>,
) -> GeneratedRequest {
    let mut op = pb::RequestOp { request: Some(op) };
    for _ in 0..rng.next_below(4) {
        let mut txn = pb::TxnRequest::default();
        let branch = if rng.next_below(2) == 0 { &mut txn.success } else { &mut txn.failure };
        branch.push(op);
        op = pb::RequestOp { request: Some(Op::RequestTxn(txn)) };
    }

    let mut txn = pb::TxnRequest::default();
    if rng.next_below(3) == 0 {
        let compare_key = rng.random_key();
        txn.compare.push(pb::Compare {
            key: compare_key.clone().into(),
            target: pb::compare::CompareTarget::Version.into(),
            target_union: Some(pb::compare::TargetUnion::Version(0)),
            ..Default::default()
        });
        required_access.push(RangeAccess {
            kind: Type::Read,
            key: compare_key,
            range_end: String::new(),
        });
    }

    let branch = if rng.next_below(2) == 0 { &mut txn.success } else { &mut txn.failure };
    branch.push(op);
    GeneratedRequest { path: "/etcdserverpb.KV/Txn", message: txn.encode_to_vec(), required_access }
}

/// Sends random requests concurrently. Returns each request with its status message.
async fn send_requests(
    clients: &[GrpcClient],
    token: &str,
    rng: &mut KeyGenerator,
) -> Vec<(GeneratedRequest, String)> {
    let mut tasks = JoinSet::new();
    for client in clients.iter().cycle().take(CONCURRENT_REQUESTS) {
        let client = client.clone();
        let token = token.to_owned();
        let request = generate_request(rng);
        tasks.spawn(async move {
            let response =
                send_with_token(&client, &token, request.path, request.message.clone()).await;
            (request, response.text)
        });
    }
    tasks.join_all().await
}

/// Returns the tokens of root and of a user with role `r`.
async fn create_user_with_role(client: &GrpcClient) -> AuthTokens {
    let root_token = enable_auth(client).await;
    add_user(client, &root_token, "u").await;
    call_auth(client, &root_token, "RoleAdd", &pb::AuthRoleAddRequest { name: "r".into() }).await;
    grant_role(client, &root_token, "u", "r").await;
    AuthTokens { root_token, user_token: log_in(client, "u").await }
}

#[test]
fn authorization_of_random_requests_matches_permission_model() {
    let env_value = std::env::var("MAINSTAY_PERMISSION_QUESTIONS").ok();
    let target_count: usize = env_value.and_then(|text| text.parse().ok()).unwrap_or(4000);
    let member = TestMember::start();
    let AuthTokens { root_token, user_token: token } =
        run(async { create_user_with_role(&GrpcClient::connect(&member.address()).await).await });

    let mut rng = KeyGenerator(42);
    let mut model = PermissionModel::default();
    let mut request_count = 0;
    let mut allowed_count = 0;
    while request_count < target_count {
        run(async {
            let mut clients = Vec::new();
            for _ in 0..4 {
                clients.push(GrpcClient::connect(&member.address()).await);
            }

            for _ in 0..CHANGES_PER_RUN
                .min((target_count - request_count).div_ceil(2 * CONCURRENT_REQUESTS))
            {
                // Send one batch of requests during a permission change, and one after it.
                let old_model = model.clone();
                let mut racing_rng = KeyGenerator(rng.next_below(u64::MAX));
                let change = model.apply_random_change(&mut rng, &clients[0], &root_token);
                let (racing_results, ()) =
                    tokio::join!(send_requests(&clients, &token, &mut racing_rng), change);
                let later_results = send_requests(&clients, &token, &mut rng).await;

                // A racing request may be checked against either the old or the new permissions.
                let cases_during_change = racing_results.into_iter().map(|result| (true, result));
                let cases_after_change = later_results.into_iter().map(|result| (false, result));
                for (is_racing, (request, error)) in cases_during_change.chain(cases_after_change) {
                    let initial_model = if is_racing { &old_model } else { &model };
                    let model_verdicts =
                        [initial_model.allows_request(&request), model.allows_request(&request)];
                    let matches_model = match &*error {
                        "" => model_verdicts.contains(&true),
                        error if error == PERMISSION_DENIED.message => {
                            model_verdicts.contains(&false)
                        }
                        // A read that races with a permission change may fail.
                        error => error == AUTH_OLD_REVISION.message && is_racing,
                    };

                    let GeneratedRequest { path, message, .. } = request;
                    assert!(
                        matches_model,
                        "{request_count}: {error:?} for {path} {message:?} with {:?}, then {:?}",
                        initial_model.grants, model.grants
                    );
                    request_count += 1;
                    allowed_count += usize::from(error.is_empty());
                }
            }
        });
    }

    let allowed_percent = allowed_count * 100 / request_count.max(1);
    assert!(
        request_count < 100 || (10..90).contains(&allowed_percent),
        "{allowed_percent}% allowed, but both outcomes should be common"
    );
}

#[test]
fn permission_model_handles_adjacent_and_unbounded_intervals() {
    let grants = [interval("a", "c"), interval("c", "d"), interval("x", "")];
    assert!(is_covered_by_grants(&grants, &interval("a", "d")), "adjacent intervals");
    assert!(is_covered_by_grants(&grants, &interval("x", "")));
    assert!(!is_covered_by_grants(&grants, &interval("x", "y")));
    assert!(!is_covered_by_grants(&grants, &interval("a", "dd")));
    assert!(is_covered_by_grants(&[interval("b", "\0")], &interval("q", "\0")));
    assert!(!is_covered_by_grants(&[interval("b", "\0")], &interval("a", "\0")));
}
