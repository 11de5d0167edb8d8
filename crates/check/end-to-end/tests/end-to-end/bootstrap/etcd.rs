//! Helpers that run upstream etcd and Mainstay's bootstrap with arbitrary flags.

use mainstay_bootstrap::bootstrap;
use mainstay_config::{ConfigOutcome, ConfigSources, load};
use mainstay_end_to_end::{UpstreamBinary, require_upstream_binary};
use mainstay_member_runtime::Bootstrap;
use mainstay_testing::{UpstreamEtcd, http};

use crate::long_timeouts;

/// Starts a member with the space-separated flags in `args`, without waiting for it.
pub(crate) fn spawn_upstream(etcd: UpstreamBinary, name: &str, args: &str) -> UpstreamEtcd {
    UpstreamEtcd::spawn(&require_upstream_binary(etcd), name, split_flags(args))
}

/// Like [`spawn_upstream`], but waits until the member serves clients.
pub(crate) fn start_upstream(etcd: UpstreamBinary, name: &str, args: &str) -> UpstreamEtcd {
    let member = spawn_upstream(etcd, name, args);
    wait_for_log(&member, "ready to serve client requests");
    member
}

/// Parses the JSON log that the member has written so far.
fn read_log(member: &UpstreamEtcd) -> Vec<serde_json::Value> {
    member.process.log().lines().filter_map(|line| serde_json::from_str(line).ok()).collect()
}

/// Waits for a log line with this message.
pub(crate) fn wait_for_log(member: &UpstreamEtcd, message: &str) -> serde_json::Value {
    member
        .process
        .wait_for(message, || read_log(member).into_iter().find(|line| line["msg"] == message))
}

/// Waits until the member exits, and returns the last error that it logged.
pub(crate) fn wait_for_fatal_error(member: &UpstreamEtcd) -> String {
    member.process.wait_for_exit();

    let lines = read_log(member);
    let error = lines.iter().rev().find_map(|line| line["error"].as_str());
    error.unwrap_or_else(|| panic!("no error in {lines:#?}")).to_owned()
}

/// Sends one HTTP request to the client port, and returns the body.
pub(crate) fn send_http_request(
    member: &UpstreamEtcd,
    method: &str,
    path: &str,
    form: &str,
) -> String {
    let headers = [("Content-Type", "application/x-www-form-urlencoded")];
    http::request(&member.endpoint(), method, path, &headers, form.as_bytes())
        .expect("the member responds")
        .text()
}

/// Runs upstream etcdctl against the member, and returns its output.
pub(crate) fn run_etcdctl(member: &UpstreamEtcd, args: &str) -> String {
    let endpoint = format!("--endpoints={}", member.endpoint());
    let mut command = long_timeouts::etcdctl(require_upstream_binary(UpstreamBinary::Etcdctl));
    command.arg(endpoint).args(args.split(' '));
    let output = command.output().expect("the process runs");
    assert!(output.status.success(), "{args}: {}", String::from_utf8_lossy(&output.stderr));
    String::from_utf8_lossy(&output.stdout).into_owned()
}

/// Runs Mainstay's bootstrap in this process, without starting a member.
pub(crate) fn bootstrap_mainstay(flags: &[String]) -> anyhow::Result<Bootstrap> {
    let args = [&["--data-dir=/nowhere".to_owned()], flags].concat();
    let load_result = load(&ConfigSources {
        args: &args,
        env: &[],
        read_file: &|path| Err(std::io::Error::other(path.to_owned())),
        default_host: &|| None,
    });

    match load_result {
        ConfigOutcome::Run { config, .. } => Ok(bootstrap(&config)?.bootstrap),
        ConfigOutcome::Refused { error, .. } => Err(error.into()),
        ConfigOutcome::Print { .. } => panic!("{flags:?} only print help or a version"),
    }
}

pub(crate) fn split_flags(text: &str) -> Vec<String> {
    text.split_whitespace().map(str::to_owned).collect()
}
