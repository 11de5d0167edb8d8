//! Requests that tests send to the members of a cluster.

use std::future::Future;
use std::time::Duration;

use anyhow::anyhow;
use mainstay_client::{Client, ClientOptions};
use mainstay_proto::etcdserverpb as pb;

use super::{ClusterNode, ClusterTls, ProcessCluster};

/// Client-side timeout, far longer than the members' own. Without it, a `MoveLeader` request whose
/// transfer was lost would never return.
const REQUEST_TIMEOUT: Duration = Duration::from_secs(20);

/// The fields of a `Status` response that tests use.
#[derive(Clone, Debug)]
pub struct ClusterNodeStatus {
    /// ID of the member that responded.
    pub id: u64,
    /// ID of the leader, or 0 if the member knows of none.
    pub leader: u64,
    /// Current Raft term.
    pub term: u64,
    /// Revision of the store.
    pub revision: i64,
    /// Index of the last applied Raft entry.
    pub applied_index: u64,
    /// Whether the member is a learner.
    pub is_learner: bool,
}

/// Sends one request over a new connection.
async fn query<T, F>(
    endpoint: String,
    options: ClientOptions,
    send_request: impl FnOnce(Client) -> F,
) -> anyhow::Result<T>
where
    F: Future<Output = Result<T, tonic::Status>>,
{
    let call = async {
        let client = Client::connect(&endpoint, &options).await?;
        send_request(client).await.map_err(|e| anyhow!("{}", e.message()))
    };
    tokio::time::timeout(REQUEST_TIMEOUT, call).await.map_err(|_| anyhow!("no response"))?
}

fn require_header(header: Option<pb::ResponseHeader>) -> Result<pb::ResponseHeader, tonic::Status> {
    header.ok_or_else(|| tonic::Status::internal("the response has no header"))
}

impl ProcessCluster {
    /// Returns the options with which a client connects to the members.
    pub fn client_options(&self) -> ClientOptions {
        ClientOptions {
            credentials: self.login.clone(),
            ca_file: self.tls.as_ref().map(ClusterTls::ca_file),
            cert_and_key_files: self.tls.as_ref().map(ClusterTls::client_cert_and_key_files),
            ..crate::long_timeouts::options()
        }
    }

    /// Connects to `member` and passes the client to `send_request`.
    ///
    /// # Errors
    /// Fails if the member is unreachable, returns an error or does not reply in time.
    pub fn query<T, F>(
        &self,
        member: usize,
        send_request: impl FnOnce(Client) -> F,
    ) -> anyhow::Result<T>
    where
        F: Future<Output = Result<T, tonic::Status>>,
    {
        let options = self.client_options();
        self.runtime.block_on(query(self.nodes[member].endpoint(), options, send_request))
    }

    /// Sends a linearizable read to `member` and returns the current revision.
    ///
    /// # Errors
    /// Fails under the same conditions as [`ProcessCluster::query`].
    pub fn read_linearizable_revision(&self, member: usize) -> anyhow::Result<i64> {
        self.query(member, |client| async move {
            let request = pb::RangeRequest { key: "health".into(), ..Default::default() };
            let response = client.kv().range(request).await?.into_inner();
            Ok(require_header(response.header)?.revision)
        })
    }

    /// Returns the status of `member`.
    ///
    /// # Errors
    /// Fails under the same conditions as [`ProcessCluster::query`].
    pub fn status(&self, member: usize) -> anyhow::Result<ClusterNodeStatus> {
        self.query(member, |client| async move {
            let response = client.maintenance().status(pb::StatusRequest {}).await?.into_inner();
            let header = require_header(response.header)?;
            Ok(ClusterNodeStatus {
                id: header.member_id,
                leader: response.leader,
                term: response.raft_term,
                revision: header.revision,
                applied_index: response.raft_applied_index,
                is_learner: response.is_learner,
            })
        })
    }

    /// Queries each running member for its ID and stores it in [`ClusterNode::id`].
    pub fn fetch_member_ids(&mut self) {
        for member in self.running_members() {
            let status = self
                .eventually("the member reports its status", |cluster| cluster.status(member).ok());
            self.nodes[member].id = status.id;
        }
    }

    /// Returns the index of the leader if all running members currently agree on it.
    pub fn current_leader(&self) -> Option<usize> {
        let mut leader_id = None;
        for member in self.running_members() {
            let status = self.status(member).ok()?;
            if status.leader == 0 || leader_id.is_some_and(|id| id != status.leader) {
                return None;
            }
            leader_id = Some(status.leader);
        }

        self.nodes.iter().position(|node| node.id != 0 && Some(node.id) == leader_id)
    }

    /// Waits until all running members agree on a leader, and returns its index.
    ///
    /// # Panics
    /// Panics if no leader is elected in time.
    pub fn wait_for_leader(&mut self) -> usize {
        self.eventually("all members agree on a leader", |cluster| cluster.current_leader())
    }

    /// Transfers leadership to `new_leader` and waits until all running members recognize it.
    ///
    /// # Panics
    /// Panics if the transfer, which is retried on errors, does not complete in time.
    pub fn move_leader(&mut self, new_leader: usize) {
        let target_id = self.nodes[new_leader].id;
        let description = format!("member {} is the leader", new_leader + 1);
        self.eventually(&description, |cluster| {
            let leader = cluster.current_leader()?;
            if leader == new_leader {
                return Some(());
            }

            let request = pb::MoveLeaderRequest { target_id };
            let start = std::time::Instant::now();
            let result = cluster.query(leader, |client| async move {
                client.maintenance().move_leader(request).await.map(drop)
            });
            if let Err(error) = result {
                eprintln!("move-leader: {error}");
                if cluster.nodes[leader].kind == crate::EtcdKind::Upstream {
                    cluster.failed_upstream_transfers.push(start..std::time::Instant::now());
                }
            }
            None
        });
    }

    /// Adds `member` to the cluster by sending `MemberAdd` to `via_member`.
    ///
    /// # Errors
    /// Fails if `via_member` rejects the request or does not reply.
    pub fn add_member(
        &mut self,
        via_member: usize,
        member: usize,
        is_learner: bool,
    ) -> anyhow::Result<()> {
        let request =
            pb::MemberAddRequest { peer_ur_ls: vec![self.nodes[member].peer_url()], is_learner };
        let response = self.query(via_member, |client| async move {
            Ok(client.cluster().member_add(request).await?.into_inner())
        })?;
        self.nodes[member].id = response.member.map_or(0, |new_member| new_member.id);
        Ok(())
    }

    /// Starts `member`, which must already have been added, so that it joins `existing_members`.
    pub fn join(&mut self, member: usize, existing_members: &[usize]) {
        let format_peer = |node: &ClusterNode| format!("{}={}", node.name, node.peer_url());
        let mut peers: Vec<String> =
            existing_members.iter().map(|peer| format_peer(&self.nodes[*peer])).collect();
        peers.push(format_peer(&self.nodes[member]));
        let initial_cluster_flag = format!("--initial-cluster={}", peers.join(","));
        self.spawn(member, &[initial_cluster_flag, "--initial-cluster-state=existing".to_owned()]);
    }

    /// Promotes the learner `member`, retrying until it has caught up.
    ///
    /// # Panics
    /// Panics if the promotion does not succeed in time.
    pub fn promote(&mut self, via_member: usize, member: usize) {
        let id = self.nodes[member].id;
        self.eventually("the learner is promoted", |cluster| {
            let request = pb::MemberPromoteRequest { id };
            let result = cluster.query(via_member, |client| async move {
                client.cluster().member_promote(request).await.map(drop)
            });
            match result {
                Ok(()) => Some(()),
                Err(error) if error.to_string().contains("is not a learner") => Some(()),
                Err(_) => None,
            }
        });
    }

    /// Removes `member` from the cluster by sending `MemberRemove` to `via_member`.
    ///
    /// # Errors
    /// Fails if `via_member` rejects the request or does not reply.
    pub fn remove_member(&mut self, via_member: usize, member: usize) -> anyhow::Result<()> {
        let request = pb::MemberRemoveRequest { id: self.nodes[member].id };
        self.query(via_member, |client| async move {
            client.cluster().member_remove(request).await.map(drop)
        })
    }

    /// Returns the result of a linearizable `MemberList` request to `member`.
    ///
    /// # Errors
    /// Fails under the same conditions as [`ProcessCluster::query`].
    pub fn list_members(&self, member: usize) -> anyhow::Result<Vec<pb::Member>> {
        self.query(member, |client| async move {
            let request = pb::MemberListRequest { linearizable: true };
            Ok(client.cluster().member_list(request).await?.into_inner().members)
        })
    }

    /// Returns the body of an HTTP GET on `member`'s client port.
    ///
    /// # Errors
    /// Fails if the member is unreachable or does not reply.
    pub fn http_get(&self, member: usize, path: &str) -> anyhow::Result<String> {
        let endpoint = self.nodes[member].endpoint();
        if self.tls.is_none() {
            return crate::member::http_get(&endpoint, path);
        }

        let options = self.client_options();
        let request = mainstay_client::http_get(&endpoint, &options, path);
        let call = async { tokio::time::timeout(REQUEST_TIMEOUT, request).await };
        Ok(self.runtime.block_on(call)??)
    }

    /// Returns the cluster version that `member` reports at `/version`.
    pub fn cluster_version(&self, member: usize) -> Option<String> {
        let body = self.http_get(member, "/version").ok()?;
        let versions: serde_json::Value = serde_json::from_str(&body).ok()?;
        versions["etcdcluster"].as_str().map(str::to_owned)
    }

    /// Waits until all members report the cluster version of the upstream release under test.
    ///
    /// The first upstream leader sets the version to 3.0.0 if some member has not responded yet,
    /// and raises it only while all members are running.
    ///
    /// # Panics
    /// Panics if the version is not reported in time.
    pub fn wait_for_cluster_version(&mut self) {
        let expected_version = Some(self.spec.upstream_version.reported_cluster_version());
        self.eventually("the cluster version", |cluster| {
            cluster
                .running_members()
                .iter()
                .all(|member| cluster.cluster_version(*member) == expected_version)
                .then_some(())
        });
    }

    /// Checks that all running members report the same `HashKV` for the latest revision that they
    /// have in common, and returns that revision. It includes every write that ended before the
    /// call. Clients may go on writing and compacting.
    ///
    /// # Panics
    /// Panics if two hashes differ, or if the members do not catch up in time.
    pub fn check_equal_hashes(&mut self) -> i64 {
        let members = self.running_members();
        let min_revision = self.eventually("a linearizable read succeeds", |cluster| {
            cluster.read_linearizable_revision(members[0]).ok()
        });
        // A compaction changes the hash but not the revision, so wait for the applied index too.
        let min_applied_index = self
            .eventually("the member reports its status", |cluster| cluster.status(members[0]).ok())
            .applied_index;
        for &member in &members {
            self.eventually(&format!("member {} catches up", member + 1), |cluster| {
                let status = cluster.status(member).ok()?;
                let is_current =
                    status.revision >= min_revision && status.applied_index >= min_applied_index;
                is_current.then_some(())
            });
        }

        let (revision, hashes) = self
            .eventually("all members hash the same range of revisions", |cluster| {
                cluster.read_comparable_hashes(&members)
            });
        let first_name = &self.nodes[members[0]].name;
        for (&member, hash) in members.iter().zip(&hashes) {
            let ClusterNode { name, kind, .. } = &self.nodes[member];
            assert_eq!(
                *hash, hashes[0],
                "{name} ({kind:?}) and {first_name} differ at revision {revision}"
            );
        }
        revision
    }

    /// Returns the latest revision that all of `members` have, and each one's hash for it.
    ///
    /// A hash begins at the member's last compaction, so hashes are comparable only if that is the
    /// same everywhere. Returns `None` if it is not, or if a request fails.
    fn read_comparable_hashes(&self, members: &[usize]) -> Option<(i64, Vec<u32>)> {
        let mut revision = i64::MAX;
        for &member in members {
            revision = revision.min(self.status(member).ok()?.revision);
        }

        let mut responses = Vec::new();
        for &member in members {
            let response = self.query(member, |client| async move {
                client.maintenance().hash_kv(pb::HashKvRequest { revision }).await
            });
            responses.push(response.ok()?.into_inner());
        }

        let compact_revision = responses[0].compact_revision;
        let are_comparable =
            responses.iter().all(|response| response.compact_revision == compact_revision);
        let hashes = responses.iter().map(|response| response.hash).collect();
        are_comparable.then_some((revision, hashes))
    }
}
