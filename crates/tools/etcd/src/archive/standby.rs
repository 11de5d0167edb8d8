//! `--archive-follow`: follows an archive until `etcdctl archive promote`.
//!
//! A standby has no raft, no log and no listener for clients or peers, because its db names the
//! members of the real cluster. It only serves its metrics.

use std::convert::Infallible;
use std::fs::File;
use std::io::{self, Read as _, Write as _};
use std::os::unix::net::{UnixListener, UnixStream};
use std::sync::Arc;
use std::time::Duration;

use anyhow::{Context as _, anyhow, ensure};
use hyper::server::conn::http1;
use hyper::service::service_fn;
use hyper::{Response, StatusCode};
use hyper_util::rt::TokioIo;
use mainstay_archive::{Archive, SILENCE, Standby};
use mainstay_cli::standby::{DONE, FORCE, SOCKET, socket_in};
use mainstay_config::Config;
use mainstay_env::Clock;
use mainstay_env_os::OsDisk;
use mainstay_metrics::Table;
use mainstay_types::url::Scheme;
use tokio::net::TcpListener;

use super::failures::Failures;
use super::restore;

/// Time beyond `--archive-interval` in which the last objects of a stopped cluster arrive.
const LAST_OBJECTS: Duration = Duration::from_secs(4);
/// Time for one scrape, and for the byte of a request.
const CONNECTION_TIMEOUT: Duration = Duration::from_secs(2);

mainstay_metrics::declare! {
    /// Metrics of a standby.
    struct Stats {
        /// Number of the timeline that the standby follows; 0 until it has loaded a base.
        timeline: Gauge = "mainstay_standby_timeline",
        /// Current revision of the standby.
        revision: Gauge = "mainstay_standby_revision",
        /// Unix time up to which the standby has all writes.
        time: Gauge = "mainstay_standby_timestamp_seconds",
        /// 1 while another timeline may have later writes, which the standby does not follow.
        conflict: Gauge = "mainstay_archive_conflict",
        /// Total number of failed attempts to follow the archive.
        errors: Counter = "mainstay_archive_errors_total",
    }
    others {}
}

/// Returns when the data directory has a member.
pub(super) async fn run(
    archive: Archive,
    config: &Config,
    interval: Duration,
    clock: Arc<dyn Clock>,
) -> anyhow::Result<()> {
    let stats = Arc::<Stats>::default();
    let mut listeners = tokio::task::JoinSet::new();
    for url in &config.listen_metrics_urls {
        if url.scheme() == Scheme::Http {
            let listener =
                TcpListener::bind((url.host().trim_matches(['[', ']']), url.port())).await;
            listeners.spawn(serve(
                listener.with_context(|| url.as_str().to_owned())?,
                Arc::clone(&stats),
            ));
        } else {
            tracing::warn!(url = url.as_str(), "a standby serves metrics only over plain HTTP");
        }
    }
    let config = config.clone();
    let follow = move || follow(archive, &config, interval, &clock, &stats);
    let followed = tokio::task::spawn_blocking(follow).await?;
    listeners.shutdown().await;
    followed
}

fn follow(
    archive: Archive,
    config: &Config,
    interval: Duration,
    clock: &Arc<dyn Clock>,
    stats: &Stats,
) -> anyhow::Result<()> {
    let path = restore::directory(config)?;
    let directory = File::open(&path)?;
    ensure!(
        directory.try_lock().is_ok(),
        "another standby is running in {}",
        config.data_dir.display()
    );
    // An earlier process may have left the socket. Binding reports one that is still there.
    let _ = std::fs::remove_file(path.join(SOCKET));
    let listener =
        UnixListener::bind(socket_in(&directory)).with_context(|| path.display().to_string())?;
    listener.set_nonblocking(true)?;
    let mut standby = Standby::new(archive, (Arc::new(OsDisk), Arc::clone(clock)), &path);
    tracing::info!("following the archive as a standby");
    // Only systemd has a use for it, and says so itself.
    mainstay_logging::notify_ready();
    let mut failures = Failures::new("failed to follow the archive");
    let mut request = None;
    let mut socket = loop {
        if request.is_none()
            && let Ok(new) = Request::accept(&listener, clock.now())
        {
            standby.survey_soon();
            request = Some(new);
        }
        let failure = standby.step().err();
        report(&standby, stats);
        if let Some(error) = &failure {
            stats.errors.inc();
            failures.add(error);
        }
        if let Some(mut asked) = request.take().filter(Request::is_awaited) {
            match asked.is_due(&standby, failure, (clock.now(), interval)) {
                Ok(true) => break asked.socket,
                Ok(false) => request = Some(asked),
                Err(why) => drop(write!(asked.socket, "{why}")),
            }
        }
        std::thread::sleep(interval.min(Duration::from_secs(1)));
    };
    let (replay, highest) = standby.into_replay().context("the standby has no database")?;
    let made = restore::make_member(replay, highest, config);
    // The log has the result too.
    let _ = match &made {
        Ok(text) => write!(socket, "{DONE}{text}"),
        Err(error) => write!(socket, "{error:#}"),
    };
    made.map(drop)
}

fn report(standby: &Standby, stats: &Stats) {
    stats.conflict.set(standby.has_conflict().into());
    if let Some(replay) = standby.replay() {
        stats.timeline.set(replay.timeline().into());
        stats.revision.set(replay.reached().revision);
        stats.time.set((replay.reached().complete_until / 1000).cast_signed());
    }
}

/// A running `etcdctl archive promote`.
struct Request {
    socket: UnixStream,
    is_forced: bool,
    since: Duration,
}

impl Request {
    fn accept(listener: &UnixListener, since: Duration) -> io::Result<Request> {
        let mut socket = listener.accept()?.0;
        let mut byte = [0];
        socket.set_read_timeout(Some(CONNECTION_TIMEOUT))?;
        socket.read_exact(&mut byte)?;
        socket.set_nonblocking(true)?;
        Ok(Request { socket, is_forced: byte == [FORCE], since })
    }

    /// Returns false if the user has interrupted the command.
    fn is_awaited(&self) -> bool {
        (&self.socket).read(&mut [0]).is_err_and(|error| error.kind() == io::ErrorKind::WouldBlock)
    }

    /// Returns whether the promotion begins now, or why it is refused.
    fn is_due(
        &self,
        standby: &Standby,
        failure: Option<mainstay_archive::ReplayError>,
        (now, interval): (Duration, Duration),
    ) -> anyhow::Result<bool> {
        let Some(replay) = standby.replay() else {
            return Err(anyhow!(
                "the standby has no data yet: {}",
                failure.context("no base is loaded")?
            ));
        };
        if self.is_forced {
            return Ok(true);
        }
        let advice = format!(
            "--force promotes revision {} anyway, without any later writes",
            replay.reached().revision
        );
        if let Some(error) = failure {
            return Err(anyhow!("{error}; {advice}"));
        }
        ensure!(
            !standby.has_conflict(),
            "another timeline may have later writes, see archive status; {advice}"
        );
        ensure!(
            standby.last_arrival() <= self.since + interval + LAST_OBJECTS,
            "the archive is still growing: stop the old cluster first; {advice}"
        );
        Ok(now >= standby.last_arrival() + interval + SILENCE)
    }
}

/// Serves `/metrics`, and the probes of a kubelet. A standby is live, and never ready.
async fn serve(listener: TcpListener, stats: Arc<Stats>) {
    let respond = |request: hyper::Request<_>| {
        let mut response = Response::new(String::new());
        match request.uri().path() {
            "/metrics" => {
                let mut table = Table::default();
                stats.report(&mut table);
                *response.body_mut() = table.text();
            }
            "/livez" => response.body_mut().push_str("ok\n"),
            _ => *response.status_mut() = StatusCode::SERVICE_UNAVAILABLE,
        }
        std::future::ready(Ok::<_, Infallible>(response))
    };
    loop {
        let Ok((socket, _)) = listener.accept().await else {
            tokio::time::sleep(CONNECTION_TIMEOUT).await;
            continue;
        };
        let mut http = http1::Builder::new();
        let connection =
            http.keep_alive(false).serve_connection(TokioIo::new(socket), service_fn(respond));
        // A scraper that fails sees that itself.
        let _ = tokio::time::timeout(CONNECTION_TIMEOUT, connection).await;
    }
}
