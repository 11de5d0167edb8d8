//! The work of Go's runtime and its package `net` for connections and for etcdctl
//! (docs/design/go-runtime.md).

use std::io::{Read as _, Write as _};
use std::net::{Shutdown, TcpListener, TcpStream};
use std::os::fd::OwnedFd;
use std::os::unix::net::UnixStream;
use std::process::{Command, Stdio};

use mainstay_interop::{
    Directory, InteractiveProcess, Kind, Start, free_ports, namespace, our_program, tool,
};
use tokio::net::TcpSocket;

use crate::disk_slow::event_loop;
use crate::patient;

/// Runs a command that must succeed, and returns its output.
fn output(command: &mut Command) -> String {
    let told = command.output().expect("it runs");
    assert!(told.status.success(), "{command:?}: {}", String::from_utf8_lossy(&told.stderr));
    String::from_utf8_lossy(&told.stdout).into_owned()
}

/// Starts a server, and waits for a line of its log.
fn start_until(command: &mut Command, line: &str) -> InteractiveProcess {
    let server = InteractiveProcess::start(command);
    while !server.error().contains(line) {}
    server
}

/// Starts a member and lets a second one join. Both listen on `address` with `ports` for clients
/// and peers, and know each other as `etcd.test`. `program` makes the command of a program.
fn two_members(
    directory: &Directory,
    (address, ports): (&str, [(u16, u16); 2]),
    program: impl Fn(&str) -> Command,
) -> [InteractiveProcess; 2] {
    let peer_url = |n: usize| format!("http://etcd.test:{}", ports[n].1);
    let start = |n: usize, flags: &[&str]| {
        let mut command = program("etcd");
        command
            .arg(format!("--name=m{n}"))
            .arg("--data-dir")
            .arg(directory.path().join(n.to_string()));
        command.arg(format!("--listen-client-urls=http://{address}:{}", ports[n].0));
        command.arg(format!("--advertise-client-urls=http://etcd.test:{}", ports[n].0));
        command.arg(format!("--listen-peer-urls=http://{address}:{}", ports[n].1));
        command.arg(format!("--initial-advertise-peer-urls={}", peer_url(n)));
        start_until(command.args(flags), "ready to serve client requests")
    };
    let first = start(0, &[&format!("--initial-cluster=m0={}", peer_url(0))]);
    let mut add = program("etcdctl");
    add.args(patient::flags()).arg(format!("--endpoints=etcd.test:{}", ports[0].0));
    output(add.args(["member", "add", "m1", "--peer-urls", &peer_url(1)]));
    let both = format!("--initial-cluster=m0={},m1={}", peer_url(0), peer_url(1));
    [first, start(1, &[&both, "--initial-cluster-state=existing"])]
}

#[test]
fn every_program_goes_on_when_the_first_address_of_a_name_is_silent() {
    if namespace(&["-rm"]).is_none() {
        return;
    }
    let directory = Directory::new("silent-address");
    let hosts = directory.path().join("hosts");
    std::fs::write(&hosts, "127.0.0.2 etcd.test\n127.0.0.3 etcd.test\n").expect("written");
    let program = |name: &str| {
        let script = format!("mount --bind {} /etc/hosts && exec \"$0\" \"$@\"", hosts.display());
        let mut command = Command::new("unshare");
        // The variable stands for an image without `/etc/host.conf`.
        command
            .args(["-rm", "sh", "-c", &script])
            .arg(our_program(name))
            .env("RESOLV_MULTI", "off");
        command
    };
    let ports = [free_ports(), free_ports()];
    let runtime = event_loop();
    let _context = runtime.enter();
    // The kernel drops the packets for a listener whose queue is full.
    let _silent = [ports[0].0, ports[0].1, ports[1].1].map(|port| {
        let socket = TcpSocket::new_v4().expect("a socket");
        let address = ([127, 0, 0, 2], port).into();
        socket.bind(address).expect("a free port");
        (socket.listen(0).expect("it listens"), TcpStream::connect(address).expect("room for one"))
    });
    let _members = two_members(&directory, ("127.0.0.3", ports), program);
    for (name, ready) in [("gateway", "ready to proxy"), ("grpc-proxy", "started gRPC proxy")] {
        let address = format!("127.0.0.1:{}", free_ports().0);
        let mut command = program("etcd");
        command.args([name, "start", "--listen-addr", &address]);
        let _server =
            start_until(command.arg(format!("--endpoints=etcd.test:{}", ports[0].0)), ready);
        let mut put = patient::etcdctl(our_program("etcdctl"));
        output(put.args(["--endpoints", &address, "put", "k", name]));
    }
}

/// Serves a connection as an HTTP proxy that alone knows the host `etcd.test`.
fn forward(mut client: TcpStream) -> Option<()> {
    let mut head = String::new();
    let mut byte = [0];
    while !head.ends_with("\r\n\r\n") {
        client.read_exact(&mut byte).ok()?;
        head.push(byte[0].into());
    }
    head.to_lowercase().find("proxy-authorization: basic bwu6ea==")?;
    let target = head.split(' ').nth(1)?.trim_start_matches("http://");
    let port: u16 = target.strip_prefix("etcd.test:")?.split('/').next()?.parse().ok()?;
    let mut server = TcpStream::connect(("127.0.0.1", port)).ok()?;
    if head.starts_with("CONNECT ") {
        client.write_all(b"HTTP/1.1 200 OK\r\n\r\n").ok()?;
    } else {
        server.write_all(head.as_bytes()).ok()?;
    }
    let copy = |mut from: TcpStream, mut to: TcpStream| {
        let _ = std::io::copy(&mut from, &mut to);
        to.shutdown(Shutdown::Both).ok()
    };
    let to_client = client.try_clone().ok()?;
    let from_server = server.try_clone().ok()?;
    std::thread::spawn(move || copy(from_server, to_client));
    copy(client, server)
}

#[test]
fn members_reach_each_other_through_the_proxy_of_the_environment() {
    let listener = TcpListener::bind("127.0.0.1:0").expect("a port");
    let proxy = format!("http://me:x@{}", listener.local_addr().expect("bound"));
    std::thread::spawn(move || {
        for client in listener.incoming().flatten() {
            std::thread::spawn(move || forward(client));
        }
    });
    let program = |name: &str| {
        let mut command = Command::new(our_program(name));
        command.env_clear().env(if name == "etcd" { "HTTP_PROXY" } else { "HTTPS_PROXY" }, &proxy);
        command
    };
    two_members(
        &Directory::new("peer-proxy"),
        ("127.0.0.1", [free_ports(), free_ports()]),
        program,
    );
}

#[test]
fn etcdctl_reads_its_files_once_for_all_connections() {
    let Some(bash) = tool("bash") else { return };
    let directory = Directory::new("read-once");
    let made = rcgen::generate_simple_self_signed(["127.0.0.1".to_owned()]).expect("a certificate");
    std::fs::write(directory.path().join("crt"), made.cert.pem()).expect("written");
    std::fs::write(directory.path().join("key"), made.signing_key.serialize_pem())
        .expect("written");
    let start = Start::new(Kind::Ours, &directory.path().join("m.etcd"));
    let url = format!("https://127.0.0.1:{}", start.ports.0);
    let mut member = start.command().expect("ours is there");
    member.args(["--listen-client-urls", &url, "--cert-file=crt", "--key-file=key"]);
    let _member =
        start_until(member.current_dir(directory.path()), "ready to serve client requests");
    let script = r#"exec "$0" "$@" --cacert <(cat crt) --cert <(cat crt) --key <(cat key) put k v"#;
    let mut put = Command::new(bash);
    put.args(["-c", script]).arg(our_program("etcdctl")).args(patient::flags());
    output(put.arg(format!("--endpoints=https://127.0.0.1:1,{url}")).current_dir(directory.path()));

    let ca_file = directory.path().join("crt");
    let options = mainstay_client::Options { ca_file: Some(ca_file.clone()), ..patient::options() };
    event_loop().block_on(async {
        mainstay_client::probe(&url, &options).await.expect("it is trusted");
        std::fs::remove_file(ca_file).expect("it is there");
        mainstay_client::probe(&url, &options).await.expect("it is still trusted");
    });
}

#[test]
fn etcdctl_raises_its_limit_of_open_files_but_not_that_of_a_command() {
    let directory = Directory::new("child-limit");
    let member = Start::new(Kind::Ours, &directory.path().join("m.etcd")).run().expect("ours");
    let mut lock = Command::new("sh");
    lock.args(["-c", "ulimit -Sn 100 && ulimit -Hn 500 && exec \"$0\" \"$@\""]);
    lock.arg(our_program("etcdctl"))
        .args(patient::flags())
        .args(["--endpoints", &member.endpoint()]);
    // The signal would end a program that does not ignore it.
    // etcdctl has its own limit again a moment after the command has started.
    let script = "kill -USR1 $PPID; ulimit -Sn; has() { grep -q \"files  *$1 \" /proc/$PPID/limits; }; \
                  while has 100; do sleep 0.01; done; has 499";
    let lock = InteractiveProcess::start(lock.args(["lock", "l", "--", "sh", "-c", script]));
    assert_eq!(lock.line(), "100");
    assert_eq!(lock.end(), (Some(0), String::new()));
}

#[test]
fn etcdctl_waits_for_standard_streams_that_do_not_block() {
    let directory = Directory::new("non-blocking");
    let member = Start::new(Kind::Ours, &directory.path().join("m.etcd")).run().expect("ours");
    let run = |args: &[&str]| {
        let (ours, theirs) = UnixStream::pair().expect("two sockets");
        theirs.set_nonblocking(true).expect("a socket");
        let stream = || Stdio::from(OwnedFd::from(theirs.try_clone().expect("a descriptor")));
        let mut command = patient::etcdctl(our_program("etcdctl"));
        command.args(["--endpoints", &member.endpoint()]).args(args);
        (command.stdin(stream()).stdout(stream()).spawn().expect("it runs"), ours)
    };
    // The value is larger than the buffer of a socket.
    let value = "v".repeat(1 << 20);
    let (mut put, mut input) = run(&["put", "k"]);
    input.write_all(value.as_bytes()).expect("it reads everything");
    input.shutdown(Shutdown::Write).expect("a socket");
    assert!(put.wait().expect("our own child").success());
    let (mut get, mut printed) = run(&["get", "k", "--print-value-only"]);
    assert_eq!(printed.read_to_end(&mut Vec::new()).expect("output"), value.len() + 1);
    assert!(get.wait().expect("our own child").success());
}
