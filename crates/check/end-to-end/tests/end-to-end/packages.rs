//! Tests of the release artifacts: static binaries, container image, Debian packages and tarball.
//!
//! These tests need a second build of the binaries, so they have their own command:
//! `bash .ci/test packages`.

use std::fs;
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};

use mainstay_end_to_end::{TestDirectory, development_binary, free_ports, unshare_command};
use mainstay_testing::{EtcdProcess, MemberPorts, require_env_path, require_tool};

fn repository_root() -> PathBuf {
    Path::new(env!("CARGO_MANIFEST_DIR")).join("../../..")
}

/// Runs a command that must succeed, and returns its stdout.
fn run_for_stdout(command: &mut Command) -> String {
    let output = command.stdin(Stdio::null()).output().expect("the program runs");
    let stderr = String::from_utf8_lossy(&output.stderr);
    assert!(output.status.success(), "{command:?}: {stderr}");
    String::from_utf8(output.stdout).expect("a valid string")
}

/// Runs `xtask KIND`, and returns the output directory, which contains the package and a directory
/// with the binaries.
fn build_package(directory: &TestDirectory, kind: &str, options: &[&str]) -> PathBuf {
    build_package_with_umask(directory, kind, options, "022")
}

fn build_package_with_umask(
    directory: &TestDirectory,
    kind: &str,
    options: &[&str],
    umask: &str,
) -> PathBuf {
    let output_dir = directory.path().join("made");
    let mut xtask = Command::new("sh");
    xtask.args(["-c", r#"umask "$0"; exec "$@""#, umask]).arg(development_binary("xtask"));
    xtask.current_dir(repository_root()).arg(kind);
    xtask.arg("--profile=dev").arg("--to").arg(&output_dir).args(options);
    run_for_stdout(&mut xtask);
    output_dir
}

/// Returns the only entry of a directory that satisfies `predicate`.
fn find_single_entry(directory: &Path, predicate: fn(&Path) -> bool) -> PathBuf {
    let paths = fs::read_dir(directory)
        .expect("the directory is readable")
        .flatten()
        .map(|file| file.path());
    let matches: Vec<PathBuf> = paths.filter(|path| predicate(path)).collect();
    let [path] = matches.try_into().expect("exactly one entry matches");
    path
}

fn unpack(archive: &Path, output_dir: &Path) {
    fs::create_dir_all(output_dir).expect("the directory is created");
    run_for_stdout(Command::new("tar").arg("-xf").arg(archive).arg("-C").arg(output_dir));
}

fn read_json(path: &Path) -> serde_json::Value {
    serde_json::from_slice(&fs::read(path).expect("the file is readable")).expect("valid JSON")
}

/// A minimal DNS server that resolves `m1.test` and `m2.test` to IPv4 addresses.
const DNS_SERVER_SCRIPT: &str = r#"
import socket
server = socket.socket(type=socket.SOCK_DGRAM)
server.bind(("127.0.0.53", 53))
while True:
    query, client = server.recvfrom(512)
    is_known = query[12:15] in (b"\2m1", b"\2m2") and query[-3] == 1
    record = b"\xc0\x0c\0\1\0\1\0\0\0\0\0\4" + bytes([127, 0, 0, query[14] - 38])
    header = query[:2] + bytes([0x85, 0x80, 0, 1, 0, is_known, 0, 0, 0, 0])
    server.sendto(header + query[12:] + record * is_known, client)
"#;

/// Runs a three-member cluster in a chroot. The third member's hostname is in `/etc/hosts`, and the
/// other two are resolved through DNS.
const CLUSTER_SCRIPT: &str = r#"
    trap 'kill $(jobs -p)' EXIT
    busybox ip link set lo up
    python3 -c "$0" &
    mkdir root/etc
    echo 'nameserver 127.0.0.53' >root/etc/resolv.conf
    echo '127.0.0.13 m3.test' >root/etc/hosts
    echo 'hosts: mdns4_minimal [UNAVAIL=return] myhostname' >root/etc/nsswitch.conf
    for n in 1 2 3; do
      chroot root /etcd --name m$n --log-level error \
        --listen-peer-urls http://127.0.0.1$n:2380 --listen-client-urls http://127.0.0.1$n:2379 \
        --initial-advertise-peer-urls http://m$n.test:2380 --advertise-client-urls http://m$n.test:2379 \
        --initial-cluster m1=http://m1.test:2380,m2=http://m2.test:2380,m3=http://m3.test:2380 &
    done
    ctl() { chroot root /etcdctl --command-timeout 4m --endpoints "$@"; }
    ctl m1.test:2379 put key value
    ctl m2.test:2379 get key --print-value-only
    ctl m3.test:2379 snapshot save /saved.db >&2
    chroot root /etcdutl snapshot restore /saved.db --data-dir /restored >&2
"#;

#[test]
#[ignore = "needs static builds and packaging tools; run `bash .ci/test packages`"]
fn static_binaries_form_cluster_by_hostname_in_empty_chroot() {
    require_tool("busybox");
    require_tool("python3");
    let directory = TestDirectory::new("static");
    let root = directory.path().join("root");
    fs::rename(find_single_entry(&build_package(&directory, "programs", &[]), Path::is_dir), &root)
        .expect("the rename succeeds");

    let namespaced_command = || unshare_command(&["--user", "--map-root-user", "--net"]);
    for program in ["etcd", "etcdctl", "etcdutl", "mainstay-operator"] {
        let has_symbols = |name: &str| {
            run_for_stdout(Command::new("readelf").arg("-S").arg(root.join(name)))
                .contains(".symtab")
        };
        assert!(!has_symbols(program) && has_symbols(&format!("{program}.debug")), "{program}");
        let mut help_command = namespaced_command();
        run_for_stdout(
            help_command.arg("--root").arg(&root).arg(format!("/{program}")).arg("--help"),
        );
    }

    let mut script = namespaced_command();
    script.current_dir(directory.path()).args(["bash", "-ec", CLUSTER_SCRIPT, DNS_SERVER_SCRIPT]);
    assert_eq!(run_for_stdout(&mut script), "OK\nvalue\n");
}

#[test]
#[ignore = "needs static builds and packaging tools; run `bash .ci/test packages`"]
fn packaged_etcd_contains_no_failpoints() {
    let directory = TestDirectory::new("no-failpoints");
    let binaries_dir = find_single_entry(&build_package(&directory, "programs", &[]), Path::is_dir);
    let strings = run_for_stdout(Command::new("strings").arg(binaries_dir.join("etcd")));

    assert!(strings.contains("saved snapshot"), "string literals can be found in the binary");
    // The server, and one failpoint for each of the three macros.
    for name in ["GOFAIL", "raftBeforeSave", "mainstaySkipReadIndex", "beforeSendWatchResponse"] {
        assert!(!strings.contains(name), "the packaged binary contains {name}");
    }
}

/// A plain `cargo build --release` lacks the override that `xtask` uses for packages.
#[test]
fn only_debug_profile_compiles_failpoints() {
    let directory = TestDirectory::new("failpoints-profiles");
    for (profile, output_dir) in [("dev", "debug"), ("release", "release"), ("dist", "dist")] {
        let mut cargo = Command::new(env!("CARGO"));
        cargo.args(["build", "--locked", "--package", "mainstay-failpoints", "--profile", profile]);
        cargo.arg("--target-dir").arg(directory.path()).current_dir(repository_root());
        run_for_stdout(&mut cargo);

        let path = directory.path().join(output_dir).join("libmainstay_failpoints.rlib");
        let library = fs::read(path).expect("the library was built");
        let has_failpoints = String::from_utf8_lossy(&library).contains("raftBeforeSave");
        assert_eq!(has_failpoints, profile == "dev", "{profile}");
    }
}

#[test]
#[ignore = "needs static builds and packaging tools; run `bash .ci/test packages`"]
#[expect(clippy::too_many_lines, reason = "the checks share one image build")]
fn container_image_matches_deploy_manifests_and_serves_requests() {
    require_tool("busybox");
    let directory = TestDirectory::new("image");
    let image_dir = directory.path().join("image");
    unpack(
        &find_single_entry(&build_package(&directory, "image", &["--root", "/"]), Path::is_file),
        &image_dir,
    );

    let docker_manifest = &read_json(&image_dir.join("manifest.json"))[0];
    let image_name = docker_manifest["RepoTags"][0].as_str().expect("the image has a tag");
    for manifest in ["kubeadm-etcd.yaml", "restore-etcd-pod.yaml", "mainstay-operator.yaml"] {
        let text = fs::read_to_string(repository_root().join("deploy").join(manifest))
            .expect("the file is readable");
        assert!(
            text.contains(&format!("    image: {image_name}\n")),
            "{manifest} names another image"
        );
    }

    let index_entry = &read_json(&image_dir.join("index.json"))["manifests"][0];
    assert_eq!(index_entry["annotations"]["io.containerd.image.name"], image_name);
    let verified_blob_path = |digest: &serde_json::Value| {
        let (_, checksum) =
            digest.as_str().and_then(|text| text.split_once(':')).expect("a valid digest");
        let path = image_dir.join("blobs/sha256").join(checksum);
        assert!(
            run_for_stdout(Command::new("sha256sum").arg(&path)).starts_with(checksum),
            "{checksum}"
        );
        path
    };
    let platform_index = read_json(&verified_blob_path(&index_entry["digest"]));
    let manifest = read_json(&verified_blob_path(&platform_index["manifests"][0]["digest"]));
    let config = read_json(&verified_blob_path(&manifest["config"]["digest"]));
    let working_dir = config["config"]["WorkingDir"].as_str().expect("a working directory");
    let layer = verified_blob_path(&manifest["layers"][0]["digest"]);
    assert_eq!(
        image_dir.join(docker_manifest["Layers"][0].as_str().expect("the image has a layer")),
        layer
    );

    let root = directory.path().join("root");
    unpack(&layer, &root);
    assert!(root.join("usr/local/bin/etcdutl").is_file() && root.join("tmp").is_dir());
    assert!(!root.join("lib").exists(), "the image has no libraries");

    let MemberPorts { client: client_port, peer: peer_port } = free_ports();
    fs::write(root.join("etc/hosts"), "127.0.0.1 etcd.test\n").expect("the file is writable");
    let namespaced_command = || {
        let mut command = unshare_command(&["--user", "--map-root-user"]);
        command.env_clear().env("PATH", "/usr/local/bin:/usr/bin:/bin:/usr/sbin:/sbin");
        command.arg("--root").arg(&root).arg(format!("--wd={working_dir}"));
        command
    };

    let mut etcd = namespaced_command();
    etcd.args(["etcd", "--log-level=error"]);
    etcd.arg(format!("--listen-client-urls=http://127.0.0.1:{client_port}"));
    etcd.arg(format!("--advertise-client-urls=http://etcd.test:{client_port}"));
    etcd.arg(format!("--listen-peer-urls=http://127.0.0.1:{peer_port}"));
    etcd.arg(format!("--initial-advertise-peer-urls=http://127.0.0.1:{peer_port}"));
    etcd.arg(format!("--initial-cluster=default=http://127.0.0.1:{peer_port}"));
    let member = EtcdProcess::spawn(etcd);

    // This uses the image's own `/etc/hosts` to resolve the name, and its shell to find etcdctl.
    let put_command = format!("etcdctl --endpoints=http://etcd.test:{client_port} put a b");
    let try_put = || {
        let mut shell = namespaced_command();
        shell
            .args(["/bin/sh", "-c", &put_command])
            .output()
            .expect("the command runs")
            .status
            .success()
    };
    member.wait_until("the image's etcd accepts a put", try_put);
    assert!(root.join("var/lib/etcd/default.etcd/member").is_dir(), "the data is in the volume");

    // `kubectl cp` needs tar. Each link in `/bin` must be an applet that this BusyBox has.
    let script = "for name in /bin/*; do name=${name##*/}; \
                  [ $name = busybox ] || busybox --list | grep -qx $name || exit 1; done; \
                  tar -cf - /etc/passwd | tar -tf -";
    let listing = run_for_stdout(namespaced_command().args(["sh", "-c", script]));
    assert_eq!(listing, "etc/passwd\n");
}

struct UnpackedDebianPackage {
    /// Directory with the control file and the maintainer scripts.
    control_dir: PathBuf,
    /// Directory with the files that the package installs.
    root: PathBuf,
}

/// Unpacks a Debian package and verifies its checksums.
fn unpack_package(output_dir: &Path, name: &str) -> UnpackedDebianPackage {
    let mut files = fs::read_dir(output_dir)
        .expect("the directory is readable")
        .map(|file| file.expect("a file"));
    let package = files.find(|file| file.file_name().to_string_lossy().starts_with(name));
    let control_dir = output_dir.with_file_name(name);
    let root = control_dir.join("root");
    fs::create_dir_all(&control_dir).expect("the directory is created");

    run_for_stdout(
        Command::new("ar").arg("x").arg(package.expect(name).path()).current_dir(&control_dir),
    );
    assert_eq!(
        fs::read(control_dir.join("debian-binary")).expect("the file is readable"),
        b"2.0\n"
    );
    unpack(&control_dir.join("control.tar.gz"), &control_dir);
    unpack(&control_dir.join("data.tar.gz"), &root);
    run_for_stdout(
        Command::new("md5sum").arg("-c").arg(control_dir.join("md5sums")).current_dir(&root),
    );
    UnpackedDebianPackage { control_dir, root }
}

#[test]
#[ignore = "needs static builds and packaging tools; run `bash .ci/test packages`"]
fn debian_packages_contain_expected_files_with_valid_checksums() {
    require_tool("dpkg-deb");
    let directory = TestDirectory::new("deb");
    let output_dir = build_package(&directory, "deb", &[]);
    let UnpackedDebianPackage { control_dir, root } = unpack_package(&output_dir, "etcd-client");
    run_for_stdout(Command::new(root.join("usr/bin/etcdutl")).arg("version"));
    for tool in ["cluster-backup.sh", "cluster-restore.sh", "etcd-dump-logs"] {
        run_for_stdout(Command::new(root.join("usr/bin").join(tool)).arg("--help"));
    }
    assert!(root.join("usr/bin/etcdctl").exists() && !root.join("usr/bin/etcd").exists());
    assert!(!control_dir.join("postinst").exists() && !root.join("usr/lib/systemd").exists());

    let UnpackedDebianPackage { control_dir, root } = unpack_package(&output_dir, "etcd-server");
    let control_text =
        fs::read_to_string(control_dir.join("control")).expect("the file is readable");
    let depends_line = control_text
        .lines()
        .find(|line| line.starts_with("Depends: "))
        .expect("the package declares dependencies");
    assert_eq!(depends_line, "Depends: adduser");
    for path in ["usr/lib/systemd/system/etcd-supervised.service", "usr/bin/mainstay-operator"] {
        assert!(root.join(path).exists(), "{path} is not in the package");
    }
    for script in ["postinst", "prerm", "postrm"] {
        run_for_stdout(Command::new("sh").arg("-n").arg(control_dir.join(script)));
    }

    let version = run_for_stdout(Command::new(root.join("usr/bin/etcd")).arg("--version"));
    assert!(version.starts_with("etcd Version: 3."), "{version}");
    for (page, flag) in [
        ("etcd", "listen\\-metrics\\-urls"),
        ("etcd-gateway-start", "retry\\-delay"),
        ("etcdctl-member-add", "learner"),
    ] {
        let page_path = root.join(format!("usr/share/man/man1/{page}.1.gz"));
        let page_text = run_for_stdout(Command::new("gzip").arg("-dc").arg(page_path));
        assert!(page_text.contains(&format!("\\-\\-{flag}")), "{flag} is not in the man page");
    }

    let completion_file = root.join("usr/share/bash-completion/completions/etcd");
    let script = "source \"$0\"; COMP_WORDS=(etcd --name m1 --data-d); COMP_CWORD=3; \
                     _etcd etcd --data-d m1; \
                     echo \"${COMPREPLY[*]}\"";
    let completions =
        run_for_stdout(Command::new("bash").args(["-c", script]).arg(completion_file));
    assert_eq!(completions, "--data-dir\n");
}

#[test]
#[ignore = "needs static builds and packaging tools; run `bash .ci/test packages`"]
fn release_artifacts_match_upstream_layout_and_are_reproducible() {
    require_tool("busybox");
    require_tool("dpkg-deb");
    let arch = run_for_stdout(Command::new("dpkg").arg("--print-architecture"));
    let options = ["--root=/", "--repository=example.org/team", "--arch", arch.trim()];
    let directories = [TestDirectory::new("release"), TestDirectory::new("release-again")];
    let [release, second_release] = [(0, "022"), (1, "027")].map(|(n, umask)| {
        build_package_with_umask(&directories[n], "release", &options, umask).join("release")
    });

    let checksums = fs::read_to_string(release.join("SHA256SUMS")).expect("the file is readable");
    assert_eq!(
        checksums,
        fs::read_to_string(second_release.join("SHA256SUMS")).expect("the file is readable")
    );
    assert_eq!(
        checksums.lines().count() + 1,
        fs::read_dir(&release).expect("the directory is readable").count()
    );
    run_for_stdout(Command::new("sha256sum").args(["--check", "SHA256SUMS"]).current_dir(&release));

    let name = format!("etcd-v{}-linux-{}", mainstay_types::ETCD_VERSION, arch.trim());
    let unpack_dir = directories[0].path().join("unpacked");
    unpack(&release.join(format!("{name}.tar.gz")), &unpack_dir);
    let tarball_root = find_single_entry(&unpack_dir, |_| true);
    assert!(tarball_root.ends_with(&name));
    for program in ["etcd", "etcdctl", "etcdutl", "deploy/etcd-processes.sh"] {
        run_for_stdout(Command::new("test").arg("-x").arg(tarball_root.join(program)));
    }

    let licenses = fs::read_to_string(tarball_root.join("THIRD-PARTY-LICENSES"))
        .expect("the file is readable");
    assert!(licenses.contains("Tokio Contributors"));
    let sbom = read_json(&release.join(format!("{name}.cdx.json")));
    let components = sbom["components"].as_array().expect("a JSON array");
    let has_component = |name: &str| components.iter().any(|component| component["name"] == name);
    assert!(has_component("glibc") && has_component("rustls") && !has_component("proptest"));

    let chart = release.join(format!("etcd-{}.tgz", env!("CARGO_PKG_VERSION")));
    let helm = require_env_path("MAINSTAY_HELM", ".ci/peers");
    let rendered_chart = run_for_stdout(Command::new(helm).args(["template", "etcd"]).arg(chart));
    let tag = format!("{}-mainstay{}", mainstay_types::ETCD_VERSION, env!("CARGO_PKG_VERSION"));
    assert!(rendered_chart.contains(&format!("example.org/team/etcd:{tag}")), "{rendered_chart}");
}
