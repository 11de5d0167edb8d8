//! Commands `member add`, `remove`, `update` and `promote`.

use std::ffi::OsString;
use std::time::{Duration, Instant};

use indicatif::ProgressBar;
use mainstay_client::Client;
use mainstay_grpc::errors::{LEARNER_NOT_READY, UNHEALTHY};
use mainstay_proto::etcdserverpb as pb;
use tonic::{Code, Status};

use crate::error::{Failure, status_text, text};
use crate::output::print_error;
use crate::session::Session;
use crate::urls;
use mainstay_cli::etcdctl::{MemberAdd, MemberId, MemberUpdate};
use mainstay_cli::number::parse_uint;

/// Pause between two attempts to add a member or to promote a learner.
const RETRY_INTERVAL: Duration = Duration::from_millis(500);
/// Timeout for all members of the cluster to be connected, without which the cluster refuses to add
/// one. A member counts as connected 5 s after its start, so a second `member add` always meets
/// this refusal at first.
const HEALTHY_TIMEOUT: Duration = Duration::from_secs(30);

pub(crate) async fn add(session: &Session, line: &MemberAdd) -> Result<(), Failure> {
    let [name] = line.args.as_slice() else {
        return Err(Failure::bad_args(match line.args.as_slice() {
            [] => "member name not provided".to_owned(),
            many => too_many(many),
        }));
    };
    let name = text(name)?;
    let peer_urls = peer_urls(&line.peer_urls)?;
    let when_ready = line.promote_when_ready;
    let request = pb::MemberAddRequest {
        peer_ur_ls: peer_urls.split(',').map(str::to_owned).collect(),
        is_learner: when_ready || line.learner,
    };
    urls::check(peer_urls).map_err(|why| Failure::error(why.to_string()))?;
    let client = session.client().await?;
    let timeout = if when_ready { HEALTHY_TIMEOUT } else { Duration::ZERO };
    let answer = add_when_healthy(session, &client, request, timeout).await?;
    session.printer.member_add(&answer)?;
    session.printer.print_start_variables(name, peer_urls, &answer);
    if when_ready {
        let id = answer.member.map_or(0, |member| member.id);
        promote_when_ready(session, &client, id).await?;
    }
    Ok(())
}

fn too_many(args: &[OsString]) -> String {
    let mut text = String::from("too many arguments");
    let args = args.iter().map(|arg| arg.to_string_lossy());
    for url in args.filter(|arg| arg.to_lowercase().starts_with("http")) {
        text.push_str(&format!(", did you mean --peer-urls={url}"));
    }
    text
}

fn peer_urls(given: &str) -> Result<&str, Failure> {
    match given {
        "" => Err(Failure::bad_args("member peer urls not provided")),
        urls => Ok(urls),
    }
}

/// Returns the member id, the one argument of these commands.
fn member_id(line: &MemberId) -> Result<u64, Failure> {
    let [id] = line.args.as_slice() else {
        return Err(Failure::bad_args("member ID is not provided"));
    };
    parse_uint(text(id)?, 16)
        .map_err(|why| Failure::bad_args(format!("bad member ID arg ({why}), expecting ID in Hex")))
}

pub(crate) async fn remove(session: &Session, line: &MemberId) -> Result<(), Failure> {
    let id = member_id(line)?;
    let client = session.client().await?;
    let request = pb::MemberRemoveRequest { id };
    let answer = session.with_command_timeout(client.cluster().member_remove(request)).await?;
    session.printer.member_remove(id, &answer.into_inner())
}

pub(crate) async fn update(session: &Session, line: &MemberUpdate) -> Result<(), Failure> {
    let id = member_id(&line.member)?;
    let peer_urls = peer_urls(&line.peer_urls)?;
    let peer_ur_ls = peer_urls.split(',').map(str::to_owned).collect();
    urls::check(peer_urls).map_err(|why| Failure::error(why.to_string()))?;
    let client = session.client().await?;
    let request = pb::MemberUpdateRequest { id, peer_ur_ls };
    let answer = session.with_command_timeout(client.cluster().member_update(request)).await?;
    session.printer.member_update(id, &answer.into_inner())
}

pub(crate) async fn promote(session: &Session, line: &MemberId) -> Result<(), Failure> {
    let id = member_id(line)?;
    let client = session.client().await?;
    let request = pb::MemberPromoteRequest { id };
    let answer = session.with_command_timeout(client.cluster().member_promote(request)).await?;
    session.printer.member_promote(id, &answer.into_inner())
}

/// Adds a member. While not all members are connected, retries for up to `timeout`.
async fn add_when_healthy(
    session: &Session,
    client: &Client,
    request: pb::MemberAddRequest,
    timeout: Duration,
) -> Result<pb::MemberAddResponse, Failure> {
    let mut progress = Progress::new("the cluster".to_owned());
    loop {
        match session.call(client.cluster().member_add(request.clone())).await {
            // This refusal proves that no member was added.
            Err(status)
                if status.message() == UNHEALTHY.text && progress.begun.elapsed() < timeout => {}
            result => return Ok(result?.into_inner()),
        }
        progress.update("not all members are connected");
        tokio::time::sleep(RETRY_INTERVAL).await;
    }
}

/// Promotes a learner as soon as it is in sync, without a time limit. If the command is
/// interrupted, the member stays a learner.
async fn promote_when_ready(session: &Session, client: &Client, id: u64) -> Result<(), Failure> {
    let mut progress = Progress::new(format!("member {id:x}"));
    loop {
        let request = pb::MemberPromoteRequest { id };
        match session.call(client.cluster().member_promote(request)).await {
            Ok(answer) => {
                drop(progress);
                return session.printer.member_promote(id, &answer.into_inner());
            }
            Err(status) if status.message() == LEARNER_NOT_READY.text => {
                progress.update(&learner_progress(session, client, id).await);
            }
            Err(status) if is_transient(&status) => progress.update(&status_text(&status)),
            Err(status) => return Err(status.into()),
        }
        tokio::time::sleep(RETRY_INTERVAL).await;
    }
}

/// Returns whether the same request may succeed later.
fn is_transient(status: &Status) -> bool {
    // An error that a follower relays from the leader may have lost its code.
    if let Some(error) = mainstay_grpc::errors::by_text(status.message()) {
        return error.code == mainstay_grpc::Code::Unavailable;
    }
    matches!(status.code(), Code::Unavailable | Code::DeadlineExceeded)
}

/// Describes how far the learner's log is behind the leader's.
async fn learner_progress(session: &Session, client: &Client, id: u64) -> String {
    let mut cluster = client.cluster();
    let listed = cluster.member_list(pb::MemberListRequest { linearizable: false });
    let Ok(listed) = session.with_command_timeout(listed).await else {
        return "not in sync".to_owned();
    };
    let member = listed.into_inner().members.into_iter().find(|member| member.id == id);
    let member = member.unwrap_or_default();
    if member.name.is_empty() {
        return "not started yet".to_owned();
    }
    let index = async |client: Client| {
        let mut maintenance = client.maintenance();
        let status = session.with_command_timeout(maintenance.status(pb::StatusRequest {})).await;
        let status = status.ok()?.into_inner();
        Some((status.raft_applied_index, status.raft_index))
    };
    let mut learner = None;
    for url in &member.client_ur_ls {
        if let Ok(client) = session.try_connect(url).await {
            learner = index(client).await;
            break;
        }
    }
    match (learner, index(client.clone()).await) {
        (Some((applied, _)), Some((_, last))) => {
            format!("{} at entry {applied} of {last}", member.name)
        }
        _ => format!("{} is not in sync", member.name),
    }
}

/// Progress of a wait: one line that changes on a terminal, else a line per change.
struct Progress {
    /// Description of the member or cluster that the command waits for.
    subject: String,
    begun: Instant,
    /// The line for a terminal, from the first update on.
    line: Option<ProgressBar>,
}

impl Progress {
    fn new(subject: String) -> Progress {
        Progress { subject, begun: Instant::now(), line: None }
    }

    fn update(&mut self, state: &str) {
        let text = format!("Waiting for {}: {state}", self.subject);
        let line = self.line.get_or_insert_with(|| mainstay_cli::progress::wait(""));
        if line.is_hidden() && line.message() != text {
            print_error(&text);
        }
        line.set_message(text);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_url_among_the_arguments_is_guessed() {
        let args = ["m4", "HTTP://a:1", "x"].map(OsString::from);
        assert_eq!(too_many(&args), "too many arguments, did you mean --peer-urls=HTTP://a:1");
    }

    #[test]
    fn temporary_failures_are_retried() {
        for (code, message, waits) in [
            (Code::Unknown, "etcdserver: request timed out", true),
            (Code::Unavailable, "etcdserver: no leader", true),
            (Code::Unavailable, "error reading from server: EOF", true),
            (Code::DeadlineExceeded, "any text", true),
            (Code::NotFound, "etcdserver: member not found", false),
            (Code::FailedPrecondition, "etcdserver: can only promote a learner member", false),
            (Code::PermissionDenied, "etcdserver: permission denied", false),
        ] {
            assert_eq!(is_transient(&Status::new(code, message)), waits, "{message}");
        }
    }
}
