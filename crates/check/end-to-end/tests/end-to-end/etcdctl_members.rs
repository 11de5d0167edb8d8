//! Compares Mainstay's etcdctl and server with upstream's on three-member clusters. The
//! member, leader and endpoint commands must print the same output, apart from durations, terms,
//! patch versions and the IDs of added members.

use std::path::Path;
use std::time::{SystemTime, UNIX_EPOCH};

use mainstay_end_to_end::cluster::{ClusterSpec, ProcessCluster};
use mainstay_end_to_end::{EtcdKind, InteractiveProcess, free_ports, mainstay_binary};
use mainstay_testing::MemberPorts;

use crate::etcdctl_line::{CommandOutput, build_etcdctl_command, eventually, run_etcdctl_line};
use crate::long_timeouts::LONG_ELECTION_TIMEOUT_FLAG;
use mainstay_testing::{UpstreamBinary, require_upstream_binary};

/// `$M1` to `$M4` stand for member IDs, `$URL4` for the peer URL of a new member, `$URL1` for a
/// peer URL that is in use, and `$ALL` for all endpoints.
const MEMBERSHIP_STEPS: &[&str] = &[
    "member list",
    "member list -w json",
    "member list -w table",
    "member list -w fields",
    "member list --hex -w json",
    "endpoint health --cluster",
    "endpoint status --cluster -w json",
    "endpoint hashkv --cluster -w simple",
    "endpoint hashkv --cluster -w json",
    "endpoint hashkv --cluster -w table",
    "member add",
    "member add m4",
    "member add m4 http://x:1",
    "member add m4 m5 --peer-urls=$URL4",
    "member add m4 --peer-urls=$URL1",
    "member add m4 --peer-urls=127.0.0.1:1",
    "member add m4 --peer-urls=http://x:1/path",
    "member add m4 --peer-urls=http://x",
    "member add m4 --peer-urls=x:1",
    "member add m4 --peer-urls=http://x:y",
    "member add m4 --peer-urls=,",
    "member add m4 --peer-urls=http://127.0.0.1:1 -w x",
    "member add m4 --learner --peer-urls=$URL4",
    "member list",
    "member list -w json",
    "member list -w table",
    "member add m5 --learner --peer-urls=http://127.0.0.1:1",
    "member add m5 --peer-urls=$URL4",
    "member promote $M4",
    "member remove $M4 -w json",
    "member remove $M4",
    "member add m4 --peer-urls=$URL4 -w json",
    "member update $M4 --peer-urls=http://127.0.0.1:1,http://127.0.0.1:2",
    "member list",
    "member update $M4 --peer-urls=$URL1",
    "member update $M4 --peer-urls=$URL4 -w json",
    "member update $M4 --peer-urls=x",
    "member update $M4",
    "member update",
    "member update zz --peer-urls=$URL4",
    "member update 123 --peer-urls=http://127.0.0.1:9",
    "member remove $M4 --hex -w json",
    "member add m4 --peer-urls=$URL4 -w table",
    "member list",
    "member remove $M4",
    "member add m4 --peer-urls=$URL4 -w fields",
    "member list",
    "member remove $M4",
    "member remove",
    "member remove a b",
    "member remove zz",
    "member remove +1",
    "member remove 10000000000000000",
    "member remove 123",
    "member promote",
    "member promote zz",
    "member promote $M2",
    "member promote 123",
    "move-leader",
    "move-leader $M2 $M3",
    "move-leader zz",
    "move-leader 123",
    "move-leader $M2",
    "move-leader $M2",
    "move-leader $M3 --endpoints=$ALL",
    "move-leader $M1 --endpoints=$ALL -w json",
    "move-leader $M1 --endpoints=$ALL -w fields",
    "move-leader $M1 --endpoints=$ALL -w table",
];

/// Starts three members, and creates a fourth that may join. Without `ports`, they use free ones.
fn start_cluster(kind: EtcdKind, ports: &[MemberPorts]) -> ProcessCluster {
    // The tests rely on a stable leader, even if the test machine stalls.
    let spec = ClusterSpec::unmixed("members", kind, 3).flag(LONG_ELECTION_TIMEOUT_FLAG);
    let mut cluster = spec.on_ports(ports).start();
    cluster.new_node(kind);
    cluster
}

/// The member IDs that the placeholders `$M1` to `$M4` stand for.
struct MemberIds {
    initial_ids: Vec<(&'static str, u64)>,
    /// ID of the most recently added member.
    added_id: Option<u64>,
}

impl MemberIds {
    fn read(cluster: &ProcessCluster, etcdctl: &Path) -> MemberIds {
        let line = format!("member list -w json --endpoints={}", cluster.nodes[0].endpoint());
        let response: serde_json::Value =
            serde_json::from_str(&run_etcdctl_line(etcdctl, &line).stdout)
                .expect("a list of members");
        let find_id = |name: &str| {
            let mut members = response["members"].as_array().expect("an array").iter();
            let member =
                members.find(|member| member["name"] == name).expect("the member is listed");
            member["ID"].as_u64().expect("a number")
        };

        let initial_ids =
            vec![("$M1", find_id("m1")), ("$M2", find_id("m2")), ("$M3", find_id("m3"))];
        MemberIds { initial_ids, added_id: None }
    }

    fn expand_placeholders(&self, cluster: &ProcessCluster, step: &str) -> String {
        let mut line = step.to_owned();
        for (placeholder, id) in &self.initial_ids {
            line = line.replace(placeholder, &format!("{id:x}"));
        }
        let added_id = self.added_id.map(|id| format!("{id:x}")).unwrap_or_default();
        line.replace("$M4", &added_id)
            .replace("$URL4", &cluster.nodes[3].peer_url())
            .replace("$URL1", &cluster.nodes[0].peer_url())
            .replace("$ALL", &cluster.initial_endpoints())
    }

    /// Records the ID of a member beyond the initial three, if there is one.
    fn record_added_member(&mut self, cluster: &ProcessCluster, etcdctl: &Path) {
        let line = format!("member list -w json --endpoints={}", cluster.nodes[0].endpoint());
        let Ok(response) =
            serde_json::from_str::<serde_json::Value>(&run_etcdctl_line(etcdctl, &line).stdout)
        else {
            return;
        };

        let members = response["members"].as_array().cloned().unwrap_or_default();
        let ids = members.iter().filter_map(|member| member["ID"].as_u64());
        let new_id = ids
            .into_iter()
            .find(|id| self.initial_ids.iter().all(|(_, initial_id)| initial_id != id));
        self.added_id = new_id.or(self.added_id);
    }

    /// Masks the values that vary between runs.
    fn mask_output(&self, text: &str) -> String {
        let mut text = text.to_owned();
        if let Some(id) = self.added_id {
            text = text.replace(&format!("{id:16x}"), "ADDED").replace(&format!("{id:x}"), "ADDED");
            text = text.replace(&id.to_string(), "ADDED");
        }

        for field in [
            "raft_term",
            "raftIndex",
            "raftTerm",
            "raftAppliedIndex",
            "dbSize",
            "leader",
            "dbSizeInUse",
            "revision",
        ] {
            text = mask_number_after(&text, &format!("\"{field}\":"));
        }
        text = mask_number_after(&text, "\"RaftTerm\" : ");
        text = mask_number_after(&text, "\"version\":\"3.7.");
        mask_durations(&text)
    }
}

/// Replaces the number after each occurrence of `prefix` with `N`.
fn mask_number_after(text: &str, prefix: &str) -> String {
    let mut parts = text.split(prefix);
    let mut masked_text = parts.next().unwrap_or_default().to_owned();
    for part in parts {
        masked_text.push_str(prefix);
        masked_text.push('N');
        masked_text.push_str(part.trim_start_matches(|c: char| c.is_ascii_digit()));
    }
    masked_text
}

fn mask_durations(text: &str) -> String {
    let mask_line = |line: &str| match line.split_once("took = ") {
        Some((prefix, _)) => format!("{prefix}took = T\n"),
        None => format!("{line}\n"),
    };
    text.lines().map(mask_line).collect()
}

/// Waits for the next second, so that a member that is added again gets a different ID. The ID is
/// derived from the member's URLs and the time in seconds.
fn wait_for_next_second() {
    let unix_seconds = || {
        let now = SystemTime::now().duration_since(UNIX_EPOCH).expect("a clock after 1970");
        now.as_secs()
    };
    let start_second = unix_seconds();
    eventually("the next second", || (unix_seconds() > start_second).then_some(()));
}

/// Sorts the members within each line. They are printed by ID, and some IDs depend on the time.
fn sort_members(text: &str) -> String {
    let sort_line = |line: &str| {
        for (list_start, separator) in [("\"members\":[", "},{"), ("ETCD_INITIAL_CLUSTER=\"", ",")]
        {
            let Some((prefix, list)) = line.split_once(list_start) else { continue };
            let is_delimiter = |c: char| "{}[]\"".contains(c);
            let mut members: Vec<&str> =
                list.split(separator).map(|member| member.trim_matches(is_delimiter)).collect();
            members.sort_unstable();
            return format!("{prefix}{}\n", members.join(separator));
        }
        format!("{line}\n")
    };
    text.lines().map(sort_line).collect()
}

/// Hides the order in which the endpoints responded.
fn sort_lines(text: &str) -> String {
    let mut lines: Vec<&str> = text.lines().collect();
    lines.sort_unstable();
    lines.join("\n")
}

/// Runs `steps` with `etcdctl` against a new cluster, which `setup_etcdctl` prepares and inspects.
/// The step `kill N` kills the member with index N.
fn run_steps(
    etcdctl: &Path,
    setup_etcdctl: &Path,
    kind: EtcdKind,
    ports: &[MemberPorts],
    steps: &[&str],
) -> Vec<CommandOutput> {
    let mut cluster = start_cluster(kind, ports);
    let mut member_ids = MemberIds::read(&cluster, setup_etcdctl);
    wait_until_stable(&cluster, &member_ids, setup_etcdctl);

    let mut outputs = Vec::new();
    for step in steps {
        if let Some(index) = step.strip_prefix("kill ") {
            cluster.nodes[index.parse::<usize>().expect("a number")].kill();
            continue;
        }

        let mut line = member_ids.expand_placeholders(&cluster, step);
        if !line.contains("--endpoints") {
            line.push_str(&format!(" --endpoints={}", cluster.nodes[0].endpoint()));
        }

        if step.starts_with("member add") {
            wait_for_next_second();
        }
        let has_short_timeout = step.contains("--command-timeout");
        let output = if has_short_timeout {
            run_until_two_members_respond(etcdctl, &line)
        } else {
            run_etcdctl_line(etcdctl, &line)
        };
        if step.starts_with("member add") {
            member_ids.record_added_member(&cluster, setup_etcdctl);
        }

        let stdout = member_ids.mask_output(&output.stdout);
        let stderr = member_ids.mask_output(&output.stderr);
        outputs.push(CommandOutput {
            code: output.code,
            stdout: sort_lines(&sort_members(&stdout)),
            stderr: sort_lines(&stderr),
        });
    }

    outputs
}

/// Retries an `endpoint` command whose short timeout is meant for the killed member. On a busy
/// machine, the two live members may time out as well.
fn run_until_two_members_respond(etcdctl: &Path, line: &str) -> CommandOutput {
    eventually(line, || {
        let output = run_etcdctl_line(etcdctl, line);
        let text = format!("{}{}", output.stdout, output.stderr);
        let response_count =
            text.matches(" is healthy").count() + text.matches("\"Endpoint\"").count();
        (response_count >= 2).then_some(output)
    })
}

/// Waits until the first member leads, and all members have been connected long enough to accept a
/// new one.
fn wait_until_stable(cluster: &ProcessCluster, member_ids: &MemberIds, etcdctl: &Path) {
    let first_endpoint = cluster.nodes[0].endpoint();
    let add_output = eventually("members are connected", || {
        let line =
            format!("member add x --peer-urls=http://127.0.0.1:7 --endpoints={first_endpoint}");
        let output = run_etcdctl_line(etcdctl, &line);
        (output.code == Some(0)).then_some(output.stdout)
    });

    let temporary_member_id =
        add_output.split_whitespace().nth(1).expect("the output has a member ID").to_owned();
    eventually("the temporary member is removed", || {
        let remove_output = run_etcdctl_line(
            etcdctl,
            &format!("member remove {temporary_member_id} --endpoints={first_endpoint}"),
        );
        (remove_output.code == Some(0)).then_some(())
    });

    eventually("the first member leads", || {
        let line = member_ids.expand_placeholders(cluster, "move-leader $M1 --endpoints=$ALL");
        (run_etcdctl_line(etcdctl, &line).code == Some(0)).then_some(())
    });
}

/// Compares two runs step by step.
fn assert_outputs_match(
    steps: &[&str],
    upstream_outputs: &[CommandOutput],
    mainstay_outputs: &[CommandOutput],
) {
    let lines = steps.iter().filter(|step| !step.starts_with("kill "));
    let mut mismatches = Vec::new();
    for ((line, upstream), mainstay) in lines.zip(upstream_outputs).zip(mainstay_outputs) {
        if upstream != mainstay {
            mismatches.push(format!("{line}\nupstream: {upstream:#?}\nMainstay: {mainstay:#?}"));
        }
    }

    assert!(
        mismatches.is_empty(),
        "{} of {} differ:\n{}",
        mismatches.len(),
        mainstay_outputs.len(),
        mismatches.join("\n")
    );
}

/// Runs `steps` with both etcdctl binaries against upstream clusters.
fn compare_etcdctl_with_upstream(steps: &[&str]) {
    let upstream_etcdctl = require_upstream_binary(UpstreamBinary::Etcdctl);
    let ports = [(); 4].map(|()| free_ports());
    let run_with_etcdctl =
        |etcdctl: &Path| run_steps(etcdctl, &upstream_etcdctl, EtcdKind::Upstream, &ports, steps);

    let upstream_outputs = run_with_etcdctl(&upstream_etcdctl);
    let mainstay_outputs = run_with_etcdctl(&mainstay_binary("etcdctl"));
    assert_outputs_match(steps, &upstream_outputs, &mainstay_outputs);
}

/// Runs `steps` with upstream etcdctl against an upstream cluster and a Mainstay cluster.
fn compare_server_with_upstream(steps: &[&str]) {
    let upstream_etcdctl = require_upstream_binary(UpstreamBinary::Etcdctl);
    let ports = [(); 4].map(|()| free_ports());
    let run_against_server =
        |kind| run_steps(&upstream_etcdctl, &upstream_etcdctl, kind, &ports, steps);

    let upstream_outputs = run_against_server(EtcdKind::Upstream);
    let mainstay_outputs = run_against_server(EtcdKind::Mainstay);
    assert_outputs_match(steps, &upstream_outputs, &mainstay_outputs);
}

#[test]
#[ignore = "needs upstream etcd"]
fn etcdctl_member_and_move_leader_commands_match_upstream() {
    compare_etcdctl_with_upstream(MEMBERSHIP_STEPS);
}

/// Commands after member 3 was killed.
const STEPS_WITHOUT_MEMBER_3: &[&str] = &[
    "kill 2",
    "endpoint health --cluster --command-timeout=1s",
    "endpoint status --cluster --command-timeout=1s -w json",
    "endpoint hashkv --cluster --command-timeout=1s -w json",
    "member add m4 --peer-urls=$URL4",
    "member remove $M1",
    "member remove $M2",
    "member remove $M3",
    "member list --endpoints=$ALL",
];

#[test]
#[ignore = "needs upstream etcd"]
fn etcdctl_matches_upstream_with_one_member_down() {
    compare_etcdctl_with_upstream(STEPS_WITHOUT_MEMBER_3);
}

#[test]
#[ignore = "needs upstream etcd"]
fn server_membership_responses_match_upstream() {
    compare_server_with_upstream(MEMBERSHIP_STEPS);
}

#[test]
#[ignore = "needs upstream etcd"]
fn server_matches_upstream_with_one_member_down() {
    compare_server_with_upstream(STEPS_WITHOUT_MEMBER_3);
}

/// Checks that a single command adds a learner, waits for it to catch up, and promotes it.
fn check_promote_when_ready(kind: EtcdKind) {
    let upstream_etcdctl = require_upstream_binary(UpstreamBinary::Etcdctl);
    let mut cluster = start_cluster(kind, &[]);
    let member_ids = MemberIds::read(&cluster, &upstream_etcdctl);
    wait_until_stable(&cluster, &member_ids, &upstream_etcdctl);
    for n in 0..100 {
        let line = format!("put k{n} v --endpoints={}", cluster.nodes[0].endpoint());
        assert_eq!(run_etcdctl_line(&upstream_etcdctl, &line).code, Some(0));
    }

    let line = format!(
        "member add m4 --peer-urls={} --promote-when-ready --endpoints={}",
        cluster.nodes[3].peer_url(),
        cluster.nodes[1].endpoint()
    );
    let add_process =
        InteractiveProcess::start(&mut build_etcdctl_command(&mainstay_binary("etcdctl"), &line));
    assert!(add_process.next_stdout_line().contains("added as learner to cluster"));
    let env_lines: Vec<String> = (0..5).map(|_| add_process.next_stdout_line()).collect();
    let initial_cluster = env_lines[2]
        .strip_prefix("ETCD_INITIAL_CLUSTER=\"")
        .expect("the output has the initial cluster");
    let cluster_flag = format!("--initial-cluster={}", initial_cluster.trim_end_matches('"'));
    assert_eq!(env_lines[4], "ETCD_INITIAL_CLUSTER_STATE=\"existing\"");

    // The first line may be a warning about the environment.
    let progress_line = loop {
        let line = add_process.next_stderr_line();
        if line.starts_with('W') {
            break line;
        }
    };
    assert!(
        progress_line.starts_with("Waiting for member ")
            && progress_line.ends_with("not started yet"),
        "{progress_line}"
    );

    // A new upstream member fetches the member list from an arbitrary peer, and exits if that list
    // is outdated.
    for node in &cluster.nodes[..3] {
        eventually("every member lists the learner", || {
            let line = format!("member list --endpoints={}", node.endpoint());
            (run_etcdctl_line(&upstream_etcdctl, &line).stdout.lines().count() == 4).then_some(())
        });
    }
    cluster.spawn(3, &[cluster_flag, "--initial-cluster-state=existing".to_owned()]);
    assert!(add_process.next_stdout_line().contains("promoted in cluster"));
    assert_eq!(add_process.wait_for_exit().0, Some(0));

    let line = format!("member list --endpoints={}", cluster.nodes[0].endpoint());
    eventually("the new member is listed as a voter", || {
        let member_list = run_etcdctl_line(&upstream_etcdctl, &line).stdout;
        let new_member = member_list.lines().find(|line| line.contains(", m4, "))?;
        (new_member.contains("started") && new_member.ends_with("false")).then_some(())
    });
}

#[test]
#[ignore = "soak: repeats the Mainstay test with upstream members"]
fn soak_member_add_can_auto_promote_upstream_learner() {
    check_promote_when_ready(EtcdKind::Upstream);
}

#[test]
#[ignore = "needs upstream etcd"]
fn member_add_can_auto_promote_mainstay_learner() {
    check_promote_when_ready(EtcdKind::Mainstay);
}

/// `downgrade` is a command of etcd 3.7, whereas `upgrade` exists only in Mainstay.
#[test]
fn cluster_version_follows_downgrade_and_upgrade_commands() {
    let cluster = start_cluster(EtcdKind::Mainstay, &[]);
    let etcdctl = mainstay_binary("etcdctl");

    // Any member accepts the commands.
    let run_etcdctl = |line: &str| {
        run_etcdctl_line(&etcdctl, &format!("{line} --endpoints={}", cluster.nodes[1].endpoint()))
    };
    let assert_prints = |line: &str, expected: &str| {
        let output = run_etcdctl(line);
        assert_eq!(
            (output.code, output.stdout.trim_end()),
            (Some(0), expected),
            "{line}: {}",
            output.stderr
        );
    };
    let wait_for_version = |version: &str| {
        eventually(version, || {
            let line = format!("cluster version: {version}\n");
            run_etcdctl("upgrade status").stdout.contains(&line).then_some(())
        });
    };

    wait_for_version("3.7.0");
    let status = eventually("every member reports its versions", || {
        let status = run_etcdctl("upgrade status").stdout;
        (status.matches(", 3.7.5, 3.7.0, false").count() == 3).then_some(status)
    });
    assert!(!status.contains("held"), "{status}");
    assert_prints("upgrade finalize", "The cluster version is already 3.7.0");

    assert_prints("downgrade validate 3.6", "Downgrade validate success, cluster version 3.7");
    assert_prints("downgrade cancel", "Downgrade cancel success, cluster version 3.7");
    let first_downgrade_output = run_etcdctl("downgrade enable 3.6");
    let version = first_downgrade_output
        .stdout
        .trim_end()
        .strip_prefix("Downgrade enable success, cluster version ");
    assert!(
        first_downgrade_output.code == Some(0) && matches!(version, Some("3.7" | "3.6")),
        "{first_downgrade_output:?}"
    );

    let second_downgrade_output = run_etcdctl("downgrade enable 3.6");
    let in_progress_error = "Error: etcdserver: cluster has a downgrade job in progress";
    let invalid_target_error = "Error: etcdserver: invalid downgrade target version";
    // The leader may have lowered the version already.
    assert!(
        [in_progress_error, invalid_target_error]
            .contains(&second_downgrade_output.stderr.trim_end()),
        "{second_downgrade_output:?}"
    );
    wait_for_version("3.6.0");

    let finalize_output = run_etcdctl("upgrade finalize");
    assert_eq!(finalize_output.code, Some(1));
    assert!(
        finalize_output.stderr.contains("a downgrade to 3.6.0 is in progress"),
        "{finalize_output:?}"
    );
    assert_prints("downgrade cancel", "Downgrade cancel success, cluster version 3.6");
    let status = run_etcdctl("upgrade status").stdout;
    assert!(
        status.contains("held: the cluster version is held until `etcdctl upgrade finalize`"),
        "{status}"
    );

    assert_prints("upgrade finalize", "Cluster version raised from 3.6.0 to 3.7.0");
    wait_for_version("3.7.0");
}

#[test]
#[ignore = "needs upstream etcd"]
fn learner_serves_only_serializable_reads_and_status_until_promoted() {
    let upstream_etcdctl = require_upstream_binary(UpstreamBinary::Etcdctl);
    let mut cluster = start_cluster(EtcdKind::Mainstay, &[]);
    let member_ids = MemberIds::read(&cluster, &upstream_etcdctl);
    wait_until_stable(&cluster, &member_ids, &upstream_etcdctl);
    let first_endpoint = cluster.nodes[0].endpoint();
    let run_etcdctl = |line: &str, endpoint: &str| {
        run_etcdctl_line(&upstream_etcdctl, &format!("{line} --endpoints={endpoint}"))
    };
    assert_eq!(run_etcdctl("put k v", &first_endpoint).code, Some(0));

    let line = format!("member add m4 --learner --peer-urls={}", cluster.nodes[3].peer_url());
    let add_output = run_etcdctl(&line, &first_endpoint).stdout;
    let learner_id =
        add_output.split_whitespace().nth(1).expect("the output has a member ID").to_owned();
    let initial_cluster = add_output
        .lines()
        .find_map(|line| line.strip_prefix("ETCD_INITIAL_CLUSTER=\""))
        .expect("the output has the initial cluster")
        .trim_end_matches('"');
    let cluster_flag = format!("--initial-cluster={initial_cluster}");
    cluster.spawn(3, &[cluster_flag, "--initial-cluster-state=existing".to_owned()]);
    let learner_endpoint = cluster.nodes[3].endpoint();
    eventually("the learner has caught up", || {
        let output = run_etcdctl("get k --consistency=s --command-timeout=1s", &learner_endpoint);
        (output.stdout == "k\nv\n").then_some(())
    });

    let status = run_etcdctl("endpoint status", &learner_endpoint).stdout;
    assert_eq!(status.split(", ").nth(9), Some("true"), "{status}");
    for unsupported_command in
        ["get k", "put k w", "member list", "lease list", "alarm list", "compaction 2"]
    {
        let output = run_etcdctl(unsupported_command, &learner_endpoint);
        assert_eq!(
            output.stderr, "Error: etcdserver: rpc not supported for learner\n",
            "{unsupported_command}"
        );
    }
    assert_eq!(
        run_etcdctl(&format!("move-leader {learner_id}"), &cluster.initial_endpoints()).stderr,
        "Error: etcdserver: bad leader transferee\n"
    );

    eventually("the learner is promoted", || {
        // Use a member that may have to forward the request to the leader.
        let output =
            run_etcdctl(&format!("member promote {learner_id}"), &cluster.nodes[1].endpoint());
        (output.code == Some(0)).then_some(())
    });
    eventually("the promoted member serves linearizable reads", || {
        (run_etcdctl("get k --command-timeout=1s", &learner_endpoint).stdout == "k\nv\n")
            .then_some(())
    });
}

/// A removed member exits even if it is the leader or the member that received the request. The
/// last member cannot be removed.
#[test]
#[ignore = "needs upstream etcd"]
fn removed_member_exits_and_cluster_keeps_serving() {
    let upstream_etcdctl = require_upstream_binary(UpstreamBinary::Etcdctl);
    let mut cluster = start_cluster(EtcdKind::Mainstay, &[]);
    let member_ids = MemberIds::read(&cluster, &upstream_etcdctl);
    wait_until_stable(&cluster, &member_ids, &upstream_etcdctl);

    let run_on_member = |cluster: &ProcessCluster, index: usize, line: &str| {
        let line = member_ids.expand_placeholders(cluster, line);
        run_etcdctl_line(
            &upstream_etcdctl,
            &format!("{line} --endpoints={}", cluster.nodes[index].endpoint()),
        )
    };
    let wait_until_writable = |cluster: &ProcessCluster, index: usize| {
        eventually("a write succeeds", || {
            (run_on_member(cluster, index, "put k v --command-timeout=1s").code == Some(0))
                .then_some(())
        });
    };

    // Remove the leader through a follower.
    let leader_removal_output =
        eventually("the second member has been connected long enough", || {
            Some(run_on_member(&cluster, 1, "member remove $M1"))
                .filter(|output| !output.stderr.contains("unhealthy"))
        });
    assert_eq!(leader_removal_output.code, Some(0), "{leader_removal_output:?}");
    assert!(cluster.wait_for_exit(0).success());
    wait_until_writable(&cluster, 1);
    let repeated_removal_output = run_on_member(&cluster, 1, "member remove $M1");
    assert_eq!(repeated_removal_output.stderr, "Error: etcdserver: member not found\n");

    // Let a member remove itself.
    eventually("the remaining two members are connected", || {
        (run_on_member(&cluster, 1, "member remove $M2").code == Some(0)).then_some(())
    });
    assert!(cluster.wait_for_exit(1).success());
    wait_until_writable(&cluster, 2);

    assert_eq!(run_on_member(&cluster, 2, "member list").stdout.lines().count(), 1);
    let last_removal_output = run_on_member(&cluster, 2, "member remove $M3");
    let expected_error =
        "Error: etcdserver: re-configuration failed due to not enough started members\n";
    assert_eq!(last_removal_output.stderr, expected_error);
}

/// Only the leader knows the remaining TTLs, so followers have to forward these requests.
#[test]
#[ignore = "needs upstream etcd"]
fn every_member_serves_lease_requests() {
    let upstream_etcdctl = require_upstream_binary(UpstreamBinary::Etcdctl);
    let cluster = start_cluster(EtcdKind::Mainstay, &[]);
    for (n, node) in cluster.nodes[..3].iter().enumerate() {
        let run_etcdctl = |line: &str| {
            run_etcdctl_line(&upstream_etcdctl, &format!("{line} --endpoints={}", node.endpoint()))
        };
        let grant_output = run_etcdctl("lease grant 1000").stdout;
        let id = grant_output.split(' ').nth(1).expect("the output has a lease ID").to_owned();
        assert_eq!(run_etcdctl(&format!("put k{n} v --lease={id}")).code, Some(0));

        let keep_alive_output = run_etcdctl(&format!("lease keep-alive --once {id}")).stdout;
        assert_eq!(keep_alive_output, format!("lease {id} keepalived with TTL(1000)\n"));
        let ttl_output = run_etcdctl(&format!("lease timetolive --keys {id}")).stdout;
        let (prefix, suffix) =
            ttl_output.split_once("remaining(").expect("the output has the remaining TTL");
        assert_eq!(prefix, format!("lease {id} granted with TTL(1000s), "));
        assert!(suffix.ends_with(&format!("s), attached keys([k{n}])\n")), "{ttl_output}");
        assert_eq!(run_etcdctl("lease list").stdout.lines().count(), 2);

        assert_eq!(
            run_etcdctl(&format!("lease revoke {id}")).stdout,
            format!("lease {id} revoked\n")
        );
        assert_eq!(
            run_etcdctl(&format!("lease timetolive {id}")).stdout,
            format!("lease {id} already expired\n")
        );
        let failed_keep_alive = run_etcdctl(&format!("lease keep-alive --once {id}"));
        assert_eq!(failed_keep_alive.stderr, "Error: etcdserver: requested lease not found\n");
    }
}

/// Upstream members do not implement the upgrade RPCs.
#[test]
#[ignore = "needs upstream etcd"]
fn upgrade_status_command_reports_that_member_is_not_mainstay() {
    let cluster = start_cluster(EtcdKind::Upstream, &[]);
    let output = run_etcdctl_line(
        &mainstay_binary("etcdctl"),
        &format!("upgrade status --endpoints={}", cluster.nodes[0].endpoint()),
    );
    assert_eq!(output.code, Some(1));
    assert!(output.stderr.contains("does not run Mainstay"), "{output:?}");
}
