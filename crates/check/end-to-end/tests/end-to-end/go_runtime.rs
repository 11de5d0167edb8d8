//! Tests behavior that upstream gets from Go's runtime and `net` package, and that Mainstay has to
//! implement itself (docs/design/mixed-clusters.md).

use std::io::{Read as _, Write as _};
use std::net::{Shutdown, TcpListener, TcpStream};
use std::os::fd::OwnedFd;
use std::os::unix::net::UnixStream;
use std::process::{Command, Stdio};

use mainstay_end_to_end::{
    EtcdKind, InteractiveProcess, LaunchSpec, TestDirectory, free_ports, mainstay_binary,
    unshare_command,
};
use mainstay_testing::{EtcdProcess, MemberFlags, MemberPorts};
use tokio::net::TcpSocket;

use crate::disk_slow::current_thread_runtime;
use crate::long_timeouts;

/// Runs a command that must succeed, and returns its output.
fn run_ok(command: &mut Command) -> String {
    let output = command.output().expect("the command runs");
    assert!(output.status.success(), "{command:?}: {}", String::from_utf8_lossy(&output.stderr));
    String::from_utf8_lossy(&output.stdout).into_owned()
}

/// Starts a server, and waits until it logs `message`.
fn start_and_wait_for_log(command: Command, message: &str) -> EtcdProcess {
    let server = EtcdProcess::spawn(command);
    server.wait_for_log(message);
    server
}

/// Starts a member and joins a second one to it. Each listens on `address` with its pair of client
/// and peer ports, and advertises the host `etcd.test`. `new_command` builds the command that runs
/// the binary with a given name.
fn start_two_members(
    directory: &TestDirectory,
    address: &str,
    ports: [MemberPorts; 2],
    new_command: impl Fn(&str) -> Command,
) -> [EtcdProcess; 2] {
    let client_ports = ports.map(|ports| ports.client);
    let peer_ports = ports.map(|ports| ports.peer);
    let peer_url = |index: usize| format!("http://etcd.test:{}", peer_ports[index]);
    let start_member = |index: usize, flags: &[&str]| {
        let member_flags = MemberFlags {
            name: format!("m{index}"),
            data_dir: directory.path().join(index.to_string()),
            client_url: format!("http://{address}:{}", client_ports[index]),
            advertised_client_url: format!("http://etcd.test:{}", client_ports[index]),
            peer_url: format!("http://{address}:{}", peer_ports[index]),
            advertised_peer_url: peer_url(index),
        };
        let mut command = new_command("etcd");
        command.args(member_flags.to_args()).args(flags);
        start_and_wait_for_log(command, "ready to serve client requests")
    };

    let first_member = start_member(0, &[&format!("--initial-cluster=m0={}", peer_url(0))]);
    let mut member_add = new_command("etcdctl");
    member_add
        .args(long_timeouts::flags())
        .arg(format!("--endpoints=etcd.test:{}", client_ports[0]));
    run_ok(member_add.args(["member", "add", "m1", "--peer-urls", &peer_url(1)]));
    let cluster_flag = format!("--initial-cluster=m0={},m1={}", peer_url(0), peer_url(1));
    [first_member, start_member(1, &[&cluster_flag, "--initial-cluster-state=existing"])]
}

#[test]
#[ignore = "needs namespaces"]
fn connections_fall_back_when_first_resolved_address_is_unresponsive() {
    let directory = TestDirectory::new("silent-address");
    let hosts_file = directory.path().join("hosts");
    std::fs::write(&hosts_file, "127.0.0.2 etcd.test\n127.0.0.3 etcd.test\n")
        .expect("write the file");
    let new_command = |name: &str| {
        let script =
            format!("mount --bind {} /etc/hosts && exec \"$0\" \"$@\"", hosts_file.display());
        let mut command = unshare_command(&["-rm"]);
        // `RESOLV_MULTI=off` simulates an image without `/etc/host.conf`.
        command.args(["sh", "-c", &script]).arg(mainstay_binary(name)).env("RESOLV_MULTI", "off");
        command
    };

    let ports = [free_ports(), free_ports()];
    let client_port = ports[0].client;
    let [first_peer_port, second_peer_port] = ports.map(|ports| ports.peer);
    let runtime = current_thread_runtime();
    let _runtime_guard = runtime.enter();
    // The kernel drops connection attempts to a listener whose accept queue is full.
    let _silent_listeners = [client_port, first_peer_port, second_peer_port].map(|port| {
        let socket = TcpSocket::new_v4().expect("a socket");
        let address = ([127, 0, 0, 2], port).into();
        socket.bind(address).expect("a free port");
        let listener = socket.listen(0).expect("listen on the socket");
        let queued_connection =
            TcpStream::connect(address).expect("the queue holds one connection");
        (listener, queued_connection)
    });

    let _members = start_two_members(&directory, "127.0.0.3", ports, new_command);
    for (name, ready_message) in
        [("gateway", "ready to proxy"), ("grpc-proxy", "started gRPC proxy")]
    {
        let address = format!("127.0.0.1:{}", free_ports().client);
        let mut command = new_command("etcd");
        command.args([name, "start", "--listen-addr", &address]);
        command.arg(format!("--endpoints=etcd.test:{client_port}"));
        let _server = start_and_wait_for_log(command, ready_message);
        let mut put_command = long_timeouts::etcdctl(mainstay_binary("etcdctl"));
        run_ok(put_command.args(["--endpoints", &address, "put", "k", name]));
    }
}

/// Serves one connection as an HTTP proxy. Only this proxy can resolve the host `etcd.test`.
fn proxy_connection(mut client: TcpStream) -> Option<()> {
    let mut head = String::new();
    let mut byte = [0];
    while !head.ends_with("\r\n\r\n") {
        client.read_exact(&mut byte).ok()?;
        head.push(byte[0].into());
    }

    // Require the credentials `me:x`.
    if !head.to_lowercase().contains("proxy-authorization: basic bwu6ea==") {
        return None;
    }

    let target = head.split(' ').nth(1)?.trim_start_matches("http://");
    let port: u16 = target.strip_prefix("etcd.test:")?.split('/').next()?.parse().ok()?;
    let mut server = TcpStream::connect(("127.0.0.1", port)).ok()?;
    if head.starts_with("CONNECT ") {
        client.write_all(b"HTTP/1.1 200 OK\r\n\r\n").ok()?;
    } else {
        server.write_all(head.as_bytes()).ok()?;
    }

    let forward_bytes = |mut reader: TcpStream, mut writer: TcpStream| {
        let _ = std::io::copy(&mut reader, &mut writer);
        writer.shutdown(Shutdown::Both).ok()
    };
    let client_writer = client.try_clone().ok()?;
    let server_reader = server.try_clone().ok()?;
    std::thread::spawn(move || forward_bytes(server_reader, client_writer));
    forward_bytes(client, server)
}

#[test]
fn peer_connections_honor_http_proxy_env_var() {
    let listener = TcpListener::bind("127.0.0.1:0").expect("bind a port");
    let proxy_url =
        format!("http://me:x@{}", listener.local_addr().expect("the listener is bound"));
    std::thread::spawn(move || {
        for client in listener.incoming().flatten() {
            std::thread::spawn(move || proxy_connection(client));
        }
    });

    let new_command = |name: &str| {
        let mut command = Command::new(mainstay_binary(name));
        command
            .env_clear()
            .env(if name == "etcd" { "HTTP_PROXY" } else { "HTTPS_PROXY" }, &proxy_url);
        command
    };
    start_two_members(
        &TestDirectory::new("peer-proxy"),
        "127.0.0.1",
        [free_ports(), free_ports()],
        new_command,
    );
}

#[test]
fn etcdctl_reads_tls_files_once_for_all_connections() {
    let directory = TestDirectory::new("read-once");
    let certified_key =
        rcgen::generate_simple_self_signed(["127.0.0.1".to_owned()]).expect("a certificate");
    std::fs::write(directory.path().join("crt"), certified_key.cert.pem()).expect("write the file");
    std::fs::write(directory.path().join("key"), certified_key.signing_key.serialize_pem())
        .expect("write the file");

    let spec = LaunchSpec::new(EtcdKind::Mainstay, &directory.path().join("m.etcd"));
    let url = format!("https://127.0.0.1:{}", spec.ports.client);
    let mut member_command = spec.command();
    member_command.args(["--listen-client-urls", &url, "--cert-file=crt", "--key-file=key"]);
    member_command.current_dir(directory.path());
    let _member = start_and_wait_for_log(member_command, "ready to serve client requests");

    // Process substitution passes each file as a pipe, which can be read only once.
    let script = r#"exec "$0" "$@" --cacert <(cat crt) --cert <(cat crt) --key <(cat key) put k v"#;
    let mut put_command = Command::new("bash");
    put_command.args(["-c", script]).arg(mainstay_binary("etcdctl")).args(long_timeouts::flags());
    run_ok(
        put_command
            .arg(format!("--endpoints=https://127.0.0.1:1,{url}"))
            .current_dir(directory.path()),
    );

    let ca_file = directory.path().join("crt");
    let options = mainstay_client::ClientOptions {
        ca_file: Some(ca_file.clone()),
        ..long_timeouts::options()
    };
    current_thread_runtime().block_on(async {
        mainstay_client::probe_endpoint(&url, &options).await.expect("the server is trusted");
        std::fs::remove_file(ca_file).expect("the file exists");
        mainstay_client::probe_endpoint(&url, &options).await.expect("the CA is cached");
    });
}

#[test]
fn etcdctl_raises_open_file_limit_for_itself_but_not_for_child() {
    let directory = TestDirectory::new("child-limit");
    let member = LaunchSpec::new(EtcdKind::Mainstay, &directory.path().join("m.etcd")).run();
    let mut command = Command::new("sh");
    command.args(["-c", "ulimit -Sn 100 && ulimit -Hn 500 && exec \"$0\" \"$@\""]);
    command
        .arg(mainstay_binary("etcdctl"))
        .args(long_timeouts::flags())
        .args(["--endpoints", &member.endpoint()]);

    // etcdctl must ignore SIGUSR1, which is fatal by default. It lowers its open file limit to
    // spawn the child and raises it again afterwards, so the script polls for the raised limit.
    let script = "kill -USR1 $PPID; ulimit -Sn; has() { grep -q \"files  *$1 \" /proc/$PPID/limits; }; \
                  while has 100; do sleep 0.01; done; has 499";
    let lock_process =
        InteractiveProcess::start(command.args(["lock", "l", "--", "sh", "-c", script]));
    assert_eq!(lock_process.next_stdout_line(), "100");
    assert_eq!(lock_process.wait_for_exit(), (Some(0), String::new()));
}

#[test]
fn etcdctl_supports_nonblocking_stdin_and_stdout() {
    let directory = TestDirectory::new("non-blocking");
    let member = LaunchSpec::new(EtcdKind::Mainstay, &directory.path().join("m.etcd")).run();
    let spawn_etcdctl = |args: &[&str]| {
        let (parent_socket, child_socket) = UnixStream::pair().expect("a socket pair");
        child_socket.set_nonblocking(true).expect("set nonblocking mode");
        let child_stdio =
            || Stdio::from(OwnedFd::from(child_socket.try_clone().expect("clone the socket")));
        let mut command = long_timeouts::etcdctl(mainstay_binary("etcdctl"));
        command.args(["--endpoints", &member.endpoint()]).args(args);
        (
            command.stdin(child_stdio()).stdout(child_stdio()).spawn().expect("the command runs"),
            parent_socket,
        )
    };

    // The value is larger than the socket buffer, so reads and writes hit `EAGAIN`.
    let value = "v".repeat(1 << 20);
    let (mut put_process, mut stdin) = spawn_etcdctl(&["put", "k"]);
    stdin.write_all(value.as_bytes()).expect("etcdctl reads the value");
    stdin.shutdown(Shutdown::Write).expect("close stdin");
    assert!(put_process.wait().expect("wait for the child").success());

    let (mut get_process, mut stdout) = spawn_etcdctl(&["get", "k", "--print-value-only"]);
    assert_eq!(stdout.read_to_end(&mut Vec::new()).expect("read stdout"), value.len() + 1);
    assert!(get_process.wait().expect("wait for the child").success());
}
