//! Runs third-party clients, unmodified, against a member that the test starts. The clients are
//! installed in the target directory, never in the source tree.

use std::fs;
use std::path::{Path, PathBuf};
use std::process::Command;

use mainstay_end_to_end::{EtcdKind, LaunchSpec, TestDirectory, UpstreamVersion};
use mainstay_testing::lock_across_tests;

/// Returns the directory of this crate that contains a client's tests.
pub(crate) fn source_dir(name: &str) -> PathBuf {
    Path::new(env!("CARGO_MANIFEST_DIR")).join(name)
}

/// Returns `target/third-party-clients/NAME`, where a client's packages are installed.
pub(crate) fn install_dir(name: &str) -> PathBuf {
    Path::new(env!("CARGO_TARGET_TMPDIR")).with_file_name("third-party-clients").join(name)
}

/// Runs the install commands in `directory`, unless they have already run there for the versions
/// pinned in `pins_file`.
///
/// # Panics
/// Panics if the installation fails.
pub(crate) fn install(directory: &Path, pins_file: &Path, commands: &mut [Command]) {
    // Tests of the same client run concurrently and share the installation.
    let _lock = lock_across_tests("client-installation");

    let pinned_versions =
        fs::read(pins_file).unwrap_or_else(|error| panic!("{}: {error}", pins_file.display()));
    let stamp_file = directory.join("pins");
    if fs::read(&stamp_file).is_ok_and(|installed_pins| installed_pins == pinned_versions) {
        return;
    }

    fs::create_dir_all(directory)
        .unwrap_or_else(|error| panic!("{}: {error}", directory.display()));
    for command in commands {
        eprintln!("installing: {command:?}");
        let reason = match command.current_dir(directory).output() {
            Ok(output) if output.status.success() => continue,
            Ok(output) => String::from_utf8_lossy(&output.stderr).into_owned(),
            Err(error) => error.to_string(),
        };
        panic!("{command:?} failed; check that it can reach its package registry: {reason}");
    }

    fs::write(&stamp_file, pinned_versions)
        .unwrap_or_else(|error| panic!("{}: {error}", stamp_file.display()));
}

/// Starts a member of this kind and runs a client's tests against it. All must pass. Their output
/// must contain `expected_summary`, which proves that they have run.
pub(crate) fn check_client(kind: EtcdKind, name: &str, client: Command, expected_summary: &str) {
    check_client_with_flags(kind, &[], name, client, expected_summary);
}

/// Runs [`check_client`] against a member with additional flags.
pub(crate) fn check_client_with_flags(
    kind: EtcdKind,
    flags: &[&str],
    name: &str,
    mut client: Command,
    expected_summary: &str,
) {
    let directory = TestDirectory::new(name);
    let mut spec = LaunchSpec::new(kind, &directory.path().join("m.etcd"));
    if flags.contains(&"--enable-v2") {
        // Later versions have no v2 API.
        spec.upstream_version = UpstreamVersion::V3516;
    }
    let member = flags.iter().copied().fold(spec, LaunchSpec::flag).run();

    let result = client.env("TEST_ENDPOINT", member.endpoint()).output();
    let output = result.unwrap_or_else(|error| panic!("{client:?}: {error}"));
    let stdout = String::from_utf8_lossy(&output.stdout);
    let stderr = String::from_utf8_lossy(&output.stderr);
    assert!(
        output.status.success(),
        "{client:?}: {}\n{stdout}\n{stderr}\n{}",
        output.status,
        member.log()
    );
    assert!(
        stdout.contains(expected_summary) || stderr.contains(expected_summary),
        "tests must have run: {stdout}\n{stderr}"
    );
    member.stop();
}
