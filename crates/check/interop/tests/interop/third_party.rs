//! Runs third-party clients, unmodified, against a member that the test starts. The clients are
//! installed beside the build, never into the source tree.

use std::fs;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::sync::Mutex;

use mainstay_interop::{Directory, Kind, Start, missing};

/// Returns the directory in this crate with a client's tests.
pub(crate) fn sources(name: &str) -> PathBuf {
    Path::new(env!("CARGO_MANIFEST_DIR")).join(name)
}

/// Returns `target/interop-clients/NAME`, where a client's packages are installed.
pub(crate) fn installed(name: &str) -> PathBuf {
    // A test's binary is in target/PROFILE/deps.
    let me = std::env::current_exe().expect("a running test has a path");
    let target = me.ancestors().nth(3).expect("target/PROFILE/deps/test");
    target.join("interop-clients").join(name)
}

/// Runs the install commands in `directory`, unless they have run there for equal `pins`. Returns
/// false after recording that the client could not be installed.
///
/// # Panics
/// The installation fails although `MAINSTAY_REQUIRE_PEERS` is set.
pub(crate) fn install(directory: &Path, pins: &Path, commands: &mut [Command]) -> bool {
    // The tests of one file share the installation.
    static ONE_AT_A_TIME: Mutex<()> = Mutex::new(());
    let _guard = ONE_AT_A_TIME.lock();
    let pinned = fs::read(pins).unwrap_or_else(|e| panic!("{}: {e}", pins.display()));
    let stamp = directory.join("pins");
    if fs::read(&stamp).is_ok_and(|had| had == pinned) {
        return true;
    }
    fs::create_dir_all(directory).unwrap_or_else(|e| panic!("{}: {e}", directory.display()));
    for command in commands {
        eprintln!("installing: {command:?}");
        let why = match command.current_dir(directory).output() {
            Ok(told) if told.status.success() => continue,
            Ok(told) => String::from_utf8_lossy(&told.stderr).into_owned(),
            Err(error) => error.to_string(),
        };
        missing(&format!("what {command:?} installs"), &why.replace(['\n', '\t'], " "));
        return false;
    }
    fs::write(&stamp, pinned).unwrap_or_else(|e| panic!("{}: {e}", stamp.display()));
    true
}

/// Starts a member of this kind and runs a client's tests against it. All must pass. Their output
/// must contain `ran`, which proves that they have run.
pub(crate) fn check_client(kind: Kind, name: &str, client: Command, ran: &str) {
    check_client_with_flags(kind, &[], name, client, ran);
}

/// Runs [`check_client`] against a member with additional flags.
pub(crate) fn check_client_with_flags(
    kind: Kind,
    flags: &[&str],
    name: &str,
    mut client: Command,
    ran: &str,
) {
    let directory = Directory::new(name);
    let start = Start::new(kind, &directory.path().join("m.etcd"));
    let Some(member) = flags.iter().copied().fold(start, Start::flag).run() else { return };
    let told = client.env("INTEROP_ENDPOINT", member.endpoint()).output();
    let told = told.unwrap_or_else(|e| panic!("{client:?}: {e}"));
    let out = String::from_utf8_lossy(&told.stdout);
    let err = String::from_utf8_lossy(&told.stderr);
    assert!(told.status.success(), "{client:?}: {}\n{out}\n{err}\n{}", told.status, member.log());
    assert!(out.contains(ran) || err.contains(ran), "tests must have run: {out}\n{err}");
    member.stop();
}
