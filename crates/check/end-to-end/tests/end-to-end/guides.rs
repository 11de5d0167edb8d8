//! Runs the commands in the tutorial and the guides, and checks their output. Those that install
//! Mainstay and replace etcd need root, so `.ci/packages` runs them.

use std::fmt::Write as _;

use mainstay_end_to_end::{TestDirectory, mainstay_binary, require_tool, unshare_command};
use mainstay_testing::TIMEOUT;

/// Defines `shows OUTPUT COMMAND`, which runs one command from a `console` block. Unlike a human,
/// the script can outrun an election or an archive upload, so a failing command is retried for up
/// to `$0` seconds. Wrong output fails immediately.
const SCRIPT_PRELUDE: &str = r#"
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

/// Starts one member that serves all three addresses used in the guides. With three members, an
/// election on a busy machine could fail a command that must not be repeated.
const START_MEMBER: &str = "
    export NO_PROXY='*'
    ip address add 10.0.0.1/24 dev lo
    etcd --listen-client-urls http://0.0.0.0:2379 --advertise-client-urls http://10.0.0.1:2379 \
      --election-timeout 30000 --bcrypt-cost 4 2> member.log &
    shows OK 'etcdctl put key value'
";

/// Returns the `sh` and `console` blocks of a page as one script.
fn extract_script(page: &str) -> String {
    let shell_quote = |text: &str| format!("'{}'", text.replace('\'', r"'\''"));
    let mut script = String::new();
    for block in page.split("```").skip(1).step_by(2) {
        if block.starts_with("text\n") {
            continue;
        }
        if let Some(commands) = block.strip_prefix("sh\n") {
            script += commands;
            continue;
        }

        for step in block.strip_prefix("console").expect("a known language").split("\n$ ").skip(1) {
            let step = step.replace("\\\n", "");
            let (command, output) = step.split_once('\n').unwrap_or((&step, ""));
            writeln!(script, "shows {} {}", shell_quote(output.trim_end()), shell_quote(command))
                .expect("writing to a String cannot fail");
        }
    }
    script
}

/// Runs `setup` and a page's commands in a new network namespace, because they use fixed ports.
fn run_page_commands(setup: &str, page: &str) {
    require_tool("ip");
    let mut bash = unshare_command(&["--user", "--map-root-user", "--net"]);

    let directory = TestDirectory::new("guide");
    let script = extract_script(page);
    assert!(script.contains("etcdctl "), "{script}");

    let binary_dir = mainstay_binary("etcd").with_file_name("");
    let search_path =
        format!("{}:{}", binary_dir.display(), std::env::var("PATH").expect("PATH is set"));
    bash.args([
        "bash",
        "-ec",
        &format!("{SCRIPT_PRELUDE}{setup}{script}"),
        &TIMEOUT.as_secs().to_string(),
    ]);
    // Avoid timeouts: a write that timed out may have been applied, so retrying it is not safe.
    for name in ["ETCDCTL_DIAL_TIMEOUT", "ETCDCTL_COMMAND_TIMEOUT"] {
        bash.env(name, "60s");
    }

    let output =
        bash.env("PATH", search_path).current_dir(directory.path()).output().expect("bash runs");
    assert!(output.status.success(), "{}", String::from_utf8_lossy(&output.stderr));
}

#[test]
#[ignore = "needs namespaces and iproute2"]
fn tutorial_commands_print_documented_output() {
    run_page_commands("", include_str!("../../../../../docs/tutorial.md"));
}

#[test]
#[ignore = "needs namespaces and iproute2"]
fn users_guide_commands_print_documented_output() {
    run_page_commands(START_MEMBER, include_str!("../../../../../docs/guides/users.md"));
}

#[test]
#[ignore = "needs namespaces and iproute2"]
fn disk_space_guide_commands_print_documented_output() {
    run_page_commands(START_MEMBER, include_str!("../../../../../docs/guides/disk-space.md"));
}

#[test]
#[ignore = "needs namespaces and iproute2"]
fn proxy_guide_commands_print_documented_output() {
    run_page_commands(START_MEMBER, include_str!("../../../../../docs/guides/proxy.md"));
}

/// These commands need three hosts. `.ci/hosts` runs the guide, so the README must agree with it.
#[test]
fn readme_cluster_commands_match_cluster_guide() {
    let guide = include_str!("../../../../../docs/guides/cluster.md");
    let mut sections = include_str!("../../../../../README.md").split("\n## ");
    let section = sections.find(|section| section.starts_with("Create a cluster"));
    let script = extract_script(section.expect("the section exists"));

    assert!(script.contains("cluster apply"), "{script}");
    for line in script.lines() {
        assert!(guide.contains(line), "the README has a command that the guide lacks: {line}");
    }
}
