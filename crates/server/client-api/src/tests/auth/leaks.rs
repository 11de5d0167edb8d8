//! Tests that refused requests reveal nothing about the data, and do not affect other clients.

use mainstay_grpc::errors::PERMISSION_DENIED;
use mainstay_proto::authpb::permission::Type;
use mainstay_proto::etcdserverpb as pb;
use pb::request_op::Request as Op;

use super::super::client::{Client, run};
use super::super::real::{all, put};
use super::*;

const TXN: &str = "/etcdserverpb.KV/Txn";

/// Returns the tokens of root, and of a user who may write `a` and read nothing.
async fn set_up(client: &Client) -> (String, String) {
    let root = enable(client).await;
    add_user(client, &root, "u").await;
    change(client, &root, "RoleAdd", &pb::AuthRoleAddRequest { name: "r".into() }).await;
    grant(client, &root, "r", permission(Type::Write, "a", "")).await;
    grant_role(client, &root, "u", "r").await;
    let token = log_in(client, "u").await;
    (root, token)
}

/// The error for a response that is too long contains its length. A client without read permission
/// must not get it, because it could count keys that way.
#[test]
fn response_length_is_hidden_from_unauthorized_users() {
    let member = member("auth-told-length");
    run(async {
        let client = Client::connect(&member.address).await;
        let (root, token) = set_up(&client).await;
        for n in 0..30 {
            let large = put(&format!("secret{n}"), &"x".repeat(1_500_000));
            let put = call(&client, &root, "/etcdserverpb.KV/Put", &large).await;
            let _: pb::PutResponse = put.ok();
        }
        // The estimate uses the size of the db file, which this call updates.
        let hash = call(&client, &root, "/etcdserverpb.Maintenance/Hash", &pb::HashRequest {});
        let _: pb::HashResponse = hash.await.ok();
        let range = pb::RequestOp { request: Some(Op::RequestRange(all())) };
        let txn = pb::TxnRequest { success: vec![range; 128], ..Default::default() };
        let answer = call(&client, &root, TXN, &txn).await;
        assert!(answer.text.contains("the call needs"), "{answer:?}");
        let answer = call(&client, &token, TXN, &txn).await;
        answer.assert_refused(PERMISSION_DENIED.code, PERMISSION_DENIED.text);
    });
}

/// The alarm for a full quota blocks all writes. A request without permission must not raise it.
#[test]
fn unauthorized_writes_do_not_raise_the_quota_alarm() {
    let options = Options { quota_bytes: 1_000_000, ..Options::default() };
    let member = RealMember::start_logging_in("auth-told-quota", options, local(), Login::new(4));
    run(async {
        let client = Client::connect(&member.address).await;
        let (root, token) = set_up(&client).await;
        let large = put("b", &"x".repeat(1_100_000));
        let answer = call(&client, &token, "/etcdserverpb.KV/Put", &large).await;
        answer.assert_refused(PERMISSION_DENIED.code, PERMISSION_DENIED.text);
        let small = put("b", "v");
        let _: pb::PutResponse = call(&client, &root, "/etcdserverpb.KV/Put", &small).await.ok();
    });
}

/// A key may be attached to a lease after the permission check, and must not be returned with the
/// others.
#[test]
fn keys_of_a_lease_are_looked_at_when_they_are_told() {
    let member = member("auth-told-lease");
    run(async {
        let client = Client::connect(&member.address).await;
        let (root, token) = set_up(&client).await;
        let lease = pb::LeaseGrantRequest { ttl: 600, id: 7 };
        let lease = call(&client, &root, "/etcdserverpb.Lease/LeaseGrant", &lease).await;
        let lease = lease.ok::<pb::LeaseGrantResponse>().id;
        let hanging = async {
            for n in 0..400 {
                let lease = if n % 2 == 0 { lease } else { 0 };
                let put = pb::PutRequest { lease, ..put("secret", "v") };
                let _: pb::PutResponse =
                    call(&client, &root, "/etcdserverpb.KV/Put", &put).await.ok();
            }
        };
        let asking = async {
            loop {
                let ask = pb::LeaseTimeToLiveRequest { id: lease, keys: true };
                let path = "/etcdserverpb.Lease/LeaseTimeToLive";
                let answer = call(&client, &token, path, &ask).await;
                if answer.text != PERMISSION_DENIED.text {
                    let times: pb::LeaseTimeToLiveResponse = answer.ok();
                    assert_eq!(times.keys, Vec::<Bytes>::new());
                }
            }
        };
        tokio::select! {
            () = hanging => {}
            () = asking => {}
        }
    });
}

#[test]
fn a_name_with_escapes_does_not_log_in_with_the_password_of_another() {
    let member = member("auth-escaped-name");
    run(async {
        let client = Client::connect(&member.address).await;
        let root = super::enable(&client).await;
        let name = "a\u{10ffe9}";
        let escaped = mainstay_proto::name::text(name.as_bytes());
        for user in [name, &escaped] {
            super::add_user(&client, &root, user).await;
        }
        let request = pb::AuthenticateRequest { name: escaped, password: format!("{name}'s") };
        assert_ne!(client.call("/etcdserverpb.Auth/Authenticate", &request).await.code, 0);
    });
}
