//! Compares `lock`, `elect`, `make-mirror`, `check` and `completion` between Mainstay's etcdctl and
//! upstream's, against one Mainstay member.

use std::path::PathBuf;
use std::process::{Command, Output, Stdio};
use std::time::Instant;

use mainstay_end_to_end::signal::Signal;
use mainstay_end_to_end::{
    EtcdKind, InteractiveProcess, LaunchSpec, StandaloneMember, TestDirectory, UpstreamBinary,
    mainstay_binary, require_upstream_binary,
};
use mainstay_testing::TIMEOUT;

use crate::etcdctl_line::CommandOutput;
use crate::long_timeouts;

/// A Mainstay member and the paths of both etcdctl binaries.
struct EtcdctlFixture {
    member: StandaloneMember,
    upstream_etcdctl: PathBuf,
    mainstay_etcdctl: PathBuf,
    #[expect(dead_code, reason = "removes the member's files on drop")]
    directory: TestDirectory,
}

impl EtcdctlFixture {
    /// Starts a member.
    fn new(name: &str) -> EtcdctlFixture {
        let upstream_etcdctl = require_upstream_binary(UpstreamBinary::Etcdctl);
        let directory = TestDirectory::new(name);
        let spec = LaunchSpec::new(EtcdKind::Mainstay, &directory.path().join("m.etcd"));
        let member = spec.run();
        EtcdctlFixture {
            member,
            upstream_etcdctl,
            mainstay_etcdctl: mainstay_binary("etcdctl"),
            directory,
        }
    }

    fn etcdctl_binaries(&self) -> [&PathBuf; 2] {
        [&self.upstream_etcdctl, &self.mainstay_etcdctl]
    }

    fn command(&self, etcdctl: &PathBuf, line: &str) -> Command {
        let mut command = long_timeouts::etcdctl(etcdctl);
        command.args(["--endpoints", &self.member.endpoint()]).args(line.split(' '));
        command.stdin(Stdio::null());
        command
    }

    /// Runs a command to completion, and strips the client's log lines from its stderr.
    fn run(&self, etcdctl: &PathBuf, line: &str) -> CommandOutput {
        let Output { status, stdout, stderr } =
            self.command(etcdctl, line).output().expect("the command runs");
        let stderr = String::from_utf8_lossy(&stderr);
        let error_lines = stderr.lines().filter(|line| !line.starts_with('{'));
        CommandOutput {
            code: status.code(),
            stdout: String::from_utf8_lossy(&stdout).into_owned(),
            stderr: error_lines.map(|line| format!("{line}\n")).collect(),
        }
    }

    /// Runs Mainstay's etcdctl, asserts that it succeeds, and returns its stdout.
    fn run_ok(&self, line: &str) -> String {
        let output = self.run(&self.mainstay_etcdctl, line);
        assert_eq!(output.code, Some(0), "{line}: {}", output.stderr);
        output.stdout
    }

    fn spawn(&self, etcdctl: &PathBuf, line: &str) -> InteractiveProcess {
        InteractiveProcess::start(&mut self.command(etcdctl, line))
    }

    /// Waits until exactly `count` keys start with `prefix`. etcdctl prints two lines per key.
    fn wait_for_key_count(&self, prefix: &str, count: usize) {
        poll_until(|| {
            self.run_ok(&format!("get {prefix} --prefix --keys-only")).lines().count() == 2 * count
        });
    }
}

/// Calls `condition` without pausing until it returns true.
#[track_caller]
fn poll_until(mut condition: impl FnMut() -> bool) {
    let deadline = Instant::now() + TIMEOUT;
    while !condition() {
        assert!(Instant::now() < deadline, "timed out waiting for the condition");
    }
}

#[test]
#[ignore = "needs upstream etcd"]
fn etcdctl_long_running_commands_print_same_errors_as_upstream() {
    let fixture = EtcdctlFixture::new("contests-same");
    for line in [
        "lock",
        "lock --ttl=600 a -- false",
        "lock --ttl=600 a -- grep x /nowhere",
        "lock --ttl=600 a nosuchcommand",
        "lock a --ttl 0 -- cat",
        "elect",
        "elect e",
        "elect e v -l",
        "elect e v x",
        "make-mirror",
        "make-mirror a b",
        "make-mirror a --dest-prefix a --no-dest-prefix",
        "check perf --load nope",
        "check datascale --load nope",
    ] {
        assert_eq!(
            fixture.run(&fixture.mainstay_etcdctl, line),
            fixture.run(&fixture.upstream_etcdctl, line),
            "{line}"
        );
    }

    fixture.run_ok("put /etcdctl-check-perf/x 1");
    let output = fixture.run(&fixture.mainstay_etcdctl, "check perf");
    assert_eq!(output.code, Some(3), "{output:?}");
    assert!(output.stderr.contains("has keys. Delete with"), "{output:?}");
}

#[test]
#[ignore = "needs upstream etcd"]
fn etcdctl_lock_passes_key_and_revision_to_child_command() {
    let fixture = EtcdctlFixture::new("contests-command");
    for etcdctl in fixture.etcdctl_binaries() {
        let output = fixture.run(etcdctl, "lock --ttl=600 a printenv ETCD_LOCK_KEY ETCD_LOCK_REV");
        assert_eq!(output.code, Some(0));
        let (key, revision) = output.stdout.trim_end().split_once('\n').expect("two lines");
        assert!(key.strip_prefix("a/").is_some_and(|id| i64::from_str_radix(id, 16).is_ok()));
        let revision: u64 = revision.parse().expect("a number");

        // Releasing the lock is the only change after the revision that the child received.
        let range_json = fixture.run_ok("get a --prefix -w json");
        assert!(
            range_json.contains(&format!("\"revision\":{},", revision + 1)),
            "{revision}: {range_json}"
        );
        assert!(!range_json.contains("kvs"), "{range_json}");
    }
}

#[test]
#[ignore = "needs upstream etcd"]
fn etcdctl_cluster_env_var_uses_urls_from_member_list() {
    let fixture = EtcdctlFixture::new("cluster-variable");
    for etcdctl in fixture.etcdctl_binaries() {
        let mut command = long_timeouts::etcdctl(etcdctl);
        let address = fixture.member.endpoint().replace("http://", "");
        command
            .args(["endpoint", "status", "--endpoints", &address])
            .env("ETCDCTL_CLUSTER", "true");

        let output = command.output().expect("the command runs");
        assert!(output.stdout.starts_with(b"http://"), "{output:?}");
    }
}

#[test]
#[ignore = "needs upstream etcd"]
fn etcdctl_lock_fails_if_waiter_key_is_deleted() {
    let fixture = EtcdctlFixture::new("contests-gone");
    let lock_holder = fixture.spawn(&fixture.upstream_etcdctl, "lock --ttl=600 l");
    lock_holder.next_stdout_line();
    let lock_waiter = fixture.spawn(&fixture.mainstay_etcdctl, "lock --ttl=600 l true");
    fixture.wait_for_key_count("l/", 2);

    fixture.run_ok("del l/ --prefix");
    assert_eq!(
        lock_waiter.wait_for_exit(),
        (Some(1), "Error: mutex: session is expired\n".to_owned())
    );
}

#[test]
#[ignore = "needs upstream etcd"]
fn etcdctl_lock_is_granted_in_queue_order() {
    let fixture = EtcdctlFixture::new("contests-lock");
    let mut queue = Vec::new();
    for (position, etcdctl) in [
        &fixture.mainstay_etcdctl,
        &fixture.upstream_etcdctl,
        &fixture.mainstay_etcdctl,
        &fixture.mainstay_etcdctl,
    ]
    .iter()
    .enumerate()
    {
        queue.push(fixture.spawn(etcdctl, "lock --ttl=600 l"));
        fixture.wait_for_key_count("l/", position + 1);
    }

    // A client that gives up its place in the queue removes its key.
    let canceled_waiter = queue.remove(2);
    canceled_waiter.signal(Signal::INT);
    assert_eq!(canceled_waiter.wait_for_exit(), (Some(1), "Error: context canceled\n".to_owned()));
    fixture.wait_for_key_count("l/", 3);

    for (lock_holder, remaining_keys) in queue.into_iter().zip([2, 1, 0]) {
        assert!(lock_holder.next_stdout_line().starts_with("l/"));
        assert_eq!(lock_holder.next_stdout_line(), "", "no value");
        lock_holder.signal(Signal::TERM);
        assert_eq!(lock_holder.wait_for_exit(), (Some(0), String::new()));
        fixture.wait_for_key_count("l/", remaining_keys);
    }

    // Mainstay's etcdctl revokes its lease on exit. Upstream's may leave its lease behind.
    let leases = fixture.run_ok("lease list");
    assert!(leases.starts_with("found 1 leases") || leases.starts_with("found 0"), "{leases}");
}

#[test]
#[ignore = "needs upstream etcd"]
fn etcdctl_lock_and_elect_exit_when_lease_is_revoked() {
    let fixture = EtcdctlFixture::new("contests-lost");

    // A command only notices the revocation at its next renewal, up to 20 s later, so start all
    // commands before waiting for any.
    let mut processes = Vec::new();
    for etcdctl in fixture.etcdctl_binaries() {
        for (line, expected_error) in [
            ("lock --ttl=60 l", "Error: session expired\n"),
            ("elect l v", "Error: elect: session expired\n"),
        ] {
            let process = fixture.spawn(etcdctl, line);
            let key = process.next_stdout_line();
            let lease_id = key.strip_prefix("l/").expect("the key has the prefix");
            fixture.run_ok(&format!("lease revoke {lease_id}"));
            processes.push((process, expected_error));
        }
    }

    for (process, expected_error) in processes {
        assert_eq!(process.wait_for_exit(), (Some(1), expected_error.to_owned()));
    }
}

#[test]
#[ignore = "needs upstream etcd"]
fn etcdctl_elect_listen_matches_upstream() {
    let fixture = EtcdctlFixture::new("contests-elect");
    let listeners = fixture.etcdctl_binaries().map(|etcdctl| fixture.spawn(etcdctl, "elect -l e"));

    for (etcdctl, value) in [
        (&fixture.mainstay_etcdctl, "first"),
        (&fixture.upstream_etcdctl, "second"),
        (&fixture.mainstay_etcdctl, "third"),
    ] {
        let leader = fixture.spawn(etcdctl, &format!("elect e {value}"));
        let key = leader.next_stdout_line();
        assert_eq!(leader.next_stdout_line(), value);
        for listener in &listeners {
            assert_eq!(
                (listener.next_stdout_line(), listener.next_stdout_line()),
                (key.clone(), value.to_owned())
            );
        }

        leader.signal(Signal::INT);
        assert_eq!(leader.wait_for_exit(), (Some(0), String::new()));
        fixture.wait_for_key_count("e/", 0);
    }

    for listener in listeners {
        listener.signal(Signal::TERM);
        assert_eq!(listener.wait_for_exit(), (Some(0), String::new()));
    }
}

/// Returns all keys and values, without revisions. (The first argument is an empty key.)
fn get_all_keys(fixture: &EtcdctlFixture) -> String {
    fixture.run_ok("get  --from-key")
}

#[test]
#[ignore = "needs upstream etcd"]
fn etcdctl_make_mirror_matches_upstream() {
    for flags in [
        "",
        " --prefix /a/",
        " --prefix /a/ --dest-prefix /c/",
        " --prefix /a/ --no-dest-prefix",
        " --dest-prefix /all",
    ] {
        let source = EtcdctlFixture::new("contests-source");
        let destinations = ["upstream", "mainstay"].map(EtcdctlFixture::new);
        for n in 0..5 {
            source.run_ok(&format!("put /a/{n} {n}"));
            source.run_ok(&format!("put /b/a/{n} {n}"));
        }

        let mirrors: Vec<InteractiveProcess> = source
            .etcdctl_binaries()
            .iter()
            .zip(&destinations)
            .map(|(etcdctl, destination)| {
                source.spawn(
                    etcdctl,
                    &format!("make-mirror{flags} {}", destination.member.endpoint()),
                )
            })
            .collect();
        for destination in &destinations {
            poll_until(|| get_all_keys(destination).contains("4\n4\n"));
        }

        source.run_ok("del /a/1");
        source.run_ok("del /a/2 /a/4 --range");
        source.run_ok("put /b/a/1 changed");
        source.run_ok("put /a/last last");
        for destination in &destinations {
            poll_until(|| get_all_keys(destination).contains("last\nlast\n"));
        }

        assert_eq!(get_all_keys(&destinations[0]), get_all_keys(&destinations[1]), "{flags}");
        drop(mirrors);
    }
}

#[test]
#[ignore = "needs upstream etcd"]
fn etcdctl_make_mirror_survives_destination_restart() {
    let source = EtcdctlFixture::new("contests-restarted");
    let mut destination = EtcdctlFixture::new("contests-destination");
    let mirror = source.spawn(
        &source.mainstay_etcdctl,
        &format!("make-mirror {} --max-txn-ops 2", destination.member.endpoint()),
    );
    source.run_ok("put a 1");
    poll_until(|| destination.run_ok("get a") == "a\n1\n");

    let spec = destination.member.spec().clone();
    destination.member.stop();
    source.run_ok("put a 2");
    destination.member = spec.run();
    poll_until(|| destination.run_ok("get a") == "a\n2\n");

    // Delete more keys in one revision than `--max-txn-ops` allows in a transaction.
    source.run_ok("put b 1");
    source.run_ok("put c 1");
    poll_until(|| destination.run_ok("get c") == "c\n1\n");
    source.run_ok("del  --from-key");
    poll_until(|| get_all_keys(&destination).is_empty());
    drop(mirror);
}

#[test]
#[ignore = "needs upstream etcd"]
fn etcdctl_check_perf_prints_verdict_and_deletes_its_keys() {
    let fixture = EtcdctlFixture::new("contests-check");
    let perf_check =
        fixture.spawn(&fixture.mainstay_etcdctl, "check perf --auto-compact --auto-defrag");
    poll_until(|| {
        fixture.run_ok("get /etcdctl-check-perf/ --prefix --limit 9 --keys-only").len() > 9
    });
    perf_check.signal(Signal::INT);

    let lines = perf_check.remaining_lines();
    let expected_prefixes =
        ["Compacting with", "Compacted with", "Defragmenting \"", "Defragmented \""];
    for prefix in expected_prefixes {
        assert!(lines.iter().any(|line| line.starts_with(prefix)), "{prefix}: {lines:?}");
    }

    // The verdict depends on the speed of the machine.
    let verdicts = ["PASS: Throughput is ", "FAIL: Throughput too low: "];
    assert!(
        lines.iter().any(|line| verdicts.iter().any(|verdict| line.starts_with(verdict))),
        "{lines:?}"
    );
    fixture.wait_for_key_count("/etcdctl-check-perf/", 0);
}

#[test]
#[ignore = "soak: each etcdctl writes 10,000 keys"]
fn soak_etcdctl_check_datascale_matches_upstream_and_deletes_its_keys() {
    let fixture = EtcdctlFixture::new("check-datascale");

    // Compare only the first and last lines, because upstream prints a progress bar between them.
    let [upstream_lines, mainstay_lines] = fixture.etcdctl_binaries().map(|etcdctl| {
        let output = fixture.run(etcdctl, "check datascale");
        assert_eq!(output.code, Some(0), "{output:?}");

        let first_line = output.stdout.lines().next().expect("a line").to_owned();
        let (_, verdict) = output.stdout.rsplit_once("PASS: ").expect("a verdict");
        let masked_verdict: String =
            verdict.chars().filter(|c| !c.is_ascii_digit() && *c != '-').collect();
        (first_line, masked_verdict)
    });

    assert_eq!(mainstay_lines, upstream_lines);
    fixture.wait_for_key_count("/etcdctl-check-datascale/", 0);
}

#[test]
fn etcdctl_completion_lists_commands_and_flags_for_every_shell() {
    for shell in ["bash", "zsh", "fish", "powershell"] {
        let output = Command::new(mainstay_binary("etcdctl")).args(["completion", shell]).output();
        let script =
            String::from_utf8(output.expect("the command runs").stdout).expect("valid UTF-8");
        for word in ["make-mirror", "timetolive", "dest-prefix", "endpoints"] {
            assert!(script.contains(word), "the {shell} script lacks {word}");
        }
    }
}
