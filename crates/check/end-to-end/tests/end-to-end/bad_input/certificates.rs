//! Tests that startup fails with the name of an unusable certificate or key file.

use std::fs;
use std::path::{Path, PathBuf};

use mainstay_end_to_end::{EtcdKind, LaunchSpec, TestDirectory};
use rcgen::generate_simple_self_signed;

use crate::bad_input::stopped_member::run_failing_startup;

/// Writes a self-signed certificate and its key, and returns their paths in that order.
fn write_cert_and_key(directory: &Path, name: &str) -> (PathBuf, PathBuf) {
    let certified_key =
        generate_simple_self_signed(vec!["localhost".to_owned()]).expect("a certificate");
    let cert = directory.join(format!("{name}.crt"));
    let key = directory.join(format!("{name}.key"));
    fs::write(&cert, certified_key.cert.pem()).expect("a writable directory");
    fs::write(&key, certified_key.signing_key.serialize_pem()).expect("a writable directory");
    (cert, key)
}

#[test]
fn startup_error_names_unusable_certificate_or_key_file() {
    let directory = TestDirectory::new("bad-certificates");
    let (cert, key) = write_cert_and_key(directory.path(), "a");
    let (_, other_key) = write_cert_and_key(directory.path(), "b");
    let garbage_file = directory.path().join("garbage.pem");
    let empty_file = directory.path().join("empty.pem");
    fs::write(&garbage_file, "-----BEGIN CERTIFICATE-----\nAAAA\n-----END CERTIFICATE-----\n")
        .expect("the file is writable");
    fs::write(&empty_file, "").expect("the file is writable");
    let missing_file = directory.path().join("missing.pem");

    for (case_index, (cert, key, ca, expected_file_name)) in [
        (&cert, &other_key, None, "a.crt"),
        (&missing_file, &key, None, "missing.pem"),
        (&cert, &missing_file, None, "missing.pem"),
        (&garbage_file, &key, None, "garbage.pem"),
        (&empty_file, &key, None, "empty.pem"),
        (&cert, &empty_file, None, "empty.pem"),
        (&cert, &garbage_file, None, "garbage.pem"),
        (&key, &cert, None, "a.key"),
        (&cert, &key, Some(&empty_file), "empty.pem"),
        (&cert, &key, Some(&missing_file), "missing.pem"),
    ]
    .into_iter()
    .enumerate()
    {
        let data_dir = directory.path().join(format!("m{case_index}.etcd"));
        let mut spec = LaunchSpec::new(EtcdKind::Mainstay, &data_dir)
            .flag(&format!("--cert-file={}", cert.display()))
            .flag(&format!("--key-file={}", key.display()));
        let client_url = format!("https://127.0.0.1:{}", spec.ports.client);
        spec = spec.flag(&format!("--listen-client-urls={client_url}"));
        spec = spec.flag(&format!("--advertise-client-urls={client_url}"));
        if let Some(ca) = ca {
            spec = spec.flag("--client-cert-auth");
            spec = spec.flag(&format!("--trusted-ca-file={}", ca.display()));
        }

        let command = spec.command();
        let failure =
            run_failing_startup(command, &directory.path().join(format!("{case_index}.log")));
        failure.assert_log_contains(&[expected_file_name]);
    }
}
