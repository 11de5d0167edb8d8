//! The `etcd` binary: loads the configuration, initializes logging, and runs a member, a gateway
//! or a gRPC proxy.
//!
//! This crate connects the server crates to the operating system and to each other. It must not
//! contain consensus, storage or request logic, because the simulator does not run it. Start
//! reading at [`run::run`], which shows the order of startup and shutdown.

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

use mainstay_cli::args::{self, ParseArgsError};
use mainstay_cli::etcd::{EtcdCommand, GatewayCommand, GrpcProxyCommand};
use mainstay_config::{
    Config, ConfigOutcome, ConfigSources, LogFormat, escape_os_str, greeting, load, unescape_path,
};

#[global_allocator]
static ALLOCATOR: mainstay_allocator::MiMalloc = mainstay_allocator::MiMalloc;

fn main() -> ExitCode {
    mainstay_env_os::exit_on_panic();
    disable_huge_pages();
    mainstay_env_os::prepare_process();

    let args: Vec<OsString> = std::env::args_os().skip(1).collect();
    if args.first().is_some_and(|arg| arg == "gateway" || arg == "grpc-proxy") {
        return run_subcommand(&args);
    }

    let args: Vec<String> = args.iter().map(|arg| escape_os_str(arg)).collect();
    let env: Vec<(String, String)> = std::env::vars_os()
        .map(|(name, value)| (escape_os_str(&name), escape_os_str(&value)))
        .collect();
    let load_result = load(&ConfigSources {
        args: &args,
        env: &env,
        read_file: &|path| std::fs::read_to_string(unescape_path(path)),
        default_host: &default_host,
    });

    match load_result {
        ConfigOutcome::Print { code, stdout, stderr } => print_output(code, &stdout, &stderr),
        ConfigOutcome::Refused { error, notices } => {
            // Without a valid configuration there are no log settings, so log JSON to stderr.
            if let Err(error) = mainstay_logging::init(&mainstay_logging::LoggerSettings::default())
            {
                return print_output(1, "", &format!("etcd: {error}\n"));
            }
            startup_log::log_notices(&notices);
            startup_log::log_arguments(&args);
            tracing::warn!(error = %error, "failed to verify flags");
            ExitCode::FAILURE
        }
        ConfigOutcome::Run { config, notices } => run_member(*config, &args, &notices),
    }
}

/// Runs a gateway or a gRPC proxy.
fn run_subcommand(raw_args: &[OsString]) -> ExitCode {
    match args::parse(raw_args) {
        Ok(EtcdCommand::Gateway(GatewayCommand::Start(args))) => gateway::run(&args, raw_args),
        Ok(EtcdCommand::GrpcProxy(GrpcProxyCommand::Start(args))) => {
            grpc_proxy::run(&args, raw_args)
        }
        Err(ParseArgsError::Help(help)) => print_output(0, &help, ""),
        Err(ParseArgsError::Usage(error)) => {
            print_output(1, "", &format!("Error: {error}\n{}", error.usage))
        }
    }
}

/// Disables transparent huge pages, which the allocator requests wherever the system allows them.
///
/// Huge pages cost both latency and memory. The first access to one waits until the kernel has
/// zeroed 2 MiB, which takes 3 ms on a virtual machine whose host allocates memory on demand.
/// In addition, a third of the memory in huge pages is never used.
fn disable_huge_pages() {
    // A kernel without huge pages returns an error, which is harmless.
    let _ = rustix::thread::disable_transparent_huge_pages(true);
}

/// Initializes logging, and runs the member until it stops.
fn run_member(
    mut config: Config,
    args: &[String],
    notices: &[mainstay_config::ConfigNotice],
) -> ExitCode {
    // Ignore a failure to start the purge thread. The only consequence is that some requests
    // have to wait while the allocator releases memory.
    let _ = mainstay_allocator::start_purge_thread();

    let should_print_greeting = config.all_defaults && io::stderr().is_terminal();
    if should_print_greeting {
        config.log.format = LogFormat::Console;
        config.log.level = "error".to_owned();
    }
    if let Err(error) = mainstay_logging::init(&startup_log::log_settings(&config.log)) {
        return print_output(1, "", &format!("etcd: opening the log: {error}\n"));
    }
    #[cfg(feature = "failpoints")]
    if let Err(error) = failpoints::start() {
        return print_output(1, "", &format!("etcd: failure points: {error}\n"));
    }

    startup_log::log_startup(&config, args, notices);

    let print_greeting = |config: &Config, is_new_member: bool| {
        if should_print_greeting {
            print_output(0, "", &greeting(config, is_new_member));
        }
    };
    match run::run(&config, print_greeting) {
        Ok(()) => ExitCode::SUCCESS,
        Err(error) => {
            tracing::error!(error = %error, "failed to start etcd");
            ExitCode::from(run::exit_code(&error))
        }
    }
}

/// Writes to stdout and stderr, ignoring closed streams, and returns `code` as an exit code.
fn print_output(code: u8, stdout: &str, stderr: &str) -> ExitCode {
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
