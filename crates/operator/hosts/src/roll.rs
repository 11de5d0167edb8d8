//! The `roll` command, which restarts the members of a user's own cluster one at a time.
//!
//! It uses only the client API, so members can run upstream etcd. `docs/migration/rolling.md`
//! describes the procedure.

use std::collections::BTreeMap;
use std::process::Command;
use std::time::Duration;

use anyhow::{Context as _, Result, anyhow, bail, ensure};
use clap::Args;
use futures_util::future::join_all;
use mainstay_cli::args::parse_duration_flag;
use mainstay_etcd_admin::EtcdClientPool;
use mainstay_local_host::process::run_to_completion;
use mainstay_local_host::terminal::report;
use mainstay_local_host::wait::{DATA_TIMEOUT_FACTOR, retry_async};
use mainstay_operator_plan::{ObservedMember, check_other_members};
use mainstay_proto::etcdserverpb as pb;
use mainstay_types::shell_quote;
use mainstay_types::url::split_host_port;

use crate::etcdctl_env;
use crate::host_address::HostAddress;

#[derive(Clone, Debug, Args)]
pub struct RollArgs {
    /// Client URLs of the cluster (default: ETCDCTL_ENDPOINTS).
    #[arg(long, value_name = "URLS")]
    endpoints: Option<String>,
    /// Name or client URL of the only member to restart. It may already be stopped.
    #[arg(long)]
    member: Option<String>,
    /// Stop and start this systemd unit with `ssh root@$HOST systemctl`.
    #[arg(long, value_name = "NAME", conflicts_with_all = ["stop", "start"])]
    unit: Option<String>,
    /// Stops the member and waits until it has exited. Must succeed if it is not running.
    #[arg(long, value_name = "COMMAND", required_unless_present = "unit")]
    stop: Option<String>,
    /// Runs while the member is stopped, for example to replace its binary. Refused during a
    /// NOSPACE alarm, unless the member is already down.
    #[arg(long, value_name = "COMMAND")]
    swap: Option<String>,
    /// Starts the member.
    #[arg(long, value_name = "COMMAND", required_unless_present = "unit")]
    start: Option<String>,
    /// How long to wait for each step. --swap gets twelve times as long.
    #[arg(long, value_name = "DURATION", default_value = "2m", value_parser = parse_duration_flag)]
    timeout: Duration,
}

/// Restarts the selected members, and stops at the first failure.
pub(crate) async fn run(args: &RollArgs) -> Result<()> {
    let mut progress = "nothing was stopped";
    let roll = Roll::connect(args).await.context(progress)?;

    for target in roll.select_targets().await.context(progress)? {
        roll.check_can_stop(&target).await.context(progress)?;
        retry_async(args.timeout, async || roll.make_follower(&target).await)
            .await
            .context(progress)?;

        let name = &target.member.name;
        roll.restart(&target).await.with_context(|| {
            let argument = shell_quote(name);
            format!("{name} may be down; fix the cause, and run again with --member {argument}")
        })?;
        report(format_args!("{name} is back"));

        progress = "the remaining members were not stopped";
        retry_async(args.timeout, async || roll.check_all_healthy().await)
            .await
            .context(progress)?;
    }
    Ok(())
}

/// A member and the result of its health check.
struct ProbedMember {
    member: pb::Member,
    endpoint: String,
    status: Result<pb::StatusResponse>,
}

impl ProbedMember {
    fn is_leader(&self) -> bool {
        self.status.as_ref().is_ok_and(|status| status.leader == self.member.id)
    }

    fn check_healthy(&self) -> Result<&pb::StatusResponse> {
        let name = &self.member.name;
        let endpoint = &self.endpoint;
        self.status
            .as_ref()
            .map_err(|error| anyhow!("{name} at {endpoint} is not healthy: {error}"))
    }

    fn matches(&self, name_or_url: &str) -> bool {
        let mut urls = self.member.client_ur_ls.iter().chain([&self.endpoint]);
        self.member.name == name_or_url
            || urls.any(|url| strip_scheme(url) == strip_scheme(name_or_url))
    }

    /// Returns the values of `HOST` and `MEMBER`. The member chooses both, and the user's commands
    /// may pass them to any shell.
    fn to_variables(&self) -> Result<[(&'static str, String); 2]> {
        let name = &self.member.name;
        let endpoint = &self.endpoint;
        let is_plain = name.chars().all(|c| c.is_ascii_alphanumeric() || "._-:@".contains(c));
        ensure!(
            is_plain && !name.starts_with('-'),
            "the member name {name:?} is unsafe in a shell"
        );

        let address = strip_scheme(endpoint);
        let host = split_host_port(address).map_or(address, |(host, _)| host);
        let host: HostAddress = host.parse().ok().with_context(|| {
            format!(
                "{name} advertises {endpoint:?}, which does not name a host. Correct it, or pass \
                 its URL in --endpoints, with --member"
            )
        })?;
        Ok([("HOST", host.to_string()), ("MEMBER", name.clone())])
    }

    fn to_observed(&self) -> ObservedMember {
        ObservedMember {
            id: self.member.id,
            // Names need not be unique, and several members may share a host.
            host: Some(format!("{:x}", self.member.id)),
            is_learner: self.member.is_learner,
            has_started: !self.member.name.is_empty(),
            is_healthy: self.status.is_ok(),
            is_leader: self.is_leader(),
        }
    }
}

struct Roll<'a> {
    args: &'a RollArgs,
    etcd: EtcdClientPool,
    endpoints: Vec<String>,
    /// With `--member`, the user's endpoints by member ID. They replace the advertised URLs, which
    /// this machine may be unable to reach.
    endpoint_overrides: BTreeMap<u64, String>,
}

impl Roll<'_> {
    async fn connect(args: &RollArgs) -> Result<Roll<'_>> {
        let list = args.endpoints.clone().or_else(|| etcdctl_env::read_variable("ENDPOINTS"));
        let list = list.context("set --endpoints or ETCDCTL_ENDPOINTS")?;
        let endpoints: Vec<String> = list.split(',').map(str::to_owned).collect();
        let etcd = EtcdClientPool::new(etcdctl_env::read_client_options(&endpoints)?);

        let mut endpoint_overrides = BTreeMap::new();
        if args.member.is_some() {
            for endpoint in &endpoints {
                let status = etcd.status(endpoint).await;
                if let Some(header) = status.ok().and_then(|status| status.header) {
                    endpoint_overrides.insert(header.member_id, endpoint.clone());
                }
            }
        }
        Ok(Roll { args, etcd, endpoints, endpoint_overrides })
    }

    /// Lists the members through the first endpoint that has a quorum, and checks each of them.
    async fn probe_members(&self) -> Result<Vec<ProbedMember>> {
        let probe = async |member: pb::Member| {
            let endpoint = self.endpoint_overrides.get(&member.id).or(member.client_ur_ls.first());
            let endpoint = endpoint.cloned().unwrap_or_default();
            let status = self.check_serving(&endpoint, member.id).await;
            ProbedMember { member, endpoint, status }
        };

        let mut errors = Vec::new();
        for endpoint in &self.endpoints {
            let has_other_endpoint = self.endpoints.last() != Some(endpoint);
            match self.etcd.members_with_failover(endpoint, has_other_endpoint).await {
                Ok(members) => return Ok(join_all(members.into_iter().map(probe)).await),
                Err(error) => errors.push(format!("{endpoint}: {error}")),
            }
        }
        bail!("cannot list the members: {}", errors.join("; "))
    }

    /// Checks that member `id` has caught up, and reports no error other than a NOSPACE alarm.
    async fn check_serving(&self, endpoint: &str, id: u64) -> Result<pb::StatusResponse> {
        // This read is linearizable, and requires no permission for any key.
        self.etcd.members(endpoint).await?;

        let status = self.etcd.status(endpoint).await?;
        let responder_id = status.header.as_ref().map_or(0, |header| header.member_id);
        ensure!(responder_id == id, "member {responder_id:x} responds instead of {id:x}");
        if let Some(error) = status.errors.iter().find(|error| !is_nospace_alarm(error)) {
            bail!("{error}");
        }
        Ok(status)
    }

    async fn check_all_healthy(&self) -> Result<()> {
        for member in self.probe_members().await? {
            member.check_healthy()?;
        }
        Ok(())
    }

    /// Returns the members to restart. The leader is last, so that leadership moves only once.
    async fn select_targets(&self) -> Result<Vec<ProbedMember>> {
        let mut targets = self.probe_members().await?;
        targets.retain(|target| !target.member.is_learner);
        targets.sort_by_key(ProbedMember::is_leader);

        if let Some(name_or_url) = &self.args.member {
            targets.retain(|target| target.matches(name_or_url));
            ensure!(
                targets.len() == 1,
                "{name_or_url} must be the name or client URL of exactly one voter; see `etcdctl \
                 member list`"
            );
        }
        for target in &targets {
            target.to_variables()?;
        }
        Ok(targets)
    }

    /// Checks that the cluster can spare `target`, and returns the other members.
    async fn check_can_stop(&self, target: &ProbedMember) -> Result<Vec<ProbedMember>> {
        let mut members = self.probe_members().await?;
        ensure!(members.len() >= 3, "a cluster of fewer than three members cannot spare one");
        let observed: Vec<_> = members.iter().map(ProbedMember::to_observed).collect();
        let index = members.iter().position(|probed| probed.member.id == target.member.id);
        let target = members.remove(index.context("the member has been removed")?);

        if let Err(obstacle) = check_other_members(&observed, &format!("{:x}", target.member.id)) {
            // A voter's own error is more precise than the obstacle.
            for voter in members.iter().filter(|probed| !probed.member.is_learner) {
                if !voter.endpoint.is_empty() {
                    voter.check_healthy()?;
                }
            }
            bail!("{obstacle}");
        }
        if self.args.member.is_none() {
            target.check_healthy()?;
        }

        // A member that is already down is exempt, so that a failed swap can be repaired.
        if let Ok(status) = &target.status {
            ensure!(
                self.args.swap.is_none()
                    || !status.errors.iter().any(|error| is_nospace_alarm(error)),
                "members of different versions can diverge during the active NOSPACE alarm; \
                 resolve it first, or restart without --swap"
            );
        }
        Ok(members)
    }

    /// Succeeds if `target` can stop without an election. Otherwise requests a transfer.
    async fn make_follower(&self, target: &ProbedMember) -> Result<()> {
        let others = self.check_can_stop(target).await?;
        if others.iter().any(ProbedMember::is_leader) {
            return Ok(());
        }

        let successor = &others[0].member;
        let transfer = self.etcd.move_leader(&target.endpoint, successor.id).await;
        transfer.context("cannot transfer leadership")?;
        report(format_args!("transferred leadership to {}", successor.name));
        bail!("no other member is the leader")
    }

    async fn restart(&self, target: &ProbedMember) -> Result<()> {
        let ProbedMember { member, endpoint, .. } = target;
        let RollArgs { unit, stop, swap, start, timeout, .. } = self.args;
        let systemctl =
            |verb| unit.as_ref().map(|unit| format!("ssh root@$HOST systemctl {verb} {unit}"));

        report(format_args!("stopping {} at {endpoint}", member.name));
        run_user_command(stop.clone().or(systemctl("stop")), target, *timeout).await?;
        retry_async(*timeout, async || {
            ensure!(self.etcd.status(endpoint).await.is_err(), "{endpoint} has not stopped");
            Ok(())
        })
        .await?;

        run_user_command(swap.clone(), target, timeout.saturating_mul(DATA_TIMEOUT_FACTOR)).await?;

        report(format_args!("starting {}", member.name));
        run_user_command(start.clone().or(systemctl("start")), target, *timeout).await?;
        retry_async(*timeout, async || self.check_serving(endpoint, member.id).await.map(drop))
            .await
    }
}

/// Runs `script`, if there is one, with the member's host and name in its environment.
async fn run_user_command(
    script: Option<String>,
    target: &ProbedMember,
    timeout: Duration,
) -> Result<()> {
    let Some(script) = script else { return Ok(()) };
    let mut command = Command::new("bash");
    command.args(["-c", &script]).envs(target.to_variables()?);

    // Keep polling the connections, because a member that stops waits for its clients.
    let result =
        tokio::task::spawn_blocking(move || run_to_completion(&mut command, timeout)).await?;
    result.map(drop).with_context(|| format!("`{script}` failed"))
}

fn is_nospace_alarm(status_error: &str) -> bool {
    status_error.contains(pb::AlarmType::Nospace.as_str_name())
}

fn strip_scheme(endpoint: &str) -> &str {
    endpoint.split_once("://").map_or(endpoint, |(_, address)| address)
}
