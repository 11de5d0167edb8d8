//! Tests snapshots of etcd 3.4.

use mainstay_interop::{
    Directory, Kind, RealProgram, Start, free_ports, our_program, real_program,
};

use crate::restore::files::are_same;
use crate::restore::support::{Running, restore, run_ok};

#[test]
fn snapshots_of_3_4_are_restored() {
    let (Some(etcd), Some(ctl)) =
        (real_program(RealProgram::Etcd34), real_program(RealProgram::Etcdctl34))
    else {
        return;
    };
    let (Some(utl), Some(_)) =
        (real_program(RealProgram::Etcdutl), real_program(RealProgram::Etcd))
    else {
        return;
    };
    let directory = Directory::new("restore-34");
    let ports = free_ports();
    let endpoint = format!("--endpoints=127.0.0.1:{}", ports.0);
    let file = directory.path().join("s.db");
    {
        let _member = Running::alone(&etcd, &directory.path().join("34.etcd"), ports, &[]);
        for n in 1..30 {
            run_ok(&ctl, &["put", &format!("k{}", n % 7), &format!("v{n}"), &endpoint]);
        }
        run_ok(&ctl, &["del", "k3", &endpoint]);
        run_ok(&ctl, &["compaction", "9", &endpoint]);
        run_ok(&ctl, &["snapshot", "save", &file.display().to_string(), &endpoint]);
    }
    let mut told = Vec::new();
    for kind in [Kind::Ours, Kind::Real] {
        let start = Start::new(kind, &directory.path().join(format!("{kind:?}")));
        restore(&our_program("etcdutl"), &file, &start, &[]);
        let theirs =
            Start { data_dir: directory.path().join(format!("{kind:?}-ref")), ..start.clone() };
        restore(&utl, &file, &theirs, &[]);
        let member = start.run().expect("asked for before");
        let endpoint = format!("--endpoints={}", member.endpoint());
        let all = run_ok(&our_program("etcdctl"), &["get", "--prefix", "k", &endpoint]).out;
        let hash =
            run_ok(&our_program("etcdctl"), &["endpoint", "hashkv", "-w", "json", &endpoint]).out;
        let hash: serde_json::Value = serde_json::from_str(&hash).expect("JSON");
        let version = member.http_get("/version").expect("an answer");
        assert!(version.contains("\"etcdcluster\":\"3.5.0\""), "{kind:?}: {version}");
        run_ok(&our_program("etcdctl"), &["put", "new", "value", &endpoint]);
        told.push((all, hash[0]["HashKV"]["hash"].clone()));
        member.stop();
        // The rows differ only in the cluster version. Mainstay would keep a version below 3.5, so
        // our tool does not restore it.
        let again =
            Start { data_dir: directory.path().join(format!("{kind:?}-again")), ..start.clone() };
        restore(&our_program("etcdutl"), &file, &again, &["--target-version=3.5"]);
        let differs =
            std::panic::catch_unwind(|| are_same(&again.data_dir, &theirs.data_dir, "3.4"));
        let why = differs.expect_err("the version");
        let why = why.downcast_ref::<String>().map(String::as_str).unwrap_or_default();
        assert!(why.contains("clusterVersion"), "{why}");
    }
    assert_eq!(told[0], told[1], "ours and 3.5.16");
    assert!(told[0].0.contains("k6\n"), "{told:?}");
}
