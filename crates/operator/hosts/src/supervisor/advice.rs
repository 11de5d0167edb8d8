//! The messages in which a waiting supervisor says what an administrator can do.

use mainstay_operator_plan::supervisor::{SupervisorRequest, SupervisorWaitReason};
use mainstay_types::{MemberId, shell_quote};

use super::{Supervisor, volume};

impl Supervisor<'_> {
    /// Returns a log message that explains the wait. It ends with the command for any offered step.
    pub(super) fn explain_wait(&self, reason: &SupervisorWaitReason) -> String {
        if let Some(rejection) = self.hosts.credential_error() {
            return format!(
                "the members reject this supervisor: {rejection}. Check the root password (in the \
                 chart: auth) and the client certificates"
            );
        }

        let description = self.describe(reason);
        match reason.offer() {
            Some(request) => format!("{description}, run: {}", self.request_command(request)),
            None => description,
        }
    }

    #[expect(clippy::too_many_lines, reason = "one message for each reason")]
    fn describe(&self, reason: &SupervisorWaitReason) -> String {
        let join_host_names = |hosts: &[usize]| {
            let names = hosts.iter().map(|host| self.settings.hosts[*host].name.as_str());
            names.collect::<Vec<_>>().join(", ")
        };
        let data_dir = self.data_dir.path().display();

        match reason {
            SupervisorWaitReason::SizeUnknown => {
                format!("cannot read the replicas of the StatefulSet: {}", self.api_error)
            }
            SupervisorWaitReason::Surplus => "this host is not meant to be a member".into(),
            SupervisorWaitReason::AddressInUse => format!(
                "another host is already serving at {}. If this persists, check that this host has \
                 its own settings, and not a copy of that host's",
                self.settings.hosts[self.settings.local_index].client_url
            ),
            SupervisorWaitReason::CatchingUp => {
                "waiting for this learner to catch up. No other member can join meanwhile. If \
                 this persists, check the member's log for the cause, such as a firewall"
                    .into()
            }
            SupervisorWaitReason::NoUsableData => format!(
                "this cluster has existed, but no running host has a usable member. Check that the \
                 disks are mounted. `etcdutl repair --data-dir {}` reports what can be \
                 recovered here. Keep these volumes, which may be the last copy, when you restore \
                 a backup",
                shell_quote(self.data_dir.path())
            ),
            SupervisorWaitReason::NotCreated => format!(
                "no host has data in {data_dir}. If this cluster has existed, mount the disks or \
                 restore a backup. Only to create a new cluster"
            ),
            SupervisorWaitReason::NoData => format!(
                "there is no member in {data_dir}. If its disk is missing, mount it. Only if the \
                 disk or this host is new, and should join the cluster"
            ),
            SupervisorWaitReason::NotListed => {
                "this member was removed from the cluster, or its data belongs to another host. \
                 Only to set the data aside and join as a new member"
                    .into()
            }
            SupervisorWaitReason::OtherHistory => {
                "this volume may be the only copy of acknowledged writes: its member has diverged, \
                 or the other hosts run a different, restored or recovered cluster. To keep those \
                 writes, see docs/guides/repair.md. To set the data aside and join without them"
                    .into()
            }
            SupervisorWaitReason::RecoverOn(host) => format!(
                "the quorum is lost. The log of {} shows the command that recovers the cluster",
                join_host_names(&[*host])
            ),
            SupervisorWaitReason::NoQuorum(hosts) if hosts.is_empty() => {
                "waiting for a quorum. If this persists, check that the members run and can reach \
                 each other. If most are lost, see \"Recover a quorum\" in docs/guides/restore.md"
                    .into()
            }
            SupervisorWaitReason::NoQuorum(hosts) if self.stateful_set.is_some() => format!(
                "waiting for a quorum: {} do not respond. Start them. Only if their volumes are \
                 lost permanently, delete their claims and then their pods, as the chart's README \
                 describes. This log will then offer a recovery",
                join_host_names(hosts)
            ),
            SupervisorWaitReason::RemovalUnsafe => {
                "the cluster will shrink once the remaining members are up".into()
            }
            SupervisorWaitReason::NoCluster => format!(
                "there is no usable member in {data_dir}, and no cluster with a quorum responds. \
                 Check that the disk is mounted. Then read the log of a host that has its data, \
                 or that of {}",
                join_host_names(&[0])
            ),
            SupervisorWaitReason::MayHoldData(hosts) => format!(
                "no cluster with a quorum responds, and none is bootstrapped while {} may hold \
                 data. If this persists, start them and read their logs. Keep their volumes, \
                 which may be the last copy",
                join_host_names(hosts)
            ),
            SupervisorWaitReason::NoQuorum(hosts) => format!(
                "waiting for a quorum: {} do not respond. Start them. Only if their volumes are \
                 lost permanently, see \"Recover a quorum\" in docs/guides/restore.md",
                join_host_names(hosts)
            ),
            SupervisorWaitReason::QuorumLost(hosts) => format!(
                "the quorum is lost with the data of {}. Check that their disks are mounted. To \
                 continue with the data of this member, which may lack the latest writes",
                join_host_names(hosts)
            ),
            SupervisorWaitReason::Survivors(hosts) => format!(
                "waiting for a quorum. The cluster's data is on {}, and may be the last copy: keep \
                 those volumes. If this persists, the log there shows what to do",
                join_host_names(hosts)
            ),
            SupervisorWaitReason::RestoreOn(host) => format!(
                "this volume belongs to another address, and no host has a usable member. The log \
                 of {} shows the command that restores a separate cluster from the newest copy",
                join_host_names(&[*host])
            ),
            SupervisorWaitReason::RestoreHere => {
                "this volume belongs to another address, and no host has a usable member. To \
                 restore a separate cluster from its data, which may lack the latest writes"
                    .into()
            }
            SupervisorWaitReason::ListedElsewhere(id) => format!(
                "the cluster lists this member at another address. If it was moved here, and no \
                 longer runs there, run: etcdctl member update {} --peer-urls={}",
                MemberId(*id),
                shell_quote(self.settings.hosts[self.settings.local_index].peer_url.as_str())
            ),
            SupervisorWaitReason::Diverged => {
                "this member has diverged, and its volume may be the only copy of acknowledged \
                 writes. See \"When a member has diverged\" in docs/guides/repair.md"
                    .into()
            }
        }
    }

    fn request_command(&self, request: SupervisorRequest) -> String {
        let exec_prefix = self.stateful_set.as_ref().map(|stateful_set| {
            stateful_set.kubectl_exec_prefix(&self.settings.member.config.name)
        });
        let path = volume::request_path(self.data_dir, request);
        format!("{}touch {}", exec_prefix.unwrap_or_default(), shell_quote(path))
    }
}
