//! `etcdctl`, the command-line client, compatible with upstream's flags, output and exit codes.
//!
//! This crate executes the commands, but does not define their syntax, which is in `mainstay-cli`.
//! Commands that also exist upstream must not assume that the server is Mainstay. Offline commands
//! such as `snapshot restore` are delegated to `mainstay-etcdutl`.
//!
//! Start reading at `run`, which parses the arguments and creates the `Session`, and then at
//! `dispatch`, which maps each command to its implementation.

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
            let message = if failure.message.is_empty() {
                String::new()
            } else {
                format!("Error: {}\n", failure.message)
            };
            // The exit code also reports the failure, so a closed standard error is ignored.
            let _ = write!(std::io::stderr(), "{message}{}", failure.usage);
            ExitCode::from(failure.code)
        }
    }
}

fn run(args: &[OsString]) -> Result<(), Failure> {
    let (cli, matches) = match args::parse_with_matches::<Etcdctl>(args) {
        Ok(cli_and_matches) => cli_and_matches,
        Err(args::NoCommand::Usage(error)) => return Err(error.into()),
        Err(args::NoCommand::Help(help)) => {
            print_line(help.trim_end());
            return Ok(());
        }
    };
    if let Some(text) = render_static_output(&cli.command) {
        print_line(text.trim_end());
        return Ok(());
    }

    let (cli, has_command_timeout) = environment::apply(args, &cli.command, &matches)?;
    if let Command::Archive(command) = &cli.command
        && !matches!(command, Archive::Undo(_))
    {
        return snapshot::run_etcdutl(|context| {
            context.set_format(&cli.global.write_out)?;
            mainstay_etcdutl::archive::run(command, context)
        });
    }

    let runtime = tokio::runtime::Builder::new_current_thread()
        .enable_all()
        .build()
        .map_err(|error| Failure::error(error.to_string()))?;
    let result = runtime.block_on(async {
        let session = Session::new(cli.global, has_command_timeout).await?;
        dispatch(&session, &cli.command).await
    });

    // A thread that is blocked on standard input must not delay the exit.
    runtime.shutdown_background();
    result
}

/// Returns the output of a command that reads neither global flags nor the environment.
fn render_static_output(command: &Command) -> Option<String> {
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

#[expect(clippy::too_many_lines, reason = "one match arm per command")]
async fn dispatch(session: &Session, command: &Command) -> Result<(), Failure> {
    match command {
        Command::Get(args) => kv::run_get(session, args).await,
        Command::Put(args) => kv::run_put(session, args).await,
        Command::Del(args) => kv::run_del(session, args).await,
        Command::Compaction(args) => kv::run_compaction(session, args).await,
        Command::Txn(args) => txn::run(session, args).await,
        Command::Watch(args) => watch::run(session, args).await,
        Command::Lease(Lease::Grant(args)) => lease::run_lease_grant(session, args).await,
        Command::Lease(Lease::Revoke(args)) => lease::run_lease_revoke(session, args).await,
        Command::Lease(Lease::Timetolive(args)) => {
            lease::run_lease_time_to_live(session, args).await
        }
        Command::Lease(Lease::List) => lease::run_lease_list(session).await,
        Command::Lease(Lease::KeepAlive(args)) => lease::run_lease_keep_alive(session, args).await,
        Command::Lock(args) => lock::run_lock(session, args).await,
        Command::Elect(args) => lock::run_elect(session, args).await,
        Command::Archive(Archive::Undo(args)) => undo::run(session, args).await,
        Command::Insight(command) => insight::run(session, command).await,
        Command::Trial(args) => trial::run(session, args).await,
        Command::MakeMirror(args) => mirror::run_make_mirror(session, args).await,
        Command::Check(Check::Perf(args)) => check::run_check_perf(session, args).await,
        Command::Check(Check::Datascale(args)) => check::run_check_data_scale(session, args).await,
        Command::Member(Member::Add(args)) => member::run_member_add(session, args).await,
        Command::Member(Member::Remove(args)) => member::run_member_remove(session, args).await,
        Command::Member(Member::Update(args)) => member::run_member_update(session, args).await,
        Command::Member(Member::Promote(args)) => member::run_member_promote(session, args).await,
        Command::Member(Member::List(args)) => cluster::run_member_list(session, args).await,
        Command::MoveLeader(args) => leader::run_move_leader(session, args).await,
        Command::Downgrade(command) => leader::run_downgrade(session, command).await,
        Command::Upgrade(Upgrade::Status) => leader::run_upgrade_status(session).await,
        Command::Upgrade(Upgrade::Finalize) => leader::run_upgrade_finalize(session).await,
        Command::Endpoint(Endpoint::Health(args)) => {
            cluster::run_endpoint_health(session, args).await
        }
        Command::Endpoint(Endpoint::Status(args)) => {
            cluster::run_endpoint_status(session, args).await
        }
        Command::Endpoint(Endpoint::Hashkv(args)) => {
            cluster::run_endpoint_hash_kv(session, args).await
        }
        Command::Alarm(Alarm::List) => cluster::run_alarm_list(session).await,
        Command::Alarm(Alarm::Disarm) => cluster::run_alarm_disarm(session).await,
        Command::Auth(Auth::Enable(args)) => auth::run_auth_enable(session, args).await,
        Command::Auth(Auth::Disable(args)) => auth::run_auth_disable(session, args).await,
        Command::Auth(Auth::Status(args)) => auth::run_auth_status(session, args).await,
        Command::User(User::Add(args)) => auth::run_user_add(session, args).await,
        Command::User(User::Delete(args)) => auth::run_user_delete(session, args).await,
        Command::User(User::Get(args)) => auth::run_user_get(session, args).await,
        Command::User(User::List(args)) => auth::run_user_list(session, args).await,
        Command::User(User::Passwd(args)) => auth::run_user_passwd(session, args).await,
        Command::User(User::GrantRole(args)) => auth::run_user_grant_role(session, args).await,
        Command::User(User::RevokeRole(args)) => auth::run_user_revoke_role(session, args).await,
        Command::Role(Role::Add(args)) => auth::run_role_add(session, args).await,
        Command::Role(Role::Delete(args)) => auth::run_role_delete(session, args).await,
        Command::Role(Role::Get(args)) => auth::run_role_get(session, args).await,
        Command::Role(Role::List(args)) => auth::run_role_list(session, args).await,
        Command::Role(Role::GrantPermission(args)) => auth::run_role_grant(session, args).await,
        Command::Role(Role::RevokePermission(args)) => auth::run_role_revoke(session, args).await,
        Command::Defrag(args) => match &args.data_dir {
            Some(data_dir) => snapshot::run_offline_defrag(data_dir),
            None => cluster::run_defrag(session, &args.endpoints).await,
        },
        Command::Snapshot(Snapshot::Save(args)) => snapshot::run_snapshot_save(session, args).await,
        Command::Snapshot(Snapshot::Status(args)) => snapshot::run_snapshot_status(session, args),
        Command::Snapshot(Snapshot::Restore(args)) => snapshot::run_snapshot_restore(args),
        // These commands need no session, so `run` has already handled them.
        Command::Archive(_) | Command::Options | Command::Completion(_) | Command::Version => {
            Ok(())
        }
    }
}
