//! The static binaries and the files of a release, as their users run them.
//!
//! The programs are built a second time, so these tests have their own command:
//! `cargo xtask test --packages`.

use std::fs;
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};

use mainstay_interop::{Directory, InteractiveProcess, free_ports, namespace, our_program};
use mainstay_testing::{tool, until};

/// The root of the repository.
fn repository() -> PathBuf {
    Path::new(env!("CARGO_MANIFEST_DIR")).join("../../..")
}

/// Returns the output of a program that must succeed.
fn prints(command: &mut Command) -> String {
    let told = command.stdin(Stdio::null()).output().expect("the program runs");
    let err = String::from_utf8_lossy(&told.stderr);
    assert!(told.status.success(), "{command:?}: {err}");
    String::from_utf8(told.stdout).expect("text")
}

/// Makes a package, and returns the directory that has it beside the directory of the programs.
fn made(directory: &Directory, kind: &str, options: &[&str]) -> PathBuf {
    made_with_umask(directory, kind, options, "022")
}

fn made_with_umask(directory: &Directory, kind: &str, options: &[&str], umask: &str) -> PathBuf {
    let to = directory.path().join("made");
    let mut xtask = Command::new("sh");
    xtask.args(["-c", r#"umask "$0"; exec "$@""#, umask]).arg(our_program("xtask"));
    xtask.current_dir(repository()).arg(kind);
    xtask.arg("--profile=dev").arg("--to").arg(&to).args(options);
    prints(&mut xtask);
    to
}

/// Returns the only entry of a directory that is of this kind.
fn only(directory: &Path, is_of_kind: fn(&Path) -> bool) -> PathBuf {
    let paths = fs::read_dir(directory).expect("a directory").flatten().map(|file| file.path());
    let found: Vec<PathBuf> = paths.filter(|path| is_of_kind(path)).collect();
    let [one] = found.try_into().expect("nothing else is left");
    one
}

fn unpack(archive: &Path, to: &Path) {
    fs::create_dir_all(to).expect("a directory");
    prints(Command::new("tar").arg("-xf").arg(archive).arg("-C").arg(to));
}

fn json(path: &Path) -> serde_json::Value {
    serde_json::from_slice(&fs::read(path).expect("a file")).expect("JSON")
}

/// A name server that knows the IPv4 addresses of `m1.test` and `m2.test`.
const NAME_SERVER: &str = r#"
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

/// Only the third member is in `/etc/hosts`. The others are known to a name server.
const CLUSTER_BY_NAMES: &str = r#"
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
#[ignore = "soak"]
fn programs_in_an_empty_root_form_a_cluster_by_names() {
    let Some(_) = tool("busybox").and(tool("python3")) else { return };
    let directory = Directory::new("static");
    let root = directory.path().join("root");
    fs::rename(only(&made(&directory, "programs", &[]), Path::is_dir), &root).expect("moved");
    let inside = || namespace(&["--user", "--map-root-user", "--net"]);
    for program in ["etcd", "etcdctl", "etcdutl", "mainstay-operator"] {
        let has_symbols = |name: &str| {
            prints(Command::new("readelf").arg("-S").arg(root.join(name))).contains(".symtab")
        };
        assert!(!has_symbols(program) && has_symbols(&format!("{program}.debug")), "{program}");
        let Some(mut help) = inside() else { return };
        prints(help.arg("--root").arg(&root).arg(format!("/{program}")).arg("--help"));
    }
    let mut script = inside().expect("it was possible just now");
    script.current_dir(directory.path()).args(["bash", "-ec", CLUSTER_BY_NAMES, NAME_SERVER]);
    assert_eq!(prints(&mut script), "OK\nvalue\n");
}

#[test]
#[ignore = "soak"]
fn an_image_is_named_by_the_manifest_and_serves_from_its_own_root() {
    let Some(_) = tool("busybox") else { return };
    let directory = Directory::new("image");
    let image = directory.path().join("image");
    unpack(&only(&made(&directory, "image", &["--root", "/"]), Path::is_file), &image);
    let docker = &json(&image.join("manifest.json"))[0];
    let name = docker["RepoTags"][0].as_str().expect("a name");
    for manifest in ["kubeadm-etcd.yaml", "restore-etcd-pod.yaml", "mainstay-operator.yaml"] {
        let text = fs::read_to_string(repository().join("deploy").join(manifest)).expect("a file");
        assert!(text.contains(&format!("    image: {name}\n")), "{manifest} names another image");
    }
    let index = &json(&image.join("index.json"))["manifests"][0];
    assert_eq!(index["annotations"]["io.containerd.image.name"], name);
    let blob = |digest: &serde_json::Value| {
        let (_, sum) = digest.as_str().and_then(|text| text.split_once(':')).expect("a digest");
        let path = image.join("blobs/sha256").join(sum);
        assert!(prints(Command::new("sha256sum").arg(&path)).starts_with(sum), "{sum}");
        path
    };
    let platforms = json(&blob(&index["digest"]));
    let manifest = json(&blob(&platforms["manifests"][0]["digest"]));
    let config = json(&blob(&manifest["config"]["digest"]));
    assert_eq!(config["config"]["WorkingDir"], "/");
    let layer = blob(&manifest["layers"][0]["digest"]);
    assert_eq!(image.join(docker["Layers"][0].as_str().expect("a path")), layer);

    let root = directory.path().join("root");
    unpack(&layer, &root);
    assert!(root.join("usr/local/bin/etcdutl").is_file() && root.join("tmp").is_dir());
    assert!(!root.join("lib").exists(), "the image has no libraries");
    let (client, peer) = free_ports();
    fs::write(root.join("etc/hosts"), "127.0.0.1 etcd.test\n").expect("a file");
    let inside = || {
        let mut command = namespace(&["--user", "--map-root-user"])?;
        command.env_clear().env("PATH", "/usr/local/bin:/usr/bin:/bin:/usr/sbin:/sbin");
        command.arg("--root").arg(&root).arg("--wd=/");
        Some(command)
    };
    let Some(mut etcd) = inside() else { return };
    etcd.args(["etcd", "--data-dir=/var/lib/etcd", "--log-level=error"]);
    etcd.arg(format!("--listen-client-urls=http://127.0.0.1:{client}"));
    etcd.arg(format!("--advertise-client-urls=http://etcd.test:{client}"));
    etcd.arg(format!("--listen-peer-urls=http://127.0.0.1:{peer}"));
    etcd.arg(format!("--initial-advertise-peer-urls=http://127.0.0.1:{peer}"));
    etcd.arg(format!("--initial-cluster=default=http://127.0.0.1:{peer}"));
    let _etcd = InteractiveProcess::start(&mut etcd);
    // The name is resolved in the image's own files, the command found by its shell.
    let line = format!("etcdctl --endpoints=http://etcd.test:{client} put a b");
    let puts = || {
        let mut shell = inside().expect("it was possible just now");
        shell.args(["/bin/sh", "-c", &line]).output().expect("it runs").status.success()
    };
    until("the member of the image takes a put", puts);
    // `kubectl cp` runs tar. BusyBox fails for a name that it lacks.
    let script = "for name in /bin/*; do name=${name##*/}; \
                  [ $name = busybox ] || busybox --list | grep -qx $name || exit 1; done; \
                  tar -cf - /etc/passwd | tar -tf -";
    let listed = prints(inside().expect("it was possible just now").args(["sh", "-c", script]));
    assert_eq!(listed, "etc/passwd\n");
}

/// Unpacks a package and compares its sums. Returns the directories of its control files and its
/// files.
fn unpack_package(made: &Path, name: &str) -> (PathBuf, PathBuf) {
    let mut files = fs::read_dir(made).expect("a directory").map(|file| file.expect("a file"));
    let package = files.find(|file| file.file_name().to_string_lossy().starts_with(name));
    let parts = made.with_file_name(name);
    let root = parts.join("root");
    fs::create_dir_all(&parts).expect("a directory");
    prints(Command::new("ar").arg("x").arg(package.expect(name).path()).current_dir(&parts));
    assert_eq!(fs::read(parts.join("debian-binary")).expect("a file"), b"2.0\n");
    unpack(&parts.join("control.tar.gz"), &parts);
    unpack(&parts.join("data.tar.gz"), &root);
    prints(Command::new("md5sum").arg("-c").arg(parts.join("md5sums")).current_dir(&root));
    (parts, root)
}

#[test]
#[ignore = "soak"]
fn debian_packages_hold_what_their_tables_and_sums_say() {
    let Some(_) = tool("dpkg-deb") else { return };
    let directory = Directory::new("deb");
    let made = made(&directory, "deb", &[]);
    let (parts, root) = unpack_package(&made, "etcd-client");
    prints(Command::new(root.join("usr/bin/etcdutl")).arg("version"));
    prints(
        Command::new(root.join("usr/bin/mainstay-operator")).args(["kubeadm-restore", "--help"]),
    );
    assert!(root.join("usr/bin/etcdctl").exists() && !root.join("usr/bin/etcd").exists());
    assert!(!parts.join("postinst").exists() && !root.join("usr/lib/systemd").exists());

    let (parts, root) = unpack_package(&made, "etcd-server");
    let control = fs::read_to_string(parts.join("control")).expect("a file");
    let depends = control.lines().find(|line| line.starts_with("Depends: ")).expect("a line");
    assert_eq!(depends, "Depends: adduser");
    for script in ["postinst", "prerm", "postrm"] {
        prints(Command::new("sh").arg("-n").arg(parts.join(script)));
    }
    let version = prints(Command::new(root.join("usr/bin/etcd")).arg("--version"));
    assert!(version.starts_with("etcd Version: 3."), "{version}");
    for (page, flag) in [
        ("etcd", "listen\\-metrics\\-urls"),
        ("etcd-gateway-start", "retry\\-delay"),
        ("etcdctl-member-add", "learner"),
    ] {
        let page = root.join(format!("usr/share/man/man1/{page}.1.gz"));
        let page = prints(Command::new("gzip").arg("-dc").arg(page));
        assert!(page.contains(&format!("\\-\\-{flag}")), "{flag} is not in the man page");
    }
    let completion = root.join("usr/share/bash-completion/completions/etcd");
    let completed = "source \"$0\"; COMP_WORDS=(etcd --name m1 --data-d); COMP_CWORD=3; \
                     _etcd etcd --data-d m1; \
                     echo \"${COMPREPLY[*]}\"";
    let completed = prints(Command::new("bash").args(["-c", completed]).arg(completion));
    assert_eq!(completed, "--data-dir\n");
}

#[test]
#[ignore = "soak"]
fn a_release_has_the_layout_of_etcd_and_is_reproducible() {
    let Some(_) = tool("busybox").and(tool("dpkg-deb")) else { return };
    let arch = prints(Command::new("dpkg").arg("--print-architecture"));
    let options = ["--root=/", "--repository=example.org/team", "--arch", arch.trim()];
    let directories = [Directory::new("release"), Directory::new("release-again")];
    let [release, again] = [(0, "022"), (1, "027")].map(|(n, umask)| {
        made_with_umask(&directories[n], "release", &options, umask).join("release")
    });
    let sums = fs::read_to_string(release.join("SHA256SUMS")).expect("a file");
    assert_eq!(sums, fs::read_to_string(again.join("SHA256SUMS")).expect("a file"));
    assert_eq!(sums.lines().count() + 1, fs::read_dir(&release).expect("a directory").count());
    prints(Command::new("sha256sum").args(["--check", "SHA256SUMS"]).current_dir(&release));

    let name = format!("etcd-v{}-linux-{}", mainstay_types::ETCD_VERSION, arch.trim());
    let unpacked = directories[0].path().join("unpacked");
    unpack(&release.join(format!("{name}.tar.gz")), &unpacked);
    let files = only(&unpacked, |_| true);
    assert!(files.ends_with(&name));
    for program in ["etcd", "etcdctl", "etcdutl", "deploy/roll.sh"] {
        prints(Command::new("test").arg("-x").arg(files.join(program)));
    }
    // A directory of the build machine would make builds on other machines differ.
    let binary = fs::read(files.join("etcd")).expect("a file");
    let text = String::from_utf8_lossy(&binary);
    let checkout = repository().canonicalize().expect("a directory");
    assert!(!text.contains(&format!("{}/", checkout.display())) && !text.contains("/.cargo/"));

    let licenses = fs::read_to_string(files.join("THIRD-PARTY-LICENSES")).expect("a file");
    assert!(licenses.contains("Tokio Contributors"));
    let sbom = json(&release.join(format!("{name}.cdx.json")));
    let components = sbom["components"].as_array().expect("a list");
    let has = |name: &str| components.iter().any(|component| component["name"] == name);
    assert!(has("glibc") && has("rustls") && !has("proptest"));

    let chart = release.join(format!("etcd-{}.tgz", env!("CARGO_PKG_VERSION")));
    let Some(helm) = crate::chart::helm_program() else { return };
    let rendered = prints(Command::new(helm).args(["template", "etcd"]).arg(chart));
    let tag = format!("{}-mainstay{}", mainstay_types::ETCD_VERSION, env!("CARGO_PKG_VERSION"));
    assert!(rendered.contains(&format!("example.org/team/etcd:{tag}")), "{rendered}");
}
