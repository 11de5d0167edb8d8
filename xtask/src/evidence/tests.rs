//! Runs small tables of checks in temporary repositories.

use serde_json::{Value, json};
use tempfile::TempDir;

use super::*;

const RELEASE: &str = "1.0.0";

fn check_with(name: &str, command: &str) -> Value {
    json!({"name": name, "claim": "Works", "command": command, "work": {"tests": r"^(\d+) passed"}})
}

fn create_repository(checks: &[Value]) -> TempDir {
    let repository = tempfile::tempdir().unwrap();
    let root = repository.path();
    for directory in [".ci", "docs/development"] {
        fs::create_dir_all(root.join(directory)).unwrap();
    }
    fs::write(root.join(".gitignore"), "/target").unwrap();
    run_git(root, &["init"]).unwrap();
    commit_table(root, checks);
    repository
}

fn commit_table(root: &Path, checks: &[Value]) {
    let table = json!({
        "introduction": "Introduction",
        "gaps": "Gaps",
        "instructions": "Instructions",
        "requirements": {"a tool": "false"},
        "sections": [{"title": "Title", "authors": "Ours", "text": "Text", "checks": checks}],
    });
    fs::write(root.join(TABLE_PATH), table.to_string()).unwrap();
    run_git(root, &["add", "."]).unwrap();
    let identity = ["-c", "user.name=test", "-c", "user.email=test@localhost"];
    run_git(root, &[&identity[..], &["commit", "--no-gpg-sign", "-m", "table"]].concat()).unwrap();
}

fn run_named(root: &Path, name: &str) -> anyhow::Result<()> {
    run(root, RELEASE, &EvidenceArgs { names: vec![name.to_owned()], ..EvidenceArgs::default() })
}

fn explain(root: &Path, name: &str, culprit: Culprit, sentence: &str) -> anyhow::Result<()> {
    let args = EvidenceArgs {
        names: vec![name.to_owned()],
        bug_in: Some(culprit),
        cause: Some(sentence.to_owned()),
        ..EvidenceArgs::default()
    };
    run(root, RELEASE, &args)
}

#[track_caller]
fn assert_page_contains(root: &Path, expected: &str) {
    let page = fs::read_to_string(root.join(PAGE_PATH)).unwrap();
    assert!(page.contains(expected), "{page}");
}

#[track_caller]
fn assert_result_is_from(root: &Path, name: &str, commit: &str) {
    let page = fs::read_to_string(root.join(PAGE_PATH)).unwrap();
    let origin = page.lines().find(|line| line.starts_with(&format!("# {name}:"))).unwrap();
    assert!(origin.ends_with(commit), "{origin}");
}

#[test]
#[ignore = "needs git"]
fn list_omits_checks_with_unmet_requirements() {
    let mut check_without_tool = check_with("toolless", "true");
    check_without_tool["needs"] = json!(["a tool"]);
    let repository = create_repository(&[check_without_tool, check_with("good", "true")]);
    let table = CheckTable::load(&repository.path().join(TABLE_PATH)).unwrap();

    assert_eq!(list_runnable_checks(repository.path(), &table).unwrap(), ["good"]);
}

#[test]
#[ignore = "needs git"]
fn check_passes_only_if_it_succeeds_and_reports_work() {
    let mut check_without_tool = check_with("toolless", "echo 1 passed");
    check_without_tool["needs"] = json!(["a tool"]);
    let repository = create_repository(&[
        check_with("failing", "echo 5 passed; false; true"),
        check_with("empty", "echo 0 passed"),
        check_with("silent", "true"),
        check_without_tool,
        check_with("good", "echo 1000 passed; echo 2 passed >&2"),
    ]);
    let root = repository.path();

    let error = run(root, RELEASE, &EvidenceArgs::default()).unwrap_err();

    assert_eq!(error.to_string(), "these checks did not pass: failing empty silent toolless");
    assert_page_contains(root, "Of the 5 checks of Mainstay 1.0.0, 1 passed, 3 failed, 1 not run.");
    assert_page_contains(root, "| **Failed** | failing |");
    assert_page_contains(root, "| **Failed: reported no work** | empty |");
    assert_page_contains(root, "| **Failed: reported no work** | silent |");
    assert_page_contains(root, "| **Not run: needs a tool** | toolless |");
    assert_page_contains(root, "| 1,002 tests | Passed | good |");
}

#[test]
#[ignore = "needs git"]
fn resumed_run_repeats_only_failed_changed_and_named_checks() {
    let mut checks = [
        check_with("good", "echo 1 passed"),
        check_with("fixed", "cat output"),
        check_with("changed", "echo 1 passed"),
    ];
    let repository = create_repository(&checks);
    let root = repository.path();
    let first_commit = read_clean_commit(root).unwrap();
    run(root, RELEASE, &EvidenceArgs::default()).unwrap_err();

    explain(root, "fixed", Culprit::Test, "A file was missing.").unwrap();
    fs::write(root.join("output"), "1 passed").unwrap();
    checks[2] = check_with("changed", "echo 2 passed");
    commit_table(root, &checks);
    let second_commit = read_clean_commit(root).unwrap();
    run(root, RELEASE, &EvidenceArgs::default()).unwrap();

    assert_result_is_from(root, "good", &first_commit);
    assert_result_is_from(root, "fixed", &second_commit);
    assert_result_is_from(root, "changed", &second_commit);

    run_named(root, "good").unwrap();
    assert_result_is_from(root, "good", &second_commit);
}

#[test]
#[ignore = "needs git"]
fn changed_check_loses_its_result_but_not_its_failures() {
    let repository = create_repository(&[check_with("changed", "echo 1 passed; false")]);
    let root = repository.path();
    run_named(root, "changed").unwrap_err();

    commit_table(root, &[check_with("changed", "echo 2 passed")]);
    run(root, RELEASE, &EvidenceArgs { no_run: true, ..EvidenceArgs::default() }).unwrap();

    assert_page_contains(root, "| Works |  | **Not run** | changed |");
    assert_page_contains(root, "| **Not explained yet** |  | 1 | changed |");
}

#[test]
#[ignore = "needs git"]
fn each_pass_after_failures_needs_their_cause() {
    let repository = create_repository(&[check_with("flaky", "cat target/output")]);
    let root = repository.path();
    let output_path = root.join("target/output");

    for (culprit, sentence) in [(Culprit::Test, "It hurried."), (Culprit::Product, "It hung.")] {
        run_named(root, "flaky").unwrap_err();
        run_named(root, "flaky").unwrap_err();
        fs::write(&output_path, "1 passed").unwrap();

        let error = run_named(root, "flaky").unwrap_err();
        assert!(error.to_string().contains("failed before they passed: flaky"), "{error}");

        explain(root, "flaky", culprit, sentence).unwrap();
        run(root, RELEASE, &EvidenceArgs::default()).unwrap();
        fs::remove_file(&output_path).unwrap();
    }

    explain(root, "flaky", Culprit::Test, "Nothing is left to explain.").unwrap_err();
    assert_page_contains(root, "| 1 test | Passed, [after failing](#failures) | flaky |");
    assert_page_contains(
        root,
        "| **Mainstay** | It hung. | 2 | flaky |\n| The test | It hurried. | 2 | flaky |",
    );
}

#[test]
#[ignore = "needs git"]
fn output_of_failure_is_kept_after_later_pass() {
    let command = "if [ ! -e target/ran ]; then touch target/ran; echo no leader >&2; exit 1; fi; echo 1 passed";
    let repository = create_repository(&[check_with("flaky", command)]);
    let root = repository.path();

    run(root, RELEASE, &EvidenceArgs::default()).unwrap_err();
    explain(root, "flaky", Culprit::Unknown, "There was no leader.").unwrap();
    run(root, RELEASE, &EvidenceArgs::default()).unwrap();

    let runs = runs::load(&root.join(RUNS_PATH)).unwrap();
    assert_eq!(runs[0].output, ["no leader"]);
    assert!(runs[1].output.is_empty());
}

#[test]
fn excerpt_of_long_log_has_first_panic_and_last_lines() {
    let member_log = "a member's line\n".repeat(100);
    let long_line = "é".repeat(1000);
    let log = format!("{member_log}test panicked at a.rs\nno leader\n{member_log}{long_line}\n\n");

    let excerpt = excerpt_failure(&log);

    assert_eq!(excerpt.len(), PANIC_LINES_KEPT + LAST_LINES_KEPT);
    assert_eq!(excerpt[..2], ["test panicked at a.rs", "no leader"]);
    assert_eq!(excerpt.last(), Some(&"é".repeat(LINE_CHARS_KEPT)));
}

#[test]
#[ignore = "needs git"]
fn missing_tool_does_not_hide_earlier_failure() {
    let mut checks = [check_with("failing", "false")];
    let repository = create_repository(&checks);
    let root = repository.path();
    run(root, RELEASE, &EvidenceArgs::default()).unwrap_err();

    checks[0]["needs"] = json!(["a tool"]);
    commit_table(root, &checks);
    run(root, RELEASE, &EvidenceArgs::default()).unwrap_err();

    assert_page_contains(root, "| **Failed** | failing |");
}

#[test]
#[ignore = "needs git"]
fn uncommitted_files_are_rejected() {
    let repository = create_repository(&[check_with("good", "echo 1 passed")]);
    let root = repository.path();
    fs::write(root.join("fix.rs"), "").unwrap();

    let error = run(root, RELEASE, &EvidenceArgs::default()).unwrap_err();

    assert!(error.to_string().contains("fix.rs"), "{error}");
    assert_page_contains(root, "| **Not run** | good |");
}

#[test]
#[ignore = "needs git"]
fn page_of_release_survives_new_checks_and_runs_until_next_release() {
    let repository = create_repository(&[check_with("old", "echo 1 passed")]);
    let root = repository.path();
    run(root, RELEASE, &EvidenceArgs::default()).unwrap();
    let released_page = fs::read_to_string(root.join(PAGE_PATH)).unwrap();

    commit_table(root, &[check_with("old", "echo 2 passed"), check_with("new", "false")]);
    run(root, "1.1.0-dev", &EvidenceArgs::default()).unwrap_err();
    assert_eq!(fs::read_to_string(root.join(PAGE_PATH)).unwrap(), released_page);

    run(root, "1.1.0", &EvidenceArgs { no_run: true, ..EvidenceArgs::default() }).unwrap();
    assert_page_contains(root, "Of the 2 checks of Mainstay 1.1.0, 2 not run.");
    assert_eq!(runs::load_version(&root.join(RUNS_PATH), RELEASE).unwrap().len(), 1);
}

#[test]
#[ignore = "needs git"]
fn check_of_frozen_code_is_repeated_only_if_that_changes() {
    let mut frozen_check = check_with("frozen", "echo 1 passed");
    frozen_check["repeat_if_changed"] = json!(["operator.yaml"]);
    let checks = [frozen_check, check_with("other", "echo 1 passed")];
    let repository = create_repository(&checks);
    let root = repository.path();
    let release = |version: &str, replicas: u32| {
        let manifest = format!("image: etcd:3.7.5-mainstay{version}\nreplicas: {replicas}\n");
        fs::write(root.join("operator.yaml"), manifest).unwrap();
        commit_table(root, &checks);
        run(root, version, &EvidenceArgs::default()).unwrap();
        read_clean_commit(root).unwrap()
    };
    let first_commit = release("1.0.0", 1);

    for version in ["1.1.0", "1.2.0"] {
        let commit = release(version, 1);
        assert_page_contains(root, "| Passed with 1.0.0; not repeated | frozen |");
        assert_result_is_from(root, "frozen", &first_commit);
        assert_result_is_from(root, "other", &commit);
    }

    let commit = release("1.3.0", 3);
    assert_page_contains(root, "| Passed | frozen |");
    assert_result_is_from(root, "frozen", &commit);
}

#[test]
#[ignore = "needs git"]
fn pass_of_frozen_code_is_not_reused_after_failure() {
    let mut check = check_with("frozen", "test ! -e target/broken; echo 1 passed");
    check["repeat_if_changed"] = json!([".gitignore"]);
    let repository = create_repository(&[check]);
    let root = repository.path();
    run_named(root, "frozen").unwrap();

    fs::write(root.join("target/broken"), "").unwrap();
    run_named(root, "frozen").unwrap_err();
    run(root, "1.1.0", &EvidenceArgs::default()).unwrap_err();

    assert_page_contains(root, "| **Failed** | frozen |");
}

#[test]
#[ignore = "needs git"]
fn recorded_output_has_no_directory_of_this_machine() {
    let command = r#"echo "in $(pwd -P)/a.rs" "$HOME/cargo" "/srv$HOME"; false"#;
    let repository = create_repository(&[check_with("failing", command)]);
    let root = repository.path();

    run_named(root, "failing").unwrap_err();

    let home = std::env::var("HOME").unwrap();
    let runs = runs::load(&root.join(RUNS_PATH)).unwrap();
    assert_eq!(runs[0].output, [format!("in ./a.rs $HOME/cargo /srv{home}")]);
}

#[test]
fn published_page_matches_recorded_runs() {
    let root = Path::new(env!("CARGO_MANIFEST_DIR")).join("..");
    let table = CheckTable::load(&root.join(TABLE_PATH)).unwrap();
    let page = fs::read_to_string(root.join(PAGE_PATH)).unwrap();
    assert!(page == render_page(&root, &table).unwrap(), "run `cargo xtask evidence --no-run`");

    let plan = ReleasePlan::load(&root.join(PLAN_PATH)).unwrap();
    let runs = runs::load_version(&root.join(RUNS_PATH), &plan.release).unwrap();
    runs::require_causes(&runs).unwrap();
}

/// A path that has moved would never change again, so its checks would never be repeated.
#[test]
fn paths_that_repeat_checks_exist() {
    let root = Path::new(env!("CARGO_MANIFEST_DIR")).join("..");
    let table = CheckTable::load(&root.join(TABLE_PATH)).unwrap();
    for path in table.checks().flat_map(|check| &check.repeat_if_changed) {
        assert!(root.join(path).exists(), "{TABLE_PATH} names {path}, which is missing");
    }
}
