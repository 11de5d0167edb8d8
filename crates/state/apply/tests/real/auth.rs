//! Comparison with etcd 3.5.16 for users, roles, permissions, tokens and protected keys. Responses
//! and rows must be equal.
//!
//! The requests avoid the differences between etcd 3.5.16 and 3.7.1, because we follow 3.7.1:
//!
//! - etcd 3.5.16 does not check nested transactions, leases, and previous pairs inside
//!   transactions.
//! - AuthStatus requires role root.
//! - The permissions that were granted to role root are visible.

use mainstay_apply::{Reply, TokenChange, check, classify};
use mainstay_proto::authpb::permission::Type;
use mainstay_proto::etcdserverpb as pb;
use mainstay_raft::EntryKind;
use pb::request_op::Request as Op;
use serde_json::{Value, json};

use crate::gateway::{self, GatewayJson, bytes, post_as, strip};
use crate::generate::RequestGenerator;
use crate::{
    Etcd, Expected, compare_response, copy_to_sim_disk, is_3516, outcome_json, program, replay_log,
    rows, seed,
};

/// The numbers of requests before, during and after enabled authentication.
const PHASES: [usize; 3] = [150, 350, 40];
const USERS: [&str; 5] = ["root", "ann", "bob", "cid", ""];
const ROLES: [&str; 6] = ["root", "r", "r", "s", "t", ""];

/// Converts our response to the format of the gateway.
pub(crate) fn reply_json(reply: &Reply) -> Value {
    let plain = |header: &Option<pb::ResponseHeader>| GatewayJson::header(header.as_ref());
    let names = |header, name, list: &[String]| {
        let mut answer = plain(header);
        answer.list(name, list.iter().map(|text| json!(text)).collect());
        answer
    };
    let answer = match reply {
        Reply::AuthEnable(r) => plain(&r.header),
        Reply::AuthDisable(r) => plain(&r.header),
        Reply::AuthUserAdd(r) => plain(&r.header),
        Reply::AuthUserDelete(r) => plain(&r.header),
        Reply::AuthUserChangePassword(r) => plain(&r.header),
        Reply::AuthUserGrantRole(r) => plain(&r.header),
        Reply::AuthUserRevokeRole(r) => plain(&r.header),
        Reply::AuthRoleAdd(r) => plain(&r.header),
        Reply::AuthRoleDelete(r) => plain(&r.header),
        Reply::AuthRoleGrantPermission(r) => plain(&r.header),
        Reply::AuthRoleRevokePermission(r) => plain(&r.header),
        Reply::AuthUserGet(r) => names(&r.header, "roles", &r.roles),
        Reply::AuthUserList(r) => names(&r.header, "users", &r.users),
        Reply::AuthRoleList(r) => names(&r.header, "roles", &r.roles),
        Reply::AuthRoleGet(r) => {
            let mut answer = plain(&r.header);
            answer.list("perm", r.perm.iter().map(permission).collect());
            answer
        }
        Reply::AuthStatus(r) => {
            let mut answer = plain(&r.header);
            answer.flag("enabled", r.enabled);
            answer.number("authRevision", r.auth_revision as i64);
            answer
        }
        Reply::Authenticate(r) => {
            let mut answer = plain(&r.header).done();
            answer["token"] = json!(r.token);
            return answer;
        }
        other => panic!("no request asked for {other:?}"),
    };
    answer.done()
}

fn permission(permission: &mainstay_proto::authpb::Permission) -> Value {
    let mut value = json!({ "key": bytes(&permission.key) });
    if permission.perm_type != 0 {
        let kind = Type::try_from(permission.perm_type).expect("the test grants known types");
        value["permType"] = json!(kind.as_str_name());
    }
    if !permission.range_end.is_empty() {
        value["range_end"] = bytes(&permission.range_end);
    }
    value
}

struct AuthRun<'a> {
    etcd: &'a Etcd,
    rng: RequestGenerator,
    log: Vec<Expected>,
    /// The tokens of root, ann, bob and cid. The API layer refuses an invalid token, which is then
    /// removed from the list.
    tokens: Vec<(usize, String)>,
    /// Whether authentication is enabled.
    enabled: bool,
}

impl AuthRun<'_> {
    fn pick<'s>(&mut self, names: &[&'s str]) -> &'s str {
        names[self.rng.below(names.len() as u64) as usize]
    }

    /// Sends a request with a token, and records the expected log entry.
    fn request(&mut self, token: Option<&str>, path: &str, body: &Value) -> Value {
        let answer = strip(post_as(self.etcd.port, token, path, body));
        let at_the_door = ["invalid auth token", "invalid user ID", "no password user"];
        let message = answer["message"].as_str().unwrap_or_default();
        if message.contains("invalid auth token") {
            self.tokens.retain(|(_, held)| Some(held.as_str()) != token);
        }
        let refused = at_the_door.iter().any(|text| message.contains(text));
        let authenticate = path.ends_with("/authenticate");
        if !(refused || (authenticate && answer.get("token").is_none())) {
            let request = format!("{path} {body} as {token:?}");
            self.log.push(Expected { request, response: answer.clone() });
        }
        answer
    }

    fn authenticate(&mut self, user: usize, password: &str) {
        let body = json!({ "name": USERS[user], "password": password });
        let answer = self.request(None, "/v3/auth/authenticate", &body);
        if let Some(token) = answer["token"].as_str() {
            self.tokens.push((user, token.to_owned()));
        }
    }

    /// Returns a token, usually that of root, while authentication is enabled.
    fn token(&mut self, root_in: u64) -> Option<String> {
        if !self.enabled || self.tokens.is_empty() {
            return None;
        }
        let root = !self.rng.chance(root_in);
        let held: Vec<_> =
            self.tokens.iter().filter(|(user, _)| !root || *user == 0).cloned().collect();
        match held.len() as u64 {
            0 => None,
            _ if self.rng.chance(20) => None,
            count => Some(held[self.rng.below(count) as usize].1.clone()),
        }
    }

    fn key(&mut self) -> Vec<u8> {
        let len = 1 + self.rng.below(2);
        (0..len).map(|_| b'a' + self.rng.below(4) as u8).collect()
    }

    /// Returns a random range that is not empty.
    fn range(&mut self) -> (Vec<u8>, Vec<u8>) {
        let key = self.key();
        let end = match self.rng.below(8) {
            0 => vec![0],
            1..5 => {
                let mut end = key.clone();
                *end.last_mut().expect("not empty") += 1 + self.rng.below(3) as u8;
                end
            }
            _ => Vec::new(),
        };
        (key, end)
    }

    fn send_auth_change(&mut self) {
        let user = self.pick(&USERS);
        let role = self.pick(&ROLES);
        let (mut key, mut end) = self.range();
        match self.rng.below(20) {
            0 => std::mem::swap(&mut key, &mut end),
            1 => end = key.clone(),
            _ => {}
        }
        let kind = self.pick(&["READ", "WRITE", "READWRITE"]);
        let perm = json!({ "permType": kind, "key": bytes(&key), "range_end": bytes(&end) });
        let (path, body) = match self.rng.below(60) {
            0..6 => {
                let no_password = self.rng.chance(4);
                let password = if no_password { "" } else { "pw" };
                let options = json!({ "no_password": no_password });
                let body = json!({ "name": user, "password": password, "options": options });
                ("user/add", body)
            }
            6 => ("user/delete", json!({ "name": user })),
            7 => ("user/changepw", json!({ "name": user, "password": "pw" })),
            8 if user != "root" => ("user/changepw", json!({ "name": user, "password": "" })),
            9..14 => ("user/grant", json!({ "user": user, "role": role })),
            14 | 15 => ("user/revoke", json!({ "name": user, "role": role })),
            16 => ("user/get", json!({ "name": user })),
            17 => ("user/list", json!({})),
            18 => ("role/list", json!({})),
            19 | 20 if role != "root" => ("role/get", json!({ "role": role })),
            21..25 => ("role/add", json!({ "name": role })),
            25 => ("role/delete", json!({ "role": role })),
            26 => ("role/grant", json!({ "name": role })),
            27..52 => ("role/grant", json!({ "name": role, "perm": perm })),
            52..59 => {
                let body = json!({ "role": role, "key": bytes(&key), "range_end": bytes(&end) });
                ("role/revoke", body)
            }
            _ if !self.enabled => ("status", json!({})),
            _ => ("enable", json!({})),
        };
        let token = self.token(10);
        self.request(token.as_deref(), &format!("/v3/auth/{path}"), &body);
        if self.enabled && (path == "user/changepw" || path == "user/add") {
            let user = USERS.iter().position(|name| *name == user).expect("one of them");
            self.authenticate(user, "pw");
        }
    }

    fn put(&mut self, lease: bool) -> pb::PutRequest {
        let lease = if lease && self.rng.chance(3) { 1 + self.rng.below(4) as i64 } else { 0 };
        let prev_kv = lease == 0 && self.rng.chance(3);
        pb::PutRequest {
            key: self.key().into(),
            value: "v".into(),
            lease,
            prev_kv,
            ..Default::default()
        }
    }

    fn delete(&mut self) -> pb::DeleteRangeRequest {
        let (key, range_end) = self.range();
        let prev_kv = self.rng.chance(2);
        pb::DeleteRangeRequest { key: key.into(), range_end: range_end.into(), prev_kv }
    }

    fn txn(&mut self) -> pb::TxnRequest {
        let mut txn = pb::TxnRequest::default();
        for _ in 0..self.rng.below(2) {
            let (key, end) = self.range();
            let key = key.into();
            let range_end = end.into();
            txn.compare.push(pb::Compare { key, range_end, ..Default::default() });
        }
        for branch in [&mut txn.success, &mut txn.failure] {
            for _ in 0..self.rng.below(3) {
                let op = match self.rng.below(3) {
                    0 => Op::RequestPut(pb::PutRequest { prev_kv: false, ..self.put(false) }),
                    1 => Op::RequestDeleteRange(self.delete()),
                    _ => {
                        let (key, end) = self.range();
                        let key = key.into();
                        let range_end = end.into();
                        Op::RequestRange(pb::RangeRequest { key, range_end, ..Default::default() })
                    }
                };
                branch.push(pb::RequestOp { request: Some(op) });
            }
        }
        txn
    }

    fn send_key_request(&mut self) {
        let token = self.token(1);
        let lease = json!({ "ID": (1 + self.rng.below(4)).to_string(), "TTL": "3600" });
        let (path, body) = match self.rng.below(12) {
            0..4 => ("kv/put", gateway::put(&self.put(true))),
            4..6 => ("kv/deleterange", gateway::delete(&self.delete())),
            6 => ("lease/grant", lease),
            7 => ("lease/revoke", json!({ "ID": lease["ID"] })),
            _ => {
                let txn = self.txn();
                if classify::is_read_only(&txn) || check::txn(&txn, 128).is_err() {
                    return;
                }
                ("kv/txn", gateway::txn(&txn))
            }
        };
        self.request(token.as_deref(), &format!("/v3/{path}"), &body);
    }

    fn phase(&mut self, requests: usize) {
        for _ in 0..requests {
            if self.enabled && self.rng.chance(8) {
                let user = self.rng.below(4) as usize;
                self.authenticate(user, "pw");
            }
            if self.enabled && self.rng.chance(2) {
                self.send_key_request();
            } else {
                self.send_auth_change();
            }
        }
    }

    fn run_all(&mut self) {
        self.request(None, "/v3/auth/enable", &json!({}));
        self.phase(PHASES[0]);
        for name in &USERS[..4] {
            self.request(None, "/v3/auth/user/delete", &json!({ "name": name }));
            self.request(None, "/v3/auth/user/add", &json!({ "name": name, "password": "pw" }));
        }
        for role in ["r", "s", "t"] {
            self.request(None, "/v3/auth/role/add", &json!({ "name": role }));
        }
        self.request(None, "/v3/auth/enable", &json!({}));
        self.request(None, "/v3/auth/user/grant", &json!({ "user": "root", "role": "root" }));
        self.request(None, "/v3/auth/enable", &json!({}));
        self.enabled = true;
        (0..4).for_each(|user| self.authenticate(user, "pw"));
        for (user, role) in [("ann", "r"), ("bob", "s"), ("cid", "r"), ("cid", "t")] {
            let token = self.tokens[0].1.clone();
            let body = json!({ "user": user, "role": role });
            self.request(Some(&token), "/v3/auth/user/grant", &body);
        }
        self.phase(PHASES[1]);
        // A change of root's password may have invalidated its token.
        self.authenticate(0, "pw");
        let token = self.tokens.last().expect("root has one").1.clone();
        self.request(Some(&token), "/v3/auth/status", &json!({}));
        self.request(Some(&token), "/v3/auth/disable", &json!({}));
        self.enabled = false;
        self.phase(PHASES[2]);
    }
}

#[test]
fn real_users_and_roles_give_the_real_rows() {
    let Some(program) = program("MAINSTAY_ETCD_3516") else { return };
    let seed = seed();
    // etcd 3.5.16 reads users through a buffer that sometimes returns an outdated row after a
    // commit. The cause is an off-by-one error in `bucketBuffer.Range`, which 3.7.1 does not have.
    // With a commit after every change the error can affect only the newest row.
    let options = ["--bcrypt-cost", "4", "--unsafe-no-fsync", "--backend-batch-limit", "1"];
    let mut etcd = Etcd::start_with(&program, "auth", &options);
    let rng = RequestGenerator::new(seed);
    let log = Vec::new();
    let tokens = Vec::new();
    let mut run = AuthRun { etcd: &etcd, rng, log, tokens, enabled: false };
    run.run_all();
    let log = run.log;
    etcd.stop();
    let disk = copy_to_sim_disk(&etcd.dir);
    drop(etcd);

    // Later 3.5 releases refuse some requests already before the proposal.
    let is_3516 = is_3516(&program);
    let at_the_door = |expected: &Expected| {
        let message = expected.response["message"].as_str().unwrap_or_default();
        !is_3516 && (message.contains("user name is empty") || message.contains("denied"))
    };
    let mut expected = log.iter();
    let mut warm_up = true;
    let mut denied = 0;
    let mut issued = 0;
    let machine = replay_log(&disk, |entry, applied| {
        issued += usize::from(matches!(
            applied.effects.tokens.as_deref(),
            Some(TokenChange::Issued { .. })
        ));
        if entry.kind != EntryKind::Normal || matches!(applied.outcome, Ok(Reply::Done)) {
            return;
        }
        // The first puts are those of the readiness check.
        if warm_up && matches!(&applied.outcome, Ok(Reply::Put(_))) {
            return;
        }
        warm_up = false;
        let got = outcome_json(applied.outcome);
        denied += usize::from(got["message"].as_str().is_some_and(|m| m.contains("denied")));
        let mut want = expected.next().expect("the log holds what was asked");
        while at_the_door(want) && want.response["message"] != got["message"] {
            want = expected.next().expect("the log holds what was asked");
        }
        compare_response(want, &got);
    });
    assert!(expected.all(at_the_door), "every request is in the log");
    let longest = ["r", "s", "t"]
        .map(|role| machine.auth().permissions_of(role).map_or(0, |permissions| permissions.len()));
    drop(machine);
    let count = rows::compare_rows(&disk, is_3516);
    eprintln!(
        "{} requests, {denied} denied, {issued} tokens, {count} rows, permissions {longest:?}",
        log.len()
    );
    assert!(denied > 0 && issued > 10, "{denied} denied, {issued} tokens");
}
