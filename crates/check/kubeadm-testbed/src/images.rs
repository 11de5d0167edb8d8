//! The images that the hosts load: ours from `cargo xtask image`, and one of upstream etcd.

use std::fs;
use std::path::{Path, PathBuf};
use std::process::Command;

use mainstay_testing::own_programs;

use crate::realkube::{Realkube, succeeded};

/// Root of the repository.
pub(crate) const REPOSITORY: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/../../..");

/// The program with which the members of a cluster begin.
pub enum Members {
    /// Mainstay.
    Ours,
    /// The path of an `etcd` of Go.
    Go(PathBuf),
}

/// Image files, and the names of the images of etcd.
pub(crate) struct Images {
    pub(crate) files: Vec<String>,
    pub(crate) ours: String,
    /// The image with which the members begin.
    pub(crate) first: String,
    /// Directory of our programs, as the image has them.
    pub(crate) programs: PathBuf,
}

impl Images {
    /// Builds our programs unless they are up to date, and makes the images.
    pub(crate) fn make(realkube: &Realkube, members: &Members) -> Images {
        let built = own_programs::build_directory().expect("a running program has a path");
        own_programs::build(env!("CARGO"), &built, &["xtask"], &[]).expect("xtask builds");
        let images = realkube.directory.join("images");
        let mut xtask = Command::new(built.join("xtask"));
        xtask.current_dir(REPOSITORY).args(["image", "--root=/", "--profile=dev"]);
        run(xtask.arg("--to").arg(&images));
        let manifest = include_str!("../../../../deploy/kubeadm-etcd.yaml");
        let ours = manifest.lines().find_map(|line| line.strip_prefix("    image: "));
        let ours = ours.expect("the manifest names our image").to_owned();
        let first = match members {
            Members::Ours => ours.clone(),
            Members::Go(etcd) => go_image(realkube, etcd, &images.join("go.tar")),
        };
        let paths = fs::read_dir(images).expect("a directory").flatten().map(|file| file.path());
        let (directories, files): (Vec<_>, Vec<_>) = paths.partition(|path| path.is_dir());
        let programs = directories.into_iter().next().expect("xtask leaves the programs there");
        let files = files.iter().map(|file| file.display().to_string()).collect();
        Images { files, ours, first, programs }
    }
}

/// Writes an image of `etcd` to `file`, and returns its name.
fn go_image(realkube: &Realkube, etcd: &Path, file: &Path) -> String {
    let told = run(Command::new(etcd).arg("--version"));
    let version = told.lines().find_map(|line| line.strip_prefix("etcd Version: "));
    let name = format!("localhost/go/etcd:{}-0", version.expect("a version"));
    run(realkube.command(&["image", &name]).arg(file).arg(etcd));
    name
}

#[track_caller]
fn run(command: &mut Command) -> String {
    let told = command.output().expect("the program runs");
    succeeded(&format!("{command:?}"), &told)
}
