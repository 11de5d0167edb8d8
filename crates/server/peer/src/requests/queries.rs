//! Queries to a peer outside raft (http.md 3.3).

use std::io;
use std::time::Duration;

use bytes::Bytes;
use http::header::{AUTHORIZATION, CONTENT_TYPE, HeaderValue};
use http::{Method, Request};
use mainstay_member_runtime::{
    AUTHORIZED_HEADER, CallError, PeerAnswer, PeerCall, PeerFeatures, PeerHash,
};
use mainstay_membership::Member;
use mainstay_proto::{etcdserverpb as pb, leasepb};
use mainstay_types::url::Origin;
use mainstay_types::{LeaseId, Version};
use prost::Message as _;
use serde_json::Value;

use crate::paths::FEATURES_PATH;
use crate::peer::Peer;
use crate::requests::client::{FullResponse, RequestBody};
use crate::shared::Shared;

/// Timeout of a query at one URL of a peer.
const URL_TIMEOUT: Duration = Duration::from_secs(5);

/// Sends a query to a peer, at one URL after the other until one answers.
pub(crate) async fn query(
    shared: &Shared,
    peer: &Peer,
    call: &PeerCall,
) -> Result<PeerAnswer, CallError> {
    let mut problem = "the peer has no URL".to_owned();
    for origin in peer.picker.all() {
        let request = || request(shared, &origin, call);
        let asking = peer.query_pool.request(&shared.dialer, &origin, request);
        match tokio::time::timeout(URL_TIMEOUT, asking).await {
            Ok(Ok(answer)) => return parse_response(call, &answer),
            Ok(Err(error)) => problem = io::Error::from(error).to_string(),
            Err(_) => {
                // A firewall may have dropped them all, and each would cost another timeout.
                peer.query_pool.close_idle();
                problem = format!("{origin}: no answer");
            }
        }
        peer.picker.unreachable(&origin);
    }
    Err(CallError::Unreachable(problem))
}

fn request(shared: &Shared, origin: &Origin, call: &PeerCall) -> Request<RequestBody> {
    const JSON: HeaderValue = HeaderValue::from_static("application/json");
    const PROTOBUF: HeaderValue = HeaderValue::from_static("application/protobuf");
    let get = Method::GET;
    let post = Method::POST;
    let (method, path, body, kind) = match call {
        PeerCall::Version => (get, "/version".to_owned(), Bytes::new(), None),
        PeerCall::Features => (get, FEATURES_PATH.to_owned(), Bytes::new(), None),
        PeerCall::Promote { member, .. } => {
            (post, format!("/members/promote/{}", member.0), Bytes::new(), None)
        }
        PeerCall::HashKv { revision } => {
            // Go omits zero values.
            let body = match revision {
                0 => "{}".to_owned(),
                revision => format!(r#"{{"revision":{revision}}}"#),
            };
            (get, "/members/hashkv".to_owned(), body.into(), Some(JSON))
        }
        PeerCall::LeaseRenew { lease } => {
            let body = pb::LeaseKeepAliveRequest { id: lease.0 }.encode_to_vec();
            (post, "/leases".to_owned(), body.into(), Some(PROTOBUF))
        }
        PeerCall::LeaseTimes { lease, keys } => {
            let asked = pb::LeaseTimeToLiveRequest { id: lease.0, keys: *keys };
            let body = leasepb::LeaseInternalRequest { lease_time_to_live_request: Some(asked) };
            let body = body.encode_to_vec();
            (post, "/leases/internal".to_owned(), body.into(), Some(PROTOBUF))
        }
    };
    let mut request = Peer::request(shared, origin, method, &path, RequestBody::whole(body));
    if let Some(kind) = kind {
        request.headers_mut().insert(CONTENT_TYPE, kind);
    }
    if let PeerCall::Promote { token: Some(token), .. } = call
        && let Ok(token) = HeaderValue::from_str(token)
    {
        request.headers_mut().insert(AUTHORIZATION, token);
        request.headers_mut().insert(AUTHORIZED_HEADER, HeaderValue::from_static("true"));
    }
    request
}

/// Encodes the response to [`PeerCall::Features`].
pub(crate) fn features_json(about: PeerFeatures) -> String {
    format!(r#"{{"lease_checkpoints":{}}}"#, about.lease_checkpoints)
}

const NO_LEASE: &str = "lease not found";

fn parse_response(call: &PeerCall, answer: &FullResponse) -> Result<PeerAnswer, CallError> {
    match (call, answer.status) {
        // etcd's peers report a missing lease by status.
        (PeerCall::LeaseRenew { .. }, 404) if answer.text() == NO_LEASE => {
            Ok(PeerAnswer::LeaseRenewed(0))
        }
        (PeerCall::LeaseTimes { .. }, 404) if answer.text() == NO_LEASE => {
            Ok(PeerAnswer::LeaseTimes { ttl: -1, granted: 0, keys: Vec::new() })
        }
        (_, 200) => {
            parse_body(call, &answer.body).map_err(|why| CallError::Malformed(why.to_string()))
        }
        (_, status) => Err(CallError::Refused { status, body: answer.text() }),
    }
}

/// Reason why the body of a peer's response is no answer.
#[derive(Debug, thiserror::Error)]
enum AnswerError {
    #[error("not a list of members")]
    NoList,
    #[error("not an object")]
    NoObject,
    #[error("lease: renew id mismatch")]
    OtherLease,
    #[error(transparent)]
    Protobuf(#[from] mainstay_proto::prost::DecodeError),
    #[error(transparent)]
    Json(#[from] serde_json::Error),
    #[error(transparent)]
    Version(#[from] mainstay_types::ParseVersionError),
    #[error(transparent)]
    Hash(#[from] std::num::TryFromIntError),
}

fn parse_body(call: &PeerCall, body: &Bytes) -> Result<PeerAnswer, AnswerError> {
    match call {
        PeerCall::Version => version(body),
        PeerCall::HashKv { .. } => hash(body),
        PeerCall::LeaseRenew { lease } => {
            let answer = pb::LeaseKeepAliveResponse::decode(body.clone())?;
            check_lease_id(*lease, answer.id)?;
            Ok(PeerAnswer::LeaseRenewed(answer.ttl))
        }
        PeerCall::LeaseTimes { lease, .. } => {
            let answer = leasepb::LeaseInternalResponse::decode(body.clone())?;
            let times = answer.lease_time_to_live_response.unwrap_or_default();
            check_lease_id(*lease, times.id)?;
            let ttl = times.ttl;
            let granted = times.granted_ttl;
            Ok(PeerAnswer::LeaseTimes { ttl, granted, keys: times.keys })
        }
        PeerCall::Promote { .. } => {
            let Value::Array(members) = serde_json::from_slice(body)? else {
                return Err(AnswerError::NoList);
            };
            let member = |json: &Value| Member::from_json(json.to_string().as_bytes());
            let members: Result<Vec<Member>, _> = members.iter().map(member).collect();
            Ok(PeerAnswer::Promoted(members?))
        }
        PeerCall::Features => {
            let json: Value = serde_json::from_slice(body)?;
            // An older Mainstay member omits features that it does not have.
            let on = |name: &str| json.get(name).and_then(Value::as_bool).unwrap_or_default();
            if !json.is_object() {
                return Err(AnswerError::NoObject);
            }
            Ok(PeerAnswer::Features(PeerFeatures { lease_checkpoints: on("lease_checkpoints") }))
        }
    }
}

fn check_lease_id(wanted: LeaseId, answered: i64) -> Result<(), AnswerError> {
    if wanted.0 == answered { Ok(()) } else { Err(AnswerError::OtherLease) }
}

fn version(body: &Bytes) -> Result<PeerAnswer, AnswerError> {
    let json: Value = serde_json::from_slice(body)?;
    let field = |name: &str| json.get(name).and_then(Value::as_str).unwrap_or_default();
    let server: Version = field("etcdserver").parse()?;
    Ok(PeerAnswer::Version { server, cluster: field("etcdcluster").parse().ok() })
}

fn hash(body: &Bytes) -> Result<PeerAnswer, AnswerError> {
    let json: Value = serde_json::from_slice(body)?;
    if !json.is_object() {
        return Err(AnswerError::NoObject);
    }
    // Zero values are omitted.
    let number = |value: Option<&Value>| value.and_then(Value::as_i64).unwrap_or_default();
    let hash = u32::try_from(number(json.get("hash")))?;
    Ok(PeerAnswer::HashKv(PeerHash {
        hash,
        compact_revision: number(json.get("compact_revision")),
        hash_revision: number(json.get("hash_revision")),
        revision: number(json.get("header").and_then(|header| header.get("revision"))),
    }))
}

#[cfg(test)]
mod tests {
    use mainstay_types::MemberId;

    use super::*;

    fn parsed(call: &PeerCall, status: u16, body: &[u8]) -> Result<PeerAnswer, CallError> {
        parse_response(call, &FullResponse { status, body: Bytes::copy_from_slice(body) })
    }

    #[test]
    fn versions_of_three_minors() {
        let ask = |body: &str| parsed(&PeerCall::Version, 200, body.as_bytes());
        let server = |minor, patch| Version { major: 3, minor, patch };
        assert_eq!(
            ask(r#"{"etcdserver":"3.5.16","etcdcluster":"3.5.0"}"#),
            Ok(PeerAnswer::Version { server: server(5, 16), cluster: Some(server(5, 0)) })
        );
        assert_eq!(
            ask(r#"{"etcdserver":"3.7.1","etcdcluster":"not_decided","storage":"unknown"}"#),
            Ok(PeerAnswer::Version { server: server(7, 1), cluster: None })
        );
        assert!(matches!(ask("{}"), Err(CallError::Malformed(_))));
        assert!(matches!(ask("404 page not found\n"), Err(CallError::Malformed(_))));
    }

    #[test]
    fn hashes_of_old_and_new_members() {
        let call = PeerCall::HashKv { revision: 5 };
        let new =
            r#"{"header":{"revision":9},"hash":4294967295,"compact_revision":3,"hash_revision":5}"#;
        let hashed =
            PeerHash { hash: u32::MAX, compact_revision: 3, hash_revision: 5, revision: 9 };
        assert_eq!(parsed(&call, 200, new.as_bytes()), Ok(PeerAnswer::HashKv(hashed)));
        let old = r#"{"header":{"revision":9},"hash":7,"compact_revision":-1}"#;
        let hashed = PeerHash { hash: 7, compact_revision: -1, hash_revision: 0, revision: 9 };
        assert_eq!(parsed(&call, 200, old.as_bytes()), Ok(PeerAnswer::HashKv(hashed)));
        let refused = parsed(&call, 400, b"mvcc: required revision has been compacted\n");
        let body = "mvcc: required revision has been compacted".to_owned();
        assert_eq!(refused, Err(CallError::Refused { status: 400, body }));
        assert!(matches!(parsed(&call, 200, b"[]"), Err(CallError::Malformed(_))));
    }

    #[test]
    fn leases_that_are_there_and_not() {
        let call = PeerCall::LeaseRenew { lease: LeaseId(7) };
        let answer = pb::LeaseKeepAliveResponse { header: None, id: 7, ttl: 60 }.encode_to_vec();
        assert_eq!(parsed(&call, 200, &answer), Ok(PeerAnswer::LeaseRenewed(60)));
        let gone = parsed(&call, 404, b"lease not found\n");
        assert_eq!(gone, Ok(PeerAnswer::LeaseRenewed(0)));
        let other = parsed(&PeerCall::LeaseRenew { lease: LeaseId(8) }, 200, &answer);
        assert!(matches!(other, Err(CallError::Malformed(_))));
        let times = PeerCall::LeaseTimes { lease: LeaseId(7), keys: true };
        let gone = parsed(&times, 404, b"lease not found\n");
        assert_eq!(gone, Ok(PeerAnswer::LeaseTimes { ttl: -1, granted: 0, keys: vec![] }));
    }

    #[test]
    fn members_of_ours_say_what_they_are() {
        let ask = |status, body: &str| parsed(&PeerCall::Features, status, body.as_bytes());
        for lease_checkpoints in [true, false] {
            let about = PeerFeatures { lease_checkpoints };
            assert_eq!(ask(200, &features_json(about)), Ok(PeerAnswer::Features(about)));
        }
        assert_eq!(ask(200, "{}"), Ok(PeerAnswer::Features(PeerFeatures::default())));
        assert!(matches!(ask(200, "[]"), Err(CallError::Malformed(_))));
        let go = ask(404, "404 page not found\n");
        assert!(matches!(go, Err(CallError::Refused { status: 404, .. })), "{go:?}");
    }

    #[test]
    fn members_after_a_promotion() {
        let call = PeerCall::Promote { member: MemberId(1), token: None };
        let body = br#"[{"id":18446744073709551615,"peerURLs":["http://a:1"],"name":"m"}]"#;
        let Ok(PeerAnswer::Promoted(members)) = parsed(&call, 200, body) else {
            panic!("it is a list of members")
        };
        assert_eq!((members[0].id, members[0].name.as_str()), (MemberId(u64::MAX), "m"));
        let not_yet = "etcdserver: can only promote a learner member which is in sync with leader";
        let refused = parsed(&call, 412, not_yet.as_bytes());
        assert_eq!(refused, Err(CallError::Refused { status: 412, body: not_yet.to_owned() }));
    }
}
