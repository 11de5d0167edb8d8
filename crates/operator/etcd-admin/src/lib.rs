//! The etcd RPCs that the operator and the supervisor use, with timeouts and cached connections.
//!
//! Start reading at [`EtcdClientPool`].
#![expect(clippy::missing_errors_doc, reason = "every call fails as the request that it sends")]

use std::collections::BTreeMap;
use std::future::Future;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use mainstay_client::{Client, ClientOptions, ConnectError};
use mainstay_grpc::{errors, failover};
use mainstay_proto::etcdserverpb as pb;
use tonic::metadata::{MetadataMap, MetadataValue};

/// Endpoint of this host's member.
pub const LOCAL_ENDPOINT: &str = "https://127.0.0.1:2379";
/// Succeeds if the member serves linearizable reads, and has no alarm other than NOSPACE.
pub const HEALTH_PATH: &str = "/health?exclude=NOSPACE";
/// Timeout of a request, including the time to connect.
const REQUEST_TIMEOUT: Duration = Duration::from_secs(4);
/// Timeout of a defragmentation or physical compaction, either of which can take minutes.
const DEFRAGMENT_TIMEOUT: Duration = Duration::from_mins(10);
/// Delay before retrying a compaction at a revision that does not exist yet.
const FUTURE_REVISION_RETRY_DELAY: Duration = Duration::from_secs(1);
/// Maximum number of keys per range request. Each value can be as large as 1.5 MiB.
const KEYS_PER_PAGE: i64 = 200;

/// A client that can call any member. Clones share their connections.
#[derive(Clone, Debug)]
pub struct EtcdClientPool {
    options: ClientOptions,
    /// Connections by endpoint.
    clients: Arc<Mutex<BTreeMap<String, Client>>>,
}

/// A failed request to an etcd member.
#[derive(Debug, thiserror::Error)]
#[expect(missing_docs, reason = "the error message describes each variant")]
pub enum EtcdRequestError {
    #[error(transparent)]
    Connect(Box<ConnectError>),
    #[error("{}", .0.message())]
    Refused(tonic::Status),
    #[error("etcd did not respond in time")]
    Timeout,
}

impl EtcdRequestError {
    /// Returns whether the member responded with the given etcd API error.
    pub fn is_api_error(&self, api_error: &errors::EtcdError) -> bool {
        let status = match self {
            EtcdRequestError::Refused(status) => status,
            EtcdRequestError::Connect(error) => match &**error {
                ConnectError::LoginRejected(status) => status,
                _ => return false,
            },
            EtcdRequestError::Timeout => return false,
        };
        errors::find_by_message(status.message()) == Some(*api_error)
    }
}

impl EtcdClientPool {
    /// Creates a client that connects on first use.
    pub fn new(options: ClientOptions) -> EtcdClientPool {
        EtcdClientPool { options, clients: Arc::default() }
    }

    fn clients(&self) -> MutexGuard<'_, BTreeMap<String, Client>> {
        self.clients.lock().unwrap_or_else(PoisonError::into_inner)
    }

    async fn client(&self, endpoint: &str) -> Result<Client, EtcdRequestError> {
        if let Some(client) = self.clients().get(endpoint) {
            return Ok(client.clone());
        }

        let client = Client::connect(endpoint, &self.options)
            .await
            .map_err(|error| EtcdRequestError::Connect(Box::new(error)))?;
        self.clients().insert(endpoint.to_owned(), client.clone());
        Ok(client)
    }

    /// Runs `call` with a timeout. Any error drops all cached connections, so that the next request
    /// reconnects and picks up renewed certificates.
    async fn call_with_timeout<T>(
        &self,
        timeout: Duration,
        call: impl Future<Output = Result<T, EtcdRequestError>>,
    ) -> Result<T, EtcdRequestError> {
        let result =
            tokio::time::timeout(timeout, call).await.unwrap_or(Err(EtcdRequestError::Timeout));
        if result.is_err() {
            self.clients().clear();
        }
        result
    }

    /// Lists the members with a linearizable read.
    pub async fn members(&self, endpoint: &str) -> Result<Vec<pb::Member>, EtcdRequestError> {
        Ok(self.member_list(endpoint).await?.members)
    }

    /// Like [`EtcdClientPool::members`], but an unavailable member fails immediately if
    /// `has_other_endpoint` is set.
    pub async fn members_with_failover(
        &self,
        endpoint: &str,
        has_other_endpoint: bool,
    ) -> Result<Vec<pb::Member>, EtcdRequestError> {
        let mut metadata = MetadataMap::new();
        if has_other_endpoint {
            metadata.insert(failover::HEADER, MetadataValue::from_static("true"));
        }
        Ok(self.send_member_list(endpoint, metadata).await?.members)
    }

    /// Sends a linearizable `MemberList` request and returns the whole response.
    pub async fn member_list(
        &self,
        endpoint: &str,
    ) -> Result<pb::MemberListResponse, EtcdRequestError> {
        self.send_member_list(endpoint, MetadataMap::new()).await
    }

    async fn send_member_list(
        &self,
        endpoint: &str,
        metadata: MetadataMap,
    ) -> Result<pb::MemberListResponse, EtcdRequestError> {
        self.call_with_timeout(REQUEST_TIMEOUT, async {
            let client = self.client(endpoint).await?;
            let mut request = tonic::Request::new(pb::MemberListRequest { linearizable: true });
            *request.metadata_mut() = metadata;
            let response =
                client.cluster().member_list(request).await.map_err(EtcdRequestError::Refused)?;
            Ok(response.into_inner())
        })
        .await
    }

    /// Returns the status of the member at `endpoint`.
    pub async fn status(&self, endpoint: &str) -> Result<pb::StatusResponse, EtcdRequestError> {
        self.call_with_timeout(REQUEST_TIMEOUT, async {
            let client = self.client(endpoint).await?;
            let response = client
                .maintenance()
                .status(pb::StatusRequest {})
                .await
                .map_err(EtcdRequestError::Refused)?;
            Ok(response.into_inner())
        })
        .await
    }

    /// Returns whether the member serves a linearizable read.
    pub async fn is_healthy(&self, endpoint: &str) -> bool {
        let read_request = async {
            let client = self.client(endpoint).await?;
            let request = pb::RangeRequest { key: "health".into(), ..Default::default() };
            client.kv().range(request).await.map_err(EtcdRequestError::Refused)
        };
        self.call_with_timeout(REQUEST_TIMEOUT, read_request).await.is_ok()
    }

    /// Counts the keys and lists the members, as far as this member knows them.
    pub async fn read_local_state(
        &self,
        endpoint: &str,
    ) -> Result<(pb::RangeResponse, Vec<pb::Member>), EtcdRequestError> {
        let client = self.call_with_timeout(REQUEST_TIMEOUT, self.client(endpoint)).await?;
        self.call_with_timeout(REQUEST_TIMEOUT * 5, async {
            let request = pb::RangeRequest {
                key: "\0".into(),
                range_end: "\0".into(),
                count_only: true,
                serializable: true,
                ..Default::default()
            };
            let keys = client.kv().range(request).await.map_err(EtcdRequestError::Refused)?;
            let request = pb::MemberListRequest { linearizable: false };
            let list =
                client.cluster().member_list(request).await.map_err(EtcdRequestError::Refused)?;
            Ok((keys.into_inner(), list.into_inner().members))
        })
        .await
    }

    /// Returns the value of a key, as far as this member knows it.
    pub async fn read_local_value(
        &self,
        endpoint: &str,
        key: &'static str,
    ) -> Result<Option<Vec<u8>>, EtcdRequestError> {
        self.call_with_timeout(REQUEST_TIMEOUT, async {
            let client = self.client(endpoint).await?;
            let request =
                pb::RangeRequest { key: key.into(), serializable: true, ..Default::default() };
            let response = client.kv().range(request).await.map_err(EtcdRequestError::Refused)?;
            Ok(response.into_inner().kvs.first().map(|kv| kv.value.to_vec()))
        })
        .await
    }

    /// Passes a snapshot of the member's local data to `write` in chunks. This needs no quorum.
    pub async fn stream_snapshot(
        &self,
        endpoint: &str,
        mut write: impl FnMut(&[u8]) -> std::io::Result<()>,
    ) -> anyhow::Result<()> {
        let mut maintenance = self.client(endpoint).await?.maintenance();
        let response = maintenance.snapshot(pb::SnapshotRequest {}).await;
        let mut stream = response.map_err(EtcdRequestError::Refused)?.into_inner();
        while let Some(chunk) = stream.message().await.map_err(EtcdRequestError::Refused)? {
            write(&chunk.blob)?;
        }
        Ok(())
    }

    /// Returns whether a member has raised an alarm.
    pub async fn has_alarm(&self, endpoint: &str) -> Result<bool, EtcdRequestError> {
        self.call_with_timeout(REQUEST_TIMEOUT, async {
            let client = self.client(endpoint).await?;
            let response = client.maintenance().alarm(pb::AlarmRequest::default()).await;
            Ok(!response.map_err(EtcdRequestError::Refused)?.into_inner().alarms.is_empty())
        })
        .await
    }

    /// Transfers leadership to the member `id`. `endpoint` must be the current leader.
    pub async fn move_leader(&self, endpoint: &str, id: u64) -> Result<(), EtcdRequestError> {
        self.call_with_timeout(REQUEST_TIMEOUT, async {
            let client = self.client(endpoint).await?;
            let request = pb::MoveLeaderRequest { target_id: id };
            client
                .maintenance()
                .move_leader(request)
                .await
                .map(drop)
                .map_err(EtcdRequestError::Refused)
        })
        .await
    }

    /// Adds a learner, and returns all members.
    pub async fn add_learner(
        &self,
        endpoint: &str,
        peer_url: &str,
    ) -> Result<Vec<pb::Member>, EtcdRequestError> {
        self.call_with_timeout(REQUEST_TIMEOUT, async {
            let client = self.client(endpoint).await?;
            let peer_urls = vec![peer_url.to_owned()];
            let request = pb::MemberAddRequest { peer_ur_ls: peer_urls, is_learner: true };
            let response =
                client.cluster().member_add(request).await.map_err(EtcdRequestError::Refused)?;
            Ok(response.into_inner().members)
        })
        .await
    }

    /// Promotes a learner to a voter. Fails if the learner has not caught up.
    pub async fn promote_learner(&self, endpoint: &str, id: u64) -> Result<(), EtcdRequestError> {
        self.call_with_timeout(REQUEST_TIMEOUT, async {
            let client = self.client(endpoint).await?;
            let request = pb::MemberPromoteRequest { id };
            client
                .cluster()
                .member_promote(request)
                .await
                .map(drop)
                .map_err(EtcdRequestError::Refused)
        })
        .await
    }

    /// Removes the member `id` from the cluster.
    pub async fn remove_member(&self, endpoint: &str, id: u64) -> Result<(), EtcdRequestError> {
        self.call_with_timeout(REQUEST_TIMEOUT, async {
            let client = self.client(endpoint).await?;
            let request = pb::MemberRemoveRequest { id };
            client
                .cluster()
                .member_remove(request)
                .await
                .map(drop)
                .map_err(EtcdRequestError::Refused)
        })
        .await
    }

    /// Sets the root password and enables authentication. Returns false if it was already enabled.
    pub async fn enable_auth(
        &self,
        endpoint: &str,
        password: &str,
    ) -> Result<bool, EtcdRequestError> {
        self.call_with_timeout(REQUEST_TIMEOUT * 5, async {
            let mut auth = self.client(endpoint).await?.auth();
            let status = auth
                .auth_status(pb::AuthStatusRequest {})
                .await
                .map_err(EtcdRequestError::Refused)?;
            if status.into_inner().enabled {
                return Ok(false);
            }

            let name = "root".to_owned();
            let password = password.to_owned();
            // Ignore errors, as the user may already exist with a different password. If it could
            // not be added, changing the password fails below.
            let add_request = pb::AuthUserAddRequest {
                name: name.clone(),
                password: password.clone(),
                ..Default::default()
            };
            let _ = auth.user_add(add_request).await;

            let password_request = pb::AuthUserChangePasswordRequest {
                name: name.clone(),
                password,
                ..Default::default()
            };
            auth.user_change_password(password_request).await.map_err(EtcdRequestError::Refused)?;

            let grant_request = pb::AuthUserGrantRoleRequest { user: name.clone(), role: name };
            auth.user_grant_role(grant_request).await.map_err(EtcdRequestError::Refused)?;
            auth.auth_enable(pb::AuthEnableRequest {}).await.map_err(EtcdRequestError::Refused)?;
            Ok(true)
        })
        .await
    }

    /// Calls `visit` with each key and value under `prefix`. Returns the revision that was read.
    pub async fn scan_prefix(
        &self,
        endpoint: &str,
        prefix: &str,
        visit: impl FnMut(&[u8], &[u8]),
    ) -> Result<i64, EtcdRequestError> {
        self.scan_pages(endpoint, prefix, false, visit).await
    }

    /// Like [`EtcdClientPool::scan_prefix`], but as far as this member knows the keys.
    pub async fn scan_local_prefix(
        &self,
        endpoint: &str,
        prefix: &str,
        visit: impl FnMut(&[u8], &[u8]),
    ) -> Result<i64, EtcdRequestError> {
        self.scan_pages(endpoint, prefix, true, visit).await
    }

    async fn scan_pages(
        &self,
        endpoint: &str,
        prefix: &str,
        serializable: bool,
        mut visit: impl FnMut(&[u8], &[u8]),
    ) -> Result<i64, EtcdRequestError> {
        let client = self.call_with_timeout(REQUEST_TIMEOUT, self.client(endpoint)).await?;
        let mut range_end = prefix.as_bytes().to_vec();
        // The prefix ends with a slash, so incrementing its last byte cannot overflow.
        if let Some(last_byte) = range_end.last_mut() {
            *last_byte += 1;
        }

        let mut start_key = prefix.as_bytes().to_vec();
        let mut revision = 0;
        loop {
            let request = pb::RangeRequest {
                key: start_key.clone().into(),
                range_end: range_end.clone().into(),
                limit: KEYS_PER_PAGE,
                revision,
                serializable,
                ..Default::default()
            };
            let mut kv = client.kv();
            let range_call = async { kv.range(request).await.map_err(EtcdRequestError::Refused) };
            let response =
                self.call_with_timeout(REQUEST_TIMEOUT * 5, range_call).await?.into_inner();

            // Read all later pages at the revision of the first.
            if revision == 0 {
                revision = response.header.as_ref().map_or(0, |header| header.revision);
            }
            for kv in &response.kvs {
                visit(&kv.key, &kv.value);
            }

            let Some(last_kv) = response.kvs.last().filter(|_| response.more) else {
                return Ok(revision);
            };
            start_key = last_kv.key.to_vec();
            start_key.push(0);
        }
    }

    /// Removes the history before `revision`, and waits until this member has deleted the rows.
    pub async fn compact(&self, endpoint: &str, revision: i64) -> Result<(), EtcdRequestError> {
        self.call_with_timeout(DEFRAGMENT_TIMEOUT, async {
            let client = self.client(endpoint).await?;
            let request = pb::CompactionRequest { revision, physical: true };
            loop {
                match client.kv().compact(request).await.map_err(EtcdRequestError::Refused) {
                    // Kubernetes renews Leases every few seconds, so the revision will soon exist.
                    Err(error) if error.is_api_error(&errors::FUTURE_REV) => {
                        tokio::time::sleep(FUTURE_REVISION_RETRY_DELAY).await;
                    }
                    result => return result.map(drop),
                }
            }
        })
        .await
    }

    /// Defragments the member at `endpoint`, so that its file has no free pages with old values.
    pub async fn defragment(&self, endpoint: &str) -> Result<(), EtcdRequestError> {
        self.call_with_timeout(DEFRAGMENT_TIMEOUT, async {
            let client = self.client(endpoint).await?;
            let request = pb::DefragmentRequest {};
            client
                .maintenance()
                .defragment(request)
                .await
                .map(drop)
                .map_err(EtcdRequestError::Refused)
        })
        .await
    }
}

/// Returns the body of a successful HTTP response.
pub async fn http_get(url: &str, options: &ClientOptions, path: &str) -> anyhow::Result<String> {
    let request = mainstay_client::http_get(url, options, path);
    let response = tokio::time::timeout(REQUEST_TIMEOUT, request).await;
    let response = response.unwrap_or_else(|_| Err(std::io::ErrorKind::TimedOut.into()));
    response.map_err(|error| anyhow::anyhow!("{url}{path}: {error}"))
}

/// Returns the value of the metric `name`, which has no labels, from a page of metrics.
pub fn find_metric(page: &str, name: &str) -> Option<f64> {
    page.lines().find_map(|line| line.strip_prefix(name)?.strip_prefix(' '))?.trim().parse().ok()
}
