//! Command `trial`: what would happen if a cluster changed to Mainstay (`docs/trial.md`).
//!
//! A private member starts from a snapshot of the cluster. Each revision that a watch reports is
//! applied to it as one transaction, so both have the same keys at the same revisions.

mod compare;
mod copy;
mod follow;
mod member_config;
mod outcome;
mod startup;

use std::cell::{Cell, RefCell};
use std::io::IsTerminal as _;
use std::path::PathBuf;
use std::time::Duration;

use indicatif::ProgressBar;
use mainstay_cli::etcdctl::Trial;
use mainstay_cli::progress;
use mainstay_client::{Client, http_get};
use mainstay_env_os::StopSignals;
use mainstay_inspect::Metrics;
use mainstay_proto::etcdserverpb as pb;
use tokio::time::{Instant, sleep, timeout};

use crate::error::{BAD_FEATURE, Failure};
use crate::kubeadm;
use crate::output::{OutputFormat, print_error, print_line};
use crate::session::Session;
use compare::Sides;
use copy::Copy;
use outcome::{End, Outcome};

/// Time between two looks at the cluster's revision and at the figures.
const INTERVAL: Duration = Duration::from_secs(2);
/// Time that the copy gets to reach the cluster's revision at the end.
const CATCH_UP: Duration = Duration::from_secs(60);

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
    let source = session.client().await?;
    let outcome = RefCell::new(Outcome::new(config.as_deref()));
    if let Some(path) = &config {
        outcome.borrow_mut().findings = startup::check_member(path)?;
    }
    let run = Run { session, line, source, outcome, is_ending: Cell::new(false) };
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
        end = run.follow_until_end() => run.outcome.borrow_mut().end = end,
        () = interrupted => {
            let why = "the trial was interrupted before its final comparison".to_owned();
            run.outcome.borrow_mut().end = Some(End::Failed(why));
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
    outcome: RefCell<Outcome>,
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

    async fn follow_until_end(&self) -> Option<End> {
        loop {
            match self.follow_one_copy().await.err()? {
                End::Restart(why) if !self.is_ending.get() => {
                    print_error(&format!("{why}: restarting from a new snapshot"));
                    let mut outcome = self.outcome.borrow_mut();
                    (outcome.restarts, outcome.is_following) = (outcome.restarts + 1, false);
                }
                end => return Some(end),
            }
            // A cluster that compacts faster than a copy starts must not send snapshots all the time.
            let restarts = self.outcome.borrow().restarts;
            sleep(INTERVAL * 2u32.pow(restarts.min(8))).await;
        }
    }

    async fn follow_one_copy(&self) -> Result<(), End> {
        let (endpoint, status) = self.first_member().await?;
        let copy = Copy::start(self.session, self.line, &endpoint, status.db_size).await?;
        let sides = Sides { session: self.session, source: &self.source, copy: &copy.client };
        let applied = Cell::new(compare::revision(&copy.client).await?.revision);
        let list =
            async || self.source.cluster().member_list(pb::MemberListRequest::default()).await;
        let members = self.session.retry(&self.source, list).await?.into_inner().members.len();
        {
            let mut outcome = self.outcome.borrow_mut();
            if outcome.source.is_empty() {
                outcome.findings.extend(startup::check_cluster(&status, members, copy.had_auth));
            }
            (outcome.is_following, outcome.start_times) = (true, copy.start_times);
            outcome.source = format!("etcd {} at {endpoint}", status.version);
        }
        let (cluster, is_done) = (status.header.unwrap_or_default().cluster_id, Cell::new(false));
        let follow = follow::follow(sides, &applied, &is_done, &self.outcome);
        let compare = async {
            self.compare_until_end(sides, &copy, &applied, &endpoint).await?;
            is_done.set(true);
            Ok(())
        };
        let ended = tokio::select! {
            ended = async { tokio::try_join!(follow, compare) } => ended.map(drop),
            failed = self.observe(&copy, &applied, cluster, &endpoint) => failed,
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
        let (mut due, mut compacted) = (Instant::now(), 0);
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
            if let Some(revision) = sides.follow_compaction(compacted, applied.get()).await? {
                compacted = revision;
                self.outcome.borrow_mut().compactions += 1;
            }
            // A comparison that a compaction interrupts is repeated.
            if (is_last || Instant::now() >= due)
                && let Some(equal) = sides.compare(applied.get(), self.line.hash).await?
            {
                let figures = self.figures(copy, endpoint).await;
                let lists = sides.time_lists(&equal).await?;
                self.outcome.borrow_mut().add_comparison(equal, figures, lists);
                due = Instant::now() + self.line.compare_every;
                if is_last {
                    return Ok(());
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
        let read = async |endpoint: &str, options| {
            let text = timeout(INTERVAL * 5, http_get(endpoint, options, "/metrics")).await;
            Metrics::parse(&text.ok().and_then(Result::ok).unwrap_or_default())
        };
        [read(endpoint, &self.session.options()).await, read(&copy.url, &copy.options).await]
    }
}
