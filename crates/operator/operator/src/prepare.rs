//! The `prepare-cluster` command writes the certificates and settings of a cluster on plain hosts
//! (`docs/guides/cluster.md`).
//!
//! The CA, the inventory and the shared settings persist between runs. All other files are
//! generated from them on every run. Nothing is written until everything has been validated.

mod authority;
mod instructions;
mod inventory;
mod output;
mod settings;
#[cfg(test)]
mod tests;

use std::io::Write as _;
use std::path::PathBuf;
use std::process::ExitCode;

use anyhow::{Result, ensure};

use authority::{AuthorityArgs, CertificateAuthority};
use inventory::{ANONYMOUS_CLIENT, Inventory, InventoryArgs, ROOT_USER};
use output::OutputDir;

/// Flags of `prepare-cluster`.
#[derive(Clone, Debug, clap::Parser)]
pub(crate) struct PrepareArgs {
    /// Directory for the cluster's files. Keep it, because later runs need it.
    #[arg(long, value_name = "DIR", default_value = "etcd-cluster")]
    dir: PathBuf,
    #[command(flatten)]
    inventory: InventoryArgs,
    /// Back up continuously to this archive, such as s3://BUCKET/PATH.
    #[arg(long, value_name = "URL")]
    archive_url: Option<String>,
    #[command(flatten)]
    authority: AuthorityArgs,
}

/// Runs the command, and prints the next steps or the error.
pub(crate) fn run(args: &PrepareArgs) -> ExitCode {
    let result = prepare_cluster(args)
        .and_then(|instructions| Ok(std::io::stdout().write_all(instructions.as_bytes())?));
    match result {
        Ok(()) => ExitCode::SUCCESS,
        Err(error) => {
            eprintln!("Error: {error:#}");
            ExitCode::FAILURE
        }
    }
}

/// Writes the cluster's files, and returns the instructions for the administrator.
fn prepare_cluster(args: &PrepareArgs) -> Result<String> {
    let mut output = OutputDir::new(&args.dir)?;
    let previous = Inventory::read(&output)?;
    ensure!(
        previous.is_some() || !args.inventory.hosts.is_empty(),
        "there is no cluster in {}. Select an existing one with --dir, or list the hosts of a new \
         one: mainstay-operator prepare-cluster 10.0.0.1 10.0.0.2 10.0.0.3",
        output.root().display()
    );

    let inventory = previous.clone().unwrap_or_default().update(&args.inventory)?;
    let ca = CertificateAuthority::open(&args.authority, inventory.days, &mut output)?;
    if output.read(".gitignore")?.is_none() {
        output.add(".gitignore", "*\n".to_owned());
    }
    inventory.add_to(&mut output)?;
    let shared_settings = settings::update_shared(args.archive_url.as_deref(), &mut output)?;

    for host in &inventory.hosts {
        let dir = format!("hosts/{host}");
        let host_settings = settings::render_for_host(host, &inventory.hosts, &shared_settings)?;
        output.add(format!("{dir}/etcd.env"), host_settings);
        output.add(format!("{dir}/ca.crt"), ca.trusted_pem());
        ca.issue_member(host, &inventory.alt_names)?.add_to(&mut output, &dir, "member");
        // As root, the supervisor can still change the membership once authentication is enabled.
        ca.issue_client(Some(ROOT_USER))?.add_to(&mut output, &dir, "supervisor");
    }
    for client in inventory.all_clients() {
        let dir = format!("clients/{client}");
        let user = (client != ANONYMOUS_CLIENT).then_some(client);
        output.add(format!("{dir}/ca.crt"), ca.trusted_pem() + &ca.chain_pem);
        ca.issue_client(user)?.add_to(&mut output, &dir, "client");
    }
    output.add("etcdctl.env", instructions::render_etcdctl_env(output.root(), &inventory)?);

    let instructions =
        instructions::render(&args.dir, output.root(), previous.as_ref(), &inventory, &ca)?;
    output.write()?;
    for host in &args.inventory.remove {
        output.remove_dir(&format!("hosts/{host}"))?;
    }
    Ok(instructions)
}
