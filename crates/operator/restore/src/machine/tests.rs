//! Explores every order of commands, kills and reboots on one and on three hosts.
//!
//! The decisions are the real ones. Each step is reduced to the renames and restarts that a target
//! performs, and a command can be killed between any two of them. `member_dir/tests.rs` checks that
//! real directories behave in the same way.

use std::collections::{BTreeMap, BTreeSet, HashSet, VecDeque};

use super::*;

/// The number of commands in one history.
const COMMANDS_MAX: u8 = 3;

/// Clusters are numbered in the order of their restores, so a higher one has higher revisions. The
/// data that a restore sets aside is named after its new cluster.
type Cluster = u8;

#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
enum Source {
    File(u8),
    OldData(Cluster),
}

#[derive(Clone, Debug, PartialEq, Eq, Hash)]
struct Host {
    in_place: Option<Cluster>,
    set_aside: BTreeMap<Cluster, Cluster>,
    is_running: bool,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
enum Operation {
    WriteRecord,
    DeleteRecord,
    Stop(usize),
    SetAside(usize),
    /// Moves the staged member to the name of the old data.
    RenameStaged,
    ExchangeStaged,
    ExchangeBack(usize),
    DeleteUnused(usize),
    Start(usize),
    Join(usize),
}

#[derive(Clone, Debug, PartialEq, Eq, Hash)]
struct Command {
    /// `None` for an abort.
    source: Option<Source>,
    request: RestoreRequest,
    state: RestoreState,
    observed: RestoreObservation,
    pending_operations: VecDeque<Operation>,
    question_count: u8,
}

#[derive(Clone, Debug, PartialEq, Eq, Hash)]
struct World {
    hosts: Vec<Host>,
    /// The cluster that the unfinished restore creates.
    record: Option<Cluster>,
    /// The source of each restored cluster, and the last cluster that had served before it.
    restores: BTreeMap<Cluster, (Source, Cluster)>,
    served: BTreeSet<Cluster>,
    command: Option<Command>,
    command_count: u8,
}

#[derive(Debug, PartialEq)]
enum Outcome {
    Succeeded,
    Refused(RestoreRefusal),
    /// The restored member has started just before it was to be deleted.
    Failed,
}

impl World {
    fn new(host_count: usize) -> World {
        let host = Host { in_place: Some(0), set_aside: BTreeMap::new(), is_running: true };
        World {
            hosts: vec![host; host_count],
            record: None,
            restores: BTreeMap::new(),
            served: [0].into(),
            command: None,
            command_count: 0,
        }
    }

    fn last_served(&self) -> Cluster {
        *self.served.last().unwrap()
    }

    fn classify(&self, member: Option<Cluster>) -> Option<MemberKind> {
        member.map(|cluster| match self.served.contains(&cluster) {
            _ if Some(cluster) != self.record => MemberKind::Other,
            true => MemberKind::Used,
            false => MemberKind::Unused,
        })
    }

    fn observe_host(&self, host: &Host) -> RestoreObservation {
        let Some(name) = self.record else { return RestoreObservation::default() };
        let set_aside = host.set_aside.get(&name).copied();
        RestoreObservation::of_directory(self.classify(host.in_place), self.classify(set_aside))
    }

    fn observe(&self) -> RestoreObservation {
        let parts = self.hosts.iter().map(|host| self.observe_host(host));
        let is_in_use = self.record.is_some_and(|cluster| self.is_running_everywhere(cluster));
        RestoreObservation { is_in_use, ..RestoreObservation::combine(parts) }
    }

    fn is_running_everywhere(&self, cluster: Cluster) -> bool {
        self.hosts.iter().all(|host| host.is_running && host.in_place == Some(cluster))
    }

    fn begin(&mut self, source: Option<Source>) {
        let request = match (source, self.record) {
            (None, _) => RestoreRequest::Abort,
            (Some(source), Some(record)) if source == self.restores[&record].0 => {
                RestoreRequest::SameBackup
            }
            (Some(Source::OldData(name)), Some(record)) if name == record => {
                RestoreRequest::ReplacedData
            }
            _ => RestoreRequest::OtherBackup,
        };
        self.command_count += 1;
        self.command = Some(Command {
            source,
            request,
            state: RestoreState::Requested,
            observed: self.observe(),
            pending_operations: VecDeque::new(),
            question_count: 0,
        });
    }

    /// Performs one operation, or chooses the next step. Returns the outcome once the command ends.
    fn advance(&mut self) -> Option<Outcome> {
        let mut command = self.command.take().unwrap();
        if let Some(operation) = command.pending_operations.pop_front() {
            let is_confirmed = command.question_count == 1;
            assert!(is_confirmed || operation == Operation::DeleteRecord, "{self:#?}");
            if !self.perform(operation, command.source) {
                return Some(Outcome::Failed);
            }
        } else {
            match next_step(command.request, command.state, command.observed) {
                Err(refusal) => return Some(Outcome::Refused(refusal)),
                Ok(None) => {
                    self.check_success(command.source);
                    return Some(Outcome::Succeeded);
                }
                Ok(Some((step, state))) => {
                    if let RestoreStep::Confirm(_) = step {
                        command.question_count += 1;
                        command.observed = self.observe();
                    }
                    command.pending_operations = self.list_operations(step).into();
                    command.state = state;
                }
            }
        }
        self.command = Some(command);
        None
    }

    fn list_operations(&self, step: RestoreStep) -> Vec<Operation> {
        use Operation::*;
        let all_hosts = 0..self.hosts.len();
        let other_hosts = 1..self.hosts.len();
        match step {
            RestoreStep::Review(_) | RestoreStep::Confirm(_) | RestoreStep::Report(_) => Vec::new(),
            RestoreStep::PutBack => {
                all_hosts.flat_map(|host| [ExchangeBack(host), DeleteUnused(host)]).collect()
            }
            RestoreStep::Record => vec![WriteRecord],
            RestoreStep::Stop => all_hosts.map(Stop).collect(),
            RestoreStep::Switch => {
                other_hosts.map(SetAside).chain([RenameStaged, ExchangeStaged]).collect()
            }
            RestoreStep::Start(RestoreIntent::Abort) => all_hosts.map(Start).collect(),
            RestoreStep::Start(_) => [Start(0)].into_iter().chain(other_hosts.map(Join)).collect(),
            RestoreStep::DeleteRecord => vec![DeleteRecord],
        }
    }

    /// Returns whether the operation has succeeded.
    fn perform(&mut self, operation: Operation, source: Option<Source>) -> bool {
        let name = self.record.unwrap_or_default();
        match operation {
            Operation::WriteRecord => {
                self.record = Some(self.command_count);
                self.restores.insert(self.command_count, (source.unwrap(), self.last_served()));
            }
            Operation::DeleteRecord => self.record = None,
            Operation::Stop(index) => self.hosts[index].is_running = false,
            Operation::SetAside(index) => self.exchange(index, name),
            Operation::RenameStaged => assert_eq!(self.hosts[0].set_aside.insert(name, name), None),
            Operation::ExchangeStaged => self.exchange(0, name),
            Operation::ExchangeBack(index) => {
                let host = &self.hosts[index];
                if self.observe_host(host).progress > RestoreProgress::Switching {
                    return false;
                }
                if host.set_aside.get(&name).is_some_and(|cluster| *cluster != name) {
                    self.exchange(index, name);
                }
            }
            Operation::DeleteUnused(index) => {
                let deleted_cluster = self.hosts[index].set_aside.remove(&name);
                assert!(deleted_cluster.is_none_or(|cluster| !self.served.contains(&cluster)));
            }
            Operation::Start(index) => self.start(index),
            Operation::Join(index) => {
                assert!(self.hosts[index].in_place.is_none_or(|cluster| cluster == name));
                self.hosts[index].in_place = Some(name);
                self.start(index);
            }
        }
        true
    }

    fn exchange(&mut self, index: usize, name: Cluster) {
        let host = &mut self.hosts[index];
        let set_aside = host.set_aside.remove(&name);
        host.set_aside.extend(host.in_place.map(|cluster| (name, cluster)));
        host.in_place = set_aside;
        host.is_running = false;
    }

    /// Any running member counts as serving, because it answers serializable reads and watches.
    fn start(&mut self, index: usize) {
        let Some(cluster) = self.hosts[index].in_place else { return };
        assert!(cluster >= self.last_served(), "the revision falls: {self:#?}");
        self.hosts[index].is_running = true;
        self.served.insert(cluster);
        let mut members = self.hosts.iter().filter_map(|host| host.in_place);
        assert!(members.all(|other| other == cluster), "there are two clusters: {self:#?}");
    }

    fn check_success(&self, source: Option<Source>) {
        assert_eq!(self.record, None);
        let cluster = self.last_served();
        let Some(source) = source else {
            let (&aborted, &(_, old_cluster)) = self.restores.last_key_value().unwrap();
            assert_eq!(cluster, old_cluster, "{self:#?}");
            for host in &self.hosts {
                assert!(!host.set_aside.contains_key(&aborted), "{self:#?}");
                assert!(host.in_place.is_none() || host.is_running, "{self:#?}");
            }
            return assert_eq!(self.hosts[0].in_place, Some(old_cluster), "{self:#?}");
        };

        assert!(self.is_running_everywhere(cluster), "{self:#?}");
        let (restored_source, old_cluster) = self.restores[&cluster];
        assert_eq!(restored_source, source, "{self:#?}");
        // The command that goes back finds every copy of the cluster that has served before.
        assert_eq!(self.hosts[0].set_aside.get(&cluster), Some(&old_cluster), "{self:#?}");
        for host in &self.hosts {
            let mut copies = host.set_aside.iter().filter(|(_, copy)| **copy == old_cluster);
            assert!(copies.all(|(name, _)| *name == cluster), "{self:#?}");
        }
    }

    fn run_to_end(&mut self, source: Option<Source>) -> Outcome {
        self.begin(source);
        loop {
            if let Some(outcome) = self.advance() {
                return outcome;
            }
        }
    }

    /// Checks that the administrator has a way forward and a way back, after any interruption.
    fn check_ways_out(&self) {
        let Some(cluster) = self.record else { return };
        let has_served = self.served.contains(&cluster);
        let abort_outcome = self.clone().run_to_end(None);
        if has_served {
            assert_eq!(abort_outcome, Outcome::Refused(RestoreRefusal::TooLateToAbort));
            assert_eq!(self.clone().run_to_end(Some(Source::OldData(cluster))), Outcome::Succeeded);
        } else {
            assert_eq!(abort_outcome, Outcome::Succeeded, "{self:#?}");
        }

        let mut repeated = self.clone();
        match repeated.run_to_end(Some(self.restores[&cluster].0)) {
            Outcome::Succeeded => {}
            outcome => assert_eq!(outcome, Outcome::Refused(RestoreRefusal::AlreadyRestored)),
        }
        assert_eq!(repeated.record, None);
        let has_kept_writes = repeated.last_served() == cluster;
        assert_eq!(has_kept_writes, has_served, "{self:#?}");
    }

    fn list_successors(&self) -> Vec<World> {
        let mut successors = Vec::new();
        let mut add = |change: &dyn Fn(&mut World)| {
            let mut world = self.clone();
            change(&mut world);
            successors.push(world);
        };

        // A host reboots, or its service manager restarts the member.
        for index in 0..self.hosts.len() {
            add(&|world| world.start(index));
        }
        if self.command.is_some() {
            add(&|world| world.command = None);
            add(&|world| _ = world.advance());
        } else if self.command_count < COMMANDS_MAX {
            let old_data = self.hosts.iter().flat_map(|host| host.set_aside.keys());
            let sources = old_data.map(|name| Source::OldData(*name));
            for source in sources.chain([Source::File(1), Source::File(2)]) {
                add(&|world| world.begin(Some(source)));
            }
            add(&|world| world.begin(None));
        }
        successors
    }
}

#[test]
fn intended_data_is_served_after_any_interruptions() {
    let mut reached_states = HashSet::new();
    for host_count in [1, 3] {
        let mut pending_worlds = vec![World::new(host_count)];
        let mut seen_worlds = HashSet::new();
        while let Some(world) = pending_worlds.pop() {
            match &world.command {
                Some(command) => _ = reached_states.insert(command.state),
                None => world.check_ways_out(),
            }
            let successors = world.list_successors().into_iter();
            pending_worlds.extend(successors.filter(|next| seen_worlds.insert(next.clone())));
        }
        println!("{host_count} hosts: {} states", seen_worlds.len());
    }

    // The six states without an intent, and each of the others with every intent that it can have.
    assert_eq!(reached_states.len(), 6 + 4 + 4 + 2 + 3 + 3, "{reached_states:#?}");
}

#[test]
fn abort_is_refused_without_old_cluster_to_put_back() {
    use MemberKind::{Other, Unused, Used};
    for (in_place, set_aside, expected_refusal) in [
        (None, None, RestoreRefusal::NoOldData),
        (Some(Unused), None, RestoreRefusal::NoOldData),
        (Some(Used), None, RestoreRefusal::TooLateToAbort),
        // An etcd that found no member has created an empty one.
        (Some(Other), Some(Other), RestoreRefusal::TooLateToAbort),
    ] {
        let observed = RestoreObservation::of_directory(in_place, set_aside);
        let result = next_step(RestoreRequest::Abort, RestoreState::Requested, observed);
        assert_eq!(result, Err(expected_refusal), "{in_place:?}, {set_aside:?}");
    }
}
