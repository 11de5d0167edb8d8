//! Compares `/metrics` with that of the real etcd after equal requests. Names, types and labels
//! must be equal, except for the listed differences.

use std::collections::{BTreeMap, BTreeSet};

use mainstay_interop::{Directory, Kind, RealProgram, Start, real_program};

use crate::patient;

/// Metrics of 3.5.16 that Mainstay lacks, by prefix, with the reason.
const MISSING: &[(&str, &str)] = &[
    ("go_", "there is no Go runtime"),
    ("etcd_debugging_disk_backend_commit_", "a commit has no such steps: pages are built once"),
    ("etcd_debugging_mvcc_range_total", "gone from etcd 3.6 on"),
    ("etcd_debugging_snap_save_marshalling_", "part of etcd_debugging_snap_save_total_"),
    ("etcd_debugging_store_", "there is no v2 store"),
    ("etcd_grpc_proxy_", "the proxy is not in this program, where they are always 0"),
];

/// Metrics of Mainstay that 3.5.16 lacks, with the reason.
const MORE: &[(&str, &str)] = &[
    ("etcd_debugging_server_watch_send_loop_", "new in 3.7"),
    ("etcd_network_known_peers", "registered from 3.6 on"),
    ("etcd_server_feature_enabled", "new in 3.6"),
    ("etcd_server_range_duration_seconds", "new in 3.6"),
    ("etcd_server_request_duration_seconds", "new in 3.7"),
    ("mainstay_", "of what etcd does not have"),
    ("process_network_", "of a newer client library, as in 3.7"),
];

/// Metrics by name, each with its type and the label names of its samples.
type Families = BTreeMap<String, (String, BTreeSet<BTreeSet<String>>)>;

fn families(text: &str) -> Families {
    let mut families = Families::new();
    let mut name = String::new();
    for line in text.lines() {
        if let Some(typed) = line.strip_prefix("# TYPE ") {
            let (family, kind) = typed.split_once(' ').expect("a name and a type");
            name = family.to_owned();
            families.insert(name.clone(), (kind.to_owned(), BTreeSet::new()));
        } else if !line.starts_with('#') {
            let labels = line.split_once('{').map_or("", |(_, rest)| rest);
            let labels = labels.split("\",").filter_map(|label| label.split_once("=\""));
            let labels = labels.map(|(name, _)| name.to_owned()).filter(|name| name != "le");
            let family = families.get_mut(&name).expect("its type came before");
            family.1.insert(labels.collect());
        }
    }
    families
}

/// Returns the metrics of a member of this kind, after some requests of each type.
fn metrics_of_kind(kind: Kind) -> Option<Families> {
    let directory = Directory::new("metrics");
    let ctl = real_program(RealProgram::Etcdctl)?;
    let member = Start::new(kind, &directory.path().join("m.etcd")).run()?;
    let saved = directory.path().join("saved.db");
    let saved = saved.to_str().expect("a path of ours");
    for args in [
        &["put", "k", "v"][..],
        &["get", "k"],
        &["del", "k"],
        &["put", "k", "w"],
        &["lease", "grant", "60"],
        &["lease", "list"],
        &["compact", "3", "--physical"],
        &["endpoint", "hashkv"],
        &["endpoint", "status"],
        &["member", "list"],
        &["alarm", "list"],
        &["snapshot", "save", saved],
        &["defrag"],
    ] {
        let mut command = patient::etcdctl(&ctl);
        command.env("ETCDCTL_API", "3").arg("--endpoints").arg(member.endpoint()).args(args);
        let told = command.output().unwrap_or_else(|e| panic!("{command:?}: {e}"));
        let error = String::from_utf8_lossy(&told.stderr);
        assert!(told.status.success(), "{kind:?} {args:?}: {error}\n{}", member.log());
    }
    let text = member.http_get("/metrics").expect("it answers");
    member.stop();
    Some(families(&text))
}

fn explained(name: &str, list: &[(&str, &str)]) -> bool {
    list.iter().any(|(prefix, _)| name.starts_with(prefix))
}

#[test]
fn names_types_and_labels_are_etcds() {
    let (Some(real), Some(ours)) = (metrics_of_kind(Kind::Real), metrics_of_kind(Kind::Ours))
    else {
        return;
    };
    let mut differ = Vec::new();
    for (name, (kind, labels)) in &real {
        match ours.get(name) {
            None if explained(name, MISSING) => {}
            None => differ.push(format!("{name}: etcd has it, a {kind} by {labels:?}")),
            Some((own, _)) if own != kind => differ.push(format!("{name}: a {own}, not a {kind}")),
            Some((_, own)) if own != labels => {
                differ.push(format!("{name}: labels {own:?}, not {labels:?}"));
            }
            Some(_) => {}
        }
    }
    let more = ours.keys().filter(|name| !real.contains_key(*name) && !explained(name, MORE));
    differ.extend(more.map(|name| format!("{name}: etcd has no such family")));
    for (list, families) in [(MISSING, &real), (MORE, &ours)] {
        let unused =
            list.iter().filter(|(prefix, _)| !families.keys().any(|f| f.starts_with(prefix)));
        differ.extend(unused.map(|(prefix, _)| format!("{prefix}: nothing to explain any more")));
    }
    assert!(differ.is_empty(), "{}", differ.join("\n"));
}
