//! `etcdctl`: command-line client of etcd, compatible with etcd's own.

mod auth;
mod check;
mod cluster;
mod environment;
mod error;
mod insight;
mod json;
mod kubeadm;
mod kv;
mod leader;
mod lease;
mod lock;
mod member;
mod mirror;
mod output;
mod password;
mod session;
mod snapshot;
mod trial;
mod txn;
mod undo;
mod urls;
mod watch;

use std::ffi::OsString;
use std::io::Write as _;
use std::process::ExitCode;

use clap::CommandFactory as _;
use error::Failure;
use mainstay_cli::archive::Archive;
use mainstay_cli::args;
use mainstay_cli::etcdctl::{
    Alarm, Auth, Check, Command, Endpoint, Etcdctl, Lease, Member, Role, Snapshot, Upgrade, User,
};
use mainstay_types::ETCD_VERSION;
use output::print_line;
use session::Session;

fn main() -> ExitCode {
    mainstay_env_os::prepare_process();
    let args: Vec<OsString> = std::env::args_os().skip(1).collect();
    match run(&args) {
        Ok(()) => ExitCode::SUCCESS,
        Err(failure) => {
            let message = Some(&failure.message).filter(|message| !message.is_empty());
            let message = message.map(|message| format!("Error: {message}\n")).unwrap_or_default();
            // The exit code also reports the failure, so a closed standard error is ignored.
            let _ = write!(std::io::stderr(), "{message}{}", failure.usage);
            ExitCode::from(failure.code)
        }
    }
}

fn run(args: &[OsString]) -> Result<(), Failure> {
    let (line, matches) = match args::parse_with_matches::<Etcdctl>(args) {
        Ok(parsed) => parsed,
        Err(args::NoCommand::Usage(error)) => return Err(error.into()),
        Err(args::NoCommand::Help(help)) => {
            print_line(help.trim_end());
            return Ok(());
        }
    };
    if let Some(text) = text_of(&line.command) {
        print_line(text.trim_end());
        return Ok(());
    }
    let (line, has_command_timeout) = environment::apply(args, &line.command, &matches)?;
    if let Command::Archive(command) = &line.command
        && !matches!(command, Archive::Undo(_))
    {
        return snapshot::run_etcdutl(|run| {
            run.set_format(&line.global.write_out)?;
            mainstay_etcdutl::archive::run(command, run)
        });
    }
    let runtime = tokio::runtime::Builder::new_current_thread()
        .enable_all()
        .build()
        .map_err(|e| Failure::error(e.to_string()))?;
    let result = runtime.block_on(async {
        let session = Session::new(line.global, has_command_timeout).await?;
        dispatch(&session, &line.command).await
    });
    // A thread that waits for standard input must not delay the end.
    runtime.shutdown_background();
    result
}

/// Returns the output of a command that reads neither global flags nor the environment.
fn text_of(command: &Command) -> Option<String> {
    let major = ETCD_VERSION.major;
    let minor = ETCD_VERSION.minor;
    Some(match command {
        Command::Options => args::global_options::<Etcdctl>(),
        Command::Completion(shell) => shell.script(Etcdctl::command()),
        Command::Version => {
            format!("etcdctl version: {ETCD_VERSION}\nAPI version: {major}.{minor}")
        }
        _ => return None,
    })
}

async fn dispatch(session: &Session, command: &Command) -> Result<(), Failure> {
    match command {
        Command::Get(line) => kv::get(session, line).await,
        Command::Put(line) => kv::put(session, line).await,
        Command::Del(line) => kv::del(session, line).await,
        Command::Compaction(line) => kv::compaction(session, line).await,
        Command::Txn(line) => txn::run(session, line).await,
        Command::Watch(line) => watch::run(session, line).await,
        Command::Lease(Lease::Grant(line)) => lease::grant(session, line).await,
        Command::Lease(Lease::Revoke(line)) => lease::revoke(session, line).await,
        Command::Lease(Lease::Timetolive(line)) => lease::time_to_live(session, line).await,
        Command::Lease(Lease::List) => lease::list(session).await,
        Command::Lease(Lease::KeepAlive(line)) => lease::keep_alive(session, line).await,
        Command::Lock(line) => lock::lock(session, line).await,
        Command::Elect(line) => lock::elect(session, line).await,
        Command::Archive(Archive::Undo(line)) => undo::run(session, line).await,
        Command::Insight(command) => insight::run(session, command).await,
        Command::Trial(line) => trial::run(session, line).await,
        Command::MakeMirror(line) => mirror::make_mirror(session, line).await,
        Command::Check(Check::Perf(line)) => check::perf(session, line).await,
        Command::Check(Check::Datascale(line)) => check::data_scale(session, line).await,
        Command::Member(Member::Add(line)) => member::add(session, line).await,
        Command::Member(Member::Remove(line)) => member::remove(session, line).await,
        Command::Member(Member::Update(line)) => member::update(session, line).await,
        Command::Member(Member::Promote(line)) => member::promote(session, line).await,
        Command::Member(Member::List(line)) => cluster::member_list(session, line).await,
        Command::MoveLeader(line) => leader::move_leader(session, line).await,
        Command::Downgrade(line) => leader::downgrade(session, line).await,
        Command::Upgrade(Upgrade::Status) => leader::upgrade_status(session).await,
        Command::Upgrade(Upgrade::Finalize) => leader::upgrade_finalize(session).await,
        Command::Endpoint(Endpoint::Health(line)) => cluster::health(session, line).await,
        Command::Endpoint(Endpoint::Status(line)) => cluster::status(session, line).await,
        Command::Endpoint(Endpoint::Hashkv(line)) => cluster::hash_kv(session, line).await,
        Command::Alarm(Alarm::List) => cluster::alarm_list(session).await,
        Command::Alarm(Alarm::Disarm) => cluster::alarm_disarm(session).await,
        Command::Auth(Auth::Enable(line)) => auth::enable(session, line).await,
        Command::Auth(Auth::Disable(line)) => auth::disable(session, line).await,
        Command::Auth(Auth::Status(line)) => auth::status(session, line).await,
        Command::User(User::Add(line)) => auth::user_add(session, line).await,
        Command::User(User::Delete(line)) => auth::user_delete(session, line).await,
        Command::User(User::Get(line)) => auth::user_get(session, line).await,
        Command::User(User::List(line)) => auth::user_list(session, line).await,
        Command::User(User::Passwd(line)) => auth::user_passwd(session, line).await,
        Command::User(User::GrantRole(line)) => auth::user_grant_role(session, line).await,
        Command::User(User::RevokeRole(line)) => auth::user_revoke_role(session, line).await,
        Command::Role(Role::Add(line)) => auth::role_add(session, line).await,
        Command::Role(Role::Delete(line)) => auth::role_delete(session, line).await,
        Command::Role(Role::Get(line)) => auth::role_get(session, line).await,
        Command::Role(Role::List(line)) => auth::role_list(session, line).await,
        Command::Role(Role::GrantPermission(line)) => auth::role_grant(session, line).await,
        Command::Role(Role::RevokePermission(line)) => auth::role_revoke(session, line).await,
        Command::Defrag(line) => match &line.data_dir {
            Some(data_dir) => snapshot::defrag(data_dir),
            None => cluster::defrag(session, &line.endpoints).await,
        },
        Command::Snapshot(Snapshot::Save(line)) => snapshot::save(session, line).await,
        Command::Snapshot(Snapshot::Status(line)) => snapshot::status(session, line),
        Command::Snapshot(Snapshot::Restore(line)) => snapshot::restore(line),
        // These need no session, and have run before.
        Command::Archive(_) | Command::Options | Command::Completion(_) | Command::Version => {
            Ok(())
        }
    }
}
