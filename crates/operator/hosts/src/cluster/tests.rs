//! Tests of the files on the workstation. `.ci/hosts` runs real clusters with them.

use std::collections::BTreeMap;
use std::fs;
use std::os::unix::fs::PermissionsExt as _;
use std::path::{Path, PathBuf};

use clap::Parser as _;
use mainstay_certificates::{CaPool, Certificate, CertificatePurpose, read_certificates};
use rcgen::{BasicConstraints, CertificateParams, IsCa, KeyPair, date_time_ymd};
use tempfile::TempDir;

use super::ClusterCommand;
use super::settings::describe_change;
use super::spec::ClusterSpec;

#[derive(clap::Parser)]
struct CommandLine {
    #[command(subcommand)]
    command: ClusterCommand,
}

struct ClusterDir(TempDir);

impl ClusterDir {
    fn empty() -> ClusterDir {
        ClusterDir(tempfile::tempdir().unwrap())
    }

    fn prepared(args: &str) -> ClusterDir {
        let dir = ClusterDir::empty();
        dir.run(&format!("init {args}")).unwrap();
        dir
    }

    fn path(&self, name: &str) -> PathBuf {
        self.0.path().join(name)
    }

    fn read(&self, name: &str) -> String {
        fs::read_to_string(self.path(name)).unwrap()
    }

    fn run(&self, args: &str) -> anyhow::Result<()> {
        let line = format!("cluster {args} --dir {}", self.0.path().display());
        CommandLine::try_parse_from(line.split_whitespace())?.command.run()
    }

    fn edit(&self, old_text: &str, new_text: &str) {
        let text = self.read("cluster.yaml");
        assert!(text.contains(old_text), "{old_text}");
        fs::write(self.path("cluster.yaml"), text.replace(old_text, new_text)).unwrap();
    }

    /// Edits the cluster file, and returns the certificates that are issued as a result.
    fn list_reissued(&self, old_text: &str, new_text: &str) -> Vec<String> {
        let files_before = self.files();
        self.edit(old_text, new_text);
        self.run("write-files").unwrap();

        let mut files = self.files();
        files.retain(|path, contents| files_before.get(path) != Some(contents));
        let names = files.keys().map(|path| path.strip_prefix(&self.0).unwrap().to_str().unwrap());
        names.filter_map(|name| name.strip_suffix(".key")).map(str::to_owned).collect()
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
    let dir = ClusterDir::prepared("a");
    assert_eq!(dir.list_reissued("clients: []", "clients: [shop]"), ["clients/shop/client"]);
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
fn certificates_are_issued_only_if_their_description_changes() {
    let dir = ClusterDir::prepared("a");
    assert_eq!(dir.list_reissued("retention: 1h", "retention: 2h"), [""; 0]);
    assert_eq!(dir.list_reissued("alt-names: []", "alt-names: [lb]"), ["hosts/a/member"]);
    assert_eq!(
        dir.list_reissued("hosts:", "hosts:\n  - address: FD00:0::1"),
        ["hosts/fd00::1/member", "hosts/fd00::1/supervisor"]
    );

    let cert = dir.verify("hosts/fd00::1/member.crt", CertificatePurpose::Server).unwrap();
    let client_cert = dir.verify("clients/root/client.crt", CertificatePurpose::Client).unwrap();
    assert!(cert.is_valid_for_host("lb") && !cert.is_valid_for_host("a"));
    assert_eq!(cert.validity().not_after, client_cert.validity().not_after);
    assert_eq!(dir.list_reissued("expire: ", "expire: 9000-01-01 # ").len(), 6);
    assert_eq!(dir.list_reissued("retention: 2h", "retention: 3h"), [""; 0]);
}

#[test]
fn host_settings_take_precedence_and_keep_their_text() {
    let dir = ClusterDir::prepared("a b");
    dir.edit("\"b\"", "b\n    settings: {auto-compaction-retention: 5m, PIN: 0010, KEY: a \"b}");
    dir.run("write-files").unwrap();

    assert!(dir.read("hosts/a/etcd.env").contains("RETENTION=1h\n"));
    let settings = dir.read("hosts/b/etcd.env");
    for line in ["RETENTION=5m\n", "PIN=0010\n", "KEY=\"a \\\"b\"\n"] {
        assert!(settings.contains(line), "{settings}");
    }
}

#[test]
fn invalid_arguments_change_nothing() {
    let dir = ClusterDir::empty();
    dir.assert_rejected("apply", "cluster import");
    dir.assert_rejected("init 10.0.0.1 fd00::1", "either IPv4 or IPv6");
    dir.assert_rejected("init b B", "listed twice");
    dir.assert_rejected("init b --ca-key /missing", "--ca-key");
    for host in ["../x", "..", "b:2379", "https://b", "b,c", "root@b", "10.0.0.256", "0.0.0.0"] {
        dir.assert_rejected(&format!("init {host}"), "expected the DNS name");
    }

    let dir = ClusterDir::prepared("a");
    dir.assert_rejected("init a", "is not empty");
    dir.assert_rejected("import a", "is not empty");
    dir.assert_rejected("apply --replace b", "does not list b");
    dir.assert_rejected("restore /missing.db", "cannot read /missing.db");
    dir.assert_rejected("restore /missing.db --to-time -5m", "URL of an archive");
}

#[test]
fn invalid_cluster_file_changes_nothing() {
    let setting = "quota-backend-bytes: 8589934592";
    for (old_text, new_text, reason) in [
        (setting, "quota-backend-bytes: much", "much"),
        (setting, "qouta: 1", "qouta is unknown"),
        (setting, "--log-level: warn", "neither a flag"),
        (setting, "data-dir: /other", "remove data-dir"),
        (setting, "wal-dir: /wal", "--wal-dir"),
        (setting, "archive-url: /backup", "archive-url"),
        (setting, "auto-compaction-mode: revision", "is repeated"),
        ("\nsettings:", "\nsetings:", "unknown key setings"),
        ("# ssh-user: root", "ssh-user: $(id)", "not a user or host"),
        ("clients: []", "clients: [etcd-member]", "reserved"),
        ("clients: []", "clients: [../x]", "must start with"),
        ("expire: ", "expire: 2020-01-01 # ", "have expired"),
        ("expire: ", "expire: soon # ", "must be a date"),
        ("version: ", "version: 9", "but this is Mainstay"),
    ] {
        let dir = ClusterDir::prepared("a");
        dir.edit(old_text, new_text);
        dir.assert_rejected("apply", reason);
    }
}

#[test]
fn syntax_error_does_not_show_neighboring_secret() {
    let dir = ClusterDir::prepared("a");
    dir.edit("\nsettings:", "\nsettings:\n  KEY: hidden\n  KEY: hidden");
    let error = format!("{:#}", dir.run("apply").unwrap_err());
    assert!(error.contains("line") && !error.contains("hidden"), "{error}");
    assert!(!error.contains("DuplicateKeyPolicy"), "{error}");
}

#[test]
fn changed_setting_shows_values_unless_they_may_be_secret() {
    for (name, old_value, new_value, expected) in [
        ("ETCD_LOG_LEVEL", None, Some("warn"), "unset -> warn"),
        ("ETCD_ARCHIVE_URL", Some("s3://a"), None, "s3://a -> unset"),
        ("ETCD_ARCHIVE_URL", Some("s3://a"), Some("s3://key:secret@a"), "changed"),
        ("ETCD_DISCOVERY_PASSWORD", None, Some("secret"), "added"),
        ("AWS_SECRET_ACCESS_KEY", Some("secret"), None, "removed"),
    ] {
        let old_value = old_value.map(str::to_owned);
        let new_value = new_value.map(str::to_owned);
        assert_eq!(describe_change(name, old_value.as_ref(), new_value.as_ref()), expected);
    }
}

#[test]
fn ca_key_is_needed_only_to_issue_certificates() {
    let dir = ClusterDir::prepared("a");
    fs::copy(ClusterDir::prepared("a").path("ca.key"), dir.path("ca.key")).unwrap();
    dir.assert_rejected("write-files", "To change the CA");

    fs::remove_file(dir.path("ca.key")).unwrap();
    assert_eq!(dir.list_reissued("retention: 1h", "retention: 2h"), [""; 0]);
    dir.edit("hosts:", "hosts:\n  - address: b");
    dir.assert_rejected("write-files", "--ca-key");
    fs::remove_file(dir.path("ca.crt")).unwrap();
    dir.assert_rejected("write-files", "ca.crt is missing");
}

#[test]
fn external_ca_signs_without_its_key_being_copied() {
    let ca_dir = tempfile::tempdir().unwrap();
    let flags = write_external_ca(&ca_dir, |_| {});
    let dir = ClusterDir::prepared(&format!("a {flags}"));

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
    for args in [&format!("init a {flags}"), "write-files"] {
        dir.run(args).unwrap();
        assert!(!dir.read("hosts/a/ca.crt").contains(&other_ca));
        assert!(dir.read("clients/root/ca.crt").contains(&other_ca));
    }
}

#[test]
fn external_ca_is_rejected_if_it_cannot_issue_valid_certificates() {
    let ca_dir = tempfile::tempdir().unwrap();
    let flags = write_external_ca(&ca_dir, |params| params.not_after = date_time_ymd(2020, 1, 1));
    ClusterDir::empty().assert_rejected(&format!("init a {flags}"), "the CA expired");

    let flags = write_external_ca(&ca_dir, |params| params.is_ca = IsCa::ExplicitNoCa);
    ClusterDir::empty().assert_rejected(&format!("init a {flags}"), "members would reject");
}

#[test]
fn cluster_file_reads_key_without_value_as_empty() {
    let text = "id: a
version: b
hosts: [{address: 10.0.0.1}]
certificates: {expire: 2030-01-01, clients: }
settings:
";
    for text in [text.to_owned(), text.replace("settings:", "settings: null")] {
        assert!(ClusterSpec::parse(&text).unwrap().settings.is_empty());
    }
}

#[test]
fn cluster_file_from_windows_gives_same_settings_and_null_sets_nothing() {
    let dir = ClusterDir::prepared("a");
    let settings = dir.read("hosts/a/etcd.env");

    let text = dir.read("cluster.yaml") + "  AWS_SESSION_TOKEN: null\n  audit-log-path: ~\n---\n";
    let saved = format!("\u{feff}{}", text.replace('\n', "\r\n"));
    let utf16 = Vec::from_iter(saved.encode_utf16().flat_map(u16::to_le_bytes));
    fs::write(dir.path("cluster.yaml"), utf16).unwrap();
    dir.run("write-files").unwrap();

    assert_eq!(dir.read("hosts/a/etcd.env"), settings);
}
