//! Compares random requests with a simple model of permissions. In the model, a permission is a
//! list of intervals, and a request must lie within their union. `MAINSTAY_PERMISSION_QUESTIONS`
//! sets the number of requests.

use mainstay_grpc::errors::{AUTH_OLD_REVISION, PERMISSION_DENIED};
use mainstay_proto::authpb::permission::Type;
use mainstay_proto::etcdserverpb as pb;
use pb::request_op::Request as Op;
use tokio::task::JoinSet;

use super::super::client::{Client, run};
use super::super::real::put;
use super::*;

/// Greater than every key.
const TOP: [u8; 1] = [0xff];

/// Keys from the first one on, and before the second.
type Interval = (Vec<u8>, Vec<u8>);

/// Returns the interval for a key and a range end of a request.
fn interval(key: &str, end: &str) -> Interval {
    let key = key.as_bytes().to_vec();
    let end = match end.as_bytes() {
        [] => [&key[..], &[0]].concat(),
        [0] => TOP.to_vec(),
        end => end.to_vec(),
    };
    (key, end)
}

/// Returns whether the intervals cover all keys of `asked`. Walks through them from its beginning.
fn within(granted: &[Interval], asked: &Interval) -> bool {
    let mut reached = asked.0.clone();
    while reached < asked.1 {
        let further = granted.iter().filter(|one| one.0 <= reached && reached < one.1);
        match further.map(|one| &one.1).max() {
            Some(end) => reached = end.clone(),
            None => return false,
        }
    }
    true
}

/// Number of requests in progress at the same time.
const AT_ONCE: usize = 32;
/// Number of permission changes that fit into the time limit of the test.
const CHANGES: usize = 100;

struct KeyGenerator(u64);

impl KeyGenerator {
    fn below(&mut self, bound: u64) -> u64 {
        self.0 =
            self.0.wrapping_mul(6_364_136_223_846_793_005).wrapping_add(1_442_695_040_888_963_407);
        (self.0 >> 33) % bound
    }

    fn key(&mut self) -> String {
        let length = 1 + self.below(2);
        (0..length).map(|_| char::from(b'a' + self.below(4) as u8)).collect()
    }

    /// Returns a valid key and range end.
    fn range(&mut self) -> (String, String) {
        match self.below(4) {
            0 => (self.key(), String::new()),
            1 => (self.key(), "\0".to_owned()),
            _ => {
                let one = self.key();
                let other = self.key();
                if one == other {
                    (one, String::new())
                } else {
                    (one.clone().min(other.clone()), one.max(other))
                }
            }
        }
    }
}

/// A kind of permission, its key, and its range end.
type Access = (Type, String, String);

/// The granted permissions.
#[derive(Clone, Default)]
struct Model(Vec<Access>);

impl Model {
    fn allows(&self, (kind, key, end): &Access) -> bool {
        let granted = self.0.iter().filter(|one| one.0 == *kind || one.0 == Type::Readwrite);
        let granted: Vec<Interval> = granted.map(|one| interval(&one.1, &one.2)).collect();
        within(&granted, &interval(key, end))
    }

    /// Returns whether all permissions that a request needs are granted.
    fn permits(&self, question: &GeneratedRequest) -> bool {
        question.needs.iter().all(|place| self.allows(place))
    }

    /// Grants or revokes one permission, with at most twelve granted at a time.
    async fn change(&mut self, rng: &mut KeyGenerator, client: &Client, root: &str) {
        if !self.0.is_empty() && (self.0.len() > 12 || rng.below(3) == 0) {
            let (_, key, end) = self.0.swap_remove(rng.below(self.0.len() as u64) as usize);
            let revoke = pb::AuthRoleRevokePermissionRequest {
                role: "r".into(),
                key: key.into(),
                range_end: end.into(),
            };
            change(client, root, "RoleRevokePermission", &revoke).await;
            return;
        }
        let (key, end) = rng.range();
        // Two permissions with the same key are a special case (semantics 11.6), which has its own
        // test.
        if self.0.iter().any(|one| one.1 == key) {
            return;
        }
        let kind = [Type::Read, Type::Write, Type::Readwrite][rng.below(3) as usize];
        grant(client, root, "r", permission(kind, &key, &end)).await;
        self.0.push((kind, key, end));
    }
}

/// A request, and the permissions that it needs.
struct GeneratedRequest {
    path: &'static str,
    message: Vec<u8>,
    needs: Vec<Access>,
}

fn generate_request(rng: &mut KeyGenerator) -> GeneratedRequest {
    let (key, end) = rng.range();
    let wire = |text: &str| Bytes::from(text.to_owned());
    let reads = (Type::Read, key.clone(), end.clone());
    let writes = (Type::Write, key.clone(), end.clone());
    let range = pb::RangeRequest {
        key: wire(&key),
        range_end: wire(&end),
        serializable: rng.below(2) == 0,
        count_only: rng.below(2) == 0,
        ..Default::default()
    };
    let prev_kv = rng.below(2) == 0;
    let delete = pb::DeleteRangeRequest { key: wire(&key), range_end: wire(&end), prev_kv };
    let mut needs = vec![writes];
    if prev_kv {
        needs.push(reads.clone());
    }
    let (path, message, needs) = match rng.below(5) {
        0 => ("/etcdserverpb.KV/Range", range.encode_to_vec(), vec![reads]),
        1 => ("/etcdserverpb.KV/RangeStream", range.encode_to_vec(), vec![reads]),
        2 => ("/etcdserverpb.KV/DeleteRange", delete.encode_to_vec(), needs),
        3 => {
            let put = pb::PutRequest { prev_kv, ..put(&key, "v") };
            needs.iter_mut().for_each(|place| place.2.clear());
            ("/etcdserverpb.KV/Put", put.encode_to_vec(), needs)
        }
        _ if rng.below(2) == 0 => return nested(rng, Op::RequestRange(range), vec![reads]),
        _ => return nested(rng, Op::RequestDeleteRange(delete), needs),
    };
    GeneratedRequest { path, message, needs }
}

/// Puts the operation into nested transactions, in a branch that is executed or in one that is not.
fn nested(rng: &mut KeyGenerator, op: Op, mut needs: Vec<Access>) -> GeneratedRequest {
    let mut op = pb::RequestOp { request: Some(op) };
    for _ in 0..rng.below(4) {
        let mut txn = pb::TxnRequest::default();
        if rng.below(2) == 0 { &mut txn.success } else { &mut txn.failure }.push(op);
        op = pb::RequestOp { request: Some(Op::RequestTxn(txn)) };
    }
    let mut txn = pb::TxnRequest::default();
    if rng.below(3) == 0 {
        let compared = rng.key();
        txn.compare.push(pb::Compare {
            key: compared.clone().into(),
            target: pb::compare::CompareTarget::Version.into(),
            target_union: Some(pb::compare::TargetUnion::Version(0)),
            ..Default::default()
        });
        needs.push((Type::Read, compared, String::new()));
    }
    if rng.below(2) == 0 { &mut txn.success } else { &mut txn.failure }.push(op);
    GeneratedRequest { path: "/etcdserverpb.KV/Txn", message: txn.encode_to_vec(), needs }
}

/// Sends many requests at the same time. Returns each with the text of its result.
async fn send_requests(
    clients: &[Client],
    token: &str,
    rng: &mut KeyGenerator,
) -> Vec<(GeneratedRequest, String)> {
    let mut asking = JoinSet::new();
    for client in clients.iter().cycle().take(AT_ONCE) {
        let client = client.clone();
        let token = token.to_owned();
        let question = generate_request(rng);
        asking.spawn(async move {
            let answer = send(&client, &token, question.path, question.message.clone()).await;
            (question, answer.text)
        });
    }
    asking.join_all().await
}

/// Returns the tokens of root and of a user with role `r`.
async fn set_up(client: &Client) -> (String, String) {
    let root = enable(client).await;
    add_user(client, &root, "u").await;
    change(client, &root, "RoleAdd", &pb::AuthRoleAddRequest { name: "r".into() }).await;
    grant_role(client, &root, "u", "r").await;
    (root, log_in(client, "u").await)
}

#[test]
fn random_questions_are_answered_as_the_model_answers_them() {
    let variable = std::env::var("MAINSTAY_PERMISSION_QUESTIONS").ok();
    let questions: usize = variable.and_then(|text| text.parse().ok()).unwrap_or(4000);
    let member = member("auth-model");
    let (root, token) = run(async { set_up(&Client::connect(&member.address).await).await });
    let mut rng = KeyGenerator(42);
    let mut model = Model::default();
    let mut asked = 0;
    let mut allowed = 0;
    while asked < questions {
        run(async {
            let mut clients = Vec::new();
            for _ in 0..4 {
                clients.push(Client::connect(&member.address).await);
            }
            for _ in 0..CHANGES.min((questions - asked).div_ceil(2 * AT_ONCE)) {
                let before = model.clone();
                let mut others = KeyGenerator(rng.below(u64::MAX));
                let change = model.change(&mut rng, &clients[0], &root);
                let (racing, ()) =
                    tokio::join!(send_requests(&clients, &token, &mut others), change);
                let after = send_requests(&clients, &token, &mut rng).await;
                let racing = racing.into_iter().map(|answer| (&before, answer));
                let after = after.into_iter().map(|answer| (&model, answer));
                for (earlier, (question, text)) in racing.chain(after) {
                    let may = [earlier.permits(&question), model.permits(&question)];
                    let right = match &*text {
                        "" => may.contains(&true),
                        text if text == PERMISSION_DENIED.text => may.contains(&false),
                        // A read that races a change of permissions fails.
                        text => text == AUTH_OLD_REVISION.text && !std::ptr::eq(earlier, &model),
                    };
                    let GeneratedRequest { path, message, .. } = question;
                    let granted = (&earlier.0, &model.0);
                    assert!(right, "{asked}: {text:?} to {path} {message:?} with {granted:?}");
                    asked += 1;
                    allowed += usize::from(text.is_empty());
                }
            }
        });
    }
    let share = allowed * 100 / asked.max(1);
    assert!(asked < 100 || (10..90).contains(&share), "{share}% allowed: both happen");
}

#[test]
fn the_model_knows_what_lies_within_what() {
    let granted = [interval("a", "c"), interval("c", "d"), interval("x", "")];
    assert!(within(&granted, &interval("a", "d")), "side by side");
    assert!(within(&granted, &interval("x", "")));
    assert!(!within(&granted, &interval("x", "y")));
    assert!(!within(&granted, &interval("a", "dd")));
    assert!(within(&[interval("b", "\0")], &interval("q", "\0")));
    assert!(!within(&[interval("b", "\0")], &interval("a", "\0")));
}
