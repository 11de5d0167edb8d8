//! `lock`, `elect`, `make-mirror`, `check` and `completion` of our etcdctl and of Debian's etcdctl
//! 3.5.16, against one member of Mainstay.

use std::path::PathBuf;
use std::process::{Command, Output, Stdio};
use std::time::Instant;

use mainstay_interop::signal::Signal;
use mainstay_interop::{
    Directory, InteractiveProcess, Kind, Member, RealProgram, Start, our_program, real_program,
};
use mainstay_testing::TIMEOUT;

use crate::patient;

/// A member, and both etcdctls.
struct Fixture {
    member: Member,
    theirs: PathBuf,
    ours: PathBuf,
    #[expect(dead_code, reason = "the member's files are gone with it")]
    directory: Directory,
}

impl Fixture {
    /// Starts a member. `None` when Debian's etcdctl is missing.
    fn new(name: &str) -> Option<Fixture> {
        let theirs = real_program(RealProgram::Etcdctl)?;
        let directory = Directory::new(name);
        let start = Start::new(Kind::Ours, &directory.path().join("m.etcd"));
        let member = start.run().expect("ours is never missing");
        Some(Fixture { member, theirs, ours: our_program("etcdctl"), directory })
    }

    fn both(&self) -> [&PathBuf; 2] {
        [&self.theirs, &self.ours]
    }

    fn command(&self, ctl: &PathBuf, line: &str) -> Command {
        let mut command = patient::etcdctl(ctl);
        command.args(["--endpoints", &self.member.endpoint()]).args(line.split(' '));
        command.stdin(Stdio::null());
        command
    }

    /// Returns exit code, standard output and standard error, without log lines of the client.
    fn run(&self, ctl: &PathBuf, line: &str) -> (Option<i32>, String, String) {
        let Output { status, stdout, stderr } = self.command(ctl, line).output().expect("it runs");
        let errors = String::from_utf8_lossy(&stderr).into_owned();
        let errors = errors.lines().filter(|line| !line.starts_with('{'));
        let errors = errors.map(|line| format!("{line}\n")).collect();
        (status.code(), String::from_utf8_lossy(&stdout).into_owned(), errors)
    }

    /// Returns the output of our etcdctl, which must succeed.
    fn run_ok(&self, line: &str) -> String {
        let (code, out, errors) = self.run(&self.ours, line);
        assert_eq!(code, Some(0), "{line}: {errors}");
        out
    }

    fn begin(&self, ctl: &PathBuf, line: &str) -> InteractiveProcess {
        InteractiveProcess::start(&mut self.command(ctl, line))
    }

    /// Waits until this many keys have the prefix.
    fn until_keys(&self, prefix: &str, count: usize) {
        wait(|| {
            self.run_ok(&format!("get {prefix} --prefix --keys-only")).lines().count() == 2 * count
        });
    }
}

/// Waits until `holds` returns true.
#[track_caller]
fn wait(mut holds: impl FnMut() -> bool) {
    let deadline = Instant::now() + TIMEOUT;
    while !holds() {
        assert!(Instant::now() < deadline, "what was waited for has not come");
    }
}

#[test]
fn commands_that_end_by_themselves_have_equal_output() {
    let Some(place) = Fixture::new("contests-same") else { return };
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
        assert_eq!(place.run(&place.ours, line), place.run(&place.theirs, line), "{line}");
    }
    place.run_ok("put /etcdctl-check-perf/x 1");
    let (code, _, errors) = place.run(&place.ours, "check perf");
    assert_eq!((code, errors.contains("has keys. Delete with")), (Some(3), true), "{errors}");
}

#[test]
fn a_command_knows_its_lock() {
    let Some(place) = Fixture::new("contests-command") else { return };
    for ctl in place.both() {
        let (code, out, _) =
            place.run(ctl, "lock --ttl=600 a printenv ETCD_LOCK_KEY ETCD_LOCK_REV");
        assert_eq!(code, Some(0));
        let (key, revision) = out.trim_end().split_once('\n').expect("two lines");
        assert!(key.strip_prefix("a/").is_some_and(|id| i64::from_str_radix(id, 16).is_ok()));
        let revision: u64 = revision.parse().expect("a number");
        // The only change since then is the release of the lock.
        let now = place.run_ok("get a --prefix -w json");
        assert!(now.contains(&format!("\"revision\":{},", revision + 1)), "{revision}: {now}");
        assert!(!now.contains("kvs"), "{now}");
    }
}

#[test]
fn the_variable_for_cluster_selects_the_urls_of_the_member_list() {
    let Some(place) = Fixture::new("cluster-variable") else { return };
    for ctl in place.both() {
        let mut command = patient::etcdctl(ctl);
        let address = place.member.endpoint().replace("http://", "");
        command
            .args(["endpoint", "status", "--endpoints", &address])
            .env("ETCDCTL_CLUSTER", "true");
        let told = command.output().expect("it runs");
        assert!(told.stdout.starts_with(b"http://"), "{told:?}");
    }
}

#[test]
fn a_contender_whose_key_is_gone_does_not_get_the_lock() {
    let Some(place) = Fixture::new("contests-gone") else { return };
    let holder = place.begin(&place.theirs, "lock --ttl=600 l");
    holder.line();
    let waiter = place.begin(&place.ours, "lock --ttl=600 l true");
    place.until_keys("l/", 2);
    place.run_ok("del l/ --prefix");
    assert_eq!(waiter.end(), (Some(1), "Error: mutex: session is expired\n".to_owned()));
}

#[test]
fn a_lock_passes_from_one_to_the_next() {
    let Some(place) = Fixture::new("contests-lock") else { return };
    let mut line = Vec::new();
    for (ahead, ctl) in [&place.ours, &place.theirs, &place.ours, &place.ours].iter().enumerate() {
        line.push(place.begin(ctl, "lock --ttl=600 l"));
        place.until_keys("l/", ahead + 1);
    }
    // A client that gives up its place in the queue removes its key.
    let gives_up = line.remove(2);
    gives_up.signal(Signal::INT);
    assert_eq!(gives_up.end(), (Some(1), "Error: context canceled\n".to_owned()));
    place.until_keys("l/", 3);
    for (running, left) in line.into_iter().zip([2, 1, 0]) {
        assert!(running.line().starts_with("l/"));
        assert_eq!(running.line(), "", "no value");
        running.signal(Signal::TERM);
        assert_eq!(running.end(), (Some(0), String::new()));
        place.until_keys("l/", left);
    }
    // Our etcdctl leaves no lease behind. Debian's leaves one.
    let leases = place.run_ok("lease list");
    assert!(leases.starts_with("found 1 leases") || leases.starts_with("found 0"), "{leases}");
}

#[test]
fn commands_end_when_their_lease_is_lost() {
    let Some(place) = Fixture::new("contests-lost") else { return };
    // A command notices the loss at its next renewal, after up to 20 s. So all wait together.
    let mut ending = Vec::new();
    for ctl in place.both() {
        for (line, says) in [
            ("lock --ttl=60 l", "Error: session expired\n"),
            ("elect l v", "Error: elect: session expired\n"),
        ] {
            let running = place.begin(ctl, line);
            let key = running.line();
            let lease = key.strip_prefix("l/").expect("a lease's key");
            place.run_ok(&format!("lease revoke {lease}"));
            ending.push((running, says));
        }
    }
    for (running, says) in ending {
        assert_eq!(running.end(), (Some(1), says.to_owned()));
    }
}

#[test]
fn observers_of_an_election_have_equal_output() {
    let Some(place) = Fixture::new("contests-elect") else { return };
    let listeners = place.both().map(|ctl| place.begin(ctl, "elect -l e"));
    for (ctl, value) in [(&place.ours, "first"), (&place.theirs, "second"), (&place.ours, "third")]
    {
        let leader = place.begin(ctl, &format!("elect e {value}"));
        let key = leader.line();
        assert_eq!(leader.line(), value);
        for listener in &listeners {
            assert_eq!((listener.line(), listener.line()), (key.clone(), value.to_owned()));
        }
        leader.signal(Signal::INT);
        assert_eq!(leader.end(), (Some(0), String::new()));
        place.until_keys("e/", 0);
    }
    for listener in listeners {
        listener.signal(Signal::TERM);
        assert_eq!(listener.end(), (Some(0), String::new()));
    }
}

/// Returns all keys and values, without revisions. (The first argument is an empty key.)
fn all(place: &Fixture) -> String {
    place.run_ok("get  --from-key")
}

#[test]
fn mirrors_are_the_same() {
    for flags in [
        "",
        " --prefix /a/",
        " --prefix /a/ --dest-prefix /c/",
        " --prefix /a/ --no-dest-prefix",
        " --dest-prefix /all",
    ] {
        let Some(source) = Fixture::new("contests-source") else { return };
        let to = ["theirs", "ours"].map(|name| Fixture::new(name).expect("it was there"));
        for n in 0..5 {
            source.run_ok(&format!("put /a/{n} {n}"));
            source.run_ok(&format!("put /b/a/{n} {n}"));
        }
        let mirrors: Vec<InteractiveProcess> = source
            .both()
            .iter()
            .zip(&to)
            .map(|(ctl, to)| {
                source.begin(ctl, &format!("make-mirror{flags} {}", to.member.endpoint()))
            })
            .collect();
        for to in &to {
            wait(|| all(to).contains("4\n4\n"));
        }
        source.run_ok("del /a/1");
        source.run_ok("del /a/2 /a/4 --range");
        source.run_ok("put /b/a/1 changed");
        source.run_ok("put /a/last last");
        for to in &to {
            wait(|| all(to).contains("last\nlast\n"));
        }
        assert_eq!(all(&to[0]), all(&to[1]), "{flags}");
        drop(mirrors);
    }
}

#[test]
fn a_mirror_outlives_its_members() {
    let Some(source) = Fixture::new("contests-restarted") else { return };
    let Some(mut to) = Fixture::new("contests-destination") else { return };
    let mirror = source
        .begin(&source.ours, &format!("make-mirror {} --max-txn-ops 2", to.member.endpoint()));
    source.run_ok("put a 1");
    wait(|| to.run_ok("get a") == "a\n1\n");
    let start = to.member.start().clone();
    to.member.stop();
    source.run_ok("put a 2");
    to.member = start.run().expect("ours is never missing");
    wait(|| to.run_ok("get a") == "a\n2\n");
    // More deletions than one transaction may have.
    source.run_ok("put b 1");
    source.run_ok("put c 1");
    wait(|| to.run_ok("get c") == "c\n1\n");
    source.run_ok("del  --from-key");
    wait(|| all(&to).is_empty());
    drop(mirror);
}

#[test]
fn a_load_is_judged_and_leaves_nothing() {
    let Some(place) = Fixture::new("contests-check") else { return };
    let perf = place.begin(&place.ours, "check perf --auto-compact --auto-defrag");
    wait(|| place.run_ok("get /etcdctl-check-perf/ --prefix --limit 9 --keys-only").len() > 9);
    perf.signal(Signal::INT);
    let told = perf.remaining_lines();
    let starts = ["Compacting with", "Compacted with", "Defragmenting \"", "Defragmented \""];
    for start in starts {
        assert!(told.iter().any(|line| line.starts_with(start)), "{start}: {told:?}");
    }
    // The verdict depends on the speed of the machine.
    let verdicts = ["PASS: Throughput is ", "FAIL: Throughput too low: "];
    assert!(told.iter().any(|line| verdicts.iter().any(|v| line.starts_with(v))), "{told:?}");
    place.until_keys("/etcdctl-check-perf/", 0);
}

#[test]
#[ignore = "soak: each etcdctl writes 10,000 keys"]
fn check_datascale_prints_the_same_and_leaves_nothing() {
    let Some(place) = Fixture::new("check-datascale") else { return };
    // Compare the first and the last line, because Debian's etcdctl prints a progress bar between
    // them.
    let [theirs, ours] = place.both().map(|ctl| {
        let (code, out, errors) = place.run(ctl, "check datascale");
        assert_eq!(code, Some(0), "{out}{errors}");
        let first = out.lines().next().expect("a line").to_owned();
        let (_, last) = out.rsplit_once("PASS: ").expect("a verdict");
        let plain = last.chars().filter(|c| !c.is_ascii_digit() && *c != '-').collect::<String>();
        (first, plain)
    });
    assert_eq!(ours, theirs);
    place.until_keys("/etcdctl-check-datascale/", 0);
}

#[test]
fn shells_learn_the_commands() {
    for shell in ["bash", "zsh", "fish", "powershell"] {
        let told = Command::new(our_program("etcdctl")).args(["completion", shell]).output();
        let script = String::from_utf8(told.expect("it runs").stdout).expect("text");
        for word in ["make-mirror", "timetolive", "dest-prefix", "endpoints"] {
            assert!(script.contains(word), "{shell} does not know {word}");
        }
    }
}
