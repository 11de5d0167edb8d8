//! Tests that run a copy of this program under seccomp filters.

use std::io;

use libc::{SECCOMP_RET_ALLOW as ALLOW, SECCOMP_RET_KILL_PROCESS as KILL};

use super::*;

/// Shell commands that start the program `$0` in different ways.
const IN_SANDBOX: &str = r#"exec "$0" "$@""#;
const AS_SYSTEMD_SERVICE: &str = r#"export SYSTEMD_EXEC_PID=$$; exec "$0" "$@""#;
const IN_SANDBOX_OF_SERVICE: &str = r#"export SYSTEMD_EXEC_PID=$PPID; exec "$0" "$@""#;
const UNDER_SUPERVISOR: &str = r#""$0" "$@"; exit $?"#;

/// Returns a filter with the given actions for forking and for `call`.
fn build_filter(on_fork: u32, call: CacheCall, on_call: u32) -> Vec<libc::sock_filter> {
    let statement = |code: u32, k| libc::sock_filter { code: code as u16, jt: 0, jf: 0, k };
    let load = |offset| statement(libc::BPF_LD | libc::BPF_W | libc::BPF_ABS, offset);
    let finish = |action| statement(libc::BPF_RET, action);
    let skip_unless_call_is = |number: libc::c_long, skipped_count| libc::sock_filter {
        jf: skipped_count,
        ..statement(libc::BPF_JMP | libc::BPF_JEQ, number as u32)
    };
    let skip_if_thread = libc::sock_filter {
        jt: 1,
        ..statement(libc::BPF_JMP | libc::BPF_JSET, libc::CLONE_THREAD as u32)
    };

    vec![
        load(std::mem::offset_of!(libc::seccomp_data, nr) as u32),
        skip_unless_call_is(call.number(), 1),
        finish(on_call),
        // A filter cannot see the flags of `clone3`, so it makes programs fall back to `clone`.
        skip_unless_call_is(libc::SYS_clone3, 1),
        finish(libc::SECCOMP_RET_ERRNO | libc::ENOSYS as u32),
        skip_unless_call_is(libc::SYS_clone, 3),
        load(std::mem::offset_of!(libc::seccomp_data, args) as u32),
        skip_if_thread,
        finish(on_fork),
        finish(ALLOW),
    ]
}

#[expect(unsafe_code, reason = "neither nix nor rustix installs seccomp filters")]
fn install_filter(filter: &mut [libc::sock_filter]) -> io::Result<()> {
    let program = libc::sock_fprog { len: filter.len() as u16, filter: filter.as_mut_ptr() };
    // SAFETY: the first call takes integers, and the second only reads the program.
    let result = unsafe {
        libc::prctl(libc::PR_SET_NO_NEW_PRIVS, 1_u64, 0_u64, 0_u64, 0_u64);
        libc::syscall(libc::SYS_seccomp, libc::SECCOMP_SET_MODE_FILTER, 0, &program)
    };
    if result == 0 { Ok(()) } else { Err(io::Error::last_os_error()) }
}

/// Asserts that a process survives under `filter`, and returns whether it uses `call`.
#[expect(unsafe_code, reason = "the filter must apply only to the child")]
fn uses_call(call: CacheCall, script: &str, mut filter: Vec<libc::sock_filter>) -> bool {
    let mut command = Command::new("sh");
    command.args(["-c", script]).arg(std::env::current_exe().unwrap());
    command.args(["--exact", "tests::counting_pages_does_not_kill_process", "--nocapture"]);
    // SAFETY: the closure only makes system calls. It takes no lock and allocates nothing.
    unsafe { command.pre_exec(move || install_filter(&mut filter)) };

    let output = command.output().unwrap();
    let stdout = String::from_utf8_lossy(&output.stdout);
    assert!(output.status.success() && stdout.contains("harmless: "), "{script}: {output:?}");
    stdout.contains(&format!("{call:?} is harmless: true"))
}

/// The other tests run this one under their filters.
#[test]
fn counting_pages_does_not_kill_process() {
    count_cached_pages(&File::open("/dev/null").unwrap(), 0, 1);
    for call in CacheCall::ALL {
        println!("{call:?} is harmless: {}", call.is_harmless());
    }
}

#[test]
fn process_survives_sandbox_that_kills_on_fork() {
    for call in CacheCall::ALL {
        for script in [IN_SANDBOX, IN_SANDBOX_OF_SERVICE] {
            for on_call in [ALLOW, KILL] {
                assert!(!uses_call(call, script, build_filter(KILL, call, on_call)));
            }
        }
    }
}

#[test]
fn service_uses_call_unless_its_filter_kills_for_it() {
    let refuse = libc::SECCOMP_RET_ERRNO | libc::EPERM as u32;
    for call in CacheCall::ALL {
        for script in [AS_SYSTEMD_SERVICE, UNDER_SUPERVISOR] {
            assert!(uses_call(call, script, build_filter(ALLOW, call, ALLOW)));
            assert!(uses_call(call, script, build_filter(ALLOW, call, refuse)));
            assert!(!uses_call(call, script, build_filter(ALLOW, call, KILL)));
        }
    }
}

#[test]
fn service_uses_preadv2_although_its_filter_kills_for_cachestat() {
    let filter = build_filter(ALLOW, CacheCall::Cachestat, KILL);
    assert!(uses_call(CacheCall::Preadv2, AS_SYSTEMD_SERVICE, filter));
}
