//! The `etcd` binary: loads the configuration, initializes logging, and runs a member, a gateway
//! or a gRPC proxy.
//!
//! `mainstay-embed` assembles the member. This crate adds only what belongs to the process: the
//! allocator, the logger, signals and exit codes. Start reading at [`run::run`].

mod descriptors;
mod gateway;
mod grpc_proxy;
mod memory;
mod run;
mod startup_log;

use std::ffi::OsString;
use std::io::{self, IsTerminal, Write};
use std::process::ExitCode;

use mainstay_cli::args::{self, ParseArgsError};
use mainstay_cli::etcd::{EtcdCommand, GatewayCommand, GrpcProxyCommand};
use mainstay_config::{Config, ConfigOutcome, LogFormat, escape_os_str, greeting};
use mainstay_embed::binaries::{load_config, log_notices};

#[global_allocator]
static ALLOCATOR: mainstay_allocator::MiMalloc = mainstay_allocator::MiMalloc;

fn main() -> ExitCode {
    mainstay_env_os::exit_on_panic();
    memory::disable_huge_pages();
    mainstay_env_os::prepare_process();

    let exit_code = run_command_line();
    mainstay_logging::flush_before_exit();
    exit_code
}

/// Does what the arguments and the environment ask for.
fn run_command_line() -> ExitCode {
    let args: Vec<OsString> = std::env::args_os().skip(1).collect();
    if args.first().is_some_and(|arg| arg == "gateway" || arg == "grpc-proxy") {
        return run_subcommand(&args);
    }

    let args: Vec<String> = args.iter().map(|arg| escape_os_str(arg)).collect();
    let env: Vec<(String, String)> = std::env::vars_os()
        .map(|(name, value)| (escape_os_str(&name), escape_os_str(&value)))
        .collect();

    match load_config(&args, &env) {
        ConfigOutcome::Print { code, stdout, stderr } => print_output(code, &stdout, &stderr),
        ConfigOutcome::Refused { error, notices } => {
            // Without a valid configuration there are no log settings, so log JSON to stderr.
            if let Err(error) =
                mainstay_logging::init_for_server(&mainstay_logging::LoggerSettings::default())
            {
                return print_output(1, "", &format!("etcd: {error}\n"));
            }
            log_notices(&notices);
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
    if let Err(error) = mainstay_logging::init_for_server(&startup_log::log_settings(&config.log)) {
        return print_output(1, "", &format!("etcd: opening the log: {error}\n"));
    }
    if let Err(error) = mainstay_failpoints::init_from_env() {
        return print_output(1, "", &format!("etcd: failpoints: {error}\n"));
    }

    log_notices(notices);
    startup_log::log_arguments(args);

    let greeting_config = should_print_greeting.then(|| config.clone());
    let print_greeting = move |is_new_member: bool| {
        if let Some(config) = &greeting_config {
            let _ = print_output(0, "", &greeting(config, is_new_member));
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
    // Keep the text behind the lines that were logged before it.
    mainstay_logging::flush();
    let _ = io::stderr().write_all(stderr.as_bytes());
    let _ = io::stdout().write_all(stdout.as_bytes());
    ExitCode::from(code)
}

#[cfg(test)]
mod tests;
