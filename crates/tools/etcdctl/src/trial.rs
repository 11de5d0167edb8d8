//! Command `trial`: what would happen if a cluster changed to Mainstay (`docs/trial.md`).
//!
//! A private member starts from a snapshot of the cluster. Each revision that a watch reports is
//! applied to it as one transaction, so both have the same keys at the same revisions.

mod compare;
mod copy;
mod download;
mod feed;
mod follow;
mod member_config;
mod outcome;
mod resources;
mod startup;

use std::cell::{Cell, RefCell};
use std::io::IsTerminal as _;
use std::path::{Path, PathBuf};
use std::time::Duration;

use indicatif::ProgressBar;
use mainstay_cli::etcdctl::Trial;
use mainstay_cli::progress;
use mainstay_client::{Client, Options, http_get};
use mainstay_diagnostics::Metrics;
use mainstay_env_os::StopSignals;
use mainstay_proto::etcdserverpb as pb;
use tokio::time::{Instant, sleep, timeout};

use crate::error::{BAD_FEATURE, Failure};
use crate::kubeadm;
use crate::output::{OutputFormat, print_error, print_line};
use crate::session::Session;
use compare::Sides;
use copy::{Copy, Directory};
use feed::{Changes, Feed};
use member_config::MemberConfig;
use outcome::{End, Outcome};
use resources::{MemoryLimit, at_low_priority};

/// Time between two looks at the cluster's revision and at the figures.
const INTERVAL: Duration = Duration::from_secs(2);
/// Time that the copy gets to reach the cluster's revision at the end.
const CATCH_UP: Duration = Duration::from_secs(60);
/// Maximum number of snapshots that a trial requests within an hour.
const SNAPSHOTS_PER_HOUR_MAX: u32 = 4;
/// Maximum number of consecutive attempts at a comparison that compactions keep interrupting.
const COMPARISON_ATTEMPTS_MAX: u32 = 5;

pub(crate) async fn run(session: &Session, line: &Trial) -> Result<(), Failure> {
    if matches!(session.printer.format, OutputFormat::Fields | OutputFormat::Protobuf) {
        return Err(Failure::new(
            BAD_FEATURE,
            "this command supports only the simple and json output formats",
        ));
    }
    let mut signals = StopSignals::listen().map_err(|e| Failure::error(e.to_string()))?;
    let config =
        line.config.clone().or(session.flags.kubeadm.then(|| PathBuf::from(kubeadm::MANIFEST)));
    let memory =
        MemoryLimit::parse(&line.memory).map_err(|error| Failure::bad_args(error.to_string()))?;
    let read_config = |path: &Path| {
        MemberConfig::read(path)
            .map_err(|error| Failure::bad_args(format!("{}: {error:#}", path.display())))
    };
    let member_config = config.as_deref().map(read_config).transpose()?;

    resources::raise_oom_score();
    let run = Run {
        session,
        line,
        memory,
        source: session.client().await?,
        outcome: RefCell::new(Outcome::new(config.as_deref())),
        snapshot_times: RefCell::default(),
        is_ending: Cell::new(false),
    };
    let trial = async {
        run.check_startup(member_config).await?;
        run.follow_until_end().await
    };
    let interrupted = async {
        tokio::select! {
            _ = signals.recv() => {}
            () = run.time_is_up() => {}
        }
        run.is_ending.set(true);
        // Before the copy follows there is nothing to compare.
        if run.outcome.borrow().is_following {
            signals.recv().await;
        }
    };
    tokio::select! {
        result = trial => run.outcome.borrow_mut().end = result.err(),
        () = interrupted => {
            // During a restart, its cause is the better explanation.
            let reason = "the trial was interrupted before its final comparison".to_owned();
            run.outcome.borrow_mut().end.get_or_insert(End::Failed(reason));
        }
    }
    let outcome = run.outcome.borrow();
    match session.printer.format {
        OutputFormat::Json => print_line(&outcome.json().to_string()),
        _ => print_line(&outcome.text()),
    }
    if outcome.is_success() { Ok(()) } else { Err(Failure::error("")) }
}

/// One trial. All its tasks run on one thread, and none holds `outcome` while it waits.
struct Run<'a> {
    session: &'a Session,
    line: &'a Trial,
    source: Client,
    memory: MemoryLimit,
    outcome: RefCell<Outcome>,
    /// When each snapshot was requested.
    snapshot_times: RefCell<Vec<Instant>>,
    /// Whether the last comparison is due.
    is_ending: Cell<bool>,
}

impl Run<'_> {
    /// Returns once the copy has followed for `--duration`.
    async fn time_is_up(&self) {
        while self.line.duration.is_zero() || !self.outcome.borrow().is_following {
            sleep(INTERVAL / 10).await;
        }
        sleep(self.line.duration).await;
    }

    /// Checks the member's settings and files, and reads its memory before the trial adds to it.
    async fn check_startup(&self, config: Option<MemberConfig>) -> Result<(), End> {
        let (endpoint, status) = self.first_member().await?;
        let baseline = metrics(&endpoint, &self.session.options()).await;
        self.outcome.borrow_mut().baseline = baseline;

        if let Some(config) = config {
            let findings = at_low_priority(move || Ok(startup::check_member(config, &status)));
            let findings = findings.await?;
            self.outcome.borrow_mut().findings = findings;
        }
        Ok(())
    }

    async fn follow_until_end(&self) -> Result<(), End> {
        loop {
            let reason = match self.try_one_copy().await {
                Err(End::Restart(reason)) if !self.is_ending.get() => reason,
                result => return result,
            };
            let is_recent = |time: &&Instant| time.elapsed() < Duration::from_hours(1);
            let snapshots = self.snapshot_times.borrow().iter().filter(is_recent).count() as u32;
            if snapshots >= SNAPSHOTS_PER_HOUR_MAX {
                return Err(End::Failed(format!(
                    "{reason}. The trial stopped after {snapshots} snapshots within an hour: run \
                     it at a quieter time, on a faster host, or with more --memory"
                )));
            }

            print_error(&format!("{reason}: restarting from a new snapshot"));
            {
                let mut outcome = self.outcome.borrow_mut();
                outcome.restarts += 1;
                outcome.is_following = false;
                outcome.end = Some(End::Restart(reason));
            }
            sleep(Duration::from_secs(4u64.pow(snapshots.max(1)))).await;
        }
    }

    /// Creates a copy and follows the cluster with it, within the limits of memory and disk space.
    async fn try_one_copy(&self) -> Result<(), End> {
        let (endpoint, status) = self.first_member().await?;
        if self.line.hash {
            compare::check_hash_cost(&status)?;
        }
        let program = copy::own_program(self.line)?;
        self.memory.check_space(&self.line.dir, copy::disk_bytes(status.db_size))?;
        let directory = Directory::new(&self.line.dir)?;
        let root = directory.path();

        let work = async {
            let quota_bytes = self.quota_bytes(&status);
            let snapshot = root.join(copy::SNAPSHOT);
            self.snapshot_times.borrow_mut().push(Instant::now());
            let (mut feed, changes) =
                Feed::start(self.session.client().await?, self.memory).await?;
            tokio::select! {
                result = download::download(self.session, &endpoint, quota_bytes, &snapshot) => result?,
                end = feed.stopped() => return Err(end),
            }

            // Lists are timed with TLS on both sides, or on neither.
            let has_tls = self.session.options().have_tls(std::slice::from_ref(&endpoint));
            let upstream = self.line.upstream.as_deref();
            let copy = Copy::start(&program, upstream, root, has_tls, self.memory).await?;
            tokio::select! {
                biased;
                end = feed.stopped() => Err(end),
                result = self.follow_copy(&copy, changes, &endpoint, &status) => result,
            }
        };
        tokio::select! {
            result = work => result,
            Err(error) = self.memory.enforce(root) => Err(error.into()),
        }
    }

    /// Returns the member's quota. etcd 3.5 reports it only as a metric.
    fn quota_bytes(&self, status: &pb::StatusResponse) -> Option<u64> {
        let metric = self.outcome.borrow().baseline.get("etcd_server_quota_backend_bytes");
        let quota = [status.db_size_quota, metric.unwrap_or(0.0) as i64];
        let quota = quota.into_iter().find(|bytes| *bytes != 0)?;
        // A negative quota is unlimited.
        Some(u64::try_from(quota).unwrap_or(u64::MAX))
    }

    async fn follow_copy(
        &self,
        copy: &Copy,
        changes: Changes,
        endpoint: &str,
        status: &pb::StatusResponse,
    ) -> Result<(), End> {
        let sides = Sides { session: self.session, source: &self.source, copy: &copy.client };
        let applied = Cell::new(compare::revision(&copy.client).await?.revision);
        let list =
            async || self.source.cluster().member_list(pb::MemberListRequest::default()).await;
        let members = self.session.retry(&self.source, list).await?.into_inner().members.len();
        {
            let mut outcome = self.outcome.borrow_mut();
            if outcome.source.is_empty() {
                outcome.findings.extend(startup::check_cluster(status, members, copy.had_auth));
            }
            (outcome.is_following, outcome.start_times) = (true, copy.start_times);
            outcome.end = None;
            outcome.source = format!("etcd {} at {endpoint}", status.version);
        }
        let cluster = status.header.unwrap_or_default().cluster_id;
        let is_done = Cell::new(false);
        let follow = follow::follow(sides.copy, changes, &applied, &is_done, &self.outcome);
        let compare = async {
            self.compare_until_end(sides, copy, &applied, endpoint).await?;
            is_done.set(true);
            Ok(())
        };
        let ended = tokio::select! {
            ended = async { tokio::try_join!(follow, compare) } => ended.map(drop),
            failed = self.observe(copy, &applied, cluster, endpoint) => failed,
        };
        ended.map_err(|end| copy.explain(end))
    }

    /// Returns the first endpoint that answers. Its figures stand for the cluster.
    async fn first_member(&self) -> Result<(String, pb::StatusResponse), End> {
        let mut why = String::new();
        for endpoint in self.session.endpoints() {
            match self.status(&endpoint).await {
                Ok(status) => return Ok((endpoint, status)),
                Err(failure) => why = format!("{endpoint}: {}", failure.message),
            }
        }
        Err(if self.outcome.borrow().restarts > 0 { End::Restart(why) } else { End::Failed(why) })
    }

    async fn status(&self, endpoint: &str) -> Result<pb::StatusResponse, Failure> {
        let mut maintenance = self.session.connect(endpoint).await?.maintenance();
        let status = maintenance.status(pb::StatusRequest {});
        Ok(self.session.with_command_timeout(status).await?.into_inner())
    }

    /// Compares the keys now and then, and compacts the copy in between as the cluster does.
    async fn compare_until_end(
        &self,
        sides: Sides<'_>,
        copy: &Copy,
        applied: &Cell<i64>,
        endpoint: &str,
    ) -> Result<(), End> {
        let mut due = Instant::now();
        let mut compacted = 0;
        let mut attempts = 0;
        loop {
            let is_last = self.is_ending.get();
            if is_last {
                let reach = async {
                    let wanted = sides.source_header().await?.revision;
                    while applied.get() < wanted {
                        sleep(INTERVAL / 100).await;
                    }
                    Ok::<(), End>(())
                };
                let late = |_| {
                    End::Failed(
                        "the copy did not receive the cluster's latest revision in time".to_owned(),
                    )
                };
                timeout(CATCH_UP, reach).await.map_err(late)??;
            }
            let compaction = timeout(CATCH_UP, sides.follow_compaction(compacted, applied.get()));
            if let Some(revision) = compaction.await.unwrap_or(Ok(None))? {
                compacted = revision;
                self.outcome.borrow_mut().compactions += 1;
            }
            if is_last || Instant::now() >= due {
                attempts += 1;
                let equal = sides.compare(applied.get(), self.line.hash).await?;
                let is_finished = equal.is_some() || attempts >= COMPARISON_ATTEMPTS_MAX;
                if let Some(equal) = equal {
                    let figures = self.figures(copy, endpoint).await;
                    let lists = sides.time_lists(&equal).await?;
                    self.outcome.borrow_mut().add_comparison(equal, figures, lists);
                    if is_last {
                        return Ok(());
                    }
                } else if is_last && is_finished {
                    let reason = "compactions or outages kept interrupting the final comparison";
                    return Err(End::Failed(reason.to_owned()));
                }
                if is_finished {
                    attempts = 0;
                    due = Instant::now() + self.line.compare_every;
                }
            }
            sleep(INTERVAL / 2).await;
        }
    }

    /// Keeps the live view current. Returns only if the copy cannot go on.
    async fn observe(
        &self,
        copy: &Copy,
        applied: &Cell<i64>,
        cluster: u64,
        endpoint: &str,
    ) -> Result<(), End> {
        let sides = Sides { session: self.session, source: &self.source, copy: &copy.client };
        let view = std::io::stderr().is_terminal().then(|| progress::wait("following"));
        loop {
            copy.check_health()?;
            let reached = applied.get();
            // The cluster may be away, and the view then stays as it is.
            if let Ok(Ok(header)) = timeout(INTERVAL, sides.source_header()).await {
                if header.cluster_id != cluster || header.revision < reached {
                    return Err(End::Restart("the cluster was restored or replaced".to_owned()));
                }
                if let Some(view) = &view {
                    let figures = self.figures(copy, endpoint).await;
                    self.outcome.borrow_mut().set_figures(figures);
                    self.show(view, header.revision.saturating_sub(applied.get()).max(0));
                }
            }
            sleep(INTERVAL).await;
        }
    }

    fn show(&self, view: &ProgressBar, behind: i64) {
        let table = self.outcome.borrow().live_view();
        let next = if self.is_ending.get() {
            "running the final comparison"
        } else {
            "press Ctrl-C to end the trial"
        };
        view.set_message(format!("{table}\n\n{behind} revisions behind; {next}"));
    }

    /// Returns the metrics of etcd and of the copy. Those that cannot be read are empty.
    async fn figures(&self, copy: &Copy, endpoint: &str) -> [Metrics; 2] {
        [metrics(endpoint, &self.session.options()).await, metrics(&copy.url, &copy.options).await]
    }
}

async fn metrics(endpoint: &str, options: &Options) -> Metrics {
    let text = timeout(INTERVAL * 5, http_get(endpoint, options, "/metrics")).await;
    Metrics::parse(&text.ok().and_then(Result::ok).unwrap_or_default())
}
