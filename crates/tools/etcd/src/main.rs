//! `etcd`: reads the configuration, starts the log, and runs one member, a gateway or a gRPC proxy.

mod archive;
mod audit;
mod auto_tls;
mod descriptors;
#[cfg(feature = "failpoints")]
mod failpoints;
mod gateway;
mod grpc_proxy;
mod insight;
mod memory;
mod options;
mod preflight;
mod run;
mod startup_log;
mod tokens;
mod traces;

use std::ffi::OsString;
use std::io::{self, IsTerminal, Write};
use std::net::{IpAddr, UdpSocket};
use std::process::ExitCode;

use mainstay_cli::args::{self, NoCommand};
use mainstay_cli::etcd::{Etcd, GatewayCommand, GrpcProxyCommand};
use mainstay_config::{Config, Input, Loaded, LogFormat, greeting, load, to_path, to_text};

#[global_allocator]
static ALLOCATOR: mainstay_allocator::MiMalloc = mainstay_allocator::MiMalloc;

fn main() -> ExitCode {
    mainstay_env_os::exit_on_panic();
    disable_huge_pages();
    mainstay_env_os::prepare_process();
    let args: Vec<OsString> = std::env::args_os().skip(1).collect();
    if args.first().is_some_and(|first| first == "gateway" || first == "grpc-proxy") {
        return run_command(&args);
    }
    let args: Vec<String> = args.iter().map(|arg| to_text(arg)).collect();
    let env: Vec<(String, String)> =
        std::env::vars_os().map(|(name, value)| (to_text(&name), to_text(&value))).collect();
    let loaded = load(&Input {
        args: &args,
        env: &env,
        read_file: &|path| std::fs::read_to_string(to_path(path)),
        default_host: &default_host,
    });
    match loaded {
        Loaded::Print { code, stdout, stderr } => print_texts(code, &stdout, &stderr),
        Loaded::Refused { invalid, notices } => {
            // The log's settings are unknown without a valid configuration, so log JSON to standard
            // error.
            if let Err(e) = mainstay_logging::init(&mainstay_logging::Settings::default()) {
                return print_texts(1, "", &format!("etcd: {e}\n"));
            }
            startup_log::notices(&notices);
            startup_log::running(&args);
            tracing::warn!(error = %invalid, "failed to verify flags");
            ExitCode::FAILURE
        }
        Loaded::Run { config, notices } => start(*config, &args, &notices),
    }
}

/// Runs a gateway or a gRPC proxy.
fn run_command(args: &[OsString]) -> ExitCode {
    match args::parse(args) {
        Ok(Etcd::Gateway(GatewayCommand::Start(line))) => gateway::run(&line, args),
        Ok(Etcd::GrpcProxy(GrpcProxyCommand::Start(line))) => grpc_proxy::run(&line, args),
        Err(NoCommand::Help(help)) => print_texts(0, &help, ""),
        Err(NoCommand::Usage(error)) => {
            print_texts(1, "", &format!("Error: {error}\n{}", error.usage))
        }
    }
}

/// Disables transparent huge pages, which the allocator requests wherever the system allows them.
/// The first access to a huge page waits until the kernel has zeroed 2 MiB: 3 ms on a virtual
/// machine whose host allocates memory on demand. A third of such memory is never used.
fn disable_huge_pages() {
    // A kernel without huge pages returns an error, which is harmless.
    let _ = rustix::thread::disable_transparent_huge_pages(true);
}

/// Starts the log and the member.
fn start(mut config: Config, args: &[String], notices: &[mainstay_config::Notice]) -> ExitCode {
    // Without the thread that returns free memory, some requests wait for the allocator to do so.
    let _ = mainstay_allocator::start_purge_thread();
    let greets = config.all_defaults && io::stderr().is_terminal();
    if greets {
        config.log.format = LogFormat::Console;
        config.log.level = "error".to_owned();
    }
    if let Err(e) = mainstay_logging::init(&startup_log::log_settings(&config.log)) {
        return print_texts(1, "", &format!("etcd: opening the log: {e}\n"));
    }
    #[cfg(feature = "failpoints")]
    if let Err(e) = failpoints::start() {
        return print_texts(1, "", &format!("etcd: failure points: {e}\n"));
    }
    startup_log::started(&config, args, notices);
    config.system.limits.apply();
    let greet = |config: &Config, is_new: bool| {
        if greets {
            print_texts(0, "", &greeting(config, is_new));
        }
    };
    match run::run(&config, greet) {
        Ok(()) => ExitCode::SUCCESS,
        Err(e) => {
            tracing::error!(error = %e, "failed to start etcd");
            ExitCode::from(run::exit_code(&e))
        }
    }
}

/// Prints both texts and returns the exit code. A closed stream is ignored.
fn print_texts(code: u8, stdout: &str, stderr: &str) -> ExitCode {
    let _ = io::stderr().write_all(stderr.as_bytes());
    let _ = io::stdout().write_all(stdout.as_bytes());
    ExitCode::from(code)
}

/// Returns the local address of the default route. Connecting a UDP socket sends nothing; the
/// remote address is reserved for documentation (RFC 5737).
fn default_host() -> Option<IpAddr> {
    let socket = UdpSocket::bind("0.0.0.0:0").ok()?;
    socket.connect("192.0.2.1:9").ok()?;
    Some(socket.local_addr().ok()?.ip())
}

#[cfg(test)]
mod tests;
