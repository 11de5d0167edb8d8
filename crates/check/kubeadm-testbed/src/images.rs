//! Container images for the hosts: Mainstay (from `cargo xtask image`) and upstream etcd.

use std::fs;
use std::path::{Path, PathBuf};
use std::process::Command;

use mainstay_testing::workspace_binaries;

use crate::realkube::{Realkube, expect_success};

/// Root of the repository.
pub(crate) const REPOSITORY: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/../../..");

/// The etcd implementation with which a cluster is created.
pub enum InitialEtcd {
    /// Mainstay, built from this repository.
    Mainstay,
    /// Upstream etcd, with the path of its binary.
    Upstream(PathBuf),
}

/// The image files to load on each host, and the names of the etcd images.
pub(crate) struct ContainerImages {
    pub(crate) files: Vec<String>,
    pub(crate) mainstay_image: String,
    /// Name of the etcd image with which the cluster is created.
    pub(crate) initial_image: String,
    /// Directory that contains the same Mainstay binaries as the image.
    pub(crate) binary_dir: PathBuf,
}

impl ContainerImages {
    /// Builds the images, from the static binaries in `MAINSTAY_OURS` or else from a debug build.
    pub(crate) fn build(realkube: &Realkube, initial_etcd: &InitialEtcd) -> ContainerImages {
        let image_dir = realkube.directory.join("images");
        let mut xtask = Command::new(workspace_binaries::development_binary("xtask"));
        xtask.current_dir(REPOSITORY).args(["image", "--root=/", "--profile=dev"]);
        if let Some(binary_dir) = std::env::var_os("MAINSTAY_OURS") {
            xtask.arg("--programs").arg(binary_dir);
        }
        run_successfully(xtask.arg("--to").arg(&image_dir));

        let manifest = include_str!("../../../../deploy/kubeadm-etcd.yaml");
        let mainstay_image = manifest
            .lines()
            .find_map(|line| line.strip_prefix("    image: "))
            .expect("the manifest names the Mainstay image")
            .to_owned();
        let initial_image = match initial_etcd {
            InitialEtcd::Mainstay => mainstay_image.clone(),
            InitialEtcd::Upstream(etcd) => {
                build_upstream_image(realkube, etcd, &image_dir.join("go.tar"))
            }
        };

        let paths = fs::read_dir(image_dir)
            .expect("the directory is accessible")
            .flatten()
            .map(|file| file.path());
        let (directories, files): (Vec<_>, Vec<_>) = paths.partition(|path| path.is_dir());
        let binary_dir = directories.into_iter().next().expect("xtask creates a binary directory");
        let files = files.iter().map(|file| file.display().to_string()).collect();
        ContainerImages { files, mainstay_image, initial_image, binary_dir }
    }
}

/// Writes an image containing the binary `etcd_binary` to `image_file`, and returns the image name.
fn build_upstream_image(realkube: &Realkube, etcd_binary: &Path, image_file: &Path) -> String {
    let output = run_successfully(Command::new(etcd_binary).arg("--version"));
    let version = output.lines().find_map(|line| line.strip_prefix("etcd Version: "));
    let image_name = format!("localhost/go/etcd:{}-0", version.expect("etcd prints its version"));
    run_successfully(realkube.command(&["image", &image_name]).arg(image_file).arg(etcd_binary));
    image_name
}

#[track_caller]
fn run_successfully(command: &mut Command) -> String {
    let output = command.output().expect("the command can be spawned");
    expect_success(&format!("{command:?}"), &output)
}
