//! Calls every method of the `.proto` files as every kind of caller, over every protocol
//! ([`doors`]).

mod protocols;

use std::path::PathBuf;

use mainstay_grpc::errors::{INVALID_AUTH_TOKEN, PERMISSION_DENIED, USER_EMPTY, USER_NOT_FOUND};
use mainstay_proto::authpb::permission::Type;
use mainstay_proto::prost::Message as _;
use mainstay_proto::v3electionpb::{
    CampaignRequest, LeaderKey, LeaderRequest, ProclaimRequest, ResignRequest,
};
use mainstay_proto::v3lockpb::{LockRequest, UnlockRequest};
use mainstay_proto::{RPCS, etcdserverpb as pb};
use mainstay_tls::TlsSettings;

use super::super::client::{Client, run};
use super::super::net::scratch;
use super::super::real::put;
use super::super::tls::{Authority, client_config, connect, files, write};
use super::*;
use crate::serve::ServerConfig;

/// Callers that etcd accepts (semantics 11.13 to 11.15), listed by hand as a second source.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum ExpectedAccess {
    Everybody,
    /// Every client, but if a token is sent, it must be valid.
    OptionalToken,
    Users,
    Root,
    /// Watches, which are refused by a message instead of a status.
    Watchers,
    /// The method is not served.
    Nobody,
}

/// Returns a request for objects of root alone, and the callers that may make it.
pub(super) fn row(path: &str, lease: i64) -> (ExpectedAccess, Vec<u8>) {
    let (_, method) = path.rsplit_once('/').expect("a path");
    let secret = || Bytes::from_static(b"secret");
    let user = || "other".to_owned();
    let of_key = pb::RangeRequest { key: secret(), ..Default::default() }.encode_to_vec();
    match (path.split('.').next().expect("a package"), method) {
        ("/v3lockpb" | "/v3electionpb", _) => {
            (ExpectedAccess::Root, lock_or_election(method, lease))
        }
        (_, "Check" | "List" | "Authenticate") => (ExpectedAccess::Everybody, Vec::new()),
        ("/grpc", "Watch") => (ExpectedAccess::Nobody, Vec::new()),
        (_, "AuthStatus") => (ExpectedAccess::OptionalToken, Vec::new()),
        ("/mainstaypb", "Status") | (_, "Status" | "MemberList" | "Alarm") => {
            (ExpectedAccess::Users, Vec::new())
        }
        (_, "LeaseGrant") => {
            (ExpectedAccess::Users, pb::LeaseGrantRequest { ttl: 60, id: 0 }.encode_to_vec())
        }
        (_, "Range" | "RangeStream" | "DeleteRange") => (ExpectedAccess::Root, of_key),
        (_, "Put") => (ExpectedAccess::Root, put("secret", "v").encode_to_vec()),
        (_, "Txn") => {
            let put = pb::request_op::Request::RequestPut(put("secret", "v"));
            let success = vec![pb::RequestOp { request: Some(put) }];
            (ExpectedAccess::Root, pb::TxnRequest { success, ..Default::default() }.encode_to_vec())
        }
        (_, "Watch") => {
            let create = pb::WatchCreateRequest { key: secret(), ..Default::default() };
            let union = pb::watch_request::RequestUnion::CreateRequest(create);
            let watch = pb::WatchRequest { request_union: Some(union) };
            (ExpectedAccess::Watchers, watch.encode_to_vec())
        }
        (_, "LeaseKeepAlive") => {
            (ExpectedAccess::Root, pb::LeaseKeepAliveRequest { id: lease }.encode_to_vec())
        }
        (_, "LeaseRevoke") => {
            (ExpectedAccess::Root, pb::LeaseRevokeRequest { id: lease }.encode_to_vec())
        }
        (_, "LeaseTimeToLive") => {
            let request = pb::LeaseTimeToLiveRequest { id: lease, keys: true };
            (ExpectedAccess::Root, request.encode_to_vec())
        }
        (_, "UserGet") => {
            (ExpectedAccess::Root, pb::AuthUserGetRequest { name: user() }.encode_to_vec())
        }
        (_, "RoleGet") => {
            (ExpectedAccess::Root, pb::AuthRoleGetRequest { role: user() }.encode_to_vec())
        }
        // With an empty name, the error would look like one of those that the test expects.
        (_, "UserAdd") => (
            ExpectedAccess::Root,
            pb::AuthUserAddRequest { name: "x".into(), ..Default::default() }.encode_to_vec(),
        ),
        // All other methods, whatever their names. New methods are expected to be for root until
        // they have a row here.
        (_, _) => (ExpectedAccess::Root, Vec::new()),
    }
}

/// Returns a request of the lock and election services for keys below the secret key.
fn lock_or_election(method: &str, lease: i64) -> Vec<u8> {
    let name = Bytes::from_static(b"secret");
    let leader = LeaderKey { name: name.clone(), key: name.clone(), rev: 1, lease };
    let leader = Some(leader);
    let value = Bytes::new();
    match method {
        "Lock" => LockRequest { name, lease }.encode_to_vec(),
        "Unlock" => UnlockRequest { key: name }.encode_to_vec(),
        "Campaign" => CampaignRequest { name, lease, value }.encode_to_vec(),
        "Proclaim" => ProclaimRequest { leader, value }.encode_to_vec(),
        "Resign" => ResignRequest { leader }.encode_to_vec(),
        _ => LeaderRequest { name }.encode_to_vec(),
    }
}

/// A caller: its credentials, and the errors that it should get.
struct TestCaller {
    name: &'static str,
    /// Connection of the caller, with its certificate if there is one.
    client: Client,
    token: String,
    by_certificate: bool,
    /// Error that the caller gets for calls of ordinary users.
    unknown: Option<&'static str>,
    is_root: bool,
}

impl TestCaller {
    /// Returns the error that etcd would give.
    fn expected(&self, rule: ExpectedAccess) -> Option<&'static str> {
        let shows = !self.token.is_empty();
        match rule {
            ExpectedAccess::Nobody | ExpectedAccess::Everybody => None,
            ExpectedAccess::OptionalToken => self.unknown.filter(|_| shows),
            ExpectedAccess::Users => self.unknown,
            ExpectedAccess::Root | ExpectedAccess::Watchers if self.is_root => None,
            ExpectedAccess::Root | ExpectedAccess::Watchers => {
                Some(self.unknown.unwrap_or(PERMISSION_DENIED.text))
            }
        }
    }

    /// Returns the error in a text, if it is about the caller's identity.
    fn refusal(&self, text: &str) -> Option<&'static str> {
        // A certificate may name an unknown user. Some of etcd's calls report that, and others deny
        // permission.
        let names_nobody = [USER_EMPTY.text, USER_NOT_FOUND.text].contains(&text);
        if self.by_certificate && !self.is_root && names_nobody {
            return Some(PERMISSION_DENIED.text);
        }
        REFUSALS.into_iter().find(|known| *known == text)
    }

    /// Returns whether a call must be left out, because it would break the rest of the test.
    fn skips(&self, rule: ExpectedAccess, path: &str) -> bool {
        let ends = ["AuthDisable", "MoveLeader", "LeaseRevoke", "Observe"];
        rule == ExpectedAccess::Nobody
            || self.is_root && ends.iter().any(|method| path.ends_with(method))
    }

    /// Returns the error of a gRPC call.
    async fn refusal_of(
        &self,
        rule: ExpectedAccess,
        path: &str,
        message: Vec<u8>,
    ) -> Option<&'static str> {
        if rule == ExpectedAccess::Watchers {
            let reason = watch_refusal(&self.client, &self.token, path, &message).await;
            return self.refusal(&reason);
        }
        self.refusal(&send(&self.client, &self.token, path, message).await.text)
    }
}

const REFUSALS: [&str; 3] = [PERMISSION_DENIED.text, USER_EMPTY.text, INVALID_AUTH_TOKEN.text];

/// A member with a plain listener, and a TLS listener for clients with certificates.
struct TestCluster {
    member: RealMember,
    authority: Authority,
    certificates: PathBuf,
}

impl Drop for TestCluster {
    fn drop(&mut self) {
        // A directory that remains does not fail the test.
        let _ = std::fs::remove_dir_all(&self.certificates);
    }
}

impl TestCluster {
    fn new(name: &str) -> TestCluster {
        let dir = scratch(&format!("{name}-tls"));
        let authority = Authority::new();
        let files = TlsSettings {
            trusted_ca_file: Some(write(&dir, "ca.pem", &authority.pem)),
            common_name_is_user: true,
            ..files(&dir, &authority.leaf())
        };
        let config = ServerConfig {
            client_urls: vec!["http://127.0.0.1:0".into(), "https://127.0.0.1:0".into()],
            client_tls: Some(files),
            ..local()
        };
        let member = RealMember::start_logging_in(name, Options::default(), config, Login::new(4));
        TestCluster { member, authority, certificates: dir }
    }

    /// Returns the caller with a certificate for `name`.
    async fn certified(&self, name: &'static str) -> TestCaller {
        let own = self.authority.named(name, "127.0.0.1");
        let config = client_config(self.authority.roots(), Some(&own), &["h2"]);
        let stream = connect(&self.member.other_address, config).await.expect("a handshake");
        let client = Client::over(stream, "https").await;
        let token = String::new();
        let is_root = name == "root";
        TestCaller { name, client, token, by_certificate: true, unknown: None, is_root }
    }

    /// Returns every kind of caller, with root last, and a lease to which root's secret is
    /// attached.
    async fn callers(&self) -> (Vec<TestCaller>, i64) {
        let client = Client::connect(&self.member.address).await;
        let root = enable(&client).await;
        for name in ["alice", "bob", "gone", "changed"] {
            add_user(&client, &root, name).await;
        }
        change(&client, &root, "RoleAdd", &pb::AuthRoleAddRequest { name: "b".into() }).await;
        grant(&client, &root, "b", permission(Type::Readwrite, "b", "c")).await;
        grant_role(&client, &root, "bob", "b").await;
        let gone = log_in(&client, "gone").await;
        let changed = log_in(&client, "changed").await;
        let delete = pb::AuthUserDeleteRequest { name: "gone".into() };
        change(&client, &root, "UserDelete", &delete).await;
        let change_password = pb::AuthUserChangePasswordRequest {
            name: "changed".into(),
            password: "other".into(),
            ..Default::default()
        };
        change(&client, &root, "UserChangePassword", &change_password).await;
        let lease = pb::LeaseGrantRequest { ttl: 600, id: 0 };
        let lease = call(&client, &root, "/etcdserverpb.Lease/LeaseGrant", &lease).await;
        let lease = lease.ok::<pb::LeaseGrantResponse>().id;
        let attached = pb::PutRequest { lease, ..put("secret", "v") };
        let _: pb::PutResponse = call(&client, &root, "/etcdserverpb.KV/Put", &attached).await.ok();
        let invalid = Some(INVALID_AUTH_TOKEN.text);
        let alice = log_in(&client, "alice").await;
        let bob = log_in(&client, "bob").await;
        let mut callers: Vec<TestCaller> = [
            ("nobody", "", Some(USER_EMPTY.text)),
            ("garbage", "garbage", invalid),
            ("a forger", "abcdefghijklmnop.1", invalid),
            ("deleted", &gone, invalid),
            ("with an old password", &changed, invalid),
            ("without a role", &alice, None),
            ("of another range", &bob, None),
        ]
        .map(|(name, token, unknown)| (name, token.to_owned(), unknown, false))
        .into_iter()
        .chain([("root", root.clone(), None, true)])
        .map(|(name, token, unknown, is_root)| {
            let client = client.clone();
            TestCaller { name, client, token, by_certificate: false, unknown, is_root }
        })
        .collect();
        for name in ["alice", "bob", "gone", "", "root"] {
            callers.push(self.certified(name).await);
        }
        callers.sort_by_key(|who| who.is_root);
        (callers, lease)
    }
}

#[test]
fn every_call_and_every_caller() {
    let scene = TestCluster::new("auth-matrix");
    run(async {
        let (callers, lease) = scene.callers().await;
        let mut asked = 0;
        for caller in &callers {
            for path in RPCS {
                let (rule, message) = row(path, lease);
                if caller.skips(rule, path) {
                    continue;
                }
                let found = caller.refusal_of(rule, path, message).await;
                let name = caller.name;
                let certified = caller.by_certificate;
                assert_eq!(found, caller.expected(rule), "{path} by {name:?} {certified}");
                asked += 1;
            }
        }
        assert!(asked > 13 * 45, "{asked} questions");
    });
}

/// Opens a watch and returns the error in the first response.
async fn watch_refusal(client: &Client, token: &str, path: &str, message: &[u8]) -> String {
    let mut stream = Stream::open(client, token, path).await;
    stream.send(message);
    let first = stream.next().await.expect("a watch is answered");
    let first = pb::WatchResponse::decode(first).expect("a response");
    assert!(first.created, "a refused watch is one that was created and cancelled");
    reason_in(&first.cancel_reason)
}

/// Returns the description in Go's text of an error.
fn reason_in(text: &str) -> String {
    text.split_once("desc = ").map_or(text, |(_, reason)| reason).to_owned()
}
