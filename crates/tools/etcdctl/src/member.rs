//! The `member add`, `remove`, `update` and `promote` commands.

use std::ffi::OsString;
use std::time::{Duration, Instant};

use indicatif::ProgressBar;
use mainstay_cli::etcdctl::{MemberAddArgs, MemberIdArgs, MemberUpdateArgs};
use mainstay_cli::number::parse_uint;
use mainstay_client::Client;
use mainstay_grpc::errors::{LEARNER_NOT_READY, UNHEALTHY};
use mainstay_proto::etcdserverpb as pb;
use mainstay_types::shell_quote;
use tonic::{Code, Status};

use crate::error::{EtcdctlError, format_grpc_status, require_utf8};
use crate::output::print_error;
use crate::session::Session;
use crate::urls;

/// The delay between attempts to add a member or promote a learner.
const RETRY_INTERVAL: Duration = Duration::from_millis(500);
/// How long to retry `member add` while the cluster rejects it because not all members are
/// connected. A member counts as connected only 5 s after startup, so the second of two
/// consecutive additions is always rejected at first.
const HEALTHY_CLUSTER_TIMEOUT: Duration = Duration::from_secs(30);

pub(crate) async fn run_member_add(
    session: &Session,
    args: &MemberAddArgs,
) -> Result<(), EtcdctlError> {
    let [name] = args.args.as_slice() else {
        return Err(EtcdctlError::bad_args(match args.args.as_slice() {
            [] => "member name not provided".to_owned(),
            extra_args => format_too_many_args(extra_args),
        }));
    };
    let name = require_utf8(name)?;
    let peer_urls = require_peer_urls(&args.peer_urls)?;
    let should_promote = args.promote_when_ready;
    let request = pb::MemberAddRequest {
        peer_ur_ls: peer_urls.split(',').map(str::to_owned).collect(),
        is_learner: should_promote || args.learner,
    };
    urls::validate_peer_urls(peer_urls)
        .map_err(|error| EtcdctlError::general(error.to_string()))?;

    let client = session.connect_to_cluster().await?;
    let timeout = if should_promote { HEALTHY_CLUSTER_TIMEOUT } else { Duration::ZERO };
    let response = add_when_healthy(session, &client, request, timeout).await?;
    session.printer.print_member_add(&response)?;
    session.printer.print_new_member_env(name, peer_urls, &response);

    if should_promote {
        let id = response.member.map_or(0, |member| member.id);
        promote_when_ready(session, &client, id).await?;
    }
    Ok(())
}

/// Builds the "too many arguments" message, suggesting `--peer-urls` for URL-like arguments.
fn format_too_many_args(args: &[OsString]) -> String {
    let mut message = String::from("too many arguments");
    let args = args.iter().map(|arg| arg.to_string_lossy());
    for url in args.filter(|arg| arg.to_lowercase().starts_with("http")) {
        message.push_str(&format!(", did you mean --peer-urls={}", shell_quote(&*url)));
    }
    message
}

fn require_peer_urls(flag_value: &str) -> Result<&str, EtcdctlError> {
    match flag_value {
        "" => Err(EtcdctlError::bad_args("member peer urls not provided")),
        urls => Ok(urls),
    }
}

/// Parses the hexadecimal member ID, which must be the only positional argument.
fn parse_member_id(args: &MemberIdArgs) -> Result<u64, EtcdctlError> {
    let [id] = args.args.as_slice() else {
        return Err(EtcdctlError::bad_args("member ID is not provided"));
    };
    parse_uint(require_utf8(id)?, 16).map_err(|error| {
        EtcdctlError::bad_args(format!("bad member ID arg ({error}), expecting ID in Hex"))
    })
}

pub(crate) async fn run_member_remove(
    session: &Session,
    args: &MemberIdArgs,
) -> Result<(), EtcdctlError> {
    let id = parse_member_id(args)?;
    let client = session.connect_to_cluster().await?;
    let request = pb::MemberRemoveRequest { id };
    let response = session.with_command_timeout(client.cluster().member_remove(request)).await?;
    session.printer.print_member_remove(id, &response.into_inner())
}

pub(crate) async fn run_member_update(
    session: &Session,
    args: &MemberUpdateArgs,
) -> Result<(), EtcdctlError> {
    let id = parse_member_id(&args.member)?;
    let peer_urls = require_peer_urls(&args.peer_urls)?;
    urls::validate_peer_urls(peer_urls)
        .map_err(|error| EtcdctlError::general(error.to_string()))?;

    let client = session.connect_to_cluster().await?;
    let request = pb::MemberUpdateRequest {
        id,
        peer_ur_ls: peer_urls.split(',').map(str::to_owned).collect(),
    };
    let response = session.with_command_timeout(client.cluster().member_update(request)).await?;
    session.printer.print_member_update(id, &response.into_inner())
}

pub(crate) async fn run_member_promote(
    session: &Session,
    args: &MemberIdArgs,
) -> Result<(), EtcdctlError> {
    let id = parse_member_id(args)?;
    let client = session.connect_to_cluster().await?;
    let request = pb::MemberPromoteRequest { id };
    let response = session.with_command_timeout(client.cluster().member_promote(request)).await?;
    session.printer.print_member_promote(id, &response.into_inner())
}

/// Adds a member, retrying for up to `timeout` while some members are not connected.
async fn add_when_healthy(
    session: &Session,
    client: &Client,
    request: pb::MemberAddRequest,
    timeout: Duration,
) -> Result<pb::MemberAddResponse, EtcdctlError> {
    let mut progress = WaitProgress::new("the cluster".to_owned());
    loop {
        match session.call_with_timeout(client.cluster().member_add(request.clone())).await {
            // This error guarantees that no member was added, so it is safe to retry.
            Err(status)
                if status.message() == UNHEALTHY.message
                    && progress.start_time.elapsed() < timeout => {}
            result => return Ok(result?.into_inner()),
        }

        progress.update("not all members are connected");
        tokio::time::sleep(RETRY_INTERVAL).await;
    }
}

/// Promotes a learner as soon as it is in sync, without a time limit. If the command is
/// interrupted, the member stays a learner.
async fn promote_when_ready(
    session: &Session,
    client: &Client,
    id: u64,
) -> Result<(), EtcdctlError> {
    let mut progress = WaitProgress::new(format!("member {id:x}"));
    loop {
        let request = pb::MemberPromoteRequest { id };
        match session.call_with_timeout(client.cluster().member_promote(request)).await {
            Ok(response) => {
                // Clear the spinner before printing the result.
                drop(progress);
                return session.printer.print_member_promote(id, &response.into_inner());
            }
            Err(status) if status.message() == LEARNER_NOT_READY.message => {
                progress.update(&describe_learner_progress(session, client, id).await);
            }
            Err(status) if is_transient(&status) => progress.update(&format_grpc_status(&status)),
            Err(status) => return Err(status.into()),
        }
        tokio::time::sleep(RETRY_INTERVAL).await;
    }
}

/// Returns whether the same request may succeed later.
fn is_transient(status: &Status) -> bool {
    // An error that a follower relays from the leader may have lost its gRPC code, so look the
    // code up by message first.
    if let Some(error) = mainstay_grpc::errors::find_by_message(status.message()) {
        return error.code == mainstay_grpc::Code::Unavailable;
    }
    matches!(status.code(), Code::Unavailable | Code::DeadlineExceeded)
}

/// Describes how far the learner's log is behind the leader's.
async fn describe_learner_progress(session: &Session, client: &Client, id: u64) -> String {
    let mut cluster = client.cluster();
    let list_call = cluster.member_list(pb::MemberListRequest { linearizable: false });
    let Ok(response) = session.with_command_timeout(list_call).await else {
        return "not in sync".to_owned();
    };
    let members = response.into_inner().members;
    let member = members.into_iter().find(|member| member.id == id).unwrap_or_default();
    if member.name.is_empty() {
        return "not started yet".to_owned();
    }

    let fetch_status = async |client: Client| {
        let mut maintenance = client.maintenance();
        let result = session.with_command_timeout(maintenance.status(pb::StatusRequest {})).await;
        result.ok().map(tonic::Response::into_inner)
    };
    let mut learner_status = None;
    for url in &member.client_ur_ls {
        if let Ok(client) = session.try_connect(url).await {
            learner_status = fetch_status(client).await;
            break;
        }
    }

    match (learner_status, fetch_status(client.clone()).await) {
        (Some(learner_status), Some(cluster_status)) => {
            let applied_index = learner_status.raft_applied_index;
            let last_index = cluster_status.raft_index;
            format!("{} at entry {applied_index} of {last_index}", member.name)
        }
        _ => format!("{} is not in sync", member.name),
    }
}

/// Reports what a command is waiting for: with a spinner on a terminal, and otherwise by printing
/// a line whenever the state changes.
struct WaitProgress {
    /// Description of the member or cluster that the command waits for.
    subject: String,
    start_time: Instant,
    /// The spinner, which is created by the first update.
    spinner: Option<ProgressBar>,
}

impl WaitProgress {
    fn new(subject: String) -> WaitProgress {
        WaitProgress { subject, start_time: Instant::now(), spinner: None }
    }

    fn update(&mut self, state: &str) {
        let message = format!("Waiting for {}: {state}", self.subject);
        let spinner = self.spinner.get_or_insert_with(|| mainstay_cli::progress::start_spinner(""));
        if spinner.is_hidden() && spinner.message() != message {
            print_error(&message);
        }
        spinner.set_message(message);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn member_add_suggests_peer_urls_flag_for_extra_url_argument() {
        let args = ["m4", "HTTP://a:1", "x"].map(OsString::from);
        assert_eq!(
            format_too_many_args(&args),
            "too many arguments, did you mean --peer-urls=HTTP://a:1"
        );
    }

    #[test]
    fn only_unavailable_and_timeout_errors_are_transient() {
        for (code, message, should_retry) in [
            (Code::Unknown, "etcdserver: request timed out", true),
            (Code::Unavailable, "etcdserver: no leader", true),
            (Code::Unavailable, "error reading from server: EOF", true),
            (Code::DeadlineExceeded, "any text", true),
            (Code::NotFound, "etcdserver: member not found", false),
            (Code::FailedPrecondition, "etcdserver: can only promote a learner member", false),
            (Code::PermissionDenied, "etcdserver: permission denied", false),
        ] {
            assert_eq!(is_transient(&Status::new(code, message)), should_retry, "{message}");
        }
    }
}
