//! `mainstay-operator` has two products in one binary.
//!
//! - `mainstay-hosts` has the supervisor, and the commands for plain hosts and the Helm chart.
//! - `mainstay-kubeadm` has the operator of a kubeadm control plane, and its runbooks.
//!
//! This crate only parses the command line and sets up the log. It must not know how either product
//! works. Start reading at [`main`], and continue with one of those crates.

use std::process::ExitCode;

use clap::{Parser, Subcommand};
use mainstay_hosts::HostCommand;
use mainstay_kubeadm::{KubeadmCommand, OperatorArgs};
use tracing::Level;
use tracing_subscriber::filter::Targets;
use tracing_subscriber::layer::SubscriberExt as _;
use tracing_subscriber::util::SubscriberInitExt as _;

/// Manages etcd clusters. Without a command, runs the operator of a kubeadm control plane.
#[derive(Parser)]
#[command(name = "mainstay-operator", version, args_override_self = true)]
#[command(args_conflicts_with_subcommands = true)]
struct CommandLine {
    #[command(subcommand)]
    command: Option<Command>,
    #[command(flatten)]
    operator: OperatorArgs,
}

#[derive(Subcommand)]
enum Command {
    #[command(flatten)]
    Hosts(HostCommand),
    #[command(flatten)]
    Kubeadm(Box<KubeadmCommand>),
}

fn main() -> ExitCode {
    mainstay_env_os::prepare_process();
    let command_line = CommandLine::parse();

    // Log only our own events: kube logs undecodable responses, which may contain Secrets.
    let log_filter = Targets::new()
        .with_targets([("mainstay_hosts", Level::INFO), ("mainstay_kubeadm", Level::INFO)]);
    let log_layer = tracing_subscriber::fmt::layer()
        .with_writer(std::io::stderr)
        .with_target(false)
        .with_ansi(false);
    tracing_subscriber::registry()
        .with(log_layer.log_internal_errors(false))
        .with(log_filter)
        .init();

    match command_line.command {
        Some(Command::Hosts(command)) => command.run(),
        Some(Command::Kubeadm(command)) => command.run(),
        None => mainstay_kubeadm::run_operator(command_line.operator),
    }
}

#[cfg(test)]
mod tests {
    use clap::CommandFactory as _;
    use mainstay_testing::command_reference::{assert_examples_parse, assert_page_is_current};

    use super::CommandLine;

    #[test]
    fn reference_page_is_current() {
        assert_page_is_current("operator.md", CommandLine::command());
    }

    #[test]
    fn all_commands_have_examples_that_parse() {
        let parse_example = |args: &[&str]| {
            let parser = CommandLine::command().no_binary_name(true);
            parser.try_get_matches_from(args).map_err(|error| error.to_string())
        };
        assert_examples_parse(&CommandLine::command(), |_| true, parse_example);
    }
}
