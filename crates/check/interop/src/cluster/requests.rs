//! Requests that tests send to the members of a cluster.

use std::future::Future;
use std::time::Duration;

use anyhow::anyhow;
use mainstay_client::{Client, Options};
use mainstay_proto::etcdserverpb as pb;

use super::{Cluster, Node};

/// Timeout of a request, far above that of members. A lost transfer of leadership has no other end.
const REQUEST_TIMEOUT: Duration = Duration::from_secs(20);

/// Status of a member.
#[derive(Clone, Debug)]
pub struct NodeStatus {
    /// Member id.
    pub id: u64,
    /// Id of the leader, or 0.
    pub leader: u64,
    /// Raft term.
    pub term: u64,
    /// Revision of the store.
    pub revision: i64,
    /// Applied index.
    pub applied: u64,
    /// Whether the member is a learner.
    pub learner: bool,
}

/// Sends one request over a new connection.
async fn query<T, F>(
    endpoint: String,
    options: Options,
    question: impl FnOnce(Client) -> F,
) -> anyhow::Result<T>
where
    F: Future<Output = Result<T, tonic::Status>>,
{
    let asked = async {
        let client = Client::connect(&endpoint, &options).await?;
        question(client).await.map_err(|e| anyhow!("{}", e.message()))
    };
    tokio::time::timeout(REQUEST_TIMEOUT, asked).await.map_err(|_| anyhow!("no answer"))?
}

fn header(header: Option<pb::ResponseHeader>) -> Result<pb::ResponseHeader, tonic::Status> {
    header.ok_or_else(|| tonic::Status::internal("an answer without a header"))
}

impl Cluster {
    /// Sends a request to member `n`.
    ///
    /// # Errors
    /// The member's error, or that it does not reply.
    pub fn query<T, F>(&self, n: usize, question: impl FnOnce(Client) -> F) -> anyhow::Result<T>
    where
        F: Future<Output = Result<T, tonic::Status>>,
    {
        let options = Options { login: self.login.clone(), ..crate::patient::options() };
        self.runtime.block_on(query(self.nodes[n].endpoint(), options, question))
    }

    /// Reads linearizably through member `n`, and returns the revision.
    ///
    /// # Errors
    /// As in [`Cluster::query`].
    pub fn linearizable(&self, n: usize) -> anyhow::Result<i64> {
        self.query(n, |client| async move {
            let request = pb::RangeRequest { key: "health".into(), ..Default::default() };
            Ok(header(client.kv().range(request).await?.into_inner().header)?.revision)
        })
    }

    /// Returns the status of member `n`.
    ///
    /// # Errors
    /// As in [`Cluster::query`].
    pub fn status(&self, n: usize) -> anyhow::Result<NodeStatus> {
        self.query(n, |client| async move {
            let told = client.maintenance().status(pb::StatusRequest {}).await?.into_inner();
            let header = header(told.header)?;
            Ok(NodeStatus {
                id: header.member_id,
                leader: told.leader,
                term: told.raft_term,
                revision: header.revision,
                applied: told.raft_applied_index,
                learner: told.is_learner,
            })
        })
    }

    /// Records the ids of the running members.
    pub fn learn_ids(&mut self) {
        for n in self.running() {
            self.nodes[n].id = self.eventually("a status", |cluster| cluster.status(n).ok()).id;
        }
    }

    /// Returns the leader if all running voters agree on it.
    pub fn leader_now(&self) -> Option<usize> {
        let mut leader = None;
        for n in self.running() {
            let told = self.status(n).ok()?;
            if told.leader == 0 || leader.is_some_and(|l| l != told.leader) {
                return None;
            }
            leader = Some(told.leader);
        }
        self.nodes.iter().position(|node| node.id != 0 && Some(node.id) == leader)
    }

    /// Waits until all members know the leader, and returns it.
    ///
    /// # Panics
    /// There is no leader in time.
    pub fn leader(&mut self) -> usize {
        self.eventually("a leader", |cluster| cluster.leader_now())
    }

    /// Transfers leadership to member `to`, and waits until all members know.
    ///
    /// # Panics
    /// The transfer is refused, or does not complete in time.
    pub fn move_leader(&mut self, to: usize) {
        let target = self.nodes[to].id;
        let what = format!("member {} leads", to + 1);
        self.eventually(&what, |cluster| {
            let leader = cluster.leader_now()?;
            if leader == to {
                return Some(());
            }
            let request = pb::MoveLeaderRequest { target_id: target };
            let begun = std::time::Instant::now();
            let moved = cluster.query(leader, |client| async move {
                client.maintenance().move_leader(request).await.map(drop)
            });
            if let Err(why) = moved {
                eprintln!("move-leader: {why}");
                if cluster.nodes[leader].implementation == super::Implementation::Go {
                    cluster.failed_go_transfers.push(begun..std::time::Instant::now());
                }
            }
            None
        });
    }

    /// Adds member `n` to the cluster through member `via`.
    ///
    /// # Errors
    /// The error of `via`.
    pub fn add(&mut self, via: usize, n: usize, learner: bool) -> anyhow::Result<()> {
        let request = pb::MemberAddRequest {
            peer_ur_ls: vec![self.nodes[n].peer_url()],
            is_learner: learner,
        };
        let added = self.query(via, |client| async move {
            Ok(client.cluster().member_add(request).await?.into_inner())
        })?;
        self.nodes[n].id = added.member.map_or(0, |member| member.id);
        Ok(())
    }

    /// Starts member `n`, which was added before, to join the members `of`.
    pub fn join(&mut self, n: usize, of: &[usize]) {
        let pair = |node: &Node| format!("{}={}", node.name, node.peer_url());
        let mut pairs: Vec<String> = of.iter().map(|m| pair(&self.nodes[*m])).collect();
        pairs.push(pair(&self.nodes[n]));
        let initial = format!("--initial-cluster={}", pairs.join(","));
        self.spawn(n, &[initial, "--initial-cluster-state=existing".to_owned()]);
    }

    /// Promotes learner `n` once it is up to date.
    ///
    /// # Panics
    /// The promotion does not succeed in time.
    pub fn promote(&mut self, via: usize, n: usize) {
        let id = self.nodes[n].id;
        self.eventually("the learner is promoted", |cluster| {
            let request = pb::MemberPromoteRequest { id };
            let promoted = cluster.query(via, |client| async move {
                client.cluster().member_promote(request).await.map(drop)
            });
            match promoted {
                Ok(()) => Some(()),
                Err(why) if why.to_string().contains("is not a learner") => Some(()),
                Err(_) => None,
            }
        });
    }

    /// Removes member `n` through member `via`.
    ///
    /// # Errors
    /// The error of `via`.
    pub fn remove(&mut self, via: usize, n: usize) -> anyhow::Result<()> {
        let request = pb::MemberRemoveRequest { id: self.nodes[n].id };
        self.query(
            via,
            |client| async move { client.cluster().member_remove(request).await.map(drop) },
        )
    }

    /// Returns member `n`'s list of members, after a linearizable read.
    ///
    /// # Errors
    /// As in [`Cluster::query`].
    pub fn list(&self, n: usize) -> anyhow::Result<Vec<pb::Member>> {
        self.query(n, |client| async move {
            let request = pb::MemberListRequest { linearizable: true };
            Ok(client.cluster().member_list(request).await?.into_inner().members)
        })
    }

    /// Returns the body of an HTTP GET on member `n`'s client port.
    ///
    /// # Errors
    /// There is no reply.
    pub fn http_get(&self, n: usize, path: &str) -> anyhow::Result<String> {
        crate::member::http_get(&self.nodes[n].endpoint(), path)
    }

    /// Returns the cluster version from member `n`.
    pub fn cluster_version(&self, n: usize) -> Option<String> {
        let body = self.http_get(n, "/version").ok()?;
        let told: serde_json::Value = serde_json::from_str(&body).ok()?;
        told["etcdcluster"].as_str().map(str::to_owned)
    }

    /// Waits until all members report the version of this run. etcd's first leader sets 3.0.0 if a
    /// member has not answered yet, and raises that only while all members run.
    ///
    /// # Panics
    /// The version is not reported in time.
    pub fn wait_for_cluster_version(&mut self) {
        let wanted = Some(super::RealVersion::of_this_run().reported_cluster_version());
        self.eventually("the cluster version", |cluster| {
            cluster.running().iter().all(|n| cluster.cluster_version(*n) == wanted).then_some(())
        });
    }

    /// Checks that every running member has an equal hash at an equal revision, and returns the
    /// revision. There must be no writes meanwhile.
    ///
    /// # Panics
    /// Two hashes differ, or a member does not reach the revision in time.
    pub fn check_equal_hashes(&mut self) -> i64 {
        let members = self.running();
        let revision =
            self.eventually("a revision", |cluster| cluster.linearizable(members[0]).ok());
        // A compaction has an entry and no revision of its own.
        let applied =
            self.eventually("an index", |cluster| cluster.status(members[0]).ok()).applied;
        let mut first = None;
        for n in members {
            let hash = self.eventually(&format!("hash of member {}", n + 1), |cluster| {
                let told = cluster.status(n).ok()?;
                (told.revision >= revision && told.applied >= applied).then_some(())?;
                let hash = cluster.query(n, |client| async move {
                    let request = pb::HashKvRequest { revision };
                    let told = client.maintenance().hash_kv(request).await?.into_inner();
                    Ok((told.hash, told.compact_revision))
                });
                hash.ok()
            });
            let name = &self.nodes[n].name;
            let make = self.nodes[n].implementation;
            let first = first.get_or_insert((hash, n));
            assert_eq!(
                first.0, hash,
                "{name} ({make:?}) and member {} differ at revision {revision}",
                first.1
            );
        }
        revision
    }
}
