//! Tests of the bootstrap rules and error messages, against fake DNS, peers and v2 discovery.

mod joining;
mod peer_tls;
mod static_list;
mod v2_discovery;

use mainstay_member_runtime::Bootstrap;

use crate::Error;
use crate::bootstrapper::Bootstrapper;
use crate::fakes::{FakeResolver, HANG_TIMEOUT, load_config, test_timeouts};

/// Runs the bootstrap with the command line `args`.
fn run_bootstrap(args: &[&str], resolver: FakeResolver) -> Result<Bootstrap, Error> {
    let config = load_config(args);
    let mut timeouts = test_timeouts();
    if resolver.remaining_failures.get() > 0 {
        timeouts.resolve = HANG_TIMEOUT;
    }
    // A loopback port responds or refuses the connection. Other addresses may never respond.
    if config.initial_cluster.contains("//127.0.0.1:") {
        timeouts.previous_run_check = HANG_TIMEOUT;
    }

    let mut bootstrapper =
        Bootstrapper::new(&config, resolver, timeouts).expect("load the TLS files");
    let runtime = tokio::runtime::Builder::new_current_thread()
        .enable_all()
        .build()
        .expect("build a runtime");
    runtime.block_on(bootstrapper.run())
}

/// Runs a bootstrap that must fail, and returns the error message.
fn expect_bootstrap_error(args: &[&str], resolver: FakeResolver) -> String {
    match run_bootstrap(args, resolver) {
        Err(error) => error.to_string(),
        Ok(outcome) => panic!("{args:?}: {outcome:?}"),
    }
}

/// Runs a bootstrap that must create a cluster, and returns each member as `id name urls`.
fn expect_new_cluster(args: &[&str], resolver: FakeResolver) -> Vec<String> {
    match run_bootstrap(args, resolver) {
        Ok(Bootstrap::New { local_id, members }) => {
            assert!(members.iter().any(|member| member.id == local_id));
            members
                .iter()
                .map(|member| {
                    format!("{} {} {}", member.id, member.name, member.peer_urls.join(" "))
                })
                .collect()
        }
        other => panic!("{args:?}: {other:?}"),
    }
}

/// Converts members of the form `id name urls` to a sorted list of `name urls`.
fn strip_ids_and_sort(members: &[String]) -> Vec<&str> {
    let mut names_and_urls: Vec<&str> =
        members.iter().map(|member| member.split_once(' ').expect("starts with an ID").1).collect();
    names_and_urls.sort_unstable();
    names_and_urls
}
