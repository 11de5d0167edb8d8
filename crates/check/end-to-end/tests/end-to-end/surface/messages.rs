//! Compares the messages of startup and shutdown, with their levels, fields and field types.

use std::sync::LazyLock;

use mainstay_end_to_end::cluster::{ClusterSpec, ProcessCluster};
use mainstay_end_to_end::{EtcdKind, LaunchSpec, TestDirectory};
use regex::Regex;
use serde_json::{Map, Value};

use super::{Surface, assert_only_listed_omissions};

/// The last message of a member's startup.
const SERVING_MESSAGE: &str = "serving client traffic";

/// Replaces the parts of a message that differ between runs with placeholders.
fn normalize_message(message: &str) -> String {
    static PLACEHOLDERS: LazyLock<[(Regex, &str); 3]> = LazyLock::new(|| {
        let compile = |pattern| Regex::new(pattern).expect("the pattern is valid");
        [
            (compile(r"\B/[^ )]+/[^ )]+"), "PATH"),
            (compile(r"\b[0-9a-f]{10,}\b"), "ID"),
            (compile(r"\b[0-9]\w*"), "N"),
        ]
    });

    let mut message = message.to_owned();
    for (pattern, placeholder) in PLACEHOLDERS.iter() {
        message = pattern.replace_all(&message, *placeholder).into_owned();
    }
    message
}

fn json_type(value: &Value) -> &'static str {
    match value {
        Value::Null => "null",
        Value::Bool(_) => "boolean",
        Value::Number(_) => "number",
        Value::String(_) => "string",
        Value::Array(_) => "array",
        Value::Object(_) => "object",
    }
}

fn add_messages(surface: &mut Surface, situation: &str, log: &str) {
    // Upstream's libraries print some plain text, and the last line may be incomplete.
    let parse_line = |line: &str| serde_json::from_str::<Map<String, Value>>(line).ok();
    for fields in log.lines().filter_map(parse_line) {
        let message = fields["msg"].as_str().expect("the message is a string");
        let level = fields["level"].as_str().expect("the level is a string");

        let mut attributes = vec![("level", level)];
        attributes.extend(fields.iter().map(|(name, value)| (name.as_str(), json_type(value))));
        surface.add(situation, &normalize_message(message), &attributes);
    }
}

fn wait_for_message(cluster: &mut ProcessCluster, member: usize, message: &str) {
    cluster.eventually(message, |cluster| cluster.nodes[member].log().find(message));
}

/// Stops `member`, and returns what it logged meanwhile.
fn stop_member(cluster: &mut ProcessCluster, member: usize) -> String {
    let offset = cluster.nodes[member].log().len();
    cluster.stop(member);
    cluster.nodes[member].log().split_off(offset)
}

/// Starts `size` members, restarts one, which is a follower if possible, and stops the leader.
fn observe_lifecycle(surface: &mut Surface, kind: EtcdKind, size: usize) {
    let setup = if size == 1 { "a single member" } else { "a cluster" };
    let mut record = |phase: &str, log: &str| {
        add_messages(surface, &format!("{phase} of {setup}"), log);
    };

    let mut cluster = ClusterSpec::unmixed("surface", kind, size).start();
    for member in 0..size {
        wait_for_message(&mut cluster, member, SERVING_MESSAGE);
        // A cluster has version 3.0 until the leader has reached every member.
        wait_for_message(&mut cluster, member, r#"for version","cluster-version":"3.7""#);
    }
    let leader = cluster.wait_for_leader();
    for node in &cluster.nodes {
        record("first start", &node.log());
    }

    let restarted_member = (leader + 1) % size;
    record("shutdown", &stop_member(&mut cluster, restarted_member));
    cluster.restart(restarted_member);
    wait_for_message(&mut cluster, restarted_member, SERVING_MESSAGE);
    let leader = cluster.wait_for_leader();
    record("restart", &cluster.nodes[restarted_member].log());

    record("shutdown", &stop_member(&mut cluster, leader));
}

#[test]
#[ignore = "needs upstream etcd"]
fn startup_and_shutdown_messages_match_upstream() {
    assert_only_listed_omissions("Log messages", "", |kind| {
        let mut surface = Surface::default();
        observe_lifecycle(&mut surface, kind, 1);
        observe_lifecycle(&mut surface, kind, 3);
        surface
    });
}

/// Testcontainers for Node waits for the value of a field, which the comparison does not cover.
#[test]
fn member_logs_serving_status_once_it_is_ready() {
    let directory = TestDirectory::new("serving-status");
    let member = LaunchSpec::new(EtcdKind::Mainstay, &directory.path().join("m.etcd")).spawn();
    let status_line = member.wait_for_log(r#""status":"SERVING""#);

    let log = member.log();
    let (earlier_lines, _) = log.split_once(&status_line).unwrap();
    assert!(earlier_lines.contains("ready to serve client requests"), "{log}");
}
