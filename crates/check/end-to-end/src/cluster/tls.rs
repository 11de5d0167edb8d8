//! The certificates of a test cluster with mutual TLS.

use std::path::{Path, PathBuf};

use mainstay_testing::ca::{TestCa, replace_file};

/// A certificate authority and its files. All members share one certificate.
pub(super) struct ClusterTls {
    ca: TestCa,
    directory: PathBuf,
}

impl ClusterTls {
    /// Writes the certificates of the CA, the members and the user `root` to `directory`.
    pub(super) fn create(directory: &Path) -> ClusterTls {
        let tls = ClusterTls { ca: TestCa::named("test CA"), directory: directory.to_owned() };
        replace_file(directory, "ca.crt", tls.ca.pem());
        tls.ca.issue_named_cert("root", "localhost").write_files(directory, "root");
        tls.write_member_certificate();
        tls
    }

    pub(super) fn write_member_certificate(&self) {
        self.ca.issue_cert().write_files(&self.directory, "member");
    }

    pub(super) fn member_flags(&self) -> Vec<String> {
        let directory = self.directory.display();
        let flags_with_prefix = |prefix: &str| {
            [
                format!("--{prefix}cert-file={directory}/member.crt"),
                format!("--{prefix}key-file={directory}/member.key"),
                format!("--{prefix}trusted-ca-file={directory}/ca.crt"),
                format!("--{prefix}client-cert-auth"),
            ]
        };
        [flags_with_prefix(""), flags_with_prefix("peer-")].concat()
    }

    pub(super) fn ca_file(&self) -> PathBuf {
        self.directory.join("ca.crt")
    }

    pub(super) fn client_cert_and_key_files(&self) -> (PathBuf, PathBuf) {
        (self.directory.join("root.crt"), self.directory.join("root.key"))
    }
}
