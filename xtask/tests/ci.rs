//! Tests `.ci/run` in temporary repositories, in which the scripts that it calls are replaced.

use std::fs;
use std::path::{Path, PathBuf};
use std::process::{Command, Output};

use regex::Regex;
use tempfile::TempDir;

const PRODUCT_STAGES: [&str; 6] =
    ["readme", "workspace", "tools", "simulator", "upstream", "static-checks"];
const REALKUBE: &str = "crates/check/kubeadm-testbed/realkube/realkube";
const MEMBER_FILE: &str = "crates/server/peer/src/lib.rs";
const DEPLOYMENT_FILE: &str = "deploy/etcd.service";

#[test]
#[ignore = "needs git"]
fn deployment_stages_run_only_if_their_files_differ_from_base() {
    let repository = Repository::new();
    repository.commit(DEPLOYMENT_FILE, 100);
    repository.commit(MEMBER_FILE, 101);

    assert_eq!(repository.list_stages("HEAD~1"), PRODUCT_STAGES);
    assert_eq!(repository.list_stages("HEAD~2"), repository.list_all_stages());
}

#[test]
#[ignore = "needs git"]
fn change_without_base_is_last_twelve_hours() {
    let repository = Repository::new();
    assert_eq!(repository.list_stages(""), repository.list_all_stages(), "nothing to compare");

    repository.commit(DEPLOYMENT_FILE, 100);
    repository.commit(MEMBER_FILE, 111);
    for useless_base in ["", "HEAD", "0000000000000000000000000000000000000000"] {
        assert_eq!(repository.list_stages(useless_base), repository.list_all_stages());
    }

    repository.commit(MEMBER_FILE, 113);
    assert_eq!(repository.list_stages(""), PRODUCT_STAGES);
}

#[test]
#[ignore = "needs git"]
fn whole_run_reports_stages_and_parts_that_did_not_run() {
    let repository = Repository::new();
    repository.write_script(".ci/deny", "echo '*** DID NOT RUN: advisories' >&2");
    repository.commit(MEMBER_FILE, 100);
    repository.commit(MEMBER_FILE, 200);

    let output = repository.run_ci(&[], "");

    assert!(output.status.success(), "{output:?}");
    assert_prints(&output, r"simulator +\d+ s  passed");
    assert_prints(&output, r"static-checks +\d+ s  passed; NOT RUN: advisories");
    assert_prints(&output, "hosts +NOT RUN, because no file of the deployment has changed .*");
}

#[test]
#[ignore = "needs git"]
fn failure_of_any_command_fails_its_stage_and_the_run() {
    // The first is not the last command of its stage, and the second runs in the background.
    for (script, stage) in [(".ci/lint", "static-checks"), (".ci/test", "kubeadm")] {
        let repository = Repository::new();
        repository.write_script(script, "exit 1");

        let output = repository.run_ci(&["all"], "");

        assert!(!output.status.success(), "{output:?}");
        assert_prints(&output, &format!(r"{stage} +\d+ s  FAILED"));
        assert_prints(&output, r"hosts +\d+ s  passed");
    }
}

#[test]
#[ignore = "needs git"]
fn unsupported_kubeadm_stage_is_left_out_unless_requested() {
    let repository = Repository::new();
    repository.write_script(REALKUBE, "exit 1");

    assert_prints(&repository.run_ci(&["all"], ""), "kubeadm +NOT RUN, because it needs root.*");
    assert_prints(&repository.run_ci(&["--list", "kubeadm"], ""), "kubeadm");
}

#[test]
#[ignore = "needs git"]
fn library_cache_passes_on_only_third_party_libraries_of_same_lock_file() {
    let cache_dir = tempfile::tempdir().expect("a temporary directory");
    let run_in_new_clone = |version: &str, script: &str| {
        let repository = Repository::new();
        let lock_file = format!(
            "name = \"ours\"\n\nname = \"theirs\"\nversion = \"{version}\"\nsource = \"registry\"\n"
        );
        fs::write(repository.0.path().join("Cargo.lock"), lock_file).unwrap();
        repository.run_shell(&format!(
            "cp '{root}/.ci/library-cache' .ci
             install -D /dev/null .cargo/config.toml
             touch Cargo.toml
             export XDG_CACHE_HOME='{cache}'
             {script}",
            root = project_root().display(),
            cache = cache_dir.path().display(),
        ));
        repository
    };
    let list_restored = |version: &str| -> Vec<_> {
        let repository = run_in_new_clone(version, ".ci/library-cache restore");
        let entries = fs::read_dir(repository.0.path().join("target/debug/build"));
        entries.into_iter().flatten().map(|entry| entry.unwrap().file_name()).collect()
    };

    run_in_new_clone("1", "mkdir -p target/debug/build/{ours,theirs}; .ci/library-cache save");

    assert_eq!(list_restored("1"), ["theirs"]);
    assert!(list_restored("2").is_empty());
}

#[test]
fn deployment_paths_exist() {
    for path in read_array("deployment_paths") {
        assert!(project_root().join(&path).exists(), ".ci/run names {path}, which is missing");
    }
}

#[test]
fn index_names_every_stage_and_file() {
    let index = fs::read_to_string(project_root().join(".ci/README.md")).unwrap();
    let mut names = read_array("stages");
    names.extend(list_ci_files().into_iter().filter(|name| name != "README.md"));

    for name in names {
        assert!(index.contains(&format!("`{name}`")), ".ci/README.md does not describe {name}");
    }
}

/// A repository with the real `.ci/run`, in which every other script and Cargo do nothing.
struct Repository(TempDir);

impl Repository {
    fn new() -> Repository {
        let repository = Repository(tempfile::tempdir().expect("a temporary directory"));
        for name in list_ci_files() {
            repository.write_script(&format!(".ci/{name}"), "");
        }
        repository.write_script(REALKUBE, "");
        repository.write_script("bin/cargo", "");
        fs::copy(project_root().join(".ci/run"), repository.0.path().join(".ci/run"))
            .expect("the script is copied");

        repository.run_shell("git init");
        repository.commit("README.md", 0);
        repository
    }

    fn write_script(&self, path: &str, body: &str) {
        self.run_shell(&format!(
            "install -D /dev/stdin {path} <<'END'\n#!/usr/bin/env bash\n{body}\nEND"
        ));
    }

    /// Changes the file, and commits everything at `hour`.
    fn commit(&self, path: &str, hour: u64) {
        let timestamp = 1_800_000_000 + hour * 3600;
        self.run_shell(&format!(
            "install -D /dev/stdin {path} <<<{hour}
             git add .
             export GIT_COMMITTER_DATE=@{timestamp}
             git -c user.name=test -c user.email=test@localhost commit --no-gpg-sign -m change"
        ));
    }

    fn run_shell(&self, script: &str) {
        let mut bash = Command::new("bash");
        let output = bash.args(["-ec", script]).current_dir(&self.0).output().expect("bash runs");
        assert!(output.status.success(), "{script}: {output:?}");
    }

    fn run_ci(&self, args: &[&str], base: &str) -> Output {
        let inherited_path = std::env::var("PATH").expect("PATH is set");
        let mut bash = Command::new("bash");
        bash.arg(".ci/run").args(args).current_dir(&self.0);
        bash.env("PATH", format!("{}/bin:{inherited_path}", self.0.path().display()));
        bash.env("MAINSTAY_BASE", base).output().expect("bash runs")
    }

    fn list_stages(&self, base: &str) -> Vec<String> {
        split_words(&String::from_utf8_lossy(&self.run_ci(&["--list"], base).stdout))
    }

    fn list_all_stages(&self) -> Vec<String> {
        let stages =
            split_words(&String::from_utf8_lossy(&self.run_ci(&["--list", "all"], "").stdout));
        assert_eq!(stages, read_array("stages"));
        stages
    }
}

/// Asserts that a whole line of the standard output matches `pattern`.
#[track_caller]
fn assert_prints(output: &Output, pattern: &str) {
    let text = String::from_utf8_lossy(&output.stdout);
    let regex = Regex::new(&format!("(?m)^{pattern}$")).expect("valid pattern");
    assert!(regex.is_match(&text), "no line matches {pattern}:\n{text}");
}

/// Returns the elements of an array that `.ci/run` defines.
fn read_array(name: &str) -> Vec<String> {
    let script = fs::read_to_string(project_root().join(".ci/run")).expect("the script exists");
    let (_, rest) = script.split_once(&format!("\n{name}=(")).expect("the array exists");
    let (elements, _) = rest.split_once(')').expect("the array ends");
    split_words(elements)
}

fn list_ci_files() -> Vec<String> {
    let entries = fs::read_dir(project_root().join(".ci")).expect("the directory exists");
    let names = entries.map(|entry| entry.expect("the entry is readable").file_name());
    names.map(|name| name.to_string_lossy().into_owned()).collect()
}

fn split_words(text: &str) -> Vec<String> {
    text.split_whitespace().map(str::to_owned).collect()
}

fn project_root() -> PathBuf {
    Path::new(env!("CARGO_MANIFEST_DIR")).join("..")
}
