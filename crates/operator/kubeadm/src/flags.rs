//! The operator's flags. Doc comments on the fields are the `--help` text.

use std::net::SocketAddr;
use std::path::PathBuf;
use std::time::Duration;

use clap::Parser;
use mainstay_cli::args::parse_duration_flag;
use mainstay_operator_plan::OperatorTimings;

/// The flags of the operator.
#[derive(Clone, Debug, Parser)]
pub struct OperatorArgs {
    /// Name of this host's Node (default: --name in the etcd manifest).
    #[arg(long, value_name = "NAME")]
    pub(crate) node_name: Option<String>,
    /// Root directory of the host's file system.
    #[arg(long, value_name = "DIR", default_value = "/")]
    pub(crate) root: PathBuf,
    /// Interval between restarts.
    #[arg(long, value_name = "DURATION", default_value = "30s", value_parser = parse_duration_flag)]
    settle: Duration,
    /// Time within which a new revision must become healthy.
    #[arg(long, value_name = "DURATION", default_value = "5m", value_parser = parse_duration_flag)]
    restart_timeout: Duration,
    /// Interval between rotations of the encryption key.
    #[arg(long, value_name = "DURATION", default_value = "168h", value_parser = parse_duration_flag)]
    rotation: Duration,
    /// Interval between reconciliations during a rollout; four times as long otherwise.
    #[arg(long, value_name = "DURATION", default_value = "1s", value_parser = parse_duration_flag)]
    interval: Duration,
    /// Address at which /metrics is served.
    #[arg(long, value_name = "ADDRESS", default_value = "127.0.0.1:2384")]
    pub(crate) metrics_address: SocketAddr,
}

impl OperatorArgs {
    pub(crate) fn timings(&self) -> OperatorTimings {
        OperatorTimings {
            settle_secs: self.settle.as_secs(),
            restart_timeout_secs: self.restart_timeout.as_secs(),
            rotation_secs: self.rotation.as_secs(),
            member_timeout_secs: 60,
        }
    }

    pub(crate) fn interval(&self) -> Duration {
        self.interval.max(Duration::from_millis(100))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn duration_flags_require_unit_and_reject_overflow() {
        let parse = |arg: &str| OperatorArgs::try_parse_from(["operator", arg]);
        assert_eq!(parse("--rotation=2h").unwrap().timings().rotation_secs, 7200);
        assert_eq!(parse("--interval=200ms").unwrap().interval(), Duration::from_millis(200));
        for invalid_arg in ["--settle=30", "--rotation=99999999999999999h", "--nothing=1"] {
            assert!(parse(invalid_arg).is_err(), "{invalid_arg}");
        }
    }
}
