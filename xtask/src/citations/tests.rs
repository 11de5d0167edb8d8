//! Plants dead citations of each kind in a small repository.

use std::collections::BTreeMap;

const FILES: &[(&str, &str)] = &[
    (".ci/hosts", "# MAINSTAY_GONE\nscenario_chores() { echo $MAINSTAY_SOAK; }"),
    (".ci/bin", ""),
    (".ci/shipped", "--failpoints"),
    (".ci/upstream", ""),
    ("crates/check/upstream/src/suites.rs", "name: \"e2e\","),
    (".ci/test", "case $1 in\n  soak)"),
    ("crates/check/sim/Cargo.toml", "name = \"mainstay-sim\"\n[[bin]]\nname = \"sim\""),
    (
        "crates/check/sim/src/main.rs",
        "#[arg(long)]\nfirst_seed: u64,\nmod tests {\n    #[test]\n    fn unit() {\n    }\n}",
    ),
    (
        "crates/check/sim/tests/all/vm/mod.rs",
        "#[test]\n#[ignore]\nfn power_cuts_lose_no_write() {}\nfn helper() {}",
    ),
    ("docs/guide.md", "# Use `etcd`, twice\n# Use `etcd`, twice\n```sh\n# comment\n```"),
    ("xtask/Cargo.toml", "name = \"xtask\""),
    ("xtask/src/main.rs", "Task::Verify => verify(),"),
];

fn check_file(path: &str, text: &str) -> Vec<String> {
    let mut files: BTreeMap<String, String> =
        FILES.iter().map(|&(path, text)| (path.to_owned(), text.to_owned())).collect();
    files.insert(path.to_owned(), text.to_owned());

    let mut violations = Vec::new();
    super::check(&files, &mut violations);
    violations
}

/// Asserts that `template` passes with `live` in place of `@`, and fails with `dead`.
#[track_caller]
fn assert_detects(template: &str, live: &str, dead: &str) {
    let path = if template.starts_with("//") { "xtask/src/page.rs" } else { "docs/page.md" };
    assert_eq!(check_file(path, &template.replace('@', live)), [""; 0]);

    let violations = check_file(path, &template.replace('@', dead));
    assert!(violations.iter().any(|violation| violation.contains(dead)), "{violations:?}");
}

#[test]
fn dead_test_names_are_reported() {
    assert_detects("`@`", "power_cuts_lose_no_write", "power_cuts_lose_nothing");
    assert_detects("`@`", "power_cuts_lose", "mainstay_joins_nothing");
    assert_detects("`vm::@`", "power_cuts", "unit");
    assert_detects("`@::`", "vm", "swap");
}

#[test]
fn filters_without_matching_test_are_reported() {
    assert_detects("`A=1 bash .ci/shipped .ci/test soak @`", "vm::power_cuts", "vm::helper");
    assert_detects("`cargo test --profile dev -p mainstay-sim @`", "tests::unit", "helper");
    assert_detects("`cargo test --test all @ -- --ignored`", "power", "unit");
    assert_detects("`cargo test @`", "unit", "power_cuts");
    assert_detects("`cargo test -p xtask @`", "FILTER", "power");
    assert_detects(r"| `.ci/test soak -E 'test(/^(vm\|@)::/)'` |", "tests", "swap");
    assert_detects("`.ci/test soak -E 'test(/^vm::/) - test(@)'`", "power", "helper");
}

#[test]
fn dead_packages_targets_and_scenarios_are_reported() {
    assert_detects("`cargo build -p @`", "mainstay-sim", "mainstay-gone");
    assert_detects("`@`", "mainstay-sim", "mainstay-gone");
    assert_detects("`cargo run --bin @`", "sim", "gone");
    assert_detects("`cargo test --test @`", "all", "gone");
    assert_detects("`cargo xtask @`", "verify", "gone");
    assert_detects("`bash .ci/test @ [FILTER]`", "soak", "gone");
    assert_detects("`.ci/bin @`", "sim", "gone");
    assert_detects("`.ci/shipped --failpoints .ci/upstream @`", "e2e", "gone");
    assert_detects("`.ci/hosts @`", "chores", "chore");
}

#[test]
fn dead_flags_and_subcommands_are_reported() {
    assert_detects("`@=/a=1`", "--prefix-quota", "--prefix-qouta");
    assert_detects("`etcdctl --endpoints a get @`", "--prefix", "--learner");
    assert_detects("`etcdctl member @`", "list", "gone");
    assert_detects("`.ci/shipped @ .ci/hosts`", "--failpoints", "--no-such");
    assert_detects("`.ci/bin sim @`", "--first-seed", "--no-such");
    assert_detects("`member add @`", "--learner", "--no-such");
    assert_detects("`cargo run -p mainstay-sim -- @ 1`", "--first-seed", "--learner");
    assert_detects("```sh\nsudo -u etcd bin/etcd \\\n  @ a\n```", "--name", "--prefix");
    assert_detects("```console\n$ a=$(etcdctl get @)\n--output\n```", "--prefix", "--no-such");
    assert_detects("`kubectl exec --tty pod -- etcdctl get @`", "--prefix", "--no-such");
    assert_detects("`ssh host 'sim @'`", "--first-seed", "--no-such");
}

#[test]
fn flags_of_other_programs_are_ignored() {
    let text =
        "`helm install etcd --atomic`, `etcdctl get a | jq --raw-output`, `cargo doc --open`";
    assert_eq!(check_file("page.md", text), [""; 0]);
}

#[test]
fn dead_paths_and_variables_are_reported() {
    assert_detects("`bash .ci/@`", "hosts", "host");
    assert_detects("`check/@/*.rs`", "sim", "gone");
    assert_detects("`@`", "vm/mod.rs", "vm/main.rs");
    assert_detects("`@:12`", "vm/mod.rs", "vm/main.rs");
    assert_detects("`@=1 cargo test`", "MAINSTAY_SOAK", "MAINSTAY_GONE");
}

#[test]
fn broken_links_are_reported() {
    assert_detects("[`a`](@)", "../crates/check", "crates/check");
    assert_detects("[a](guide.md#@)", "use-etcd-twice-1", "comment");
    assert_detects("# Top\n[a](#@)", "top", "gone");
}

#[test]
fn dead_citations_in_comments_are_reported() {
    assert_detects("// The log (@ 2.3).", "guide.md", "disk.md");
    assert_detects("/// See `@`.", "power_cuts_lose_no_write", "power_cuts_lose_no_key");
}

#[test]
fn waiver_covers_only_its_names_and_must_be_used() {
    assert_detects("`--atomic @`\n<!-- tidy: external: --atomic -->", "", "--no-such");
    assert_detects("`--atomic`\n<!-- tidy: external: --atomic @ -->", "", "--unused");
}
