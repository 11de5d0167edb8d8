//! Tests for the content of the audit log, and for the values that must never be in it.

use std::cell::Cell;
use std::path::PathBuf;
use std::rc::Rc;
use std::time::Duration;

use mainstay_audit::{AuditLog, AuditLogSettings, AuditPolicy};
use mainstay_grpc::errors::PERMISSION_DENIED;
use mainstay_grpc::method::Rpc;
use mainstay_proto::prost::Message as _;
use mainstay_proto::v3electionpb::CampaignRequest;
use mainstay_proto::{RPCS, etcdserverpb as pb};
use mainstay_testing::TIMEOUT;
use mainstay_types::limits::{
    AUDIT_QUEUE_BYTES_MAX, AUDIT_RECORD_BYTES_MAX, AUDIT_RECORDS_WAITING_MAX,
};
use serde_json::{Value, json};

use super::matrix::expected_access_and_request;
use super::*;
use crate::api::{Protocol, RpcCall};
use crate::audit::PendingAuditRecord;
use crate::tests::client::{GrpcClient, http_get, put_request, run, wait_until};
use crate::tests::gateway::post_json;
use crate::tests::listeners::create_temp_dir;
use crate::tests::member::{Setup, TestMember, local_config};

/// A marker for sensitive data, which must never appear in the audit log.
const SECRET: &str = "hush-hush";

struct AuditFixture {
    member: TestMember,
    audit_log: AuditLog,
    path: PathBuf,
}

impl AuditFixture {
    /// Starts a member that records all calls.
    fn start(name: &str) -> AuditFixture {
        let calls: Vec<&str> = RPCS.iter().map(|path| &path[1..]).collect();
        let policy = AuditPolicy::parse("rules: []", &calls).expect("a policy");
        AuditFixture::start_with_policy(name, policy)
    }

    fn start_with_policy(name: &str, policy: AuditPolicy) -> AuditFixture {
        let dir = create_temp_dir(&format!("{name}-log"));
        std::fs::create_dir_all(&dir).expect("a directory");
        let path = dir.join("audit.log");

        let settings = AuditLogSettings { path: path.clone(), rotation: None, policy };
        let audit_log = AuditLog::start(settings).expect("started");

        let member = Setup::with_config(local_config())
            .start_customized(|server| server.with_audit(Some(audit_log.clone())));
        AuditFixture { member, audit_log, path }
    }

    /// Returns all records, after asserting that none was lost or contains [`SECRET`].
    fn read_records(&self) -> Vec<Value> {
        self.audit_log.flush_or_report();
        assert_eq!(self.audit_log.counts().lost, 0);
        let text = std::fs::read_to_string(&self.path).expect("the file");
        assert!(!text.contains(SECRET), "{text}");
        text.lines().map(|line| serde_json::from_str(line).expect("JSON")).collect()
    }
}

impl Drop for AuditFixture {
    fn drop(&mut self) {
        let _ = std::fs::remove_dir_all(self.path.parent().expect("a parent directory"));
    }
}

#[test]
fn audit_log_records_every_rpc() {
    let fixture = AuditFixture::start("audit-all");
    let called_methods = run(async {
        let client = GrpcClient::connect(&fixture.member.address()).await;
        let root_token = enable_auth(&client).await;
        add_user(&client, &root_token, "bob").await;
        let bob_token = log_in(&client, "bob").await;

        let mut called_methods = Vec::new();
        for path in RPCS.iter().filter(|path| **path != "/grpc.health.v1.Health/Watch") {
            let (_, message) = expected_access_and_request(path, 1);
            if path.ends_with("Watch/Watch") {
                let mut stream = open_with_token(&client, &bob_token, path).await;
                stream.send(&message);
                stream.next().await.expect("a response");
            } else {
                send_with_token(&client, &bob_token, path, message).await;
            }
            called_methods.push(&path[1..]);
        }
        called_methods
    });

    let records = fixture.read_records();
    let bob_records = records.iter().filter(|record| {
        record["user"] == "bob" || record["call"] == "etcdserverpb.Auth/Authenticate"
    });
    for call in called_methods {
        let call_records: Vec<_> = records.iter().filter(|record| record["call"] == call).collect();
        assert!(!call_records.is_empty(), "{call}");
        for record in call_records {
            for field in ["ts", "remote", "by", "api", "code", "took_us"] {
                assert!(!record[field].is_null(), "{field} of {record}");
            }
        }
    }
    assert!(bob_records.count() > 45);

    let denied_put = records
        .iter()
        .find(|record| record["call"] == "etcdserverpb.KV/Put" && record["user"] == "bob")
        .expect("bob's put is recorded");
    assert_eq!(denied_put["message"], PERMISSION_DENIED.message);
    assert_eq!(denied_put["code"], "PermissionDenied");
    assert_eq!(denied_put["items"], json!([{"op": "put", "key": "secret"}]));
    assert_eq!(denied_put["by"], "token");
}

fn secret_value() -> Bytes {
    Bytes::from_static(SECRET.as_bytes())
}

/// Returns a transaction with secrets in place of all values, two levels deep.
fn txn_with_secrets() -> pb::TxnRequest {
    use pb::request_op::Request as Op;
    let to_request_op = |to_request_op| pb::RequestOp { request: Some(to_request_op) };
    let value = pb::compare::TargetUnion::Value(secret_value());
    let target = pb::compare::CompareTarget::Value.into();
    let compare =
        pb::Compare { key: "c".into(), target, target_union: Some(value), ..Default::default() };
    let delete_request =
        pb::DeleteRangeRequest { key: "d".into(), range_end: "e".into(), prev_kv: true };

    let nested_txn = pb::TxnRequest {
        success: vec![to_request_op(Op::RequestPut(put_request("inner", SECRET)))],
        ..Default::default()
    };
    pb::TxnRequest {
        compare: vec![compare],
        success: vec![
            to_request_op(Op::RequestPut(put_request("p", SECRET))),
            to_request_op(Op::RequestTxn(nested_txn)),
        ],
        failure: vec![to_request_op(Op::RequestDeleteRange(delete_request))],
    }
}

#[test]
fn audit_log_omits_values_passwords_and_tokens() {
    let fixture = AuditFixture::start("audit-secrets");
    run(async {
        let client = GrpcClient::connect(&fixture.member.address()).await;
        let put_response: pb::PutResponse =
            call_with_token(&client, "", "/etcdserverpb.KV/Put", &put_request("p", SECRET))
                .await
                .ok();
        let revision = put_response.header.expect("a header").revision;
        let _: pb::TxnResponse =
            call_with_token(&client, "", "/etcdserverpb.KV/Txn", &txn_with_secrets()).await.ok();
        let range_all =
            pb::RangeRequest { key: "\0".into(), range_end: "\0".into(), ..Default::default() };
        let _: pb::RangeResponse =
            call_with_token(&client, "", "/etcdserverpb.KV/Range", &range_all).await.ok();

        let request = pb::AuthUserAddRequest {
            name: "eve".into(),
            password: SECRET.into(),
            hashed_password: SECRET.into(),
            options: None,
        };
        call_with_token(&client, "", "/etcdserverpb.Auth/UserAdd", &request).await;
        let request = pb::AuthUserChangePasswordRequest {
            name: "eve".into(),
            password: SECRET.into(),
            hashed_password: SECRET.into(),
        };
        call_with_token(&client, "", "/etcdserverpb.Auth/UserChangePassword", &request).await;
        let login = pb::AuthenticateRequest { name: "eve".into(), password: SECRET.into() };
        call_with_token(&client, "", "/etcdserverpb.Auth/Authenticate", &login).await;
        call_with_token(&client, SECRET, "/etcdserverpb.KV/Put", &put_request("p", SECRET)).await;

        let campaign_request =
            CampaignRequest { name: "n".into(), lease: 0, value: secret_value() };
        call_with_token(&client, "", "/v3electionpb.Election/Campaign", &campaign_request).await;

        // A malformed request may also contain a value, so its content is not recorded.
        send_with_token(
            &client,
            "",
            "/etcdserverpb.KV/Put",
            [&b"\x12\x7f"[..], SECRET.as_bytes()].concat(),
        )
        .await;
        let body = format!("{{\"key\": \"Zw==\", \"value\": \"{SECRET}");
        post_json(&fixture.member.address(), "/v3/kv/put", &body).await;
        http_get(&fixture.member.address(), &format!("/v3/kv/{SECRET}")).await;
        assert_eq!(revision, 2);
    });

    let records = fixture.read_records();
    let txn =
        records.iter().find(|record| record["call"] == "etcdserverpb.KV/Txn").expect("the txn");
    let expected = json!([
        {"op": "compare", "key": "c"}, {"op": "then put", "key": "p"},
        {"op": "then put", "key": "inner"},
        {"op": "else delete_range", "key": "d", "range_end": "e"},
    ]);
    assert_eq!(txn["items"], expected);

    let put_record = &records[0];
    assert_eq!((&put_record["revision"], &put_record["code"]), (&json!(2), &json!("OK")));
    let login = records.iter().find(|record| record["call"] == "etcdserverpb.Auth/Authenticate");
    assert_eq!(login.expect("the login")["about_user"], "eve");
}

#[test]
fn audit_log_records_canceled_call() {
    let fixture = AuditFixture::start("audit-given-up");
    run(async {
        let client = GrpcClient::connect(&fixture.member.address()).await;

        // The first candidate wins the election, so the second one has to wait.
        let campaign_request =
            |name: &str| CampaignRequest { name: name.to_owned().into(), ..Default::default() };
        call_with_token(&client, "", "/v3electionpb.Election/Campaign", &campaign_request("line"))
            .await;

        let request = client.request("/v3electionpb.Election/Campaign");
        let (response, mut request_stream) = client.open(request).await;
        request_stream
            .send_data(grpc_frame(&campaign_request("line").encode_to_vec()), true)
            .expect("sent");

        // The second candidate is waiting as soon as its key exists.
        let candidate_range = pb::RangeRequest {
            key: "line/".into(),
            range_end: "line0".into(),
            ..Default::default()
        };
        loop {
            let range_response =
                call_with_token(&client, "", "/etcdserverpb.KV/Range", &candidate_range).await;
            if range_response.ok::<pb::RangeResponse>().count == 2 {
                break;
            }
        }

        request_stream.send_reset(h2::Reason::CANCEL);
        drop(response);
        let is_canceled_campaign =
            |record: &Value| record["code"] == "Canceled" && record["items"][0]["op"] == "campaign";
        while !fixture.read_records().iter().any(is_canceled_campaign) {
            tokio::time::sleep(Duration::from_millis(5)).await;
        }
    });
}

/// A call that waits for a long time (a lock or a stream) must not use up audit log capacity.
#[test]
fn waiting_calls_do_not_use_up_audit_log_capacity() {
    let fixture = AuditFixture::start("audit-waiting");
    run(async {
        let call = RpcCall::new(
            Rpc::HealthWatch.method(),
            http::HeaderMap::new(),
            &Rc::default(),
            Protocol::Grpc,
        );

        let mut pending_records = Vec::new();
        for _ in 0..=AUDIT_RECORDS_WAITING_MAX {
            let record =
                PendingAuditRecord::new(Some(&fixture.audit_log), &call, None).expect("recorded");
            tokio::time::timeout(TIMEOUT, record.wait_for_capacity())
                .await
                .expect("a free audit log slot");
            pending_records.push(record);
        }

        let record_count = pending_records.len();
        for record in pending_records {
            record.finish(Ok(()), &[]).await;
        }
        assert_eq!(fixture.read_records().len(), record_count);
    });
}

#[test]
fn full_audit_log_delays_only_calls_that_are_recorded() {
    let fixture = AuditFixture::start_with_policy("audit-reads", AuditPolicy::default());
    run(async {
        let client = GrpcClient::connect(&fixture.member.address()).await;
        let revision = fixture.member.local.revision();
        let range = |revision| pb::RangeRequest { key: "k".into(), revision, ..Default::default() };
        let mut slots = Vec::new();
        for _ in 0..AUDIT_QUEUE_BYTES_MAX / AUDIT_RECORD_BYTES_MAX {
            slots.push(fixture.audit_log.try_reserve().expect("a free slot"));
        }

        let is_full = Cell::new(true);
        let put = async {
            client.call("/etcdserverpb.KV/Put", &put_request("k", "v")).await;
            assert!(!is_full.get(), "the put has not waited");
        };
        let failing_read = async {
            client.call("/etcdserverpb.KV/Range", &range(9_000)).await;
            assert!(!is_full.get(), "the failed read has not waited");
        };
        let successful_reads = async {
            for _ in 0..10 {
                assert_eq!(client.call("/etcdserverpb.KV/Range", &range(0)).await.text, "");
            }
            assert_eq!(fixture.member.local.revision(), revision);
            is_full.set(false);
            drop(slots);
        };
        let calls = async { tokio::join!(put, failing_read, successful_reads) };
        tokio::time::timeout(TIMEOUT, calls).await.expect("successful reads are not blocked");

        assert_eq!(fixture.read_records().len(), 2);
    });
}

#[test]
fn full_audit_log_delays_only_reads_of_recorded_keys() {
    let rules = "rules:
- {detail: keys, calls: [Range], prefixes: [/secrets/]}
- {detail: none, calls: [Range], outcomes: done}";
    let policy = AuditPolicy::parse(rules, &["etcdserverpb.KV/Range"]).expect("a policy");
    let fixture = AuditFixture::start_with_policy("audit-prefixes", policy);
    run(async {
        let client = GrpcClient::connect(&fixture.member.address()).await;
        let read = async |key: &'static str| {
            let request = pb::RangeRequest { key: key.into(), ..Default::default() };
            assert_eq!(client.call("/etcdserverpb.KV/Range", &request).await.text, "");
        };
        let slots: Vec<_> = (0..AUDIT_QUEUE_BYTES_MAX / AUDIT_RECORD_BYTES_MAX)
            .map(|_| fixture.audit_log.try_reserve().expect("a free slot"))
            .collect();

        let is_full = Cell::new(true);
        let recorded_read = async {
            read("/secrets/a").await;
            assert!(!is_full.get(), "the recorded read has not waited");
        };
        let other_reads = async {
            for _ in 0..10 {
                read("/pods/a").await;
            }
            is_full.set(false);
            drop(slots);
        };
        let calls = async { tokio::join!(recorded_read, other_reads) };
        tokio::time::timeout(TIMEOUT, calls).await.expect("other reads are not blocked");

        assert_eq!(fixture.read_records().len(), 1);
    });
}

#[test]
fn full_audit_log_does_not_delay_lease_renewal() {
    let fixture = AuditFixture::start("audit-renewal");
    run(async {
        let client = GrpcClient::connect(&fixture.member.address()).await;
        let _slots: Vec<_> = std::iter::from_fn(|| fixture.audit_log.try_reserve()).collect();

        let renewal = async {
            let mut stream =
                open_with_token(&client, "", "/etcdserverpb.Lease/LeaseKeepAlive").await;
            stream.send(&pb::LeaseKeepAliveRequest { id: 1 }.encode_to_vec());
            stream.next().await.expect("a response");
        };
        tokio::time::timeout(TIMEOUT, renewal).await.expect("the renewal is not blocked");
    });
}

#[test]
fn full_audit_log_does_not_delay_cleanup_of_canceled_lock() {
    let fixture = AuditFixture::start("audit-lock");
    let path = "/v3lockpb.Lock/Lock";

    run(async {
        let client = GrpcClient::connect(&fixture.member.address()).await;

        // Use long leases: a default lease could expire and delete the key by itself.
        for id in [1, 2] {
            let grant_request = pb::LeaseGrantRequest { id, ttl: 9_000 };
            assert_eq!(
                client.call("/etcdserverpb.Lease/LeaseGrant", &grant_request).await.text,
                ""
            );
        }

        let lock_request =
            |lease| mainstay_proto::v3lockpb::LockRequest { name: "l".into(), lease };
        assert_eq!(client.call(path, &lock_request(1)).await.text, "");
        let mut waiter = open_with_token(&client, "", path).await;
        waiter.send(&lock_request(2).encode_to_vec());

        // The second call is waiting as soon as it watches the lock holder's key.
        let wait_for_watch = async {
            while !fixture.read_records().iter().any(|record| record.to_string().contains("Watch"))
            {
                tokio::task::yield_now().await;
            }
        };
        tokio::time::timeout(TIMEOUT, wait_for_watch).await.expect("the call starts watching");

        let _slots: Vec<_> = std::iter::from_fn(|| fixture.audit_log.try_reserve()).collect();
        let revision_before = fixture.member.local.revision();
        waiter.request_stream.send_reset(h2::Reason::CANCEL);
        wait_until(|| fixture.member.local.revision() > revision_before).await;
    });
}
