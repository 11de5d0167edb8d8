//! Runs `tests/scripts/*.txt`: each block of commands is followed by `----` and the expected
//! output. `UPDATE=1` rewrites the expected output; review the diff.
//!
//! # Commands
//!
//! ```text
//! members VOTERS [of=NODES] [prevote=off] [checkquorum=off] [reader=counts] [asks=again]
//!     [stepdown=on] [window=N] [maxsize=N] [uncommitted=N]
//!
//! campaign ID               start an election
//! tick ID [N]               advance the clock
//! timeout ID                advance the clock by one election timeout
//! propose ID DATA..         propose one entry per argument
//! change ID add=X learner=X remove=X.. [v1|joint|explicit]
//! leave ID                  propose to leave the joint configuration
//! read ID CTX               request a read index
//! transfer ID TO            transfer leadership
//! forget ID                 forget the leader
//! compact ID INDEX          compact the log
//! crash ID                  restart, losing all pending writes
//! log ID [term=T] TERM..    restart with entries of these terms after the snapshot
//! unreachable ID TO         report a lost message
//! gone ID PEER              report that a peer has exited
//! snapshot ID TO            send a snapshot
//! snapshot-failed ID TO     report that the snapshot was lost
//! snapshot-arrived ID TO    report that the snapshot was delivered
//! turn ID                   process one output
//! persist ID [N]            make all pending writes, or the first N, durable
//!
//! deliver [from=X] [to=X] [kind=K] [n=N]    deliver all matching messages, or the first N
//! drop [from=X] [to=X] [kind=K]             discard matching messages
//! cut A B                   block the link between two nodes
//! heal                      unblock all links
//! settle                    run until nothing is pending
//!
//! wire                      print the messages in flight
//! status                    print the status of every node
//! peers ID                  print a leader's replication progress
//! applied ID                print the applied entries
//! disk ID                   print the durable state
//! ```

use std::collections::BTreeSet;
use std::fmt::Write as _;
use std::path::{Path, PathBuf};

use crate::cluster::{Cluster, Node};
use bytes::Bytes;
use mainstay_raft::{
    ConfChange, ConfChangeKind, ConfChangeSingle, ConfChangeTransition, ConfChangeV2, ConfState,
    Entry, EntryKind, Message, MessageKind, RaftNodeStatus, Role,
};
use mainstay_types::{Index, MemberId, Term};

#[test]
fn raft_scripts_produce_expected_output() {
    let directory = Path::new(env!("CARGO_MANIFEST_DIR")).join("tests/scripts");
    let mut paths: Vec<PathBuf> = std::fs::read_dir(&directory)
        .expect("the script directory is readable")
        .map(|entry| entry.expect("the directory entry is readable").path())
        .collect();
    paths.sort();
    assert!(paths.len() >= 20, "some scripts are missing");

    let should_update = std::env::var_os("UPDATE").is_some();
    let mut mismatches = Vec::new();
    for path in paths {
        let expected = std::fs::read_to_string(&path).expect("the script is readable");
        let actual = run_script(&path, &expected);
        if should_update {
            std::fs::write(&path, &actual).expect("the script can be rewritten");
        } else if expected != actual {
            mismatches.push(format!(
                "{}:\n{}",
                path.display(),
                describe_first_difference(&expected, &actual)
            ));
        }
    }

    assert!(mismatches.is_empty(), "{}", mismatches.join("\n"));
}

fn describe_first_difference(expected: &str, actual: &str) -> String {
    let common_lines = expected
        .lines()
        .zip(actual.lines())
        .take_while(|(expected_line, actual_line)| expected_line == actual_line)
        .count();
    let differing_line = |text: &str| text.lines().nth(common_lines).unwrap_or("(end)").to_owned();
    format!(
        "line {}: expected {:?}, got {:?}",
        common_lines + 1,
        differing_line(expected),
        differing_line(actual)
    )
}

/// Runs the script, and returns its text with the expected output replaced by the actual output.
fn run_script(path: &Path, script: &str) -> String {
    let mut runner = ScriptRunner::default();
    let mut output = String::new();
    for block in script.split("\n\n").map(str::trim_end).filter(|block| !block.is_empty()) {
        if !output.is_empty() {
            output.push('\n');
        }

        let commands = block.split_once("\n----").map_or(block, |(commands, _)| commands);
        output.push_str(commands);
        output.push('\n');

        let mut command_output = String::new();
        for line in commands.lines().filter(|line| !line.starts_with('#') && !line.is_empty()) {
            let tokens: Vec<&str> = line.split_whitespace().collect();
            runner
                .run_command(&tokens, &mut command_output)
                .unwrap_or_else(|| panic!("{}: invalid command {line:?}", path.display()));
        }

        if commands.lines().any(|line| !line.starts_with('#')) {
            output.push_str("----\n");
            output.push_str(&command_output);
        }
    }
    output
}

/// Executes script commands. Its methods return `None` if a command is invalid.
#[derive(Default)]
struct ScriptRunner {
    cluster: Option<Cluster>,
    blocked_links: BTreeSet<(MemberId, MemberId)>,
}

fn parse_id(arg: &str) -> Option<MemberId> {
    arg.parse().ok().map(MemberId)
}

fn find_option<'a>(args: &[&'a str], name: &str) -> Option<&'a str> {
    args.iter().find_map(|arg| arg.strip_prefix(name)?.strip_prefix('='))
}

impl ScriptRunner {
    fn run_command(&mut self, tokens: &[&str], output: &mut String) -> Option<()> {
        let (command, args) = tokens.split_first()?;
        match *command {
            "members" => return self.create_cluster(args),
            "deliver" | "drop" => return self.deliver_messages(args, *command == "drop", output),
            "wire" => return self.print_messages_in_flight(output),
            "settle" => return self.run_until_idle(output),
            "status" => return self.print_status(output),
            "heal" => self.blocked_links.clear(),
            "cut" => {
                let first_id = parse_id(args.first()?)?;
                let second_id = parse_id(args.get(1)?)?;
                self.blocked_links.extend([(first_id, second_id), (second_id, first_id)]);
            }
            _ => {
                return self.run_node_command(
                    command,
                    parse_id(args.first()?)?,
                    &args[1..],
                    output,
                );
            }
        }
        Some(())
    }

    fn create_cluster(&mut self, args: &[&str]) -> Option<()> {
        let voter_count = args.first()?.parse().ok()?;
        let node_count =
            find_option(args, "of").map_or(Some(voter_count), |count| count.parse().ok())?;
        let numeric_option = |name| find_option(args, name).and_then(|arg| arg.parse::<u64>().ok());

        self.cluster = Some(Cluster::new(node_count, voter_count, |config| {
            config.pre_vote = find_option(args, "prevote") != Some("off");
            config.count_reader_in_quorum = find_option(args, "reader") == Some("counts");
            config.retry_elections_early = find_option(args, "asks") == Some("again");
            config.check_quorum = find_option(args, "checkquorum") != Some("off");
            config.step_down_on_removal = find_option(args, "stepdown") == Some("on");
            config.max_inflight_messages = numeric_option("window").unwrap_or(512) as usize;
            config.max_size_per_message = numeric_option("maxsize").unwrap_or(1 << 20);
            config.max_uncommitted_bytes = numeric_option("uncommitted").unwrap_or(u64::MAX);
        }));
        Some(())
    }

    #[expect(clippy::too_many_lines, reason = "one match arm per script command")]
    fn run_node_command(
        &mut self,
        command: &str,
        node_id: MemberId,
        args: &[&str],
        output: &mut String,
    ) -> Option<()> {
        let cluster = self.cluster.as_mut()?;
        let node = cluster.nodes.get_mut(&node_id)?;
        let peer = args.first().and_then(|arg| parse_id(arg));

        match command {
            "campaign" => node.raft.campaign(),
            "tick" => {
                let count = args.first().map_or(Some(1), |count| count.parse().ok())?;
                for _ in 0..count {
                    node.raft.tick();
                }
            }
            "timeout" => {
                for _ in 0..node.raft.election_timeout() {
                    node.raft.tick();
                }
            }
            "propose" => {
                for arg in args {
                    if let Err(error) = node.raft.propose(Bytes::from((*arg).to_owned())) {
                        writeln!(output, "{node_id} refuses {arg}: {error}").ok()?;
                    }
                }
            }
            "change" if args.contains(&"v1") => {
                print_if_rejected(
                    node_id,
                    node.raft.propose_conf_change(&parse_change_v1(args)?),
                    output,
                );
            }
            "change" => print_if_rejected(
                node_id,
                node.raft.propose_conf_change_v2(&parse_change(args)?),
                output,
            ),
            "log" => restart_with_log(node, args)?,
            "forget" => {
                let RaftNodeStatus { term, leader, .. } = node.raft.status();
                let sender = leader.filter(|leader| *leader != node_id).unwrap_or(MemberId(99));
                let kind = MessageKind::ForgetLeader;
                let message =
                    Message { kind, from: sender, to: node_id, term, ..Message::default() };
                print_if_rejected(node_id, node.raft.step(message), output);
            }
            "leave" => print_if_rejected(
                node_id,
                node.raft.propose_conf_change_v2(&ConfChangeV2::default()),
                output,
            ),
            "read" => print_if_rejected(
                node_id,
                node.raft.read_index(args.first()?.parse().ok()?),
                output,
            ),
            "transfer" => node.raft.transfer_leader(peer?),
            "compact" => node.compact(Index(peer?.0)),
            "gone" => node.raft.report_peer_exited(peer?),
            "unreachable" => node.raft.report_unreachable(peer?),
            "crash" => node.crash(0),
            "snapshot" => {
                let snapshot = node.snapshot();
                if !node.raft.send_snapshot(peer?, snapshot) {
                    writeln!(output, "{node_id} keeps the snapshot").ok()?;
                }
            }
            "snapshot-failed" => node.raft.report_snapshot(peer?, false),
            "snapshot-arrived" => node.raft.report_snapshot(peer?, true),
            "turn" => return self.process_output(node_id, output),
            "persist" => {
                let count = args.first().map_or(Some(usize::MAX), |count| count.parse().ok())?;
                for _ in 0..count {
                    if !node.persist_next_write(&mut cluster.network) {
                        break;
                    }
                }
            }
            "peers" => print_peers(&node.raft, output),
            "applied" => {
                writeln!(output, "{node_id} applied {}", format_entries(&node.applied)).ok()?
            }
            "disk" => print_disk(node, node_id, output)?,
            _ => return None,
        }
        Some(())
    }

    fn process_output(&mut self, node_id: MemberId, output: &mut String) -> Option<()> {
        let cluster = self.cluster.as_mut()?;
        let node = cluster.nodes.get_mut(&node_id)?;
        let old_message_count = cluster.network.len();
        let old_write_count = node.pending_writes.len();
        let processed_entries = node.process_output(&mut cluster.network);

        if node.pending_writes.len() > old_write_count {
            let write = node.pending_writes.back()?;
            write!(output, "{node_id} persists").ok()?;
            if let Some(hard_state) = write.hard_state {
                write!(
                    output,
                    " term={} vote={} commit={}",
                    hard_state.term, hard_state.vote, hard_state.commit
                )
                .ok()?;
            }
            writeln!(output, " {}", format_entries(&write.entries)).ok()?;
            for message in &write.after_persist {
                writeln!(output, "  then {}", format_message(message)).ok()?;
            }
        }

        for message in &cluster.network[old_message_count..] {
            writeln!(output, "{node_id} sends {}", format_message(message)).ok()?;
        }
        if !processed_entries.applied.is_empty() {
            writeln!(output, "{node_id} applies {}", format_entries(&processed_entries.applied))
                .ok()?;
        }
        print_reads_and_snapshot_requests(node_id, node, output)
    }

    fn deliver_messages(
        &mut self,
        args: &[&str],
        should_drop: bool,
        output: &mut String,
    ) -> Option<()> {
        let cluster = self.cluster.as_mut()?;
        let matches_filter = |message: &Message| {
            find_option(args, "from").is_none_or(|from| parse_id(from) == Some(message.from))
                && find_option(args, "to").is_none_or(|to| parse_id(to) == Some(message.to))
                && find_option(args, "kind")
                    .is_none_or(|kind| format!("{:?}", message.kind) == kind)
        };

        let limit = find_option(args, "n").map_or(Some(usize::MAX), |count| count.parse().ok())?;
        let mut selected_messages = Vec::new();
        for message in std::mem::take(&mut cluster.network) {
            if selected_messages.len() < limit && matches_filter(&message) {
                selected_messages.push(message);
            } else {
                cluster.network.push(message);
            }
        }

        for message in selected_messages {
            if should_drop || self.blocked_links.contains(&(message.from, message.to)) {
                continue;
            }
            let receiver = message.to;
            if let Err(error) = cluster.node(receiver).raft.step(message) {
                writeln!(output, "{receiver} ignores: {error}").ok()?;
            }
        }
        Some(())
    }

    fn print_messages_in_flight(&mut self, output: &mut String) -> Option<()> {
        for message in &self.cluster.as_ref()?.network {
            writeln!(output, "{}", format_message(message)).ok()?;
        }
        Some(())
    }

    /// Processes outputs, writes and messages until nothing is pending, then prints the status of
    /// all nodes.
    fn run_until_idle(&mut self, output: &mut String) -> Option<()> {
        for _ in 0..100 {
            let ids: Vec<MemberId> = self.cluster.as_ref()?.nodes.keys().copied().collect();
            for node_id in ids {
                let cluster = self.cluster.as_mut()?;
                let node = cluster.nodes.get_mut(&node_id)?;
                while node.raft.has_output() || !node.pending_writes.is_empty() {
                    node.process_output(&mut cluster.network);
                    while node.persist_next_write(&mut cluster.network) {}
                }
                print_reads_and_snapshot_requests(node_id, node, output)?;
            }

            if self.cluster.as_ref()?.network.is_empty() {
                return self.print_status(output);
            }
            self.deliver_messages(&[], false, output)?;
        }
        writeln!(output, "it does not settle").ok()
    }

    fn print_status(&mut self, output: &mut String) -> Option<()> {
        for (node_id, node) in &self.cluster.as_ref()?.nodes {
            let status = node.raft.status();
            let role = match status.role {
                Role::Follower => "follower ",
                Role::PreCandidate => "precandid",
                Role::Candidate => "candidate",
                Role::Leader => "leader   ",
            };
            let leader = status.leader.map_or("-".to_owned(), |leader| leader.to_string());
            let conf = format_conf(&node.raft.conf_state());
            let Term(term) = status.term;

            writeln!(
                output,
                "{node_id} {role} term={term} leader={leader} last={} commit={} {conf}",
                status.last, status.commit
            )
            .ok()?;
        }
        Some(())
    }
}

fn print_reads_and_snapshot_requests(
    node_id: MemberId,
    node: &mut Node,
    output: &mut String,
) -> Option<()> {
    for read in node.reads.drain(..) {
        writeln!(output, "{node_id} may serve read {} at {}", read.ctx, read.index).ok()?;
    }
    for to in node.snapshot_requests.drain(..) {
        writeln!(output, "{node_id} wants a snapshot for {to}").ok()?;
    }
    Some(())
}

fn print_if_rejected<E: std::fmt::Display>(
    node_id: MemberId,
    result: Result<(), E>,
    output: &mut String,
) {
    if let Err(error) = result {
        let _ = writeln!(output, "{node_id} refuses: {error}");
    }
}

/// Writes a log to the disk and restarts the node from it.
fn restart_with_log(node: &mut Node, args: &[&str]) -> Option<()> {
    let first_index = node.disk.snapshot.index.next();
    let mut entries = Vec::new();
    let entry_terms = args.iter().filter(|arg| !arg.contains('='));
    for (index, term) in (first_index.0..).zip(entry_terms) {
        let term = Term(term.parse().ok()?);
        let index = Index(index);
        entries.push(Entry { term, index, ..Entry::default() });
    }

    let last_term = entries.last().map_or(node.disk.snapshot.term, |entry| entry.term);
    let term = find_option(args, "term").and_then(|term| term.parse().ok());
    node.disk.hard_state.term = term.map_or(last_term, Term);
    node.disk.entries = entries;
    node.crash(0);
    Some(())
}

fn print_disk(node: &Node, node_id: MemberId, output: &mut String) -> Option<()> {
    let hard_state = node.disk.hard_state;
    let entries = format_entries(&node.disk.entries);
    let snapshot_index = node.disk.snapshot.index;
    writeln!(
        output,
        "{node_id} disk term={} vote={} commit={} snapshot={snapshot_index} {entries}",
        hard_state.term, hard_state.vote, hard_state.commit
    )
    .ok()
}

fn parse_change_v1(args: &[&str]) -> Option<ConfChange> {
    let ConfChangeSingle { kind, node } = *parse_change(&args[..1])?.changes.first()?;
    Some(ConfChange { kind, node, ..ConfChange::default() })
}

fn parse_change(args: &[&str]) -> Option<ConfChangeV2> {
    let mut change = ConfChangeV2::default();
    for arg in args {
        let parse_single_change =
            |kind, node: &str| Some(ConfChangeSingle { kind, node: parse_id(node)? });
        match arg.split_once('=') {
            Some(("add", node)) => {
                change.changes.push(parse_single_change(ConfChangeKind::AddNode, node)?)
            }
            Some(("learner", node)) => {
                change.changes.push(parse_single_change(ConfChangeKind::AddLearnerNode, node)?)
            }
            Some(("remove", node)) => {
                change.changes.push(parse_single_change(ConfChangeKind::RemoveNode, node)?)
            }
            None if *arg == "joint" => change.transition = ConfChangeTransition::JointImplicit,
            None if *arg == "explicit" => change.transition = ConfChangeTransition::JointExplicit,
            _ => return None,
        }
    }
    Some(change)
}

fn print_peers(raft: &mainstay_raft::Raft, output: &mut String) {
    for peer in raft.peers() {
        let mut line =
            format!("  {} {:?} match={} next={}", peer.id, peer.state, peer.matched, peer.next);
        for (is_set, label) in [
            (peer.is_learner, " learner"),
            (peer.paused, " paused"),
            (!peer.recent_active, " silent"),
        ] {
            if is_set {
                line.push_str(label);
            }
        }
        if peer.inflight > 0 {
            line.push_str(&format!(" inflight={}", peer.inflight));
        }
        if peer.pending_snapshot > Index(0) {
            line.push_str(&format!(" snapshot={}", peer.pending_snapshot));
        }
        let _ = writeln!(output, "{line}");
    }
}

fn format_conf(state: &ConfState) -> String {
    let format_ids =
        |ids: &[MemberId]| ids.iter().map(ToString::to_string).collect::<Vec<_>>().join(" ");
    let mut text = format!("({})", format_ids(&state.voters));
    if !state.voters_outgoing.is_empty() {
        text.push_str(&format!("&&({})", format_ids(&state.voters_outgoing)));
    }
    for (name, ids) in [("learners", &state.learners), ("next", &state.learners_next)] {
        if !ids.is_empty() {
            text.push_str(&format!(" {name}=({})", format_ids(ids)));
        }
    }
    text
}

fn format_entries(entries: &[Entry]) -> String {
    let format_entry = |entry: &Entry| {
        let payload = match entry.kind {
            EntryKind::Normal => String::from_utf8_lossy(&entry.data).into_owned(),
            EntryKind::ConfChange | EntryKind::ConfChangeV2 => "change".to_owned(),
        };
        format!("{}/{}:{payload}", entry.term, entry.index)
    };
    format!("[{}]", entries.iter().map(format_entry).collect::<Vec<_>>().join(" "))
}

fn format_message(message: &Message) -> String {
    let Message { kind, to, from, term, log_term, index, commit, .. } = message;
    let mut text = format!("{from}->{to} {kind:?}");
    if *term != Term(0) {
        text.push_str(&format!(" term={term}"));
    }

    match kind {
        MessageKind::App => {
            text.push_str(&format!(
                " after={log_term}/{index} commit={commit} {}",
                format_entries(&message.entries)
            ));
        }
        MessageKind::Vote | MessageKind::PreVote => {
            text.push_str(&format!(" last={log_term}/{index}"))
        }
        MessageKind::AppResp | MessageKind::ReadIndexResp => {
            text.push_str(&format!(" index={index}"))
        }
        MessageKind::Heartbeat => text.push_str(&format!(" commit={commit}")),
        MessageKind::Prop => text.push_str(&format!(" {}", format_entries(&message.entries))),
        _ => {}
    }

    if let Some(snapshot) = &message.snapshot {
        text.push_str(&format!(
            " at={}/{} {}",
            snapshot.term,
            snapshot.index,
            format_conf(&snapshot.conf_state)
        ));
    }
    if message.reject {
        text.push_str(" rejected");
        if *kind == MessageKind::AppResp {
            text.push_str(&format!(" hint={log_term}/{}", message.reject_hint));
        }
    }
    if matches!(kind, MessageKind::Heartbeat | MessageKind::HeartbeatResp)
        && !message.context.is_empty()
    {
        text.push_str(&format!(" round={}", message.context[0]));
    }
    text
}
