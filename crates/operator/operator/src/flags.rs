//! Command line of the program.

use std::path::PathBuf;
use std::time::Duration;

use mainstay_decisions::Periods;

pub(crate) const USAGE: &str = "usage: mainstay-operator [FLAG...]
       mainstay-operator crds
Looks after the static pods of a kubeadm control plane. `crds` prints the definitions of its kinds.
  --node-name=NAME        Node of this host (default: --name in the manifest of etcd)
  --root=DIR              folder below which the files of the host are (default: /)
  --settle=30s            time between two restarts
  --restart-timeout=5m    time in which a new revision must be healthy
  --rotation=168h         time between two rotations of the encryption key
  --interval=1s           time between two rounds in a rollout; otherwise four times as long";

/// Options of the program.
#[derive(Clone, Debug)]
pub(crate) struct Flags {
    pub(crate) node_name: Option<String>,
    pub(crate) root: PathBuf,
    pub(crate) periods: Periods,
    pub(crate) interval: Duration,
}

impl Flags {
    /// Parses the arguments.
    ///
    /// # Errors
    /// A flag is unknown, or a value is invalid.
    pub(crate) fn parse(args: &[String]) -> Result<Flags, String> {
        let periods =
            Periods { settle: 30, restart_timeout: 300, rotation: 7 * 24 * 3600, silence: 60 };
        let (root, interval) = (PathBuf::from("/"), Duration::from_secs(1));
        let mut flags = Flags { node_name: None, root, periods, interval };
        for arg in args {
            let (name, value) = arg.split_once('=').ok_or_else(|| format!("{arg} has no value"))?;
            let time = || duration(value).ok_or_else(|| format!("{name}: {value} is no duration"));
            match name {
                "--node-name" => flags.node_name = Some(value.to_owned()),
                "--root" => flags.root = PathBuf::from(value),
                "--settle" => flags.periods.settle = time()?.as_secs(),
                "--restart-timeout" => flags.periods.restart_timeout = time()?.as_secs(),
                "--rotation" => flags.periods.rotation = time()?.as_secs(),
                "--interval" => flags.interval = time()?.max(Duration::from_millis(100)),
                _ => return Err(format!("{name} is unknown")),
            }
        }
        Ok(flags)
    }
}

/// Parses a number with one of the units `ms`, `s`, `m` and `h`.
pub(crate) fn duration(text: &str) -> Option<Duration> {
    let digits = text.trim_end_matches(|c: char| c.is_ascii_alphabetic());
    let number: u64 = digits.parse().ok()?;
    let millis = match &text[digits.len()..] {
        "ms" => 1,
        "s" => 1000,
        "m" => 60_000,
        "h" => 3_600_000,
        _ => return None,
    };
    Some(Duration::from_millis(number.checked_mul(millis)?))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn durations_have_a_unit() {
        let parse = |text: &str| Flags::parse(&[text.to_owned()]);
        assert_eq!(parse("--rotation=2h").unwrap().periods.rotation, 7200);
        assert_eq!(parse("--interval=200ms").unwrap().interval, Duration::from_millis(200));
        assert!(parse("--settle=30").unwrap_err().contains("no duration"));
        assert!(parse("--rotation=99999999999999999h").is_err());
        assert!(parse("--nothing=1").unwrap_err().contains("unknown"));
    }
}
