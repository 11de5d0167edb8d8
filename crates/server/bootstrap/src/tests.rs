//! Tests of every rule and its error text, with a fake resolver, fake members and a fake of the old
//! discovery service.

mod joining;
mod old_discovery;
mod static_list;
mod with_tls;

use mainstay_member_runtime::Bootstrap;

use crate::Error;
use crate::bootstrapper::Bootstrapper;
use crate::fakes::{FakeResolver, LONG, config, short_timeouts};

/// Runs the bootstrap with these flags.
fn bootstrap(args: &[&str], names: FakeResolver) -> Result<Bootstrap, Error> {
    let config = config(args);
    let mut timeouts = short_timeouts();
    if names.late.get() > 0 {
        timeouts.resolve = LONG;
    }
    // A port of loopback answers or refuses. Other addresses may stay silent.
    if config.initial_cluster.contains("//127.0.0.1:") {
        timeouts.previous_run = LONG;
    }
    let mut founder = Bootstrapper::new(&config, names, timeouts).expect("no certificates to read");
    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build();
    runtime.expect("a runtime").block_on(founder.run())
}

/// Returns the error text of the bootstrap with these flags.
fn bootstrap_error(args: &[&str], names: FakeResolver) -> String {
    match bootstrap(args, names) {
        Err(error) => error.to_string(),
        Ok(founding) => panic!("{args:?}: {founding:?}"),
    }
}

/// Returns `id name urls` of every initial member.
fn initial_members(args: &[&str], names: FakeResolver) -> Vec<String> {
    match bootstrap(args, names) {
        Ok(Bootstrap::New { me, members }) => {
            assert!(members.iter().any(|member| member.id == me));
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
