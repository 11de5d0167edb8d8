//! Commands of `etcdutl`, which work on files without a server. File locks refuse a directory that
//! a server has open.

mod bbolt;
mod context;
mod data_dir;
pub mod defrag;
mod dump_db;
mod dump_logs;
mod error;
mod flags;
mod hashkv;
mod migrate;
mod page_file;
mod progress;
mod protobuf_text;
mod recover;
mod repair;
pub mod snapshot;
mod v2store;
mod verify;
mod version;
mod wal_scan;

use std::ffi::{OsStr, OsString};

pub use context::Context;
pub use error::Failure;

use flags::ETCDUTL;
use mainstay_cli::args::Line;
use mainstay_cli::completion;

/// Parses a command line and runs the command. `called` is the name by which the program was
/// called.
pub fn run(called: &OsStr, args: &[OsString], run: &mut Context<'_>) -> Result<(), Failure> {
    let args = flags::with_program_command(called, args);
    let line = Line::read(ETCDUTL, &args)?;
    if line.help || ETCDUTL.is_group(line.command) {
        let command = Some(line.command).filter(|c| c.name != "help");
        run.print_line(ETCDUTL.help(command).trim_end());
        return Ok(());
    }
    run.set_format(line.text("write-out"))?;
    match line.command.name {
        "help" => run.print_line(ETCDUTL.help_for(&line.args).trim_end()),
        "options" => run.print_line(ETCDUTL.options().trim_end()),
        "version" => version::print_version(run),
        "defrag" => defrag::run(&line, run)?,
        "hashkv" => hashkv::run(&line, run)?,
        "migrate" => migrate::run(&line, run)?,
        "verify" => verify::run(&line, run)?,
        "check v2store" => v2store::run(&line, run)?,
        "recover" => recover::run(&line, run)?,
        "repair" => repair::run(&line, run)?,
        "dump-db list-bucket" => dump_db::list_bucket(&line, run)?,
        "dump-db iterate-bucket" => dump_db::iterate_bucket(&line, run)?,
        "dump-db scan-keys" => dump_db::scan_keys(&line, run)?,
        "dump-db hash" => dump_db::hash_all(&line, run)?,
        "bbolt check" => bbolt::check(&line, run)?,
        "bbolt info" => bbolt::info(&line, run)?,
        "bbolt buckets" => bbolt::buckets(&line, run)?,
        "bbolt keys" => bbolt::keys(&line, run)?,
        "bbolt get" => bbolt::get(&line, run)?,
        "bbolt pages" => bbolt::pages(&line, run)?,
        "bbolt page" => bbolt::page(&line, run)?,
        "bbolt stats" => bbolt::stats(&line, run)?,
        "dump-logs" => dump_logs::run(&line, run)?,
        "snapshot status" => snapshot::status(&line, run)?,
        "snapshot restore" => snapshot::restore(&line, run)?,
        other => match completion::script(ETCDUTL, other) {
            Some(script) => run.print_line(script.trim_end()),
            None => return Err(Failure::error(format!("{other} is not a command that runs"))),
        },
    }
    Ok(())
}
