//! Builds the Debian packages.
//!
//! They have the same names as Debian's own packages and a higher version, so installing one is an
//! upgrade. Under a different name, the server package would displace Debian's, and purging the
//! leftovers of that package later would delete `/var/lib/etcd`.
//!
//! `/etc/default/etcd` is deliberately not packaged, so dpkg neither overwrites the administrator's
//! settings nor prompts about them.

use std::fmt::Write as _;
use std::fs;
use std::path::{Path, PathBuf};
use std::process::Command;

use mainstay_types::ETCD_VERSION;

use super::binaries::add_scripts_and_links;
use super::staging::{StagingDir, checksum_file, gzip, io_error, run_tool};
use super::{ArchBuild, BINARIES, man_pages};

/// The scripts in `deploy/debian` that dpkg runs on installation and removal.
const MAINTAINER_SCRIPTS: [&str; 3] = ["postinst", "prerm", "postrm"];

/// The systemd units in `deploy`. Installing the package enables only the first.
const UNITS: [&str; 2] = ["etcd.service", "etcd-supervised.service"];

/// Contact for questions about the package.
const MAINTAINER: &str = "Mainstay <root@localhost>";

/// The two Debian packages, which cannot be installed together.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum DebPackage {
    /// All binaries, plus the systemd units that run a member.
    Server,
    /// Only the tools, for hosts where etcd runs in a pod.
    Client,
}

impl DebPackage {
    fn name(self) -> &'static str {
        match self {
            DebPackage::Server => "etcd-server",
            DebPackage::Client => "etcd-client",
        }
    }

    fn includes_binary(self, binary: &str) -> bool {
        self == DebPackage::Server || binary != "etcd"
    }
}

/// Builds a `.deb` file and returns its path.
pub(super) fn build_package(build: &ArchBuild, package: DebPackage) -> anyhow::Result<PathBuf> {
    let work_dir = build.output_dir.join(format!("deb-{}", build.arch.debian_name()));
    let staging = StagingDir::new(work_dir.join("files"))?;
    for binary in BINARIES.into_iter().filter(|binary| package.includes_binary(binary)) {
        staging.copy(&build.binary_path(binary), &format!("usr/bin/{binary}"), 0o755)?;
    }
    add_scripts_and_links(&staging, "usr/bin/")?;
    if package == DebPackage::Server {
        for unit in UNITS {
            let source = Path::new("deploy").join(unit);
            staging.copy(&source, &format!("usr/lib/systemd/system/{unit}"), 0o644)?;
        }
    }

    add_documentation(build, package, &staging)?;
    for command in man_pages::cli_definitions() {
        if package.includes_binary(command.get_name()) {
            man_pages::write_pages_and_completions(
                command,
                &build.format_mtime("%Y-%m-%d")?,
                &staging,
            )?;
        }
    }

    let FileInventory { total_bytes, md5sums } = take_file_inventory(staging.root())?;
    staging.write(
        "DEBIAN/control",
        render_control_file(build, package, total_bytes).as_bytes(),
        0o644,
    )?;
    staging.write("DEBIAN/md5sums", md5sums.as_bytes(), 0o644)?;
    if package == DebPackage::Server {
        for script in MAINTAINER_SCRIPTS {
            staging.copy(
                &Path::new("deploy/debian").join(script),
                &format!("DEBIAN/{script}"),
                0o755,
            )?;
        }
    }

    let name = format!("{}_{}_{}.deb", package.name(), debian_version(), build.arch.debian_name());
    let path = build.output_dir.join(name);
    let mut dpkg = Command::new("dpkg-deb");
    dpkg.env("SOURCE_DATE_EPOCH", build.mtime_secs.to_string());
    dpkg.args(["--build", "--root-owner-group", "-Zgzip", "-z1"]);
    run_tool(dpkg.arg(staging.root()).arg(&path))?;

    fs::remove_dir_all(&work_dir).map_err(|e| io_error(&work_dir, &e))?;
    Ok(path)
}

/// Returns the version of the packages, such as `3.7.5+mainstay0.3.0~dev`.
///
/// dpkg sorts `~dev` before the release, but would take `-dev` for a later revision of it.
fn debian_version() -> String {
    let mainstay_version = env!("CARGO_PKG_VERSION").replace('-', "~");
    format!("{ETCD_VERSION}+mainstay{mainstay_version}")
}

/// Adds the copyright file and changelog that Debian requires in every package.
fn add_documentation(
    build: &ArchBuild,
    package: DebPackage,
    staging: &StagingDir,
) -> anyhow::Result<()> {
    let doc_dir = &format!("usr/share/doc/{}", package.name());
    let copyright = format!(
        "Mainstay: etcd, written in Rust.\n\nCopyright {} the authors of Mainstay\n\n\
         License: {license}, in full in /usr/share/common-licenses/{license}\n\n\
         The programs contain the GNU C Library, under /usr/share/common-licenses/LGPL-2.1.\n",
        build.format_mtime("%Y")?,
        license = env!("CARGO_PKG_LICENSE"),
    );
    staging.write(&format!("{doc_dir}/copyright"), copyright.as_bytes(), 0o644)?;
    build.dependencies.write_licenses(staging, doc_dir)?;

    let changelog_entry = format!(
        "mainstay ({}) unstable; urgency=medium\n\n  * CHANGELOG.md.gz says what has changed.\n\n \
         -- {MAINTAINER}  {}\n",
        debian_version(),
        build.format_mtime("%a, %d %b %Y %T %z")?,
    );
    staging.write(&format!("{doc_dir}/changelog"), changelog_entry.as_bytes(), 0o644)?;
    staging.copy(Path::new("CHANGELOG.md"), &format!("{doc_dir}/CHANGELOG.md"), 0o644)?;
    for file in ["changelog", "CHANGELOG.md"] {
        gzip(&staging.root().join(doc_dir).join(file), "--best")?;
    }
    Ok(())
}

/// The size and checksums of the files in a package.
struct FileInventory {
    total_bytes: u64,
    /// The contents of `DEBIAN/md5sums`.
    md5sums: String,
}

fn take_file_inventory(root: &Path) -> anyhow::Result<FileInventory> {
    let mut paths = Vec::new();
    let mut pending_dirs = vec![root.to_owned()];
    let mut total_bytes = 0;
    while let Some(directory) = pending_dirs.pop() {
        for entry in fs::read_dir(&directory).map_err(|e| io_error(&directory, &e))? {
            let entry = entry.map_err(|e| io_error(&directory, &e))?;
            let metadata = entry.metadata().map_err(|e| io_error(&entry.path(), &e))?;
            if metadata.is_dir() {
                pending_dirs.push(entry.path());
            } else if metadata.is_file() {
                total_bytes += metadata.len();
                paths.push(entry.path());
            }
        }
    }
    paths.sort_unstable();

    let mut md5sums = String::new();
    for path in paths {
        let name = path.strip_prefix(root).unwrap_or(&path).display();
        // Writing to a String cannot fail.
        let _ = writeln!(md5sums, "{}  {name}", checksum_file("md5sum", &path)?);
    }
    Ok(FileInventory { total_bytes, md5sums })
}

/// Returns the contents of `DEBIAN/control`.
fn render_control_file(build: &ArchBuild, package: DebPackage, total_bytes: u64) -> String {
    let name = package.name();
    let version = debian_version();
    let arch = build.arch.debian_name();
    let size_kib = total_bytes.div_ceil(1024);

    let package_fields = match package {
        DebPackage::Server => format!(
            "Depends: adduser\nProvides: etcd-client (= {version})\n\
             Conflicts: etcd, etcd-client\nReplaces: etcd, etcd-client\n\
             Description: etcd, written in Rust (Mainstay): member, client and tools\n \
             A replicated key-value store with the interfaces, flags and files of etcd.\n \
             It takes the place of Debian's etcd-server and etcd-client, with their data\n \
             and configuration.\n"
        ),
        // Debian 13 ships etcdutl in etcd-server, hence the `Replaces` field.
        DebPackage::Client => format!(
            "Replaces: etcd-server (<< {version})\n\
             Description: etcd, written in Rust (Mainstay): etcdctl and etcdutl\n \
             The client, the tools for snapshots and data directories, and backup and\n \
             restore for control plane hosts. This package starts no member.\n"
        ),
    };

    format!(
        "Package: {name}\nSource: mainstay\nVersion: {version}\nArchitecture: {arch}\n\
         Maintainer: {MAINTAINER}\nInstalled-Size: {size_kib}\nSection: net\nPriority: optional\n{package_fields}"
    )
}
