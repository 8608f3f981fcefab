//! An entry of the log: commands that were decided together. It goes to every node, so
//! that what it says of thousands is told by what changes, with the state that all of
//! them have: nodes that are lost for one reason by their incarnations, and the ranks of
//! a plan by how they differ from those that are left of the plan before.

use std::collections::{BTreeMap, BTreeSet};

use job_types::{Incarnation, NodeId};
use serde::{Deserialize, Serialize};

use super::{
    log::{Annotated, Stored, add_detail, details},
    plan::StoredPlan,
    sentences::removal_kind,
};
use crate::{
    failure::FailureKind,
    plan::{Member, Plan, Timestamp},
    state::JobState,
    vocabulary::{Command, Event},
};

/// What the job's state takes from the log.
#[derive(Clone, Debug, Serialize, Deserialize)]
#[serde(transparent)]
pub struct Entry(Vec<Packed>);

#[derive(Clone, Debug, Serialize, Deserialize)]
enum Packed {
    Command(Stored),
    /// Only read: entries now name the kind.
    Evict {
        gone: Vec<Incarnation>,
        cause: String,
        at: Timestamp,
    },
    Plan(Next),
    Ext(Annotated),
    /// For one reason, at one time.
    EvictWithKind {
        gone: Vec<Incarnation>,
        kind: FailureKind,
        cause: String,
        at: Timestamp,
    },
}

/// A plan that follows another one.
#[derive(Clone, Debug, Serialize, Deserialize)]
struct Next {
    /// Without its members.
    plan: StoredPlan,
    /// Members of the plan before that are left.
    left: u32,
    /// Which of them go too.
    without: Vec<u32>,
    /// Who comes, by rank in the new plan.
    with: Vec<(u32, Member)>,
}

impl JobState {
    /// Packs commands for nodes that have this state.
    #[must_use]
    pub fn pack(&self, commands: Vec<Command>) -> Entry {
        let mut packed: Vec<Packed> = Vec::with_capacity(1);
        // As it will be when the plan is applied.
        let mut next: Option<JobState> = None;
        let is_plan = |command: &Command| matches!(command, Command::Plan(_));
        let plans = commands.iter().any(is_plan);
        for command in commands {
            if plans && !is_plan(&command) {
                next.get_or_insert_with(|| self.clone()).execute(command.clone());
            }
            let item = match command {
                Command::Evict { incarnation, cause, at, kind, .. } => {
                    if let Some(gone) = alike(&mut packed, kind, &cause, at) {
                        gone.push(incarnation);
                        continue;
                    }
                    Packed::EvictWithKind { gone: vec![incarnation], kind, cause, at }
                }
                Command::Plan(plan) => {
                    packed.push(Packed::Plan(Next::new(next.as_ref().unwrap_or(self), &plan)));
                    packed.extend(details(&plan).map(Packed::Command));
                    continue;
                }
                Command::Refuse { kind, .. } | Command::Fail { kind, .. } => {
                    Packed::Ext(Annotated::WithKind(kind, command.into()))
                }
                Command::CommitCheckpoint { recovery: true, .. } => {
                    Packed::Ext(Annotated::Recovery(command.into()))
                }
                Command::LossRise(rise) => Packed::Ext(Annotated::LossRise(rise)),
                command => Packed::Command(command.into()),
            };
            packed.push(item);
        }
        Entry(packed)
    }
}

impl Entry {
    /// Applies each command to what the ones before it led to.
    pub(crate) fn apply(self, state: &mut JobState) -> Vec<Event> {
        let mut events = Vec::new();
        let mut items = self.0.into_iter().peekable();
        while let Some(item) = items.next() {
            let applied = match item {
                Packed::Command(command) => command.apply(state, None, false),
                Packed::Ext(command) => command.apply(state),
                Packed::Evict { gone, cause, at } => {
                    Some(evict(state, &gone, removal_kind(&cause), &cause, at))
                }
                Packed::EvictWithKind { gone, kind, cause, at } => {
                    Some(evict(state, &gone, kind, &cause, at))
                }
                Packed::Plan(next) => {
                    let plan = next.unpack(state).filter(|plan| state.accepts_plan(plan));
                    let Some(mut plan) = plan else { continue };
                    while let Some(Packed::Command(detail)) = items.peek()
                        && add_detail(&mut plan, detail)
                    {
                        items.next();
                    }
                    state.execute(Command::Plan(plan))
                }
            };
            events.extend(applied.into_iter().flatten());
        }
        events
    }
}

fn evict(
    state: &mut JobState,
    gone: &[Incarnation],
    kind: FailureKind,
    cause: &str,
    at: Timestamp,
) -> Vec<Event> {
    let mut events = Vec::new();
    for (node, incarnation) in named(state, gone) {
        let command = Command::Evict { node, incarnation, cause: cause.into(), at, kind };
        events.extend(state.execute(command).into_iter().flatten());
    }
    events
}

/// Who goes for the same reason, among those that go one after the other.
fn alike<'a>(
    packed: &'a mut [Packed],
    kind: FailureKind,
    cause: &str,
    at: Timestamp,
) -> Option<&'a mut Vec<Incarnation>> {
    let mut evictions = packed.iter_mut().rev().map_while(|packed| match packed {
        Packed::EvictWithKind { gone, kind, cause, at } => {
            Some((gone, (*kind, cause.as_str(), *at)))
        }
        Packed::Command(_) | Packed::Evict { .. } | Packed::Ext(_) | Packed::Plan(_) => None,
    });
    evictions.find(|(_, reason)| *reason == (kind, cause, at)).map(|(gone, _)| gone)
}

/// The nodes of these process starts. Who is there no more has been replaced.
fn named(state: &JobState, gone: &[Incarnation]) -> Vec<(NodeId, Incarnation)> {
    let gone: BTreeSet<Incarnation> = gone.iter().copied().collect();
    let nodes = state.nodes.iter().map(|(name, node)| (name, node.incarnation));
    let named = nodes.filter(|(_, incarnation)| gone.contains(incarnation));
    named.map(|(name, incarnation)| (name.clone(), incarnation)).collect()
}

/// Members of the newest plan whose process starts are still there. Only the planner
/// changes them, one entry at a time, so equally many are the same ones.
fn left(state: &JobState) -> Vec<&Member> {
    let members = state.plan.iter().flat_map(|plan| &plan.members);
    members.filter(|member| state.is_current(&member.worker)).collect()
}

impl Next {
    fn new(state: &JobState, plan: &Plan) -> Self {
        let mut plan = StoredPlan::from(plan);
        let (left, members) = (left(state), std::mem::take(&mut plan.members));
        let places: BTreeMap<&Member, u32> = left.iter().copied().zip(0..).collect();
        let (mut stay, mut with) = (BTreeSet::new(), Vec::new());
        for (rank, member) in (0..).zip(&members) {
            // Those that stay keep their order.
            match places.get(member).filter(|place| stay.last().is_none_or(|last| last < *place)) {
                Some(place) => drop(stay.insert(*place)),
                None => with.push((rank, member.clone())),
            }
        }
        let without = (0..left.len() as u32).filter(|place| !stay.contains(place)).collect();
        Self { plan, left: left.len() as u32, without, with }
    }

    /// None when it was made for another state.
    fn unpack(self, state: &JobState) -> Option<Plan> {
        let there = left(state);
        if there.len() != self.left as usize {
            return None;
        }
        let Self { mut plan, without, with, .. } = self;
        let ranks = (there.len() + with.len()).saturating_sub(without.len()) as u32;
        let without: BTreeSet<u32> = without.into_iter().collect();
        let stay = (0..).zip(there).filter(|(place, _)| !without.contains(place));
        let mut stay = stay.map(|(_, member)| member.clone());
        let mut with = with.into_iter().peekable();
        plan.members = (0..ranks)
            .map(|rank| match with.next_if(|(place, _)| *place == rank) {
                Some((_, member)) => Some(member),
                None => stay.next(),
            })
            .collect::<Option<_>>()?;
        Some((&plan).into())
    }
}

#[cfg(test)]
mod tests {
    use job_types::{
        Era, Generation, Step, StoreId, WorkerId, codec, explosion::Rise, shares::Shares,
    };

    use super::*;
    use crate::{
        plan::{Purpose, Restore, Seal, Stop, WorkerRef},
        spec::JobSpec,
        state::PlanCause,
    };

    const AT: Timestamp = Timestamp(7);

    fn name(node: u64) -> NodeId {
        NodeId::new(format!("n{node:05}")).expect("a good name")
    }

    /// Nodes 1 to `nodes`, whose incarnations are their numbers.
    fn job(nodes: u64) -> JobState {
        let spec = JobSpec { max_nodes: 10_000, micro_batches: Some(64), ..JobSpec::plain() };
        let mut state = JobState::found(spec, Era(0), AT);
        for node in 1..=nodes {
            state.execute(Command::Admit {
                node: name(node),
                store: StoreId(uuid::Uuid::from_u128(u128::from(node))),
                boot: node,
                address: ([127, 0, 0, 1], 4000).into(),
                slots: 1,
                pid: 1,
                at: AT,
            });
        }
        state
    }

    fn plan(state: &JobState, nodes: impl IntoIterator<Item = u64>) -> Command {
        Command::Plan(bare_plan(state, nodes))
    }

    fn detailed_plan(state: &JobState) -> Command {
        let plan = bare_plan(state, 1..=4);
        let cause = Some(PlanCause::FasterLayout);
        Command::Plan(Plan { shards: Some(2), cause, is_excused: true, ..plan })
    }

    fn bare_plan(state: &JobState, nodes: impl IntoIterator<Item = u64>) -> Plan {
        let member = |node: u64| Member {
            worker: WorkerRef {
                node: name(node),
                incarnation: Incarnation(node),
                worker: WorkerId(1),
            },
            slot: 0,
            pid: 1,
            address: ([127, 0, 0, 1], 5000 + node as u16).into(),
        };
        let members: Vec<Member> = nodes.into_iter().map(member).collect();
        let ranks = members.len() as u32;
        Plan {
            era: Era(0),
            generation: state.generation().next(),
            members,
            shares: (ranks > 0).then(|| Shares::even(64, ranks)),
            key: [1; 32],
            stop: Stop::Now,
            purpose: Purpose::Train,
            reason: "why".into(),
            shards: None,
            cause: None,
            is_excused: false,
            failure: true,
            reached: Step(3),
            last_step: AT,
            noticed: AT,
            at: AT,
        }
    }

    fn evict(node: u64, cause: &str) -> Command {
        let (node, incarnation) = (name(node), Incarnation(node));
        Command::Evict { node, incarnation, cause: cause.into(), at: AT, kind: FailureKind::Left }
    }

    /// The same facts and the same state as without packing.
    #[track_caller]
    fn check(state: &mut JobState, commands: Vec<Command>) {
        let bytes = codec::encode(&state.pack(commands.clone()));
        let mut expected = state.clone();
        let events = commands
            .into_iter()
            .filter_map(|command| expected.execute(command))
            .flatten()
            .collect();
        let entry: Entry = codec::decode(&bytes).expect("its own bytes");
        // Evictions that follow one another are told by their causes.
        let sorted = |events: Vec<Event>| {
            let mut texts: Vec<String> = events.iter().map(|event| format!("{event:?}")).collect();
            texts.sort();
            texts
        };
        assert_eq!(sorted(entry.apply(state)), sorted(events));
        assert_eq!(*state, expected);
    }

    #[test]
    fn what_is_packed_is_what_was_decided() {
        let mut state = job(9);
        for nodes in [&[2, 3, 5][..], &[1, 2, 3, 5, 9], &[1, 9], &[], &[3], &[9, 1, 5]] {
            let next = plan(&state, nodes.iter().copied());
            check(&mut state, vec![next]);
            assert_eq!(state.plan.as_ref().map(|plan| plan.members.len()), Some(nodes.len()));
        }
        let next = plan(&state, [1, 2, 3, 8]);
        check(&mut state, vec![evict(5, "gone"), evict(6, "silent"), evict(9, "gone"), next]);
        assert_eq!(state.live_nodes().count(), 6);
        let next = plan(&state, [2, 4]);
        check(&mut state, vec![evict(1, "gone"), Command::StopJob { at: AT }, next]);
    }

    #[test]
    fn the_fields_that_a_command_skips_pass_through_the_log() {
        let mut exploded = Rise::new(Step(2), 1.0);
        exploded.exploded = Some(Step(9));
        let mut state = job(3);
        let (first, generation) = (plan(&state, 1..=3), Generation(1));
        let seal = Seal { generation, restore: Restore::Initial, reason: String::new(), at: AT };
        let (node, incarnation, kind) = (name(1), Incarnation(1), FailureKind::Quarantined);
        let commands = vec![
            first,
            Command::Seal(seal),
            Command::CommitCheckpoint {
                era: Era(0),
                generation,
                step: Step(1),
                stage: "a".into(),
                files: Vec::new(),
                stall_micros: 0,
                at: AT,
                recovery: true,
            },
            Command::LossRise(Some(exploded)),
            Command::Refuse { node, incarnation, cause: String::new(), at: AT, kind },
            evict(2, ""),
            Command::Fail { why: String::new(), final_: true, at: AT, kind },
        ];
        check(&mut state, commands);
        assert!(state.is_recovery_checkpoint(Step(1)) && state.loss_explosion().is_some());
        let kinds = [state.removal(&name(1)), state.removal(&name(2)), state.failure()];
        assert_eq!(kinds, [kind, FailureKind::Left, kind].map(Some));
    }

    #[test]
    fn a_plan_is_stored_as_the_four_commands_that_stored_logs_have() {
        let mut state = job(4);
        let generation = Generation(1);
        let command = |index: u32, fields| [codec::encode(&(0_u32, index)), fields].concat();
        let stored = [
            codec::encode(&4_u64),
            codec::encode(&(2_u32, Next::new(&state, &bare_plan(&state, 1..=4)))),
            command(25, codec::encode(&(generation, 2_u32))),
            command(23, codec::encode(&(generation, AT))),
            command(26, codec::encode(&(generation, 1_u32))),
        ];
        let new = detailed_plan(&state);
        assert_eq!(codec::encode(&state.pack(vec![new.clone()])), stored.concat());
        check(&mut state, vec![new]);
        assert_eq!(state.chosen_shards(), Some(2));
        assert_eq!(state.plan_cause(generation), Some(PlanCause::FasterLayout));
        assert_eq!(state.excused.map(|excused| excused.count), Some(1));
    }

    #[test]
    fn the_details_of_a_plan_that_lost_a_race_count_once_for_the_winner() {
        let mut state = job(4);
        let late = state.pack(vec![detailed_plan(&state)]);
        let mut expected = state.clone();
        expected.execute(detailed_plan(&state));
        state.execute(plan(&state, 1..=4));
        assert!(matches!(late.clone().apply(&mut state)[..], [Event::LayoutChosen { .. }]));
        assert_eq!(state, expected);
        assert!(late.apply(&mut state).is_empty());
        assert_eq!(state, expected);
    }

    #[test]
    fn a_plan_for_another_state_is_none() {
        let mut state = job(6);
        let first = plan(&state, 1..=6);
        state.execute(first);
        let late = state.pack(vec![plan(&state, 1..=5)]);
        state.execute(evict(2, "gone"));
        assert!(late.clone().apply(&mut state).is_empty(), "a member is gone");
        let mut other = job(6);
        assert!(late.apply(&mut other).is_empty(), "the plan before is missing");
    }

    #[test]
    fn a_loss_is_told_in_few_bytes_however_many_are_left() {
        let mut state = job(5_000);
        let first = plan(&state, 1..=5_000);
        state.execute(first);
        let next = plan(&state, (1..=5_000).filter(|node| *node != 77));
        let lost = evict(77, "gone");
        let entry = state.pack(vec![lost, next]);
        let bytes = codec::encode(&entry).len();
        assert!(bytes < 300, "{bytes} bytes");
        assert_eq!(entry.apply(&mut state).len(), 2);
        assert_eq!(state.generation(), Generation(2));
    }
}
