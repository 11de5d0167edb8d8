//! Man pages and shell completions, from the definitions that the programs parse with.

use clap::{Arg, ArgAction, Command, CommandFactory as _};
use mainstay_cli::args::{Shell, for_readers};
use mainstay_cli::etcd::Etcd;
use mainstay_cli::etcdctl::Etcdctl;
use mainstay_cli::etcdutl::Etcdutl;
use mainstay_config::table::{Flag, Kind, SECTIONS, Status};

use super::stage::{StagingDir, gzip};

const MEMBER_NOTES: &str = "\
Every flag --x-y of a member is also the variable ETCD_X_Y. A flag on the command line and the same \
variable together stop the start. With --config-file only the file counts.

/etc/default/etcd has the variables for the member of etcd.service, and /var/lib/etcd/default its \
data.";

/// Returns the command lines of `etcd`, `etcdctl` and `etcdutl`.
pub(super) fn programs() -> [Command; 3] {
    let flags = SECTIONS.iter().flat_map(|section| section.flags);
    let flags = flags.filter(|flag| flag.status != Status::Ignored).map(member_flag);
    let etcd = Etcd::command().subcommand_required(false).args(flags).after_help(MEMBER_NOTES);
    [etcd, Etcdctl::command(), Etcdutl::command()]
}

fn member_flag(flag: &Flag) -> Arg {
    let arg = Arg::new(flag.name).long(flag.name).help(flag.help);
    match flag.kind {
        Kind::Bool if flag.default != "true" => arg.action(ArgAction::SetTrue),
        _ => arg.value_name("VALUE").default_value(flag.default),
    }
}

/// Writes the pages and the completions of a program. `date` stands at the foot of each page.
pub(super) fn write(program: Command, date: &str, files: &StagingDir) -> anyhow::Result<()> {
    let name = program.get_name().to_owned();
    for (shell, path) in [
        (Shell::Bash, format!("bash-completion/completions/{name}")),
        (Shell::Zsh, format!("zsh/vendor-completions/_{name}")),
        (Shell::Fish, format!("fish/vendor_completions.d/{name}.fish")),
    ] {
        files.write(
            &format!("usr/share/{path}"),
            shell.script(program.clone()).as_bytes(),
            0o644,
        )?;
    }
    let mut program = for_readers(program);
    program.build();
    pages(&program, date, files)
}

/// Writes the page of a command, and those of its subcommands.
fn pages(command: &Command, date: &str, files: &StagingDir) -> anyhow::Result<()> {
    let source = format!("Mainstay {}", env!("CARGO_PKG_VERSION"));
    let man = clap_mangen::Man::new(command.clone()).date(date).source(source);
    let path = format!("usr/share/man/man1/{}", man.get_filename());
    let mut page = Vec::new();
    man.render(&mut page)?;
    files.write(&path, &page, 0o644)?;
    gzip(&files.root().join(path), "--best")?;
    command.get_subcommands().try_for_each(|command| pages(command, date, files))
}
