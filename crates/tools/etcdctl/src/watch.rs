//! The `watch` command, which prints events and optionally runs a command for each one.

use std::collections::{BTreeMap, VecDeque};
use std::ffi::OsString;
use std::io::BufRead as _;
use std::os::unix::ffi::{OsStrExt as _, OsStringExt as _};
use std::pin::pin;

use anyhow::anyhow;
use mainstay_cli::quote::quote;
use mainstay_cli::{args, etcdctl};
use mainstay_client::Client;
use mainstay_env_os::{BlockingStream, spawn_child};
use mainstay_proto::{etcdserverpb as pb, mvccpb};
use mainstay_types::prefix_end;
use pb::watch_request::RequestUnion;
use tokio::sync::mpsc;
use tokio_stream::StreamExt as _;
use tokio_stream::wrappers::ReceiverStream;

use crate::error::{
    EXIT_BAD_ARGS, EXIT_INTERRUPTED, EXIT_INVALID_INPUT, EtcdctlError, format_grpc_status,
};
use crate::output::{print_error, print_line};
use crate::session::Session;
use crate::txn::split_words;

/// The program and arguments to run for each event. Empty if there is no command.
type ExecCommand = Vec<OsString>;

/// A single watch: the request that creates or resumes it, and the command to run on its events.
struct Watcher {
    create_request: pb::WatchCreateRequest,
    exec_command: ExecCommand,
}

/// A command read from standard input by `watch -i`.
enum InteractiveCommand {
    Watch(Watcher),
    Progress,
}

/// The watches of this invocation, which are recreated after each reconnect.
#[derive(Default)]
struct WatchSet {
    /// Whether more watches may be added from standard input.
    is_interactive: bool,
    /// Watches that the server has not confirmed yet. It confirms them in request order.
    unconfirmed: VecDeque<Watcher>,
    /// Confirmed watches, by watch ID.
    active: BTreeMap<i64, Watcher>,
}

pub(crate) async fn run(session: &Session, args: &etcdctl::WatchArgs) -> Result<(), EtcdctlError> {
    // This function holds on to the sender, so that the channel stays open even without `-i`.
    let (command_tx, mut command_rx) = mpsc::channel(16);
    let env = read_watch_env();
    if env.key.is_none()
        && let Some(range_end) = &env.range_end
    {
        return Err(EtcdctlError::bad_args(format!(
            "ETCDCTL_WATCH_KEY is empty but got ETCDCTL_WATCH_RANGE_END={}",
            quote(range_end.as_bytes())
        )));
    }

    let initial_watcher = if args.interactive { None } else { Some(build_watcher(args, &env)?) };
    let client = session.connect_to_cluster().await?;
    let mut watches = WatchSet { is_interactive: args.interactive, ..WatchSet::default() };
    if let Some(result) = initial_watcher {
        let watcher = result.map_err(|error| EtcdctlError::bad_args(error.to_string()))?;
        watches.unconfirmed.push_back(watcher);
    } else {
        let command_tx = command_tx.clone();
        std::thread::spawn(move || read_interactive_commands(&command_tx, &env));
    }

    // If the stream breaks, reconnect to any member and resume after the last event received.
    let mut leaderless_endpoint_count = 0;
    while let Some(stream_error) =
        run_stream(session, &client, &mut command_rx, &mut watches).await?
    {
        // Only a member with a leader confirms a watch.
        if !watches.active.is_empty() {
            leaderless_endpoint_count = 0;
        }
        leaderless_endpoint_count += usize::from(stream_error.message() == NO_LEADER_MESSAGE);

        if leaderless_endpoint_count >= session.endpoints().len()
            || !session.can_resume(&client, &stream_error).await
        {
            print_error(&format!("watch was canceled ({})", format_grpc_status(&stream_error)));
            break;
        }
    }
    Err(EtcdctlError::new(EXIT_INTERRUPTED, "watch is canceled by the server"))
}

/// Runs all watches on a single stream, and returns the error that broke it. Returns `None` if the
/// server closed the stream cleanly or no watches remain.
async fn run_stream(
    session: &Session,
    client: &Client,
    command_rx: &mut mpsc::Receiver<InteractiveCommand>,
    watches: &mut WatchSet,
) -> Result<Option<tonic::Status>, EtcdctlError> {
    // Watches from the previous stream must be created again.
    watches.unconfirmed.extend(std::mem::take(&mut watches.active).into_values());
    let to_create_request = |watcher: &Watcher| {
        watch_request(RequestUnion::CreateRequest(watcher.create_request.clone()))
    };
    let (request_tx, request_rx) = mpsc::channel(16);
    let initial_requests: Vec<_> = watches.unconfirmed.iter().map(to_create_request).collect();
    let request_stream =
        tokio_stream::iter(initial_requests).chain(ReceiverStream::new(request_rx));
    let mut call = tonic::Request::new(request_stream);
    call.metadata_mut().insert("hasleader", tonic::metadata::MetadataValue::from_static("true"));

    let mut watch_client = client.watch();
    // The server sends no response headers until its first message, so `watch -i` must be able to
    // send its first request while the call is still pending.
    let mut pending_call = pin!(watch_client.watch(call));
    let mut responses = None;
    loop {
        // Accept a command only once the request channel has capacity. Waiting for capacity inside
        // the branch would stop polling the call, which is what drains the channel.
        let next_command = async {
            let permit = request_tx.reserve().await.ok()?;
            let command = command_rx.recv().await?;
            Some((permit, command))
        };
        let result = tokio::select! {
            Some((permit, command)) = next_command => {
                let request = match command {
                    InteractiveCommand::Progress => {
                        watch_request(RequestUnion::ProgressRequest(pb::WatchProgressRequest {}))
                    }
                    InteractiveCommand::Watch(watcher) => {
                        let request = to_create_request(&watcher);
                        watches.unconfirmed.push_back(watcher);
                        request
                    }
                };
                permit.send(request);
                continue;
            }
            result = async {
                let responses = match &mut responses {
                    Some(responses) => responses,
                    empty_slot => empty_slot.insert(pending_call.as_mut().await?.into_inner()),
                };
                responses.message().await
            } => result,
        };

        match result {
            Ok(Some(response)) => match detect_stale_token(client, &response).await {
                Some(status) => return Ok(Some(status)),
                None => handle_response(session, watches, &response).await?,
            },
            Ok(None) => return Ok(None),
            Err(status) => return Ok(Some(status)),
        }
        if watches.unconfirmed.is_empty() && watches.active.is_empty() && !watches.is_interactive {
            return Ok(None);
        }
    }
}

/// Prints a response, and updates the state of the watch that it belongs to.
async fn handle_response(
    session: &Session,
    watches: &mut WatchSet,
    response: &pb::WatchResponse,
) -> Result<(), EtcdctlError> {
    if response.created
        && let Some(watcher) = watches.unconfirmed.pop_front()
    {
        watches.active.insert(response.watch_id, watcher);
    }
    if response.canceled {
        print_error(&format!("watch was canceled ({})", cancel_reason(response)));
    }

    let watcher = watches.active.get_mut(&response.watch_id);
    if !response.created || response.canceled {
        print_and_exec(session, response, watcher.as_ref().map(|watcher| &watcher.exec_command))
            .await?;
    }

    if response.canceled {
        watches.active.remove(&response.watch_id);
    } else if let Some(watcher) = watcher {
        watcher.advance_start_revision(response);
    }
    Ok(())
}

impl Watcher {
    /// Moves the start revision past `response`, so that a resumed watch does not repeat events.
    fn advance_start_revision(&mut self, response: &pb::WatchResponse) {
        let last_kv = response.events.last().and_then(|event| event.kv.as_ref());
        let last_seen_revision = match (last_kv, &response.header) {
            (Some(kv), _) => kv.mod_revision,
            // The watch was just created and has not received its past events yet, so keep the
            // start revision that the user requested.
            (None, _) if response.created && self.create_request.start_revision != 0 => return,
            (None, Some(header)) => header.revision,
            (None, None) => return,
        };
        self.create_request.start_revision =
            self.create_request.start_revision.max(last_seen_revision + 1);
    }
}

/// The error that a member without a leader returns. As in the Go client, it is not retried.
const NO_LEADER_MESSAGE: &str = mainstay_grpc::errors::NO_LEADER.message;

/// Returns the error if the server rejected a new watch and logging in again would help. A stream
/// keeps the auth token it was opened with, so the caller must then open a new one.
pub(crate) async fn detect_stale_token(
    client: &Client,
    response: &pb::WatchResponse,
) -> Option<tonic::Status> {
    let (_, message) =
        response.cancel_reason.split_once(" desc = ").filter(|_| response.created)?;
    let status = tonic::Status::unauthenticated(message);
    client.can_resume(&status).await.then_some(status)
}

/// Returns the reason why the server canceled a watch, worded as in the Go client.
pub(crate) fn cancel_reason(response: &pb::WatchResponse) -> String {
    match (response.compact_revision, response.cancel_reason.as_str()) {
        (1.., _) => "etcdserver: mvcc: required revision has been compacted".to_owned(),
        (_, "") => "etcdserver: mvcc: required revision is a future revision".to_owned(),
        (_, reason) => reason.to_owned(),
    }
}

/// Prints a response, and runs the user's command for each of its events.
async fn print_and_exec(
    session: &Session,
    response: &pb::WatchResponse,
    exec_command: Option<&ExecCommand>,
) -> Result<(), EtcdctlError> {
    if response.events.is_empty() && !response.canceled {
        let revision = response.header.as_ref().map_or(0, |header| header.revision);
        print_line(&format!("progress notify: {revision}"));
    }

    session.printer.print_watch(response)?;
    for event in &response.events {
        exec_for_event(exec_command.map_or(&[], Vec::as_slice), response, event).await?;
    }
    Ok(())
}

fn watch_request(request_union: RequestUnion) -> pb::WatchRequest {
    pb::WatchRequest { request_union: Some(request_union) }
}

/// Values of `ETCDCTL_WATCH_KEY` and `ETCDCTL_WATCH_RANGE_END`.
struct WatchEnv {
    key: Option<OsString>,
    range_end: Option<OsString>,
}

fn read_watch_env() -> WatchEnv {
    let read_var = |name: &str| std::env::var_os(name).filter(|value| !value.is_empty());
    WatchEnv { key: read_var("ETCDCTL_WATCH_KEY"), range_end: read_var("ETCDCTL_WATCH_RANGE_END") }
}

/// Builds a watcher from the arguments of `watch`. In interactive mode, the outer error is fatal,
/// while the inner error only rejects the current line.
fn build_watcher(
    args: &etcdctl::WatchArgs,
    env: &WatchEnv,
) -> Result<anyhow::Result<Watcher>, EtcdctlError> {
    let exec_command = match args.command.as_slice() {
        // The parser represents a trailing `--` as a single empty argument.
        [placeholder] if placeholder.is_empty() => {
            let message = "bad number of arguments (found separator --, but no commands)";
            return Err(EtcdctlError::bad_args(message));
        }
        command => command.to_vec(),
    };

    let (key, end_arg) = match (args.args.as_slice(), &env.key) {
        ([], Some(key)) => (key.clone(), env.range_end.clone()),
        ([], None) => return Err(EtcdctlError::bad_args("bad number of arguments")),
        (_, Some(_)) => {
            let message = "bad number of arguments (found conflicting environment key)";
            return Err(EtcdctlError::bad_args(message));
        }
        ([key, range_end], None) => (key.clone(), Some(range_end.clone())),
        // With three or more arguments, upstream uses only the first.
        ([key, ..], None) => (key.clone(), None),
    };

    let is_prefix = args.prefix;
    if is_prefix && end_arg.is_some() {
        return Ok(Err(anyhow!("`range_end` and `--prefix` are mutually exclusive")));
    }
    let range_end = match end_arg {
        Some(end_arg) => end_arg.into_vec().into(),
        None if is_prefix && key.is_empty() => bytes::Bytes::from_static(&[0]),
        None if is_prefix => prefix_end(key.as_bytes()),
        None => bytes::Bytes::new(),
    };
    let key = if is_prefix && key.is_empty() { "\0".into() } else { key.into_vec().into() };

    let create_request = pb::WatchCreateRequest {
        key,
        range_end,
        start_revision: args.rev,
        progress_notify: args.progress_notify,
        prev_kv: args.prev_kv,
        ..Default::default()
    };
    Ok(Ok(Watcher { create_request, exec_command }))
}

/// Reads `watch -i` commands from standard input, and exits the process when the input ends. Each
/// line is either `watch [flags] key [end] [-- command]` or `progress`.
fn read_interactive_commands(command_tx: &mpsc::Sender<InteractiveCommand>, env: &WatchEnv) {
    for line in BlockingStream(std::io::stdin().lock()).split(b'\n') {
        let Ok(line) = line else { break };
        match parse_interactive_command(&line, env) {
            Ok(Ok(command)) => {
                if command_tx.blocking_send(command).is_err() {
                    return;
                }
            }
            Ok(Err(error)) => print_error(&error.to_string()),
            Err(error) => {
                print_error(&format!("Error: {}", error.message));
                std::process::exit(i32::from(EXIT_BAD_ARGS));
            }
        }
    }

    print_error("Error: error reading watch request line: EOF");
    std::process::exit(i32::from(EXIT_INVALID_INPUT));
}

/// Parses one line of `watch -i`. The outer error is fatal; the inner one only rejects the line.
fn parse_interactive_command(
    line: &[u8],
    env: &WatchEnv,
) -> Result<anyhow::Result<InteractiveCommand>, EtcdctlError> {
    let text = String::from_utf8_lossy(line.strip_suffix(b"\r").unwrap_or(line));
    let Some(words) = split_words(line).filter(|words| !words.is_empty()) else {
        return Ok(Err(anyhow!("Invalid command: {text} (watch and progress supported)")));
    };

    match words.split_first() {
        Some((command_name, _)) if command_name == "progress" => {
            Ok(Ok(InteractiveCommand::Progress))
        }
        Some((command_name, [])) if command_name == "watch" && env.key.is_none() => {
            Ok(Err(anyhow!("Invalid command {text} (command type or key is not provided)")))
        }
        Some((command_name, command_args)) if command_name == "watch" => {
            let watch_args = args::parse(command_args)?;
            Ok(match build_watcher(&watch_args, env)? {
                Ok(watcher) => Ok(InteractiveCommand::Watch(watcher)),
                Err(reason) => Err(anyhow!("Invalid command {text} ({reason})")),
            })
        }
        _ => Ok(Err(anyhow!("Invalid command {text} (only support watch)"))),
    }
}

/// Runs `command`, if any, passing the event in `ETCD_WATCH_*` variables, and waits for it to exit.
async fn exec_for_event(
    command: &[OsString],
    response: &pb::WatchResponse,
    event: &mvccpb::Event,
) -> Result<(), EtcdctlError> {
    let Some((program, args)) = command.split_first() else { return Ok(()) };
    let kv = event.kv.clone().unwrap_or_default();
    let revision = response.header.as_ref().map_or(0, |header| header.revision);
    let event_type = if event.r#type == 1 { "DELETE" } else { "PUT" };

    let mut child_command = std::process::Command::new(program);
    child_command
        .args(args)
        .stdin(std::process::Stdio::null())
        .env("ETCD_WATCH_REVISION", revision.to_string())
        .env("ETCD_WATCH_EVENT_TYPE", quote(event_type.as_bytes()))
        .env("ETCD_WATCH_KEY", quote(&kv.key))
        .env("ETCD_WATCH_VALUE", quote(&kv.value));

    let quoted_words: Vec<String> = command.iter().map(|word| quote(word.as_bytes())).collect();
    let report_failure = |reason: String| {
        print_error(&format!("command [{}] error ({reason})", quoted_words.join(" ")));
        EtcdctlError::general("")
    };
    let status = spawn_child(&mut child_command)
        .and_then(|mut child| child.wait())
        .map_err(|error| report_failure(error.to_string()))?;
    match status.code() {
        Some(0) => Ok(()),
        Some(code) => Err(report_failure(format!("exit status {code}"))),
        None => Err(report_failure(status.to_string())),
    }
}
