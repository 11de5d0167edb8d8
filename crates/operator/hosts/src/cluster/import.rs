//! The `import` command, which rebuilds a lost cluster directory from the hosts' copies.

use std::path::PathBuf;

use anyhow::{Context as _, Result, ensure};
use mainstay_local_host::terminal::print_line;

use super::authority::CERT_FILE;
use super::binaries::{Binaries, BinariesArgs};
use super::desired::APPLIED_FILE;
use super::protocol::{AgentRequest, CERTIFICATE_FILES, HostFiles};
use super::settings::HOST_DIR;
use super::spec::{CLUSTER_FILE, ClusterSpec};
use super::ssh::{AgentSession, LOGIN_TIMEOUT};
use super::{DEFAULT_DIR, create_directory, instructions};

#[derive(Clone, Debug, clap::Args)]
pub struct ImportArgs {
    /// SSH destination of any host of the cluster.
    #[arg(value_name = "[USER@]HOST")]
    destination: String,
    /// Directory to create.
    #[arg(long, value_name = "DIR", default_value = DEFAULT_DIR)]
    dir: PathBuf,
    #[command(flatten)]
    binaries: BinariesArgs,
}

pub(super) fn run(args: &ImportArgs) -> Result<()> {
    let mut output = create_directory(&args.dir)?;
    let binaries = Binaries::find(&args.binaries)?;
    let (spec, files) = read_host(&args.destination, &binaries)?;
    for (name, source) in [
        (CLUSTER_FILE, CLUSTER_FILE),
        (APPLIED_FILE, CLUSTER_FILE),
        (CERT_FILE, CERT_FILE),
        // The supervisor's certificate also identifies the user root.
        ("clients/root/ca.crt", CERT_FILE),
        ("clients/root/client.crt", "supervisor.crt"),
        ("clients/root/client.key", "supervisor.key"),
    ] {
        output.add(name, files[source].clone());
    }

    for address in spec.addresses() {
        match read_host(&spec.ssh_destination(address), &binaries) {
            Ok((host_spec, host_files)) if host_spec.id == spec.id => {
                for name in [CLUSTER_FILE, CERT_FILE] {
                    if host_files[name] != files[name] {
                        print_line(format_args!(
                            "Warning: {address} has another {name}. Compare them."
                        ));
                    }
                }
                for name in CERTIFICATE_FILES {
                    output.add(&format!("hosts/{address}/{name}"), host_files[name].clone());
                }
            }
            Ok(_) => print_line(format_args!("Warning: {address} belongs to another cluster.")),
            Err(error) => print_line(format_args!("Warning: skipping {address}: {error:#}")),
        }
    }

    output.add("etcdctl.env", instructions::render_etcdctl_env(output.root(), &spec)?);
    output.write()?;
    print_line(format_args!(
        "Rebuilt {}. The hosts do not have the CA's key, which you need to add hosts and to renew \
         certificates.\nCopy it there as ca.key, or follow \"Change the CA\" in docs/guides/tls.md.",
        args.dir.display()
    ));
    Ok(())
}

/// Returns a host's cluster file, and its files. They include all certificates.
fn read_host(destination: &str, binaries: &Binaries) -> Result<(ClusterSpec, HostFiles)> {
    let files: HostFiles =
        AgentSession::open(destination, binaries, LOGIN_TIMEOUT)?.call(&AgentRequest::ReadFiles)?;
    for name in [CLUSTER_FILE].into_iter().chain(CERTIFICATE_FILES) {
        ensure!(files.contains_key(name), "{destination} has no {HOST_DIR}/{name}");
    }
    let spec = ClusterSpec::parse(&files[CLUSTER_FILE])
        .with_context(|| format!("{CLUSTER_FILE} on {destination} is invalid"))?;
    Ok((spec, files))
}
