//! Command `watch`: prints changes, or runs a command for each.

use std::collections::{BTreeMap, VecDeque};
use std::ffi::OsString;
use std::io::BufRead as _;
use std::os::unix::ffi::{OsStrExt as _, OsStringExt as _};
use std::pin::pin;

use anyhow::anyhow;
use mainstay_client::Client;
use mainstay_env_os::{Blocking, spawn_child};
use mainstay_proto::{etcdserverpb as pb, mvccpb};
use mainstay_types::prefix_end;
use pb::watch_request::RequestUnion;
use tokio::sync::mpsc;
use tokio_stream::StreamExt as _;
use tokio_stream::wrappers::ReceiverStream;

use crate::error::{BAD_ARGS, Failure, INTERRUPTED, INVALID_INPUT, status_text};
use crate::output::{print_error, print_line};
use crate::session::Session;
use crate::txn::words;
use mainstay_cli::quote::quote;
use mainstay_cli::{args, etcdctl};

/// Command for each event of a watch; empty for none.
type Exec = Vec<OsString>;

/// Request of one watch, and its command.
struct Watch {
    create: pb::WatchCreateRequest,
    exec: Exec,
}

/// Request in a line of `watch -i`.
enum InteractiveCommand {
    Watch(Watch),
    Progress,
}

/// All watches of this run.
#[derive(Default)]
struct Watches {
    /// Whether standard input may bring more watches.
    is_interactive: bool,
    /// Watches without a reply yet. The server replies in the order of the requests.
    unconfirmed: VecDeque<Watch>,
    running: BTreeMap<i64, Watch>,
}

pub(crate) async fn run(session: &Session, line: &etcdctl::Watch) -> Result<(), Failure> {
    // The sender stays in this function, so that without `-i` the channel remains open and empty.
    let (commands, mut queued) = mpsc::channel(16);
    let env = environment();
    if env.0.is_none()
        && let Some(end) = &env.1
    {
        return Err(Failure::bad_args(format!(
            "ETCDCTL_WATCH_KEY is empty but got ETCDCTL_WATCH_RANGE_END={}",
            quote(end.as_bytes())
        )));
    }
    let interactive = line.interactive;
    let first = if interactive { None } else { Some(create_request(line, &env)?) };
    let client = session.client().await?;
    let mut watches = Watches { is_interactive: interactive, ..Watches::default() };
    if let Some((create, exec)) = first {
        let create = create.map_err(|why| Failure::bad_args(why.to_string()))?;
        watches.unconfirmed.push_back(Watch { create, exec });
    } else {
        let commands = commands.clone();
        std::thread::spawn(move || read_lines(&commands, &env));
    }
    // If a member fails, resume on another one, or later on the same one, with the events since.
    while let Some(broken) = run_stream(session, &client, &mut queued, &mut watches).await? {
        if broken.message() == NO_LEADER || !session.can_resume(&client, &broken).await {
            print_error(&format!("watch was canceled ({})", status_text(&broken)));
            break;
        }
    }
    Err(Failure::new(INTERRUPTED, "watch is canceled by the server"))
}

/// Runs all watches over one connection, and returns why the connection ended. `None` when no watch
/// is left.
async fn run_stream(
    session: &Session,
    client: &Client,
    queued: &mut mpsc::Receiver<InteractiveCommand>,
    watches: &mut Watches,
) -> Result<Option<tonic::Status>, Failure> {
    watches.unconfirmed.extend(std::mem::take(&mut watches.running).into_values());
    let create = |watch: &Watch| request(RequestUnion::CreateRequest(watch.create.clone()));
    let (requests, more) = mpsc::channel(16);
    let known: Vec<_> = watches.unconfirmed.iter().map(create).collect();
    let stream = tokio_stream::iter(known).chain(ReceiverStream::new(more));
    let mut call = tonic::Request::new(stream);
    call.metadata_mut().insert("hasleader", tonic::metadata::MetadataValue::from_static("true"));
    let mut service = client.watch();
    // Members send no response header before the first event, so `watch -i` must read its first
    // line meanwhile.
    let mut opening = pin!(service.watch(call));
    let mut answers = None;
    loop {
        // Take an order only when the request channel has room, which polling `opening` makes.
        let command = async { Some((requests.reserve().await.ok()?, queued.recv().await?)) };
        let answer = tokio::select! {
            Some((permit, command)) = command => {
                let asked = match command {
                    InteractiveCommand::Progress => {
                        request(RequestUnion::ProgressRequest(pb::WatchProgressRequest {}))
                    }
                    InteractiveCommand::Watch(watch) => {
                        let asked = create(&watch);
                        watches.unconfirmed.push_back(watch);
                        asked
                    }
                };
                permit.send(asked);
                continue;
            }
            answer = async {
                let answers = match &mut answers {
                    Some(answers) => answers,
                    none => none.insert(opening.as_mut().await?.into_inner()),
                };
                answers.message().await
            } => answer,
        };
        match answer {
            Ok(Some(answer)) => match stale_token(client, &answer).await {
                Some(status) => return Ok(Some(status)),
                None => handle_response(session, watches, &answer).await?,
            },
            Ok(None) => return Ok(None),
            Err(status) => return Ok(Some(status)),
        }
        if watches.unconfirmed.is_empty() && watches.running.is_empty() && !watches.is_interactive {
            return Ok(None);
        }
    }
}

/// Prints a response, and records how far its watch has come.
async fn handle_response(
    session: &Session,
    watches: &mut Watches,
    answer: &pb::WatchResponse,
) -> Result<(), Failure> {
    if answer.created
        && let Some(watch) = watches.unconfirmed.pop_front()
    {
        watches.running.insert(answer.watch_id, watch);
    }
    if answer.canceled {
        print_error(&format!("watch was canceled ({})", cancel_reason(answer)));
    }
    let watch = watches.running.get_mut(&answer.watch_id);
    if !answer.created || answer.canceled {
        print(session, answer, watch.as_ref().map(|watch| &watch.exec)).await?;
    }
    if answer.canceled {
        watches.running.remove(&answer.watch_id);
    } else if let Some(watch) = watch {
        watch.advance(answer);
    }
    Ok(())
}

impl Watch {
    /// Moves the start revision behind the events of this response.
    fn advance(&mut self, answer: &pb::WatchResponse) {
        let last = answer.events.last().and_then(|event| event.kv.as_ref());
        let seen = match (last, &answer.header) {
            (Some(kv), _) => kv.mod_revision,
            // The events since the start revision are still to come.
            (None, _) if answer.created && self.create.start_revision != 0 => return,
            (None, Some(header)) => header.revision,
            (None, None) => return,
        };
        self.create.start_revision = self.create.start_revision.max(seen + 1);
    }
}

/// Error of a watch that requires a leader, on a member without one. Go's client ends then, too.
const NO_LEADER: &str = mainstay_grpc::errors::NO_LEADER.text;

/// Returns the error of a new watch that the server has refused, if a new login would help. A
/// stream keeps its first token, so the watch needs a new stream.
pub(crate) async fn stale_token(
    client: &Client,
    answer: &pb::WatchResponse,
) -> Option<tonic::Status> {
    let (_, message) = answer.cancel_reason.split_once(" desc = ").filter(|_| answer.created)?;
    let status = tonic::Status::unauthenticated(message);
    client.can_resume(&status).await.then_some(status)
}

/// Returns why the server has canceled a watch, in the words of Go's client.
pub(crate) fn cancel_reason(answer: &pb::WatchResponse) -> String {
    match (answer.compact_revision, answer.cancel_reason.as_str()) {
        (1.., _) => "etcdserver: mvcc: required revision has been compacted".to_owned(),
        (_, "") => "etcdserver: mvcc: required revision is a future revision".to_owned(),
        (_, reason) => reason.to_owned(),
    }
}

async fn print(
    session: &Session,
    answer: &pb::WatchResponse,
    exec: Option<&Exec>,
) -> Result<(), Failure> {
    if answer.events.is_empty() && !answer.canceled {
        let revision = answer.header.as_ref().map_or(0, |h| h.revision);
        print_line(&format!("progress notify: {revision}"));
    }
    session.printer.watch(answer)?;
    for event in &answer.events {
        run_command(exec.map_or(&[], Vec::as_slice), answer, event).await?;
    }
    Ok(())
}

fn request(union: RequestUnion) -> pb::WatchRequest {
    pb::WatchRequest { request_union: Some(union) }
}

/// Values of `ETCDCTL_WATCH_KEY` and `ETCDCTL_WATCH_RANGE_END`.
type Environment = (Option<OsString>, Option<OsString>);

fn environment() -> Environment {
    let get = |name: &str| std::env::var_os(name).filter(|v| !v.is_empty());
    (get("ETCDCTL_WATCH_KEY"), get("ETCDCTL_WATCH_RANGE_END"))
}

/// Parses a watch line into its request and the command behind `--`. The inner error does not end
/// `watch -i`.
fn create_request(
    line: &etcdctl::Watch,
    env: &Environment,
) -> Result<(anyhow::Result<pb::WatchCreateRequest>, Exec), Failure> {
    let exec = match line.command.as_slice() {
        [nothing] if nothing.is_empty() => {
            let message = "bad number of arguments (found separator --, but no commands)";
            return Err(Failure::bad_args(message));
        }
        command => command.to_vec(),
    };
    let words = line.args.as_slice();
    let (key, end) = match (words, &env.0) {
        ([], Some(key)) => (key.clone(), env.1.clone()),
        ([], None) => return Err(Failure::bad_args("bad number of arguments")),
        (_, Some(_)) => {
            let message = "bad number of arguments (found conflicting environment key)";
            return Err(Failure::bad_args(message));
        }
        // With three arguments or more, etcdctl reads only the first.
        ([key, rest @ ..], None) => {
            (key.clone(), rest.first().filter(|_| rest.len() == 1).cloned())
        }
    };
    let prefix = line.prefix;
    if prefix && end.is_some() {
        return Ok((Err(anyhow!("`range_end` and `--prefix` are mutually exclusive")), exec));
    }
    let range_end = match end {
        Some(end) => end.into_vec().into(),
        None if prefix && key.is_empty() => bytes::Bytes::from_static(&[0]),
        None if prefix => prefix_end(key.as_bytes()),
        None => bytes::Bytes::new(),
    };
    let key = if prefix && key.is_empty() { "\0".into() } else { key.into_vec().into() };
    let create = pb::WatchCreateRequest {
        key,
        range_end,
        start_revision: line.rev,
        progress_notify: line.progress_notify,
        prev_kv: line.prev_kv,
        ..Default::default()
    };
    Ok((Ok(create), exec))
}

/// Reads the lines of `watch -i`: `watch [flags] key [end] [-- command]`, or `progress`.
fn read_lines(commands: &mpsc::Sender<InteractiveCommand>, env: &Environment) {
    for line in Blocking(std::io::stdin().lock()).split(b'\n') {
        let Ok(line) = line else { break };
        match interactive(&line, env) {
            Ok(Ok(command)) => {
                if commands.blocking_send(command).is_err() {
                    return;
                }
            }
            Ok(Err(complaint)) => print_error(&complaint.to_string()),
            Err(failure) => {
                print_error(&format!("Error: {}", failure.message));
                std::process::exit(i32::from(BAD_ARGS));
            }
        }
    }
    print_error("Error: error reading watch request line: EOF");
    std::process::exit(i32::from(INVALID_INPUT));
}

/// Parses one line of `watch -i`. The inner error is printed, and the next line is read.
fn interactive(
    line: &[u8],
    env: &Environment,
) -> Result<anyhow::Result<InteractiveCommand>, Failure> {
    let text = String::from_utf8_lossy(line.strip_suffix(b"\r").unwrap_or(line));
    let Some(words) = words(line).filter(|words| !words.is_empty()) else {
        return Ok(Err(anyhow!("Invalid command: {text} (watch and progress supported)")));
    };
    match words.split_first() {
        Some((first, _)) if first == "progress" => Ok(Ok(InteractiveCommand::Progress)),
        Some((first, [])) if first == "watch" && env.0.is_none() => {
            Ok(Err(anyhow!("Invalid command {text} (command type or key is not provided)")))
        }
        Some((first, rest)) if first == "watch" => {
            let line = args::parse(rest)?;
            let (create, exec) = create_request(&line, env)?;
            Ok(match create {
                Ok(create) => Ok(InteractiveCommand::Watch(Watch { create, exec })),
                Err(why) => Err(anyhow!("Invalid command {text} ({why})")),
            })
        }
        _ => Ok(Err(anyhow!("Invalid command {text} (only support watch)"))),
    }
}

async fn run_command(
    command: &[OsString],
    answer: &pb::WatchResponse,
    event: &mvccpb::Event,
) -> Result<(), Failure> {
    let Some((program, args)) = command.split_first() else { return Ok(()) };
    let kv = event.kv.clone().unwrap_or_default();
    let revision = answer.header.as_ref().map_or(0, |h| h.revision);
    let kind = if event.r#type == 1 { "DELETE" } else { "PUT" };
    let mut run = std::process::Command::new(program);
    run.args(args)
        .stdin(std::process::Stdio::null())
        .env("ETCD_WATCH_REVISION", revision.to_string())
        .env("ETCD_WATCH_EVENT_TYPE", quote(kind.as_bytes()))
        .env("ETCD_WATCH_KEY", quote(&kv.key))
        .env("ETCD_WATCH_VALUE", quote(&kv.value));
    let shown: Vec<String> = command.iter().map(|word| quote(word.as_bytes())).collect();
    let failed = |why: String| {
        print_error(&format!("command [{}] error ({why})", shown.join(" ")));
        Failure::error("")
    };
    let status = spawn_child(&mut run).and_then(|mut child| child.wait());
    let status = status.map_err(|e| failed(e.to_string()))?;
    match status.code() {
        Some(0) => Ok(()),
        Some(code) => Err(failed(format!("exit status {code}"))),
        None => Err(failed(status.to_string())),
    }
}
