//! Commands of `etcdutl`, which work on files without a server. File locks refuse a directory that
//! a server has open.

pub mod archive;
mod bbolt;
mod configuration;
mod context;
mod data_dir;
pub mod defrag;
mod dump_db;
mod dump_logs;
mod encryption;
mod error;
mod hashkv;
mod migrate;
mod progress;
mod protobuf_text;
mod recover;
mod repair;
mod scratch;
pub mod snapshot;
pub mod v2store;
mod verify;
mod version;

use std::ffi::{OsStr, OsString};
use std::os::unix::ffi::OsStrExt as _;
use std::path::Path;

pub use context::Context;
pub use error::Failure;

use clap::{Args as _, CommandFactory as _};
use mainstay_cli::args::{self, NoCommand};
use mainstay_cli::etcdutl::{
    Bbolt, Check, Command, DumpDb, DumpLogs, Encryption, Etcdutl, Snapshot,
};

/// Parses a command line and runs the command. `called` is the name by which the program was
/// called.
pub fn run(called: &OsStr, args: &[OsString], run: &mut Context<'_>) -> Result<(), Failure> {
    let mut line: Etcdutl = match args::parse(&with_program_command(called, args)) {
        Ok(line) => line,
        Err(NoCommand::Usage(error)) => return Err(error.into()),
        Err(NoCommand::Help(help)) => {
            run.print_line(help.trim_end());
            return Ok(());
        }
    };
    if let Command::Archive(command) = &mut line.command {
        command.allow_missing_url();
    }
    run.set_format(&line.write_out)?;
    run.lock_timeout = line.timeout;
    match &line.command {
        Command::Options => run.print_line(args::global_options::<Etcdutl>().trim_end()),
        Command::Completion(shell) => run.print_line(shell.script(Etcdutl::command()).trim_end()),
        Command::Version => version::print_version(run),
        Command::Defrag(line) => {
            data_dir::no_arguments("defrag", &line.surplus)?;
            defrag::run(&line.data_dir, run)?;
        }
        Command::Archive(command) => archive::run(command, run)?,
        Command::Encryption(Encryption::Decrypt { from, to, encryption_provider_config }) => {
            encryption::decrypt_to(from, to, encryption_provider_config)?;
        }
        Command::Hashkv(line) => hashkv::run(line, run)?,
        Command::Migrate(line) => migrate::run(line, run)?,
        Command::Verify(line) => verify::run(line, run)?,
        Command::Check(Check::V2store(line)) => v2store::run(line, run)?,
        Command::Recover(line) => recover::run(line, run)?,
        Command::Repair(line) => repair::run(line, run)?,
        Command::DumpDb(DumpDb::ListBucket(line)) => dump_db::list_bucket(line, run)?,
        Command::DumpDb(DumpDb::IterateBucket(line)) => dump_db::iterate_bucket(line, run)?,
        Command::DumpDb(DumpDb::ScanKeys(line)) => dump_db::scan_keys(line, run)?,
        Command::DumpDb(DumpDb::Hash(line)) => dump_db::hash_all(line, run)?,
        Command::Bbolt(Bbolt::Check(line)) => bbolt::check(line, run)?,
        Command::Bbolt(Bbolt::Info(line)) => bbolt::info(line, run)?,
        Command::Bbolt(Bbolt::Buckets(line)) => bbolt::buckets(line, run)?,
        Command::Bbolt(Bbolt::Keys(line)) => bbolt::keys(line, run)?,
        Command::Bbolt(Bbolt::Get(line)) => bbolt::get(line, run)?,
        Command::Bbolt(Bbolt::Pages(line)) => bbolt::pages(line, run)?,
        Command::Bbolt(Bbolt::Page(line)) => bbolt::page(line, run)?,
        Command::Bbolt(Bbolt::Stats(line)) => bbolt::stats(line, run)?,
        Command::DumpLogs(line) => dump_logs::run(line, run)?,
        Command::Snapshot(Snapshot::Status(line)) => snapshot::status(line, run)?,
        Command::Snapshot(Snapshot::Restore(line)) => snapshot::restore(line, run)?,
    }
    Ok(())
}

/// Returns the arguments with the command that the program's name selects. The single dashes of
/// `etcd-dump-logs` are doubled.
fn with_program_command(called: &OsStr, args: &[OsString]) -> Vec<OsString> {
    let name = Path::new(called).file_name().and_then(OsStr::to_str);
    let mut all: Vec<OsString> = match name {
        Some("etcd-dump-logs") => vec!["dump-logs".into()],
        Some("etcd-dump-db") => vec!["dump-db".into()],
        _ => Vec::new(),
    };
    all.extend_from_slice(args);
    if all.first().is_some_and(|first| first == "dump-logs") {
        let command = DumpLogs::augment_args(clap::Command::new("dump-logs"));
        for arg in &mut all[1..] {
            let bare = arg.as_bytes().strip_prefix(b"-").filter(|bare| !bare.starts_with(b"-"));
            let name = bare.and_then(|bare| bare.split(|byte| *byte == b'=').next());
            let is = |known: &str| name == Some(known.as_bytes());
            if is("help") || command.get_arguments().filter_map(clap::Arg::get_long).any(is) {
                let one_dash = std::mem::replace(arg, "-".into());
                arg.push(one_dash);
            }
        }
    }
    all
}
