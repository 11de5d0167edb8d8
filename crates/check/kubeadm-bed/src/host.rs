//! Simulated control-plane host: namespaces and a root directory of its own.
//!
//! The host has the programs of this machine, and its own `/etc`, `/var`, `/home`, `/root`, `/run`
//! and `/tmp`. All its processes end when the process that made it ends.

use std::collections::BTreeMap;
use std::fs;
use std::io;
use std::os::unix::fs::PermissionsExt as _;
use std::path::{Path, PathBuf};
use std::process::{Child, Command, Output, Stdio};

use mainstay_bench::Hosts;
use mainstay_testing::until_some;

/// Makes the root directory of the host and starts the kubelet in it. Arguments: the directory, the
/// program with the kubelet, the node's name, and its address.
const SETUP: &str = r#"
root=$1 kubelet=$2 node=$3 address=$4
echo "$node" >/proc/sys/kernel/hostname
mount --bind "$root" "$root"
cd "$root"
for path in /bin /sbin /lib /lib32 /lib64; do
  if [ -L $path ]; then [ -L .$path ] || cp -P $path .; elif [ -d $path ]; then mkdir -p .$path; mount --rbind $path .$path; fi
done
mkdir -p usr proc sys dev etc/ssl
[ ! -d /etc/alternatives ] || cp -a /etc/alternatives etc/
for path in /usr /sys /dev /etc/ssl; do mount --rbind $path .$path; done
mount -t proc proc proc
while read -r program; do
  : >"local/bin/${program##*/}"
  mount --bind "$program" "local/bin/${program##*/}"
done <programs
: >local/sbin/kubeadm-bed
mount --bind "$kubelet" local/sbin/kubeadm-bed
mount --rbind local usr/local
exec chroot . /usr/local/sbin/kubeadm-bed kubelet "$node" "$address"
"#;

/// Fake `crictl`, which knows `ps`, `logs`, `stop` and `exec`.
const CRICTL: &str = r#"#!/bin/bash
# Lists, shows and stops the containers of the fake kubelet.
command=$1
shift
case $command in
ps)
  quiet= name=
  while [ $# -gt 0 ]; do
    case $1 in
    -q | --quiet) quiet=1 ;;
    --name | --label) name=${2#io.kubernetes.container.name=}; shift ;;
    --name=*) name=${1#*=} ;;
    --label=*) name=${1##*=} ;;
    esac
    shift
  done
  row='%-14s %-48s %-21s %-8s %-24s %-8s %s\n'
  [ -n "$quiet" ] || printf "$row" CONTAINER IMAGE CREATED STATE NAME ATTEMPT POD
  for file in /run/crictl/*; do
    read -r id image since container pod attempt <"$file" 2>/dev/null || continue
    [ -z "$name" ] || [ "$name" = "$container" ] || continue
    if [ -n "$quiet" ]; then echo "$id"; else
      printf "$row" "$id" "$image" "$since" Running "$container" "$attempt" "$pod"
    fi
  done ;;
logs)
  for id; do :; done
  read -r _ _ _ container _ <"/run/crictl/$id" && cat "/var/log/containers/$container.log" ;;
stop) kill "$@" ;;
exec)
  while [ "${1#-}" != "$1" ]; do shift; done
  id=$1
  shift
  mapfile -d '' environment <"/proc/$id/environ"
  exec env -i "${environment[@]}" nsenter --mount --root --wd --target "$id" -- "$@" ;;
*) echo "crictl: $command is not supported here" >&2; exit 1 ;;
esac
"#;

/// Fake `systemctl`, which knows the service `kubelet`.
const SYSTEMCTL: &str = r#"#!/bin/sh
# Starts, stops and restarts the fake kubelet. Its containers run on, as with a container runtime.
case "$1 ${2%.service}" in
'stop kubelet') : >/run/kubelet/stopped ;;
'start kubelet') rm -f /run/kubelet/stopped ;;
'restart kubelet') rm -f /run/kubelet/stopped; : >/run/kubelet/restart ;;
*) echo "systemctl: $* is not supported here" >&2; exit 1 ;;
esac
"#;

/// Simulated host, whose processes end when it is dropped.
pub struct Host {
    name: String,
    address: String,
    root: PathBuf,
    /// Program that waits for the first process of the host.
    running: Option<(Child, u32)>,
}

impl Host {
    /// Makes the files of a host that has no cluster yet. `programs` appear in `/usr/local/bin`.
    ///
    /// # Errors
    /// The file system refuses.
    pub(crate) fn new(
        root: PathBuf,
        name: &str,
        address: &str,
        programs: &[PathBuf],
    ) -> io::Result<Host> {
        for folder in [
            "etc/kubernetes/manifests",
            "home/core",
            "local/bin",
            "local/sbin",
            "root",
            "run/kubelet",
            "tmp",
            "var/lib/etcd",
            "var/log/containers",
            "var/tmp",
        ] {
            fs::create_dir_all(root.join(folder))?;
        }
        fs::set_permissions(root.join("tmp"), fs::Permissions::from_mode(0o1777))?;
        fs::set_permissions(root.join("var/lib/etcd"), fs::Permissions::from_mode(0o700))?;
        for file in ["etc/passwd", "etc/group"] {
            fs::copy(Path::new("/").join(file), root.join(file))?;
        }
        fs::write(root.join("etc/nsswitch.conf"), "hosts: files\n")?;
        fs::write(root.join("etc/resolv.conf"), "")?;
        fs::write(root.join("etc/hosts"), format!("127.0.0.1 localhost\n{address} {name}\n"))?;
        let programs: String =
            programs.iter().map(|path| format!("{}\n", path.display())).collect();
        fs::write(root.join("programs"), programs)?;
        let host = Host { name: name.to_owned(), address: address.to_owned(), root, running: None };
        host.install("crictl", CRICTL)?;
        host.install("systemctl", SYSTEMCTL)?;
        Ok(host)
    }

    /// Writes a script to `/usr/local/bin`.
    ///
    /// # Errors
    /// The file system refuses.
    pub fn install(&self, name: &str, script: &str) -> io::Result<()> {
        let path = self.root.join("local/bin").join(name);
        fs::write(&path, script)?;
        fs::set_permissions(path, fs::Permissions::from_mode(0o755))
    }

    /// Starts the kubelet of host `n` of the network, and with it the static pods.
    ///
    /// # Panics
    /// The host does not start. The message has its log.
    pub(crate) fn start(&mut self, network: &Hosts, n: usize, kubelet: &Path) {
        let log = fs::File::create(self.root.join("kubelet.log")).expect("a log");
        let mut command = network.command(n, Path::new("unshare"));
        command
            .args(["--mount", "--uts", "--ipc", "--pid", "--fork", "--kill-child"])
            .args(["--propagation", "private", "sh", "-euc", SETUP, "host"])
            .arg(&self.root)
            .arg(kubelet)
            .args([&self.name, &self.address])
            .stdin(Stdio::piped())
            .stdout(log.try_clone().expect("a log"))
            .stderr(log);
        let mut child = command.spawn().expect("ip was used before");
        let first = until_some("the first process of a host", || {
            let ended = child.try_wait().expect("a child");
            assert!(ended.is_none(), "the host {} ended: {}", self.name, self.read("kubelet.log"));
            // The root directory is complete when the kubelet runs.
            let pid = child_of(child.id())?;
            let program = fs::read_link(format!("/proc/{pid}/exe")).ok()?;
            program.ends_with("kubeadm-bed").then_some(pid)
        });
        self.running = Some((child, first));
    }

    /// Ends all processes of the host at once, as a power failure does. The files stay.
    pub fn power_off(&mut self) {
        if let Some((mut child, _)) = self.running.take() {
            // The end of the input ends the first process, and with it all others.
            drop(child.stdin.take());
            let _ = child.wait();
        }
    }

    /// Returns whether the host is switched on.
    pub fn is_on(&self) -> bool {
        self.running.is_some()
    }

    /// Returns the name of the node.
    pub fn name(&self) -> &str {
        &self.name
    }

    /// Returns the IP address.
    pub fn address(&self) -> &str {
        &self.address
    }

    /// Returns the path on this machine of a path of the host, such as `/etc/kubernetes`.
    pub fn path(&self, path: &str) -> PathBuf {
        self.root.join(path.trim_start_matches('/'))
    }

    /// Reads a file of the host. A missing file is empty.
    pub fn read(&self, path: &str) -> String {
        fs::read_to_string(self.path(path)).unwrap_or_default()
    }

    /// Returns a command that runs a shell line as root on the host.
    ///
    /// # Panics
    /// The host is switched off.
    pub fn shell(&self, line: &str) -> Command {
        let (_, first) = self.running.as_ref().expect("the host is switched on");
        let mut command = Command::new("nsenter");
        command
            .args(["--mount", "--uts", "--ipc", "--net", "--pid", "--root", "--wd"])
            .args(["--target", &first.to_string(), "--", "bash", "-c", &format!("cd\n{line}")])
            .env("PATH", "/usr/local/bin:/usr/local/sbin:/usr/bin:/usr/sbin:/bin:/sbin")
            .env("HOME", "/root")
            .stdin(Stdio::null());
        command
    }

    /// Runs a shell line as root on the host, and returns its output.
    ///
    /// # Panics
    /// The line fails.
    pub fn run(&self, line: &str) -> String {
        let told = self.shell(line).output().expect("nsenter is there");
        succeeded(&format!("{}: {line}", self.name), &told)
    }

    /// Returns every file below a folder with its content, by path.
    pub fn files(&self, folder: &str) -> BTreeMap<PathBuf, Vec<u8>> {
        let (mut all, mut todo) = (BTreeMap::new(), vec![self.path(folder)]);
        while let Some(folder) = todo.pop() {
            for entry in fs::read_dir(folder).into_iter().flatten().flatten() {
                let path = entry.path();
                if path.is_dir() {
                    todo.push(path);
                } else if let Ok(bytes) = fs::read(&path) {
                    all.insert(path, bytes);
                }
            }
        }
        all
    }

    /// Returns the process ids of a container, as the host sees them.
    pub fn pids(&self, container: &str) -> Vec<u32> {
        let rows = fs::read_dir(self.path("/run/crictl")).into_iter().flatten().flatten();
        let rows = rows.filter_map(|file| fs::read_to_string(file.path()).ok());
        rows.filter_map(|row| {
            let mut words = row.split(' ');
            let pid = words.next()?.parse().ok()?;
            (words.nth(2)? == container).then_some(pid)
        })
        .collect()
    }
}

impl Drop for Host {
    fn drop(&mut self) {
        self.power_off();
    }
}

/// Returns the output of a command that must succeed.
///
/// # Panics
/// The command has failed.
pub(crate) fn succeeded(line: &str, told: &Output) -> String {
    let out = String::from_utf8_lossy(&told.stdout).into_owned();
    assert!(
        told.status.success(),
        "{line}\n{}\n{out}{}",
        told.status,
        String::from_utf8_lossy(&told.stderr)
    );
    out
}

/// Returns a child of the process `parent`.
fn child_of(parent: u32) -> Option<u32> {
    let pids = fs::read_dir("/proc").ok()?.flatten();
    let mut pids = pids.filter_map(|entry| entry.file_name().to_str()?.parse::<u32>().ok());
    pids.find(|pid| {
        let stat = fs::read_to_string(format!("/proc/{pid}/stat")).unwrap_or_default();
        // The name in parentheses may contain spaces.
        let after = stat.rsplit_once(") ").map(|(_, after)| after.to_owned());
        let parent_of = after.and_then(|after| after.split(' ').nth(1)?.parse::<u32>().ok());
        parent_of == Some(parent)
    })
}
