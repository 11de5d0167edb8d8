//! Runs the commands of the README and the tutorial, and compares their output with the page.

use std::fmt::Write as _;

use mainstay_interop::{Directory, namespace, our_program, tool};
use mainstay_testing::TIMEOUT;

/// `shows OUTPUT COMMAND` runs a command of a `console` block. A reader is slower than an election
/// or an upload to the archive, so a command that fails is repeated. Wrong output is an error.
const PRELUDE: &str = r#"
    trap 'kill -9 $(jobs -p) 2>/dev/null || true' EXIT
    ip link set lo up
    shows() {
      until eval "$2" >output; do
        [ $SECONDS -lt "$0" ] || { echo "never succeeded: $2" >&2; exit 1; }
        sleep 0.2
      done
      [[ $(<output) == "$1"* ]] || { echo "$2 printed: $(<output)" >&2; exit 1; }
    }
"#;

/// Returns the `sh` and `console` blocks of a page as one script.
fn script(page: &str) -> String {
    let quoted = |text: &str| format!("'{}'", text.replace('\'', r"'\''"));
    let mut script = String::new();
    for block in page.split("```").skip(1).step_by(2) {
        if let Some(commands) = block.strip_prefix("sh\n") {
            script += commands;
            continue;
        }
        for step in block.strip_prefix("console").expect("a known language").split("\n$ ").skip(1) {
            let (command, output) = step.split_once('\n').unwrap_or((step, ""));
            writeln!(script, "shows {} {}", quoted(output.trim_end()), quoted(command))
                .expect("a String");
        }
    }
    script
}

/// Runs a page in its own network, because it uses fixed ports.
fn run(page: &str) {
    let Some(mut bash) = tool("ip").and(namespace(&["--user", "--map-root-user", "--net"])) else {
        return;
    };
    let directory = Directory::new("guide");
    let script = script(page);
    assert!(script.contains("snapshot restore"), "{script}");
    let binaries = our_program("etcd").with_file_name("");
    let path = format!("{}:{}", binaries.display(), std::env::var("PATH").expect("a PATH"));
    bash.args(["bash", "-ec", &format!("{PRELUDE}{script}"), &TIMEOUT.as_secs().to_string()]);
    // A write that has timed out may have been applied, and must not be repeated.
    for name in ["ETCDCTL_DIAL_TIMEOUT", "ETCDCTL_COMMAND_TIMEOUT"] {
        bash.env(name, "60s");
    }
    let done = bash.env("PATH", path).current_dir(directory.path()).output().expect("bash runs");
    assert!(done.status.success(), "{}", String::from_utf8_lossy(&done.stderr));
}

/// `.ci/packages` runs the sections that install Mainstay and replace etcd, which need root.
#[test]
fn the_commands_of_the_readme_work() {
    let mut sections = include_str!("../../../../../README.md").split("\n## ");
    run(sections.find(|section| section.starts_with("Try it")).expect("the section"));
}

#[test]
fn the_commands_of_the_tutorial_work() {
    run(include_str!("../../../../../docs/tutorial.md"));
}
