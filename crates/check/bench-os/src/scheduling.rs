//! Controls when and where the calling thread runs.

use std::io;

use nix::errno::Errno;
use nix::libc;

/// Above the lowest real-time priority, which a load generator may use.
const REAL_TIME_PRIORITY: libc::c_int = 2;

/// Lets the calling thread preempt ordinary threads. Has no effect without the privilege.
pub fn request_real_time_priority() {
    let parameters = libc::sched_param { sched_priority: REAL_TIME_PRIORITY };
    // SAFETY: the call only reads `parameters`.
    unsafe { libc::sched_setscheduler(0, libc::SCHED_FIFO, &parameters) };
}

/// Returns the numbers of the CPUs on which the calling thread may run.
pub fn allowed_cpus() -> io::Result<Vec<usize>> {
    // SAFETY: zeros are an empty set, the size is that of the set, and all numbers are within it.
    unsafe {
        let mut cpus: libc::cpu_set_t = std::mem::zeroed();
        Errno::result(libc::sched_getaffinity(0, size_of_val(&cpus), &mut cpus))?;
        Ok((0..libc::CPU_SETSIZE as usize).filter(|cpu| libc::CPU_ISSET(*cpu, &cpus)).collect())
    }
}

/// Restricts the calling thread to one of the [`allowed_cpus`].
pub fn pin_to_cpu(cpu: usize) -> io::Result<()> {
    // SAFETY: zeros are an empty set, `CPU_SET` checks its bounds, and the size is that of the set.
    unsafe {
        let mut cpus: libc::cpu_set_t = std::mem::zeroed();
        libc::CPU_SET(cpu, &mut cpus);
        Errno::result(libc::sched_setaffinity(0, size_of_val(&cpus), &cpus))?;
    }
    Ok(())
}
