//! Decoding of log entries into requests.
//!
//! An `InternalRaftRequest` contains its request in one of many fields. The decoder scans the top
//! level once and decodes only this field. The scan is cheaper than decoding the generated message
//! with its thirty optional fields. The scan also finds field number 2, which etcd 3.5 uses for v2
//! requests.

use bytes::Bytes;
use mainstay_auth::AuthInfo;
use mainstay_membership::{Attributes, Change, ChangeError, parse_member_id};
use mainstay_proto::{Message as _, etcdserverpb as pb, lenient, membershippb, name, raftpb};
use mainstay_raft::{ConfChangeKind, Entry, EntryKind};
use mainstay_types::{ETCD_VERSION, Index, MemberId, Term, Version};
use serde::Deserialize;

pub use crate::auth::AuthRequest;
use crate::{EntryFault, StopError, nested};

/// A decoded log entry.
#[derive(Debug)]
pub struct Decoded {
    /// The index of the entry.
    pub index: Index,
    /// The term of the entry.
    pub term: Term,
    /// The proposer's request ID, which identifies the waiting client. 0 means that no client can
    /// wait.
    pub request_id: u64,
    /// The user on whose behalf the request was proposed.
    pub auth_info: AuthInfo,
    /// The command to apply.
    pub command: Command,
}

/// The command in a log entry.
#[derive(Debug)]
pub enum Command {
    /// The first entry of a leader's term, which changes no data.
    FirstOfTerm,
    /// A change of the membership.
    ConfChange {
        /// The type of the change, for raft.
        kind: ConfChangeKind,
        /// The change of the membership.
        change: Change,
        /// The context in the proposal, for raft.
        context: Bytes,
    },
    /// A request.
    Request(Request),
}

/// All types of requests in log entries.
#[derive(Debug)]
#[expect(missing_docs, reason = "each variant is the request of that name")]
pub enum Request {
    Range(pb::RangeRequest),
    Put(pb::PutRequest),
    DeleteRange(pb::DeleteRangeRequest),
    Txn(pb::TxnRequest),
    Compaction(pb::CompactionRequest),
    LeaseGrant(pb::LeaseGrantRequest),
    LeaseRevoke(pb::LeaseRevokeRequest),
    LeaseCheckpoint(pb::LeaseCheckpointRequest),
    Alarm(pb::AlarmRequest),
    Auth(Box<AuthRequest>),
    ClusterVersionSet(Version),
    MemberAttributesSet(MemberId, Attributes),
    DowngradeInfoSet(membershippb::DowngradeInfoSetRequest),
    /// A request without effect, which only etcd's own tests write.
    DowngradeVersionTest,
    /// A v2 request of etcd 3.5 that stores nothing: a quorum read, or a tick of the v2 clock.
    V2NoOp,
}

/// Decodes an entry. An error occurs on every member of our version alike.
pub fn decode(entry: &Entry) -> Result<Decoded, StopError> {
    let stop = |why| StopError { index: entry.index, why };
    let (head, command) = match entry.kind {
        EntryKind::Normal if entry.data.is_empty() => (Head::default(), Command::FirstOfTerm),
        EntryKind::Normal => {
            let (head, request) = decode_request(&entry.data).map_err(stop)?;
            (head, Command::Request(request))
        }
        EntryKind::ConfChange => {
            let (id, change) = decode_change(&entry.data).map_err(stop)?;
            (Head::without_user(id), change)
        }
        EntryKind::ConfChangeV2 => return Err(stop(EntryFault::ConfChangeV2)),
    };
    let Head { id: request_id, auth_info } = head;
    Ok(Decoded { index: entry.index, term: entry.term, request_id, auth_info, command })
}

/// Returns the entry without the password and the token of a login. A replay needs neither, and
/// the token could still be valid.
pub fn without_credentials(entry: Entry) -> Entry {
    let top = TopLevel::scan(&entry.data).ok().filter(|_| entry.kind == EntryKind::Normal);
    if top.and_then(|top| top.request).is_none_or(|(field, _)| field != FIELD_AUTHENTICATE) {
        return entry;
    }
    let Ok(mut request) = message::<pb::InternalRaftRequest>(entry.data.clone()) else {
        return entry;
    };
    if let Some(login) = &mut request.authenticate {
        (login.password, login.simple_token) = Default::default();
    }
    Entry { data: request.encode_to_vec().into(), ..entry }
}

fn decode_change(data: &Bytes) -> Result<(u64, Command), EntryFault> {
    let entry = raftpb::ConfChange::decode(data.clone())
        .map_err(|error| EntryFault::Undecodable(error.to_string()))?;
    let change = Change::decode(&entry)?;
    let kind = entry.r#type.unwrap_or(0);
    let kind = match raftpb::ConfChangeType::try_from(kind) {
        Ok(raftpb::ConfChangeType::ConfChangeAddNode) => ConfChangeKind::AddNode,
        Ok(raftpb::ConfChangeType::ConfChangeRemoveNode) => ConfChangeKind::RemoveNode,
        Ok(raftpb::ConfChangeType::ConfChangeUpdateNode) => ConfChangeKind::UpdateNode,
        Ok(raftpb::ConfChangeType::ConfChangeAddLearnerNode) => ConfChangeKind::AddLearnerNode,
        Err(_) => return Err(ChangeError::UnknownType(kind).into()),
    };
    let context = entry.context.unwrap_or_default();
    Ok((entry.id.unwrap_or(0), Command::ConfChange { kind, change, context }))
}

/// The field numbers of an `InternalRaftRequest` that do not contain a request.
const FIELD_ID: u32 = 1;
const FIELD_V2: u32 = 2;
const FIELD_HEADER: u32 = 100;
/// The field number of a login.
const FIELD_AUTHENTICATE: u32 = 1012;

/// The request ID and the user, which accompany a request.
#[derive(Default)]
struct Head {
    id: u64,
    auth_info: AuthInfo,
}

impl Head {
    fn without_user(id: u64) -> Head {
        Head { id, auth_info: AuthInfo::default() }
    }
}

fn decode_request(data: &Bytes) -> Result<(Head, Request), EntryFault> {
    let top = match TopLevel::scan(data) {
        Ok(top) if top.v2.is_none() => top,
        // etcd 3.5 writes a v2 request either in a field of an `InternalRaftRequest` or without
        // one.
        Ok(TopLevel { v2: Some(inner), .. }) => {
            let request = pb::Request::decode(inner.clone())
                .or_else(|_| pb::Request::decode(data.clone()))
                .or_else(|_| lenient::decode(inner))
                .or_else(|_| lenient::decode(data.clone()))
                .map_err(undecodable)?;
            return v2_request(request);
        }
        Ok(_) | Err(_) => {
            return v2_request(message(data.clone())?);
        }
    };
    let header = top.header.map(with_names::<pb::RequestHeader>).transpose()?;
    let pb::RequestHeader { id, username: user, auth_revision: revision } =
        header.unwrap_or_default();
    let id = if top.id == 0 { id } else { top.id };
    let head = Head { id, auth_info: AuthInfo { user, revision } };
    match top.request {
        Some((field, body)) if top.more.is_empty() => Ok((head, decode_field(field, body)?)),
        first => {
            let fields = first.map(|(field, _)| field).into_iter().chain(top.more).collect();
            Err(EntryFault::UnknownRequest { ours: ETCD_VERSION, fields })
        }
    }
}

fn decode_field(field: u32, body: Bytes) -> Result<Request, EntryFault> {
    Ok(match field {
        3 => Request::Range(message(body)?),
        4 => Request::Put(message(body)?),
        5 => Request::DeleteRange(message(body)?),
        6 => Request::Txn(txn(body).map_err(undecodable)?),
        7 => Request::Compaction(message(body)?),
        8 => Request::LeaseGrant(message(body)?),
        9 => Request::LeaseRevoke(message(body)?),
        10 => Request::Alarm(message(body)?),
        11 => Request::LeaseCheckpoint(message(body)?),
        1300 => cluster_version_set(message(body)?)?,
        1301 => member_attributes_set(message(body)?),
        1302 => Request::DowngradeInfoSet(message(body)?),
        9900 => Request::DowngradeVersionTest,
        other => match AuthRequest::decode(other, body)? {
            Some(request) => Request::Auth(Box::new(request)),
            None => {
                let fields = vec![other];
                return Err(EntryFault::UnknownRequest { ours: ETCD_VERSION, fields });
            }
        },
    })
}

fn message<M: prost::Name + Default>(body: Bytes) -> Result<M, EntryFault> {
    lenient::decode(body).map_err(undecodable)
}

/// Decodes a message that has names of users or roles.
pub(crate) fn with_names<M: prost::Name + Default>(body: Bytes) -> Result<M, EntryFault> {
    let escaped = name::may_need_escapes(&body).then(|| lenient::rewrite::<M>(&body));
    message(escaped.flatten().unwrap_or(body))
}

fn txn(body: Bytes) -> Result<pb::TxnRequest, prost::DecodeError> {
    let rewritten = |error| lenient::rewrite::<pb::TxnRequest>(&body).ok_or(error);
    nested::decode_txn(body.clone()).or_else(|error| nested::decode_txn(rewritten(error)?))
}

fn undecodable(error: mainstay_proto::prost::DecodeError) -> EntryFault {
    EntryFault::Undecodable(error.to_string())
}

fn cluster_version_set(
    request: membershippb::ClusterVersionSetRequest,
) -> Result<Request, EntryFault> {
    match request.ver.parse() {
        Ok(version) => Ok(Request::ClusterVersionSet(version)),
        Err(_) => Err(EntryFault::ClusterVersion(request.ver)),
    }
}

fn member_attributes_set(request: membershippb::ClusterMemberAttrSetRequest) -> Request {
    let attributes = request.member_attributes.unwrap_or_default();
    Request::MemberAttributesSet(
        MemberId(request.member_id),
        Attributes { name: attributes.name, client_urls: attributes.client_urls },
    )
}

/// The attributes that a member of etcd 3.5 publishes, as JSON.
#[derive(Deserialize)]
struct AttributesJson {
    #[serde(default)]
    name: String,
    #[serde(rename = "clientURLs", default)]
    client_urls: Option<Vec<String>>,
}

/// Converts the v2 requests that etcd 3.5 writes by itself (disk.md 10). All others changed
/// a store that no longer exists.
fn v2_request(request: pb::Request) -> Result<(Head, Request), EntryFault> {
    let head = Head::without_user(request.id.unwrap_or(0));
    let method = request.method.clone().unwrap_or_default();
    let path = request.path.clone().unwrap_or_default();
    if matches!(method.as_str(), "QGET" | "SYNC") {
        return Ok((head, Request::V2NoOp));
    }
    let unconditional = request.prev_exist.is_none()
        && request.prev_index.unwrap_or(0) == 0
        && request.prev_value.as_deref().unwrap_or_default().is_empty();
    if method != "PUT" || !unconditional {
        return Err(EntryFault::V2Request { method, path });
    }
    let value = request.val.unwrap_or_default();
    if path == "/0/version" {
        return match value.parse() {
            Ok(version) => Ok((head, Request::ClusterVersionSet(version))),
            Err(_) => Err(EntryFault::V2Value { path, value }),
        };
    }
    let Some(member) = attributes_path(&path) else {
        return Err(EntryFault::V2Request { method, path });
    };
    match serde_json::from_str::<AttributesJson>(&value) {
        Ok(json) => {
            let client_urls = json.client_urls.unwrap_or_default();
            let attributes = Attributes { name: json.name, client_urls };
            Ok((head, Request::MemberAttributesSet(member, attributes)))
        }
        Err(_) => Err(EntryFault::V2Value { path, value }),
    }
}

/// Returns the member ID in the path `/0/members/ID/attributes`.
fn attributes_path(path: &str) -> Option<MemberId> {
    parse_member_id(path.strip_prefix("/0/members/")?.strip_suffix("/attributes")?)
}

/// The top level of an `InternalRaftRequest`, without decoding the nested messages.
#[derive(Default)]
struct TopLevel {
    id: u64,
    header: Option<Bytes>,
    v2: Option<Bytes>,
    request: Option<(u32, Bytes)>,
    /// The numbers of further request fields. A valid entry has none.
    more: Vec<u32>,
}

impl TopLevel {
    fn scan(data: &Bytes) -> Result<TopLevel, ()> {
        let mut top = TopLevel::default();
        let mut at = 0;
        while at < data.len() {
            let tag = varint(data, &mut at)?;
            let field = u32::try_from(tag >> 3).map_err(|_| ())?;
            match tag & 7 {
                0 => {
                    let value = varint(data, &mut at)?;
                    if field == FIELD_ID {
                        top.id = value;
                    }
                }
                1 => at += 8,
                2 => {
                    let len = usize::try_from(varint(data, &mut at)?).map_err(|_| ())?;
                    let end = at.checked_add(len).filter(|end| *end <= data.len()).ok_or(())?;
                    top.add_field(field, data.slice(at..end))?;
                    at = end;
                }
                5 => at += 4,
                _ => return Err(()),
            }
        }
        if at == data.len() { Ok(top) } else { Err(()) }
    }

    fn add_field(&mut self, field: u32, body: Bytes) -> Result<(), ()> {
        match field {
            0 | FIELD_ID => return Err(()),
            FIELD_V2 => self.v2 = Some(body),
            FIELD_HEADER => self.header = Some(body),
            _ if self.request.is_none() => self.request = Some((field, body)),
            _ => self.more.push(field),
        }
        Ok(())
    }
}

pub(crate) fn varint(data: &[u8], at: &mut usize) -> Result<u64, ()> {
    let mut value = 0u64;
    for shift in (0..64).step_by(7) {
        let byte = *data.get(*at).ok_or(())?;
        *at += 1;
        value |= u64::from(byte & 0x7f) << shift;
        if byte < 0x80 {
            return Ok(value);
        }
    }
    Err(())
}

#[cfg(test)]
mod tests;
