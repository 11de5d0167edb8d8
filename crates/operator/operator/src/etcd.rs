//! Calls to the members of etcd.

use std::collections::BTreeMap;
use std::future::Future;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use mainstay_client::{Client, ConnectError, Options};
use mainstay_grpc::errors;
use mainstay_proto::etcdserverpb as pb;

/// Endpoint of this host's member.
pub(crate) const OWN: &str = "https://127.0.0.1:2379";
/// Timeout of a call, including the connection.
const TIMEOUT: Duration = Duration::from_secs(4);
/// Timeout of a defragmentation, which blocks an upstream member's etcd.
const DEFRAGMENT_TIMEOUT: Duration = Duration::from_secs(600);
/// Time between two compactions at a revision that does not exist yet.
const REVISION_RETRY: Duration = Duration::from_secs(1);
/// Keys and values of one page of a read. A value has up to 1.5 MiB.
const PAGE: i64 = 200;

/// Client of all members.
#[derive(Clone, Debug)]
pub(crate) struct Etcd {
    options: Options,
    /// Connections by endpoint.
    clients: Arc<Mutex<BTreeMap<String, Client>>>,
}

/// Reason why a call to a member has failed.
#[derive(Debug, thiserror::Error)]
pub(crate) enum EtcdError {
    #[error(transparent)]
    Connect(Box<ConnectError>),
    #[error("{}", .0.message())]
    Refused(tonic::Status),
    #[error("etcd did not respond in time")]
    Timeout,
}

impl EtcdError {
    /// Returns whether the member responded with this error of etcd's API.
    pub(crate) fn is(&self, named: &errors::EtcdError) -> bool {
        let status = match self {
            EtcdError::Refused(status) => status,
            EtcdError::Connect(error) => match &**error {
                ConnectError::Refused(status) => status,
                _ => return false,
            },
            EtcdError::Timeout => return false,
        };
        errors::by_text(status.message()) == Some(*named)
    }
}

fn refused(status: tonic::Status) -> EtcdError {
    EtcdError::Refused(status)
}

impl Etcd {
    pub(crate) fn new(options: Options) -> Etcd {
        Etcd { options, clients: Arc::default() }
    }

    fn clients(&self) -> MutexGuard<'_, BTreeMap<String, Client>> {
        self.clients.lock().unwrap_or_else(PoisonError::into_inner)
    }

    async fn client(&self, endpoint: &str) -> Result<Client, EtcdError> {
        if let Some(known) = self.clients().get(endpoint) {
            return Ok(known.clone());
        }
        let client = Client::connect(endpoint, &self.options).await;
        let client = client.map_err(|error| EtcdError::Connect(Box::new(error)))?;
        self.clients().insert(endpoint.to_owned(), client.clone());
        Ok(client)
    }

    /// Limits the time of a call. After an error all connections are made anew, which also reads
    /// renewed certificates.
    async fn within<T>(
        &self,
        limit: Duration,
        call: impl Future<Output = Result<T, EtcdError>>,
    ) -> Result<T, EtcdError> {
        let result = tokio::time::timeout(limit, call).await;
        let result = result.unwrap_or(Err(EtcdError::Timeout));
        result.inspect_err(|_| self.clients().clear())
    }

    /// Returns the members by a linearizable read.
    pub(crate) async fn members(&self, endpoint: &str) -> Result<Vec<pb::Member>, EtcdError> {
        Ok(self.member_list(endpoint).await?.members)
    }

    /// Returns the response to a linearizable read of the members.
    pub(crate) async fn member_list(
        &self,
        endpoint: &str,
    ) -> Result<pb::MemberListResponse, EtcdError> {
        self.within(TIMEOUT, async {
            let client = self.client(endpoint).await?;
            let request = pb::MemberListRequest { linearizable: true };
            let answer = client.cluster().member_list(request).await.map_err(refused)?;
            Ok(answer.into_inner())
        })
        .await
    }

    /// Returns the status of the member at `endpoint`.
    pub(crate) async fn status(&self, endpoint: &str) -> Result<pb::StatusResponse, EtcdError> {
        self.within(TIMEOUT, async {
            let client = self.client(endpoint).await?;
            let answer =
                client.maintenance().status(pb::StatusRequest {}).await.map_err(refused)?;
            Ok(answer.into_inner())
        })
        .await
    }

    /// Returns whether the member answers a linearizable read.
    pub(crate) async fn is_healthy(&self, endpoint: &str) -> bool {
        let read = async {
            let client = self.client(endpoint).await?;
            let request = pb::RangeRequest { key: "health".into(), ..Default::default() };
            client.kv().range(request).await.map_err(refused)
        };
        self.within(TIMEOUT, read).await.is_ok()
    }

    /// Returns whether a member has raised an alarm.
    pub(crate) async fn has_alarm(&self, endpoint: &str) -> Result<bool, EtcdError> {
        self.within(TIMEOUT, async {
            let client = self.client(endpoint).await?;
            let answer = client.maintenance().alarm(pb::AlarmRequest::default()).await;
            Ok(!answer.map_err(refused)?.into_inner().alarms.is_empty())
        })
        .await
    }

    /// Gives leadership to the member `id`. Only the leader accepts the call.
    pub(crate) async fn move_leader(&self, endpoint: &str, id: u64) -> Result<(), EtcdError> {
        self.within(TIMEOUT, async {
            let client = self.client(endpoint).await?;
            let request = pb::MoveLeaderRequest { target_id: id };
            client.maintenance().move_leader(request).await.map(drop).map_err(refused)
        })
        .await
    }

    /// Adds a learner, and returns all members.
    pub(crate) async fn add_learner(
        &self,
        endpoint: &str,
        peer_url: &str,
    ) -> Result<Vec<pb::Member>, EtcdError> {
        self.within(TIMEOUT, async {
            let client = self.client(endpoint).await?;
            let peer_ur_ls = vec![peer_url.to_owned()];
            let request = pb::MemberAddRequest { peer_ur_ls, is_learner: true };
            let answer = client.cluster().member_add(request).await.map_err(refused)?;
            Ok(answer.into_inner().members)
        })
        .await
    }

    /// Promotes a learner that is in sync.
    pub(crate) async fn promote(&self, endpoint: &str, id: u64) -> Result<(), EtcdError> {
        self.within(TIMEOUT, async {
            let client = self.client(endpoint).await?;
            let request = pb::MemberPromoteRequest { id };
            client.cluster().member_promote(request).await.map(drop).map_err(refused)
        })
        .await
    }

    /// Removes a member.
    pub(crate) async fn remove(&self, endpoint: &str, id: u64) -> Result<(), EtcdError> {
        self.within(TIMEOUT, async {
            let client = self.client(endpoint).await?;
            let request = pb::MemberRemoveRequest { id };
            client.cluster().member_remove(request).await.map(drop).map_err(refused)
        })
        .await
    }

    /// Turns authentication on with this password for root, and returns whether it was off.
    pub(crate) async fn enable_auth(
        &self,
        endpoint: &str,
        password: &str,
    ) -> Result<bool, EtcdError> {
        self.within(TIMEOUT * 5, async {
            let mut auth = self.client(endpoint).await?.auth();
            let status = auth.auth_status(pb::AuthStatusRequest {}).await.map_err(refused)?;
            if status.into_inner().enabled {
                return Ok(false);
            }
            let name = "root".to_owned();
            let password = password.to_owned();
            // The user may exist, with any password. If it could not be added, the next call fails.
            let add = pb::AuthUserAddRequest {
                name: name.clone(),
                password: password.clone(),
                ..Default::default()
            };
            let _ = auth.user_add(add).await;
            let change = pb::AuthUserChangePasswordRequest {
                name: name.clone(),
                password,
                ..Default::default()
            };
            auth.user_change_password(change).await.map_err(refused)?;
            let grant = pb::AuthUserGrantRoleRequest { user: name.clone(), role: name };
            auth.user_grant_role(grant).await.map_err(refused)?;
            auth.auth_enable(pb::AuthEnableRequest {}).await.map(|_| true).map_err(refused)
        })
        .await
    }

    /// Calls `visit` with each key below `prefix` and its value. Returns the revision of the read.
    pub(crate) async fn read_all(
        &self,
        endpoint: &str,
        prefix: &str,
        mut visit: impl FnMut(&[u8], &[u8]),
    ) -> Result<i64, EtcdError> {
        let client = self.within(TIMEOUT, self.client(endpoint)).await?;
        let mut end = prefix.as_bytes().to_vec();
        // The prefix ends with a slash, and the next byte ends the range.
        if let Some(last) = end.last_mut() {
            *last += 1;
        }
        let mut key = prefix.as_bytes().to_vec();
        let mut revision = 0;
        loop {
            let request = pb::RangeRequest {
                key: key.clone().into(),
                range_end: end.clone().into(),
                limit: PAGE,
                revision,
                ..Default::default()
            };
            let mut kv = client.kv();
            let answer =
                self.within(TIMEOUT * 5, async { kv.range(request).await.map_err(refused) });
            let answer = answer.await?.into_inner();
            if revision == 0 {
                revision = answer.header.as_ref().map_or(0, |header| header.revision);
            }
            answer.kvs.iter().for_each(|kv| visit(&kv.key, &kv.value));
            let Some(last) = answer.kvs.last().filter(|_| answer.more) else { return Ok(revision) };
            key = last.key.to_vec();
            key.push(0);
        }
    }

    /// Removes the history before `revision`, and waits until this member has deleted the rows.
    pub(crate) async fn compact(&self, endpoint: &str, revision: i64) -> Result<(), EtcdError> {
        self.within(DEFRAGMENT_TIMEOUT, async {
            let client = self.client(endpoint).await?;
            let request = pb::CompactionRequest { revision, physical: true };
            loop {
                match client.kv().compact(request).await.map_err(refused) {
                    // Leases are renewed every few seconds, so the revision comes.
                    Err(error) if error.is(&errors::FUTURE_REV) => {
                        tokio::time::sleep(REVISION_RETRY).await;
                    }
                    result => return result.map(drop),
                }
            }
        })
        .await
    }

    /// Defragments the member at `endpoint`, so that its file has no free pages with old values.
    pub(crate) async fn defragment(&self, endpoint: &str) -> Result<(), EtcdError> {
        self.within(DEFRAGMENT_TIMEOUT, async {
            let client = self.client(endpoint).await?;
            let request = pb::DefragmentRequest {};
            client.maintenance().defragment(request).await.map(drop).map_err(refused)
        })
        .await
    }
}
