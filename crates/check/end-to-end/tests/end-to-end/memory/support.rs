//! Requests and measurements that the memory tests share.

use std::process::Command;

use mainstay_client::Client;
use mainstay_end_to_end::TestDirectory;
use mainstay_proto::etcdserverpb as pb;
use rustix::process::{Resource, Rlimit, getrlimit, setrlimit};

use crate::long_timeouts;

pub(super) fn put_request(key: String, value_len: usize, prev_kv: bool) -> pb::PutRequest {
    pb::PutRequest {
        key: key.into(),
        value: vec![7; value_len].into(),
        prev_kv,
        ..Default::default()
    }
}

pub(super) async fn connect(endpoint: &str) -> Client {
    Client::connect(endpoint, &long_timeouts::options()).await.expect("the client connects")
}

pub(super) fn get_request(key: &'static str) -> pb::RangeRequest {
    pb::RangeRequest { key: key.into(), ..Default::default() }
}

/// Lets this process open thousands of connections.
pub(super) fn raise_descriptor_limit() {
    let maximum = getrlimit(Resource::Nofile).maximum;
    setrlimit(Resource::Nofile, Rlimit { current: maximum, maximum })
        .expect("the soft limit may equal the hard limit");
}

/// Builds a library in `directory`, and returns the value of `LD_PRELOAD` with which a dynamically
/// linked member runs 16 shards.
pub(super) fn preload_for_16_shards(directory: &TestDirectory) -> String {
    let source = directory.path().join("many_processors.c");
    let library = source.with_extension("so");
    std::fs::write(&source, include_str!("many_processors.c")).expect("the directory is writable");
    let mut compiler = Command::new("cc");
    // `gnu2x` is C23 under a name that the compiler of Debian 12 knows too.
    compiler.args(["-std=gnu2x", "-shared", "-fPIC", "-o"]).args([&library, &source]);
    let status = compiler.status();
    assert!(status.expect("a C compiler is installed").success());

    // `.ci/jitter` preloads a library too.
    format!("{} {}", library.display(), std::env::var("LD_PRELOAD").unwrap_or_default())
}

pub(super) fn peak_rss_mib(pid: u32) -> u64 {
    read_status_mib(pid, "VmHWM:").expect("the member is running")
}

/// Returns the peak RSS without the pages of the executable, which the kernel can reclaim.
pub(crate) fn peak_anonymous_mib(pid: u32) -> u64 {
    peak_rss_mib(pid) - read_status_mib(pid, "RssFile:").expect("the member is running")
}

/// Resets the peak RSS. If the kernel has reclaimed pages of the executable since an earlier peak,
/// [`peak_anonymous_mib`] would count them as anonymous memory.
pub(super) fn reset_peak_rss(pid: u32) {
    // See proc_pid_clear_refs(5).
    std::fs::write(format!("/proc/{pid}/clear_refs"), "5").expect("the member is running");
}

/// Returns the anonymous memory of a process, or `None` if it has exited.
pub(super) fn anonymous_mib(pid: u32) -> Option<u64> {
    read_status_mib(pid, "RssAnon:")
}

fn read_status_mib(pid: u32, field: &str) -> Option<u64> {
    let status = std::fs::read_to_string(format!("/proc/{pid}/status")).ok()?;
    let (_, rest) = status.split_once(field)?;
    let kib: u64 = rest.split_whitespace().next()?.parse().ok()?;
    Some(kib >> 10)
}
