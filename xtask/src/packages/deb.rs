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

use mainstay_cli::args::Program;
use mainstay_cli::completion;

use super::shared_libraries::SharedLibraries;
use super::stage::{StagingDir, gzip, io_error, sum};
use super::{PROGRAMS, PackageOptions, man, tables, version};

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
pub(super) fn make(options: &PackageOptions, package: Package) -> Result<PathBuf, String> {
    let work = options.to.join(format!("deb-{}", options.arch.debian()));
    let files = StagingDir::new(work.join("files"))?;
    let control = StagingDir::new(work.join("control"))?;
    for program in PROGRAMS.into_iter().filter(|program| package.has(program)) {
        files.copy(&options.program(program), &format!("usr/bin/{program}"), 0o755)?;
    }
    if package == Package::Server {
        files.copy(
            Path::new("deploy/etcd.service"),
            "usr/lib/systemd/system/etcd.service",
            0o644,
        )?;
        for script in SCRIPTS {
            control.copy(&Path::new("deploy/debian").join(script), script, 0o755)?;
        }
    }
    documents(options, package, &files)?;
    for program in [tables::etcd(), tables::ETCDCTL, tables::ETCDUTL] {
        if package.has(program.name) {
            completions(program, &files)?;
        }
    }
    let (size, sums) = content(files.root())?;
    control.write("control", header(options, package, size)?.as_bytes(), 0o644)?;
    control.write("md5sums", sums.as_bytes(), 0o644)?;
    let mut archive = Archive::new(options.time);
    archive.add("debian-binary", b"2.0\n");
    for (name, stage) in [("control.tar", control), ("data.tar", files)] {
        let path = work.join(name);
        stage.pack(&path, options.time)?;
        let path = gzip(&path, "--fast")?;
        archive.add(&format!("{name}.gz"), &fs::read(&path).map_err(|e| io_error(&path, &e))?);
    }
    let name = format!("{}_{}_{}.deb", package.name(), version("+"), options.arch.debian());
    let path = options.to.join(name);
    fs::write(&path, archive.bytes).map_err(|e| io_error(&path, &e))?;
    fs::remove_dir_all(&work).map_err(|e| io_error(&work, &e))?;
    Ok(path)
}

/// Man pages, and what Debian wants to know of every package.
fn documents(options: &PackageOptions, package: Package, files: &StagingDir) -> Result<(), String> {
    let date = options.date("+%Y-%m-%d")?;
    let environment: &[&str] = &[
        "Every flag --x-y of a member is also the variable ETCD_X_Y. A flag on the command line \
         and the same variable together stop the start.",
        "With --config-file only the file counts.",
    ];
    let places: &[&str] = &[
        "/etc/default/etcd: variables for the member of etcd.service.",
        "/var/lib/etcd/default: its data.",
    ];
    let of_client: &[&str] = &["Every flag --x-y before a command is also ETCDCTL_X_Y."];
    let of_member = [("ENVIRONMENT", environment), ("FILES", places)];
    let pages = [
        (man::page(tables::etcd(), &date, &of_member), "etcd"),
        (man::page(tables::ETCDCTL, &date, &[("ENVIRONMENT", of_client)]), "etcdctl"),
        (man::page(tables::ETCDUTL, &date, &[]), "etcdutl"),
    ];
    for (page, program) in pages.iter().filter(|(_, program)| package.has(program)) {
        let path = format!("usr/share/man/man1/{program}.1");
        files.write(&path, page.as_bytes(), 0o644)?;
        gzip(&files.root().join(path), "--best")?;
    }
    let folder = &format!("usr/share/doc/{}", package.name());
    let copyright = format!(
        "Mainstay: etcd, written in Rust.\n\nCopyright {} the authors of Mainstay\n\n\
         License: {license}, in full in /usr/share/common-licenses/{license}\n",
        options.date("+%Y")?,
        license = env!("CARGO_PKG_LICENSE"),
    );
    files.write(&format!("{folder}/copyright"), copyright.as_bytes(), 0o644)?;
    let entry = format!(
        "mainstay ({}) unstable; urgency=medium\n\n  * CHANGELOG.md.gz says what has changed.\n\n \
         -- {MAINTAINER}  {}\n",
        version("+"),
        options.date("+%a, %d %b %Y %T %z")?,
    );
    files.write(&format!("{folder}/changelog"), entry.as_bytes(), 0o644)?;
    files.copy(Path::new("CHANGELOG.md"), &format!("{folder}/CHANGELOG.md"), 0o644)?;
    for file in ["changelog", "CHANGELOG.md"] {
        gzip(&files.root().join(folder).join(file), "--best")?;
    }
    Ok(())
}

/// The script for each shell, where the shell looks for it.
fn completions(program: &Program, files: &StagingDir) -> Result<(), String> {
    let name = program.name;
    for (shell, path) in [
        (completion::BASH, format!("bash-completion/completions/{name}")),
        (completion::ZSH, format!("zsh/vendor-completions/_{name}")),
        (completion::FISH, format!("fish/vendor_completions.d/{name}.fish")),
    ] {
        let script = completion::script(program, shell.name).ok_or("no script for a shell")?;
        files.write(&format!("usr/share/{path}"), script.as_bytes(), 0o644)?;
    }
    Ok(())
}

/// The size of all files in bytes, and the lines of `md5sums`.
fn content(root: &Path) -> Result<(u64, String), String> {
    let (mut files, mut todo, mut size) = (Vec::new(), vec![root.to_owned()], 0);
    while let Some(folder) = todo.pop() {
        for entry in fs::read_dir(&folder).map_err(|e| io_error(&folder, &e))? {
            let entry = entry.map_err(|e| io_error(&folder, &e))?;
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
fn header(options: &PackageOptions, package: Package, size: u64) -> Result<String, String> {
    let (name, version, arch) = (package.name(), version("+"), options.arch.debian());
    let (kib, needs) = (size.div_ceil(1024), depends(&options.shared_libraries()?)?);
    let rest = match package {
        Package::Server => format!(
            "Depends: adduser, {needs}\nProvides: etcd-client (= {version})\n\
             Conflicts: etcd, etcd-client\nReplaces: etcd, etcd-client\n\
             Description: etcd, written in Rust (Mainstay): member, client and tools\n \
             A replicated key-value store with the interfaces, flags and files of etcd.\n \
             It takes the place of Debian's etcd-server and etcd-client, with their data\n \
             and configuration.\n"
        ),
        Package::Client => format!(
            "Depends: {needs}\n\
             Description: etcd, written in Rust (Mainstay): etcdctl and etcdutl\n \
             The client and the tools for snapshots and data directories. This package\n \
             starts no member.\n"
        ),
    };
    Ok(format!(
        "Package: {name}\nSource: mainstay\nVersion: {version}\nArchitecture: {arch}\n\
         Maintainer: {MAINTAINER}\nInstalled-Size: {kib}\nSection: net\nPriority: optional\n{rest}"
    ))
}

/// Debian's packages with the libraries that the programs need.
fn depends(needs: &SharedLibraries) -> Result<String, String> {
    let mut packages = Vec::new();
    for library in &needs.libraries {
        let package = match library.split(".so").next().unwrap_or_default() {
            "libgcc_s" => "libgcc-s1".to_owned(),
            "libc" | "libm" => format!("libc6 (>= {}.{})", needs.glibc.0, needs.glibc.1),
            name if name.starts_with("ld-linux") => continue,
            _ => return Err(format!("no package of Debian's is known for {library}")),
        };
        if !packages.contains(&package) {
            packages.push(package);
        }
    }
    Ok(packages.join(", "))
}

/// An archive of the kind that dpkg reads: a line of 60 bytes before each file, at even places.
struct Archive {
    bytes: Vec<u8>,
    time: u64,
}

impl Archive {
    fn new(time: u64) -> Archive {
        Archive { bytes: b"!<arch>\n".to_vec(), time }
    }

    /// Adds a file of root's that everybody may read. Its name has at most 16 letters.
    fn add(&mut self, name: &str, bytes: &[u8]) {
        let (time, size) = (self.time, bytes.len());
        let line = format!("{name:<16}{time:<12}{:<6}{:<6}{:<8}{size:<10}`\n", 0, 0, 100_644);
        self.bytes.extend_from_slice(line.as_bytes());
        self.bytes.extend_from_slice(bytes);
        if size % 2 == 1 {
            self.bytes.push(b'\n');
        }
    }
}
