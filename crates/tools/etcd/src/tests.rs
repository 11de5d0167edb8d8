//! Tests that need a process of their own.

use std::process::{Command, Output};

/// Set in the process that panics.
const PANICS: &str = "MAINSTAY_TEST_PANICS";
/// Set in the process that pins its memory.
const PINS: &str = "MAINSTAY_TEST_PINS";

#[test]
fn a_panic_on_any_thread_ends_the_process() {
    if std::env::var_os(PANICS).is_some() {
        mainstay_env_os::exit_on_panic();
        // Without the hook the panic would stay with its thread, and this process would end well.
        let _ = std::thread::spawn(|| panic!("on purpose")).join();
        return;
    }
    let out = rerun_test("tests::a_panic_on_any_thread_ends_the_process", PANICS);
    assert_eq!(out.status.code(), Some(2), "{out:?}");
    assert!(String::from_utf8_lossy(&out.stderr).contains("on purpose"), "{out:?}");
}

#[test]
fn pinned_memory_is_locked() {
    if std::env::var_os(PINS).is_some() {
        let status = || std::fs::read_to_string("/proc/self/status").expect("of this process");
        let is_locked = || !status().contains("VmLck:\t       0 kB");
        assert!(!is_locked());
        match super::preflight::pin_memory() {
            Ok(()) => assert!(is_locked()),
            Err(error) => assert!(error.to_string().contains("IPC_LOCK"), "{error}"),
        }
        return;
    }
    let out = rerun_test("tests::pinned_memory_is_locked", PINS);
    assert!(out.status.success(), "{out:?}");
}

/// Runs a test in a new process, with this variable set.
fn rerun_test(name: &str, variable: &str) -> Output {
    let me = std::env::current_exe().expect("a running test has a path");
    let out = Command::new(me).args(["--exact", name, "--nocapture"]).env(variable, "1").output();
    out.expect("the test runs again")
}
