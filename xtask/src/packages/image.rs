//! The OCI image, as one file for all architectures, which containerd, Docker and Podman load.
//!
//! Programs are where registry.k8s.io/etcd has them. BusyBox serves probes, `kubectl exec` and
//! `kubectl cp`. The name is REPOSITORY/etcd:TAG, which kubeadm makes of `imageRepository` and
//! `imageTag`; kubeadm chooses etcd's flags by the version that the tag begins with.

use std::fs;
use std::path::{Path, PathBuf};
use std::process::Command;

use anyhow::{Context as _, anyhow};
use serde_json::{Value, json};

use super::programs::check_static;
use super::stage::{StagingDir, gzip, io_error, run, sum};
use super::{Arch, PROGRAMS, PackageOptions, version};

/// Debian's package with a shell that needs no library.
const BUSYBOX: &str = "busybox-static";
/// Commands of BusyBox that get a name in `/bin`. `busybox NAME` runs the others.
const COMMANDS: &str = "awk base64 basename cat chmod chown chroot clear cmp cp cut date dd df diff \
    dirname du echo env false find grep gunzip gzip head hexdump hostname id kill less ln ls mkdir \
    mktemp mv nc netstat nslookup od printf ps pwd readlink realpath rm rmdir sed sh sha256sum sleep \
    sort stat strings sync tail tar tee test timeout top touch tr true uname uniq vi watch wc wget \
    which xargs";
/// The CAs of this machine, for discovery over https.
const AUTHORITIES: &str = "/etc/ssl/certs/ca-certificates.crt";

/// Writes the image with one platform for each of `builds`, and returns its path.
pub(super) fn make(
    builds: &[PackageOptions],
    repository: &str,
    root: Option<&Path>,
) -> anyhow::Result<PathBuf> {
    let to = &builds[0].to;
    let time = builds[0].time;
    let work = to.join("image");
    let name = format!("{repository}/etcd:{}", version("-"));
    let blobs = StagingDir::new(work.join("blobs"))?;
    let mut manifests = Vec::new();
    let mut docker = Vec::new();
    for options in builds {
        let arch = options.arch.debian();
        let files = StagingDir::new(work.join("files"))?;
        let root = match root {
            Some(root) => root.to_owned(),
            None => debian(options.arch, StagingDir::new(work.join("debian"))?.root())?,
        };
        fill(options, &root, &files)?;
        let (config, layer) = add_platform(options, &files, &blobs)?;
        let manifest = json!({
            "schemaVersion": 2,
            "mediaType": media("manifest.v1+json"),
            "config": config.descriptor("config.v1+json"),
            "layers": [layer.descriptor("layer.v1.tar+gzip")],
        });
        let mut manifest = add_json(&blobs, &manifest)?.descriptor("manifest.v1+json");
        manifest["platform"] = json!({ "architecture": arch, "os": "linux" });
        manifests.push(manifest);
        // Docker's own format has one platform per tag. Upstream etcd has the same suffixes.
        let tag = if docker.is_empty() { name.clone() } else { format!("{name}-{arch}") };
        docker
            .push(json!({ "Config": config.path(), "RepoTags": [tag], "Layers": [layer.path()] }));
    }
    let mut image = add_json(&blobs, &index(&manifests))?.descriptor("index.v1+json");
    image["annotations"] = json!({
        "io.containerd.image.name": name,
        "org.opencontainers.image.ref.name": version("-"),
    });
    for (file, value) in [
        ("oci-layout", json!({ "imageLayoutVersion": "1.0.0" })),
        ("index.json", index(&[image])),
        ("manifest.json", json!(docker)),
    ] {
        blobs.write(file, value.to_string().as_bytes(), 0o644)?;
    }
    let path = to.join(format!("etcd-{}-image.tar", version("-")));
    blobs.pack(&path, time)?;
    fs::remove_dir_all(&work).map_err(|e| io_error(&work, &e))?;
    eprintln!("{name}");
    Ok(path)
}

fn index(manifests: &[Value]) -> Value {
    json!({ "schemaVersion": 2, "mediaType": media("index.v1+json"), "manifests": manifests })
}

fn media(kind: &str) -> String {
    format!("application/vnd.oci.image.{kind}")
}

/// Adds every file that a container sees.
fn fill(options: &PackageOptions, root: &Path, files: &StagingDir) -> anyhow::Result<()> {
    for program in PROGRAMS {
        let path = format!("usr/local/bin/{program}");
        files.copy(&options.program(program), &path, 0o755)?;
    }
    // Packages of Debian 13 and later have no files in `/bin`.
    let mut busybox =
        ["bin", "usr/bin"].into_iter().map(|directory| root.join(directory).join("busybox"));
    let busybox = busybox.find(|path| path.is_file());
    let busybox = busybox.with_context(|| format!("{} has no busybox", root.display()))?;
    check_static(&busybox, options.arch).with_context(|| format!("install {BUSYBOX}"))?;
    files.copy(&busybox, "bin/busybox", 0o755)?;
    for command in COMMANDS.split_whitespace() {
        files.link(&format!("bin/{command}"), "busybox")?;
    }
    let notice = format!("usr/share/doc/{BUSYBOX}/copyright");
    if root.join(&notice).is_file() {
        files.copy(&root.join(&notice), &notice, 0o644)?;
    }
    if Path::new(AUTHORITIES).is_file() {
        files.copy(Path::new(AUTHORITIES), AUTHORITIES.trim_start_matches('/'), 0o644)?;
    }
    options.dependencies.write_licenses(files, "usr/share/doc/etcd")?;
    files.write("etc/passwd", b"root:x:0:0:root:/root:/bin/sh\n", 0o644)?;
    files.write("etc/group", b"root:x:0:\n", 0o644)?;
    files.write("etc/nsswitch.conf", b"hosts: files dns\n", 0o644)?;
    files.directory("root", 0o700)?;
    files.directory("tmp", 0o1777)?;
    files.directory("var/lib/etcd", 0o700)
}

/// Unpacks Debian's current BusyBox for the architecture, which the system itself may lack. The
/// system's own lists and packages stay as they are.
fn debian(arch: Arch, work: &Path) -> anyhow::Result<PathBuf> {
    for directory in ["state/lists/partial", "cache/archives/partial", "packages", "root"] {
        let directory = work.join(directory);
        fs::create_dir_all(&directory).map_err(|e| io_error(&directory, &e))?;
    }
    let work = fs::canonicalize(work).map_err(|e| io_error(work, &e))?;
    let status = work.join("status");
    fs::write(&status, "").map_err(|e| io_error(&status, &e))?;
    let apt = || {
        let mut apt = Command::new("apt-get");
        apt.current_dir(work.join("packages")).arg("--quiet=2");
        for (option, value) in [
            ("Dir::State", work.join("state").display().to_string()),
            ("Dir::State::status", status.display().to_string()),
            ("Dir::Cache", work.join("cache").display().to_string()),
            ("APT::Architecture", arch.debian().to_owned()),
            ("APT::Architectures", arch.debian().to_owned()),
            ("APT::Sandbox::User", "root".to_owned()),
            ("Acquire::Languages", "none".to_owned()),
        ] {
            apt.arg("-o").arg(format!("{option}={value}"));
        }
        apt
    };
    let without = |e| anyhow!("{e:#}; --root DIR takes BusyBox from there, not by apt");
    run(apt().arg("update")).map_err(without)?;
    run(apt().arg("download").arg(BUSYBOX)).map_err(without)?;
    let packages = work.join("packages");
    let root = work.join("root");
    for entry in fs::read_dir(&packages).map_err(|e| io_error(&packages, &e))?.flatten() {
        run(Command::new("dpkg-deb").arg("--extract").arg(entry.path()).arg(&root))?;
    }
    Ok(root)
}

/// Packs the files as the only layer of a platform, and returns its configuration and that layer.
fn add_platform(
    options: &PackageOptions,
    files: &StagingDir,
    blobs: &StagingDir,
) -> anyhow::Result<(Blob, Blob)> {
    let layer = blobs.root().join("layer.tar");
    files.pack(&layer, options.time)?;
    let unpacked = sum("sha256sum", &layer)?;
    let layer = add(blobs, &gzip(&layer, "--fast")?)?;
    let arch = options.arch.debian();
    let created = options.date("%Y-%m-%dT%H:%M:%SZ")?;
    let config = json!({
        "architecture": arch,
        "os": "linux",
        "created": created,
        "config": {
            "Env": ["PATH=/usr/local/sbin:/usr/local/bin:/usr/sbin:/usr/bin:/sbin:/bin"],
            // `kubectl cp` needs the working directory of Kubernetes' image. Without a command, the
            // data directory is where the image of etcd's own releases has it.
            "Cmd": ["/bin/sh", "-c", "cd /var/lib/etcd && exec /usr/local/bin/etcd"],
            "WorkingDir": "/",
            "ExposedPorts": { "2379/tcp": {}, "2380/tcp": {} },
            "Labels": {
                "org.opencontainers.image.title": "etcd (Mainstay)",
                "org.opencontainers.image.version": version("-"),
                "org.opencontainers.image.licenses": env!("CARGO_PKG_LICENSE"),
            },
        },
        "rootfs": { "type": "layers", "diff_ids": [format!("sha256:{unpacked}")] },
        "history": [{ "created": created, "created_by": "cargo xtask image" }],
    });
    Ok((add_json(blobs, &config)?, layer))
}

/// A file that is named for its sum.
struct Blob {
    sum: String,
    size: u64,
}

impl Blob {
    fn path(&self) -> String {
        format!("blobs/sha256/{}", self.sum)
    }

    fn descriptor(&self, kind: &str) -> Value {
        let digest = format!("sha256:{}", self.sum);
        json!({ "mediaType": media(kind), "digest": digest, "size": self.size })
    }
}

fn add_json(blobs: &StagingDir, value: &Value) -> anyhow::Result<Blob> {
    blobs.write("new.json", value.to_string().as_bytes(), 0o644)?;
    add(blobs, &blobs.root().join("new.json"))
}

/// Gives a file of the directory its name.
fn add(blobs: &StagingDir, path: &Path) -> anyhow::Result<Blob> {
    let size = fs::metadata(path).map_err(|e| io_error(path, &e))?.len();
    let blob = Blob { sum: sum("sha256sum", path)?, size };
    blobs.directory("blobs/sha256", 0o755)?;
    fs::rename(path, blobs.root().join(blob.path())).map_err(|e| io_error(path, &e))?;
    blobs.mode(Path::new(&blob.path()), 0o644)?;
    Ok(blob)
}
