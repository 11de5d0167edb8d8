//! The tables of flags and commands, in the source of the programs that parse with them. Man pages
//! and shell completions are made from them, so that neither can say anything else than `--help`.

use mainstay_cli::args::{Command, Flag, Program};
use mainstay_config::table::{Kind, SECTIONS, Status};

#[path = "../../../crates/tools/etcd/src/commands.rs"]
mod etcd_commands;
#[path = "../../../crates/tools/etcdctl/src/flags.rs"]
mod etcdctl_flags;
#[path = "../../../crates/tools/etcdutl/src/flags.rs"]
#[expect(dead_code, reason = "the parser's part of the file is for the program alone")]
mod etcdutl_flags;

pub(super) use etcdctl_flags::ETCDCTL;
pub(super) use etcdutl_flags::ETCDUTL;

/// `etcd`: the flags of a member are those of the command without a name.
///
/// A `Program` borrows for ever; this one is made once in a run, and never freed.
pub(super) fn etcd() -> &'static Program {
    let shown = |flag: &&mainstay_config::table::Flag| flag.status != Status::Ignored;
    let flags: Vec<Flag> =
        SECTIONS.iter().flat_map(|section| section.flags).filter(shown).map(of_member).collect();
    let member = Command::new("", "", "start a member", flags.leak());
    let beside = [etcd_commands::GATEWAY, etcd_commands::GRPC_PROXY];
    let beside = beside.into_iter().flat_map(|program| program.commands);
    let beside = beside.filter(|command| command.name != "help");
    let copied = beside.map(|c| Command::new(c.name, c.args, c.help, c.flags));
    let commands: Vec<Command> = std::iter::once(member).chain(copied).collect();
    let groups = vec![Command::group("gateway"), Command::group("grpc-proxy")];
    Box::leak(Box::new(Program {
        name: "etcd",
        about: "a replicated key-value store",
        commands: commands.leak(),
        groups: groups.leak(),
        global: &[],
    }))
}

fn of_member(flag: &mainstay_config::table::Flag) -> Flag {
    match flag.kind {
        Kind::Bool => Flag::bool(flag.name, flag.help).or(flag.default),
        _ => Flag::text(flag.name, flag.default, flag.help),
    }
}
