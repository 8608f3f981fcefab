//! Which step the answers to a plan can restore, and from whom (GN-3, HEAL-1).

use std::collections::{BTreeMap, BTreeSet};

use job_types::{
    Step,
    shard::{Shard, Source},
};

use crate::{
    plan::{Member, Restore},
    planner::{holdings, view::View},
    report::{Position, Sealed},
    spec::SELF_MANAGED,
    state::{JobState, suspicion::among},
};

/// Whether a seal for these members would lose no step. `None` until all have answered
/// the newest plan.
pub(super) fn lose_no_step(state: &JobState, view: &View, members: &[Member]) -> Option<bool> {
    let answer = |of: &Member| holdings::of(state, view, &of.worker).answer_to(state.generation());
    let answers: Vec<&Sealed> = members.iter().map(answer).collect::<Option<_>>()?;
    let Some(link) = state.chain.last() else { return Some(true) };
    let donors = donors(state, view, members, &answers);
    // Each step needs all ranks, so any rank shows how far its generation got. A save makes none.
    let held_state = among(&state.sealed_members);
    let has_witness =
        state.sealed_to_save || members.iter().any(|member| held_state(&member.worker));
    let steps = donors.iter().filter_map(|donor| donor.answer.position.step());
    let newest = steps.fold(link.restore, Step::max);
    let live = newest_live(state, &donors, answers.len());
    // A new worker may have the name of one from the previous era, but then it has no state.
    let knows_last_step = || {
        let ranks = BTreeSet::from_iter(&state.sealed_members);
        let mut answers = members.iter().zip(&answers);
        answers.any(|(member, answer)| match answer.lineage {
            Some(_) => held_state(&member.worker),
            None => ranks.contains(&member.worker),
        })
    };
    let is_in_memory = has_witness && live.is_some_and(|(restore, _)| restore.step() >= newest);
    // No rank gets a state from a checkpoint that is damaged.
    let has_failed_to_load = state.distrusted == Some(link.restore) && donors.is_empty();
    Some(
        is_in_memory
            || ((newest <= state.saved_step() || has_failed_to_load)
                && state.spec.total_steps != SELF_MANAGED
                && knows_last_step()),
    )
}

/// The newest complete state that these workers of a job without a mesh hold.
pub(super) fn step_in_memory(state: &JobState, view: &View, members: &[Member]) -> Option<Step> {
    let answer = |of: &Member| Some((of.clone(), holdings::of(state, view, &of.worker).answer?));
    let (members, answers): (Vec<_>, Vec<_>) = members.iter().filter_map(answer).unzip();
    let donors = donors(state, view, &members, &answers);
    newest_live(state, &donors, answers.len()).map(|(restore, _)| restore.step())
}

pub(super) fn donors<'a>(
    state: &JobState,
    view: &'a View,
    members: &[Member],
    answers: &[&'a Sealed],
) -> Vec<Donor<'a>> {
    let donor = |((rank, answer), member): ((u32, &&'a Sealed), &Member)| {
        Donor::new(state, rank, answer, holdings::of(state, view, &member.worker).shards)
    };
    (0..).zip(answers).zip(members).filter_map(donor).collect()
}

/// The newest complete state in memory, unless a checkpoint is newer.
pub(super) fn newest_live(
    state: &JobState,
    donors: &[Donor],
    ranks: usize,
) -> Option<(Restore, String)> {
    let checkpoint = state.checkpoints.keys().next_back().copied();
    let steps: BTreeSet<Step> =
        donors.iter().filter_map(|donor| donor.answer.position.step()).collect();
    let mut steps = steps.into_iter().rev().filter(|step| checkpoint <= Some(*step));
    steps.find_map(|step| live(donors, ranks, step))
}

/// A rank whose state is on the official history (HEAL-1).
pub(super) struct Donor<'a> {
    rank: u32,
    answer: &'a Sealed,
    /// The shards that it holds at the same position (PEER-1).
    shards: &'a [Shard],
    /// The step that it is prepared for was committed by the generation that it
    /// is prepared in: its gradient is the one that the verdict is about.
    can_apply: bool,
}

impl<'a> Donor<'a> {
    fn new(state: &JobState, rank: u32, answer: &'a Sealed, shards: &'a [Shard]) -> Option<Self> {
        let step = answer.position.step()?;
        let (era, generation) = answer.lineage?;
        let official = |step| state.is_official(era, generation, step);
        official(step).then(|| Self { rank, answer, shards, can_apply: official(step.next()) })
    }

    /// Whether the rank has the state of `step`, or has it after applying with
    /// the verdict.
    fn holds(&self, step: Step, verdict: Option<&Vec<u8>>) -> bool {
        match self.answer.position {
            Position::Open(at) => at == step,
            Position::Prepared(at) => {
                at == step || (at.next() == step && self.can_apply && verdict.is_some())
            }
            Position::Fresh => false,
        }
    }
}

fn live(donors: &[Donor], ranks: usize, step: Step) -> Option<(Restore, String)> {
    let applied = |donor: &&Donor| donor.answer.position.step() == Some(step);
    let verdict = donors.iter().filter(applied).find_map(|donor| donor.answer.verdict.clone());
    let holders: Vec<&Donor> =
        donors.iter().filter(|donor| donor.holds(step, verdict.as_ref())).collect();
    // Ranks may have been cut off while the state was moving from one layout to
    // another: either will do.
    let mut first: BTreeMap<Shard, u32> = BTreeMap::new();
    for donor in &holders {
        first.entry(donor.answer.shard).or_insert(donor.rank);
    }
    let owned: BTreeSet<Shard> = first.keys().copied().collect();
    for donor in &holders {
        for shard in donor.shards {
            first.entry(*shard).or_insert(donor.rank);
        }
    }
    let layouts: BTreeSet<(u32, u32)> = first.keys().map(|shard| shard.layout()).collect();
    let sources = layouts.into_iter().find_map(|(of, stages)| {
        let source = |index| {
            let shard = Shard { index, of, stages };
            Some(Source { rank: *first.get(&shard)?, shard })
        };
        (0..of).map(source).collect::<Option<Vec<Source>>>()
    })?;
    let holding: BTreeSet<u32> = holders.iter().map(|donor| donor.rank).collect();
    let receivers: Vec<u32> = (0..ranks as u32).filter(|rank| !holding.contains(rank)).collect();
    let mut why = format!("{} of {ranks} ranks hold step {step}", holders.len());
    let copied = sources.iter().filter(|source| !owned.contains(&source.shard)).count();
    if copied > 0 {
        why += &format!(", {copied} of {} shards as peer copies", sources.len());
    }
    Some((Restore::Live { step, sources, receivers, verdict }, why))
}
