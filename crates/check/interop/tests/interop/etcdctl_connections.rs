//! Connection problems of our etcdctl: expired tokens, wrong endpoints, proxies, closed pipes, and
//! arguments that are not UTF-8.

use std::ffi::OsStr;
use std::io::{BufRead as _, BufReader, Read as _, Write as _};
use std::net::{TcpListener, TcpStream};
use std::os::unix::ffi::OsStrExt as _;
use std::process::{Command, Output, Stdio};
use std::time::{Duration, Instant};

use mainstay_interop::{Directory, InteractiveProcess, Kind, Member, Start, our_program};
use mainstay_testing::{TIMEOUT, until, until_some};

use crate::patient;

fn member(name: &str, flags: &[String]) -> (Directory, Member) {
    let directory = Directory::new(name);
    let mut start = Start::new(Kind::Ours, &directory.path().join("m.etcd"));
    start.flags.extend_from_slice(flags);
    let member = start.run().expect("ours is never missing");
    (directory, member)
}

fn etcdctl(endpoint: &str) -> Command {
    let mut command = patient::etcdctl(our_program("etcdctl"));
    command.args(["--endpoints", endpoint]).stdin(Stdio::null());
    command
}

/// Returns the output of a command that must succeed.
#[track_caller]
fn run_ok(command: &mut Command) -> Vec<u8> {
    let Output { status, stdout, stderr } = command.output().expect("it runs");
    assert!(status.success(), "{command:?}: {}", String::from_utf8_lossy(&stderr));
    stdout
}

/// A lock lasts longer than its token, because the client logs in again, as in etcd.
#[test]
fn a_lock_outlives_its_token() {
    let keys = Directory::new("etcdctl-token-keys");
    let key = keys.path().join("key");
    std::fs::write(&key, "a secret of forty bytes or so, no newline").expect("written");
    let (_directory, member) = member(
        "etcdctl-token",
        &[
            format!("--auth-token=jwt,sign-method=HS256,priv-key={},ttl=1s", key.display()),
            "--bcrypt-cost=4".to_owned(),
        ],
    );
    let ctl = || etcdctl(&member.endpoint());
    run_ok(ctl().args(["user", "add", "root:canary-of-root"]));
    run_ok(ctl().args(["user", "grant-role", "root", "root"]));
    run_ok(ctl().args(["auth", "enable"]));
    let root = || {
        let mut command = ctl();
        command.arg("--user=root:canary-of-root");
        command
    };
    // The job ends with its etcdctl, which the test kills.
    let job = ["--", "sh", "-c", "while kill -0 $PPID; do sleep 1; done"];
    let holder = InteractiveProcess::start(root().args(["lock", "--ttl=9", "job"]).args(job));
    let waits = InteractiveProcess::start(root().args(["lock", "--ttl=9", "job"]));
    let keys = || run_ok(root().args(["get", "job/", "--prefix", "--keys-only"]));
    let entries = || keys().split(|byte| *byte == b'\n').filter(|key| !key.is_empty()).count();
    until("both are in line", || entries() == 2);
    let line = keys();
    // Tokens last one second and leases nine, and each lease is renewed every three seconds.
    let renewed = || {
        let metrics = member.http_get("/metrics").expect("metrics");
        let line =
            metrics.lines().find(|line| line.starts_with("etcd_debugging_lease_renewed_total"));
        line.and_then(|line| line.rsplit(' ').next()?.parse::<f64>().ok()).expect("a counter")
    };
    let before = renewed();
    until("both leases were renewed for longer than they last", || renewed() >= before + 8.0);
    assert_eq!(keys(), line, "both keep their places");
    drop((holder, waits));
}

#[test]
fn the_reason_is_told_on_standard_error() {
    let closed = "127.0.0.1:1";
    let http = TcpListener::bind("127.0.0.1:0").expect("a port");
    let answers = http.local_addr().expect("bound").to_string();
    // Sends the reply of a TLS server to a client without TLS.
    std::thread::spawn(move || {
        let mut open = Vec::new();
        while let Ok((mut socket, _)) = http.accept() {
            let _ = socket.read_exact(&mut [0; 24]);
            let _ = socket.write_all(&[0x15, 3, 1, 0, 2, 2, 22]);
            open.push(socket);
        }
    });
    for (endpoint, reason) in
        [(closed.to_owned(), "connection refused"), (answers, "needs https://")]
    {
        // On a busy machine the second may pass before the first attempt has failed.
        let told = until_some(reason, || {
            let told = etcdctl(&endpoint).args(["--command-timeout=1s", "get", "k"]).output();
            let told = told.expect("it runs");
            String::from_utf8_lossy(&told.stderr).contains(reason).then_some(told)
        });
        let errors = String::from_utf8_lossy(&told.stderr);
        assert!(errors.contains(&endpoint), "{errors}");
        assert!(errors.ends_with("Error: context deadline exceeded\n"), "{errors}");
        assert_eq!((told.status.code(), told.stdout.len()), (Some(1), 0));
    }
}

/// Runs `etcdctl watch k | head -1`.
#[test]
fn a_watch_ends_with_its_reader() {
    let (_directory, member) = member("etcdctl-reader", &[]);
    let ctl = || etcdctl(&member.endpoint());
    let mut watch = ctl();
    let watch = watch.args(["watch", "k", "--rev=1"]).stdout(Stdio::piped());
    let mut watch = watch.spawn().expect("it runs");
    run_ok(ctl().args(["put", "k", "1"]));
    let mut reader = BufReader::new(watch.stdout.take().expect("piped"));
    reader.read_line(&mut String::new()).expect("an event");
    drop(reader);
    run_ok(ctl().args(["put", "k", "2"]));
    let begun = Instant::now();
    let status = loop {
        if let Some(status) = watch.try_wait().expect("our own child") {
            break status;
        }
        assert!(begun.elapsed() < TIMEOUT, "the watch goes on");
        std::thread::sleep(Duration::from_millis(5));
    };
    assert_eq!(status.code(), Some(141), "as after SIGPIPE");
}

#[test]
fn keys_are_bytes() {
    let (_directory, member) = member("etcdctl-bytes", &[]);
    let ctl = || {
        let mut command = etcdctl(&member.endpoint());
        // Variable of another program.
        command.env("X", OsStr::from_bytes(b"\xff"));
        command
    };
    let [key, value] = [b"k\xe9", b"v\xff"].map(|bytes| OsStr::from_bytes(bytes));
    run_ok(ctl().arg("put").args([key, value]));
    assert_eq!(run_ok(ctl().arg("get").arg(key)), b"k\xe9\nv\xff\n");
    let told = ctl().args(["user", "add", "--no-password"]).arg(key).output().expect("it runs");
    let errors = String::from_utf8_lossy(&told.stderr).into_owned();
    assert_eq!((told.status.code(), errors.contains("UTF-8")), (Some(128), true), "{errors}");
}

/// Starts a proxy that forwards every request to one address. Returns its own address, and the
/// first line of each request.
fn proxy(to: String) -> (String, std::sync::mpsc::Receiver<String>) {
    let listener = TcpListener::bind("127.0.0.1:0").expect("a port");
    let address = listener.local_addr().expect("bound").to_string();
    let (asked, requests) = std::sync::mpsc::channel();
    std::thread::spawn(move || {
        while let Ok((mut client, _)) = listener.accept() {
            let mut head = Vec::new();
            while !head.ends_with(b"\r\n\r\n") {
                let mut byte = [0];
                if client.read_exact(&mut byte).is_err() {
                    break;
                }
                head.extend(byte);
            }
            let head = String::from_utf8_lossy(&head).into_owned();
            let _ = asked.send(head.lines().next().unwrap_or_default().to_owned());
            let mut server = TcpStream::connect(&to).expect("the member listens");
            client.write_all(b"HTTP/1.1 200 OK\r\n\r\n").expect("the client waits");
            let mut halves =
                (client.try_clone().expect("a socket"), server.try_clone().expect("one"));
            std::thread::spawn(move || std::io::copy(&mut halves.0, &mut halves.1));
            std::thread::spawn(move || std::io::copy(&mut server, &mut client));
        }
    });
    (address, requests)
}

#[test]
fn a_cluster_is_reached_through_a_proxy() {
    let (_directory, member) = member("etcdctl-proxy", &[]);
    let (address, requests) = proxy(member.endpoint());
    let ctl = |endpoint: &str, direct: &str| {
        let mut command = etcdctl(endpoint);
        command.env("HTTPS_PROXY", format!("http://{address}")).env("NO_PROXY", direct);
        command
    };
    run_ok(ctl("http://etcd.example.invalid:2379", "").args(["put", "k", "v"]));
    assert_eq!(requests.recv().expect("asked"), "CONNECT etcd.example.invalid:2379 HTTP/1.1");
    // Loopback addresses and the hosts in NO_PROXY are connected directly.
    run_ok(ctl(&member.endpoint(), "").args(["get", "k"]));
    let mut excluded = ctl("http://etcd.example.invalid:2379", "example.invalid");
    let told = excluded.args(["--command-timeout=300ms", "get", "k"]).output().expect("it runs");
    assert!(!told.status.success());
    assert!(requests.try_recv().is_err(), "the proxy is not asked");
}

/// Starts a member with authentication, and the user `root` with the password `canary-of-root`.
fn member_with_root(name: &str, flag: &str) -> (Directory, Member) {
    let (directory, member) = member(name, &["--bcrypt-cost=4", flag].map(str::to_owned));
    for line in ["user add root:canary-of-root", "user grant-role root root", "auth enable"] {
        run_ok(etcdctl(&member.endpoint()).args(line.split(' ')));
    }
    (directory, member)
}

#[test]
fn commands_for_single_endpoints_name_a_wrong_password_or_file() {
    let (_directory, member) = member_with_root("etcdctl-reasons", "--auth-token=simple");
    for line in ["endpoint health", "endpoint status", "endpoint hashkv", "defrag", "move-leader 1"]
    {
        // A user of its own keeps each command below the limit of wrong logins.
        let login = format!("--user={line}:wrong");
        for (flag, reason) in
            [(login.as_str(), "authentication failed"), ("--cacert=missing.crt", "missing.crt")]
        {
            let output = etcdctl(&member.endpoint()).arg(flag).args(line.split(' ')).output();
            let output = output.expect("etcdctl runs");
            let errors = String::from_utf8_lossy(&output.stderr);
            assert!(!output.status.success() && errors.contains(reason), "{line}: {errors}");
        }
    }
}

#[test]
fn an_endpoint_needs_no_host_and_timeouts_may_be_zero() {
    let (_directory, member) = member("etcdctl-short", &[]);
    let endpoint = format!(":{}", member.start().ports.0);
    run_ok(etcdctl(&endpoint).args(["--dial-timeout=0", "--keepalive-timeout=0", "get", "k"]));
}

#[test]
fn an_interactive_watch_logs_in_again_for_a_later_line() {
    let keys = Directory::new("etcdctl-later-keys");
    let key = keys.path().join("key");
    std::fs::write(&key, "a secret of forty bytes or so, no newline").expect("written");
    let jwt = format!("--auth-token=jwt,sign-method=HS256,priv-key={},ttl=2s", key.display());
    let (_directory, member) = member_with_root("etcdctl-later", &jwt);
    let root = |line: &str| {
        let mut command = etcdctl(&member.endpoint());
        command.arg("--user=root:canary-of-root").args(line.split(' '));
        command
    };
    let (input, mut lines) = std::io::pipe().expect("a pipe");
    let watch = InteractiveProcess::start(root("watch -i").stdin(input));
    let mut watch_key = |key: &str| {
        run_ok(&mut root(&format!("put {key} v")));
        writeln!(lines, "watch {key} --rev=1").expect("etcdctl reads");
        assert_eq!([watch.line(), watch.line(), watch.line()], ["PUT", key, "v"]);
    };
    watch_key("a");
    run_ok(&mut root("lease grant 3"));
    until("a lease has outlived the token", || {
        run_ok(&mut root("lease list")).starts_with(b"found 0")
    });
    watch_key("b");
}

#[test]
fn every_one_of_repeated_endpoints_counts() {
    let (_directory, member) = member("etcdctl-repeated", &[]);
    run_ok(etcdctl(&member.endpoint()).args(["--endpoints=127.0.0.1:1", "get", "k"]));
}
