//! The `etcdutl` binary, which reads and repairs etcd's files without a server. When invoked as
//! `etcd-dump-logs` or `etcd-dump-db`, it behaves like that tool.
//!
//! This file only sets up the standard streams and the exit code, and knows nothing about
//! individual commands. Start reading at `mainstay_etcdutl::run`.

use std::ffi::OsString;
use std::io::Write as _;
use std::process::ExitCode;
use std::sync::Arc;

use mainstay_env_os::{BlockingStream, GuardedDisk};
use mainstay_etcdutl::EtcdutlContext;

fn main() -> ExitCode {
    mainstay_env_os::prepare_process();
    let mut args = std::env::args_os();
    let binary_name = args.next().unwrap_or_default();
    let args: Vec<OsString> = args.collect();

    let mut stdout =
        std::io::BufWriter::with_capacity(1 << 16, BlockingStream(std::io::stdout().lock()));
    let mut stderr = BlockingStream(std::io::stderr());
    let mut context = EtcdutlContext::new(Arc::new(GuardedDisk), &mut stdout, &mut stderr);
    let result = mainstay_etcdutl::run(&binary_name, &args, &mut context);
    // A closed standard output does not turn a success into an error.
    let _ = stdout.flush();

    match result {
        Ok(()) => ExitCode::SUCCESS,
        Err(failure) => {
            if !failure.message.is_empty() {
                eprintln!("Error: {}", failure.message);
            }
            eprint!("{}", failure.usage);
            ExitCode::from(failure.code)
        }
    }
}
