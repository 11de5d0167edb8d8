//! The Debian packages.
//!
//! The packages have the names of Debian's own, and a higher version: to install one is an upgrade.
//! A server of another name would replace Debian's, and a later purge of what was left of that one
//! would delete `/var/lib/etcd`.
//!
//! `/etc/default/etcd` is not in the package, so that what an operator wrote there stays, and
//! nothing is asked about it.

use std::fmt::Write as _;
use std::fs;
use std::path::{Path, PathBuf};
use std::process::Command;

use super::stage::{StagingDir, gzip, io_error, run, sum};
use super::{PROGRAMS, PackageOptions, manuals, version};

/// Scripts of `deploy/debian` that dpkg runs.
const SCRIPTS: [&str; 3] = ["postinst", "prerm", "postrm"];

/// Contact for questions about the package.
const MAINTAINER: &str = "Mainstay <root@localhost>";

/// One of the two packages, of which a host has at most one.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Package {
    /// All programs, and a unit that starts a member.
    Server,
    /// The tools alone, for hosts whose member is a pod.
    Client,
}

impl Package {
    fn name(self) -> &'static str {
        match self {
            Package::Server => "etcd-server",
            Package::Client => "etcd-client",
        }
    }

    fn has(self, program: &str) -> bool {
        self == Package::Server || program != "etcd"
    }
}

/// Writes a package, and returns its path.
pub(super) fn make(options: &PackageOptions, package: Package) -> anyhow::Result<PathBuf> {
    let work = options.to.join(format!("deb-{}", options.arch.debian()));
    let files = StagingDir::new(work.join("files"))?;
    for program in PROGRAMS.into_iter().filter(|program| package.has(program)) {
        files.copy(&options.program(program), &format!("usr/bin/{program}"), 0o755)?;
    }
    if package == Package::Server {
        files.copy(
            Path::new("deploy/etcd.service"),
            "usr/lib/systemd/system/etcd.service",
            0o644,
        )?;
    }
    documents(options, package, &files)?;
    for program in manuals::programs().into_iter().filter(|it| package.has(it.get_name())) {
        manuals::write(program, &options.date("%Y-%m-%d")?, &files)?;
    }
    let (size, sums) = content(files.root())?;
    files.write("DEBIAN/control", header(options, package, size).as_bytes(), 0o644)?;
    files.write("DEBIAN/md5sums", sums.as_bytes(), 0o644)?;
    for script in SCRIPTS.into_iter().filter(|_| package == Package::Server) {
        files.copy(&Path::new("deploy/debian").join(script), &format!("DEBIAN/{script}"), 0o755)?;
    }
    let name = format!("{}_{}_{}.deb", package.name(), version("+"), options.arch.debian());
    let path = options.to.join(name);
    let mut dpkg = Command::new("dpkg-deb");
    dpkg.env("SOURCE_DATE_EPOCH", options.time.to_string());
    run(dpkg
        .args(["--build", "--root-owner-group", "-Zgzip", "-z1"])
        .arg(files.root())
        .arg(&path))?;
    fs::remove_dir_all(&work).map_err(|e| io_error(&work, &e))?;
    Ok(path)
}

/// Adds the copyright and the changelog, which Debian wants of every package.
fn documents(options: &PackageOptions, package: Package, files: &StagingDir) -> anyhow::Result<()> {
    let directory = &format!("usr/share/doc/{}", package.name());
    let copyright = format!(
        "Mainstay: etcd, written in Rust.\n\nCopyright {} the authors of Mainstay\n\n\
         License: {license}, in full in /usr/share/common-licenses/{license}\n\n\
         The programs contain the GNU C Library, under /usr/share/common-licenses/LGPL-2.1.\n",
        options.date("%Y")?,
        license = env!("CARGO_PKG_LICENSE"),
    );
    files.write(&format!("{directory}/copyright"), copyright.as_bytes(), 0o644)?;
    options.dependencies.write_licenses(files, directory)?;
    let entry = format!(
        "mainstay ({}) unstable; urgency=medium\n\n  * CHANGELOG.md.gz says what has changed.\n\n \
         -- {MAINTAINER}  {}\n",
        version("+"),
        options.date("%a, %d %b %Y %T %z")?,
    );
    files.write(&format!("{directory}/changelog"), entry.as_bytes(), 0o644)?;
    files.copy(Path::new("CHANGELOG.md"), &format!("{directory}/CHANGELOG.md"), 0o644)?;
    for file in ["changelog", "CHANGELOG.md"] {
        gzip(&files.root().join(directory).join(file), "--best")?;
    }
    Ok(())
}

/// The size of all files in bytes, and the lines of `md5sums`.
fn content(root: &Path) -> anyhow::Result<(u64, String)> {
    let mut files = Vec::new();
    let mut todo = vec![root.to_owned()];
    let mut size = 0;
    while let Some(directory) = todo.pop() {
        for entry in fs::read_dir(&directory).map_err(|e| io_error(&directory, &e))? {
            let entry = entry.map_err(|e| io_error(&directory, &e))?;
            let about = entry.metadata().map_err(|e| io_error(&entry.path(), &e))?;
            if about.is_dir() {
                todo.push(entry.path());
            } else {
                size += about.len();
                files.push(entry.path());
            }
        }
    }
    files.sort_unstable();
    let mut sums = String::new();
    for path in files {
        let name = path.strip_prefix(root).unwrap_or(&path).display();
        // Writing to a String cannot fail.
        let _ = writeln!(sums, "{}  {name}", sum("md5sum", &path)?);
    }
    Ok((size, sums))
}

/// The file `control`.
fn header(options: &PackageOptions, package: Package, size: u64) -> String {
    let name = package.name();
    let version = version("+");
    let arch = options.arch.debian();
    let kib = size.div_ceil(1024);
    let rest = match package {
        Package::Server => format!(
            "Depends: adduser\nProvides: etcd-client (= {version})\n\
             Conflicts: etcd, etcd-client\nReplaces: etcd, etcd-client\n\
             Description: etcd, written in Rust (Mainstay): member, client and tools\n \
             A replicated key-value store with the interfaces, flags and files of etcd.\n \
             It takes the place of Debian's etcd-server and etcd-client, with their data\n \
             and configuration.\n"
        ),
        // Debian 13 has etcdutl in its etcd-server.
        Package::Client => format!(
            "Replaces: etcd-server (<< {version})\n\
             Description: etcd, written in Rust (Mainstay): etcdctl and etcdutl\n \
             The client, the tools for snapshots and data directories, and backup and\n \
             restore for control plane hosts. This package starts no member.\n"
        ),
    };
    format!(
        "Package: {name}\nSource: mainstay\nVersion: {version}\nArchitecture: {arch}\n\
         Maintainer: {MAINTAINER}\nInstalled-Size: {kib}\nSection: net\nPriority: optional\n{rest}"
    )
}
