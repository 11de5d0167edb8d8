//! Generates man pages and shell completions from the binaries' command-line definitions.

use clap::{Arg, ArgAction, Command, CommandFactory as _};
use mainstay_cli::args::{CompletionCommand, prepare_for_help};
use mainstay_cli::etcd::EtcdCommand;
use mainstay_cli::etcdctl::EtcdctlArgs;
use mainstay_cli::etcdutl::EtcdutlArgs;
use mainstay_config::table::{FlagSpec, FlagSupport, FlagType, SECTIONS};

use super::staging::{StagingDir, gzip};

const SERVER_NOTES: &str = "\
Every flag --x-y of a member is also the variable ETCD_X_Y. A flag on the command line and the same \
variable together stop the start. With --config-file only the file counts.

/etc/default/etcd has the variables for the member of etcd.service, and /var/lib/etcd/default its \
data.";

/// Returns the clap definitions of `etcd`, `etcdctl` and `etcdutl`.
pub(super) fn cli_definitions() -> [Command; 3] {
    let flags = SECTIONS
        .iter()
        .flat_map(|section| section.flags)
        .filter(|flag| flag.status != FlagSupport::Ignored)
        .map(server_flag_to_arg);
    let etcd =
        EtcdCommand::command().subcommand_required(false).args(flags).after_help(SERVER_NOTES);
    [etcd, EtcdctlArgs::command(), EtcdutlArgs::command()]
}

fn server_flag_to_arg(flag: &FlagSpec) -> Arg {
    let arg = Arg::new(flag.name).long(flag.name).help(flag.help);
    match flag.kind {
        FlagType::Bool if flag.default != "true" => arg.action(ArgAction::SetTrue),
        _ => arg.value_name("VALUE").default_value(flag.default),
    }
}

/// Writes the man pages and shell completions for one binary. `date` goes in each page's footer.
pub(super) fn write_pages_and_completions(
    command: Command,
    date: &str,
    staging: &StagingDir,
) -> anyhow::Result<()> {
    let name = command.get_name().to_owned();
    for (shell, path) in [
        (CompletionCommand::Bash, format!("bash-completion/completions/{name}")),
        (CompletionCommand::Zsh, format!("zsh/vendor-completions/_{name}")),
        (CompletionCommand::Fish, format!("fish/vendor_completions.d/{name}.fish")),
    ] {
        staging.write(
            &format!("usr/share/{path}"),
            shell.completion_script(command.clone()).as_bytes(),
            0o644,
        )?;
    }

    let mut command = prepare_for_help(command);
    command.build();
    write_man_pages(&command, date, staging)
}

/// Writes the man page for a command and, recursively, for its subcommands.
fn write_man_pages(command: &Command, date: &str, staging: &StagingDir) -> anyhow::Result<()> {
    let source = format!("Mainstay {}", env!("CARGO_PKG_VERSION"));
    let man = clap_mangen::Man::new(command.clone()).date(date).source(source);
    let path = format!("usr/share/man/man1/{}", man.get_filename());

    let mut page = Vec::new();
    man.render(&mut page)?;
    staging.write(&path, &page, 0o644)?;
    gzip(&staging.root().join(path), "--best")?;

    for subcommand in command.get_subcommands() {
        write_man_pages(subcommand, date, staging)?;
    }
    Ok(())
}
