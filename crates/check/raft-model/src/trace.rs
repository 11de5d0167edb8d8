//! Describes a run, with one line for each action and the state in which it leaves its member.

use mainstay_raft::{Message, MessageKind};
use mainstay_types::MemberId;

use crate::cluster::{Action, Cluster, State};
use crate::member::Member;

pub(crate) fn format_trace(cluster: &mut Cluster, mut state: State, actions: &[Action]) -> String {
    let mut lines = Vec::new();
    for id in cluster.ids() {
        lines.push(format_line(0, "after the setup", cluster.member(&state, id)));
    }

    for (number, &action) in (1..).zip(actions) {
        let (id, description) = describe_action(cluster, &state, action);
        let result = cluster.execute(&mut state, action);
        lines.push(format_line(number, &description, cluster.member(&state, id)));
        if let Err(violation) = result {
            lines.push(format!("{violation:?} after {number} steps"));
        }
    }
    lines.join("\n")
}

fn describe_action(cluster: &Cluster, state: &State, action: Action) -> (MemberId, String) {
    match action {
        Action::Script { id, event, .. } => (id, format!("{event:?}")),
        Action::Sync(id) => (id, "syncs a write".to_owned()),
        Action::Apply(id) => (id, "applies an entry".to_owned()),
        Action::Deliver { position, fault } => {
            let message = cluster.message(state, position);
            let prefix = fault.map_or("gets".to_owned(), |fault| format!("{fault:?}:"));
            (message.to, format!("{prefix} {}", describe_message(message)))
        }
    }
}

fn describe_message(message: &Message) -> String {
    let Message { kind, from, term, index, .. } = message;
    let details = match kind {
        _ if message.reject => ", rejected".to_owned(),
        MessageKind::App => format!(", up to {}", index.0 + message.entries.len() as u64),
        MessageKind::AppResp | MessageKind::ReadIndexResp => format!(", index {index}"),
        _ => String::new(),
    };
    format!("{kind:?} from m{from} (term {term}{details})")
}

fn format_line(number: usize, description: &str, member: &Member) -> String {
    let status = member.node.status();
    let voters: Vec<u64> = member.node.conf_state().voters.iter().map(|id| id.0).collect();
    format!(
        "{number:>2}. m{} {description:<45} {:?} in term {}, last {}, commit {}, applied {}, \
         voters {voters:?}",
        member.id, status.role, status.term, status.last, status.commit, member.applied_index
    )
}
