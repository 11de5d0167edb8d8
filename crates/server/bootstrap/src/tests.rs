//! Tests of the bootstrap rules and error messages, against fake DNS, peers and v2 discovery.

mod joining;
mod peer_tls;
mod static_list;
mod v2_discovery;

use mainstay_member_runtime::Bootstrap;

use crate::Error;
use crate::bootstrapper::Bootstrapper;
use crate::fakes::{FakeResolver, LONG, config, short_timeouts};

/// Runs the bootstrap with the command line `args`.
// RENAME bootstrap=run_bootstrap
fn bootstrap(args: &[&str], resolver: FakeResolver) -> Result<Bootstrap, Error> {
    let config = config(args);
    let mut timeouts = short_timeouts();
    if resolver.late.get() > 0 {
        timeouts.resolve = LONG;
    }
    // A loopback port responds or refuses the connection. Other addresses may never respond.
    if config.initial_cluster.contains("//127.0.0.1:") {
        timeouts.previous_run = LONG;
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
// RENAME bootstrap_error=expect_bootstrap_error
fn bootstrap_error(args: &[&str], resolver: FakeResolver) -> String {
    match bootstrap(args, resolver) {
        Err(error) => error.to_string(),
        Ok(outcome) => panic!("{args:?}: {outcome:?}"),
    }
}

/// Runs a bootstrap that must create a cluster, and returns each member as `id name urls`.
// RENAME initial_members=expect_new_cluster
fn initial_members(args: &[&str], resolver: FakeResolver) -> Vec<String> {
    match bootstrap(args, resolver) {
        Ok(Bootstrap::New { me: local_id, members }) => {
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
