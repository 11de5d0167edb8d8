//! Tests of the files that `prepare-cluster` writes. `.ci/hosts` runs real clusters with them.

use std::collections::BTreeMap;
use std::fs;
use std::os::unix::fs::PermissionsExt as _;
use std::path::{Path, PathBuf};

use clap::Parser as _;
use mainstay_certificates::{CaPool, Certificate, CertificatePurpose, read_certificates};
use rcgen::{BasicConstraints, CertificateParams, IsCa, KeyPair, date_time_ymd};
use tempfile::TempDir;

use super::{PrepareArgs, prepare_cluster};

struct ClusterDir(TempDir);

impl ClusterDir {
    fn empty() -> ClusterDir {
        ClusterDir(tempfile::tempdir().unwrap())
    }

    fn prepared(args: &str) -> ClusterDir {
        let dir = ClusterDir::empty();
        dir.run(args).unwrap();
        dir
    }

    fn path(&self, name: &str) -> PathBuf {
        self.0.path().join(name)
    }

    fn read(&self, name: &str) -> String {
        fs::read_to_string(self.path(name)).unwrap()
    }

    fn run(&self, args: &str) -> anyhow::Result<String> {
        let fixed_args = ["prepare-cluster", "--dir", self.0.path().to_str().unwrap()];
        let args = fixed_args.into_iter().chain(args.split_whitespace());
        prepare_cluster(&PrepareArgs::try_parse_from(args)?)
    }

    fn files(&self) -> BTreeMap<PathBuf, String> {
        read_tree(self.0.path())
    }

    fn assert_rejected(&self, args: &str, reason: &str) {
        let files_before = self.files();
        let error = format!("{:#}", self.run(args).unwrap_err());
        assert!(error.contains(reason), "{args}: {error}");
        assert!(self.files() == files_before, "{args} changed files");
    }

    fn verify(&self, name: &str, purpose: CertificatePurpose) -> Option<Certificate> {
        let ca_path = self.path("ca.crt");
        let pool = CaPool::new(&ca_path, &read_certificates(&ca_path).unwrap()).unwrap();
        let chain = read_certificates(&self.path(name)).unwrap();
        pool.verify(&chain, purpose, None, jiff::Timestamp::now().as_second()).ok()
    }
}

fn read_tree(path: &Path) -> BTreeMap<PathBuf, String> {
    if path.is_file() {
        return BTreeMap::from([(path.to_owned(), fs::read_to_string(path).unwrap())]);
    }
    fs::read_dir(path).unwrap().flat_map(|entry| read_tree(&entry.unwrap().path())).collect()
}

/// Writes a CA's certificate and key into one file, and returns the flags that select it.
fn write_external_ca(dir: &TempDir, customize: fn(&mut CertificateParams)) -> String {
    let mut params = CertificateParams::default();
    params.is_ca = IsCa::Ca(BasicConstraints::Unconstrained);
    customize(&mut params);

    let key = KeyPair::generate().unwrap();
    let path = dir.path().join("ca.pem");
    fs::write(&path, params.self_signed(&key).unwrap().pem() + &key.serialize_pem()).unwrap();
    format!("--ca-cert {0} --ca-key {0}", path.display())
}

#[test]
fn files_are_private_and_ca_key_is_not_distributed() {
    let dir = ClusterDir::prepared("a b c");
    for (path, contents) in dir.files() {
        assert_eq!(fs::metadata(&path).unwrap().permissions().mode() & 0o077, 0, "{path:?}");
        assert_eq!(contents.contains(&dir.read("ca.key")), path == dir.path("ca.key"));
    }
}

#[test]
fn client_certificates_name_their_user_and_cannot_serve() {
    let dir = ClusterDir::prepared("a --client shop");
    for (file, user) in [
        ("clients/root/client.crt", Some("root")),
        ("clients/shop/client.crt", Some("shop")),
        ("clients/anonymous/client.crt", None),
        ("hosts/a/supervisor.crt", Some("root")),
    ] {
        let cert = dir.verify(file, CertificatePurpose::Client).unwrap();
        assert_eq!(cert.common_name().as_deref(), user);
        assert!(dir.verify(file, CertificatePurpose::Server).is_none(), "{file}");
    }
}

#[test]
fn second_run_renews_certificates_and_keeps_ca_and_options() {
    let dir = ClusterDir::prepared("a b --client shop --alt-name lb --days 9 --archive-url s3://b");
    let files_before = dir.files();
    dir.run("").unwrap();

    for (path, contents) in dir.files() {
        let stem = path.file_stem().unwrap().to_str().unwrap();
        let is_issued = ["member", "supervisor", "client"].contains(&stem);
        assert_eq!(contents != files_before[&path], is_issued, "{path:?}");
    }
    let cert = dir.verify("hosts/a/member.crt", CertificatePurpose::Server).unwrap();
    assert!(cert.is_valid_for_host("a") && cert.is_valid_for_host("lb"));
    assert!(!cert.is_valid_for_host("b"));
    assert!(cert.validity().not_after <= jiff::Timestamp::now().as_second() + 9 * 86_400);
}

#[test]
fn added_host_is_listed_last_and_gets_edited_settings() {
    let dir = ClusterDir::prepared("c b");
    fs::write(dir.path("settings.env"), "ETCD_LOG_LEVEL=warn").unwrap();
    dir.run("--add [FD00:0::1] --add C. --remove b --archive-url s3://bucket").unwrap();

    let settings = dir.read("hosts/fd00::1/etcd.env");
    for line in [
        "ETCD_INITIAL_CLUSTER=c=https://c:2380,fd00::1=https://[fd00::1]:2380\n",
        "ETCD_LOG_LEVEL=warn\n",
        "ETCD_ARCHIVE_URL=s3://bucket\n",
    ] {
        assert!(settings.contains(line), "{settings}");
    }
    assert!(!dir.path("hosts/b").exists());
}

#[test]
fn invalid_arguments_change_nothing() {
    ClusterDir::empty().assert_rejected("", "there is no cluster");
    ClusterDir::empty().assert_rejected("--add b", "there is no cluster");
    ClusterDir::empty().assert_rejected("10.0.0.1 fd00::1", "either IPv4 or IPv6");
    ClusterDir::prepared("a").assert_rejected("b", "already lists other hosts");
    ClusterDir::prepared("a").assert_rejected("--add b --remove a", "must remain");

    for dir in [ClusterDir::empty(), ClusterDir::prepared("b")] {
        for host in ["../x", "..", "b:2379", "https://b", "b,c", "root@b", "10.0.0.256", "0.0.0.0"]
        {
            dir.assert_rejected(host, "expected the DNS name");
        }
        for (args, reason) in [
            ("b B", "listed twice"),
            ("b --remove a", "--remove"),
            ("b --client etcd-member", "reserved"),
            ("b --client ../x", "--client"),
            ("b --days 0", "--days"),
            ("b --archive-url /backup", "--archive-url"),
            ("b --ca-key /missing", "--ca-key"),
        ] {
            dir.assert_rejected(args, reason);
        }
    }
}

#[test]
fn invalid_shared_settings_change_nothing() {
    let dir = ClusterDir::prepared("a");
    for (line, reason) in [
        ("ETCD_QUOTA_BACKEND_BYTES=much", "much"),
        ("ETCD_QOUTA=1", "ETCD_QOUTA is unknown"),
        ("ETCD_DATA_DIR=/other", "remove ETCD_DATA_DIR"),
        ("ETCD_WAL_DIR=/wal", "--wal-dir"),
        ("export ETCD_LOG_LEVEL=warn", "NAME=VALUE"),
    ] {
        fs::write(dir.path("settings.env"), line).unwrap();
        dir.assert_rejected("", reason);
    }
}

#[test]
fn ca_is_not_replaced_if_it_differs_or_is_missing() {
    let dir = ClusterDir::prepared("a");
    let ca_dir = tempfile::tempdir().unwrap();
    dir.assert_rejected(&write_external_ca(&ca_dir, |_| {}), "To change the CA");

    fs::remove_file(dir.path("ca.key")).unwrap();
    dir.assert_rejected("a", "--ca-key");
    fs::remove_file(dir.path("ca.crt")).unwrap();
    dir.assert_rejected("a", "ca.crt is missing");
}

#[test]
fn external_ca_signs_without_its_key_being_copied() {
    let ca_dir = tempfile::tempdir().unwrap();
    let flags = write_external_ca(&ca_dir, |_| {});
    let dir = ClusterDir::prepared(&format!("a {flags}"));
    dir.run(&flags).unwrap();

    let distributed_ca = dir.read("hosts/a/ca.crt");
    assert!(fs::read_to_string(ca_dir.path().join("ca.pem")).unwrap().starts_with(&distributed_ca));
    assert!(!distributed_ca.contains("KEY-") && !dir.path("ca.key").exists());
    assert!(dir.verify("hosts/a/member.crt", CertificatePurpose::Server).is_some());
}

#[test]
fn chain_of_external_ca_is_given_only_to_clients() {
    let ca_dir = tempfile::tempdir().unwrap();
    let flags = write_external_ca(&ca_dir, |_| {});
    let other_ca = ClusterDir::prepared("a").read("ca.crt");
    let path = ca_dir.path().join("ca.pem");
    fs::write(&path, fs::read_to_string(&path).unwrap() + &other_ca).unwrap();

    let dir = ClusterDir::empty();
    for _ in 0..2 {
        dir.run(&format!("a {flags}")).unwrap();
        assert!(!dir.read("hosts/a/ca.crt").contains(&other_ca));
        assert!(dir.read("clients/root/ca.crt").contains(&other_ca));
    }
}

#[test]
fn external_ca_is_rejected_if_it_cannot_issue_valid_certificates() {
    let ca_dir = tempfile::tempdir().unwrap();
    let flags = write_external_ca(&ca_dir, |params| params.not_after = date_time_ymd(2020, 1, 1));
    ClusterDir::empty().assert_rejected(&format!("a {flags}"), "the CA expired");

    let flags = write_external_ca(&ca_dir, |params| params.is_ca = IsCa::ExplicitNoCa);
    ClusterDir::empty().assert_rejected(&format!("a {flags}"), "members would reject");
}
