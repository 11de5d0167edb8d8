//! The states of a cluster, and the actions that lead from one to the next.
//!
//! The same state of a member occurs in many states of the cluster. Members are deterministic, so
//! each of their steps runs only once, and is looked up afterwards.

use std::collections::BTreeSet;
use std::rc::Rc;

use foldhash::HashMap;
use mainstay_raft::{Message, MessageKind};
use mainstay_types::{Index, MemberId, Term};

use crate::bug::Bug;
use crate::interner::{Interner, Key};
use crate::member::{Member, Output};
use crate::properties::{History, Milestone, Violation};
use crate::scenario::{Connectivity, Event, Scenario};

const MEMBERS_MAX: usize = 5;
const SCRIPTS_MAX: usize = 6;

#[derive(Clone, Copy, Default, PartialEq, Eq, Hash)]
pub(crate) enum ReadProgress {
    #[default]
    NotStarted,
    Waiting {
        required_index: Index,
    },
    Served,
}

#[derive(Clone, Default, Hash)]
pub(crate) struct State {
    members: [Key; MEMBERS_MAX],
    /// Sorted by link, and on each link from oldest to newest.
    in_flight: Vec<Key>,
    history: Key,
    /// The number of steps that each script has taken.
    script_positions: [u8; SCRIPTS_MAX],
    network_faults: u8,
    pub(crate) read: ReadProgress,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum NetworkFault {
    Lost,
    Duplicated,
    Reordered,
}

#[derive(Clone, Copy)]
pub(crate) enum Action {
    Script { script: usize, id: MemberId, event: Event },
    Deliver { position: usize, fault: Option<NetworkFault> },
    Sync(MemberId),
    Apply(MemberId),
}

/// The cause of one member's step.
#[derive(Clone, Copy, PartialEq, Eq, Hash)]
enum Input {
    Event(Event),
    Message(Key),
    Sync,
    Apply,
    PrepareTermReport,
    WriteMarker(Term),
}

/// The result of one member's step.
struct Transition {
    member: Key,
    messages: Vec<Key>,
    output: Output,
}

/// Computes the states of one scenario.
pub(crate) struct Cluster {
    scenario: Scenario,
    connectivity: Connectivity,
    members: Interner<Member>,
    messages: Interner<Message>,
    histories: Interner<History>,
    /// The result of each input in each state of a member.
    transitions: HashMap<(Key, Input), Rc<Transition>>,
    /// The result of recording in each history each state of a member.
    recordings: HashMap<(Key, Key), Result<Key, Violation>>,
    pub(crate) milestones: BTreeSet<Milestone>,
}

fn slot(id: MemberId) -> usize {
    id.0 as usize - 1
}

impl Cluster {
    /// Runs the scenario's setup, and also returns the state in which the search begins.
    pub(crate) fn set_up(scenario: Scenario) -> (Cluster, State) {
        let mut cluster = Cluster {
            scenario,
            connectivity: |_| true,
            members: Interner::new(),
            messages: Interner::new(),
            histories: Interner::new(),
            transitions: HashMap::default(),
            recordings: HashMap::default(),
            milestones: BTreeSet::new(),
        };
        let history = cluster.histories.intern(History::default());
        let mut state = State { history, ..State::default() };
        for id in cluster.ids() {
            state.members[slot(id)] = cluster.members.intern(Member::new(id, &scenario));
        }

        cluster.run_to_rest(&mut state, MemberId(1), Event::Campaign);
        for &(id, event, connectivity) in scenario.setup {
            cluster.connectivity = connectivity;
            cluster.run_to_rest(&mut state, MemberId(id), event);
        }

        cluster.connectivity = scenario.connectivity;
        cluster.milestones.clear();
        state.network_faults = scenario.network_faults;
        (cluster, state)
    }

    fn run_to_rest(&mut self, state: &mut State, id: MemberId, event: Event) {
        self.handle_event(state, id, event).expect("the setup is safe");
        while let Some(&action) = self.unscripted_actions(state).first() {
            self.execute(state, action).expect("the setup is safe");
        }
    }

    pub(crate) fn ids(&self) -> impl Iterator<Item = MemberId> + use<> {
        (1..=self.scenario.member_count).map(MemberId)
    }

    pub(crate) fn member(&self, state: &State, id: MemberId) -> &Member {
        self.members.get(state.members[slot(id)])
    }

    pub(crate) fn message(&self, state: &State, position: usize) -> &Message {
        self.messages.get(state.in_flight[position])
    }

    fn link(&self, key: Key) -> (MemberId, MemberId) {
        let message = self.messages.get(key);
        (message.from, message.to)
    }

    /// Returns everything that can happen next.
    pub(crate) fn actions(&self, state: &State) -> Vec<Action> {
        let mut actions = self.unscripted_actions(state);
        for (script, steps) in self.scenario.scripts.iter().enumerate() {
            let position = usize::from(state.script_positions[script]);
            let Some(&(ids, event)) = steps.get(position) else { continue };
            for id in ids.iter().copied().map(MemberId) {
                let is_possible = self.member(state, id).can_handle(event)
                    && (event != Event::Repair || self.term_reporters(state, id).is_some());
                if is_possible {
                    actions.push(Action::Script { script, id, event });
                }
            }
        }
        actions
    }

    fn unscripted_actions(&self, state: &State) -> Vec<Action> {
        let mut actions = Vec::new();
        for id in self.ids() {
            if self.member(state, id).can_sync() {
                actions.push(Action::Sync(id));
            }
            if self.member(state, id).can_apply() {
                actions.push(Action::Apply(id));
            }
        }

        for (position, &key) in state.in_flight.iter().enumerate() {
            if self.member(state, self.messages.get(key).to).is_down {
                continue;
            }
            let is_oldest =
                position == 0 || self.link(state.in_flight[position - 1]) != self.link(key);
            let is_proposal = self.messages.get(key).kind == MessageKind::Prop;
            let faults: &[NetworkFault] = match state.network_faults {
                0 => &[],
                _ if is_oldest && is_proposal => &[NetworkFault::Lost],
                _ if is_oldest => &[NetworkFault::Lost, NetworkFault::Duplicated],
                _ => &[NetworkFault::Reordered],
            };
            if is_oldest {
                actions.push(Action::Deliver { position, fault: None });
            }
            for &fault in faults {
                actions.push(Action::Deliver { position, fault: Some(fault) });
            }
        }
        actions
    }

    pub(crate) fn execute(&mut self, state: &mut State, action: Action) -> Result<(), Violation> {
        match action {
            Action::Script { script, id, event } => {
                state.script_positions[script] += 1;
                self.handle_event(state, id, event)
            }
            Action::Deliver { position, fault } => {
                let key = state.in_flight[position];
                state.network_faults -= u8::from(fault.is_some());
                if fault != Some(NetworkFault::Duplicated) {
                    state.in_flight.remove(position);
                }
                if fault == Some(NetworkFault::Lost) {
                    return Ok(());
                }
                self.step(state, self.messages.get(key).to, Input::Message(key))
            }
            Action::Sync(id) => self.step(state, id, Input::Sync),
            Action::Apply(id) => self.step(state, id, Input::Apply),
        }
    }

    fn handle_event(
        &mut self,
        state: &mut State,
        id: MemberId,
        event: Event,
    ) -> Result<(), Violation> {
        if event == Event::Read {
            assert!(state.read == ReadProgress::NotStarted, "a scenario has at most one read");
            let required_index = self.histories.get(state.history).visible_index;
            state.read = ReadProgress::Waiting { required_index };
        }
        if event == Event::Repair {
            let term = self.query_terms(state, id)?;
            self.step(state, id, Input::WriteMarker(term))?;
        }
        self.step(state, id, Input::Event(event))
    }

    /// Returns the members whose terms `requester` needs, once they have all applied the newest
    /// member list. In the runtime, their linearizable reads ensure that the list is current.
    fn term_reporters(&self, state: &State, requester: MemberId) -> Option<Vec<MemberId>> {
        let members = self.ids().map(|id| self.member(state, id));
        let conf = members.max_by_key(|member| member.applied_index)?.node.conf_state();
        let listed_ids = conf.voters.iter().chain(&conf.learners).copied();
        let reporters: Vec<MemberId> = listed_ids.filter(|id| *id != requester).collect();
        let is_ready = |id: &MemberId| {
            let member = self.member(state, *id);
            !member.is_down && member.node.conf_state() == conf
        };
        reporters.iter().all(is_ready).then_some(reporters)
    }

    fn query_terms(&mut self, state: &mut State, requester: MemberId) -> Result<Term, Violation> {
        let mut terms = BTreeSet::new();
        for id in self.term_reporters(state, requester).expect("the repair is possible") {
            self.step(state, id, Input::PrepareTermReport)?;
            terms.insert(self.member(state, id).node.status().term);
        }

        let term = match self.scenario.bug {
            Some(Bug::LowestReportedTerm) => terms.first(),
            _ => terms.last(),
        };
        Ok(*term.expect("the member has peers"))
    }

    /// Lets one member take a step, and checks all properties.
    fn step(&mut self, state: &mut State, id: MemberId, input: Input) -> Result<(), Violation> {
        let transition = self.transition(state.members[slot(id)], input);
        state.members[slot(id)] = transition.member;
        self.send(state, &transition.messages);
        self.record_milestones(state, id, &transition.output);

        let old_history = state.history;
        self.record_history(state, id)?;
        if state.history != old_history {
            // A deposed leader may have committed an entry that its successor lacks.
            for other_id in self.ids() {
                self.record_history(state, other_id)?;
            }
        }

        let history = self.histories.get(state.history);
        let is_misdirected = |message: &Message| {
            message.is_bound_proposal() && !history.has_led(message.to, message.term)
        };
        if transition.output.messages.iter().any(is_misdirected) {
            return Err(Violation::ProposalMisdirected);
        }
        if transition.output.has_halted {
            return Err(Violation::MemberHalted);
        }
        if let Some(read_index) = transition.output.read_index
            && let ReadProgress::Waiting { required_index } = state.read
        {
            // This is the oldest state that the read can see after waiting for the applier.
            if read_index.max(self.member(state, id).applied_index) < required_index {
                return Err(Violation::StaleRead);
            }
            state.read = ReadProgress::Served;
        }
        Ok(())
    }

    fn transition(&mut self, key: Key, input: Input) -> Rc<Transition> {
        let transition = self.transitions.entry((key, input)).or_insert_with(|| {
            let mut member = self.members.get(key).clone();
            let mut output = Output::default();
            match input {
                Input::Event(event) => member.handle(event, &mut output),
                Input::Message(key) => member.receive(self.messages.get(key), &mut output),
                Input::Sync => member.sync(&mut output),
                Input::Apply => member.apply(&mut output),
                Input::PrepareTermReport => member.prepare_term_report(),
                Input::WriteMarker(term) => member.write_marker(term),
            }
            member.finish_step(&mut output);
            member.alter_sent_messages(&mut output.messages);

            let messages = output
                .messages
                .iter()
                .map(|message| self.messages.intern(message.clone()))
                .collect();
            Rc::new(Transition { member: self.members.intern(member), messages, output })
        });
        Rc::clone(transition)
    }

    fn send(&self, state: &mut State, messages: &[Key]) {
        let mut in_flight = std::mem::take(&mut state.in_flight);
        for &key in messages {
            if (self.connectivity)(self.messages.get(key)) {
                let position =
                    in_flight.partition_point(|other| self.link(*other) <= self.link(key));
                in_flight.insert(position, key);
            }
        }
        in_flight.retain(|key| !self.is_obsolete(state, self.messages.get(*key)));
        state.in_flight = in_flight;
    }

    /// Returns whether the receiver has left the message's term for good. Dropping such messages
    /// saves many states. Those of reads are kept, because their handling is under test.
    fn is_obsolete(&self, state: &State, message: &Message) -> bool {
        message.term < self.member(state, message.to).durable_term()
            && !matches!(
                message.kind,
                MessageKind::ReadIndex | MessageKind::ReadIndexResp | MessageKind::Prop
            )
            && !self.scenario.can_lose_log(message.to.0)
    }

    fn record_history(&mut self, state: &mut State, id: MemberId) -> Result<(), Violation> {
        let key = state.members[slot(id)];
        let result = *self.recordings.entry((state.history, key)).or_insert_with(|| {
            let member = self.members.get(key);
            let mut history = self.histories.get(state.history).clone();
            history.record(&member.node, member.applied_index)?;
            history.record_writes(&member.write_indexes)?;
            Ok(self.histories.intern(history))
        });
        state.history = result?;
        Ok(())
    }

    fn record_milestones(&mut self, state: &State, id: MemberId, output: &Output) {
        let voters = |id| self.member(state, id).node.conf_state().voters;
        let is_leader = |id| self.member(state, id).is_leader();
        // Comparing the voters is slow, so only do it for a milestone that is still missing.
        let is_missing = |milestone| {
            self.scenario.milestones.contains(&milestone) && !self.milestones.contains(&milestone)
        };

        let has_reader_with_other_voters = is_missing(Milestone::ShortcutWithOtherVoters)
            && output.milestones.contains(&Milestone::ShortcutTaken)
            && output.messages.iter().any(|response| voters(response.to) != voters(id));
        let has_rival_with_other_voters = is_missing(Milestone::LeadersWithOtherVoters)
            && is_leader(id)
            && self.ids().any(|rival| is_leader(rival) && voters(rival) != voters(id));

        self.milestones.extend(&output.milestones);
        if has_reader_with_other_voters {
            self.milestones.insert(Milestone::ShortcutWithOtherVoters);
        }
        if has_rival_with_other_voters {
            self.milestones.insert(Milestone::LeadersWithOtherVoters);
        }
    }
}
