//! `etcdutl`: reads and repairs etcd's files without a server. Under the names `etcd-dump-logs` and
//! `etcd-dump-db` it replaces these tools.

use std::ffi::OsString;
use std::io::Write as _;
use std::process::ExitCode;
use std::sync::Arc;

use mainstay_env_os::{Blocking, OsDisk};
use mainstay_etcdutl::Context;

fn main() -> ExitCode {
    mainstay_env_os::prepare_process();
    let mut args = std::env::args_os();
    let called = args.next().unwrap_or_default();
    let args: Vec<OsString> = args.collect();
    let mut out = std::io::BufWriter::with_capacity(1 << 16, Blocking(std::io::stdout().lock()));
    let mut log = Blocking(std::io::stderr());
    let mut run = Context::new(Arc::new(OsDisk::new()), &mut out, &mut log);
    let result = mainstay_etcdutl::run(&called, &args, &mut run);
    // A closed standard output does not turn a success into an error.
    let _ = out.flush();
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
