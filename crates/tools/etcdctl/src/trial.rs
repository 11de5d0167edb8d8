//! `etcdctl trial`: shows what would happen if a cluster switched to Mainstay
//! (`docs/migration/trial.md`).
//!
//! A private member, called the copy, starts from a snapshot of the source cluster. Each revision
//! that a watch reports is applied to the copy as one transaction, so both sides have the same keys
//! at the same revisions. While this replication runs, the copy is said to follow the cluster. If
//! it falls too far behind, the trial restarts from a new snapshot.

mod compare;
mod copy;
mod download;
mod feed;
mod follow;
mod outcome;
mod resources;
mod startup;

use std::cell::{Cell, RefCell};
use std::io::IsTerminal as _;
use std::path::{Path, PathBuf};
use std::time::Duration;

use indicatif::ProgressBar;
use mainstay_cli::etcdctl::TrialArgs;
use mainstay_cli::progress;
use mainstay_client::{Client, ClientOptions, http_get};
use mainstay_diagnostics::ScrapedMetrics;
use mainstay_env_os::StopSignals;
use mainstay_invocation::MemberInvocation;
use mainstay_proto::etcdserverpb as pb;
use tokio::time::{Instant, sleep, timeout};

use crate::error::{EXIT_BAD_FEATURE, EtcdctlError};
use crate::kubeadm;
use crate::output::{OutputFormat, print_error, print_line};
use crate::session::Session;
use compare::TrialComparator;
use copy::{TrialCopy, TrialDir};
use feed::{ChangeFeed, ChangeReceiver};
use outcome::{SideBySide, TrialError, TrialOutcome};
use resources::{MemoryLimit, run_at_low_priority};

/// How often the cluster's revision and the metrics are polled.
const POLL_INTERVAL: Duration = Duration::from_secs(2);
/// How long the trial member may take to reach the cluster's revision before the final comparison.
const CATCH_UP_TIMEOUT: Duration = Duration::from_mins(1);
/// Maximum number of snapshots that a trial requests within an hour.
const SNAPSHOTS_PER_HOUR_MAX: u32 = 4;
/// Maximum number of consecutive attempts at a comparison that compactions keep interrupting.
const COMPARISON_ATTEMPTS_MAX: u32 = 5;

pub(crate) async fn run(session: &Session, args: &TrialArgs) -> Result<(), EtcdctlError> {
    if matches!(session.printer.format, OutputFormat::Fields | OutputFormat::Protobuf) {
        return Err(EtcdctlError::new(
            EXIT_BAD_FEATURE,
            "this command supports only the simple and json output formats",
        ));
    }

    let mut signals =
        StopSignals::listen().map_err(|error| EtcdctlError::general(error.to_string()))?;
    let config_path = args
        .config
        .clone()
        .or(session.flags.kubeadm.then(|| PathBuf::from(kubeadm::MANIFEST_PATH)));
    let memory_limit = MemoryLimit::parse(&args.memory)
        .map_err(|error| EtcdctlError::bad_args(error.to_string()))?;
    let read_invocation = |path: &Path| {
        MemberInvocation::from_file(path).map_err(|error| {
            let advice = startup::LITERAL_VALUES_HINT;
            EtcdctlError::bad_args(format!("{}: {error:#}. {advice}", path.display()))
        })
    };
    let invocation = config_path.as_deref().map(read_invocation).transpose()?;

    resources::raise_oom_score();
    let trial_run = TrialRun {
        session,
        args,
        memory_limit,
        source: session.connect_to_cluster().await?,
        outcome: RefCell::new(TrialOutcome::new(config_path.as_deref())),
        snapshot_times: RefCell::default(),
        is_finishing: Cell::new(false),
    };

    let trial_future = async {
        trial_run.check_startup(invocation).await?;
        trial_run.replicate_with_restarts().await
    };
    let interruption = async {
        tokio::select! {
            _ = signals.recv() => {}
            () = trial_run.wait_for_trial_duration() => {}
        }
        trial_run.is_finishing.set(true);
        // Let the final comparison run unless another signal arrives. If replication has not
        // started yet, there is nothing to compare, so stop immediately.
        if trial_run.outcome.borrow().is_following {
            signals.recv().await;
        }
    };
    tokio::select! {
        result = trial_future => trial_run.outcome.borrow_mut().error = result.err(),
        () = interruption => {
            // If a restart is in progress, report its cause instead, which is more informative.
            let reason = "the trial was interrupted before its final comparison".to_owned();
            trial_run.outcome.borrow_mut().error.get_or_insert(TrialError::Failed(reason));
        }
    }

    let outcome = trial_run.outcome.borrow();
    match session.printer.format {
        OutputFormat::Json => print_line(&outcome.to_json().to_string()),
        _ => print_line(&outcome.to_text()),
    }
    if outcome.is_success() { Ok(()) } else { Err(EtcdctlError::general("")) }
}

/// The state of a trial. Its futures share one thread, and none borrows `outcome` across an await.
struct TrialRun<'a> {
    session: &'a Session,
    args: &'a TrialArgs,
    source: Client,
    memory_limit: MemoryLimit,
    outcome: RefCell<TrialOutcome>,
    /// When each snapshot was requested.
    snapshot_times: RefCell<Vec<Instant>>,
    /// Whether the final comparison has been requested, by a signal or by `--duration`.
    is_finishing: Cell<bool>,
}

impl TrialRun<'_> {
    /// Waits until replication has run for `--duration`, or forever if that is zero.
    async fn wait_for_trial_duration(&self) {
        while self.args.duration.is_zero() || !self.outcome.borrow().is_following {
            sleep(POLL_INTERVAL / 10).await;
        }
        sleep(self.args.duration).await;
    }

    /// Checks the member's settings and files, and records its memory use before the trial.
    async fn check_startup(&self, invocation: Option<MemberInvocation>) -> Result<(), TrialError> {
        let (endpoint, status) = self.find_reachable_member().await?;
        let baseline_metrics = fetch_metrics(&endpoint, &self.session.client_options()).await;
        self.outcome.borrow_mut().baseline_metrics = baseline_metrics;

        if let Some(invocation) = invocation {
            let check = move || Ok(startup::check_member(invocation, &status));
            let (member, findings) = run_at_low_priority(check).await?;
            let mut outcome = self.outcome.borrow_mut();
            outcome.member = member;
            outcome.findings = findings;
        }
        Ok(())
    }

    async fn replicate_with_restarts(&self) -> Result<(), TrialError> {
        loop {
            let reason = match self.run_attempt().await {
                Err(TrialError::Restart(reason)) if !self.is_finishing.get() => reason,
                result => return result,
            };

            let is_recent = |time: &&Instant| time.elapsed() < Duration::from_hours(1);
            let snapshot_count =
                self.snapshot_times.borrow().iter().filter(is_recent).count() as u32;
            if snapshot_count >= SNAPSHOTS_PER_HOUR_MAX {
                return Err(TrialError::Failed(format!(
                    "{reason}. The trial stopped after {snapshot_count} snapshots within an \
                     hour: run it at a quieter time, on a faster host, or with more --memory"
                )));
            }

            print_error(&format!("{reason}: restarting from a new snapshot"));
            {
                let mut outcome = self.outcome.borrow_mut();
                outcome.restarts += 1;
                outcome.is_following = false;
                outcome.error = Some(TrialError::Restart(reason));
            }
            sleep(Duration::from_secs(4u64.pow(snapshot_count.max(1)))).await;
        }
    }

    /// Starts a trial member and replicates the cluster to it, within the memory and disk limits.
    async fn run_attempt(&self) -> Result<(), TrialError> {
        let (endpoint, status) = self.find_reachable_member().await?;
        if self.args.hash {
            compare::check_db_small_enough_to_hash(&status)?;
        }

        let mainstay_binary = copy::find_mainstay_binary(self.args)?;
        self.memory_limit
            .check_disk_space(&self.args.dir, copy::required_disk_bytes(status.db_size))?;
        let trial_dir = TrialDir::new(&self.args.dir)?;
        let trial_dir_path = trial_dir.path();

        let attempt = async {
            let quota_bytes = self.quota_bytes(&status);
            let snapshot_path = trial_dir_path.join(copy::SNAPSHOT_FILE_NAME);
            self.snapshot_times.borrow_mut().push(Instant::now());
            let (mut feed, changes) =
                ChangeFeed::start(self.session.connect_to_cluster().await?, self.memory_limit)
                    .await?;
            let download =
                download::download_snapshot(self.session, &endpoint, quota_bytes, &snapshot_path);
            tokio::select! {
                result = download => result?,
                error = feed.stopped() => return Err(error),
            }

            // To keep list timings comparable, the copy uses TLS only if the cluster does.
            let has_tls =
                self.session.client_options().uses_tls_for_all(std::slice::from_ref(&endpoint));
            let upstream_binary = self.args.upstream.as_deref();
            let copy = TrialCopy::start(
                &mainstay_binary,
                upstream_binary,
                trial_dir_path,
                has_tls,
                self.memory_limit,
            )
            .await?;
            tokio::select! {
                biased;
                error = feed.stopped() => Err(error),
                result = self.replicate_and_compare(&copy, changes, &endpoint, &status) => result,
            }
        };

        tokio::select! {
            result = attempt => result,
            Err(error) = self.memory_limit.enforce(&self.args.dir, trial_dir_path) => Err(error.into()),
        }
    }

    /// Returns the member's quota. etcd 3.5 reports it only as a metric.
    fn quota_bytes(&self, status: &pb::StatusResponse) -> Option<u64> {
        let quota_metric =
            self.outcome.borrow().baseline_metrics.get("etcd_server_quota_backend_bytes");
        let candidates = [status.db_size_quota, quota_metric.unwrap_or(0.0) as i64];
        let quota = candidates.into_iter().find(|bytes| *bytes != 0)?;
        // A negative quota is unlimited.
        Some(u64::try_from(quota).unwrap_or(u64::MAX))
    }

    /// Replicates changes to the copy and compares both sides, until the final comparison is done.
    async fn replicate_and_compare(
        &self,
        copy: &TrialCopy,
        changes: ChangeReceiver,
        endpoint: &str,
        status: &pb::StatusResponse,
    ) -> Result<(), TrialError> {
        let comparator =
            TrialComparator { session: self.session, source: &self.source, copy: &copy.client };
        let applied_revision = Cell::new(compare::read_header(&copy.client).await?.revision);
        let list_members =
            async || self.source.cluster().member_list(pb::MemberListRequest::default()).await;
        let member_count =
            self.session.retry(&self.source, list_members).await?.into_inner().members.len();

        {
            let mut outcome = self.outcome.borrow_mut();
            if outcome.source_description.is_empty() {
                outcome.findings.extend(startup::check_cluster_compatibility(
                    status,
                    member_count,
                    copy.had_auth,
                ));
            }
            outcome.is_following = true;
            outcome.startup_times = copy.startup_times;
            outcome.error = None;
            outcome.source_description = format!("etcd {} at {endpoint}", status.version);
        }

        let cluster_id = status.header.unwrap_or_default().cluster_id;
        let is_done = Cell::new(false);
        let replication = follow::replicate_changes(
            comparator.copy,
            changes,
            &applied_revision,
            &is_done,
            &self.outcome,
        );
        let comparison = async {
            self.compare_periodically(comparator, copy, &applied_revision, endpoint).await?;
            is_done.set(true);
            Ok(())
        };
        let result = tokio::select! {
            result = async { tokio::try_join!(replication, comparison) } => result.map(drop),
            result = self.monitor_progress(copy, &applied_revision, cluster_id, endpoint) => result,
        };
        result.map_err(|error| copy.explain_failure(error))
    }

    /// Returns the first endpoint that responds. Its status and metrics represent the cluster.
    async fn find_reachable_member(&self) -> Result<(String, pb::StatusResponse), TrialError> {
        let mut last_error = String::new();
        for endpoint in self.session.endpoints() {
            match self.fetch_status(&endpoint).await {
                Ok(status) => return Ok((endpoint, status)),
                Err(error) => last_error = format!("{endpoint}: {}", error.message),
            }
        }

        // If the trial is restarting, the endpoints have worked before. The outage may then be
        // temporary, so try again instead of failing.
        Err(if self.outcome.borrow().restarts > 0 {
            TrialError::Restart(last_error)
        } else {
            TrialError::Failed(last_error)
        })
    }

    async fn fetch_status(&self, endpoint: &str) -> Result<pb::StatusResponse, EtcdctlError> {
        let mut maintenance = self.session.connect_to_endpoint(endpoint).await?.maintenance();
        let call = maintenance.status(pb::StatusRequest {});
        Ok(self.session.with_command_timeout(call).await?.into_inner())
    }

    /// Compares the keys every `--compare-every`, and mirrors the cluster's compactions.
    /// Returns after the final comparison.
    async fn compare_periodically(
        &self,
        comparator: TrialComparator<'_>,
        copy: &TrialCopy,
        applied_revision: &Cell<i64>,
        endpoint: &str,
    ) -> Result<(), TrialError> {
        let mut next_comparison_time = Instant::now();
        let mut compact_revision = 0;
        let mut attempts = 0;

        loop {
            let is_final = self.is_finishing.get();
            if is_final {
                let catch_up = async {
                    let target_revision = comparator.source_header().await?.revision;
                    while applied_revision.get() < target_revision {
                        sleep(POLL_INTERVAL / 100).await;
                    }
                    Ok::<(), TrialError>(())
                };
                let timeout_error = |_| {
                    TrialError::Failed(
                        "the copy did not receive the cluster's latest revision in time".to_owned(),
                    )
                };
                timeout(CATCH_UP_TIMEOUT, catch_up).await.map_err(timeout_error)??;
            }

            let compaction = timeout(
                CATCH_UP_TIMEOUT,
                comparator.mirror_compaction(compact_revision, applied_revision.get()),
            );
            if let Some(revision) = compaction.await.unwrap_or(Ok(None))? {
                compact_revision = revision;
                self.outcome.borrow_mut().compactions += 1;
            }

            if is_final || Instant::now() >= next_comparison_time {
                attempts += 1;
                let summary = comparator.compare(applied_revision.get(), self.args.hash).await?;
                let should_stop_retrying = summary.is_some() || attempts >= COMPARISON_ATTEMPTS_MAX;
                if let Some(summary) = summary {
                    let metrics = self.fetch_source_and_copy_metrics(copy, endpoint).await;
                    let list_timings = comparator.measure_list_durations(&summary).await?;
                    self.outcome.borrow_mut().add_comparison(summary, metrics, list_timings);
                    if is_final {
                        return Ok(());
                    }
                } else if is_final && should_stop_retrying {
                    let reason = "compactions or outages kept interrupting the final comparison";
                    return Err(TrialError::Failed(reason.to_owned()));
                }

                if should_stop_retrying {
                    attempts = 0;
                    next_comparison_time = Instant::now() + self.args.compare_every;
                }
            }

            sleep(POLL_INTERVAL / 2).await;
        }
    }

    /// Checks both sides and refreshes the live view. Returns only if the copy cannot continue.
    async fn monitor_progress(
        &self,
        copy: &TrialCopy,
        applied_revision: &Cell<i64>,
        cluster_id: u64,
        endpoint: &str,
    ) -> Result<(), TrialError> {
        let comparator =
            TrialComparator { session: self.session, source: &self.source, copy: &copy.client };
        let live_view = if std::io::stderr().is_terminal() {
            Some(progress::start_spinner("following"))
        } else {
            None
        };

        loop {
            copy.check_health()?;
            let copy_revision = applied_revision.get();
            // While the cluster is unreachable, the live view keeps its last contents.
            if let Ok(Ok(header)) = timeout(POLL_INTERVAL, comparator.source_header()).await {
                if header.cluster_id != cluster_id || header.revision < copy_revision {
                    return Err(TrialError::Restart(
                        "the cluster was restored or replaced".to_owned(),
                    ));
                }
                if let Some(live_view) = &live_view {
                    let metrics = self.fetch_source_and_copy_metrics(copy, endpoint).await;
                    self.outcome.borrow_mut().update_metrics(metrics);
                    let lag = header.revision.saturating_sub(applied_revision.get()).max(0);
                    self.update_live_view(live_view, lag);
                }
            }
            sleep(POLL_INTERVAL).await;
        }
    }

    fn update_live_view(&self, live_view: &ProgressBar, lag: i64) {
        let table = self.outcome.borrow().live_view();
        let hint = if self.is_finishing.get() {
            "running the final comparison"
        } else {
            "press Ctrl-C to end the trial"
        };
        live_view.set_message(format!("{table}\n\n{lag} revisions behind; {hint}"));
    }

    async fn fetch_source_and_copy_metrics(
        &self,
        copy: &TrialCopy,
        endpoint: &str,
    ) -> SideBySide<ScrapedMetrics> {
        SideBySide {
            upstream: fetch_metrics(endpoint, &self.session.client_options()).await,
            mainstay: fetch_metrics(&copy.url, &copy.options).await,
        }
    }
}

/// Scrapes `/metrics`. Returns empty metrics if the request fails or times out.
async fn fetch_metrics(endpoint: &str, options: &ClientOptions) -> ScrapedMetrics {
    let response = timeout(POLL_INTERVAL * 5, http_get(endpoint, options, "/metrics")).await;
    ScrapedMetrics::parse(&response.ok().and_then(Result::ok).unwrap_or_default())
}
